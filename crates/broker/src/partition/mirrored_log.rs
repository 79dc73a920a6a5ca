//! A leader's side of a mirrored partition, to which only the mirror appends.

use tidelog_mirror::partition_copy::may_follow_source_start;
use tidelog_replica::mirror_fetch::MirroredLog;
use tidelog_types::{
    Acks, Entry, LeaderEpoch, Offset, TopicSettings,
    mirror::{MirrorPhase, PartitionMirror},
    transaction_messages::EndTxnMarker,
};
use tidelog_wal::{Reservation, StorageError};

use super::{
    AppendError, LockedReplica, Partition, producer_budget::written_at_ms, purgatory::FetchWaiter,
    wake_all,
};

/// The bytes by which a copy may be ahead of its followers.
const UNCOMMITTED_BYTES_MAX: u64 = 8 << 20;
/// The bytes by which a copy may be ahead of its uploads. They are several chunks.
const UNUPLOADED_BYTES_MAX: f64 = (256 << 20) as f64;

impl Partition {
    /// Applies the partition's state in the metadata.
    pub fn set_mirror(&self, mirror: PartitionMirror) {
        let mut state = self.shared.lock();
        state.replica.set_mirror(mirror);
        state.count_producers();
    }

    /// Returns whether the partition is mirrored and not promoted yet.
    #[must_use]
    pub fn is_mirrored(&self) -> bool {
        self.shared.lock().replica.is_mirrored()
    }

    /// Describes the end of the log.
    ///
    /// # Errors
    /// Unless this broker leads in that epoch and phase, and could append now.
    pub(crate) fn mirrored_log(
        &self,
        leader_epoch: LeaderEpoch,
        phase: MirrorPhase,
    ) -> Result<MirroredLog, AppendError> {
        let state = self.shared.lock();
        self.check_mirror(&state, leader_epoch, phase)?;
        let (replica, end_offset) = (&state.replica, state.replica.log_end_offset());
        Ok(MirroredLog {
            end_offset,
            unconfirmed: None,
            begins_epoch: replica.leader().is_some_and(|it| it.start_offset() == end_offset),
            follows_loss: end_offset > Offset::ZERO
                && replica.leader_epochs().unclean_election_offset() == end_offset,
            open_transactions: replica.transactions().open().len(),
            is_compacted: false,
        })
    }

    /// Returns whether the copy must wait for the followers or for uploads.
    pub(crate) fn must_pause_copy(&self, settings: &TopicSettings) -> bool {
        let uploads = !settings.remote_log_copy_disable;
        let unuploaded = self.tier_status().filter(|_| uploads).map(|tier| {
            let share = (tier.stable_end.0 - tier.log.end().0) as f64
                / (tier.log_end.0 - tier.local_start.0).max(1) as f64;
            tier.local_bytes as f64 * share
        });
        let is_far_ahead = self.shared.lock().replica.uncommitted_bytes() > UNCOMMITTED_BYTES_MAX;
        is_far_ahead
            || self.is_overloaded()
            || unuploaded.is_some_and(|bytes| bytes > UNUPLOADED_BYTES_MAX)
    }

    /// Appends batches with their offsets, in this leader's epoch. No limit on producers,
    /// transactions, sizes or timestamps applies. Returns the new log end offset.
    ///
    /// # Errors
    /// Unless the leader epoch, the phase and the log end offset are the expected ones. So a fetch
    /// that returns after an election or a promotion appends nothing.
    pub(crate) fn append_mirrored(
        &self,
        (leader_epoch, phase, end_offset): (LeaderEpoch, MirrorPhase, Offset),
        mut entries: Vec<Entry>,
        reservation: &mut Reservation,
    ) -> Result<Offset, AppendError> {
        let batches = Vec::from_iter(entries.iter_mut().map(|entry| {
            entry.assign_offset_and_epoch(entry.batch_header().base_offset, leader_epoch);
            (entry.batch_header(), EndTxnMarker::in_batch(entry), entry.len() as u64)
        }));
        let (now, mut state) = (self.shared.clock.read(), self.shared.lock());
        self.check_mirror(&state, leader_epoch, phase)?;
        let end = state.replica.log_end_offset();
        if end != end_offset {
            return Err(StorageError::OutOfOrder { base: end_offset, end }.into());
        }
        assert!(
            phase == MirrorPhase::Copying || batches.iter().all(|(batch, ..)| batch.is_control()),
            "{}: a mirror would append records at offset {end} in the phase {phase:?}",
            self.id()
        );
        self.log.append_as_follower(entries, reservation)?;
        let mut followers = Vec::new();
        for (header, marker, bytes) in &batches {
            state.late_arrivals.on_append(header, now.wall_ms, now.elapsed);
            let written_ms = written_at_ms(header, Offset(i64::MAX), now.wall_ms);
            followers = state.replica.on_mirrored_append(
                (header, *marker),
                *bytes,
                written_ms,
                now.elapsed,
            );
        }
        state.count_fetched_producers(&self.log, || now.expiry_ms);
        state.schedule_isr_check();
        let end = state.replica.log_end_offset();
        drop(state);
        followers.iter().for_each(FetchWaiter::wake);
        Ok(end)
    }

    /// Deletes the records below the source's log start, if this broker leads and copies the
    /// partition and has committed all of them.
    pub(crate) fn follow_source_start(&self, start: Offset) {
        let mut state = self.shared.lock();
        let Some(phase) = state.replica.mirror_phase() else { return };
        let log_start = state.log_start_offset(&self.log);
        if state.replica.leader().is_some()
            && may_follow_source_start(phase, start, log_start, state.replica.high_watermark())
        {
            let wakes = state.advance_log_start(&self.log, start);
            drop(state);
            wake_all(wakes);
        }
    }

    fn check_mirror(
        &self,
        state: &LockedReplica,
        leader_epoch: LeaderEpoch,
        phase: MirrorPhase,
    ) -> Result<(), AppendError> {
        if !state.replica.accepts_mirror_append(leader_epoch, phase) {
            return Err(AppendError::NotLeader);
        }
        let now = self.shared.clock.elapsed();
        state.check_ready_to_append(now)?;
        // Its end, or the transactions that are open there, may be unknown.
        if state.replica.is_suspect() {
            return Err(StorageError::Suspect.into());
        }
        state.replica.check_writable(Acks::All)?;
        Ok(())
    }
}
