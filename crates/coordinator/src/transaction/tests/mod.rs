//! Tests of the transaction shard, and the harness that stands in for its runtime.

mod end_txn;
mod epoch_exhaustion;
mod eviction;
mod held_requests;
mod init_and_add;
mod queries;
mod randomized_invariants;
mod records;
mod timeouts_and_failover;
mod unclean_elections;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tidelog_types::ErrorCode::{
    self, ConcurrentTransactions, InvalidProducerIdMapping, InvalidTxnState, ProducerFenced,
};
use tidelog_types::transaction_messages::TransactionResult::{self, Abort, Commit};
use tidelog_types::transaction_messages::TransactionVersion::{self, V1, V2};
use tidelog_types::transaction_messages::{CoordinatorPosition, ProducerIdAndEpoch};
use tidelog_types::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, TopicId};

use super::request::TransactionState::{
    self, CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareAbort, PrepareCommit,
};
use super::request::{
    AddPartitions, EndTxn, InitProducerId, TopicPartition, TransactionDescription,
};
use super::*;
use crate::{Now, RequestId};

const ID: &str = "id";
const TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_MS: i32 = 60_000;
const START_MS: i64 = 1_700_000_000_000;
/// The producer id of [`ID`] in [`ShardTest::at_epoch`].
const PRODUCER_ID: i64 = 7;
/// The unused producer id in requests.
const UNUSED_ID: i64 = 8;
/// The highest epoch that a producer can have.
const LAST_EPOCH: i16 = i16::MAX - 1;

/// A shard with its log and clocks. Every plan is committed at once.
struct ShardTest {
    shard: TransactionShard,
    now: Now,
    position: CoordinatorPosition,
    log: BTreeMap<Offset, (Bytes, Option<Bytes>)>,
    /// The requests that have no response yet.
    pending: BTreeMap<RequestId, TransactionRequest>,
    request_count: u64,
    replies: Vec<(TransactionRequest, TransactionResponse)>,
    effects: Vec<WriteMarkers>,
    notices: Vec<TransactionNotice>,
    unclean_election_offset: Offset,
}

impl ShardTest {
    fn new() -> ShardTest {
        let mut test = ShardTest {
            shard: TransactionShard::new(TransactionSettings::default()),
            now: Now { elapsed: Duration::ZERO, wall_ms: START_MS, expiry_ms: START_MS },
            position: CoordinatorPosition::default(),
            log: BTreeMap::new(),
            pending: BTreeMap::new(),
            request_count: 0,
            replies: Vec::new(),
            effects: Vec::new(),
            notices: Vec::new(),
            unclean_election_offset: Offset::ZERO,
        };
        test.apply(test.shard.plan_loaded(test.now, test.position));
        test
    }

    /// Returns a shard in coordinator epoch 1, where [`ID`] is Empty in `epoch` at offset 0.
    fn at_epoch(epoch: i16) -> ShardTest {
        let mut test = ShardTest::new();
        let value = Some(TransactionMetadata::empty(producer(epoch), None, TIMEOUT_MS, START_MS));
        test.append(&TransactionRecord { transactional_id: ID.into(), value });
        test.fail_over();
        test
    }

    /// Returns a shard where a producer in `epoch` has driven [`ID`] into `state`.
    fn in_state(state: TransactionState, epoch: i16, version: TransactionVersion) -> ShardTest {
        let mut test = ShardTest::at_epoch(epoch);
        if state != Empty {
            test.send(add(producer(epoch), &[0], version));
        }
        match state {
            Empty | Ongoing => None,
            PrepareCommit | CompleteCommit => test.send(end(producer(epoch), Commit, version)),
            PrepareAbort | CompleteAbort => test.send(end(producer(epoch), Abort, version)),
        };
        if matches!(state, CompleteCommit | CompleteAbort) {
            test.write_markers();
        }
        assert_eq!(test.describe().state, state);
        test.notices.clear();
        test
    }

    fn plan(&self, request: &TransactionRequest) -> TransactionPlan {
        self.shard.plan(RequestId(self.request_count), request, self.now, self.position)
    }

    /// Returns the request's response, or `None` if it is held. Responses to earlier requests go to
    /// `replies`.
    fn send(&mut self, request: impl Into<TransactionRequest>) -> Option<TransactionResponse> {
        let request = request.into();
        let (id, mut plan) = (RequestId(self.request_count), self.plan(&request));
        self.request_count += 1;
        let response = plan.replies.pop_if(|(replied, _)| *replied == id);
        if response.is_none() {
            self.pending.insert(id, request);
        }
        self.apply(plan);
        response.map(|(_, response)| response)
    }

    /// Reports the newest markers as written, and returns the responses to held requests.
    fn write_markers(&mut self) -> Vec<TransactionResponse> {
        let markers = self.effects.pop().expect("markers to write");
        assert_eq!(self.send(written(&markers)), Some(TransactionResponse::Done));
        self.take_responses()
    }

    fn take_responses(&mut self) -> Vec<TransactionResponse> {
        self.replies.drain(..).map(|(_, response)| response).collect()
    }

    fn describe(&self) -> TransactionDescription {
        let request = TransactionRequest::Describe(vec![ID.into()]);
        match self.plan(&request).replies.remove(0).1 {
            TransactionResponse::Described(mut described) => described.remove(0).unwrap(),
            other => panic!("not described: {other:?}"),
        }
    }

    fn advance(&mut self, duration: Duration) {
        self.now.elapsed += duration;
        self.shift_wall_clock(duration.as_millis().try_into().unwrap());
        while self.shard.next_deadline().is_some_and(|next| next <= self.now.elapsed) {
            self.apply(self.shard.plan_due(self.now, self.position));
        }
    }

