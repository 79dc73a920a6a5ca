//! One pass of a fetch over its partitions: from memory where it can, else from the disk.

use std::{
    future::Future as _,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use tidelog_net::{ReplyBudget, ReplyRoom};
use tidelog_protocol::{
    RecordChunks, TopicRef,
    fetch::{EpochEndOffset, FetchPartition, FetchPartitionResponse},
};
use tidelog_replica::EpochEnd;
use tidelog_types::{Compression, ErrorCode, LeaderEpoch, Offset};
use tidelog_wal::{ColdRead, ColdReply, ReadError, ReadOutcome, ToSend};
use tokio::sync::oneshot;

use super::{Fetch, Limits, Wanted};
use crate::partition::{Partition, View, error_codes};

/// First version whose clients can open zstd (KIP-110).
const ZSTD_FROM: i16 = 10;
/// Room that a first batch, sent whole whatever its size, is expected to need, in bytes.
const FIRST_BATCH_BYTES: u64 = 1 << 20;

/// One pass over the partitions.
pub(super) struct Round {
    /// Holds `bytes`, and what the disk was asked for.
    room: ReplyRoom,
    pub(super) answers: Vec<FetchPartitionResponse>,
    /// What was seen of each partition that could be read, to notice what changes before a wait is
    /// registered.
    pub(super) seen: Vec<Option<(LeaderEpoch, Offset)>>,
    pub(super) bytes: usize,
    /// Something other than records makes the answer worth sending: see [`is_urgent`].
    pub(super) is_urgent: bool,
    cold: Option<Cold>,
}

/// Tells a fetch what the disk gave.
struct ColdReadReply(oneshot::Sender<Result<ToSend, ReadError>>);

/// A partition whose batches the disk is asked for.
struct Cold {
    view: View,
    receiver: oneshot::Receiver<Result<ToSend, ReadError>>,
}

/// What one partition gives at once.
enum Read {
    /// With the leader epoch that it was read in, if it could be read.
    Answer(FetchPartitionResponse, Option<LeaderEpoch>),
    Cold(Cold),
    /// Nothing: it is to be read once the fetch is the next, and there is room.
    Later,
}

impl Fetch {
    /// Reads on from where the round stopped. Pending where the disk is asked, or room is wanting.
    pub(super) fn read(&self, round: &mut Round, context: &mut Context<'_>) -> Poll<()> {
        loop {
            if let Some(cold) = &mut round.cold {
                let Poll::Ready(outcome) = Pin::new(&mut cold.receiver).poll(context) else {
                    return Poll::Pending;
                };
                let view = cold.view;
                round.cold = None;
                self.finish_cold(round, view, outcome.unwrap_or(Err(ReadError::Closed)));
            }
            let Some(wanted) = self.wanted.get(round.answers.len()) else {
                return Poll::Ready(());
            };
            match self.read_partition(round, wanted) {
                Read::Answer(answer, leader_epoch) => {
                    round.is_urgent |= wanted.is_gone;
                    round.take(wanted, answer, leader_epoch);
                }
                Read::Cold(cold) => round.cold = Some(cold),
                Read::Later if self.is_next && !round.room.wait(context.waker()) => {}
                Read::Later => return Poll::Pending,
            }
        }
    }

    fn read_partition(&self, round: &mut Round, wanted: &Wanted) -> Read {
        let request = &wanted.request;
        let failed = |code| Read::failed(request, code);
        let partition = match &wanted.partition {
            Ok(partition) => partition,
            Err(error) => return failed(error.error_code()),
        };
        if self.context.version() < ZSTD_FROM && self.is_stored_in_zstd(partition) {
            return failed(ErrorCode::UnsupportedCompressionType);
        }
        let view = match self.nearby.view(&self.broker, partition, request.current_leader_epoch) {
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
                let answer = answer(&view, request, self.limits, RecordChunks::None);
                let answer = FetchPartitionResponse { diverging_epoch, ..answer };
                return Read::Answer(answer, Some(view.leader_epoch));
            }
            Err(code) => return failed(code),
        }
        // A client that is past the end because its log parted from this one was told where.
        if request.fetch_offset > view.log_end_offset {
            return failed(ErrorCode::OffsetOutOfRange);
        }
        let from = request.fetch_offset;
        if let Some(replica) = self.nearby.preferred(&self.broker, partition, from) {
            let answer = answer(&view, request, self.limits, RecordChunks::None);
            let answer = FetchPartitionResponse { preferred_read_replica: Some(replica), ..answer };
            return Read::Answer(answer, Some(view.leader_epoch));
        }
        self.read_log(round, partition, &view, request)
    }

    /// As with Kafka, a topic's setting tells: what producers compressed where it leaves them the
    /// choice is sent as it is.
    fn is_stored_in_zstd(&self, partition: &Partition) -> bool {
        let topics = self.broker.replicas.topics();
        let topic = topics.find(&TopicRef::Id(partition.id().topic_id));
        topic.is_ok_and(|topic| topic.settings.codec() == Some(Compression::Zstd))
    }

    /// The at-least-one rule (KIP-74): the first batch of a response is sent whole, however large.
    fn read_log(
        &self,
        round: &mut Round,
        partition: &Partition,
        view: &View,
        request: &FetchPartition,
    ) -> Read {
        let upper = self.limits.readable_end(view);
        let is_first = round.bytes == 0;
        let budget = self.limits.max_bytes.saturating_sub(round.bytes);
        let budget = budget.min(usize::try_from(request.partition_max_bytes).unwrap_or(0));
        let nothing = || {
            let answer = answer(view, request, self.limits, RecordChunks::None);
            Read::Answer(answer, Some(view.leader_epoch))
        };
        if request.fetch_offset >= upper || (budget == 0 && !is_first) {
            return nothing();
        }
        let Some(budget) = round.make_room(budget) else {
            // Who holds room does not wait for more, and who may not wait any longer has to ask
            // again: else all could wait for each other.
            let may_wait = self.deadline.or(self.patience).is_some();
            return if is_first && may_wait { Read::Later } else { nothing() };
        };
        match partition.read(request.fetch_offset, upper, budget, is_first) {
            Ok(ReadOutcome::Entries(entries)) => {
                let records = RecordChunks::Entries(entries);
                Read::Answer(answer(view, request, self.limits, records), Some(view.leader_epoch))
            }
            Ok(ReadOutcome::Cold(_)) if !self.is_next => Read::Later,
            Ok(ReadOutcome::Cold(read)) => ask_the_disk(partition, *view, read, request),
            Err(error) => Read::failed(request, error_codes::read(&error)),
        }
    }

    fn finish_cold(&self, round: &mut Round, view: View, outcome: Result<ToSend, ReadError>) {
        let wanted = &self.wanted[round.answers.len()];
        let records = match outcome {
            Ok(ToSend { pieces, file: None }) => RecordChunks::Bytes(pieces),
            Ok(ToSend { pieces, file: Some(file) }) => RecordChunks::File(pieces, file),
            Err(error) => {
                let code = error_codes::read(&error);
                let failed = FetchPartitionResponse::failed(wanted.request.partition, code);
                return round.take(wanted, failed, None);
            }
        };
        let answer = answer(&view, &wanted.request, self.limits, records);
        round.take(wanted, answer, Some(view.leader_epoch));
    }
}

