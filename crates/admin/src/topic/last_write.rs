//! Finds when topics were last written, by the newest timestamp of their records (KIP-734).

use std::collections::BTreeMap;

use chrono::Utc;
use futures_util::future::join_all;
use kafka_protocol::messages::{
    BrokerId, ListOffsetsRequest, list_offsets_response::ListOffsetsPartitionResponse,
};
use serde::Serialize;
use tidelog_client::{
    Client, ClientError, Cluster,
    request_builders::{OffsetSpec, list_offsets, topic_name},
};

use crate::{
    offset_argument::local_time,
    offset_lookup::Partition,
    text::{abbreviated_list, count},
};

/// The timestamp that requests the record with the newest timestamp, and its first version.
const MAX_TIMESTAMP: i64 = -3;
const MAX_TIMESTAMP_VERSION: i16 = 7;
/// The maximum number of partitions in one request. A broker searches them one after the other, and
/// must finish within the request's timeout.
const PARTITIONS_AT_ONCE: usize = 1000;
/// How far a timestamp may be ahead of this machine's clock before it is in the future.
const CLOCK_SKEW_MAX_MS: i64 = 60_000;

/// What is known of the last write to a partition or a topic. A topic has the greatest value of its
/// partitions, and the topics that seem least used have the lowest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "LastWriteKeys")]
pub enum LastWrite {
    /// It has never had a record.
    Never,
    /// All its records were deleted.
    Emptied,
    /// None of its records has a timestamp.
    Undated,
    /// The newest timestamp, in milliseconds since 1970.
    Dated(i64),
    /// The same, if it lies in the future. It hides the time of the last write.
    Future(i64),
    /// A partition is unavailable, and may have newer records than the others.
    Unknown,
}

/// The keys that a [`LastWrite`] adds to a topic's JSON.
#[derive(Serialize)]
struct LastWriteKeys {
    last_write_state: &'static str,
    last_write_ms: Option<i64>,
}

impl From<LastWrite> for LastWriteKeys {
    fn from(write: LastWrite) -> LastWriteKeys {
        LastWriteKeys { last_write_state: write.state(), last_write_ms: write.timestamp_ms() }
    }
}

/// The last writes of some topics.
#[derive(Debug, Default)]
pub struct LastWrites {
    by_topic: BTreeMap<String, LastWrite>,
    /// The reasons why some are unknown.
    pub gaps: Vec<String>,
}

impl LastWrites {
    /// Queries topics of the cached metadata, from all leaders at once and without waiting for an
    /// election. A leader gets at most three requests for every thousand partitions.
    pub async fn query(cluster: &mut Cluster, topics: &[String]) -> LastWrites {
        let versions = MAX_TIMESTAMP_VERSION..=MAX_TIMESTAMP_VERSION;
        if cluster.version::<ListOffsetsRequest>(versions).is_none() {
            let gap = "the last writes are left out: the broker is older than Kafka 3.0".to_owned();
            return LastWrites { by_topic: BTreeMap::new(), gaps: vec![gap] };
        }
        let mut by_leader: BTreeMap<Option<BrokerId>, Vec<Partition>> = BTreeMap::new();
        for topic in topics {
            for index in cluster.partitions(topic) {
                let leader = cluster.leader(topic, index);
                by_leader.entry(leader).or_default().push((topic.clone(), index));
            }
        }
        let found = query_leaders(cluster, &by_leader).await;
        let mut by_topic = BTreeMap::new();
        for partition in by_leader.values().flatten() {
            let of_partition = found.get(partition).copied().unwrap_or(LastWrite::Unknown);
            let of_topic = by_topic.entry(partition.0.clone()).or_insert(LastWrite::Never);
            *of_topic = of_partition.max(*of_topic);
        }
        let mut writes = LastWrites { by_topic, gaps: Vec::new() };
        let unknown =
            Vec::from_iter(topics.iter().filter(|it| writes.of(it) == LastWrite::Unknown));
        if !unknown.is_empty() {
            writes.gaps.push(format!(
                "the last write of {} is left out, because a partition has no leader or its \
                 leader doesn't respond: {}",
                count(unknown.len() as u64, "topic"),
                abbreviated_list(&unknown)
            ));
        }
        writes
    }

    pub fn of(&self, topic: &str) -> LastWrite {
        self.by_topic.get(topic).copied().unwrap_or(LastWrite::Unknown)
    }
}

