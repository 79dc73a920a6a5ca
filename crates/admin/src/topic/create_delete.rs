//! Creates and deletes topics, and describes what a deletion would lose.

use std::{collections::BTreeSet, slice};

use kafka_protocol::messages::{
    CreateTopicsRequest, DeleteTopicsRequest, create_topics_response::CreatableTopicResult,
};
use serde::{Serialize, Serializer};
use tidelog_client::{
    ClientError, Cluster, is_authorization_code,
    request_builders::{
        CREATE_TOPICS_VERSION, DELETE_TOPICS_VERSION, NewTopic, create_topic, topic_name,
    },
};
use tidelog_types::{ErrorCode, TopicSettings};

use super::{replica_count, schemas_topic::SchemasTopic};
use crate::{
    advice,
    advice::{Advice, suggest},
    command_error::Failure,
    figure::Figure,
    group::queries::OFFSETS_TOPIC,
    offset_lookup::{Offsets, Partition, available_ranges},
    text::count,
    transaction::queries::STATE_TOPIC,
};

/// The most topics that one request creates, grows or deletes.
pub(super) const TOPICS_AT_ONCE: usize = 100;
/// The most partitions that one request for several topics creates. Controllers limit them.
pub(super) const PARTITIONS_AT_ONCE: usize = 2000;
/// The number of partitions that is assumed for `num.partitions`.
const DEFAULT_PARTITIONS_MAX: usize = 100;

/// A topic that was created, or found.
#[derive(Debug)]
pub struct Created<'a> {
    pub name: &'a str,
    pub is_new: bool,
    /// Both counts are 0 if the user may not describe the topic.
    pub partitions: usize,
    pub replicas: usize,
}

/// What deleting a topic would lose.
#[derive(Debug, Serialize)]
pub struct Deletion {
    pub topic: String,
    pub records: RecordCount,
    pub warning: Option<Advice>,
    /// Set if it is the schema registry's topic.
    pub schemas_risk: Option<String>,
}

/// The records of some partitions. Its JSON is the words.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordCount {
    /// The records in the partitions whose leaders have responded.
    pub known: i64,
    pub unreachable_partitions: usize,
}

/// Creates a topic and waits until it is writable. Returns false if the topic already exists and
/// `if_not_exists` is set; its partitions may then lack leaders.
pub async fn create_one(
    cluster: &mut Cluster,
    new: &NewTopic<'_>,
    if_not_exists: bool,
) -> Result<bool, Failure> {
    let mut is_new = false;
    let on_created = |created: Created<'_>| {
        is_new = created.is_new;
        Ok(())
    };
    create(cluster, slice::from_ref(new), if_not_exists, on_created).await?;
    Ok(is_new)
}

