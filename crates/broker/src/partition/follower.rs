//! A partition's follower side: appends the leader's records and truncates where the logs diverge.

use std::{
    collections::BTreeMap,
    sync::{Arc, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use smallvec::SmallVec;
use tidelog_protocol::batch::validation;
use tidelog_replica::{
    FollowerAppendPlan, FollowerStep, LeaderLogCheck, RecoveredLog, Replica, replica::may_truncate,
};
use tidelog_types::{
    BatchHeader, Entry, LeaderEpoch, Offset,
    replication_messages::{DurableOffsets, FetchOutcome, FetchPosition, FetchedPartition},
    transaction_messages::EndTxnMarker,
};
use tidelog_wal::{Reservation, StorageError};
use tracing::{info, warn};

use super::{
    ApplyError, LockedReplica, Partition,
    open_and_recover::{replay, restore},
    producer_budget::written_at_ms,
    truncation::{NothingToSave, Truncation, TruncationPermit},
    wake_all,
};
use crate::partition::purgatory::{FetchWaiter, ProduceWaiter};

/// The result of applying a fetch response to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplyOutcome {
    /// The records were appended. The leader continues after them.
    Appended,
    /// The follower must send this fetch position to the leader.
    FetchFrom(FetchPosition),
    /// This broker doesn't follow the partition in the response's leader epoch.
    Ignored,
}

impl Partition {
    /// Becomes a follower in this epoch, and fails all waiting requests. `on_durable` is called,
    /// with no lock held, whenever there are new durable offsets to report to the leader.
    pub fn follow(
        &self,
        leader_epoch: LeaderEpoch,
        on_durable: Arc<dyn Fn(DurableOffsets) + Send + Sync>,
    ) {
        let _guard = self.shared.lock_role();
        let mut state = self.shared.lock();
        state.end_role();
        let failed = state.replica.follow(leader_epoch);
        if state.replica.leader_epoch() == leader_epoch {
            state.on_durable = Some(on_durable);
        }
        drop(state);
        wake_all(failed);
    }

    /// Returns the fetch position, or `None` unless this broker is a follower.
    #[must_use]
    pub fn position(&self) -> Option<FetchPosition> {
        self.shared.lock().replica.fetch_position(self.id())
    }

    /// Returns the durable offsets to report to the leader. Returns `None` unless this broker is a
    /// follower whose fetch position the leader has accepted.
    #[must_use]
    pub fn durable_offsets(&self) -> Option<DurableOffsets> {
        let held = self.shared.lock().replica.durable_offsets(self.id())?;
        Some(DurableOffsets { is_damaged: self.log.damage().is_some(), ..held })
    }

    /// Triggers a new report of the durable offsets, so that the leader learns whether this log is
    /// damaged.
    pub fn report_damage(&self) {
        let state = self.shared.lock();
        let report = state.on_durable.clone().zip(state.replica.durable_offsets(self.id()));
        drop(state);
        if let Some((on_durable, offsets)) = report {
            on_durable(offsets);
        }
    }

    /// Returns by how many records this follower is behind its leader's high watermark.
    #[must_use]
    pub fn lag(&self) -> i64 {
        self.shared.lock().replica.lag()
    }

    /// Returns how long this follower has received no records.
    #[must_use]
    pub fn fetch_idle_time(&self) -> Duration {
        self.shared.clock.elapsed().saturating_sub(self.shared.lock().last_fetched_at)
    }

    /// Returns whether [`Partition::apply_fetch`] may read the disk for this outcome, or wait for a
    /// thread that does. It must then not run on an async task.
    #[must_use]
    pub fn needs_disk(&self, outcome: &FetchOutcome) -> bool {
        self.may_truncate(outcome) || self.may_restart(outcome) || self.is_busy()
    }

    /// Returns whether the log is empty, and starts inside the response's first batch.
    fn may_restart(&self, outcome: &FetchOutcome) -> bool {
        let FetchOutcome::Records { batches, .. } = outcome else { return false };
        let Some(header) = batches.first().and_then(|piece| piece.first_chunk()) else {
            return false;
        };
        let log_end_offset = self.log.log_end_offset();
        BatchHeader::decode(header).base_offset < log_end_offset
            && self.log.log_start_offset() == log_end_offset
    }

    fn may_truncate(&self, outcome: &FetchOutcome) -> bool {
        may_truncate(outcome, self.log.log_start_offset()..self.log.log_end_offset())
    }

    /// Returns whether an earlier fetch response is still being applied.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.shared.apply_lock.try_lock().is_err()
    }

    /// Applies a fetch response: appends or truncates, and adopts the leader's high watermark and
    /// log start offset. Apply responses in the order sent. After any result other than
    /// [`ApplyOutcome::Appended`], discard the responses to earlier requests. If the partition
    /// then awaits a snapshot of its state, apply this response again afterwards.
    ///
    /// # Errors
    /// See [`ApplyError`]. Nothing was appended, and the follower must send its fetch position
    /// again.
    pub fn apply_fetch(
        &self,
        fetched: FetchedPartition,
        reservation: &mut Reservation,
    ) -> Result<ApplyOutcome, ApplyError> {
        let entries = match &fetched.outcome {
            FetchOutcome::Records { batches, .. } => read_batches(batches)?,
            FetchOutcome::Diverging { .. }
            | FetchOutcome::OutOfRange { .. }
            | FetchOutcome::Rejected(_) => Vec::new(),
        };
        let _in_order = self.shared.lock_apply();
        let leader_epoch = fetched.leader_epoch;
        let may_truncate = self.may_truncate(&fetched.outcome);
        let wanted = may_truncate.then(|| self.records_to_save(&fetched)).flatten();
        let permit = self.save_records(wanted.as_slice(), &|| self.follows_in(leader_epoch))?;
        let Some(permit) = permit else { return Ok(ApplyOutcome::Ignored) };
        let role_guard = self.shared.lock_role();
        let mut state = self.shared.lock();
        // An election with loss may have been accepted meanwhile. The leader then responds again.
        let log_start_offset = self.log.log_start_offset();
        if may_truncate && state.replica.save_before_fetch(&fetched, log_start_offset) != wanted {
            return Ok(ApplyOutcome::Ignored);
        }
        match state.replica.plan(&fetched, log_start_offset) {
            FollowerStep::Ignore => return Ok(ApplyOutcome::Ignored),
            FollowerStep::Rejected(code) => return Err(ApplyError::Rejected(code)),
            FollowerStep::Conflict { from, high_watermark } => {
                return Err(ApplyError::LeaderLacksRecords { leader_epoch, from, high_watermark });
            }
            FollowerStep::Retry => drop(state),
            FollowerStep::Append => {
                return self.append_fetched(state, entries, &fetched, reservation);
            }
            FollowerStep::TruncateTo(to)
                if state.replica.may_undo_compaction(
                    to,
                    self.log.log_start_offset()..self.log.holes_below(),
                ) =>
            {
                self.truncate_fully(&mut state, leader_epoch, Offset::ZERO, permit)?;
                drop(state);
            }
            FollowerStep::TruncateTo(to) => {
                drop(state);
                let lacks_batches = self.truncate(leader_epoch, to, permit)?;
                drop(role_guard);
                if lacks_batches {
                    self.rebuild_state();
                }
            }
            FollowerStep::Discard => {
                self.truncate_fully(&mut state, leader_epoch, Offset::ZERO, permit)?;
                drop(state);
                info!(
                    partition = self.log.name(),
                    "discarded a replica that may have missed tombstones that compaction has since \
                     removed on the leader; replicating the partition again"
                );
            }
            FollowerStep::TruncateFully(offset) | FollowerStep::Restart(offset) => {
                self.truncate_fully(&mut state, leader_epoch, offset, permit)?;
                drop(state);
            }
        }
        Ok(self.position().map_or(ApplyOutcome::Ignored, ApplyOutcome::FetchFrom))
    }

    /// Deletes the records below the log start offset of the leader of this epoch.
    pub(crate) fn follow_log_start(&self, leader_epoch: LeaderEpoch, log_start_offset: Offset) {
        // A response that is being applied may truncate the log, and has its own log start offset.
        let Ok(_in_order) = self.shared.apply_lock.try_lock() else { return };
        if !self.follows_in(leader_epoch) {
            return;
        }
        let mut state = self.shared.lock();
        state.replica.on_leader_log_start(log_start_offset);
        let leaders_start = state.replica.log_start_to_follow();
        drop(state);
        if leaders_start > self.log.log_start_offset() {
            self.log.advance_log_start(leaders_start, Box::new(|| {}));
        }
    }

    /// Truncates a damaged log fully, so that it is replicated again from the leader whose log
    /// `check` has read. Only for a replica that is not in sync: an in-sync replica may have the
    /// last copy of its records. Blocks on the disk.
    ///
    /// # Errors
    /// Fails if the log is closed, or its records can't be saved right now.
    pub fn discard_log(&self, check: &LeaderLogCheck) -> Result<ApplyOutcome, ApplyError> {
        let _in_order = self.shared.lock_apply();
        let leader_epoch = check.position().leader_epoch;
        if !self.follows_in(leader_epoch) {
            return Ok(ApplyOutcome::Ignored);
        }
        let log_start_offset = self.log.log_start_offset();
        let wanted = self.shared.lock().replica.save_before_discard(check, log_start_offset);
        let permit = self.save_records(&wanted, &|| self.follows_in(leader_epoch))?;
        let _role_guard = self.shared.lock_role();
        let Some(permit) = permit.filter(|_| self.follows_in(leader_epoch)) else {
            return Ok(ApplyOutcome::Ignored);
        };
        self.truncate_fully(&mut self.shared.lock(), leader_epoch, Offset::ZERO, permit)?;
        Ok(self.position().map_or(ApplyOutcome::Ignored, ApplyOutcome::FetchFrom))
    }

    /// Discards the log, as after a check of a leader whose log is empty.
    #[cfg(test)]
    pub(crate) fn discard_in(&self, leader_epoch: LeaderEpoch) -> Result<ApplyOutcome, ApplyError> {
        let (fetch_offset, last_fetched_epoch) = (Offset::ZERO, LeaderEpoch::NONE);
        let own = FetchPosition { id: self.id(), leader_epoch, fetch_offset, last_fetched_epoch };
        self.discard_log(&LeaderLogCheck::new(own, false))
    }

    fn follows_in(&self, leader_epoch: LeaderEpoch) -> bool {
        self.position().is_some_and(|position| position.leader_epoch == leader_epoch)
    }

    fn append_fetched(
        &self,
        mut state: MutexGuard<'_, LockedReplica>,
        mut entries: Vec<Entry>,
        fetched: &FetchedPartition,
        reservation: &mut Reservation,
    ) -> Result<ApplyOutcome, ApplyError> {
        let FetchOutcome::Records { high_watermark, log_start_offset, min_replica_offset, .. } =
            fetched.outcome
        else {
            return Ok(ApplyOutcome::Appended);
        };
        let headers: SmallVec<[BatchHeader; 2]> = entries.iter().map(Entry::batch_header).collect();
        let log_start = self.log.log_start_offset();
        let planned = state.replica.plan_follower_append(&headers, log_start, log_start_offset);
        let FollowerAppendPlan { skip, restart_at } = planned?;
        if let Some(offset) = restart_at {
            let is_empty = log_start == state.replica.log_end_offset();
            // After an election with loss, the state may be that of other batches.
            let keeps_state = is_empty && !state.replica.accepts_loss();
            let kept = state.replica.state_below(offset).filter(|_| keeps_state);
            let permit = self.permit_without_copy(NothingToSave::BelowLogStart(log_start_offset));
            self.truncate_fully(&mut state, fetched.leader_epoch, offset, permit)?;
            if let Some(kept) = kept.filter(|kept| !kept.producers.is_empty()) {
                state.adopt_log_start_state(&self.log, &kept);
                let position = state.replica.fetch_position(self.id());
                return Ok(position.map_or(ApplyOutcome::Ignored, ApplyOutcome::FetchFrom));
            }
        }
        let marker_of = |(index, entry)| Some((index, EndTxnMarker::in_batch(entry)?));
        let markers: BTreeMap<usize, _> =
            entries.iter().enumerate().filter_map(marker_of).collect();
        if skip < entries.len() {
            entries.drain(..skip);
            self.log.append_as_follower(entries, reservation)?;
            state.last_fetched_at = self.shared.clock.elapsed();
        }
        let now_ms = self.shared.clock.wall_ms();
        let fetched_at = state.last_fetched_at;
        for batch in headers.iter().skip(skip) {
            state.late_arrivals.on_append(batch, now_ms, fetched_at);
        }
        let replica = &mut state.replica;
        for (index, batch) in headers.iter().enumerate().skip(skip) {
            let written_ms = written_at_ms(batch, high_watermark, now_ms);
            replica.on_follower_append(batch, markers.get(&index).copied(), written_ms);
        }
        let must_report = replica.on_fetch_applied(high_watermark);
        let readers = replica.wake_consumer_fetches();
        let offsets = replica.durable_offsets(self.id()).filter(|_| must_report);
        replica.on_min_replica_offset(min_replica_offset);
        replica.on_leader_log_start(log_start_offset);
        let leaders_start = replica.log_start_to_follow();
        state.count_fetched_producers(&self.log, || self.shared.clock.expiry_ms());
        let offsets = state.on_durable.clone().zip(offsets);
        drop(state);
        readers.iter().for_each(FetchWaiter::wake);
        if leaders_start > log_start {
            self.log.advance_log_start(leaders_start, Box::new(|| {}));
        }
        if let Some((on_durable, offsets)) = offsets {
            on_durable(offsets);
        }
        Ok(ApplyOutcome::Appended)
    }

    /// Empties the log and restarts it at the given offset.
    fn truncate_fully(
        &self,
        state: &mut LockedReplica,
        leader_epoch: LeaderEpoch,
        at: Offset,
        permit: TruncationPermit,
    ) -> Result<(), ApplyError> {
        let (before, position) =
            (state.replica.log_end_offset(), state.replica.fetch_position(self.id()));
        assert!(
            position.is_some(),
            "a replica that is no follower would discard its log in leader epoch {leader_epoch}"
        );
        self.truncate_log(state, leader_epoch, Truncation::RestartAt(at), permit)?;
        info!(
            partition = self.log.name(), old_end_offset = %before, start_offset = %at,
            "copying the leader's log from its start"
        );
        Ok(())
    }

    /// Truncates the log to `to`. Returns whether the replica state must be rebuilt from the log.
    fn truncate(
        &self,
        leader_epoch: LeaderEpoch,
        to: Offset,
        permit: TruncationPermit,
    ) -> Result<bool, ApplyError> {
        let before = self.log.log_end_offset();
        let boundary = match self.log.batch_boundary(to) {
            // Logs diverge between two batches. With guessed epochs, they may not diverge at all.
            Err(StorageError::Damaged) if self.shared.lock().replica.knows_epochs_from(to) => to,
            Err(StorageError::Damaged) => {
                self.shared.lock().replica.on_truncation_refused();
                return Err(StorageError::Damaged.into());
            }
            result => result?,
        };
        let truncation = Truncation::FromBoundary(boundary);
        let lacks_batches =
            self.truncate_log(&mut self.shared.lock(), leader_epoch, truncation, permit)?;
        let end = self.log.log_end_offset();
        info!(
            partition = self.log.name(), old_end_offset = %before, end_offset = %end,
            "truncated records that the leader doesn't have"
        );
        Ok(lacks_batches)
    }

    /// Retries a failed rebuild of the replica state, such as one that ran out of file descriptors,
    /// before this broker becomes the leader. Otherwise it would reject diverging followers for as
    /// long as it leads.
    pub(super) fn rebuild_before_leading(&self, leader_epoch: LeaderEpoch) {
        let mut state = self.shared.lock();
        if !state.replica.needs_state_rebuild() || state.replica.leader_epoch() >= leader_epoch {
            return;
        }
        let failed = state.replica.resign(); // block appends during the rebuild
        drop(state);
        wake_all(failed);
        self.rebuild_state();
    }

    /// Rebuilds producer state and transactions from the log, after a truncation has removed
    /// batches that they reflect. The log can't change meanwhile: the apply lock excludes fetch
    /// responses and becoming the leader.
    fn rebuild_state(&self) {
        let (now_ms, is_tiered) = (self.shared.clock.wall_ms(), self.shared.lock().tier.is_some());
        let mut found: Replica<ProduceWaiter, FetchWaiter> = match self.log.describe() {
            Ok(recovered) => restore(&recovered, is_tiered),
            Err(error) => {
                warn!(
                    partition = self.log.name(), %error,
                    "cannot load the partition snapshot: replaying the log instead"
                );
                let (log_start_offset, log_end_offset) =
                    (self.log.log_start_offset(), self.log.log_end_offset());
                let found =
                    RecoveredLog { log_start_offset, log_end_offset, ..RecoveredLog::default() };
                Replica::restore(found)
            }
        };
        replay(&mut found, &self.log, now_ms);
        self.shared.lock().replica.adopt_rebuilt_state(found);
        self.log.retry_snapshot();
        self.remove_idle_producers();
    }
}

/// Splits the leader's bytes into batches and verifies their checksums. The batches are copies,
/// because a slice in the tail cache would keep the whole fetch response in memory.
pub(super) fn read_batches(pieces: &[Bytes]) -> Result<Vec<Entry>, ApplyError> {
    let mut entries = Vec::new();
    for piece in pieces {
        let before = entries.len();
        entries.extend(validation::split(piece.clone()));
        let bytes: usize = entries[before..].iter().map(Entry::len).sum();
        if bytes != piece.len() {
            return Err(ApplyError::NotABatch { bytes: piece.len() - bytes });
        }
    }
    for entry in &mut entries {
        entry.records = Bytes::copy_from_slice(&entry.records);
        let BatchHeader { base_offset, crc: stated, .. } = entry.batch_header();
        let computed = validation::crc(&entry.header, &entry.records);
        if computed != stated {
            return Err(ApplyError::Crc { base_offset, stated, computed });
        }
    }
    Ok(entries)
}
