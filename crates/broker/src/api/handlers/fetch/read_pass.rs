//! One read pass of a Fetch request over its partitions, from memory if possible and else from
//! disk. A pass never waits for the remote store: it starts the loads, and takes what is ready.
//!
//! While a disk read is in flight, the pass continues with the partitions whose records are sure to
//! fit into the response. So disk reads overlap, and the response still fills in partition order.

use std::{
    collections::VecDeque,
    future::Future as _,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use futures_util::future::{MaybeDone, maybe_done};
use tidelog_net::{ReplyBudget, ReplyReservation, SMALL_REPLY_BYTES_MAX, Transport};
use tidelog_protocol::{
    RecordChunks,
    fetch::{AbortedTransaction, EpochEndOffset, FetchPartition, FetchPartitionResponse},
};
use tidelog_replica::{EpochEnd, StableRange};
use tidelog_types::{Entry, ErrorCode, LeaderEpoch, Offset, transaction_messages};
use tidelog_wal::{ColdRead, ColdReply, ReadError, ReadOutcome, SendableBatches};
use tokio::sync::oneshot;

use super::{Fetch, FetchLimits, FetchTarget};
use crate::{
    partition::{OffsetSnapshot, Partition, error_codes},
    remote_store::{LoadWait, RemoteRead},
};

/// The memory to reserve for a response's first batch, which is sent whole whatever its size.
const FIRST_BATCH_BYTES: u64 = 1 << 20;
/// The reply memory for reads in flight at which a fetch starts no further read.
const QUEUED_BYTES_MAX: usize = 8 << 20;
const UNKNOWN_OFFSET: Offset = Offset(-1);

/// The state of one read pass over the partitions.
pub(super) struct ReadRound {
    /// The reply memory reserved for `bytes` and `queued_bytes`.
    memory: ReplyReservation,
    pub(super) responses: Vec<FetchPartitionResponse>,
    /// The leader epoch and high watermark of each partition that was read. Used to detect changes
    /// between the read and the registration of a watch.
    pub(super) seen: Vec<Option<(LeaderEpoch, Offset)>>,
    pub(super) bytes: usize,
    /// Whether the response must be sent now even with too few records: see [`is_urgent`].
    pub(super) is_urgent: bool,
    /// Whether a partition has readable records that the response leaves out, for whatever limit.
    pub(super) has_more: bool,
    /// The reads of the partitions after `responses`. The first is a disk read in flight.
    queued: VecDeque<PartitionRead>,
    /// The most bytes that the queued reads add to the response.
    queued_bytes: usize,
    /// Whether a disk read found that its first batch didn't fit into the rest of the response.
    /// Further disk reads would most likely find the same.
    is_full: bool,
    /// Set if a partition was read from the remote store.
    pub(super) remote_loads: Option<LoadWait>,
    unconfirmed_ends: Vec<UnconfirmedEnd>,
}

/// A partition whose high watermark may hide records that an earlier leader has committed.
struct UnconfirmedEnd {
    response_index: usize,
    /// The end of those records.
    offset: Offset,
    /// Whether the consumer is below that offset.
    is_ahead_of_consumer: bool,
    /// Whether the consumer can read nothing at its offset.
    is_blocking: bool,
}

/// Passes the result of a disk read to the waiting fetch.
struct ColdReadReply(oneshot::Sender<Result<SendableBatches, ReadError>>);

/// A partition whose disk read is in flight.
struct PendingDiskRead {
    view: OffsetSnapshot,
    range: StableRange,
    max_bytes: usize,
    /// Whether the space left in the response is less than the client's limit for the partition.
    is_limited: bool,
    receiver: MaybeDone<oneshot::Receiver<Result<SendableBatches, ReadError>>>,
}

/// The immediate result of reading one partition.
enum PartitionRead {
    /// The partition's response, with the leader epoch of the read if it succeeded.
    Ready(FetchPartitionResponse, Option<LeaderEpoch>),
    Cold(PendingDiskRead),
    /// The read must wait for the queued reads, or until this fetch is next on its connection and
    /// has reply memory.
    Deferred,
}

/// What a partition may add to the response.
enum ReadBudget {
    Bytes(usize),
    Spent,
    /// The response would have space, but no reply memory is free.
    NoMemory,
    /// See [`PartitionRead::Deferred`].
    Deferred,
}

/// A read of one partition's log.
struct LogRead<'a> {
    partition: &'a Partition,
    view: &'a OffsetSnapshot,
    request: &'a FetchPartition,
    range: StableRange,
    budget: usize,
    /// Whether the budget is less than the client's limit for the partition.
    is_limited: bool,
    /// Whether a partial read must wait, because it may get more space or memory later.
    must_be_complete: bool,
}

