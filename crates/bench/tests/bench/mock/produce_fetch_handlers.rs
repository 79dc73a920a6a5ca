//! The mock broker's Produce and Fetch handlers, with their injected faults.

use std::{
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_net::{CloseReason, Handled, PendingReply, Reply};
use tidelog_protocol::{
    RecordChunks, RequestHeader, TopicRef,
    encoded_response::Outgoing,
    fetch::{FetchPartitionResponse, FetchRequest, FetchResponse, FetchTopicResponse},
    produce::{ProducePartitionResponse, ProduceRequest, ProduceResponse, ProduceTopicResponse},
};
use tidelog_types::{BatchHeader, ErrorCode, Offset};

use super::{
    Fault, Mock,
    log::{Log, LogState, lock, with_base_offset},
};

/// The delay of a fetch under `Fault::ServesSlowly`.
const SLOW_FETCH_DELAY: Duration = Duration::from_millis(20);

/// The result for the producer, and the offset that must be durable before it is sent. `None`
/// closes the connection instead.
type AppendOutcome = Option<(Result<i64, ErrorCode>, i64)>;

impl Mock {
    pub(super) fn produce(&self, header: &RequestHeader, body: Bytes) -> Handled {
        let request = ProduceRequest::decode(header.api_version, body).expect("a good request");
        let (topic, partitions) = request.topics().next().expect("a topic");
        let [partition] = partitions else { panic!("one partition") };
        let index = partition.index;
        let (log, records) = (&self.logs[index as usize], partition.records.clone());
        if self.config.fault == Fault::RejectsOnePartition && index == 1 {
            let partition = ProducePartitionResponse::failed(index, ErrorCode::MessageTooLarge);
            let topic = ProduceTopicResponse { topic: topic.clone(), partitions: vec![partition] };
            let response = ProduceResponse { topics: vec![topic], ..ProduceResponse::default() };
            let response = response.encode(header.api_version, header.correlation_id);
            return Handled::Reply(Reply::Ready(response));
        }
        let Some((outcome, end)) = self.append(log, &records.expect("a batch")) else {
            return Handled::Close(CloseReason::Shutdown);
        };
        if request.acks == 0 {
            return Handled::NoReply;
        }
        let wait = PendingProduce {
            log: Arc::clone(log),
            end,
            topic: topic.clone(),
            version: header.api_version,
            correlation_id: header.correlation_id,
            index,
            outcome,
        };
        Handled::Reply(Reply::Pending(Box::new(wait)))
    }

    /// Appends a batch, or applies the configured fault to it.
    fn append(&self, log: &Arc<Log>, batch: &Bytes) -> AppendOutcome {
        let header = BatchHeader::decode(batch.first_chunk().expect("a header"));
        let count = i64::from(header.records_count);
        let mut state = lock(&log.state);
        if self.config.fault != Fault::NoDeduplication
            && let Some(base) = state.duplicate_offset(&header)
        {
            return Some((Ok(base), state.end.min(base + count)));
        }
        state.requests += 1;
        let tenth = state.requests.is_multiple_of(10);
        if let Some(outcome) = self.inject_append_fault(log, &mut state, batch) {
            return outcome;
        }
        let (mut base, fault) = (state.end, self.config.fault);
        self.store(&mut state, batch, base);
        if tenth && fault == Fault::StoresTwice {
            let base = state.end;
            self.store(&mut state, batch, base);
        }
        if tenth && fault == Fault::Swaps {
            state.swap_last();
        }
        if tenth && fault == Fault::AcksWrongOffset {
            base += 1;
        }
        state.remember(&header, base);
        self.sync(log, &mut state);
        let waits_for = if fault == Fault::AcksEarly { 0 } else { state.end };
        Some((Ok(base), waits_for))
    }

    /// Queues the log for the sync thread, which makes its appended batches readable.
    pub(super) fn sync(&self, log: &Arc<Log>, state: &mut LogState) {
        if !std::mem::replace(&mut state.queued, true) {
            let mut queue = lock(&self.queue);
            queue.logs.push(Arc::clone(log));
            if queue.logs.len() == 1 {
                self.thread.get().expect("started").unpark();
            }
        }
    }

    /// Applies faults that replace the append. Returns `None` if the batch should be stored
    /// normally.
    fn inject_append_fault(
        &self,
        log: &Log,
        state: &mut LogState,
        batch: &Bytes,
    ) -> Option<AppendOutcome> {
        let header = BatchHeader::decode(batch.first_chunk().expect("a header"));
        let (base, tenth) = (state.end, state.requests.is_multiple_of(10));
        match self.config.fault {
            Fault::Rejects if tenth => Some(Some((Err(ErrorCode::NotEnoughReplicas), 0))),
            Fault::ServesRejected if tenth => {
                state.rejected = Some(batch.clone());
                Some(Some((Err(ErrorCode::MessageTooLarge), 0)))
            }
            Fault::AcceptsNothing => Some(None),
            Fault::Disconnects if state.requests.is_multiple_of(5) => Some(None),
            Fault::Repeats if tenth => {
                Some(Some((Ok(base - i64::from(header.records_count)), base)))
            }
            Fault::DropsAcked if tenth => {
                state.remember(&header, base);
                Some(Some((Ok(base), base)))
            }
            Fault::LosesTail if state.requests == 50 => {
                state.lose_last(3);
                log.durable_end.store(state.end, Ordering::SeqCst);
                Some(None)
            }
            _ => None,
        }
    }

    pub(super) fn store(&self, state: &mut LogState, batch: &Bytes, base: i64) {
        let header = BatchHeader::decode(batch.first_chunk().expect("a header"));
        state.end = base + i64::from(header.records_count);
        if header.is_transactional() {
            state.open.entry(header.producer_id.0).or_insert(base);
        }
        if self.config.keep {
            state.batches.push(with_base_offset(batch, base));
        }
    }

    pub(super) fn fetch(&self, header: &RequestHeader, body: Bytes) -> Outgoing {
        let request = FetchRequest::decode(header.api_version, body).expect("a good request");
        if self.config.fault == Fault::ServesSlowly {
            thread::sleep(SLOW_FETCH_DELAY * self.time_scale.load(Ordering::SeqCst));
        }
        let mut bytes_left = request.max_bytes as usize;
        let mut topics = Vec::new();
        for (topic, partitions) in request.topics() {
            let mut responses = Vec::new();
            for requested in partitions {
                let log = &self.logs[requested.partition as usize];
                let end = log.durable_end.load(Ordering::SeqCst);
                if self.config.fault == Fault::Deletes {
                    lock(&log.state).delete_before(9);
                }
                let state = lock(&log.state);
                let is_in_range = (state.start..=state.end).contains(&requested.fetch_offset.0);
                let stable = state.last_stable_offset(end);
                let is_committed_only =
                    request.read_committed && self.config.fault != Fault::ServesUncommitted;
                let aborted =
                    is_committed_only.then(|| state.aborted_from(requested.fetch_offset.0));
                drop(state);
                let code = if is_in_range { ErrorCode::None } else { ErrorCode::OffsetOutOfRange };
                let mut partition_response =
                    FetchPartitionResponse::failed(requested.partition, code);
                partition_response.high_watermark = Offset(end);
                partition_response.last_stable_offset = Offset(stable);
                partition_response.aborted_transactions = aborted;
                let upper = if is_committed_only { stable } else { end };
                partition_response.records =
                    self.read(log, requested.fetch_offset.0, upper, &mut bytes_left);
                responses.push(partition_response);
            }
            topics.push(FetchTopicResponse { topic: topic.clone(), partitions: responses });
        }
        let response = FetchResponse { topics, ..FetchResponse::failed(ErrorCode::None) };
        response.encode(header.api_version, header.correlation_id)
    }

    fn read(&self, log: &Log, from: i64, end: i64, bytes_left: &mut usize) -> RecordChunks {
        if self.config.fault == Fault::ServesNothing {
            return RecordChunks::Bytes(Vec::new());
        }
        let mut state = lock(&log.state);
        if from == end
            && let Some(rejected) = state.rejected.take()
        {
            return RecordChunks::Bytes(vec![with_base_offset(&rejected, from)]);
        }
        let header = |batch: &Bytes| BatchHeader::decode(batch.first_chunk().expect("a header"));
        let first = state.batches.partition_point(|batch| header(batch).next_offset().0 <= from);
        let mut batches = Vec::new();
        for (index, batch) in state.batches.iter().enumerate().skip(first) {
            if *bytes_left == 0 || header(batch).next_offset().0 > end {
                break;
            }
            if matches!(self.config.fault, Fault::Skips | Fault::Compacts) && index == 9 {
                continue;
            }
            *bytes_left = bytes_left.saturating_sub(batch.len());
            batches.push(batch.clone());
            if self.config.fault == Fault::ServesTwice && index == 9 {
                batches.push(batch.clone());
            }
        }
        RecordChunks::Bytes(batches)
    }
}

struct PendingProduce {
    log: Arc<Log>,
    end: i64,
    topic: TopicRef,
    version: i16,
    correlation_id: i32,
    index: i32,
    outcome: Result<i64, ErrorCode>,
}

impl PendingReply for PendingProduce {
    fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>> {
        if self.log.durable_end.load(Ordering::SeqCst) < self.end {
            let mut state = lock(&self.log.state);
            if self.log.durable_end.load(Ordering::SeqCst) < self.end {
                state.wakers.push(cx.waker().clone());
                return Poll::Pending;
            }
        }
        let partition = match self.outcome {
            Ok(base) => {
                let mut partition = ProducePartitionResponse::failed(self.index, ErrorCode::None);
                partition.base_offset = Offset(base);
                partition
            }
            Err(code) => ProducePartitionResponse::failed(self.index, code),
        };
        let topic = ProduceTopicResponse { topic: self.topic.clone(), partitions: vec![partition] };
        let response = ProduceResponse { topics: vec![topic], ..ProduceResponse::default() };
        Poll::Ready(Ok(response.encode(self.version, self.correlation_id)))
    }

    fn deadline(&self) -> Option<Instant> {
        None
    }

    fn expire(&mut self) -> Poll<Result<Outgoing, CloseReason>> {
        Poll::Pending
    }
}
