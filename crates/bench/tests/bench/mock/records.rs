//! What clients produce and fetch, and how it goes wrong.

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
    fetch::{FetchPartitionResponse, FetchRequest, FetchResponse, FetchTopicResponse},
    outgoing::Outgoing,
    produce::{ProducePartitionResponse, ProduceRequest, ProduceResponse, ProduceTopicResponse},
};
use tidelog_types::{BatchHeader, ErrorCode, Offset};

use super::{
    Fault, Mock,
    log::{Log, LogState, lock, placed},
};

/// What a slow fetch takes.
const SLOW: Duration = Duration::from_millis(20);

/// What a batch's producer is told, once the log has reached which offset. `None` where the
/// connection ends instead.
type Told = Option<(Result<i64, ErrorCode>, i64)>;

impl Mock {
    pub(super) fn produce(&self, header: &RequestHeader, body: Bytes) -> Handled {
        let request = ProduceRequest::decode(header.api_version, body).expect("a good request");
        let (topic, partitions) = request.topics().next().expect("a topic");
        let [partition] = partitions else { panic!("one partition") };
        let index = partition.index;
        let (log, records) = (&self.logs[index as usize], partition.records.clone());
        if self.config.fault == Fault::RefusesOne && index == 1 {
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
        let wait = Wait {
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

    /// Appends a batch, or does something else with it.
    fn append(&self, log: &Arc<Log>, batch: &Bytes) -> Told {
        let facts = BatchHeader::decode(batch.first_chunk().expect("a header"));
        let count = i64::from(facts.records_count);
        let mut state = lock(&log.state);
        if self.config.fault != Fault::KnowsNoRetries
            && let Some(base) = state.known(&facts)
        {
            return Some((Ok(base), state.end.min(base + count)));
        }
        state.requests += 1;
        let tenth = state.requests.is_multiple_of(10);
        if let Some(told) = self.err_instead_of_storing(log, &mut state, batch) {
            return told;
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
        if tenth && fault == Fault::AcksElsewhere {
            base += 1;
        }
        state.remember(&facts, base);
        self.sync(log, &mut state);
        let waits_for = if fault == Fault::AcksEarly { 0 } else { state.end };
        Some((Ok(base), waits_for))
    }

    /// Has what was appended published.
    pub(super) fn sync(&self, log: &Arc<Log>, state: &mut LogState) {
        if !std::mem::replace(&mut state.queued, true) {
            let mut queue = lock(&self.queue);
            queue.logs.push(Arc::clone(log));
            if queue.logs.len() == 1 {
                self.thread.get().expect("started").unpark();
            }
        }
    }

    /// `None` where the batch is to be stored after all.
    fn err_instead_of_storing(
        &self,
        log: &Log,
        state: &mut LogState,
        batch: &Bytes,
    ) -> Option<Told> {
        let facts = BatchHeader::decode(batch.first_chunk().expect("a header"));
        let (base, tenth) = (state.end, state.requests.is_multiple_of(10));
        match self.config.fault {
            Fault::Refuses if tenth => Some(Some((Err(ErrorCode::NotEnoughReplicas), 0))),
            Fault::ServesRefused if tenth => {
                state.refused = Some(batch.clone());
                Some(Some((Err(ErrorCode::MessageTooLarge), 0)))
            }
            Fault::TakesNothing => Some(None),
            Fault::HangsUp if state.requests.is_multiple_of(5) => Some(None),
            Fault::Repeats if tenth => {
                Some(Some((Ok(base - i64::from(facts.records_count)), base)))
            }
            Fault::Forgets if tenth => {
                state.remember(&facts, base);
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
        let facts = BatchHeader::decode(batch.first_chunk().expect("a header"));
        state.end = base + i64::from(facts.records_count);
        if facts.is_transactional() {
            state.open.entry(facts.producer_id.0).or_insert(base);
        }
        if self.config.keep {
            state.batches.push(placed(batch, base));
        }
    }

    pub(super) fn fetch(&self, header: &RequestHeader, body: Bytes) -> Outgoing {
        let request = FetchRequest::decode(header.api_version, body).expect("a good request");
        if self.config.fault == Fault::ServesSlowly {
            thread::sleep(SLOW * self.time_scale.load(Ordering::SeqCst));
        }
        let mut left = request.max_bytes as usize;
        let mut topics = Vec::new();
        for (topic, partitions) in request.topics() {
            let mut answers = Vec::new();
            for asked in partitions {
                let log = &self.logs[asked.partition as usize];
                let end = log.durable_end.load(Ordering::SeqCst);
                if self.config.fault == Fault::Deletes {
                    lock(&log.state).delete_before(9);
                }
                let state = lock(&log.state);
                let there = (state.start..=state.end).contains(&asked.fetch_offset.0);
                let stable = state.last_stable_offset(end);
                let is_committed_only =
                    request.read_committed && self.config.fault != Fault::ServesUncommitted;
                let aborted = is_committed_only.then(|| state.aborted_from(asked.fetch_offset.0));
                drop(state);
                let code = if there { ErrorCode::None } else { ErrorCode::OffsetOutOfRange };
                let mut answer = FetchPartitionResponse::failed(asked.partition, code);
                answer.high_watermark = Offset(end);
                answer.last_stable_offset = Offset(stable);
                answer.aborted_transactions = aborted;
                let upper = if is_committed_only { stable } else { end };
                answer.records = self.read(log, asked.fetch_offset.0, upper, &mut left);
                answers.push(answer);
            }
            topics.push(FetchTopicResponse { topic: topic.clone(), partitions: answers });
        }
        let response = FetchResponse { topics, ..FetchResponse::failed(ErrorCode::None) };
        response.encode(header.api_version, header.correlation_id)
    }

    fn read(&self, log: &Log, from: i64, end: i64, left: &mut usize) -> RecordChunks {
        if self.config.fault == Fault::ServesNothing {
            return RecordChunks::Bytes(Vec::new());
        }
        let mut state = lock(&log.state);
        if from == end
            && let Some(refused) = state.refused.take()
        {
            return RecordChunks::Bytes(vec![placed(&refused, from)]);
        }
        let facts = |batch: &Bytes| BatchHeader::decode(batch.first_chunk().expect("a header"));
        let first = state.batches.partition_point(|batch| facts(batch).next_offset().0 <= from);
        let mut batches = Vec::new();
        for (place, batch) in state.batches.iter().enumerate().skip(first) {
            if *left == 0 || facts(batch).next_offset().0 > end {
                break;
            }
            if matches!(self.config.fault, Fault::Skips | Fault::Compacts) && place == 9 {
                continue;
            }
            *left = left.saturating_sub(batch.len());
            batches.push(batch.clone());
            if self.config.fault == Fault::ServesTwice && place == 9 {
                batches.push(batch.clone());
            }
        }
        RecordChunks::Bytes(batches)
    }
}

struct Wait {
    log: Arc<Log>,
    end: i64,
    topic: TopicRef,
    version: i16,
    correlation_id: i32,
    index: i32,
    outcome: Result<i64, ErrorCode>,
}

impl PendingReply for Wait {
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
