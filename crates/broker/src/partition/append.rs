//! A leader's appends: the batches of clients and coordinators, and transaction markers.

use std::time::Duration;

use tidelog_protocol::batch::builder::marker_batch;
use tidelog_replica::{
    AppendRejection, AppendVerdict, ClientRetries, ProducerError, Replica, TransactionError,
    VerificationGuard, min_isr_wait::MinIsrVerdict, write_pause::WritePause,
};
use tidelog_types::{
    Acks, BatchHeader, ClockReading, Entry, ErrorCode, LeaderEpoch, Offset,
    transaction_messages::{
        CoordinatorPosition, EndTxnMarker, MarkerRequest, OpenTransaction, ProducerIdAndEpoch,
        TransactionResult, TransactionVersion,
    },
};
use tidelog_wal::{Log, Reservation};
use tracing::warn;

use super::{
    AppendError, Partition,
    purgatory::{FetchWaiter, ProduceWaiter},
};

/// The minimum time between two warnings that a partition has too many open transactions.
const LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The result of appending a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppendInfo {
    /// The offset of the batch's first record.
    pub base_offset: Offset,
    /// The broker's timestamp if the topic is LogAppendTime, else -1.
    pub log_append_time_ms: i64,
    /// The partition's log start offset.
    pub log_start_offset: Offset,
    /// Whether the batch is a duplicate of one that was already appended.
    pub duplicate: bool,
}

/// A leader's log and replica state, while it holds the partition's lock for one append.
struct Appender<'a> {
    log: &'a Log,
    replica: &'a mut Replica<ProduceWaiter, FetchWaiter>,
    reservation: &'a mut Reservation,
    now_ms: i64,
    /// The time by which producers expire.
    expiry_ms: i64,
    now: Duration,
    /// Whether the budget for producer state has room for a new producer.
    has_room: bool,
    /// Whether a handover has paused the writes that a retry would double.
    is_paused: bool,
    /// The follower fetches to wake once the lock is released.
    followers: Vec<FetchWaiter>,
}

/// The batch that an append waits for: the one that it wrote, or the original of a duplicate.
struct AppendedBatch {
    header: BatchHeader,
    is_duplicate: bool,
}

impl Partition {
    /// Appends a client's validated batch, unless it is a duplicate. Completes the waiter once
    /// `acks` is satisfied. On an error, the waiter is dropped without being completed.
    ///
    /// A transactional batch is accepted only if its transaction is open or verified here.
    ///
    /// # Errors
    /// See [`AppendError`]. The batch is then not appended.
    pub fn append(
        &self,
        entry: Entry,
        acks: Acks,
        waiter: Option<ProduceWaiter>,
        reservation: &mut Reservation,
    ) -> Result<AppendInfo, AppendError> {
        self.append_from_client(entry, acks, ClientRetries::InOrder, waiter, reservation)
    }

    /// As [`Partition::append`], for a client that may not retry in order.
    ///
    /// # Errors
    /// See [`AppendError`]. The batch is then not appended.
    pub fn append_from_client(
        &self,
        entry: Entry,
        acks: Acks,
        retries: ClientRetries,
        waiter: Option<ProduceWaiter>,
        reservation: &mut Reservation,
    ) -> Result<AppendInfo, AppendError> {
        let batch = entry.batch_header();
        let mut superseded = None;
        let appended = self.append_with(LeaderEpoch::NONE, acks, waiter, reservation, |appender| {
            let verdict = appender.check(&batch, acks, retries)?;
            if let AppendVerdict::Duplicate { base_offset, timestamp, .. } = verdict {
                let header = BatchHeader { base_offset, max_timestamp: timestamp, ..batch };
                return Ok(AppendedBatch { header, is_duplicate: true });
            }
            if let Some(open) = appender.replica.superseded_by(&batch) {
                appender.abort(open)?;
                superseded = Some(open);
            }
            appender.write(entry, None)
        });
        if let Some(OpenTransaction { producer, first_offset }) = superseded {
            warn!(
                partition = self.log.name(), producer_id = producer.id.0, %first_offset,
                "aborted a transaction that an earlier epoch of its producer left open"
            );
        }
        appended.inspect_err(|error| self.warn_of_limit(error))
    }