impl LastWrite {
    /// Formats it for a table, with the time in this machine's zone.
    pub fn show(self) -> String {
        match self {
            LastWrite::Dated(timestamp_ms) => local_time(timestamp_ms),
            LastWrite::Future(timestamp_ms) => format!("{} (future)", local_time(timestamp_ms)),
            _ => self.state().to_owned(),
        }
    }

    /// Returns a number to sort by, with the oldest first. `None` if the age is unknown.
    pub fn order(self) -> Option<i64> {
        match self {
            LastWrite::Never => Some(-2),
            LastWrite::Emptied => Some(-1),
            _ => self.timestamp_ms(),
        }
    }

    fn state(self) -> &'static str {
        match self {
            LastWrite::Never => "never",
            LastWrite::Emptied => "emptied",
            LastWrite::Undated => "undated",
            LastWrite::Dated(_) => "dated",
            LastWrite::Future(_) => "future",
            LastWrite::Unknown => "unknown",
        }
    }

    fn timestamp_ms(self) -> Option<i64> {
        match self {
            LastWrite::Dated(timestamp_ms) | LastWrite::Future(timestamp_ms) => Some(timestamp_ms),
            _ => None,
        }
    }

    fn of_timestamp(timestamp_ms: i64) -> LastWrite {
        if timestamp_ms < 0 {
            LastWrite::Undated
        } else if timestamp_ms > Utc::now().timestamp_millis() + CLOCK_SKEW_MAX_MS {
            LastWrite::Future(timestamp_ms)
        } else {
            LastWrite::Dated(timestamp_ms)
        }
    }
}

/// Returns the last writes of the partitions whose leaders report them.
async fn query_leaders(
    cluster: &mut Cluster,
    by_leader: &BTreeMap<Option<BrokerId>, Vec<Partition>>,
) -> BTreeMap<Partition, LastWrite> {
    let mut calls = Vec::new();
    for (leader, partitions) in by_leader {
        let Some(leader) = *leader else { continue };
        let Ok(client) = cluster.broker(leader).await else { continue };
        calls.push(async move {
            let mut found = BTreeMap::new();
            for chunk in partitions.chunks(PARTITIONS_AT_ONCE) {
                match query_partitions(&client, chunk).await {
                    Ok(mut writes) => found.append(&mut writes),
                    Err(_) => return (found, Some(leader)),
                }
            }
            (found, None)
        });
    }
    let mut found = BTreeMap::new();
    for (mut writes, failed_leader) in join_all(calls).await {
        found.append(&mut writes);
        if let Some(leader) = failed_leader {
            // Later requests must not queue behind one that timed out.
            cluster.disconnect(leader);
        }
    }
    found
}

async fn query_partitions(
    leader: &Client,
    partitions: &[Partition],
) -> Result<BTreeMap<Partition, LastWrite>, ClientError> {
    let starts = list(leader, partitions, OffsetSpec::Start).await?;
    let ends = list(leader, partitions, OffsetSpec::End).await?;
    let mut found = BTreeMap::new();
    let mut with_records = Vec::new();
    for partition in partitions {
        let (Some(start), Some(end)) = (starts.get(partition), ends.get(partition)) else {
            continue;
        };
        if start.offset < end.offset {
            with_records.push(partition.clone());
        } else if end.offset == 0 {
            found.insert(partition.clone(), LastWrite::Never);
        } else {
            found.insert(partition.clone(), LastWrite::Emptied);
        }
    }
    if !with_records.is_empty() {
        let results = list(leader, &with_records, OffsetSpec::Time(MAX_TIMESTAMP)).await?;
        for (partition, newest) in results {
            found.insert(partition, LastWrite::of_timestamp(newest.timestamp));
        }
    }
    Ok(found)
}

/// Sends one request, and returns the results that have no error.
async fn list(
    leader: &Client,
    partitions: &[Partition],
    spec: OffsetSpec,
) -> Result<BTreeMap<Partition, ListOffsetsPartitionResponse>, ClientError> {
    let topics = partitions.chunk_by(|a, b| a.0 == b.0).flat_map(|of_topic| {
        let indexes = of_topic.iter().map(|(_, index)| *index);
        list_offsets(topic_name(&of_topic[0].0), indexes, spec).topics
    });
    let request = ListOffsetsRequest::default().with_replica_id(BrokerId(-1));
    let request = request.with_topics(topics.collect());
    let mut results = BTreeMap::new();
    for topic in leader.call(&request, MAX_TIMESTAMP_VERSION).await?.topics {
        for result in topic.partitions.into_iter().filter(|result| result.error_code == 0) {
            results.insert((topic.name.to_string(), result.partition_index), result);
        }
    }
    Ok(results)
}
