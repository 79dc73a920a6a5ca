//! One read pass of a Fetch request over its partitions, from memory if possible and else from
//! disk.

use std::{
    future::Future as _,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use tidelog_net::{ReplyBudget, ReplyReservation, Transport};
use tidelog_protocol::{
    RecordChunks, TopicRef,
    fetch::{AbortedTransaction, EpochEndOffset, FetchPartition, FetchPartitionResponse},
};
use tidelog_replica::{EpochEnd, StableRange};
use tidelog_types::{Compression, ErrorCode, LeaderEpoch, Offset, transaction_messages};
use tidelog_wal::{ColdRead, ColdReply, ReadError, ReadOutcome, SendableBatches};
use tokio::sync::oneshot;

use super::{Fetch, FetchLimits, FetchTarget};
use crate::partition::{OffsetSnapshot, Partition, error_codes};

/// The first version whose clients can decompress zstd (KIP-110).
const ZSTD_FROM: i16 = 10;
/// The memory to reserve for a response's first batch, which is sent whole whatever its size.
const FIRST_BATCH_BYTES: u64 = 1 << 20;

/// The state of one read pass over the partitions.
pub(super) struct ReadRound {
    /// The reply memory reserved for `bytes` and for any disk read in flight.
    memory: ReplyReservation,
    pub(super) responses: Vec<FetchPartitionResponse>,
    /// The leader epoch and high watermark of each partition that was read. Used to detect changes
    /// between the read and the registration of a watch.
    pub(super) seen: Vec<Option<(LeaderEpoch, Offset)>>,
    pub(super) bytes: usize,
    /// Whether the response must be sent now even with too few records: see [`is_urgent`].
    pub(super) is_urgent: bool,
    cold: Option<PendingDiskRead>,
}

/// Passes the result of a disk read to the waiting fetch.
struct ColdReadReply(oneshot::Sender<Result<SendableBatches, ReadError>>);

/// A partition whose disk read is in flight.
struct PendingDiskRead {
    view: OffsetSnapshot,
    range: StableRange,
    receiver: oneshot::Receiver<Result<SendableBatches, ReadError>>,
}

/// The immediate result of reading one partition.
enum PartitionRead {
    /// The partition's response, with the leader epoch of the read if it succeeded.
    Ready(FetchPartitionResponse, Option<LeaderEpoch>),
    Cold(PendingDiskRead),
    /// The read must wait until this fetch is next on its connection and has reply memory.
    Deferred,
}

impl Fetch {
    /// Continues the round from where it stopped. Returns `Pending` while it waits for the disk or
    /// for reply memory.
    pub(super) fn read(&self, round: &mut ReadRound, context: &mut Context<'_>) -> Poll<()> {
        loop {
            if let Some(cold) = &mut round.cold {
                let Poll::Ready(outcome) = Pin::new(&mut cold.receiver).poll(context) else {
                    return Poll::Pending;
                };
                let cold = round.cold.take().expect("the fetch must have a disk read in flight");
                self.finish_cold(round, &cold, outcome.unwrap_or(Err(ReadError::Closed)));
            }
            let Some(target) = self.targets.get(round.responses.len()) else {
                return Poll::Ready(());
            };
            match self.read_partition(round, target) {
                PartitionRead::Ready(response, leader_epoch) => {
                    round.is_urgent |= target.is_gone;
                    round.add_response(target, response, leader_epoch);
                }
                PartitionRead::Cold(cold) => round.cold = Some(cold),
                PartitionRead::Deferred if self.is_next && !round.memory.wait(context.waker()) => {}
                PartitionRead::Deferred => return Poll::Pending,
            }
        }
    }

    fn read_partition(&self, round: &mut ReadRound, target: &FetchTarget) -> PartitionRead {
        let request = &target.request;
        let failed = |code| PartitionRead::failed(request, code);
        let partition = match &target.partition {
            Ok(partition) => partition,
            Err(error) => return failed(error.error_code()),
        };
        if self.context.version() < ZSTD_FROM && self.is_stored_in_zstd(partition) {
            return failed(ErrorCode::UnsupportedCompressionType);
        }
        let view = match self.nearby.readable_offsets(
            &self.broker,
            partition,
            request.current_leader_epoch,
        ) {
            Ok(view) => view,
            Err(error) => return failed(error.error_code()),
        };
        if request.fetch_offset < view.log_start_offset {
            return failed(ErrorCode::OffsetOutOfRange);
        }
        if partition.is_end_unknown() {
            return failed(error_codes::read(&ReadError::Suspect));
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
        if let Some(replica) = self.nearby.preferred(&self.broker, partition, from) {
            let response = partition_response(&view, request, self.limits, RecordChunks::None);
            let response =
                FetchPartitionResponse { preferred_read_replica: Some(replica), ..response };
            return PartitionRead::Ready(response, Some(view.leader_epoch));
        }
        self.read_log(round, partition, &view, request)
    }

    /// Returns whether the topic's `compression.type` is zstd. As in Kafka, only the setting
    /// counts: with `producer`, batches are sent as they are.
    fn is_stored_in_zstd(&self, partition: &Partition) -> bool {
        let topics = self.broker.replicas.topics();
        let topic = topics.find(&TopicRef::Id(partition.id().topic_id));
        topic.is_ok_and(|topic| topic.settings.codec() == Some(Compression::Zstd))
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
        let upper = range.end_offset;
        let is_first = round.bytes == 0;
        let budget = self.limits.max_bytes.saturating_sub(round.bytes);
        let budget = budget.min(usize::try_from(request.partition_max_bytes).unwrap_or(0));
        let nothing = || {
            let response = partition_response(view, request, self.limits, RecordChunks::None);
            PartitionRead::Ready(response, Some(view.leader_epoch))
        };
        if request.fetch_offset >= upper || (budget == 0 && !is_first) || self.limits.is_throttled {
            return nothing();
        }
        let Some(budget) = round.reserve(budget) else {
            // A fetch that already holds reply memory must not wait for more, or fetches could
            // deadlock. A fetch past its deadline returns nothing, and the client retries.
            let may_wait = self.deadline.or(self.memory_deadline).is_some();
            return if is_first && may_wait { PartitionRead::Deferred } else { nothing() };
        };
        let offsets = request.fetch_offset..upper;
        match partition.log().read_with_aborts(offsets, budget, is_first, &range.abort_files) {
            Ok(ReadOutcome::Entries(entries)) => {
                let end_offset = entries.last().map(|last| last.batch_header().next_offset());
                let records = RecordChunks::Entries(entries);
                let mut response = partition_response(view, request, self.limits, records);
                list_aborts(&mut response, range.aborts.iter(), end_offset.unwrap_or_default());
                PartitionRead::Ready(response, Some(view.leader_epoch))
            }
            Ok(ReadOutcome::Cold(_)) if !self.is_next => PartitionRead::Deferred,
            Ok(ReadOutcome::Cold(read)) => {
                let read = match self.context.connection().info.transport {
                    Transport::Tls { .. } | Transport::Console(_) => read.without_sendfile(),
                    Transport::Plaintext | Transport::Operator => read,
                };
                start_disk_read(partition, *view, range, read, request)
            }
            Err(error) => PartitionRead::failed(request, error_codes::read(&error)),
        }
    }

    fn finish_cold(
        &self,
        round: &mut ReadRound,
        cold: &PendingDiskRead,
        outcome: Result<SendableBatches, ReadError>,
    ) {
        let target = &self.targets[round.responses.len()];
        let SendableBatches { chunks, file, next_offset, aborts } = match outcome {
            Ok(batches) => batches,
            Err(error) => {
                let code = error_codes::read(&error);
                let failed = FetchPartitionResponse::failed(target.request.partition, code);
                return round.add_response(target, failed, None);
            }
        };
        let records = match file {
            Some(file) => RecordChunks::File(chunks, file),
            None => RecordChunks::Bytes(chunks),
        };
        let mut response = partition_response(&cold.view, &target.request, self.limits, records);
        list_aborts(&mut response, aborts.iter().chain(&cold.range.aborts), next_offset);
        round.add_response(target, response, Some(cold.view.leader_epoch));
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
            cold: None,
        }
    }

    /// Adds the records of a round that becomes the response to their topics' counters.
    pub(super) fn count_bytes_by_topic(&self, targets: &[FetchTarget]) {
        for (target, response) in targets.iter().zip(&self.responses) {
            if let Ok(partition) = &target.partition
                && !response.records.is_empty()
            {
                partition.topic_counters().fetched(response.records.len() as u64);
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
        self.memory.resize(self.bytes as u64);
        self.is_urgent |= is_urgent(response.error_code)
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

fn start_disk_read(
    partition: &Partition,
    view: OffsetSnapshot,
    range: StableRange,
    read: ColdRead,
    request: &FetchPartition,
) -> PartitionRead {
    let (sender, receiver) = oneshot::channel();
    match partition.log().send_cold(read, Box::new(ColdReadReply(sender))) {
        Ok(()) => PartitionRead::Cold(PendingDiskRead { view, range, receiver }),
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
