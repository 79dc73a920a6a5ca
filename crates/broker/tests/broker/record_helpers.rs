//! Test helpers that build batches, produce and fetch in one line each.

use bytes::Bytes;
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{
    batch::{builder::BatchBuilder, validation},
    kafka_protocol::messages::{
        FetchRequest, FetchResponse, ProduceRequest, ProduceResponse, TopicName,
        fetch_request::{FetchPartition, FetchTopic},
        fetch_response::PartitionData,
        produce_request::{PartitionProduceData, TopicProduceData},
        produce_response::PartitionProduceResponse,
    },
};
use tidelog_types::{BatchHeader, ProducerEpoch, ProducerId};

use crate::harness::{BrokerTest, NOW_MS, decode, resolve, text};

/// Builds a batch with one record for each value.
pub fn batch(values: &[&str]) -> Bytes {
    build(BatchBuilder::new(NOW_MS), values)
}

/// Builds a batch from an idempotent producer.
pub fn idempotent(producer_id: i64, epoch: i16, base_sequence: i32, values: &[&str]) -> Bytes {
    let (id, epoch) = (ProducerId(producer_id), ProducerEpoch(epoch));
    build(BatchBuilder::new(NOW_MS).producer(id, epoch, base_sequence), values)
}

/// Returns the batch with another maximum timestamp. sarama before 1.45.1 leaves that field at -1.
pub fn with_max_timestamp(batch: &Bytes, max_timestamp: i64) -> Bytes {
    let (header, records) = batch.split_first_chunk().expect("a batch");
    let decoded = BatchHeader { max_timestamp, ..BatchHeader::decode(header) };
    let crc = validation::crc(&decoded.encode(), records);
    Bytes::from([&BatchHeader { crc, ..decoded }.encode()[..], records].concat())
}

fn build(builder: BatchBuilder, values: &[&str]) -> Bytes {
    let record = |b: BatchBuilder, v: &&str| b.record(NOW_MS, None, Some(v.as_bytes()));
    values.iter().fold(builder, record).build()
}

pub fn produce_request(topic: &str, acks: i16, batches: &[(i32, Bytes)]) -> ProduceRequest {
    let partition = |(index, records): &(i32, Bytes)| {
        PartitionProduceData::default().with_index(*index).with_records(Some(records.clone()))
    };
    let data = TopicProduceData::default()
        .with_name(TopicName(text(topic)))
        .with_partition_data(batches.iter().map(partition).collect());
    ProduceRequest::default()
        .with_transactional_id(None)
        .with_acks(acks)
        .with_timeout_ms(10_000)
        .with_topic_data(vec![data])
}

/// Returns the first partition's result in a Produce response.
pub fn first(response: &ProduceResponse) -> &PartitionProduceResponse {
    &response.responses[0].partition_responses[0]
}

/// Produces one batch, and returns the error code and base offset.
pub fn produce(test: &BrokerTest, topic: &str, records: Bytes) -> (i16, i64) {
    produced(test.send(9, &produce_request(topic, -1, &[(0, records)])))
}

/// Waits for the response to a Produce request, and returns the error code and base offset.
pub fn produced(handled: Handled) -> (i16, i64) {
    let frame = resolve(handled).expect("the connection stays").expect("a response");
    let response = decode::<ProduceRequest>(9, frame);
    (first(&response).error_code, first(&response).base_offset)
}

/// The parameters of a fetch from one partition.
#[derive(Clone, Copy)]
pub struct Fetch<'a> {
    pub topic: &'a str,
    pub offset: i64,
    pub max_wait_ms: i32,
    pub min_bytes: i32,
    pub max_bytes: i32,
    pub leader_epoch: i32,
    pub last_fetched_epoch: i32,
}

impl Default for Fetch<'_> {
    fn default() -> Self {
        Fetch {
            topic: "topic",
            offset: 0,
            max_wait_ms: 0,
            min_bytes: 1,
            max_bytes: 1 << 20,
            leader_epoch: -1,
            last_fetched_epoch: -1,
        }
    }
}

impl Fetch<'_> {
    pub fn request(&self) -> FetchRequest {
        let partition = FetchPartition::default()
            .with_fetch_offset(self.offset)
            .with_current_leader_epoch(self.leader_epoch)
            .with_last_fetched_epoch(self.last_fetched_epoch)
            .with_partition_max_bytes(self.max_bytes);
        let topic = FetchTopic::default()
            .with_topic(TopicName(text(self.topic)))
            .with_partitions(vec![partition]);
        FetchRequest::default()
            .with_max_wait_ms(self.max_wait_ms)
            .with_min_bytes(self.min_bytes)
            .with_max_bytes(self.max_bytes)
            .with_topics(vec![topic])
    }

    pub fn send(&self, test: &BrokerTest) -> Handled {
        test.send(12, &self.request())
    }

    pub fn call(&self, test: &BrokerTest) -> PartitionData {
        partition_of(test.call(12, &self.request()))
    }
}

/// Waits for the response to a Fetch request, and returns its first partition.
pub fn fetched(handled: Handled) -> PartitionData {
    let frame = resolve(handled).expect("the connection stays").expect("a response");
    partition_of(decode::<FetchRequest>(12, frame))
}

pub fn partition_of(mut response: FetchResponse) -> PartitionData {
    response.responses.remove(0).partitions.remove(0)
}

/// Returns the base offset and record count of each batch, and verifies its checksum.
pub fn batches(data: &PartitionData) -> Vec<(i64, i32)> {
    let mut rest = data.records.clone().unwrap_or_default();
    let mut found = Vec::new();
    while !rest.is_empty() {
        let header = BatchHeader::decode(rest[..61].try_into().expect("61 bytes"));
        found.push((header.base_offset.0, header.records_count));
        let batch = rest.split_to(header.batch_bytes() as usize);
        let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, &batch[21..]);
        assert_eq!(crc as u32, header.crc, "a batch arrives as it was sent");
    }
    found
}