impl Round {
    pub(super) fn new(replies: &Arc<ReplyBudget>, connection_id: u64) -> Round {
        Round {
            room: ReplyRoom::new(replies, connection_id),
            answers: Vec::new(),
            seen: Vec::new(),
            bytes: 0,
            is_urgent: false,
            cold: None,
        }
    }

    /// Room for up to so many bytes more, `None` where there is none. The first batch of a
    /// response is sent whole, so it gets room in any case where there is some.
    fn make_room(&mut self, bytes: usize) -> Option<usize> {
        let wanted = match self.bytes {
            0 => FIRST_BATCH_BYTES.max(bytes as u64),
            _ => bytes as u64,
        };
        let taken = usize::try_from(self.room.take(wanted)?).unwrap_or(usize::MAX);
        Some(bytes.min(taken))
    }

    fn take(
        &mut self,
        wanted: &Wanted,
        answer: FetchPartitionResponse,
        leader_epoch: Option<LeaderEpoch>,
    ) {
        if let Ok(partition) = &wanted.partition
            && answer.error_code == ErrorCode::KafkaStorageError
            && !partition.is_led()
        {
            partition.tell_damage(); // else the leader sends the consumer here again
        }
        self.bytes += answer.records.len();
        self.room.settle(self.bytes as u64);
        self.is_urgent |= is_urgent(answer.error_code)
            || answer.diverging_epoch.is_some()
            || answer.preferred_read_replica.is_some();
        self.seen.push(leader_epoch.map(|epoch| (epoch, answer.high_watermark)));
        self.answers.push(answer);
    }
}

/// Whether a client has to hear of an error at once, for it can do something about it. Of the
/// others it hears when the wait is over: told at once, it would ask again at once, without end. As
/// with Kafka, that is so for partitions that do not exist; and here for those that cannot be read,
/// because there is no other replica to go to.
fn is_urgent(code: ErrorCode) -> bool {
    use ErrorCode::{
        InvalidRequest, KafkaStorageError, None, UnknownTopicId, UnknownTopicOrPartition,
    };
    !matches!(
        code,
        None | UnknownTopicOrPartition | UnknownTopicId | InvalidRequest | KafkaStorageError
    )
}

impl Read {
    fn failed(request: &FetchPartition, code: ErrorCode) -> Read {
        let answer = FetchPartitionResponse::failed(request.partition, code);
        Read::Answer(answer, None)
    }
}

impl ColdReply<ToSend> for ColdReadReply {
    fn is_abandoned(&self) -> bool {
        self.0.is_closed()
    }

    fn done(self: Box<Self>, outcome: Result<ToSend, ReadError>) {
        // The client may have gone while the disk was read.
        let _ = self.0.send(outcome);
    }
}

impl Limits {
    fn readable_end(self, view: &View) -> Offset {
        if self.read_committed { view.last_stable_offset } else { view.high_watermark }
    }
}

/// Where the client's log and this one part, for a client that says what it read last (KIP-595).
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
    let parts = epoch < request.last_fetched_epoch || end_offset < request.fetch_offset;
    Ok(parts.then_some(EpochEndOffset { epoch, end_offset }))
}

fn ask_the_disk(
    partition: &Partition,
    view: View,
    read: ColdRead,
    request: &FetchPartition,
) -> Read {
    let (sender, receiver) = oneshot::channel();
    match partition.log().send_cold(read, Box::new(ColdReadReply(sender))) {
        Ok(()) => Read::Cold(Cold { view, receiver }),
        Err(error) => Read::failed(request, error_codes::read(&error)),
    }
}

fn answer(
    view: &View,
    request: &FetchPartition,
    limits: Limits,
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
