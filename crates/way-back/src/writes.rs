//! Sends the requests that append to Kafka's partitions, and reads the state that they depend on.

use std::collections::BTreeMap;

use bytes::Bytes;
use kafka_protocol::messages::{
    DescribeProducersRequest, ProduceRequest, WriteTxnMarkersRequest,
    describe_producers_request::TopicRequest,
    produce_request::{PartitionProduceData, TopicProduceData},
    produce_response::PartitionProduceResponse,
    write_txn_markers_request::{WritableTxnMarker, WritableTxnMarkerTopic},
};
use tidelog_client::request_builders::topic_name;
use tidelog_mirror::{
    obstacle::PartitionName,
    way_back::{
        PRODUCER_ID,
        appender::{KafkaLog, Producer},
    },
};
use tidelog_protocol::batch::compaction_rewrite::finish;
use tidelog_types::{
    BatchHeader, Entry, ErrorCode, LeaderEpoch, Offset, ProducerEpoch,
    batch_header::TRANSACTIONAL_BIT,
};

use crate::{
    brokers::{BROKER_TIMEOUT_MS, Connection, Result, Trouble},
    logs::{ByPartition, Log, Lookup},
};

pub(crate) const MARKER_RIGHT: &str = "Alter on the cluster, or ClusterAction before Kafka 3.8";
pub(crate) const WRITE_RIGHT: &str = "Write on the topic. A Deny for User:* applies to that user \
    too, unless it is a super user: deny each producer by name instead";
/// Tidelog stores no marker without a transaction.
pub(crate) const TIDELOG_REMEDY: &str = "only Apache Kafka accepts the markers for transactions \
    and compacted records. Between two Tidelog clusters, use a mirror in the other direction";
/// The most partitions in a DescribeProducers request. Each may have thousands of producers.
const DESCRIBED_PARTITIONS_MAX: usize = 200;

/// Markers for one partition.
pub(crate) struct Markers {
    pub name: PartitionName,
    pub producer: Producer,
    pub count: i64,
}

/// Returns a batch as the way back's own, outside any transaction.
pub(crate) fn stamped(entry: Entry, producer: Producer) -> Bytes {
    let header = entry.batch_header();
    let header = BatchHeader {
        base_offset: Offset::ZERO,
        leader_epoch: LeaderEpoch::NONE,
        attributes: header.attributes & !TRANSACTIONAL_BIT,
        producer_id: PRODUCER_ID,
        producer_epoch: producer.epoch,
        base_sequence: producer.next_sequence,
        ..header
    };
    let Entry { header, records } = finish(header, entry.records);
    [&header[..], &records].concat().into()
}

impl Connection {
    /// Reads the state of partitions that this broker leads. The results have their order.
    pub async fn locate(&self, logs: &[Log]) -> Result<Vec<Result<KafkaLog>>> {
        let mut producers = Vec::new();
        for logs in logs.chunks(DESCRIBED_PARTITIONS_MAX) {
            producers.extend(self.producers(logs).await?);
        }
        let stable = self.offsets(Lookup::LastStable, logs).await?;
        let ends = self.offsets(Lookup::LogEnd, logs).await?;
        let results = producers.into_iter().zip(stable).zip(ends);
        let to_log = |((producer, stable), end): ((Result<_>, Result<_>), Result<_>)| {
            Ok(KafkaLog { producer: producer?, stable: stable?, end: end? })
        };
        Ok(results.map(to_log).collect())
    }

