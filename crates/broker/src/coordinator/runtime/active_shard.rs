//! A loaded coordinator shard that plans requests, appends their records and sends responses.
//!
//! Requests are planned immediately, and their records are appended without waiting for earlier
//! appends. Responses and effects wait until every record that their plan could have seen is on all
//! in-sync replicas. Below the minimum ISR that wait has no end, so the parked responses fail, and
//! a [`CommittedCopy`] serves the reads.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use tidelog_coordinator::{Now, RequestId};
use tidelog_types::{
    Acks, ErrorCode, LeaderEpoch, Offset, transaction_messages::CoordinatorPosition,
};
use tidelog_wal::{Reservation, ReserveTicket};

use super::{
    batch_accumulator::{BatchAccumulator, fit_one_batch, fits},
    command_queue::{ReplyTo, ShardRequest},
    committed_copy::CommittedCopy,
    memory_limit::{Charge, MemoryBudget},
    shard_context::ShardContext,
    shard_loader::LoadedShard,
    shard_trait::{Logged, LoggedRecord, Plan, Shard},
};
use crate::partition::{
    AppendError, Partition, error_codes,
    purgatory::{ProduceWait, ProduceWaiter},
};

/// The maximum number of uncommitted appends. At the limit, records accumulate into larger batches.
pub(super) const APPENDS_IN_FLIGHT_MAX: usize = 16;
/// The size of planned but not yet appended records at which a shard is full.
const PENDING_BYTES_MAX: usize = 4 << 20;
/// The number of parked responses and effects at which a shard is full.
pub(super) const PARKED_MAX: usize = 16_384;
/// The factor by which requests that finish work may exceed those two limits.
const FINISHING_FACTOR: usize = 2;
/// The interval at which a shard checks whether its log accepts appends again.
const APPEND_BACKOFF: Duration = Duration::from_millis(100);
/// The usual size of an encoded offset.
const RECORD_BYTES: usize = 192;
/// The size of the allocations that a large plan's records share.
const ENCODE_BUFFER_BYTES_MAX: usize = 32 << 10;
/// How long unplanned requests may postpone a due timer. One of them may be the heartbeat that
/// cancels the timer.
pub(super) const OVERDUE_MAX: Duration = Duration::from_secs(2);
/// Clients retry this code in every coordinator API.
const RETRY: ErrorCode = ErrorCode::CoordinatorNotAvailable;

/// A failed write, after which the shard's state no longer matches its log. The shard is reloaded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WriteFailure {
    /// The log rejected the append.
    #[error("cannot append the coordinator's records: {0}")]
    Append(#[from] AppendError),
    /// The appended records were not committed on all in-sync replicas.
    #[error("the coordinator's records were not committed: {0:?}")]
    NotCommitted(ErrorCode),
    /// Another writer appended to the log, so the shard has not seen all records.
    #[error("the log end offset is {found}; expected {expected}")]
    UnexpectedOffset {
        /// The offset at which the shard expected its records to be appended.
        expected: Offset,
        /// The offset at which the records were appended.
        found: Offset,
    },
}

/// A loaded shard, with its pending records and waiting clients.
pub(crate) struct ActiveShard<S: Shard> {
    context: Arc<ShardContext<S>>,
    shard: S,
    partition: Arc<Partition>,
    /// The leader epoch in which the shard was loaded. In any other epoch, the log may hold records
    /// that the shard has not seen.
    leader_epoch: LeaderEpoch,
    /// The maximum batch size. `max.message.bytes`
    batch_bytes_max: usize,
    /// The log end offset, provided that only this shard appends.
    end_offset: Offset,
    next_request: u64,
    /// Clients that have no response yet, some of them until a later plan responds.
    waiting: BTreeMap<RequestId, ReplyTo<S::Response>>,
    /// Records that are planned and replayed but not yet appended.
    pending: BatchAccumulator,
    /// The responses and effects that wait for the pending records.
    pending_outputs: Outputs<S>,
    /// The keys of the obsolete records that were loaded, until the log accepts their tombstones.
    old_reminders: BTreeSet<Bytes>,
    /// The appends that are not yet committed, oldest first.
    in_flight: VecDeque<InFlightAppend<S>>,
    /// The shard's position in the queue for WAL memory.
    ticket: ReserveTicket,
    /// Set while the log rejects the pending records: the time of the next attempt.
    retry_append_at: Option<Duration>,
    /// No timer fires before this time.
    timers_paused_until: Duration,
    /// Whether the shard was checked for deleted topics since its load and since the last deletion.
    is_reconciled: bool,
    /// Exists from the first read that uncommitted records block, until an append is committed.
    committed_copy: Option<Box<CommittedCopy<S>>>,
}

