//! Finds the offsets and timestamps that group lag is computed from, wherever a partition is led.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_peers::{Answer, LogOffsets, OffsetsQuery, Request};
use tidelog_protocol::record_batch;
use tidelog_types::{BatchHeader, BrokerId, LeaderEpoch, Offset};
use tidelog_wal::ReadOutcome;
use tokio::{sync::oneshot, task::JoinSet, time::timeout_at};

use crate::{
    lifecycle::Cluster,
    partition::{Partition, replica_manager::ReplicaManager},
};

/// Timestamps that one lookup reads from the disk. A later measurement reads the others.
const COLD_READS_MAX: usize = 64;
/// How long these reads may take together.
const COLD_READS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a leader may take to respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Queries in one request. Heartbeats share the connection.
const QUERIES_MAX: usize = 5_000;

/// One result for each query, from the partition's leader. If the leader doesn't respond, or runs a
/// release without this request, a replica on this broker stands in.
pub(super) async fn query(
    replicas: &ReplicaManager,
    cluster: Option<&Arc<Cluster>>,
    queries: &[OffsetsQuery],
) -> Vec<Option<LogOffsets>> {
    let mut results = match cluster {
        Some(cluster) => query_leaders(replicas, cluster, queries).await,
        None => vec![None; queries.len()],
    };
    let open = queries.iter().zip(&mut results).filter(|(_, result)| result.is_none());
    let (open, slots): (Vec<OffsetsQuery>, Vec<_>) = open.unzip();
    let local = look_up(replicas, &open).await;
    slots.into_iter().zip(local).for_each(|(slot, result)| *slot = result);
    results
}

/// The results for partitions that other brokers lead. All leaders get their requests at once.
async fn query_leaders(
    replicas: &ReplicaManager,
    cluster: &Arc<Cluster>,
    queries: &[OffsetsQuery],
) -> Vec<Option<LogOffsets>> {
    let (deadline, mut requests) = (Instant::now() + REQUEST_TIMEOUT, JoinSet::new());
    for (leader, indexes) in by_other_leader(replicas, cluster, queries) {
        for indexes in indexes.chunks(QUERIES_MAX) {
            let request = Request::LogOffsets(indexes.iter().map(|at| queries[*at]).collect());
            let (peers, indexes) = (cluster.peers.clone(), indexes.to_vec());
            let response = async move { (indexes, peers.ask(leader, request, deadline).await) };
            requests.spawn_on(response, &cluster.peers.runtime());
        }
    }
    let mut results = vec![None; queries.len()];
    while let Some(response) = requests.join_next().await {
        if let Ok((indexes, Ok(Answer::LogOffsets(offsets)))) = response {
            indexes.into_iter().zip(offsets).for_each(|(at, offsets)| results[at] = offsets);
        }
    }
    results
}

/// The indexes of the queries that each other broker leads the partition of.
fn by_other_leader(
    replicas: &ReplicaManager,
    cluster: &Cluster,
    queries: &[OffsetsQuery],
) -> BTreeMap<BrokerId, Vec<usize>> {
    let (image, topics) = (cluster.coming.load(), replicas.topics());
    let mut indexes: BTreeMap<BrokerId, Vec<usize>> = BTreeMap::new();
    for (index, OffsetsQuery { id, .. }) in queries.iter().enumerate() {
        let is_led =
            topics.with_id(id.topic_id).is_some_and(|it| it.partition(id.partition).is_ok());
        let leader = image.topics().partition(*id).and_then(|state| state.leader);
        if let Some(leader) = leader.filter(|_| !is_led) {
            indexes.entry(leader).or_default().push(index);
        }
    }
    indexes
}

/// One result for each query, from the replicas on this broker.
pub(crate) async fn look_up(
    replicas: &ReplicaManager,
    queries: &[OffsetsQuery],
) -> Vec<Option<LogOffsets>> {
    let topics = Arc::clone(&replicas.topics());
    let deadline = Instant::now() + COLD_READS_TIMEOUT;
    let mut reader = TimestampReader { cold_reads_left: COLD_READS_MAX, deadline };
    let mut results = Vec::with_capacity(queries.len());
    for OffsetsQuery { id, timestamp_at } in queries {
        let partition = topics.with_id(id.topic_id).and_then(|topic| topic.log(id.partition));
        let served = partition.and_then(|it| Some((it, it.view_here(LeaderEpoch::NONE).ok()?)));
        let Some((partition, view)) = served else {
            results.push(None);
            continue;
        };
        let (log_start_offset, high_watermark) = (view.log_start_offset, view.high_watermark);
        let readable = timestamp_at.filter(|at| (log_start_offset..high_watermark).contains(at));
        let timestamp_ms = match readable {
            Some(offset) => reader.timestamp_ms(partition, offset, high_watermark).await,
            None => None,
        };
        results.push(Some(LogOffsets { log_start_offset, high_watermark, timestamp_ms }));
    }
    results
}

/// Reads timestamps within the limits of one lookup.
struct TimestampReader {
    cold_reads_left: usize,
    deadline: Instant,
}

impl TimestampReader {
    /// When a record was written; its batch's time is near enough. `None` if it can't be read now.
    async fn timestamp_ms(
        &mut self,
        partition: &Partition,
        offset: Offset,
        high_watermark: Offset,
    ) -> Option<i64> {
        let header = match partition.read(offset, high_watermark, 1, true).ok()? {
            ReadOutcome::Entries(entries) => entries.first()?.facts(),
            ReadOutcome::Cold(_) if Instant::now() >= self.deadline => return None,
            ReadOutcome::Cold(cold) => {
                self.cold_reads_left = self.cold_reads_left.checked_sub(1)?;
                let (sender, receiver) = oneshot::channel();
                let done = move |pieces| {
                    let _ = sender.send(pieces); // the lookup may have timed out
                };
                partition.log().read_cold(cold, Box::new(done)).ok()?;
                let pieces = timeout_at(self.deadline.into(), receiver).await.ok()?.ok()?.ok()?;
                record_batch::split(pieces.into_iter().next()?).next()?.facts()
            }
        };
        Some(time_of(&header))
    }
}

/// A compacted batch with tombstones has the time when these go where its first record's would be.
fn time_of(header: &BatchHeader) -> i64 {
    let has_only_newest = header.is_log_append_time() || header.delete_horizon_ms().is_some();
    if has_only_newest { header.max_timestamp } else { header.base_timestamp }
}

#[cfg(test)]
mod tests {
    use tidelog_protocol::batch_builder::BatchBuilder;

    use super::*;

    #[test]
    fn a_batch_is_as_old_as_its_first_record_or_where_that_is_gone_as_its_newest() {
        let mut batch = BatchBuilder::new(0);
        batch.push(0, None, None);
        let mut header = batch.entry().facts();
        (header.base_timestamp, header.max_timestamp) = (1000, 5000);
        assert_eq!(time_of(&header), 1000);
        header.set_delete_horizon(86_400_000);
        assert_eq!(time_of(&header), 5000);
    }
}
