//! Decides when a node snapshots its state machine, and how far it then compacts its log.

use bytes::Bytes;
use crossbeam::channel::TrySendError;
use raft::StateRole;
use tidelog_base::lock;

use super::Node;
use crate::{
    background_disk_reads::ColdTask,
    handle::RaftEvent,
    log::{SnapshotMeta, WriteRequest},
};

/// The progress of the next local snapshot.
#[derive(Debug, Default)]
pub(super) struct SnapshotProgress {
    pub(super) is_requested: bool,
    pub(super) is_being_written: bool,
    /// Forces a snapshot regardless of how much was applied since the last one, because the log
    /// must be compacted.
    pub(super) is_due: bool,
    /// A durable snapshot that is to be recorded in the log once the write queue has room.
    pub(super) unrecorded: Option<SnapshotMeta>,
    /// The size of the entries delivered to the application since the last snapshot.
    pub(super) bytes_since: u64,
    /// Whether the next compaction removes all entries up to the snapshot, ignoring the tail that
    /// the settings keep for lagging nodes.
    leaves_no_tail: bool,
}

impl Node {
    pub(super) fn poll_offered_snapshot(&mut self) {
        if self.snapshot.is_being_written {
            return;
        }
        let Some((index, data)) = lock(&self.shared.snapshot_offered).take() else { return };
        let log = &self.raw.raft.raft_log;
        let is_newer = index > self.raw.store().newest_snapshot().index;
        let (true, true, Ok(term)) = (is_newer, index <= log.applied, log.term(index)) else {
            self.snapshot.is_requested = false;
            return;
        };
        let meta = SnapshotMeta { index, term, conf_state: self.members.at(index) };
        self.write_snapshot(meta, data);
    }

    fn write_snapshot(&mut self, meta: SnapshotMeta, data: Bytes) {
        let sent = self.channels.tasks.try_send(ColdTask::WriteSnapshot { meta, data });
        self.snapshot.is_being_written = sent.is_ok();
        self.snapshot.is_requested = sent.is_ok();
        self.snapshot.bytes_since = 0;
    }

    /// Forces a compaction, so that the log begins after a snapshot and new nodes can join.
    pub(super) fn force_compaction(&mut self) {
        self.snapshot.leaves_no_tail = true;
        let newest = self.raw.store().newest_snapshot();
        if newest.index == 0 {
            self.snapshot.is_due = true;
        } else if self.snapshot.unrecorded.is_none() {
            self.snapshot.unrecorded = Some(newest);
        }
    }

    /// Requests a snapshot from the application when there is much to replay, or a follower needs
    /// one.
    pub(super) fn request_snapshot_if_due(&mut self) {
        let applied = self.raw.raft.raft_log.applied;
        let newest = self.raw.store().newest_snapshot().index;
        let wanted = self.raw.mut_store().take_wanted_snapshot();
        let settings = &self.config.settings;
        // Saturate, because a leader's snapshot may be ahead of what the application has applied.
        let is_due = self.snapshot.is_due
            || applied.saturating_sub(newest) >= settings.snapshot_entries
            || self.snapshot.bytes_since >= (settings.tail_bytes / 4).max(1);
        let is_wanted = wanted.is_some_and(|index| newest < index && index <= applied);
        if !self.snapshot.is_requested && applied > newest && (is_due || is_wanted) {
            self.snapshot.is_requested = true;
            self.snapshot.is_due = false;
            self.undelivered
                .push_back(RaftEvent::SnapshotRequested { index: wanted.unwrap_or(applied) });
        }
    }

    /// Records a durable snapshot in the log and truncates the log's prefix, leaving a tail.
    pub(super) fn compact(&mut self) {
        if self.snapshot.unrecorded.is_none() || self.channels.requests.is_full() {
            return;
        }
        let Some(snapshot) = self.snapshot.unrecorded.take() else { return };
        if snapshot != self.raw.store().newest_snapshot() {
            return;
        }
        self.members.prune_below(snapshot.index);
        let point = match std::mem::take(&mut self.snapshot.leaves_no_tail) {
            true => snapshot.index,
            false => self.compaction_point(snapshot.index),
        };
        let term = self.raw.mut_store().truncate_prefix(point);
        let request = WriteRequest::Compact { snapshot, truncate: (point, term) };
        let queued = self.channels.requests.try_send(request);
        assert!(
            !matches!(queued, Err(TrySendError::Full(_))),
            "cannot queue a snapshot: the Raft log's write queue is unexpectedly full"
        );
    }

    /// Returns the index through which to truncate. It is never above the snapshot, and leaves a
    /// tail for lagging followers unless the files are mostly unused. Entries that a live follower
    /// needs are kept, up to twice the tail's size.
    fn compaction_point(&self, snapshot_index: u64) -> u64 {
        let settings = &self.config.settings;
        let table = lock(&self.channels.table);
        let tail_bytes = if table.is_sparse() { 0 } else { settings.tail_bytes };
        let by_bytes = table.truncation_for(tail_bytes);
        let is_too_large = table.bytes_on_disk() > 2 * settings.tail_bytes;
        drop(table);
        let by_entries = snapshot_index.saturating_sub(settings.tail_entries);
        let mut point = by_entries.max(by_bytes).min(snapshot_index);
        if !is_too_large && self.raw.raft.state == StateRole::Leader {
            // Don't use `recent_active` of raft-rs, which is cleared for all peers at each quorum
            // check.
            let peers = self.peer_views().into_values().filter(|peer| peer.is_active);
            let slowest = peers.map(|peer| peer.matched).min();
            point = point.min(slowest.unwrap_or(point));
        }
        let (truncated, _) = self.raw.store().bounds();
        let damaged = self.raw.store().damaged_through().min(snapshot_index);
        point.max(damaged).max(truncated)
    }
}