impl Fetch {
    /// Continues the round from where it stopped. Returns `Pending` while it waits for the disk or
    /// for reply memory.
    pub(super) fn read(&self, round: &mut ReadRound, context: &mut Context<'_>) -> Poll<()> {
        ready!(self.finish_queued(round, context));
        while round.responses.len() < self.targets.len() {
            let target = self.targets.get(round.responses.len() + round.queued.len());
            match target.map(|target| (target, self.read_partition(round, target))) {
                Some((target, PartitionRead::Ready(response, epoch)))
                    if round.queued.is_empty() =>
                {
                    round.add_response(target, response, epoch);
                }
                Some((_, PartitionRead::Deferred)) if round.queued.is_empty() => {
                    if !self.is_next || round.memory.wait(context.waker()) {
                        return Poll::Pending;
                    }
                }
                Some((_, PartitionRead::Deferred)) | None => {
                    ready!(self.finish_queued(round, context));
                }
                Some((_, read)) => round.enqueue(read),
            }
        }
        Poll::Ready(())
    }

    /// Adds the results of all queued reads to the response, in order.
    fn finish_queued(&self, round: &mut ReadRound, context: &mut Context<'_>) -> Poll<()> {
        // Reads end roughly in order. Waiting for the last one first saves a wake-up for each.
        if let Some(last) = round.queued.iter_mut().rev().find_map(PartitionRead::as_cold) {
            ready!(Pin::new(&mut last.receiver).poll(context));
        }
        while let Some(read) = round.queued.front_mut() {
            let (target, max_bytes) = (&self.targets[round.responses.len()], read.max_bytes());
            if let PartitionRead::Cold(cold) = read {
                ready!(Pin::new(&mut cold.receiver).poll(context));
                let outcome = Pin::new(&mut cold.receiver).take_output().and_then(Result::ok);
                let outcome = outcome.unwrap_or(Err(ReadError::Closed));
                let is_empty = |it: &SendableBatches| it.next_offset == target.request.fetch_offset;
                round.is_full |= cold.is_limited && outcome.as_ref().is_ok_and(is_empty);
                let readable_end = self.limits.readable_end(&cold.view);
                round.has_more |= outcome.as_ref().is_ok_and(|it| it.next_offset < readable_end);
                let partition = target.partition.as_ref().expect("a read must have a partition");
                *read = self.finish_cold(partition, &target.request, cold, outcome);
            }
            round.queued_bytes -= max_bytes;
            if let Some(PartitionRead::Ready(response, epoch)) = round.queued.pop_front() {
                round.add_response(target, response, epoch);
            }
        }
        Poll::Ready(())
    }