struct InFlightAppend<S: Shard> {
    wait: Arc<ProduceWait>,
    batches: usize,
    outputs: Outputs<S>,
}

/// The responses and effects that are parked until an append is committed.
struct Outputs<S: Shard> {
    replies: Vec<(RequestId, S::Response)>,
    effects: Vec<S::Effect>,
}

impl<S: Shard> ActiveShard<S> {
    /// Starts serving a shard that has replayed its log up to `end_offset`. The last records may
    /// not be committed yet, so all responses and effects wait until they are.
    pub fn start(
        context: Arc<ShardContext<S>>,
        LoadedShard { mut shard, end_offset, old_reminders }: LoadedShard<S>,
        partition: Arc<Partition>,
        leader_epoch: LeaderEpoch,
        batch_bytes_max: usize,
    ) -> ActiveShard<S> {
        shard.set_batch_bytes_max(batch_bytes_max);
        shard.set_metadata(context.metadata.load_full());
        shard.set_unclean_election_offset(partition.unclean_election_offset());
        let wait = ProduceWait::surviving_full_disk(1);
        partition.await_committed(leader_epoch, ProduceWaiter { wait: Arc::clone(&wait), slot: 0 });
        let loaded = InFlightAppend { wait, batches: 1, outputs: Outputs::default() };
        let now = context.now();
        let mut active = ActiveShard {
            context,
            shard,
            partition,
            leader_epoch,
            batch_bytes_max,
            end_offset,
            next_request: 0,
            waiting: BTreeMap::new(),
            pending: BatchAccumulator::default(),
            pending_outputs: Outputs::default(),
            old_reminders,
            in_flight: VecDeque::from([loaded]),
            ticket: ReserveTicket::default(),
            retry_append_at: None,
            timers_paused_until: Duration::ZERO,
            is_reconciled: false,
            committed_copy: None,
        };
        active.run(active.shard.plan_loaded(now, active.position()), now);
        active
    }

    /// Applies the newest metadata, in which the log has this `max.message.bytes`.
    pub fn on_metadata(&mut self, batch_bytes_max: usize) {
        self.shard.set_metadata(self.context.metadata.load_full());
        self.batch_bytes_max = batch_bytes_max;
        self.shard.set_batch_bytes_max(batch_bytes_max);
        if self.has_uncommitted_records() && self.partition.is_under_min_isr() {
            self.fail_parked_responses();
        }
    }

    /// Returns the shard's state machine.
    pub fn shard(&self) -> &S {
        &self.shard
    }

