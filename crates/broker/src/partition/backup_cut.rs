//! A leader's cut for a restore point, and what the leader must not do until it is copied.
//!
//! During the pause, the log still syncs, but the replica doesn't learn of it, so nothing beyond
//! the cut is acknowledged or read. Until the cut is dropped, the log start offset stays, and
//! compaction doesn't pass the cut: a later value could otherwise erase a key from the point.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_remote::{log_copy::LogAtCut, restore_point::CopyFailure};
use tidelog_types::{LeaderEpoch, Offset};
use tidelog_wal::{Log, LogObserver as _};

use super::{LockedReplica, Partition, PartitionInner};

/// What backups need of one leader. It ends with the leader epoch.
#[derive(Default)]
pub(super) struct BackupState {
    pin: Option<Pin>,
    /// The offset from which the backup lacks tombstones, and until when they wait for it.
    tombstone_hold: Option<(Offset, Duration)>,
}

struct Pin {
    pause: Arc<Pause>,
    /// Taken when the partition first misses a sync.
    unlisted: Option<Weak<PartitionInner>>,
    log: LogAtCut,
    /// The last stable offset at the cut. A transaction above it may commit later, and yet be
    /// aborted in the point, so its records must not replace any others.
    compactable_end: Offset,
    /// The log start offset that retention or DeleteRecords waits for.
    deferred_start: Offset,
}

/// The pause of one node's leaders, with the partitions that have missed a sync during it.
pub(crate) struct Pause(Mutex<Option<Vec<Weak<PartitionInner>>>>);

/// A leader's cut. Dropping it lets retention and compaction continue.
pub(crate) struct Cut {
    pub partition: Arc<Partition>,
    pub log: LogAtCut,
    pause: Arc<Pause>,
}

impl Pause {
    pub fn begin() -> Arc<Pause> {
        Arc::new(Pause(Mutex::new(Some(Vec::new()))))
    }

    /// Passes the missed syncs on. Returns false if the pause had ended before.
    pub fn end(&self) -> bool {
        let Some(missed) = lock(&self.0).take() else { return false };
        missed.iter().filter_map(Weak::upgrade).for_each(|it| it.on_durable(Offset::ZERO));
        true
    }
}

impl Partition {
    /// Takes this leader's cut, and pauses it there. That voids an earlier cut.
    ///
    /// # Errors
    /// If this broker doesn't lead in that epoch, its log may lack acknowledged records, or a
    /// deletion that has waited for the previous cut is still being checked.
    pub(crate) fn cut(
        self: &Arc<Partition>,
        leader_epoch: LeaderEpoch,
        pause: &Arc<Pause>,
    ) -> Result<Cut, CopyFailure> {
        let mut state = self.shared.lock();
        if !state.leads_in(leader_epoch) {
            return Err(CopyFailure::Changed);
        }
        if state.replica.is_suspect() {
            return Err(CopyFailure::Unreadable);
        }
        if state.replica.is_checking_log(|| self.shared.clock.elapsed()) {
            return Err(CopyFailure::Loading);
        }
        // Such a transaction may have lost its marker, and a restore would give it the next one's.
        let elected_at = state.replica.leader_epochs().unclean_election_offset();
        if state.replica.transactions().open().any(|open| open.first_offset < elected_at) {
            return Err(CopyFailure::Changed);
        }
        state.unpin(&self.log);
        if state.deletes_before_next_cut() {
            return Err(CopyFailure::Changed);
        }
        let remote = state.remote_log();
        let start = remote.map_or_else(|| self.log.log_start_offset(), |it| it.end());
        let log = LogAtCut { remote, start, cut: state.replica.durable_end_offset().max(start) };
        let (unlisted, deferred_start) = (Some(Arc::downgrade(&self.shared)), Offset::ZERO);
        let compactable_end = state.replica.compactable_end_offset();
        let pin = Pin { pause: Arc::clone(pause), unlisted, log, compactable_end, deferred_start };
        state.backup.get_or_insert_default().pin = Some(pin);
        Ok(Cut { partition: Arc::clone(self), log, pause: Arc::clone(pause) })
    }