    fn read_partition(&self, round: &mut ReadRound, target: &FetchTarget) -> PartitionRead {
        let request = &target.request;
        let failed = |code| PartitionRead::failed(request, code);
        let partition = match &target.partition {
            Ok(partition) => partition,
            Err(error) => return failed(error.error_code()),
        };
        let view = match self.nearby.readable_offsets(
            &self.broker,
            partition,
            request.current_leader_epoch,
        ) {
            Ok(view) => view,
            Err(error) => return failed(error.error_code()),
        };
        if request.fetch_offset < view.local_start_offset
            && self.defers_to_leader(partition, request)
        {
            return failed(ErrorCode::NotLeaderOrFollower);
        }
        if request.fetch_offset < view.log_start_offset {
            return failed(ErrorCode::OffsetOutOfRange);
        }
        if partition.is_end_unknown() {
            return failed(error_codes::read(&ReadError::Suspect));
        }
        // A consumer that has moved early must wait for the copy, and not reset its offset.
        if request.fetch_offset > view.log_end_offset && partition.is_mirrored() {
            self.broker.note_fetch_beyond_copy(partition.id().topic_id, request.fetch_offset);
            return failed(ErrorCode::OffsetNotAvailable);
        }
        match diverging(partition, request) {
            Ok(None) => {}
            Ok(Some(end)) => {
                let diverging_epoch = Some(end);
                let response = partition_response(&view, request, self.limits, RecordChunks::None);
                let response = FetchPartitionResponse { diverging_epoch, ..response };
                return PartitionRead::Ready(response, Some(view.leader_epoch));
            }
            Err(code) => return failed(code),
        }
        // Checked after divergence, so that a client with a diverged log gets the diverging epoch
        // instead.
        if request.fetch_offset > view.log_end_offset {
            return failed(ErrorCode::OffsetOutOfRange);
        }
        let from = request.fetch_offset;
        if let Some(offset) = self.unconfirmed_end(partition, &view) {
            let response_index = round.responses.len() + round.queued.len();
            let is_ahead_of_consumer = from < offset;
            let is_blocking = is_ahead_of_consumer && from >= self.limits.readable_end(&view);
            // A deferred read has left an entry.
            round.unconfirmed_ends.pop_if(|end| end.response_index == response_index);
            let end = UnconfirmedEnd { response_index, offset, is_ahead_of_consumer, is_blocking };
            round.unconfirmed_ends.push(end);
            if is_blocking {
                return self.no_records(&view, request);
            }
        }
        if let Some(replica) = self.nearby.preferred(&self.broker, partition, from) {
            let response = partition_response(&view, request, self.limits, RecordChunks::None);
            let response =
                FetchPartitionResponse { preferred_read_replica: Some(replica), ..response };
            return PartitionRead::Ready(response, Some(view.leader_epoch));
        }
        self.read_log(round, partition, &view, request)
    }

    /// Returns the offset up to which an earlier leader may have committed records, if that is
    /// above the high watermark.
    fn unconfirmed_end(&self, partition: &Partition, view: &OffsetSnapshot) -> Option<Offset> {
        if view.is_high_watermark_current || self.nearby.is_debugging() {
            return None;
        }
        Some(partition.inherited_end_offset()).filter(|end| *end > view.high_watermark)
    }

    /// Returns whether the offset may be in a remote log that only the leader knows of yet.
    fn defers_to_leader(&self, partition: &Partition, request: &FetchPartition) -> bool {
        self.broker.remote.is_some() && partition.defers_to_leader(request.fetch_offset)
    }

    /// Reads a partition's records. A response's first batch is sent whole, however large (KIP-74).
    fn read_log(
        &self,
        round: &mut ReadRound,
        partition: &Partition,
        view: &OffsetSnapshot,
        request: &FetchPartition,
    ) -> PartitionRead {
        let range = match self.limits.readable_range(partition, view, request.fetch_offset) {
            Ok(range) => range,
            Err(code) => return PartitionRead::failed(request, code),
        };
        if request.fetch_offset >= range.end_offset || self.limits.is_throttled {
            return self.no_records(view, request);
        }
        let partition_max_bytes = usize::try_from(request.partition_max_bytes).unwrap_or(0);
        let budget = match self.reserve_budget(round, partition_max_bytes) {
            ReadBudget::Bytes(budget) => budget,
            ReadBudget::Spent => return self.leave_out(round, view, request),
            ReadBudget::NoMemory => {
                let budget = self.limits.max_bytes.min(SMALL_REPLY_BYTES_MAX);
                let budget = budget.saturating_sub(round.bytes).min(partition_max_bytes);
                let (is_limited, must_be_complete) = (true, true);
                let read = LogRead {
                    partition,
                    view,
                    request,
                    range,
                    budget,
                    is_limited,
                    must_be_complete,
                };
                return self.read_without_memory(round, &read);
            }
            ReadBudget::Deferred => return PartitionRead::Deferred,
        };
        let is_limited = budget < partition_max_bytes;
        let must_be_complete = is_limited && !round.queued.is_empty();
        let read =
            LogRead { partition, view, request, range, budget, is_limited, must_be_complete };
        match request.fetch_offset < view.local_start_offset {
            true => self.read_remote(round, &read),
            false => self.read_local(round, read),
        }
    }