    /// Returns whether a batch with `acks=1` must wait for the minimum ISR before its append.
    pub(crate) fn check_min_isr(&self) -> MinIsrVerdict {
        let now = self.shared.clock.elapsed();
        let mut state = self.shared.lock();
        let Some(leader) = state.replica.leader().filter(|_| !state.replica.is_mirrored()) else {
            return MinIsrVerdict::Proceed; // the append has the error for it
        };
        let is_under_min_isr = leader.is_under_min_isr();
        let partition_epoch = leader.partition_epoch();
        state.min_isr_wait.check(is_under_min_isr, partition_epoch, now)
    }

    /// Appends a coordinator's batch or marker to its own partition, if this broker leads in
    /// `expected_epoch`. The coordinator has checked the producer, so sequences and verifications
    /// don't apply. The waiter is handled as in [`Partition::append`].
    ///
    /// # Errors
    /// See [`AppendError`]; [`AppendError::NotLeader`] in another epoch.
    pub fn append_from_coordinator(
        &self,
        expected_epoch: LeaderEpoch,
        entry: Entry,
        acks: Acks,
        waiter: Option<ProduceWaiter>,
        reservation: &mut Reservation,
    ) -> Result<AppendInfo, AppendError> {
        // The version only decides which guards survive, and such a partition has none.
        let marker = EndTxnMarker::in_batch(&entry).map(|it| (it, TransactionVersion::V1));
        self.append_with(expected_epoch, acks, waiter, reservation, |appender| {
            appender.replica.check_writable(acks)?;
            appender.write(entry, marker)
        })
    }

    /// Appends a transaction coordinator's marker, and completes the waiter once all in-sync
    /// replicas have it. On an error, the waiter is dropped without being completed.
    ///
    /// # Errors
    /// See [`AppendError`]; [`AppendError::NotLeader`] in another epoch than the request's.
    pub fn append_marker(
        &self,
        request: &MarkerRequest,
        waiter: ProduceWaiter,
        reservation: &mut Reservation,
    ) -> Result<(), AppendError> {
        let MarkerRequest { leader_epoch, producer, version, prepared_at, .. } = *request;
        self.append_with(leader_epoch, Acks::All, Some(waiter), reservation, |appender| {
            appender.replica.check_marker(request, appender.expiry_ms)?;
            let result = appender.replica.marker_result(request);
            let marker = EndTxnMarker { result, coordinator_epoch: prepared_at.coordinator_epoch };
            appender.write(marker_batch(producer, marker, appender.now_ms), Some((marker, version)))
        })?;
        Ok(())
    }

    /// Returns the open transaction that this commit marker would abort instead.
    pub(crate) fn aborted_despite(&self, request: &MarkerRequest) -> Option<OpenTransaction> {
        let replica = &self.shared.lock().replica;
        let open = replica.transactions().open_of(request.producer.id);
        open.filter(|_| replica.marker_result(request) != request.result)
    }

    /// Returns the log end offset at the last unclean election, or zero if no record precedes one.
    pub(crate) fn unclean_election_offset(&self) -> Offset {
        self.shared.lock().replica.leader_epochs().unclean_election_offset()
    }

    /// Aborts a transaction that no coordinator will end. The waiter is handled as in
    /// [`Partition::append_marker`].
    ///
    /// # Errors
    /// As [`Partition::append_marker`]; [`TransactionError::NotOpen`] if the transaction has ended.
    pub fn abort_hanging(
        &self,
        open: OpenTransaction,
        leader_epoch: LeaderEpoch,
        waiter: ProduceWaiter,
        reservation: &mut Reservation,
    ) -> Result<(), AppendError> {
        self.append_with(leader_epoch, Acks::All, Some(waiter), reservation, |appender| {
            appender.replica.check_writable(Acks::All)?;
            if appender.replica.transactions().open_of(open.producer.id) != Some(open) {
                return Err(TransactionError::NotOpen.into());
            }
            appender.abort(open)
        })?;
        Ok(())
    }

