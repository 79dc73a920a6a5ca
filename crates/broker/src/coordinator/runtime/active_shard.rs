//! A loaded coordinator shard that plans requests, appends their records and sends responses.
//!
//! Requests are planned immediately. Their records accumulate until the previous append is
//! committed. A response waits until every record that its plan could have seen is on all in-sync
//! replicas.

use std::{
    collections::BTreeMap,
    mem,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use tidelog_coordinator::{Now, RequestId};
use tidelog_types::{
    Acks, Entry, ErrorCode, LeaderEpoch, Offset, transaction_messages::CoordinatorPosition,
};
use tidelog_wal::{Reservation, ReserveTicket, Wal};

use super::{
    batch_accumulator::{BatchAccumulator, fits},
    command_queue::ReplyTo,
    memory_limit::MemoryBudget,
    shard_trait::{EffectSink, Plan, Reporter, Shard},
};
use crate::{
    metrics::coordinator::CoordinatorMetrics,
    partition::{
        AppendError, Partition, error_codes,
        purgatory::{ProduceWait, ProduceWaiter},
        replica_manager::Topics,
    },
};

/// The maximum size of the records that are planned but not yet appended.
const PENDING_BYTES_MAX: usize = 4 << 20;
/// The maximum number of responses that wait for their records to be committed.
const PARKED_MAX: usize = 16_384;

/// A failed write, after which the shard's state no longer matches its log. The shard is reloaded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WriteFailure {
    /// The log rejected the append.
    #[error("its records could not be appended: {0}")]
    Append(#[from] AppendError),
    /// The appended records were not committed on all in-sync replicas.
    #[error("its records did not become safe: {0:?}")]
    NotCommitted(ErrorCode),
    /// Another writer appended to the log, so the shard has not seen all records.
    #[error("its log ends at {found}, not at {expected}")]
    UnexpectedOffset {
        /// The offset at which the shard expected its records to be appended.
        expected: Offset,
        /// The offset at which the records were appended.
        found: Offset,
    },
}

/// A loaded shard, with its pending records and waiting clients.
pub(crate) struct ActiveShard<S: Shard> {
    shard: S,
    partition: Arc<Partition>,
    /// The leader epoch in which the shard was loaded. In any other epoch, the log may hold records
    /// that the shard has not seen.
    leader_epoch: LeaderEpoch,
    /// The maximum batch size. `max.message.bytes`
    batch_bytes_max: usize,
    /// The offset of the next record, provided that only this shard appends.
    end_offset: Offset,
    next_request: u64,
    /// Clients that have no answer yet, some of them until a later plan responds.
    waiting: BTreeMap<RequestId, ReplyTo<S::Response>>,
    /// Records that are planned and replayed but not yet appended, and the responses that wait for
    /// them.
    pending: BatchAccumulator,
    pending_replies: Vec<(RequestId, S::Response)>,
    pending_effects: Vec<S::Effect>,
    /// The append that is not yet committed.
    in_flight: Option<InFlightAppend<S>>,
    /// The shard's position in the queue for WAL memory.
    ticket: ReserveTicket,
    metrics: Arc<CoordinatorMetrics>,
    reporter: Reporter<S>,
    effects: EffectSink<S>,
}

struct InFlightAppend<S: Shard> {
    wait: Arc<ProduceWait>,
    batches: usize,
    replies: Vec<(RequestId, S::Response)>,
    effects: Vec<S::Effect>,
}

impl<S: Shard> ActiveShard<S> {
    /// Wraps a shard that has replayed its log up to `end_offset`.
    pub fn new(
        mut shard: S,
        partition: Arc<Partition>,
        leader_epoch: LeaderEpoch,
        batch_bytes_max: usize,
        end_offset: Offset,
        metrics: Arc<CoordinatorMetrics>,
        (reporter, effects): (Reporter<S>, EffectSink<S>),
    ) -> ActiveShard<S> {
        shard.set_batch_bytes_max(batch_bytes_max);
        ActiveShard {
            shard,
            partition,
            leader_epoch,
            batch_bytes_max,
            end_offset,
            next_request: 0,
            waiting: BTreeMap::new(),
            pending: BatchAccumulator::default(),
            pending_replies: Vec::new(),
            pending_effects: Vec::new(),
            in_flight: None,
            ticket: ReserveTicket::default(),
            metrics,
            reporter,
            effects,
        }
    }

    /// Applies a change of `max.message.bytes`.
    pub fn set_batch_bytes_max(&mut self, batch_bytes_max: usize) {
        self.batch_bytes_max = batch_bytes_max;
        self.shard.set_batch_bytes_max(batch_bytes_max);
    }

    /// Returns the shard's state machine.
    pub fn shard(&self) -> &S {
        &self.shard
    }

    /// Returns the time at which the shard's next timer is due.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.shard.next_deadline()
    }

    /// Returns whether the shard accepts more requests before its pending records are committed.
    pub fn has_capacity(&self) -> bool {
        let parked = self.in_flight.as_ref().map_or(0, |in_flight| in_flight.replies.len());
        self.pending.bytes() < PENDING_BYTES_MAX && parked + self.pending_replies.len() < PARKED_MAX
    }

    /// Returns whether any records are pending or in flight.
    pub fn is_busy(&self) -> bool {
        self.in_flight.is_some() || !self.pending.is_empty()
    }

    /// Handles a request. `write_error` is set while the WAL rejects writes; requests that need to
    /// write then fail with it. Requests that exceed the `memory` budget fail too. All others
    /// proceed.
    pub fn handle(
        &mut self,
        request: &S::Request,
        reply: ReplyTo<S::Response>,
        now: Now,
        write_error: Option<ErrorCode>,
        memory: &MemoryBudget,
    ) {
        let id = self.next_id();
        let plan = self.shard.plan(id, request, now, self.position());
        if let Some(code) = self.check_writable(request, &plan, write_error) {
            return reply.respond(Err(code));
        }
        if !S::finishes_work(request) && !memory.admits(plan.growth) {
            self.metrics.memory_refusals.inc();
            // This is the only error code that all clients retry for JoinGroup, SyncGroup and
            // OffsetCommit alike.
            return reply.respond(Err(ErrorCode::CoordinatorNotAvailable));
        }
        self.waiting.insert(id, reply);
        self.apply_plan(plan, now.wall_ms);
    }

    /// Runs the shard's post-load plan. Records that this same process appended may not be
    /// committed yet, so all responses wait until the loaded log is.
    pub fn on_loaded(&mut self, now: Now) {
        assert!(self.in_flight.is_none(), "a shard begins once");
        let wait = ProduceWait::surviving_full_disk(1);
        let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot: 0 };
        self.partition.await_committed(self.leader_epoch, waiter);
        self.in_flight =
            Some(InFlightAppend { wait, batches: 1, replies: Vec::new(), effects: Vec::new() });
        self.apply_plan(self.shard.plan_loaded(now, self.position()), now.wall_ms);
    }

    /// Runs the shard's due timers.
    pub fn advance(&mut self, now: Now) {
        self.apply_plan(self.shard.plan_due(now, self.position()), now.wall_ms);
    }

    /// Drops the shard's state for topics that are not among `topics`.
    pub fn reconcile(&mut self, topics: &Topics, now: Now) {
        self.apply_plan(self.shard.plan_reconcile(topics), now.wall_ms);
    }

    /// Makes one step of progress when the log allows: completes the in-flight append, or appends
    /// the pending records.
    pub fn poll(&mut self, wal: &Wal, context: &mut Context<'_>) -> Poll<Result<(), WriteFailure>> {
        assert!(self.is_busy(), "a shard is polled while it waits for the log");
        if let Some(in_flight) = &self.in_flight {
            ready!(in_flight.wait.poll(context));
            return Poll::Ready(self.complete_append());
        }
        let bytes = self.pending.memory_bytes();
        let reserved = ready!(wal.poll_reserve(&mut self.ticket, bytes, context.waker()));
        Poll::Ready(match reserved {
            Ok(reservation) => self.append(reservation),
            Err(error) => Err(AppendError::Storage(error).into()),
        })
    }

    /// Closes the shard, and fails all pending requests with `code`.
    pub fn close(self, code: ErrorCode) {
        self.waiting.into_values().for_each(|reply| reply.respond(Err(code)));
    }

    /// Returns the position that the next planned record gets.
    fn position(&self) -> CoordinatorPosition {
        let offset = self.end_offset.plus(self.pending.records().cast_signed());
        CoordinatorPosition { coordinator_epoch: self.leader_epoch, offset }
    }

    fn next_id(&mut self) -> RequestId {
        let id = RequestId(self.next_request);
        self.next_request += 1;
        id
    }

    /// Returns the error for a plan that can't be written: the WAL rejects writes, or a record is
    /// too large.
    fn check_writable(
        &self,
        request: &S::Request,
        plan: &Plan<S>,
        refusal: Option<ErrorCode>,
    ) -> Option<ErrorCode> {
        let mut records = plan.events.iter().filter_map(S::logged);
        match refusal {
            Some(code) => records.next().map(|_| code),
            None => {
                let too_large = records.any(|record| !fits(&record, self.batch_bytes_max));
                too_large.then(|| S::too_large(request))
            }
        }
    }

    /// Replays a plan, and parks its responses until all records that it could have seen are
    /// committed.
    fn apply_plan(&mut self, plan: Plan<S>, now_ms: i64) {
        for event in &plan.events {
            if let Some(record) = S::logged(event) {
                self.pending.push(&record, now_ms, self.batch_bytes_max);
            }
            self.shard.replay(event);
        }
        plan.notices.iter().for_each(&*self.reporter);
        if !self.pending.is_empty() {
            self.pending_replies.extend(plan.replies);
            self.pending_effects.extend(plan.effects);
        } else if let Some(in_flight) = &mut self.in_flight {
            in_flight.replies.extend(plan.replies);
            in_flight.effects.extend(plan.effects);
        } else {
            self.release(plan.replies, plan.effects);
        }
    }

    fn append(&mut self, mut reservation: Reservation) -> Result<(), WriteFailure> {
        assert!(self.in_flight.is_none(), "one append after the other");
        self.metrics.records.inc_by(self.pending.records());
        let entries = mem::take(&mut self.pending).into_entries();
        self.metrics.batches.inc_by(entries.len() as u64);
        let replies = mem::take(&mut self.pending_replies);
        let effects = mem::take(&mut self.pending_effects);
        let wait = ProduceWait::surviving_full_disk(entries.len());
        let batches = entries.len();
        for (slot, entry) in entries.into_iter().enumerate() {
            let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot };
            self.append_one(entry, waiter, &mut reservation)?;
        }
        self.in_flight = Some(InFlightAppend { wait, batches, replies, effects });
        Ok(())
    }

    fn append_one(
        &mut self,
        entry: Entry,
        waiter: ProduceWaiter,
        reservation: &mut Reservation,
    ) -> Result<(), WriteFailure> {
        let next = i64::from(entry.batch_header().last_offset_delta) + 1;
        let appended = self.partition.append_from_coordinator(
            self.leader_epoch,
            entry,
            Acks::All,
            Some(waiter),
            reservation,
        )?;
        let (expected, found) = (self.end_offset, appended.base_offset);
        if expected != found {
            return Err(WriteFailure::UnexpectedOffset { expected, found });
        }
        self.end_offset = found.plus(next);
        Ok(())
    }

    /// Completes the in-flight append: sends its responses if it was committed, else returns the
    /// error.
    fn complete_append(&mut self) -> Result<(), WriteFailure> {
        let InFlightAppend { wait, batches, replies, effects } =
            self.in_flight.take().expect("it was polled");
        let mut outcomes = (0..batches).map(|slot| wait.outcome(slot));
        if let Some(code) = outcomes.find(|code| *code != ErrorCode::None) {
            return Err(WriteFailure::NotCommitted(code));
        }
        self.release(replies, effects);
        Ok(())
    }

    fn release(&mut self, replies: Vec<(RequestId, S::Response)>, effects: Vec<S::Effect>) {
        let partition = self.partition.id().partition;
        effects.into_iter().for_each(|effect| (self.effects)(partition, effect));
        for (id, response) in replies {
            if let Some(reply) = self.waiting.remove(&id) {
                reply.respond(Ok(response));
            }
        }
    }
}

impl WriteFailure {
    /// Returns the error code for the pending requests. Clients retry on it.
    pub fn error_code(&self) -> ErrorCode {
        match self {
            WriteFailure::Append(error) => error_codes::coordinator(error),
            WriteFailure::NotCommitted(_) | WriteFailure::UnexpectedOffset { .. } => {
                ErrorCode::NotCoordinator
            }
        }
    }
}
