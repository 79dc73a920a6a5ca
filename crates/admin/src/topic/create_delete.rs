//! Creates and deletes topics, and describes what a deletion would lose.

use kafka_protocol::messages::{CreateTopicsRequest, DeleteTopicsRequest};
use tidelog_client::{
    ClientError, Cluster,
    request_builders::{
        CREATE_TOPICS_VERSION, DELETE_TOPICS_VERSION, NewTopic, create_topic, delete_topic,
    },
};
use tidelog_types::ErrorCode;

use crate::{
    command_error::Failure,
    group::queries::OFFSETS_TOPIC,
    offset_lookup::{Offsets, Partition, available_ranges},
    text::{count, shell_word},
    transaction::queries::STATE_TOPIC,
};

/// Creates a topic and waits until it is writable. Returns false if the topic already exists and
/// `if_not_exists` is set; its partitions may then lack leaders.
pub async fn create_one(
    cluster: &mut Cluster,
    new: &NewTopic<'_>,
    if_not_exists: bool,
) -> Result<bool, Failure> {
    let request: CreateTopicsRequest = create_topic(new, cluster.config.timeout_ms());
    let controller = cluster.controller().await?;
    let what = format!("cannot create topic {}", new.name);
    let response = controller.call(&request, CREATE_TOPICS_VERSION).await;
    let response = response.map_err(|error| request_failure(cluster, &error, &what))?;
    let (code, error_message) = response
        .topics
        .first()
        .map_or((-1, None), |topic| (topic.error_code, topic.error_message.as_deref()));
    let exists = code == ErrorCode::TopicAlreadyExists.code();
    if code != 0 && !(exists && if_not_exists) {
        let is_about_replicas = code == ErrorCode::InvalidReplicationFactor.code();
        let failure = rejection(cluster, code, what, error_message);
        return Err(match is_about_replicas {
            true => failure.tip(replicas_tip(new, cluster.metadata.brokers.len())),
            false => failure,
        });
    }
    match exists {
        true => cluster.wait_for_existing_topic(new.name).await?,
        false => cluster.wait_for_new_topic(new.name).await?,
    }
    Ok(!exists)
}

pub async fn delete_one(cluster: &mut Cluster, name: &str) -> Result<(), Failure> {
    let request: DeleteTopicsRequest = delete_topic(name, cluster.config.timeout_ms());
    let controller = cluster.controller().await?;
    let what = format!("cannot delete topic {name}");
    let response = controller.call(&request, DELETE_TOPICS_VERSION).await;
    let response = response.map_err(|error| request_failure(cluster, &error, &what))?;
    let code = response.responses.first().map_or(-1, |topic| topic.error_code);
    if code != 0 {
        return Err(rejection(cluster, code, what, None));
    }
    Ok(())
}

/// Describes how many records these topics have. It doesn't wait for leaders, because a leaderless
/// partition may be the reason for deleting a topic.
pub async fn describe_records(cluster: &mut Cluster, topics: &[String]) -> String {
    let (partitions, starts, ends) = available_ranges(cluster, topics).await;
    records(&partitions, &starts, &ends)
}

/// Returns the number of records in each topic, or `None` if one of its partitions is unreachable.
pub async fn record_counts(cluster: &mut Cluster, topics: &[String]) -> Vec<Option<i64>> {
    let (_, starts, ends) = available_ranges(cluster, topics).await;
    let of_topic = |topic: &String| {
        let partitions = cluster.partitions(topic).into_iter();
        partitions.map(|index| record_count(&(topic.clone(), index), &starts, &ends)).sum()
    };
    topics.iter().map(of_topic).collect()
}

/// Returns what deleting a coordinator's topic costs. Brokers allow the deletion, because it is the
/// last resort when the topic's partitions are lost.
pub fn deletion_warning(topic: &str) -> Option<String> {
    let cost = match topic {
        OFFSETS_TOPIC => "makes all groups forget their offsets",
        STATE_TOPIC => {
            "aborts all unfinished transactions, and even a committed one is aborted in \
             partitions that still lack its commit marker. First stop the transactional \
             producers, and wait until `tidelog transaction list` is empty"
        }
        _ => return None,
    };
    Some(format!("warning: deleting {topic} {cost}"))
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
fn majority_tip(cluster: &Cluster) -> String {
    format!(
        "`tidelog raft status -b {}` says whether enough nodes run to change the metadata",
        shell_word(&cluster.server)
    )
}

/// Returns a tip that recommends one replica per broker, up to the usual three.
fn replicas_tip(new: &NewTopic<'_>, brokers: usize) -> String {
    const REPLICAS_MAX: usize = 3;
    let replicas = brokers.clamp(1, REPLICAS_MAX);
    if (1..=replicas).contains(&usize::try_from(new.replication_factor).unwrap_or_default()) {
        return "`tidelog status` names the brokers that are missing".to_owned();
    }
    format!(
        "`tidelog topic create {} --replication-factor {replicas}` needs {}; without that flag, \
         the brokers use default.replication.factor",
        new.name,
        count(replicas as u64, "broker")
    )
}

/// Describes the number of records, and the number of partitions whose offsets are unknown.
fn records(partitions: &[Partition], starts: &Offsets, ends: &Offsets) -> String {
    let known = Vec::from_iter(partitions.iter().filter_map(|it| record_count(it, starts, ends)));
    let records = count(known.iter().sum::<i64>(), "record");
    match partitions.len() - known.len() {
        0 => records,
        unknown => {
            let unknown = count(unknown as u64, "partition");
            format!("{records}, and an unknown number in {unknown} that cannot be reached")
        }
    }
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

    use kafka_protocol::messages::{
        ApiKey, CreateTopicsResponse, create_topics_response::CreatableTopicResult,
    };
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
                let result = CreatableTopicResult::default().with_error_code(code);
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
        let rejected = CreatableTopicResult::default().with_error_code(rejected.code());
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
            (1, -1, replicas, "create n --replication-factor 1` needs 1 broker;"),
            (2, 3, replicas, "create n --replication-factor 2` needs 2 brokers;"),
            (3, 4, replicas, "create n --replication-factor 3` needs 3 brokers;"),
            (9, 10, replicas, "create n --replication-factor 3` needs 3 brokers;"),
            (3, 3, replicas, "tip: `tidelog status` names the brokers that are missing"),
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
            assert_eq!(records(&partitions, &offsets(starts), &offsets(ends)), expected);
        }
    }

    #[test]
    fn only_the_topics_of_coordinators_have_a_deletion_warning() {
        let topics = ["__transaction_state", "__consumer_offsets", "__orders"];
        assert_eq!(topics.map(|topic| deletion_warning(topic).is_some()), [true, true, false]);
    }
}
