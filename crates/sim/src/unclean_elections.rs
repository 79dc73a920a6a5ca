//! The checks of runs in which unclean elections lose acknowledged records.
//!
//! Such a run has no single committed log: a deposed leader may still commit, and a later election
//! may bring lost records back. So these checks compare what clients read, and the final logs, with
//! what the clients requested.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tidelog_metadata::MetadataImage;
use tidelog_types::{
    Entry, LeaderEpoch, Offset, TopicIdPartition,
    transaction_messages::{EndTxnMarker, TransactionResult},
};

use crate::{
    consumer::{local_partition, read},
    consumer_group::OFFSETS_TOPIC,
    invariants::ClusterModel,
    node::Node,
    situation_coverage::{Situation, reach},
    tiering::RemoteLogModel,
    transactions::{
        STATE_TOPIC, TransactionNumber,
        model::{client_history::ClientHistory, log_tail::records},
    },
    violation::{Check, ensure},
};

/// Identifies a record even if its offset is used again after a truncation.
pub type RecordId = (TopicIdPartition, Offset, LeaderEpoch);

/// The unclean elections that a run has had.
#[derive(Default)]
pub struct UncleanElections {
    partitions: BTreeMap<TopicIdPartition, PartitionHistory>,
    /// The index of the first observed metadata with the last unclean election.
    metadata_index: u64,
    /// The first transaction that began after all nodes had applied that election.
    first_unaffected: TransactionNumber,
}

#[derive(Default)]
struct PartitionHistory {
    leader_epoch: LeaderEpoch,
    /// The first observed leader epoch after the last unclean election.
    elected_in: LeaderEpoch,
    /// The last high watermark of the current leader or its predecessor.
    high_watermark: Offset,
}

impl UncleanElections {
    /// Records new unclean elections, and which topics have lost records in them.
    pub fn observe(&mut self, nodes: &[Node], metadata: &MetadataImage, clients: &ClientHistory) {
        for topic in metadata.topics().iter() {
            for (partition, state) in topic.partitions() {
                let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
                let history = self.partitions.entry(id).or_default();
                if state.leader_epoch.is_unclean_since(history.leader_epoch) {
                    (history.elected_in, self.metadata_index) =
                        (state.leader_epoch, metadata.index());
                    self.first_unaffected = clients.next_number();
                }
                history.leader_epoch = state.leader_epoch;
                let leader = nodes.iter().find(|node| Some(node.id) == state.leader);
                let log = leader.and_then(|node| local_partition(node, id));
                let Some(Ok(view)) = log.map(|it| it.offsets(state.leader_epoch)) else { continue };
                if view.log_end_offset < history.high_watermark {
                    reach(match topic.name() {
                        STATE_TOPIC => Situation::TransactionStateLost,
                        OFFSETS_TOPIC => Situation::OffsetsLost,
                        _ if view.last_stable_offset < view.high_watermark => {
                            Situation::RecordsLostInTransaction
                        }
                        _ => Situation::RecordsLost,
                    });
                }
                history.high_watermark = view.high_watermark;
            }
        }
        for running in nodes.iter().filter_map(|node| node.running.as_ref()) {
            if running.broker.published().index() < self.metadata_index {
                self.first_unaffected = clients.next_number();
            }
            if running.hanging_aborts.get() > 0 {
                reach(Situation::HangingTransactionAborted);
            }
        }
    }
}

/// Whether all replicas are in sync, and have committed their whole log with no open transaction.
///
/// # Errors
/// Names a partition for which that isn't so.
pub fn has_converged(model: &ClusterModel, nodes: &[Node]) -> Result<(), String> {
    for topic in model.metadata().topics().iter() {
        for (partition, state) in topic.partitions() {
            let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
            let replicas = nodes.iter().filter(|node| state.replicas.contains(&node.id));
            let ends = replicas.map(|node| {
                let log = local_partition(node, id);
                let view = log.and_then(|it| it.local_offsets(state.leader_epoch).ok());
                // An idle follower receives the high watermark only after seconds.
                let is_leader = state.leader == Some(node.id);
                let view =
                    view.filter(|it| !is_leader || it.last_stable_offset == it.log_end_offset);
                view.map(|it| it.log_end_offset)
            });
            let ends: Vec<_> = ends.collect();
            let are_equal = ends.iter().all(|end| end.is_some() && *end == ends[0]);
            if !are_equal || state.isr.len() < state.replicas.len() || state.is_reassigning() {
                return Err(format!("{}-{partition} ends at {ends:?}: {state:?}", topic.name()));
            }
        }
    }
    Ok(())
}

