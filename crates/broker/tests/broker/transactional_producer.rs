//! A transactional producer for tests, and a `read_committed` view of a partition.

use bytes::Bytes;
use tidelog_protocol::{
    batch::builder::BatchBuilder,
    kafka_protocol::messages::{
        AddPartitionsToTxnRequest, EndTxnRequest, FindCoordinatorRequest, InitProducerIdRequest,
        ProduceRequest, TopicName, TransactionalId,
        add_partitions_to_txn_request::AddPartitionsToTxnTopic,
    },
};
use tidelog_types::{ErrorCode, ProducerEpoch, ProducerId};

use crate::{
    harness::{BrokerTest, NOW_MS, text},
    record_helpers::{Fetch, first, partition_of, produce_request},
    three_broker_cluster::wait_until,
};

/// The versions of Produce before `TRANSACTION_ABORTABLE`, with it, and with implicit adds.
pub const OLD_V1: i16 = 9;
pub const V1: i16 = 11;
pub const V2: i16 = 12;

const TRANSACTIONAL_ID: &str = "payments";

/// A producer that writes to partition 0 of its topics.
#[derive(Clone, Copy)]
pub struct Producer<'a> {
    coordinator: &'a BrokerTest,
    /// The version of its Produce requests, which decides its protocol.
    version: i16,
    pub id: i64,
    pub epoch: i16,
}

/// Returns the `node.id` of the coordinator of all test producers.
pub fn find_coordinator(test: &BrokerTest) -> i32 {
    let request = FindCoordinatorRequest::default().with_key_type(1);
    let request = request.with_coordinator_keys(vec![text(TRANSACTIONAL_ID)]);
    retry(|| {
        let found = test.call(4, &request).coordinators.remove(0);
        (found.error_code, found.node_id.0)
    })
}

impl<'a> Producer<'a> {
    pub fn init(coordinator: &'a BrokerTest, version: i16) -> Producer<'a> {
        find_coordinator(coordinator);
        let request = InitProducerIdRequest::default().with_transaction_timeout_ms(600_000);
        let request = request.with_transactional_id(Some(transactional_id()));
        retry(|| {
            let response = coordinator.call(4, &request);
            let (id, epoch) = (response.producer_id.0, response.producer_epoch);
            (response.error_code, Producer { coordinator, version, id, epoch })
        })
    }

    /// Returns this producer after its coordinator has moved or restarted.
    pub fn with_coordinator(self, coordinator: &BrokerTest) -> Producer<'_> {
        Producer { coordinator, version: self.version, id: self.id, epoch: self.epoch }
    }

    /// Returns the producer that fences this one.
    pub fn with_next_epoch(self) -> Producer<'a> {
        Producer::init(self.coordinator, self.version)
    }

    /// Writes one record as a client would, and returns its offset.
    pub fn write(&self, leader: &BrokerTest, topic: &str, sequence: i32) -> i64 {
        self.add(topic);
        retry(|| self.produce(leader, topic, sequence))
    }

    /// Adds the topic's partition to the transaction, unless Produce does that.
    pub fn add(&self, topic: &str) {
        if self.version < V2 {
            retry(|| {
                let response = self.coordinator.call(3, &self.add_request(topic));
                let partitions = &response.results_by_topic_v3_and_below[0].results_by_partition;
                (partitions[0].partition_error_code, ())
            });
        }
    }

    pub fn add_request(&self, topic: &str) -> AddPartitionsToTxnRequest {
        let topic = AddPartitionsToTxnTopic::default().with_name(TopicName(text(topic)));
        AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(transactional_id())
            .with_v3_and_below_producer_id(self.id.into())
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(vec![topic.with_partitions(vec![0])])
    }

    /// Sends one Produce request, and returns its error code and base offset.
    pub fn produce(&self, leader: &BrokerTest, topic: &str, sequence: i32) -> (i16, i64) {
        let response = leader.call(self.version, &self.produce_request(topic, sequence));
        (first(&response).error_code, first(&response).base_offset)
    }

    pub fn produce_request(&self, topic: &str, sequence: i32) -> ProduceRequest {
        let request = produce_request(topic, -1, &[(0, self.batch(sequence))]);
        request.with_transactional_id(Some(transactional_id()))
    }

    pub fn batch(&self, sequence: i32) -> Bytes {
        let (id, epoch) = (ProducerId(self.id), ProducerEpoch(self.epoch));
        let batch = BatchBuilder::new(NOW_MS).producer(id, epoch, sequence).transactional();
        batch.record(NOW_MS, None, Some(b"value")).build()
    }

    pub fn commit(&mut self) {
        self.end(true);
    }

    pub fn abort(&mut self) {
        self.end(false);
    }

    pub fn end_request(&self, committed: bool) -> EndTxnRequest {
        EndTxnRequest::default()
            .with_transactional_id(transactional_id())
            .with_producer_id(self.id.into())
            .with_producer_epoch(self.epoch)
            .with_committed(committed)
    }

    fn end(&mut self, committed: bool) {
        let request = self.end_request(committed);
        let response = retry(|| {
            let response = self.coordinator.call(if self.version < V2 { 4 } else { 5 }, &request);
            (response.error_code, response)
        });
        if self.version >= V2 {
            (self.id, self.epoch) = (response.producer_id.0, response.producer_epoch);
        }
    }
}

/// Waits until a partition's last stable offset and high watermark are both at least `end_offset`.
/// Returns the first offsets of its aborted transactions.
#[track_caller]
pub fn aborts_once_stable(leader: &BrokerTest, topic: &str, end_offset: i64) -> Vec<i64> {
    let request = Fetch { topic, ..Fetch::default() }.request().with_isolation_level(1);
    let fetch = || partition_of(leader.call(12, &request));
    wait_until("the transaction ends", || {
        let data = fetch();
        data.last_stable_offset >= end_offset && data.last_stable_offset == data.high_watermark
    });
    fetch().aborted_transactions.iter().flatten().map(|aborted| aborted.first_offset).collect()
}

/// Returns a partition's last stable offset and high watermark.
pub fn watermarks(leader: &BrokerTest, topic: &str) -> (i64, i64) {
    let request = Fetch { topic, ..Fetch::default() }.request().with_isolation_level(1);
    let data = partition_of(leader.call(12, &request));
    (data.last_stable_offset, data.high_watermark)
}

pub fn transactional_id() -> TransactionalId {
    TransactionalId(text(TRANSACTIONAL_ID))
}

/// Repeats a request while its error is retriable, and returns its result.
#[track_caller]
pub fn retry<T>(mut attempt: impl FnMut() -> (i16, T)) -> T {
    let mut result = None;
    wait_until("the request succeeds", || {
        let (code, value) = attempt();
        let code = ErrorCode::from_wire(code).expect("a known code");
        assert!(code == ErrorCode::None || code.is_retriable(), "{code:?}");
        result = Some(value);
        code == ErrorCode::None
    });
    result.expect("there was an attempt")
}
