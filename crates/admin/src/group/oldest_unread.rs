//! Reads the timestamp of a group's oldest unread record in each partition, for its lag in seconds.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use kafka_protocol::messages::{BrokerId, fetch_response::PartitionData};
use tidelog_client::{
    Client, Cluster, is_authorization_code,
    request_builders::{FETCH_VERSION, fetch, topic_name},
};

use crate::{consume::partition_buffer::PartitionBuffer, offset_lookup::Partition};

/// The most partitions that are read for one group.
const PARTITIONS_MAX: usize = 1_000;
/// No more partitions of a group are read once the responses add up to this size, and no
/// batch is decompressed beyond it.
const BYTES_MAX: usize = 32 << 20;
/// The number of partitions that are read concurrently.
const PARTITIONS_AT_ONCE: usize = 16;
/// The console reads fewer at once, because heartbeats may wait behind them, and not for long.
const RELAYED_LIMITS: (usize, Duration) = (2, Duration::from_secs(1));
/// The size of one fetch. A broker exceeds it only to return one whole batch.
const FETCH_BYTES: i32 = 4 << 10;
/// How long a first fetch waits for a record that the broker must load from its remote store.
const REMOTE_WAIT_MS: i32 = 500;
/// The most fetches for one partition. A fetch may return only transaction markers.
const FETCHES_MAX: usize = 3;

/// What was found out about a group's oldest unread records.
#[derive(Debug, Default)]
pub struct OldestUnread {
    /// Omits the partitions that were not read, and records without a timestamp.
    pub timestamps_ms: BTreeMap<Partition, i64>,
    /// The topics that the user may not read.
    pub refused_topics: BTreeSet<String>,
}

/// The result of reading one partition.
#[derive(Debug, Default)]
struct FirstRecord {
    timestamp_ms: Option<i64>,
    fetched_bytes: usize,
    is_refused: bool,
}

/// Reads the first record from each offset on, in the given order, until a limit is reached.
pub(super) async fn find(cluster: &mut Cluster, offsets: &[(&Partition, i64)]) -> OldestUnread {
    let offsets = &offsets[..offsets.len().min(PARTITIONS_MAX)];
    let (mut found, mut fetched_bytes) = (OldestUnread::default(), 0);
    let mut clients: BTreeMap<BrokerId, Option<Client>> = BTreeMap::new();
    let (at_once, time_max) =
        if cluster.is_relayed() { RELAYED_LIMITS } else { (PARTITIONS_AT_ONCE, Duration::MAX) };
    let started = Instant::now();
    for chunk in offsets.chunks(at_once) {
        let mut reads = Vec::new();
        for &(partition, offset) in chunk {
            let leader = cluster.leader(&partition.0, partition.1);
            let Some(leader) = leader.filter(|_| !found.refused_topics.contains(&partition.0))
            else {
                continue;
            };
            // Connect only once, because an unreachable leader costs a timeout.
            let client = match clients.get(&leader) {
                Some(client) => client.clone(),
                None => cluster.broker(leader).await.ok(),
            };
            clients.insert(leader, client.clone());
            let Some(client) = client else { continue };
            reads.push(async move { (leader, partition, read(&client, partition, offset).await) });
        }
        for (leader, partition, first) in join_all(reads).await {
            let Some(first) = first else {
                clients.insert(leader, None);
                continue;
            };
            fetched_bytes += first.fetched_bytes;
            found.timestamps_ms.extend(first.timestamp_ms.map(|ms| (partition.clone(), ms)));
            found.refused_topics.extend(first.is_refused.then(|| partition.0.clone()));
        }
        if fetched_bytes >= BYTES_MAX || started.elapsed() >= time_max {
            break;
        }
    }
    found
}

/// Returns `None` if the leader doesn't respond. Each partition has its own request, because a
/// broker exceeds the size limit only for the first partition of a request.
async fn read(client: &Client, (topic, index): &Partition, offset: i64) -> Option<FirstRecord> {
    let mut first = FirstRecord::default();
    let mut buffer = PartitionBuffer::new(*index, offset, None, i64::MAX);
    buffer.decompressed_bytes_max = BYTES_MAX;
    let mut wait_ms = REMOTE_WAIT_MS;
    for _ in 0..FETCHES_MAX {
        let request = fetch(topic_name(topic), [(*index, buffer.position)], FETCH_BYTES);
        let request = request.with_max_wait_ms(std::mem::take(&mut wait_ms));
        let response = client.call(&request, FETCH_VERSION).await.ok()?;
        let mut partitions = response.responses.into_iter().flat_map(|topic| topic.partitions);
        let PartitionData { error_code, records, .. } = partitions.next()?;
        let records = records.unwrap_or_default();
        first.is_refused = is_authorization_code(error_code);
        first.fetched_bytes += records.len();
        if records.is_empty() || buffer.apply_fetch(records, &[], i64::MAX).is_err() {
            break;
        }
        let Ok(record) = buffer.peek() else { break };
        if let Some(record) = record {
            first.timestamp_ms = Some(record.info.timestamp_ms).filter(|ms| *ms >= 0);
            break;
        }
    }
    Some(first)
}
