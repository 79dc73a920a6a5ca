//! The gate at which a leader's deletions wait until the losses of named groups are recorded.
//!
//! The partition only notes what is due. The `DeletionRecorder` sends the requests.
//!
//! No deletion passes while a backup's cut pins the log, because a group may still commit the
//! records. It then goes before the next cut, so that restore points can't starve it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_protocol::batch::record_iterator::RecordFinder;
use tidelog_replica::{
    StableRange,
    pending_deletion::{DeletionCheck, PendingDeletion},
};
use tidelog_types::{Entry, LeaderEpoch, Offset, TopicIdPartition, retention_hold::HoldFact};
use tokio::sync::Notify;

use super::{LockedReplica, Partition, batch_reads::has_records_to_consume, wake_all};
use crate::common::decompression_limits::DECOMPRESSED_BYTES_MAX;

/// The size of a search's first read. Most searches end at their first or second batch.
const SEARCH_BYTES_MIN: usize = 1 << 10;
const SEARCH_BYTES_MAX: usize = 1 << 20;

/// The partitions with a new deletion at their gate. No other lock is taken under its locks.
#[derive(Debug, Default)]
pub(crate) struct DeletionQueue {
    ids: Mutex<BTreeSet<TopicIdPartition>>,
    pub pushed: Notify,
    /// The deletions that have waited for another node for some seconds, for `status`.
    pub stalled: Mutex<BTreeMap<TopicIdPartition, Awaited>>,
}

/// What a stalled deletion waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Awaited {
    Coordinator,
    Controller,
}

/// A partition's deferred deletions, and the queue that announces them.
pub(super) struct DeletionGate {
    pub pending: PendingDeletion,
    id: TopicIdPartition,
    queue: Arc<DeletionQueue>,
    /// Set from when a deletion waits for a cut until the end of its first attempt without one.
    is_before_next_cut: bool,
    cut_dropped: Arc<Notify>,
}

/// A deletion that waits at the gate.
pub(crate) struct DueDeletion {
    pub check: DeletionCheck,
    pub leader_epoch: LeaderEpoch,
    /// Each named group, with the offset of its last report.
    pub groups: Vec<(String, Option<Offset>)>,
}

impl DeletionQueue {
    /// Removes and returns the partitions, except the busy ones.
    pub fn take(&self, busy: &BTreeSet<TopicIdPartition>) -> Vec<TopicIdPartition> {
        lock(&self.ids).extract_if(.., |id| !busy.contains(id)).collect()
    }
}

impl DeletionGate {
    pub fn new(id: TopicIdPartition, queue: &Arc<DeletionQueue>) -> DeletionGate {
        DeletionGate {
            pending: PendingDeletion::default(),
            id,
            queue: Arc::clone(queue),
            is_before_next_cut: false,
            cut_dropped: Arc::default(),
        }
    }

    fn announce(&self) {
        lock(&self.queue.ids).insert(self.id);
        self.queue.pushed.notify_one();
    }
}

impl Partition {
    /// Returns whether retention must not raise the log start to `to` itself.
    pub(crate) fn defers_retention(&self, to: Offset) -> bool {
        let now = self.shared.clock.elapsed();
        self.shared.lock().defers_retention(to, now)
    }

    /// Returns the deletion that waits at this leader's gate.
    pub(crate) fn due_deletion(&self) -> Option<DueDeletion> {
        let now = self.shared.clock.elapsed();
        let state = self.shared.lock();
        let leader_epoch = state.replica.leader()?.leader_epoch();
        let log_start = state.log_start_offset(&self.log);
        let check = state.deletions.as_ref()?.pending.next_check(log_start, now)?;
        let groups = state.hold.iter().flat_map(|hold| hold.reports.groups());
        let groups = groups.map(|(id, offset)| (id.to_owned(), offset)).collect();
        Some(DueDeletion { check, leader_epoch, groups })
    }

    /// Handles a group that is behind its last report, on which retention may have relied.
    pub(crate) fn correct_report(&self, group_id: &str, offset: Option<Offset>) {
        let now = self.shared.clock.elapsed();
        let fact = HoldFact::Group { group_id: group_id.to_owned(), offset };
        let mut state = self.shared.lock();
        let log_end = state.replica.log_end_offset();
        state.hold.iter_mut().for_each(|hold| hold.reports.on_report(&fact, log_end, now));
        state.deletions.iter_mut().for_each(|gate| gate.pending.invalidate());
    }

    /// Ends an attempt. If a cut pins the log, the next attempt goes before the next cut, and the
    /// result is notified when this cut is dropped.
    pub(crate) fn queue_behind_cut(&self) -> Option<Arc<Notify>> {
        let mut state = self.shared.lock();
        let is_pinned = state.is_start_pinned();
        let gate = state.deletions.as_mut()?;
        gate.is_before_next_cut = is_pinned;
        is_pinned.then(|| Arc::clone(&gate.cut_dropped))
    }

    /// Lets backups take cuts again, because no further attempt follows.
    pub(crate) fn end_deletion_attempts(&self) {
        if let Some(gate) = &mut self.shared.lock().deletions {
            gate.is_before_next_cut = false;
        }
    }