    /// Lets compaction pass the current cut. Only the simulator calls this, to plant a bug.
    pub(crate) fn compact_beyond_cut(&self) {
        if let Some(pin) = self.shared.lock().pin_mut() {
            pin.compactable_end = Offset(i64::MAX);
        }
    }
}

impl Cut {
    /// Returns whether the high watermark has reached the cut.
    ///
    /// # Errors
    /// If the cut is void, so that what was read from the log since may not belong to it.
    pub fn is_committed(&self) -> Result<bool, CopyFailure> {
        let state = self.partition.shared.lock();
        match self.is_pinned(&state) {
            true => Ok(state.replica.high_watermark() >= self.log.cut),
            false => Err(CopyFailure::Changed),
        }
    }

    /// Makes compaction keep the tombstones from this offset on, for a time.
    pub fn hold_tombstones(&self, from: Offset, duration: Duration) {
        let until = self.partition.shared.clock.elapsed() + duration;
        let mut state = self.partition.shared.lock();
        if self.is_pinned(&state) {
            state.backup.get_or_insert_default().tombstone_hold = Some((from, until));
        }
    }

    fn is_pinned(&self, state: &LockedReplica) -> bool {
        let pin = state.backup.as_ref().and_then(|backup| backup.pin.as_ref());
        pin.is_some_and(|pin| Arc::ptr_eq(&pin.pause, &self.pause))
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        let mut state = self.partition.shared.lock();
        if self.is_pinned(&state) {
            state.unpin(&self.partition.log);
        }
    }
}

impl LockedReplica {
    /// Returns the log as it was at a cut that is not copied yet.
    pub(super) fn pinned_log(&self) -> Option<LogAtCut> {
        Some(self.backup.as_ref()?.pin.as_ref()?.log)
    }

    /// Returns whether the leader is paused. The end of the pause then reports the sync again.
    pub(super) fn defers_durable_end(&mut self) -> bool {
        let Some(pin) = self.pin_mut() else { return false };
        let mut missed = lock(&pin.pause.0);
        missed.as_mut().map(|missed| missed.extend(pin.unlisted.take())).is_some()
    }

    /// Returns whether a cut is being copied. The log then starts at `to` afterwards.
    pub(super) fn defers_log_start(&mut self, to: Offset) -> bool {
        self.pin_mut().map(|pin| pin.deferred_start = pin.deferred_start.max(to)).is_some()
    }

    /// Returns the offset below which records may be compacted.
    pub(super) fn compactable_end_offset(&self) -> Offset {
        let end = self.replica.compactable_end_offset();
        let pin = self.backup.as_ref().and_then(|backup| backup.pin.as_ref());
        pin.map_or(end, |pin| end.min(pin.compactable_end))
    }

    /// Returns the offset from which tombstones must wait for the backup, if they must.
    pub(super) fn backed_up_below(&self, now: Duration) -> Option<Offset> {
        let hold = self.backup.as_ref()?.tombstone_hold;
        hold.filter(|(_, until)| now < *until).map(|(from, _)| from)
    }

    fn pin_mut(&mut self) -> Option<&mut Pin> {
        self.backup.as_mut()?.pin.as_mut()
    }

    fn unpin(&mut self, log: &Log) {
        let Some(backup) = &mut self.backup else { return };
        let deferred_start = backup.pin.take().map_or(Offset::ZERO, |pin| pin.deferred_start);
        if backup.tombstone_hold.is_none() {
            self.backup = None;
        }
        self.on_cut_dropped();
        if deferred_start == Offset::ZERO {
            return;
        }
        // The topic may have named groups since this deletion was deferred.
        let needs_check = deferred_start > self.log_start_offset(log);
        if !needs_check || !self.defers_trim(deferred_start) {
            log.advance_log_start(deferred_start, Box::new(|| {}));
        }
    }
}