    fn reserve_budget(&self, round: &mut ReadRound, partition_max_bytes: usize) -> ReadBudget {
        let is_first = round.bytes == 0;
        let is_overlapping = !round.queued.is_empty();
        let budget = self.limits.max_bytes.saturating_sub(round.bytes + round.queued_bytes);
        let budget = budget.min(partition_max_bytes);
        // The size of the response's first batch is unknown until it has been read.
        if is_overlapping && (is_first || budget == 0 || round.queued_bytes >= QUEUED_BYTES_MAX) {
            return ReadBudget::Deferred;
        }
        if budget == 0 && !is_first {
            return ReadBudget::Spent;
        }
        match round.reserve(budget) {
            Some(budget) => ReadBudget::Bytes(budget),
            None if is_overlapping => ReadBudget::Deferred,
            None => ReadBudget::NoMemory,
        }
    }

    /// Serves a consumer that keeps up from the reserve for small responses: all its new records
    /// must be cached and fit. A consumer with a backlog would only fill the reserve.
    fn read_without_memory(&self, round: &mut ReadRound, read: &LogRead<'_>) -> PartitionRead {
        let LogRead { partition, view, request, range, budget, .. } = read;
        let offsets = request.fetch_offset..range.end_offset;
        if *budget > 0
            && let Ok(ReadOutcome::Entries(entries)) =
                partition.log().read_with_aborts(offsets, *budget, false, &range.abort_files)
            && let small @ PartitionRead::Ready(..) =
                self.deliver(round, read, entries, &range.aborts)
            && round.memory.reserve_small(small.max_bytes() as u64)
        {
            return small;
        }
        // A fetch that already holds reply memory must not wait for more, or fetches could
        // deadlock. A fetch past its deadline returns nothing, and the client retries.
        if round.bytes == 0 {
            if self.deadline.or(self.memory_deadline).is_some() {
                return PartitionRead::Deferred;
            }
            self.broker.metrics.no_response_memory.record();
        }
        self.leave_out(round, view, request)
    }

    fn read_remote(&self, round: &mut ReadRound, read: &LogRead<'_>) -> PartitionRead {
        let from = read.request.fetch_offset;
        let is_first = round.bytes == 0;
        match read.partition.try_read_remote(from, round.remote_loads.get_or_insert_default()) {
            Some(RemoteRead::Ready(Ok(block))) => {
                let aborts: Vec<_> = block.aborts_from(from).collect();
                let entries = block.read(from..read.range.end_offset, read.budget, is_first);
                self.deliver(round, read, entries, &aborts)
            }
            Some(RemoteRead::Loading) => self.no_records(read.view, read.request),
            // Never OFFSET_OUT_OF_RANGE, which would reset the consumer.
            Some(RemoteRead::Ready(Err(_))) | None => {
                PartitionRead::failed(read.request, ErrorCode::KafkaStorageError)
            }
        }
    }

    fn read_local(&self, round: &mut ReadRound, read: LogRead<'_>) -> PartitionRead {
        let LogRead { partition, view, request, budget, .. } = read;
        let log = partition.log();
        let is_first = round.bytes == 0;
        let offsets = request.fetch_offset..read.range.end_offset;
        let cold = match log.read_with_aborts(offsets, budget, is_first, &read.range.abort_files) {
            Ok(ReadOutcome::Entries(entries)) => {
                return self.deliver(round, &read, entries, &read.range.aborts);
            }
            Ok(ReadOutcome::Cold(_)) if !self.is_next => return PartitionRead::Deferred,
            Ok(ReadOutcome::Cold(cold)) => cold,
            Err(error) => return self.unreadable(partition, view, request, &error),
        };
        if round.is_full && !is_first {
            return self.leave_out(round, view, request);
        }
        if (read.must_be_complete && cold.max_bytes() == budget)
            || (!round.queued.is_empty() && log.is_reader_saturated())
        {
            return PartitionRead::Deferred;
        }
        let cold = match self.context.connection().info.transport {
            Transport::Tls { .. } | Transport::Console(_) => cold.without_sendfile(),
            Transport::Plaintext | Transport::Operator => cold,
        };
        start_disk_read(read, cold)
    }