    /// Returns the time of the shard's next timer, or of its next attempt to append.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.next_timer().into_iter().chain(self.retry_append_at).min()
    }

    /// Returns whether only a request, new metadata or a timer can give the shard work.
    pub fn is_idle(&self) -> bool {
        self.is_reconciled
            && self.in_flight.is_empty()
            && self.pending.is_empty()
            && self.old_reminders.is_empty()
            && self.retry_append_at.is_none()
    }

    /// Returns whether the shard rejects new work until its log has caught up.
    pub fn is_full(&self) -> bool {
        self.exceeds_limits(1)
    }

    /// Returns whether the log would take further records now.
    pub fn is_writable(&self) -> bool {
        !self.is_full() && self.append_error().is_none()
    }

    /// Removes the entries that [`Shard::choose_evictions`] has chosen.
    pub fn evict(&mut self, ids: &[Arc<str>], now: Now) {
        self.run(self.shard.plan_eviction(ids, now, self.position()), now);
    }

    /// Returns whether the shard's state includes records that are not committed yet.
    pub fn has_uncommitted_records(&self) -> bool {
        let newest = self.in_flight.back();
        !self.pending.is_empty() || newest.is_some_and(|append| !append.wait.is_complete())
    }

    /// Plans a request, or rejects it and leaves the shard's state unchanged.
    pub fn handle(
        &mut self,
        ShardRequest { partition, ref request, user, reply }: ShardRequest<S::Request, S::Response>,
        now: Now,
        memory: &mut MemoryBudget,
    ) {
        let finishes_work = S::finishes_work(request);
        let is_full = self.exceeds_limits(if finishes_work { FINISHING_FACTOR } else { 1 });
        let append_error = self.append_error().map(|error| error_codes::coordinator(&error));
        // Even a read would wait for the uncommitted records, for as long as the log is blocked.
        let blocked = append_error.filter(|_| self.has_uncommitted_records());
        if let Some(code) = blocked.or(is_full.then_some(RETRY)) {
            self.timers_paused_until = now.elapsed + OVERDUE_MAX;
            return reply.respond(self.read_committed(request, now, memory).ok_or(code));
        }
        if !self.is_reconciled && append_error.is_none() {
            self.reconcile(now);
        }
        let id = RequestId(self.next_request);
        self.next_request += 1;
        let plan = self.shard.plan(id, request, now, self.position());
        let records = encode::<S>(&plan.events);
        if let Some(code) = self.check_writable(request, &records, append_error) {
            // The request may have been a heartbeat, whose member must not expire for this.
            if append_error.is_some() {
                self.timers_paused_until = now.elapsed + OVERDUE_MAX;
            }
            return reply.respond(Err(code));
        }
        let entry_id = S::entry_id(request).unwrap_or_default();
        if !finishes_work && !memory.admits(plan.growth, entry_id, user.as_ref()) {
            self.context.metrics.memory_refusals.inc();
            self.context.metrics.refused_bytes.store(plan.growth.bytes as u64, Relaxed);
            self.context.metrics.last_refusal.record();
            return reply.respond(Err(RETRY));
        }
        self.waiting.insert(id, reply);
        self.report(&plan);
        let is_charged = plan.growth.bytes > 0 && memory.needs_reserve(plan.growth.bytes);
        if S::needs_one_batch(request) {
            self.pending.close_batch();
        }
        let from_bytes = is_charged.then(|| self.entry_bytes(entry_id));
        self.apply_plan(plan, records, now);
        if let Some(from_bytes) = from_bytes
            && let Some((entry_id, to_bytes)) = self.shard.entry_memory(entry_id)
        {
            memory.charge(Arc::clone(entry_id), Charge { partition, user, from_bytes, to_bytes });
        }
    }

    /// Returns the estimated memory use of a group or transactional id; 0 if it doesn't exist.
    pub fn entry_bytes(&self, entry_id: &str) -> usize {
        self.shard.entry_memory(entry_id).map_or(0, |(_, bytes)| bytes)
    }

    /// Drops the state of deleted topics, and runs the timers that are overdue by `grace`. Both
    /// wait while their records could not be appended.
    pub fn advance(&mut self, now: Now, grace: Duration) {
        if !self.is_reconciled && self.append_error().is_none() {
            self.reconcile(now);
        }
        if self.next_timer().is_none_or(|deadline| deadline + grace > now.elapsed) {
            return;
        }
        if !self.is_writable() {
            self.timers_paused_until = now.elapsed + APPEND_BACKOFF;
            return;
        }
        self.run(self.shard.plan_due(now, self.position()), now);
    }

    /// Records that topics were deleted or promoted, so that the shard follows before it plans.
    pub fn require_reconcile(&mut self) {
        self.is_reconciled = false;
    }

    /// Makes one step of progress when the log allows: completes the oldest append, or appends the
    /// pending records.
    pub fn poll(&mut self, now: Now, task: &mut Context<'_>) -> Poll<Result<(), WriteFailure>> {
        if let Some(append) = self.in_flight.pop_front_if(|it| it.wait.poll(task).is_ready()) {
            self.committed_copy = None;
            return Poll::Ready(self.complete(append));
        }
        if let Some(copy) = &mut self.committed_copy
            && copy.poll(task).is_ready()
        {
            return Poll::Ready(Ok(()));
        }
        if !self.old_reminders.is_empty() && self.append_error().is_none() {
            while let Some(key) = self.old_reminders.pop_first() {
                let tombstone = Logged::Record(LoggedRecord { key, value: None, producer: None });
                self.pending.push(&tombstone, now.wall_ms, self.batch_bytes_max);
            }
        }
        let backs_off = self.retry_append_at.is_some_and(|retry_at| now.elapsed < retry_at);
        if self.pending.is_empty() || self.in_flight.len() >= APPENDS_IN_FLIGHT_MAX || backs_off {
            return Poll::Pending;
        }
        // A rejected append would cost a reload, so the records wait until the log accepts them.
        self.retry_append_at = self.append_error().map(|_| now.elapsed + APPEND_BACKOFF);
        if self.retry_append_at.is_some() {
            self.ticket = ReserveTicket::default();
            return Poll::Ready(Ok(()));
        }
        let bytes = self.pending.memory_bytes();
        let reserved = ready!(self.context.wal.poll_reserve(&mut self.ticket, bytes, task.waker()));
        Poll::Ready(match reserved {
            Ok(reservation) => self.append(reservation),
            Err(error) => Err(AppendError::Storage(error).into()),
        })
    }

    /// Closes the shard: fails all waiting requests with `code`, and drops the parked effects.
    pub fn close(self, code: ErrorCode) {
        self.waiting.into_values().for_each(|reply| reply.respond(Err(code)));
    }

    /// Fails the requests whose responses wait for uncommitted records. The records and their
    /// effects stay, so they still apply if the ISR recovers, as after a request's timeout.
    fn fail_parked_responses(&mut self) {
        let uncommitted = self.in_flight.iter_mut().filter(|append| !append.wait.is_complete());
        let parked = uncommitted.map(|append| &mut append.outputs);
        for outputs in parked.chain([&mut self.pending_outputs]) {
            for (id, _) in outputs.replies.drain(..) {
                if let Some(reply) = self.waiting.remove(&id) {
                    reply.respond(Err(RETRY));
                }
            }
        }
    }

    /// Serves a read below the minimum ISR from the committed copy, whose load it starts if
    /// necessary. Returns `None` if the request must be rejected.
    fn read_committed(
        &mut self,
        request: &S::Request,
        now: Now,
        memory: &MemoryBudget,
    ) -> Option<S::Response> {
        if !S::is_read(request) || self.append_error() != Some(AppendError::NotEnoughReplicas) {
            return None;
        }
        let offsets = self.partition.offsets(self.leader_epoch).ok()?;
        // An earlier leader may have acknowledged records above a stale high watermark.
        if !offsets.is_high_watermark_current {
            return None;
        }
        let offset = offsets.high_watermark;
        let position = CoordinatorPosition { coordinator_epoch: self.leader_epoch, offset };
        if self.committed_copy.as_ref().is_none_or(|copy| copy.position.offset != offset) {
            // Copies aren't counted, because they must not evict groups. So all shards need room.
            if memory.used_bytes > memory.bytes_max() / 2 {
                return None;
            }
            let context = Arc::clone(&self.context);
            let copy = CommittedCopy::new(context, Arc::clone(&self.partition), position);
            self.committed_copy = Some(Box::new(copy));
        }
        self.committed_copy.as_mut()?.read(&self.context, request, now)
    }

    /// Drops the shard's state for deleted topics. Call this only while the log accepts appends.
    ///
    /// A topic that this broker doesn't know has been deleted; it can't be too new. The metadata
    /// that made this broker the leader is newer than any with which earlier leaders wrote. If
    /// there was a later leader, the append fails on its leader epoch.
    fn reconcile(&mut self, now: Now) {
        let plan = self.shard.plan_reconcile(&self.context.replicas.topics());
        self.run(plan, now);
        self.is_reconciled = true;
    }

    /// Returns the position that the next planned record gets.
    fn position(&self) -> CoordinatorPosition {
        let offset = self.end_offset.plus(self.pending.records().cast_signed());
        CoordinatorPosition { coordinator_epoch: self.leader_epoch, offset }
    }

    fn next_timer(&self) -> Option<Duration> {
        self.shard.next_deadline().map(|deadline| deadline.max(self.timers_paused_until))
    }

    fn exceeds_limits(&self, factor: usize) -> bool {
        let in_flight: usize = self.in_flight.iter().map(|append| append.outputs.len()).sum();
        self.pending.bytes() >= factor * PENDING_BYTES_MAX
            || in_flight + self.pending_outputs.len() >= factor * PARKED_MAX
    }

    /// Returns the error with which the log would reject any append now.
    fn append_error(&self) -> Option<AppendError> {
        let storage = self.context.wal.append_error().map(AppendError::Storage);
        storage
            .or_else(|| self.partition.is_checking_log().then_some(AppendError::CheckingLog))
            .or_else(|| self.partition.is_under_min_isr().then_some(AppendError::NotEnoughReplicas))
    }

    /// Returns the error for a plan that can't be written: the log rejects appends, or a record is
    /// too large.
    fn check_writable(
        &self,
        request: &S::Request,
        records: &[Logged],
        append_error: Option<ErrorCode>,
    ) -> Option<ErrorCode> {
        match append_error {
            Some(code) => records.first().map(|_| code),
            None => {
                let is_split =
                    S::needs_one_batch(request) && !fit_one_batch(records, self.batch_bytes_max);
                let too_large =
                    is_split || records.iter().any(|record| !fits(record, self.batch_bytes_max));
                too_large.then(|| S::too_large(request))
            }
        }
    }

    /// Applies a plan that can't be rejected.
    fn run(&mut self, plan: Plan<S>, now: Now) {
        self.report(&plan);
        let records = encode::<S>(&plan.events);
        self.apply_plan(plan, records, now);
    }

    fn report(&self, plan: &Plan<S>) {
        plan.notices.iter().for_each(&*self.context.reporter);
    }

    /// Replays a plan, and parks its responses and effects until all records that it could have
    /// seen are committed. `records` are its encoded events.
    fn apply_plan(&mut self, plan: Plan<S>, records: Vec<Logged>, now: Now) {
        let Plan { events, replies, effects, .. } = plan;
        for record in records {
            self.pending.push(&record, now.wall_ms, self.batch_bytes_max);
        }
        self.shard.replay_all(&events);
        let parked = match self.in_flight.back_mut() {
            _ if !self.pending.is_empty() => &mut self.pending_outputs,
            Some(newest) => &mut newest.outputs,
            None => return self.release(Outputs { replies, effects }),
        };
        parked.replies.extend(replies);
        parked.effects.extend(effects);
    }

    fn append(&mut self, mut reservation: Reservation) -> Result<(), WriteFailure> {
        let planned_end = self.position().offset;
        self.context.metrics.records.inc_by(self.pending.records());
        let entries = mem::take(&mut self.pending).into_entries();
        let batches = entries.len();
        self.context.metrics.batches.inc_by(batches as u64);
        let wait = ProduceWait::surviving_full_disk(batches);
        for (slot, entry) in entries.into_iter().enumerate() {
            let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot };
            let records = i64::from(entry.batch_header().records_count);
            let appended = self.partition.append_from_coordinator(
                self.leader_epoch,
                entry,
                Acks::All,
                Some(waiter),
                &mut reservation,
            )?;
            let (expected, found) = (self.end_offset, appended.base_offset);
            if expected != found {
                return Err(WriteFailure::UnexpectedOffset { expected, found });
            }
            self.end_offset = found.plus(records);
        }
        assert_eq!(
            self.end_offset, planned_end,
            "the coordinator's records were appended at unexpected offsets"
        );
        let outputs = mem::take(&mut self.pending_outputs);
        self.in_flight.push_back(InFlightAppend { wait, batches, outputs });
        Ok(())
    }

    /// Releases the outputs of a finished append if it was committed, else returns the error.
    fn complete(&mut self, append: InFlightAppend<S>) -> Result<(), WriteFailure> {
        let mut outcomes = (0..append.batches).map(|slot| append.wait.outcome(slot));
        if let Some(code) = outcomes.find(|code| *code != ErrorCode::None) {
            return Err(WriteFailure::NotCommitted(code));
        }
        self.release(append.outputs);
        Ok(())
    }

    fn release(&mut self, Outputs { replies, effects }: Outputs<S>) {
        for effect in effects {
            (self.context.effects)(self.partition.id().partition, effect);
        }
        for (id, response) in replies {
            if let Some(reply) = self.waiting.remove(&id) {
                reply.respond(Ok(response));
            }
        }
    }
}

/// Returns the records and markers among a plan's events.
fn encode<S: Shard>(events: &[S::Event]) -> Vec<Logged> {
    let mut buffer =
        BytesMut::with_capacity(ENCODE_BUFFER_BYTES_MAX.min(events.len() * RECORD_BYTES));
    let mut records = Vec::with_capacity(events.len());
    records.extend(events.iter().filter_map(|event| S::logged(event, &mut buffer)));
    records
}

impl<S: Shard> Outputs<S> {
    fn len(&self) -> usize {
        self.replies.len() + self.effects.len()
    }
}

impl<S: Shard> Default for Outputs<S> {
    fn default() -> Outputs<S> {
        Outputs { replies: Vec::new(), effects: Vec::new() }
    }
}

impl WriteFailure {
    /// Returns the error code for the waiting requests. Clients retry on it.
    pub fn error_code(&self) -> ErrorCode {
        match self {
            WriteFailure::Append(error) => error_codes::coordinator(error),
            WriteFailure::NotCommitted(_) | WriteFailure::UnexpectedOffset { .. } => {
                ErrorCode::NotCoordinator
            }
        }
    }
}
