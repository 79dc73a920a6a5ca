//! Looks up the log offsets and first unread records for group lag, from each partition's leader.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_peers::{LogOffsets, NextRecord, OffsetsQuery, Request, Response};
use tidelog_protocol::batch::record_iterator::Records;
use tidelog_replica::StableRange;
use tidelog_types::{BatchHeader, BrokerId, Entry, LeaderEpoch, Offset};
use tokio::{task::JoinSet, time::timeout_at};

use crate::{
    common::spawn_blocking::spawn_blocking,
    lifecycle::Cluster,
    partition::{
        OffsetSnapshot, Partition, batch_reads::has_records_to_consume,
        replica_manager::ReplicaManager,
    },
};

/// The sizes of one search's reads. Most searches end at their first or second batch. A later
/// measurement continues one that is still among aborted records after the last read.
const SEARCH_READ_BYTES: [usize; 4] = [1 << 10, 64 << 10, 1 << 20, 4 << 20];
/// The maximum number of disk reads in one lookup. A later measurement reads the rest.
const COLD_READS_MAX: usize = 64;
/// The total timeout for one lookup's disk reads.
const COLD_READS_TIMEOUT: Duration = Duration::from_secs(2);
/// The most bytes of records that one lookup scans, and of one batch. Beyond that, a batch's
/// timestamp stands for those of its records.
const SCANNED_BYTES_MAX: (usize, usize) = (64 << 20, 8 << 20);
/// How long a leader may take to respond.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of queries per request. Limited because heartbeats share the connection.
const QUERIES_MAX: usize = 5_000;

/// Returns one result per query, from the partition's leader. If the leader doesn't respond, a
/// local replica is used instead.
pub(crate) async fn query(
    replicas: &ReplicaManager,
    cluster: Option<&Arc<Cluster>>,
    queries: &[OffsetsQuery],
) -> Vec<Option<LogOffsets>> {
    let Some(cluster) = cluster else { return look_up(replicas, queries).await };
    let mut results = query_leaders(replicas, cluster, queries, REQUEST_TIMEOUT).await;
    let unresolved = queries.iter().zip(&mut results).filter(|(_, result)| result.is_none());
    let (unresolved, slots): (Vec<OffsetsQuery>, Vec<_>) = unresolved.unzip();
    let local = look_up(replicas, &unresolved).await;
    slots.into_iter().zip(local).for_each(|(slot, result)| *slot = result);
    results
}

/// As [`query`], but never from a follower, whose log may start at another offset.
pub(crate) async fn query_only_leaders(
    replicas: &ReplicaManager,
    cluster: Option<&Arc<Cluster>>,
    queries: &[OffsetsQuery],
) -> Vec<Option<LogOffsets>> {
    query_leaders_within(replicas, cluster, queries, REQUEST_TIMEOUT).await
}

/// As [`query_only_leaders`], with another timeout for each leader.
pub(crate) async fn query_leaders_within(
    replicas: &ReplicaManager,
    cluster: Option<&Arc<Cluster>>,
    queries: &[OffsetsQuery],
    timeout: Duration,
) -> Vec<Option<LogOffsets>> {
    let Some(cluster) = cluster else { return look_up(replicas, queries).await };
    let mut results = query_leaders(replicas, cluster, queries, timeout).await;
    let local = look_up(replicas, queries).await;
    let topics = replicas.topics();
    for ((OffsetsQuery { id, .. }, result), local) in queries.iter().zip(&mut results).zip(local) {
        if topics.with_id(id.topic_id).is_some_and(|it| it.partition(id.partition).is_ok()) {
            *result = local;
        }
    }
    results
}

/// Queries the partitions that other brokers lead. All leaders get their requests concurrently.
async fn query_leaders(
    replicas: &ReplicaManager,
    cluster: &Arc<Cluster>,
    queries: &[OffsetsQuery],
    timeout: Duration,
) -> Vec<Option<LogOffsets>> {
    let (deadline, mut requests) = (Instant::now() + timeout, JoinSet::new());
    for (leader, indexes) in by_other_leader(replicas, cluster, queries) {
        for indexes in indexes.chunks(QUERIES_MAX) {
            let request =
                Request::LogOffsets(indexes.iter().map(|index| queries[*index]).collect());
            let (peers, indexes) = (cluster.peers.clone(), indexes.to_vec());
            let response = async move { (indexes, peers.send(leader, request, deadline).await) };
            requests.spawn_on(response, &cluster.peers.runtime());
        }
    }
    let mut results = vec![None; queries.len()];
    while let Some(response) = requests.join_next().await {
        if let Ok((indexes, Ok(Response::LogOffsets(offsets)))) = response {
            indexes.into_iter().zip(offsets).for_each(|(index, offsets)| results[index] = offsets);
        }
    }
    results
}

