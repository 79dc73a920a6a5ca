//! A partition whose leader must load the log from a restore point before it leads.
//!
//! The restored batches keep their offsets and leader epochs, and the markers that follow them are
//! the same on every replica. So any replica that is elected can continue the load.

use bytes::Bytes;
use tidelog_replica::{Leadership, replica::LeaderWait};
use tidelog_types::{BrokerId, Entry, LeaderEpoch, Offset, transaction_messages::EndTxnMarker};
use tidelog_wal::{Reservation, StorageError};

use super::{
    LockedReplica, Partition,
    producer_budget::written_at_ms,
    truncation::{NothingToSave, Truncation},
    wake_all,
};

/// The reason why restored batches were not appended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    /// This broker is no longer to lead in that epoch.
    #[error("the partition has another leader epoch")]
    Deposed,
    /// The offsets or leader epochs are out of order.
    #[error("the batches of the restore point don't continue the log at offset {0}")]
    OutOfOrder(Offset),
    /// The log has rejected them.
    #[error("cannot append to the log: {0}")]
    Storage(#[from] StorageError),
}

impl Partition {
    /// Like [`Partition::lead`], but a new leader epoch begins only with
    /// [`Partition::finish_load`].
    pub(super) fn lead_after_load(&self, me: BrokerId, leadership: &Leadership) {
        let _guards = (self.shared.lock_apply(), self.shared.lock_role());
        let mut state = self.shared.lock();
        if state.leads_in(leadership.leader_epoch) {
            drop(state);
            return self.lead_locked(me, leadership);
        }
        state.on_durable = None;
        state.end_role();
        let failed = state.replica.wait_to_lead(me, leadership.clone(), LeaderWait::Restore);
        drop(state);
        wake_all(failed);
    }

    /// Returns the leader epoch that waits for the load, if one does.
    pub(crate) fn awaited_epoch(&self) -> Option<LeaderEpoch> {
        self.shared.lock().awaited_epoch()
    }

    /// Empties the log, and restarts it at `start`.
    pub(crate) fn restart_load(&self, epoch: LeaderEpoch, start: Offset) -> Result<(), LoadError> {
        let _role = self.shared.lock_role();
        let mut state = self.shared.lock();
        if state.awaited_epoch() != Some(epoch) {
            return Err(LoadError::Deposed);
        }
        let permit = self.permit_without_copy(NothingToSave::BelowRestoredStart(start));
        self.truncate_log(&mut state, epoch, Truncation::RestartAt(start), permit)?;
        Ok(())
    }

    /// Appends restored batches. They are copied, because a slice in the tail cache would keep
    /// their whole piece in memory.
    pub(crate) fn append_restored(
        &self,
        epoch: LeaderEpoch,
        entries: &[Entry],
        reservation: &mut Reservation,
    ) -> Result<(), LoadError> {
        let copy =
            |it: &Entry| Entry { header: it.header, records: Bytes::copy_from_slice(&it.records) };
        let copies = entries.iter().map(copy).collect();
        let headers = Vec::from_iter(entries.iter().map(Entry::batch_header));
        let (_role, now_ms) = (self.shared.lock_role(), self.shared.clock.wall_ms());
        let mut state = self.shared.lock();
        if state.awaited_epoch() != Some(epoch) {
            return Err(LoadError::Deposed);
        }
        if !state.replica.can_restore(&headers, epoch) {
            return Err(LoadError::OutOfOrder(state.replica.log_end_offset()));
        }
        self.log.append_as_follower(copies, reservation)?;
        for (entry, header) in entries.iter().zip(&headers) {
            let written_ms = written_at_ms(header, Offset(i64::MAX), now_ms);
            state.replica.on_restored(header, EndTxnMarker::in_batch(entry), written_ms);
        }
        state.count_fetched_producers(&self.log, || self.shared.clock.expiry_ms());
        Ok(())
    }

    /// Begins the leader epoch that has waited for the load, if it still does. May block on the
    /// disk.
    pub(crate) fn finish_load(&self, epoch: LeaderEpoch, copy_end: Offset) {
        let _guards = (self.shared.lock_apply(), self.shared.lock_role());
        let mut state = self.shared.lock();
        if state.awaited_epoch() != Some(epoch) {
            return;
        }
        let end = self.log.log_end_offset();
        assert!(end >= copy_end, "{}: the restored log ends at {end}, below {copy_end}", self.id());
        let Some(pending) = state.replica.end_wait(LeaderWait::Restore) else { return };
        drop(state);
        self.lead_locked(pending.me, &pending.leadership);
        self.shared.lock().schedule_isr_check();
    }
}

impl LockedReplica {
    fn awaited_epoch(&self) -> Option<LeaderEpoch> {
        self.replica.awaited_epoch(LeaderWait::Restore)
    }
}
