//! The mock broker's Produce and Fetch handlers, with their injected faults.

use std::{
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_base::lock;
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
    log::{Log, LogState, with_base_offset},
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
        let mut pending = Vec::new();
        for partition in partitions {
            let (index, batch) = (partition.index, partition.records.as_ref().expect("a batch"));
            let log = Arc::clone(&self.logs[index as usize]);
            let appended = match self.config.fault {
                Fault::RejectsOnePartition if index == 1 => {
                    Some((Err(ErrorCode::MessageTooLarge), 0))
                }
                _ => self.append(&log, batch),
            };
            let Some((outcome, end)) = appended else {
                return Handled::Close(CloseReason::Shutdown);
            };
            pending.push(PendingPartition { log, end, index, outcome });
        }
        if request.acks == 0 {
            return Handled::NoReply;
        }
        let wait = PendingProduce {
            topic: topic.clone(),
            version: header.api_version,
            correlation_id: header.correlation_id,
            partitions: pending,
        };
        Handled::Reply(Reply::Pending(Box::new(wait)))
    }

    /// Appends a batch, or applies the configured fault to it.
    fn append(&self, log: &Arc<Log>, batch: &Bytes) -> AppendOutcome {
        let header = BatchHeader::decode(batch.first_chunk().expect("a header"));
        let count = i64::from(header.records_count);
        let mut state = lock(&log.state);
        if state.epochs.get(&header.producer_id.0) > Some(&header.producer_epoch.0) {
            return Some((Err(ErrorCode::InvalidProducerEpoch), 0));
        }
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

        state.batches.push(with_base_offset(batch, base));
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
            if self.config.fault == Fault::ServesTwice && index % 10 == 9 {
                batches.push(batch.clone());
            }
        }
        RecordChunks::Bytes(batches)
    }
}

struct PendingProduce {
    topic: TopicRef,
    version: i16,
    correlation_id: i32,
    partitions: Vec<PendingPartition>,
}

struct PendingPartition {
    log: Arc<Log>,
    end: i64,
    index: i32,
    outcome: Result<i64, ErrorCode>,
}

impl PendingReply for PendingProduce {
    fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>> {
        let mut partitions = Vec::new();
        for &PendingPartition { ref log, end, index, outcome } in &self.partitions {
            if log.durable_end.load(Ordering::SeqCst) < end {
                let mut state = lock(&log.state);
                if log.durable_end.load(Ordering::SeqCst) < end {
                    state.wakers.push(cx.waker().clone());
                    return Poll::Pending;
                }
            }
            partitions.push(match outcome {
                Ok(base) => {
                    let mut partition = ProducePartitionResponse::failed(index, ErrorCode::None);
                    partition.base_offset = Offset(base);
                    partition
                }
                Err(code) => ProducePartitionResponse::failed(index, code),
            });
        }
        let topic = ProduceTopicResponse { topic: self.topic.clone(), partitions };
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
