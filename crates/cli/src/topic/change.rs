//! Makes and deletes topics.

use kafka_protocol::messages::{CreateTopicsRequest, DeleteTopicsRequest};
use tidelog_client::{
    ClientError, Cluster,
    requests::{
        CREATE_TOPICS_VERSION, DELETE_TOPICS_VERSION, NewTopic, create_topic, delete_topic,
    },
};
use tidelog_types::ErrorCode;

use super::{CreateArgs, DeleteArgs};
use crate::{
    cluster::connect,
    failure::Failure,
    offsets::{Offsets, Partition, reaches_now},
    output::{self, count},
    prompt::confirm,
};

pub(super) async fn create(args: &CreateArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let configs: Vec<(&str, &str)> =
        args.config.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
    for name in &args.topics {
        let new = NewTopic {
            name,
            partitions: args.partitions.unwrap_or(-1),
            replication_factor: args.replication_factor.unwrap_or(-1),
            configs: &configs,
        };
        let made = create_one(&mut cluster, &new, args.if_not_exists).await?;
        let partitions = count(cluster.partitions(name).len() as u64, "partition");
        let what = if made { "created topic" } else { "there already: topic" };
        let replicas = match cluster.topic(name).and_then(|topic| topic.partitions.first()) {
            Some(first) if args.replication_factor.is_some() => {
                format!(" and {}", count(first.replica_nodes.len() as u64, "replica"))
            }
            _ => String::new(),
        };
        output::text(&format!("{what} {name} with {partitions}{replicas}\n"))?;
    }
    Ok(())
}

/// Makes a topic and waits until it can be written to. False where it was there and may be: that
/// one's partitions may lack leaders.
pub(crate) async fn create_one(
    cluster: &mut Cluster,
    new: &NewTopic<'_>,
    if_not_exists: bool,
) -> Result<bool, Failure> {
    let request: CreateTopicsRequest = create_topic(new, cluster.config.timeout_ms());
    let controller = cluster.controller().await?;
    let what = format!("cannot create topic {}", new.name);
    let response = controller.call(&request, CREATE_TOPICS_VERSION).await;
    let response = response.map_err(|error| unanswered(cluster, &error, &what))?;
    let (code, words) = response
        .topics
        .first()
        .map_or((-1, None), |topic| (topic.error_code, topic.error_message.as_deref()));
    let is_there = code == ErrorCode::TopicAlreadyExists.code();
    if code != 0 && !(is_there && if_not_exists) {
        let is_about_replicas = code == ErrorCode::InvalidReplicationFactor.code();
        let failure = refused(cluster, code, what, words);
        return Err(match is_about_replicas {
            true => failure.tip(replicas_tip(new, cluster.metadata.brokers.len())),
            false => failure,
        });
    }
    match is_there {
        true => cluster.find_made_topic(new.name).await?,
        false => cluster.find_new_topic(new.name).await?,
    }
    Ok(!is_there)
}

pub(super) async fn delete(args: &DeleteArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    cluster.find_topics(&args.topics).await?;
    if !args.yes {
        // A partition without a leader may be why the topic goes.
        let (partitions, starts, ends) = reaches_now(&mut cluster, &args.topics).await;
        let records = records(&partitions, &starts, &ends);
        let question = format!("Delete {} with {records}?", args.topics.join(", "));
        confirm(&question, "nothing is deleted")?;
        cluster = connect(&args.brokers).await?;
    }
    for name in &args.topics {
        let request: DeleteTopicsRequest = delete_topic(name, cluster.config.timeout_ms());
        let controller = cluster.controller().await?;
        let what = format!("cannot delete topic {name}");
        let response = controller.call(&request, DELETE_TOPICS_VERSION).await;
        let response = response.map_err(|error| unanswered(&cluster, &error, &what))?;
        let code = response.responses.first().map_or(-1, |topic| topic.error_code);
        if code != 0 {
            return Err(refused(&cluster, code, what, None));
        }
        output::text(&format!("deleted topic {name}\n"))?;
    }
    Ok(())
}

/// Why there was no answer to a change of topics.
fn unanswered(cluster: &Cluster, error: &ClientError, what: &str) -> Failure {
    let failure = Failure::from(error).at(what);
    match error {
        ClientError::TimedOut(_) => failure.tip(majority_tip(cluster)),
        _ => failure,
    }
}

/// Why topics were not changed, in the broker's words where it has some.
fn refused(cluster: &Cluster, code: i16, what: String, words: Option<&str>) -> Failure {
    let failure = Failure::of_code(code, what, words);
    match code == ErrorCode::RequestTimedOut.code() {
        true => failure.tip(majority_tip(cluster)),
        false => failure,
    }
}

/// Without a majority of the voters nobody can change topics, and all else may still work.
fn majority_tip(cluster: &Cluster) -> String {
    format!(
        "`tidelog raft status -b {}` says whether enough nodes run to change topics",
        cluster.server
    )
}