    /// Responds with batches that were in memory.
    fn deliver(
        &self,
        round: &mut ReadRound,
        read: &LogRead<'_>,
        entries: Vec<Entry>,
        aborts: &[transaction_messages::AbortedTransaction],
    ) -> PartitionRead {
        let LogRead { view, request, .. } = *read;
        let end_offset = entries.last().map(|last| last.batch_header().next_offset());
        if read.must_be_complete && end_offset != Some(read.range.end_offset) {
            return PartitionRead::Deferred;
        }
        round.has_more |= end_offset.is_none_or(|end| end < self.limits.readable_end(view));
        let records = RecordChunks::Entries(entries);
        let mut response = partition_response(view, request, self.limits, records);
        list_aborts(&mut response, aborts.iter(), end_offset.unwrap_or_default());
        PartitionRead::Ready(response, Some(view.leader_epoch))
    }

    /// Responds without the records of a partition for which the response has no space.
    fn leave_out(
        &self,
        round: &mut ReadRound,
        view: &OffsetSnapshot,
        request: &FetchPartition,
    ) -> PartitionRead {
        round.has_more = true;
        self.no_records(view, request)
    }

    fn no_records(&self, view: &OffsetSnapshot, request: &FetchPartition) -> PartitionRead {
        let response = partition_response(view, request, self.limits, RecordChunks::None);
        PartitionRead::Ready(response, Some(view.leader_epoch))
    }

    /// Returns the result of a failed local read. In a tiered partition, records that were deleted
    /// meanwhile may be in the remote log, where the next round looks for them.
    fn unreadable(
        &self,
        partition: &Partition,
        view: &OffsetSnapshot,
        request: &FetchPartition,
        error: &ReadError,
    ) -> PartitionRead {
        let may_be_remote =
            view.remote_end_offset.is_some() || self.defers_to_leader(partition, request);
        if may_be_remote && matches!(error, ReadError::OffsetOutOfRange { .. }) {
            return self.no_records(view, request);
        }
        PartitionRead::failed(request, error_codes::read(error))
    }

    fn finish_cold(
        &self,
        partition: &Partition,
        request: &FetchPartition,
        cold: &PendingDiskRead,
        outcome: Result<SendableBatches, ReadError>,
    ) -> PartitionRead {
        let SendableBatches { chunks, file, next_offset, aborts } = match outcome {
            Ok(batches) => batches,
            Err(error) => return self.unreadable(partition, &cold.view, request, &error),
        };
        let records = match file {
            Some(file) => RecordChunks::File(chunks, file),
            None => RecordChunks::Bytes(chunks),
        };
        let mut response = partition_response(&cold.view, request, self.limits, records);
        list_aborts(&mut response, aborts.iter().chain(&cold.range.aborts), next_offset);
        PartitionRead::Ready(response, Some(cold.view.leader_epoch))
    }
}

impl ReadRound {
    pub(super) fn new(
        replies: &Arc<ReplyBudget>,
        connection_id: u64,
        partitions: usize,
    ) -> ReadRound {
        ReadRound {
            memory: ReplyReservation::new(replies, connection_id),
            responses: Vec::with_capacity(partitions),
            seen: Vec::with_capacity(partitions),
            bytes: 0,
            is_urgent: false,
            has_more: false,
            queued: VecDeque::new(),
            queued_bytes: 0,
            is_full: false,
            remote_loads: None,
            unconfirmed_ends: Vec::new(),
        }
    }