    async fn producers(&self, logs: &[Log]) -> Result<Vec<Result<Producer>>> {
        let topics = logs.chunk_by(|a, b| a.name.topic == b.name.topic).map(|logs| {
            TopicRequest::default()
                .with_name(topic_name(&logs[0].name.topic))
                .with_partition_indexes(logs.iter().map(|log| log.name.partition).collect())
        });
        let request = DescribeProducersRequest::default().with_topics(topics.collect());
        let response = self.call(&request).await?;
        let mut found = ByPartition::new(self.side);
        for topic in &response.topics {
            found.add(&topic.name, topic.partitions.iter().map(|it| (it.partition_index, it)));
        }
        let producer_of = |log: &Log| {
            let result = found.get(&log.name)?;
            self.side.check(result.error_code, &log.name, "Read on the topic")?;
            let own = result.active_producers.iter().find(|it| it.producer_id.0 == PRODUCER_ID.0);
            Ok(own.map_or_else(Producer::default, |own| Producer {
                epoch: ProducerEpoch(own.producer_epoch as i16),
                next_sequence: own.last_sequence.wrapping_add(1) & i32::MAX,
                coordinator_epoch: own.coordinator_epoch,
            }))
        };
        Ok(logs.iter().map(producer_of).collect())
    }

    /// Writes one batch to each of these partitions, which are sorted, with `acks=all`.
    pub async fn produce(
        &self,
        batches: &[(PartitionName, Bytes)],
    ) -> Result<Vec<PartitionProduceResponse>> {
        let partition = |(name, batch): &(PartitionName, Bytes)| {
            PartitionProduceData::default()
                .with_index(name.partition)
                .with_records(Some(batch.clone()))
        };
        let topics = batches.chunk_by(|a, b| a.0.topic == b.0.topic).map(|batches| {
            TopicProduceData::default()
                .with_name(topic_name(&batches[0].0.topic))
                .with_partition_data(batches.iter().map(partition).collect())
        });
        let request = ProduceRequest::default()
            .with_acks(-1)
            .with_timeout_ms(BROKER_TIMEOUT_MS)
            .with_topic_data(topics.collect());
        let response = self.call(&request).await?;
        self.client.throttle(response.throttle_time_ms);
        let mut found = ByPartition::new(self.side);
        for topic in &response.responses {
            found.add(&topic.name, topic.partition_responses.iter().map(|it| (it.index, it)));
        }
        batches.iter().map(|(name, _)| Ok((*found.get(name)?).clone())).collect()
    }

    /// Writes abort markers, which no consumer sees, to these partitions, which are sorted.
    ///
    /// Kafka responds with one code for a partition, however many markers it has got. So only the
    /// high watermark proves that all of them are stored.
    pub async fn write_markers(&self, markers: &[Markers]) -> Result<Vec<Result<()>>> {
        let mut entries: BTreeMap<(ProducerEpoch, i32, i64), Vec<&PartitionName>> = BTreeMap::new();
        for Markers { name, producer, count } in markers {
            for index in 0..*count {
                let key = (producer.epoch, producer.coordinator_epoch, index);
                entries.entry(key).or_default().push(name);
            }
        }
        let entries = entries.into_iter().map(|((epoch, coordinator_epoch, _), names)| {
            let topics = names.chunk_by(|a, b| a.topic == b.topic).map(|names| {
                WritableTxnMarkerTopic::default()
                    .with_name(topic_name(&names[0].topic))
                    .with_partition_indexes(names.iter().map(|name| name.partition).collect())
            });
            WritableTxnMarker::default()
                .with_producer_id(PRODUCER_ID.0.into())
                .with_producer_epoch(epoch.0)
                .with_coordinator_epoch(coordinator_epoch)
                .with_transaction_result(false)
                .with_topics(topics.collect())
        });
        let request = WriteTxnMarkersRequest::default().with_markers(entries.collect());
        let response = self.call(&request).await?;
        let mut errors = ByPartition::new(self.side);
        for topic in response.markers.iter().flat_map(|marker| &marker.topics) {
            let failed = topic.partitions.iter().filter(|it| it.error_code != 0);
            errors.add(&topic.name, failed.map(|it| (it.partition_index, it.error_code)));
        }
        let result_of = |Markers { name, .. }: &Markers| {
            let code = errors.get(name).copied().unwrap_or(0);
            match self.side.check(code, format_args!("markers in {name}"), MARKER_RIGHT) {
                Err(trouble) if code == ErrorCode::InvalidTxnState.code() => {
                    Err(Trouble::lasting(trouble.cause, TIDELOG_REMEDY))
                }
                result => result,
            }
        };
        Ok(markers.iter().map(result_of).collect())
    }
}