/// Reads and checks every replica of a converged cluster. Returns the records that the share group
/// must get: those written since their partition's last unclean election.
pub fn check_final_logs(model: &ClusterModel, nodes: &mut [Node]) -> BTreeSet<RecordId> {
    let elections = model.unclean_elections.as_ref().expect("the scenario must lose records");
    let mut new_records = BTreeSet::new();
    for (&id, log) in &model.partitions {
        let mut contents = Vec::new();
        for node in nodes.iter_mut().filter(|node| model.state(id).replicas.contains(&node.id)) {
            node.clock.install(model.time.now);
            let batches =
                read_replica(node, id, model.tiering.as_ref().and_then(|it| it.logs.get(&id)));
            let committed = committed_batches(&batches);
            for batch in &committed {
                model.transactions.check_read_as_committed(id, &batch.batch_header());
            }
            if log.is_compacted() {
                contents.push(latest_values(id, &committed));
                continue;
            }
            model.transactions.check_commits_kept(id, &committed, elections.first_unaffected);
            let data = batches.iter().filter(|batch| !batch.batch_header().is_control());
            let all: BTreeSet<_> = data.flat_map(|batch| record_ids(id, batch)).collect();
            let elected_in = elections.partitions[&id].elected_in;
            new_records.extend(all.iter().filter(|(.., epoch)| *epoch >= elected_in));
            contents.push(all);
        }
        // A third replica may keep values that the elected one has only copied after compaction.
        if !log.is_compacted() || model.reassigned.is_empty() {
            let extra = contents.iter().find_map(|it| it.symmetric_difference(&contents[0]).next());
            ensure!(Check::SameRecords, extra.is_none(), "{log}: a replica lacks {extra:?}");
        }
    }
    new_records
}

/// Returns the ids of a batch's records.
pub fn record_ids(id: TopicIdPartition, batch: &Entry) -> impl Iterator<Item = RecordId> {
    let leader_epoch = batch.batch_header().leader_epoch;
    records(batch).map(move |record| (id, record.info.offset, leader_epoch))
}

/// Returns the remote batches below the local log, and then the local ones.
fn read_replica(
    node: &mut Node,
    id: TopicIdPartition,
    remote: Option<&RemoteLogModel>,
) -> Vec<Entry> {
    let partition = local_partition(node, id).expect("a converged replica must exist");
    let running = node.running.as_mut().expect("a converged replica's node must run");
    let mut next = remote.map_or(Offset::ZERO, |_| partition.log().log_start_offset());
    let mut batches: Vec<Entry> =
        remote.iter().flat_map(|it| it.batches_below(next)).cloned().collect();
    let end = partition.log().log_end_offset();
    while next < end {
        let pending = read(&partition, next, end);
        running.wal.run_reader();
        let result = pending.try_recv().expect("the log read must have completed");
        let has_batches = result.as_ref().is_ok_and(|batches| !batches.is_empty());
        ensure!(Check::Readable, has_batches, "{id}: node {} has {result:?} at {next}", node.id);
        for batch in result.into_iter().flatten() {
            let differs = remote.is_some_and(|remote| remote.contradicts(&batch));
            ensure!(
                Check::RemoteRecords,
                !differs,
                "{id}: node {} has another batch at {next}",
                node.id
            );
            next = batch.batch_header().next_offset();
            batches.push(batch);
        }
    }
    batches
}

/// Returns the batches with records whose producer's next marker is a commit, newest first.
fn committed_batches(log: &[Entry]) -> Vec<&Entry> {
    let (mut results, mut committed) = (BTreeMap::new(), Vec::new());
    for batch in log.iter().rev().filter(|batch| batch.batch_header().records_count > 0) {
        let producer = batch.batch_header().producer_id;
        if let Some(marker) = EndTxnMarker::in_batch(batch) {
            results.insert(producer, marker.result);
        } else if results.get(&producer) == Some(&TransactionResult::Commit) {
            committed.push(batch);
        }
    }
    committed
}

/// Returns the last record of each key that isn't deleted. Compaction doesn't change the result.
fn latest_values(id: TopicIdPartition, newest_first: &[&Entry]) -> BTreeSet<RecordId> {
    let mut latest: BTreeMap<Option<Bytes>, Option<RecordId>> = BTreeMap::new();
    for batch in newest_first.iter().rev() {
        for (record, id) in records(batch).zip(record_ids(id, batch)) {
            latest.insert(record.key, record.value.map(|_| id));
        }
    }
    latest.into_values().flatten().collect()
}