/// Groups the indexes of the queries by leader, omitting partitions that this broker leads.
fn by_other_leader(
    replicas: &ReplicaManager,
    cluster: &Cluster,
    queries: &[OffsetsQuery],
) -> BTreeMap<BrokerId, Vec<usize>> {
    let (image, topics) = (cluster.next_image.load(), replicas.topics());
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

/// Returns one result per query, from the replicas on this broker.
pub(crate) async fn look_up(
    replicas: &ReplicaManager,
    queries: &[OffsetsQuery],
) -> Vec<Option<LogOffsets>> {
    let topics = Arc::clone(&replicas.topics());
    let deadline = Instant::now() + COLD_READS_TIMEOUT;
    let mut search = RecordSearch { cold_reads_left: COLD_READS_MAX, scanned_bytes: 0, deadline };
    let mut results = Vec::with_capacity(queries.len());
    for OffsetsQuery { id, search_from } in queries {
        let partition = topics.with_id(id.topic_id).and_then(|topic| topic.log(id.partition));
        let served = partition.and_then(|it| Some((it, it.local_offsets(LeaderEpoch::NONE).ok()?)));
        let Some((partition, view)) = served.filter(|(_, view)| !only_looks_empty(view)) else {
            results.push(None);
            continue;
        };
        let (log_start_offset, high_watermark) = (view.log_start_offset, view.high_watermark);
        let next_record = match search_from.filter(|from| *from >= log_start_offset) {
            Some(from) => Some(search.next_record(partition, &view, from).await),
            None => None,
        };
        let size_bytes = partition.retained_bytes(&view);
        results.push(Some(LogOffsets {
            log_start_offset,
            high_watermark,
            next_record,
            size_bytes,
        }));
    }
    results
}

/// Returns whether a new leader's old high watermark hides all records of its log.
fn only_looks_empty(view: &OffsetSnapshot) -> bool {
    !view.is_high_watermark_current
        && view.high_watermark <= view.log_start_offset
        && view.log_start_offset < view.log_end_offset
}

/// Searches for records within the limits of one lookup.
struct RecordSearch {
    cold_reads_left: usize,
    scanned_bytes: usize,
    deadline: Instant,
}

impl RecordSearch {
    /// Skips markers and aborted records from `offset` on.
    async fn next_record(
        &mut self,
        partition: &Partition,
        view: &OffsetSnapshot,
        mut offset: Offset,
    ) -> NextRecord {
        for bytes_max in SEARCH_READ_BYTES {
            let stable = partition.stable_range(offset, view.last_stable_offset).ok();
            let stable = stable.filter(|stable| offset < stable.end_offset);
            let is_stable = stable.is_some();
            let undecided =
                StableRange { end_offset: view.high_watermark, ..StableRange::default() };
            let mut range = stable.unwrap_or(undecided);
            if Instant::now() >= self.deadline {
                self.cold_reads_left = 0;
            }
            let read =
                partition.read_batches(offset, &mut range, bytes_max, &mut self.cold_reads_left);
            let batches = timeout_at(self.deadline.into(), read).await.ok().and_then(Result::ok);
            let Some(batches) = batches.filter(|batches| !batches.is_empty()) else {
                break;
            };
            for batch in batches {
                let header = batch.batch_header();
                if has_records_to_consume(&header, &range.aborts)
                    && let timestamp_ms @ Some(_) = self.timestamp_from(batch, offset).await
                {
                    return NextRecord { offset, timestamp_ms, is_stable };
                }
                offset = header.next_offset();
            }
        }
        NextRecord { offset, timestamp_ms: None, is_stable: false }
    }

    /// Returns the timestamp of a batch's first record from `offset` on, unless compaction has left
    /// none there.
    async fn timestamp_from(&mut self, batch: Entry, offset: Offset) -> Option<i64> {
        let header = batch.batch_header();
        let is_first = offset <= header.base_offset
            && header.next_offset() == header.base_offset.plus(header.records_count.into())
            && header.delete_horizon_ms().is_none();
        let (lookup_bytes_max, batch_bytes_max) = SCANNED_BYTES_MAX;
        if is_first || header.is_log_append_time() || self.scanned_bytes >= lookup_bytes_max {
            return Some(time_of(&header));
        }
        // Decompression may take milliseconds, and this thread may serve connections.
        let scan = spawn_blocking(move || {
            let mut records = Records::open(&batch, batch_bytes_max).ok()?;
            let first = records.by_ref().map_while(Result::ok).find(|it| it.offset >= offset);
            Some((first.map(|it| it.timestamp_ms), records.into_decompressed().len()))
        });
        match timeout_at(self.deadline.into(), scan).await {
            Ok(Ok(Some((timestamp_ms, bytes)))) => {
                self.scanned_bytes += bytes;
                timestamp_ms
            }
            _ => {
                self.scanned_bytes += batch_bytes_max;
                Some(time_of(&header))
            }
        }
    }
}

/// Returns a batch's timestamp. In a compacted batch with tombstones, the base timestamp holds the
/// delete horizon, so the maximum timestamp is used.
fn time_of(header: &BatchHeader) -> i64 {
    let has_only_newest = header.is_log_append_time() || header.delete_horizon_ms().is_some();
    if has_only_newest { header.max_timestamp } else { header.base_timestamp }
}

#[cfg(test)]
mod tests {
    use tidelog_protocol::batch::builder::BatchBuilder;

    use super::*;

    #[test]
    fn a_batch_uses_its_base_timestamp_unless_it_has_a_delete_horizon() {
        let mut batch = BatchBuilder::new(0);
        batch.push(0, None, None);
        let mut header = batch.entry().batch_header();
        (header.base_timestamp, header.max_timestamp) = (1000, 5000);
        assert_eq!(time_of(&header), 1000);
        header.set_delete_horizon(86_400_000);
        assert_eq!(time_of(&header), 5000);
    }

    #[test]
    fn a_new_leader_does_not_report_a_log_with_records_as_empty() {
        for (is_high_watermark_current, high_watermark, log_end, expected) in
            [(false, 3, 9, true), (false, 4, 9, false), (false, 3, 3, false), (true, 3, 9, false)]
        {
            let view = OffsetSnapshot {
                leader_epoch: LeaderEpoch(1),
                log_start_offset: Offset(3),
                local_start_offset: Offset(3),
                remote_end_offset: None,
                high_watermark: Offset(high_watermark),
                last_stable_offset: Offset(high_watermark),
                log_end_offset: Offset(log_end),
                is_high_watermark_current,
            };
            assert_eq!(only_looks_empty(&view), expected, "{view:?}");
        }
    }
}