    /// Keeps consumers from taking an old high watermark for the end of a partition.
    ///
    /// They get the end of the inherited records instead. One that can read nothing gets an error
    /// on which all clients retry, but only after the whole wait: if other partitions end the wait
    /// sooner, an error would make the client back off in every election.
    pub(super) fn withhold_unconfirmed_ends(&mut self, has_waited: bool, read_committed: bool) {
        for end in self.unconfirmed_ends.drain(..) {
            let response = &mut self.responses[end.response_index];
            if end.is_blocking && has_waited {
                let code = ErrorCode::NotLeaderOrFollower;
                *response = FetchPartitionResponse::failed(response.partition, code);
            }
            if response.error_code != ErrorCode::None {
                continue;
            }
            response.high_watermark = response.high_watermark.max(end.offset);
            // The other consumers may use it to tell which of their records are committed.
            if read_committed {
                response.last_stable_offset = response.last_stable_offset.max(end.offset);
            }
            // Mirrors and `tidelog consume` would otherwise take the offsets for compacted ones.
            if end.is_ahead_of_consumer && response.records.is_empty() {
                response.log_start_offset = UNKNOWN_OFFSET;
            }
        }
    }

    /// Adds the reads of a round that becomes the response to their topics' counters.
    pub(super) fn count_by_topic(&self, targets: &[FetchTarget]) {
        for (target, response) in targets.iter().zip(&self.responses) {
            let Ok(partition) = &target.partition else { continue };
            partition.count_fetch_request();
            if !response.records.is_empty() {
                partition.count_fetched(response.records.len() as u64);
            }
        }
    }

    /// Reserves reply memory for up to `bytes` more bytes. Returns `None` if none is free. A
    /// response's first batch is sent whole, so any free memory is enough for it.
    fn reserve(&mut self, bytes: usize) -> Option<usize> {
        let wanted = match self.bytes {
            0 => FIRST_BATCH_BYTES.max(bytes as u64),
            _ => bytes as u64,
        };
        let taken = usize::try_from(self.memory.reserve(wanted)?).unwrap_or(usize::MAX);
        Some(bytes.min(taken))
    }

    fn enqueue(&mut self, read: PartitionRead) {
        self.queued_bytes += read.max_bytes();
        self.queued.push_back(read);
        // The first read keeps its whole reservation, because its batch may exceed the limit.
        if self.bytes > 0 {
            self.memory.resize((self.bytes + self.queued_bytes) as u64);
        }
    }

    fn add_response(
        &mut self,
        target: &FetchTarget,
        response: FetchPartitionResponse,
        leader_epoch: Option<LeaderEpoch>,
    ) {
        if let Ok(partition) = &target.partition
            && response.error_code == ErrorCode::KafkaStorageError
            && !partition.is_leader()
        {
            partition.report_damage(); // or the leader keeps redirecting the consumer here
        }
        self.bytes += response.records.len();
        self.memory.resize((self.bytes + self.queued_bytes) as u64);
        self.is_urgent |= target.is_gone
            || is_urgent(response.error_code)
            || response.diverging_epoch.is_some()
            || response.preferred_read_replica.is_some();
        self.seen.push(leader_epoch.map(|epoch| (epoch, response.high_watermark)));
        self.responses.push(response);
    }
}

/// Returns whether an error must be reported immediately, because the client can act on it. Other
/// errors are reported when the wait ends, or the client would retry in a tight loop. As in Kafka,
/// that applies to unknown and forbidden partitions. Here it also applies to unreadable ones,
/// because there is no other replica to go to.
fn is_urgent(code: ErrorCode) -> bool {
    use ErrorCode::{
        InvalidRequest, KafkaStorageError, None, TopicAuthorizationFailed, UnknownTopicId,
        UnknownTopicOrPartition,
    };
    !matches!(
        code,
        None | UnknownTopicOrPartition
            | UnknownTopicId
            | TopicAuthorizationFailed
            | InvalidRequest
            | KafkaStorageError
    )
}

impl PartitionRead {
    /// Returns the most bytes that the read adds to a response that has records already.
    fn max_bytes(&self) -> usize {
        match self {
            PartitionRead::Ready(response, _) => response.records.len(),
            PartitionRead::Cold(cold) => cold.max_bytes,
            PartitionRead::Deferred => 0,
        }
    }

