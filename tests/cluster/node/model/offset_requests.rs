//! Checks ListOffsets and DeleteRecords, which advances the log start offset, against the model.

use kafka_protocol::messages::{
    BrokerId, DeleteRecordsRequest, ListOffsetsRequest,
    delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
    list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
};
use tidelog_tests::{
    seeded_random::Random,
    wire::{Wire, topic_name},
};

use super::{
    error_codes::*,
    workload_step::{Timestamp, TopicPartition},
    world::{TOPICS, World},
};

impl World {
    pub fn list_offsets(&mut self, target: TopicPartition, version: i16, timestamp: Timestamp) {
        self.await_unacknowledged(target);
        let timestamp = match timestamp {
            Timestamp::Special(special) => special,
            Timestamp::Before(milliseconds) => self.now_ms - milliseconds,
        };
        let actual = list_offsets(&mut self.wire, target, version, timestamp);
        let none = (-1, -1);
        let expected = match self.log(target) {
            None => Err(UNKNOWN_TOPIC_OR_PARTITION),
            Some(log) => match timestamp {
                0.. => Ok(log.at_or_after(timestamp).unwrap_or(none)),
                -1 => Ok((-1, log.end_offset())),
                -2 => Ok((-1, log.log_start_offset)),
                -3 if version >= 7 => Ok(log.latest().unwrap_or(none)),
                -4 if version >= 8 => Ok((-1, log.log_start_offset)),
                -5 if version >= 9 => Ok(none),
                _ => Err(UNSUPPORTED_VERSION),
            },
        };
        assert_eq!(actual, expected);
    }

    pub fn delete_records(&mut self, target: TopicPartition, random: &mut Random) {
        self.await_unacknowledged(target);
        let (start, end) =
            self.log(target).map_or((0, 0), |log| (log.log_start_offset, log.end_offset()));
        let offset = match random.below(8) {
            0 => -1,
            1 => end + 1,
            2 => -2,
            // Usually delete at most half of the log, so that records remain.
            _ => start - 1 + random.below(1 + (end - start).unsigned_abs() / 2).cast_signed(),
        };
        let actual = self.delete_records_below(target, offset, random.below(3) as i16);
        if self.log(target).is_none() {
            return assert_eq!(actual, (UNKNOWN_TOPIC_OR_PARTITION, -1));
        }
        let to = if offset == -1 { end } else { offset };
        if to < 0 || to > end {
            return assert_eq!(actual, (OFFSET_OUT_OF_RANGE, -1), "{offset} of {start}..{end}");
        }
        let log = self.log_mut(target);
        log.log_start_offset = to.max(start);
        assert_eq!(actual, (0, log.log_start_offset), "{offset} of {start}..{end}");
    }

    /// Sends DeleteRecords, and returns the error code and the low watermark.
    pub fn delete_records_below(
        &mut self,
        target: TopicPartition,
        offset: i64,
        version: i16,
    ) -> (i16, i64) {
        let partition =
            DeleteRecordsPartition::default().with_partition_index(target.1).with_offset(offset);
        let topic = DeleteRecordsTopic::default()
            .with_name(topic_name(TOPICS[target.0]))
            .with_partitions(vec![partition]);
        let request =
            DeleteRecordsRequest::default().with_timeout_ms(30_000).with_topics(vec![topic]);
        let response = self.wire.call(&request, version).expect("a response");
        let partition_response = &response.topics[0].partitions[0];
        (partition_response.error_code, partition_response.low_watermark)
    }
}

/// Sends ListOffsets, and returns the timestamp and offset, or the error code.
fn list_offsets(
    wire: &mut Wire,
    (topic, partition): TopicPartition,
    version: i16,
    timestamp: i64,
) -> Result<(i64, i64), i16> {
    let wanted = ListOffsetsPartition::default()
        .with_partition_index(partition)
        .with_current_leader_epoch(-1)
        .with_timestamp(timestamp);
    let topic = ListOffsetsTopic::default()
        .with_name(topic_name(TOPICS[topic]))
        .with_partitions(vec![wanted]);
    let request = ListOffsetsRequest::default()
        .with_replica_id(BrokerId(-1))
        .with_timeout_ms(if version >= 10 { 30_000 } else { 0 })
        .with_topics(vec![topic]);
    let response = wire.call(&request, version).expect("a response");
    let partition_response = &response.topics[0].partitions[0];
    match partition_response.error_code {
        0 => Ok((partition_response.timestamp, partition_response.offset)),
        code => Err(code),
    }
}

pub fn latest(wire: &mut Wire, partition: TopicPartition) -> i64 {
    list_offsets(wire, partition, 5, -1).expect("the partition is led").1
}

pub fn earliest(wire: &mut Wire, partition: TopicPartition) -> i64 {
    list_offsets(wire, partition, 5, -2).expect("the partition is led").1
}