    fn shift_wall_clock(&mut self, ms: i64) {
        self.now.wall_ms += ms;
        self.now.expiry_ms += ms;
    }

    /// Loads a new coordinator from the compacted log, which must equal one from the full log.
    fn fail_over(&mut self) {
        self.shard = self.load();
        let newest: BTreeMap<_, _> =
            self.log.iter().map(|(offset, (key, _))| (key.clone(), *offset)).collect();
        self.log.retain(|offset, (key, value)| newest[key] == *offset && value.is_some());
        assert_eq!(self.load(), self.shard);
        self.position.coordinator_epoch.0 += 1;
        self.pending.clear();
        self.shard.set_unclean_election_offset(self.unclean_election_offset);
        self.apply(self.shard.plan_loaded(self.now, self.position));
    }

    fn load(&self) -> TransactionShard {
        let mut shard = TransactionShard::new(TransactionSettings::default());
        for (offset, (key, value)) in &self.log {
            shard.load(TransactionRecord::decode(key, value.as_ref()).unwrap(), *offset);
        }
        shard
    }

    fn apply(&mut self, plan: TransactionPlan) {
        let memory_bytes_max = self.shard.memory_bytes() + plan.growth.bytes;
        for event in &plan.events {
            event.record().into_iter().for_each(|record| self.append(record));
            self.shard.replay(event);
        }
        assert!(self.shard.memory_bytes() <= memory_bytes_max, "growth is an upper bound");
        for (id, response) in plan.replies {
            let request = self.pending.remove(&id).expect("one response for each request");
            self.replies.push((request, response));
        }
        self.effects.extend(plan.effects);
        self.notices.extend(plan.notices);
    }

    fn append(&mut self, record: &TransactionRecord) {
        let (key, value) = record.encode();
        assert_eq!(TransactionRecord::decode(&key, value.as_ref()).as_ref(), Ok(record));
        self.log.insert(self.position.offset, (key, value));
        self.position.offset.0 += 1;
    }
}

impl From<InitProducerId> for TransactionRequest {
    fn from(request: InitProducerId) -> TransactionRequest {
        TransactionRequest::InitProducerId(request)
    }
}

impl From<AddPartitions> for TransactionRequest {
    fn from(request: AddPartitions) -> TransactionRequest {
        TransactionRequest::AddPartitions(request)
    }
}

impl From<EndTxn> for TransactionRequest {
    fn from(request: EndTxn) -> TransactionRequest {
        TransactionRequest::EndTxn(request)
    }
}

fn producer(epoch: i16) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { id: ProducerId(PRODUCER_ID), epoch: ProducerEpoch(epoch) }
}

/// Returns the producer after a rotation to the unused id.
fn rotated(epoch: i16) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { id: ProducerId(UNUSED_ID), epoch: ProducerEpoch(epoch) }
}

fn partition(partition: i32) -> TopicPartition {
    TopicPartition { topic: "topic".into(), partition }
}

fn position(coordinator_epoch: i32, offset: i64) -> CoordinatorPosition {
    let (coordinator_epoch, offset) = (LeaderEpoch(coordinator_epoch), Offset(offset));
    CoordinatorPosition { coordinator_epoch, offset }
}

fn init(expected: Option<ProducerIdAndEpoch>) -> InitProducerId {
    InitProducerId {
        transactional_id: ID.into(),
        timeout_ms: TIMEOUT_MS,
        expected,
        unused_producer_id: ProducerId(UNUSED_ID),
    }
}

fn add(
    producer: ProducerIdAndEpoch,
    indexes: &[i32],
    version: TransactionVersion,
) -> AddPartitions {
    AddPartitions {
        transactional_id: ID.into(),
        producer,
        partitions: indexes.iter().map(|index| (partition(*index), TopicId::ZERO)).collect(),
        version,
        verify_only: false,
        connection: None,
    }
}

fn verify(producer: ProducerIdAndEpoch, indexes: &[i32]) -> AddPartitions {
    AddPartitions { verify_only: true, ..add(producer, indexes, V1) }
}

fn end(
    producer: ProducerIdAndEpoch,
    result: TransactionResult,
    version: TransactionVersion,
) -> EndTxn {
    EndTxn {
        transactional_id: ID.into(),
        producer,
        result,
        version,
        connection: None,
        unused_producer_id: EndTxn::may_rotate(producer, version).then_some(ProducerId(UNUSED_ID)),
    }
}

fn written(markers: &WriteMarkers) -> TransactionRequest {
    let transactional_id = markers.transactional_id.clone();
    TransactionRequest::MarkersWritten { transactional_id, prepared_at: markers.prepared_at }
}

fn markers(
    producer: ProducerIdAndEpoch,
    result: TransactionResult,
    version: TransactionVersion,
    prepared_at: CoordinatorPosition,
    indexes: &[i32],
) -> WriteMarkers {
    let partitions = indexes.iter().copied().map(partition).collect();
    WriteMarkers { transactional_id: ID.into(), producer, result, version, prepared_at, partitions }
}

fn granted(producer: ProducerIdAndEpoch) -> TransactionResponse {
    TransactionResponse::Producer(Ok(producer))
}

fn refused(code: ErrorCode) -> TransactionResponse {
    TransactionResponse::Producer(Err(code))
}

/// Returns the response to adding one partition.
fn added(result: Result<CoordinatorPosition, ErrorCode>) -> TransactionResponse {
    TransactionResponse::Added(vec![result])
}