    /// Returns whether the producer's transaction is neither open nor verified here in this epoch.
    #[must_use]
    pub fn needs_verification(&self, producer: ProducerIdAndEpoch) -> bool {
        self.shared.lock().replica.needs_verification(producer)
    }

    /// Returns whether a transaction is open or verified here.
    #[must_use]
    pub fn has_transactions(&self) -> bool {
        self.shared.lock().replica.has_transactions()
    }

    /// Returns the guard with which to ask the coordinator about a transactional write, or `None`
    /// if the producer's transaction is already open or verified here in this producer epoch.
    ///
    /// # Errors
    /// If the write would be rejected whatever the coordinator responds.
    pub fn begin_verification(
        &self,
        producer: ProducerIdAndEpoch,
        version: TransactionVersion,
    ) -> Result<Option<VerificationGuard>, AppendError> {
        let expiry_ms = self.shared.clock.expiry_ms();
        let mut state = self.shared.lock();
        if state.replica.is_mirrored() && state.replica.leader().is_some() {
            return Err(AppendError::Mirrored);
        }
        let begun = state.replica.begin_verification(producer, version, expiry_ms);
        drop(state);
        begun.map_err(AppendError::from).inspect_err(|error| self.warn_of_limit(error))
    }

    /// Records that the coordinator has confirmed the guard's transaction at `position`.
    ///
    /// # Errors
    /// If a marker or a new leader epoch has voided the guard, or if a later coordinator has
    /// written a marker for the producer. The producer can retry.
    pub fn complete_verification(
        &self,
        guard: VerificationGuard,
        position: CoordinatorPosition,
    ) -> Result<(), AppendError> {
        let expiry_ms = self.shared.clock.expiry_ms();
        Ok(self.shared.lock().replica.complete_verification(guard, position, expiry_ms)?)
    }

    /// Sets the number of open transactions at which this partition rejects new ones.
    pub fn limit_open_transactions(&self, open_max: usize) {
        self.shared.lock().replica.limit_open_transactions(open_max);
    }

    /// Runs `write` under the partition's lock if this broker leads in `expected_epoch`, and parks
    /// the waiter for the batch that it returns. [`LeaderEpoch::NONE`] accepts any epoch.
    fn append_with(
        &self,
        expected_epoch: LeaderEpoch,
        acks: Acks,
        waiter: Option<ProduceWaiter>,
        reservation: &mut Reservation,
        write: impl FnOnce(&mut Appender<'_>) -> Result<AppendedBatch, AppendError>,
    ) -> Result<AppendInfo, AppendError> {
        let ClockReading { wall_ms: now_ms, expiry_ms, elapsed: now } = self.shared.clock.read();
        let mut state = self.shared.lock();
        if !state.leads_in(expected_epoch) {
            return Err(AppendError::NotLeader);
        }
        if state.replica.is_mirrored() {
            return Err(AppendError::Mirrored);
        }
        state.check_ready_to_append(now)?;
        let has_room = state.producer_account.has_room();
        let is_paused = state.remaining_pause(now).is_some();
        let log_start_offset = state.log_start_offset(&self.log);
        let (log, replica, followers) = (&*self.log, &mut state.replica, Vec::new());
        let mut appender = Appender {
            log,
            replica,
            reservation,
            now_ms,
            expiry_ms,
            now,
            has_room,
            is_paused,
            followers,
        };
        let written = write(&mut appender);
        let appended = match &written {
            Ok(batch) if !batch.is_duplicate => Some(batch.header),
            _ => None,
        };
        let Appender { replica, followers, .. } = appender;
        let info = written.map(|batch| {
            let end_offset = batch.header.next_offset();
            let done = waiter.and_then(|waiter| replica.wait(acks, end_offset, waiter));
            (batch.info(log_start_offset), done)
        });
        if let Some(header) = &appended {
            state.late_arrivals.on_append(header, now_ms, now);
        }
        state.count_producers();
        state.schedule_isr_check();
        drop(state);
        followers.iter().for_each(FetchWaiter::wake);
        let (info, done) = info?;
        done.into_iter().for_each(|waiter| waiter.complete(ErrorCode::None));
        Ok(info)
    }

    fn warn_of_limit(&self, error: &AppendError) {
        let AppendError::Transaction(TransactionError::TooManyOpen { open_max }) = *error else {
            return;
        };
        let now = self.shared.clock.elapsed();
        let mut state = self.shared.lock();
        if now < state.next_limit_warning {
            return;
        }
        state.next_limit_warning = now + LIMIT_WARNING_INTERVAL;
        drop(state);
        warn!(
            partition = self.log.name(),
            open = open_max,
            "the partition has too many open transactions: new transactions must wait until others \
             end; raise transaction.partition.max.open"
        );
    }
}

impl Appender<'_> {
    /// Validates a client's batch against its producer's state, and a new producer against the
    /// budget.
    fn check(
        &mut self,
        batch: &BatchHeader,
        acks: Acks,
        retries: ClientRetries,
    ) -> Result<AppendVerdict, AppendError> {
        if self.is_paused && WritePause::applies_to(batch, acks) {
            return Err(AppendError::NotLeader);
        }
        let mut checked = self.replica.check_append(batch, acks, self.expiry_ms);
        if checked.as_ref().is_err_and(is_out_of_order) {
            self.replica.evict_outdated_producer(batch, self.log.holes_below(), self.expiry_ms);
            checked = self.replica.check_append(batch, acks, self.expiry_ms);
        }
        if checked.as_ref().err().is_none_or(is_out_of_order) {
            if !self.has_room && self.replica.is_new_producer(batch) {
                return Err(ProducerError::BudgetFull.into());
            }
            self.replica.check_order(batch, retries, self.expiry_ms, self.now)?;
        }
        let (_, verdict) = checked?;
        Ok(verdict)
    }