    /// Returns whether nothing has outdated this deletion so far, and no cut delays it.
    pub(crate) fn is_current(&self, due: &DueDeletion) -> bool {
        let state = self.shared.lock();
        !state.is_start_pinned()
            && state.deletions.as_ref().is_some_and(|gate| gate.pending.is_current(&due.check))
    }

    /// Raises the log start after its losses were recorded. Returns false if the check must be
    /// repeated.
    pub(crate) fn finish_deletion(&self, due: &DueDeletion) -> bool {
        let mut state = self.shared.lock();
        if !state.leads_in(due.leader_epoch) || state.is_start_pinned() {
            return false;
        }
        let gate = state.deletions.as_mut().expect("a partition keeps its gate");
        let Some(to) = gate.pending.finish(&due.check) else { return false };
        let to = to.max(state.log_start_offset(&self.log));
        let wakes = state.delete_below(&self.log, to);
        drop(state);
        wake_all(wakes);
        true
    }

    /// Returns the first of these offsets that is neither a marker nor aborted. A batch that is
    /// undecided or unreadable counts as records.
    pub(crate) async fn first_record_in(&self, offsets: Range<Offset>) -> Option<Offset> {
        let mut from = offsets.start;
        let mut bytes_max = SEARCH_BYTES_MIN;
        while from < offsets.end {
            let Ok(view) = self.local_offsets(LeaderEpoch::NONE) else { return Some(from) };
            let mut range = match self.stable_range(from, view.last_stable_offset) {
                Ok(stable) if from < stable.end_offset => stable,
                _ => StableRange { end_offset: view.high_watermark, ..StableRange::default() },
            };
            let mut disk_reads_left = usize::MAX;
            let read = self.read_batches(from, &mut range, bytes_max, &mut disk_reads_left).await;
            let batches = read.unwrap_or_default();
            if batches.is_empty() {
                return Some(from);
            }
            for batch in &batches {
                let header = batch.batch_header();
                if has_records_to_consume(&header, &range.aborts)
                    && let Some(first) = first_record_of(batch, from)
                {
                    return (first < offsets.end).then_some(first);
                }
                from = header.next_offset();
            }
            bytes_max = (bytes_max * 16).min(SEARCH_BYTES_MAX);
        }
        None
    }
}

impl LockedReplica {
    /// Returns whether the gate has taken over a trim to this offset.
    pub(super) fn defers_trim(&mut self, to: Offset) -> bool {
        let Some(gate) = self.closed_gate() else { return false };
        gate.pending.request_trim(to);
        gate.announce();
        true
    }

    /// Returns whether the gate has taken over the result of a retention check.
    pub(super) fn defers_retention(&mut self, to: Offset, now: Duration) -> bool {
        let Some(gate) = self.closed_gate() else { return false };
        gate.pending.request_retention(to, now);
        gate.announce();
        true
    }

    /// Has the losses recorded of a log start that rises from this offset without the gate.
    pub(super) fn on_unrecorded_deletion(&mut self, from: Offset) {
        let Some(gate) = self.closed_gate() else { return };
        gate.pending.on_unrecorded_deletion(from);
        gate.announce();
    }

    /// Returns whether a deletion that has waited for a cut has not had its attempt yet.
    pub(super) fn deletes_before_next_cut(&self) -> bool {
        self.deletions.as_ref().is_some_and(|gate| gate.is_before_next_cut)
    }

    /// Wakes a deletion that waits for the cut.
    pub(super) fn on_cut_dropped(&self) {
        if let Some(gate) = &self.deletions {
            gate.cut_dropped.notify_one();
        }
    }

    /// Returns whether a cut keeps the log start from rising. It doesn't keep a remote log's start.
    fn is_start_pinned(&self) -> bool {
        self.tier.is_none() && self.pinned_log().is_some()
    }

    /// Returns the gate if this replica leads and its topic names groups.
    fn closed_gate(&mut self) -> Option<&mut DeletionGate> {
        if self.hold.is_none() || self.replica.leader().is_none() {
            return None;
        }
        self.deletions.as_deref_mut()
    }
}

/// Returns a batch's first record from this offset on. Compaction may have left gaps before the
/// batch and inside it.
fn first_record_of(batch: &Entry, from: Offset) -> Option<Offset> {
    let header = batch.batch_header();
    let first_offset = header.base_offset.max(from);
    if header.records_count > header.last_offset_delta {
        return Some(first_offset);
    }
    match RecordFinder::default().first_at_or_after(batch, from, i64::MIN, DECOMPRESSED_BYTES_MAX) {
        Ok(record) => record.map(|record| record.offset),
        Err(_) => Some(first_offset),
    }
}

#[cfg(test)]
mod tests {
    use tidelog_protocol::batch::builder::BatchBuilder;
    use tidelog_types::BatchHeader;

    use super::*;

    #[test]
    fn offsets_that_compaction_has_removed_from_a_batch_are_no_records() {
        let mut batch = BatchBuilder::new(0).record(0, None, None).record(0, None, None).entry();
        batch.header = BatchHeader { last_offset_delta: 5, ..batch.batch_header() }.encode();
        let found = [0, 1, 2].map(|from| first_record_of(&batch, Offset(from)));
        assert_eq!(found, [Some(Offset(0)), Some(Offset(1)), None]);
    }
}