/// Creates topics of different names as [`create_one`] does, many in one request. It sends no
/// further request after one in which a topic has failed.
pub async fn create(
    cluster: &mut Cluster,
    topics: &[NewTopic<'_>],
    if_not_exists: bool,
    mut on_created: impl FnMut(Created<'_>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let partitions =
        |new: &NewTopic<'_>| new.partitions.try_into().unwrap_or(DEFAULT_PARTITIONS_MAX);
    let largest: usize = topics.iter().map(partitions).max().unwrap_or(1);
    for chunk in topics.chunks((PARTITIONS_AT_ONCE / largest.max(1)).clamp(1, TOPICS_AT_ONCE)) {
        let results = request_creation(cluster, chunk).await?;
        let (mut accepted, mut outcome) = (Vec::new(), Ok(()));
        for new in chunk {
            let result = results.iter().find(|result| result.name.as_str() == new.name);
            match result.map_or(-1, |result| result.error_code) {
                0 => accepted.push((new.name, true)),
                code if code == ErrorCode::TopicAlreadyExists.code() && if_not_exists => {
                    accepted.push((new.name, false));
                }
                code => {
                    let message = result.and_then(|result| result.error_message.as_deref());
                    outcome = outcome.and(Err(creation_failure(cluster, new, code, message)));
                }
            }
        }
        wait_until_ready(cluster, &accepted, &mut on_created).await?;
        outcome?;
    }
    Ok(())
}

async fn request_creation(
    cluster: &mut Cluster,
    topics: &[NewTopic<'_>],
) -> Result<Vec<CreatableTopicResult>, Failure> {
    let timeout_ms = cluster.config.timeout_ms();
    let request = CreateTopicsRequest::default()
        .with_topics(topics.iter().flat_map(|new| create_topic(new, timeout_ms).topics).collect())
        .with_timeout_ms(timeout_ms);
    let response = cluster.controller().await?.call(&request, CREATE_TOPICS_VERSION).await;
    let what = format!("cannot create topic {}", topics[0].name);
    Ok(response.map_err(|error| request_failure(cluster, &error, &what))?.topics)
}

/// Takes each topic's name, and whether it is new. Once one is ready, most others are too.
async fn wait_until_ready(
    cluster: &mut Cluster,
    topics: &[(&str, bool)],
    on_ready: &mut impl FnMut(Created<'_>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let names = Vec::from_iter(topics.iter().map(|(name, _)| (*name).to_owned()));
    for (index, &(name, is_new)) in topics.iter().enumerate() {
        let is_ready = cluster.topic(name).is_some_and(|topic| {
            topic.error_code == 0 && topic.partitions.iter().all(|it| it.error_code == 0)
        });
        // The metadata from before the first wait may describe an earlier topic of this name.
        let must_wait = index == 0 || !is_ready;
        let waited = match (must_wait, is_new) {
            (true, true) => cluster.wait_for_new_topic(name).await,
            (true, false) => cluster.wait_for_existing_topic(name).await,
            (false, _) => Ok(()),
        };
        // Create doesn't imply Describe, and the topic exists all the same.
        let is_hidden = cluster.topic(name).is_some_and(|it| is_authorization_code(it.error_code));
        if !is_hidden {
            waited?;
        }
        let listed = cluster.topic(name).map_or(&[][..], |topic| &topic.partitions);
        on_ready(Created {
            name,
            is_new,
            partitions: listed.len(),
            replicas: replica_count(listed),
        })?;
        if must_wait && index + 1 < names.len() {
            cluster.refresh(Some(&names[index + 1..])).await?;
        }
    }
    Ok(())
}

fn creation_failure(
    cluster: &Cluster,
    new: &NewTopic<'_>,
    code: i16,
    message: Option<&str>,
) -> Failure {
    let failure = rejection(cluster, code, format!("cannot create topic {}", new.name), message);
    let has_unknown_key = new.configs.iter().any(|(key, _)| TopicSettings::property(key).is_none());
    let has_suggestion = message.is_some_and(|message| message.contains("did you mean"));
    match ErrorCode::from_wire(code) {
        Some(ErrorCode::InvalidReplicationFactor) => {
            failure.tip(replicas_tip(new, cluster.metadata.brokers.len()))
        }
        Some(ErrorCode::InvalidConfig) if has_unknown_key && !has_suggestion => {
            let keys = BTreeSet::from_iter(TopicSettings::PROPERTIES.iter().map(|it| it.key));
            failure.tip(format!("the settings are {}", Vec::from_iter(keys).join(", ")))
        }
        _ => failure,
    }
}

/// Deletes topics of different names, many in one request. It sends no further request after one in
/// which a topic has failed.
pub async fn delete(
    cluster: &mut Cluster,
    topics: &[String],
    mut on_deleted: impl FnMut(&str) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let what = |name: &str| format!("cannot delete topic {name}");
    for chunk in topics.chunks(TOPICS_AT_ONCE) {
        let request = DeleteTopicsRequest::default()
            .with_topic_names(chunk.iter().map(|name| topic_name(name)).collect())
            .with_timeout_ms(cluster.config.timeout_ms());
        let response = cluster.controller().await?.call(&request, DELETE_TOPICS_VERSION).await;
        let response =
            response.map_err(|error| request_failure(cluster, &error, &what(&chunk[0])))?;
        let mut outcome = Ok(());
        for name in chunk {
            let mut results = response.responses.iter();
            let result = results.find(|it| it.name.as_ref().is_some_and(|it| it.as_str() == name));
            match result.map_or(-1, |result| result.error_code) {
                0 => on_deleted(name)?,
                code => outcome = outcome.and(Err(rejection(cluster, code, what(name), None))),
            }
        }
        outcome?;
    }
    Ok(())
}

impl Deletion {
    /// Fails if the topic doesn't exist.
    pub async fn preview(cluster: &mut Cluster, name: &str) -> Result<Deletion, Failure> {
        let names = [name.to_owned()];
        cluster.find_topics(&names).await?;
        let records = RecordCount::query(cluster, &names).await;
        let schemas_risk = SchemasTopic::find(cluster).await?.risk(name);
        let warning = deletion_warning(name).or_else(|| schemas_risk.as_ref().map(Advice::from));
        Ok(Deletion { topic: name.to_owned(), records, warning, schemas_risk })
    }
}

impl RecordCount {
    /// Counts the records of these topics. It doesn't wait for leaders, because a leaderless
    /// partition may be the reason for deleting a topic.
    pub async fn query(cluster: &mut Cluster, topics: &[String]) -> RecordCount {
        let (partitions, starts, ends) = available_ranges(cluster, topics).await;
        RecordCount::of(&partitions, &starts, &ends)
    }

    fn of(partitions: &[Partition], starts: &Offsets, ends: &Offsets) -> RecordCount {
        let counts = partitions.iter().filter_map(|it| record_count(it, starts, ends));
        let known = Vec::from_iter(counts);
        let unreachable_partitions = partitions.len() - known.len();
        RecordCount { known: known.iter().sum(), unreachable_partitions }
    }

    pub fn words(self) -> String {
        let records = count(self.known, "record");
        match self.unreachable_partitions {
            0 => records,
            unknown => {
                let unknown = count(unknown as u64, "partition");
                format!("{records}, and an unknown number in {unknown} that cannot be reached")
            }
        }
    }
}

impl Serialize for RecordCount {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.words())
    }
}

/// Returns the number of records in each topic.
pub async fn record_counts(cluster: &mut Cluster, topics: &[String]) -> Vec<Figure<i64>> {
    let (_, starts, ends) = available_ranges(cluster, topics).await;
    let of_topic = |topic: &String| {
        let partitions = cluster.partitions(topic).into_iter().map(|index| (topic.clone(), index));
        partitions.map(|partition| Figure::from(record_count(&partition, &starts, &ends))).sum()
    };
    topics.iter().map(of_topic).collect()
}

/// Returns what deleting a coordinator's topic costs. Brokers allow the deletion, because it is the
/// last resort when the topic's partitions are lost.
pub fn deletion_warning(topic: &str) -> Option<Advice> {
    let cost = match topic {
        OFFSETS_TOPIC => advice!["makes all groups forget their offsets"],
        STATE_TOPIC => advice![
            "aborts all unfinished transactions, and even a committed one is aborted in \
             partitions that still lack its commit marker. First stop the transactional \
             producers, and wait until ",
            suggest("transaction list"),
            " is empty"
        ],
        _ => return None,
    };
    Some(advice![format!("warning: deleting {topic} "), cost])
}

/// Builds the error for a request to the controller that got no response.
pub(crate) fn request_failure(cluster: &Cluster, error: &ClientError, context: &str) -> Failure {
    let failure = Failure::from(error).context(context);
    match error {
        ClientError::TimedOut(_) => failure.tip(majority_tip(cluster)),
        _ => failure,
    }
}

/// Builds the error for a request that the controller rejected, with its message if there is one.
pub(crate) fn rejection(
    cluster: &Cluster,
    code: i16,
    context: String,
    error_message: Option<&str>,
) -> Failure {
    let failure = Failure::from_code(code, context, error_message);
    match code == ErrorCode::RequestTimedOut.code() {
        true => failure.tip(majority_tip(cluster)),
        false => failure,
    }
}

/// Returns the tip for a timeout. Without a majority of voters, topics can't be changed, while
/// everything else may still work.
fn majority_tip(cluster: &Cluster) -> Advice {
    advice![
        suggest("raft status").at_node(&cluster.server),
        " says whether enough nodes run to change the metadata"
    ]
}

/// Returns a tip that recommends one replica per broker, up to the usual three.
fn replicas_tip(new: &NewTopic<'_>, brokers: usize) -> Advice {
    const REPLICAS_MAX: usize = 3;
    let replicas = brokers.clamp(1, REPLICAS_MAX);
    if (1..=replicas).contains(&usize::try_from(new.replication_factor).unwrap_or_default()) {
        return advice![suggest("status"), " names the nodes that are missing"];
    }
    advice![
        suggest("topic create").operand(new.name).flag("replication-factor", replicas),
        format!(
            " needs {}; without that flag, the nodes use default.replication.factor",
            count(replicas as u64, "node")
        )
    ]
}

fn record_count(partition: &Partition, starts: &Offsets, ends: &Offsets) -> Option<i64> {
    Some((ends.get(partition)? - starts.get(partition)?).max(0))
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    };

    use kafka_protocol::messages::{ApiKey, CreateTopicsResponse};
    use tidelog_client::request_builders::METADATA_VERSION;

    use super::*;
    use crate::scripted_broker::{ScriptedBroker, bind, connect_to, encoded, metadata};

    /// Models Apache Kafka, whose brokers learn of a new topic later than the controller.
    #[tokio::test]
    async fn create_waits_for_a_topic_that_another_client_just_created() {
        let (listener, port) = bind().await;
        let requests = AtomicU32::new(0);
        let script = move |key| match key {
            ApiKey::Metadata => {
                let mut cluster_metadata = metadata(&[port], &[-1]);
                if requests.fetch_add(1, Ordering::Relaxed) < 3 {
                    cluster_metadata.topics[0].error_code =
                        ErrorCode::UnknownTopicOrPartition.code();
                }
                encoded(&cluster_metadata, METADATA_VERSION)
            }
            ApiKey::CreateTopics => {
                let code = ErrorCode::TopicAlreadyExists.code();
                let result = CreatableTopicResult::default()
                    .with_name(topic_name("t"))
                    .with_error_code(code);
                let response = CreateTopicsResponse::default().with_topics(vec![result]);
                encoded(&response, CREATE_TOPICS_VERSION)
            }
            _ => None,
        };
        let _broker = ScriptedBroker::start(listener, Arc::new(script));
        let mut cluster = connect_to(port).await;
        let new = NewTopic { name: "t", partitions: -1, replication_factor: -1, configs: &[] };
        let created = create_one(&mut cluster, &new, true).await.expect("it is there soon");
        assert!(!created, "somebody else has made it");
        assert_eq!(cluster.partitions("t"), [0].into(), "though it has no leader");
    }

    /// Returns the error text shown when the cluster rejects a topic with this replication factor.
    async fn rejection_text(brokers: usize, replicas: i16, rejected: ErrorCode) -> String {
        let (listener, port) = bind().await;
        let metadata_bytes = encoded(&metadata(&vec![port; brokers], &[1]), METADATA_VERSION);
        let rejected = CreatableTopicResult::default()
            .with_name(topic_name("n"))
            .with_error_code(rejected.code());
        let rejected = CreateTopicsResponse::default().with_topics(vec![rejected]);
        let rejected = encoded(&rejected, CREATE_TOPICS_VERSION);
        let script = move |key| match key {
            ApiKey::Metadata => metadata_bytes.clone(),
            ApiKey::CreateTopics => rejected.clone(),
            _ => None,
        };
        let _broker = ScriptedBroker::start(listener, Arc::new(script));
        let mut cluster = connect_to(port).await;
        let new =
            NewTopic { name: "n", partitions: -1, replication_factor: replicas, configs: &[] };
        let text = create_one(&mut cluster, &new, false).await.expect_err("refused").to_string();
        text.replace(&port.to_string(), "PORT")
    }

    #[tokio::test]
    async fn a_rejection_suggests_a_replication_factor_or_a_quorum_check() {
        let replicas = ErrorCode::InvalidReplicationFactor;
        for (brokers, wanted, code, tip) in [
            (1, -1, replicas, "create n --replication-factor 1` needs 1 node;"),
            (2, 3, replicas, "create n --replication-factor 2` needs 2 nodes;"),
            (3, 4, replicas, "create n --replication-factor 3` needs 3 nodes;"),
            (9, 10, replicas, "create n --replication-factor 3` needs 3 nodes;"),
            (3, 3, replicas, "tip: `tidelog status` names the nodes that are missing"),
            (3, 3, ErrorCode::RequestTimedOut, "tip: `tidelog raft status -b 127.0.0.1:PORT` says"),
        ] {
            let text = rejection_text(brokers, wanted, code).await;
            assert!(text.contains(tip), "{brokers} brokers, {wanted} replicas: {text}");
        }
    }

    #[test]
    fn the_delete_prompt_counts_partitions_with_unknown_offsets() {
        let partitions = [0, 1, 2].map(|partition| ("t".to_owned(), partition));
        let offsets = |known: &[i64]| -> Offsets {
            partitions.iter().cloned().zip(known.iter().copied()).collect()
        };
        let unknown = "and an unknown number in";
        for (starts, ends, expected) in [
            (&[0, 5, 0][..], &[1, 9, 0][..], "5 records".to_owned()),
            (&[0, 5], &[1, 5], format!("1 record, {unknown} 1 partition that cannot be reached")),
            (&[0, 0, 0], &[], format!("0 records, {unknown} 3 partitions that cannot be reached")),
        ] {
            let records = RecordCount::of(&partitions, &offsets(starts), &offsets(ends));
            assert_eq!(records.words(), expected);
        }
    }

    #[test]
    fn only_the_topics_of_coordinators_have_a_deletion_warning() {
        let topics = ["__transaction_state", "__consumer_offsets", "__orders"];
        assert_eq!(topics.map(|topic| deletion_warning(topic).is_some()), [true, true, false]);
    }
}