    /// Assigns offsets to a batch and queues it. A marker comes with its transaction's version.
    fn write(
        &mut self,
        mut entry: Entry,
        marker: Option<(EndTxnMarker, TransactionVersion)>,
    ) -> Result<AppendedBatch, AppendError> {
        let Appender { now_ms, now, .. } = *self;
        let leader_epoch = self.replica.leader_epoch();
        entry.assign_offset_and_epoch(self.replica.log_end_offset(), leader_epoch);
        let (header, bytes) = (entry.batch_header(), entry.len() as u64);
        self.log.append(leader_epoch, [entry], self.reservation)?;
        // After a second write, the list has the fetches of the first one too.
        self.followers = match marker {
            Some(marker) => self.replica.on_marker_append(&header, marker, bytes, now_ms, now),
            None => self.replica.on_append(&header, bytes, now_ms, now),
        };
        Ok(AppendedBatch { header, is_duplicate: false })
    }

    /// Writes the leader's own abort marker. Like a version 1 marker it has the transaction's
    /// epoch, so it fences neither the producer nor a coordinator.
    fn abort(&mut self, open: OpenTransaction) -> Result<AppendedBatch, AppendError> {
        let coordinator_epoch = self.replica.coordinator_epoch(open.producer.id, self.expiry_ms);
        let marker = EndTxnMarker { result: TransactionResult::Abort, coordinator_epoch };
        let entry = marker_batch(open.producer, marker, self.now_ms);
        self.write(entry, Some((marker, TransactionVersion::V1)))
    }
}

fn is_out_of_order(rejection: &AppendRejection) -> bool {
    matches!(rejection, AppendRejection::Producer(ProducerError::OutOfOrderSequence { .. }))
}

impl AppendedBatch {
    fn info(&self, log_start_offset: Offset) -> AppendInfo {
        let BatchHeader { base_offset, max_timestamp, .. } = self.header;
        let log_append_time_ms = if self.header.is_log_append_time() { max_timestamp } else { -1 };
        AppendInfo {
            base_offset,
            log_append_time_ms,
            log_start_offset,
            duplicate: self.is_duplicate,
        }
    }
}