/// Recommends as many replicas as there are brokers, but not more than people usually have.
fn replicas_tip(new: &NewTopic<'_>, brokers: usize) -> String {
    const REPLICAS_MAX: usize = 3;
    let replicas = brokers.clamp(1, REPLICAS_MAX);
    if (1..=replicas).contains(&usize::try_from(new.replication_factor).unwrap_or_default()) {
        return "`tidelog status` names the brokers that are missing".to_owned();
    }
    format!(
        "`tidelog topic create {} --replication-factor {replicas}` needs {}; the brokers' default \
         is default.replication.factor",
        new.name,
        count(replicas as u64, "broker")
    )
}

/// How many records there are, and in how many partitions nobody can tell.
fn records(partitions: &[Partition], starts: &Offsets, ends: &Offsets) -> String {
    let held = |partition| Some((ends.get(partition)? - starts.get(partition)?).max(0));
    let known: Vec<i64> = partitions.iter().filter_map(held).collect();
    let records = count(known.iter().sum::<i64>(), "record");
    match partitions.len() - known.len() {
        0 => records,
        unknown => {
            let unknown = count(unknown as u64, "partition");
            format!("{records}, and an unknown number in {unknown} that cannot be reached")
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicU32, Ordering},
        },
        time::Duration,
    };

    use kafka_protocol::messages::{
        ApiKey, CreateTopicsResponse, create_topics_response::CreatableTopicResult,
    };
    use tidelog_client::requests::METADATA_VERSION;

    use super::*;
    use crate::{
        args::BrokerArgs,
        scripted::{Scripted, bind, encoded, metadata},
    };

    /// As in Apache Kafka, whose brokers hear of a topic later than the controller.
    #[tokio::test]
    async fn a_topic_that_somebody_else_has_just_made_is_waited_for() {
        let (listener, port) = bind().await;
        let asked = AtomicU32::new(0);
        let script = move |key| match key {
            ApiKey::Metadata => {
                let mut told = metadata(&[port], &[-1]);
                if asked.fetch_add(1, Ordering::Relaxed) < 3 {
                    told.topics[0].error_code = ErrorCode::UnknownTopicOrPartition.code();
                }
                encoded(&told, METADATA_VERSION)
            }
            ApiKey::CreateTopics => {
                let code = ErrorCode::TopicAlreadyExists.code();
                let refused = CreatableTopicResult::default().with_error_code(code);
                let answer = CreateTopicsResponse::default().with_topics(vec![refused]);
                encoded(&answer, CREATE_TOPICS_VERSION)
            }
            _ => None,
        };
        let _broker = Scripted::start(listener, Arc::new(script));
        let brokers = BrokerArgs {
            bootstrap_servers: vec![format!("127.0.0.1:{port}")],
            timeout: Duration::from_secs(5),
        };
        let mut cluster = connect(&brokers).await.expect("a broker");
        let new = NewTopic { name: "t", partitions: -1, replication_factor: -1, configs: &[] };
        let made = create_one(&mut cluster, &new, true).await.expect("it is there soon");
        assert!(!made, "somebody else has made it");
        assert_eq!(cluster.partitions("t"), [0].into(), "though it has no leader");
    }

    /// What somebody is told who asks for replicas, of a cluster that refuses.
    async fn refusal(brokers: usize, replicas: i16, refused: ErrorCode) -> String {
        let (listener, port) = bind().await;
        let told = encoded(&metadata(&vec![port; brokers], &[1]), METADATA_VERSION);
        let refused = CreatableTopicResult::default().with_error_code(refused.code());
        let refused = CreateTopicsResponse::default().with_topics(vec![refused]);
        let refused = encoded(&refused, CREATE_TOPICS_VERSION);
        let script = move |key| match key {
            ApiKey::Metadata => told.clone(),
            ApiKey::CreateTopics => refused.clone(),
            _ => None,
        };
        let _broker = Scripted::start(listener, Arc::new(script));
        let brokers = BrokerArgs {
            bootstrap_servers: vec![format!("127.0.0.1:{port}")],
            timeout: Duration::from_secs(30),
        };
        let mut cluster = connect(&brokers).await.expect("a broker");
        let new =
            NewTopic { name: "n", partitions: -1, replication_factor: replicas, configs: &[] };
        let said = create_one(&mut cluster, &new, false).await.expect_err("refused").to_string();
        said.replace(&port.to_string(), "PORT")
    }

    #[tokio::test]
    async fn a_refusal_says_how_many_replicas_there_can_be_and_who_knows_of_a_majority() {
        let replicas = ErrorCode::InvalidReplicationFactor;
        for (brokers, wanted, refused, tip) in [
            (1, -1, replicas, "create n --replication-factor 1` needs 1 broker;"),
            (2, 3, replicas, "create n --replication-factor 2` needs 2 brokers;"),
            (3, 4, replicas, "create n --replication-factor 3` needs 3 brokers;"),
            (9, 10, replicas, "create n --replication-factor 3` needs 3 brokers;"),
            (3, 3, replicas, "tip: `tidelog status` names the brokers that are missing"),
            (3, 3, ErrorCode::RequestTimedOut, "tip: `tidelog raft status -b 127.0.0.1:PORT` says"),
        ] {
            let said = refusal(brokers, wanted, refused).await;
            assert!(said.contains(tip), "{brokers} brokers, {wanted} replicas: {said}");
        }
    }

    #[test]
    fn a_question_says_where_nobody_knows_how_many_records_go() {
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
}