    fn as_cold(&mut self) -> Option<&mut PendingDiskRead> {
        match self {
            PartitionRead::Cold(cold) => Some(cold),
            PartitionRead::Ready(..) | PartitionRead::Deferred => None,
        }
    }

    fn failed(request: &FetchPartition, code: ErrorCode) -> PartitionRead {
        let response = FetchPartitionResponse::failed(request.partition, code);
        PartitionRead::Ready(response, None)
    }
}

impl ColdReply<SendableBatches> for ColdReadReply {
    fn is_abandoned(&self) -> bool {
        self.0.is_closed()
    }

    fn done(self: Box<Self>, outcome: Result<SendableBatches, ReadError>) {
        // The client may have disconnected during the disk read.
        let _ = self.0.send(outcome);
    }
}

impl FetchLimits {
    /// Returns the end of the records that the client may see. One fetch may have to stop earlier.
    fn readable_end(self, view: &OffsetSnapshot) -> Offset {
        if self.read_committed { view.last_stable_offset } else { view.high_watermark }
    }

    /// Returns how far the fetch may read, and which transactions its client must skip.
    fn readable_range(
        self,
        partition: &Partition,
        view: &OffsetSnapshot,
        from: Offset,
    ) -> Result<StableRange, ErrorCode> {
        if self.read_committed {
            partition.stable_range(from, view.last_stable_offset).map_err(|it| it.error_code())
        } else {
            Ok(StableRange { end_offset: view.high_watermark, ..StableRange::default() })
        }
    }
}

/// Returns where the client's log diverges from this one, if the request has a last fetched epoch
/// (KIP-595).
fn diverging(
    partition: &Partition,
    request: &FetchPartition,
) -> Result<Option<EpochEndOffset>, ErrorCode> {
    if request.last_fetched_epoch.0 < 0 {
        return Ok(None);
    }
    let end = partition.epoch_end(request.last_fetched_epoch);
    if end == EpochEnd::UNDEFINED {
        return Err(ErrorCode::OffsetOutOfRange);
    }
    let EpochEnd { leader_epoch: epoch, end_offset } = end;
    let diverges = epoch < request.last_fetched_epoch || end_offset < request.fetch_offset;
    Ok(diverges.then_some(EpochEndOffset { epoch, end_offset }))
}

fn start_disk_read(read: LogRead<'_>, cold: ColdRead) -> PartitionRead {
    let LogRead { partition, view, request, range, is_limited, .. } = read;
    let (sender, receiver) = oneshot::channel();
    let receiver = maybe_done(receiver);
    let pending =
        PendingDiskRead { view: *view, range, max_bytes: cold.max_bytes(), is_limited, receiver };
    match partition.log().send_cold(cold, Box::new(ColdReadReply(sender))) {
        Ok(()) => PartitionRead::Cold(pending),
        Err(error) => PartitionRead::failed(request, error_codes::read(&error)),
    }
}

/// Adds the aborts that overlap the response's records, which end at `end_offset`.
fn list_aborts<'a>(
    response: &mut FetchPartitionResponse,
    aborts: impl Iterator<Item = &'a transaction_messages::AbortedTransaction>,
    end_offset: Offset,
) {
    let Some(listed) = &mut response.aborted_transactions else { return };
    let overlapping = aborts.filter(|abort| abort.first_offset < end_offset);
    listed.extend(overlapping.map(|abort| AbortedTransaction {
        producer_id: abort.producer_id,
        first_offset: abort.first_offset,
    }));
    // Some clients rely on this order.
    listed.sort_unstable_by_key(|abort| abort.first_offset);
}

fn partition_response(
    view: &OffsetSnapshot,
    request: &FetchPartition,
    limits: FetchLimits,
    records: RecordChunks,
) -> FetchPartitionResponse {
    FetchPartitionResponse {
        high_watermark: view.high_watermark,
        last_stable_offset: view.last_stable_offset,
        log_start_offset: view.log_start_offset,
        aborted_transactions: limits.read_committed.then(Vec::new),
        records,
        ..FetchPartitionResponse::failed(request.partition, ErrorCode::None)
    }
}
