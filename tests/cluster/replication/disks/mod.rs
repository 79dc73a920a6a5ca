//! Tests that the advice of `status` empties full disks, and that deleted records leave the disks.

mod erased_values_leave_every_file;
mod full_disks_are_emptied;

use kafka_protocol::messages::{
    BrokerId, ListOffsetsRequest,
    list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
};
use tidelog_tests::{
    batch::{self, Batch},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_with_backoff,
    topics::partitions,
    wire::{Wire, fetch_request, produce_request, topic_name},
};

const OFFSET_OUT_OF_RANGE: i16 = 1;

/// Node 1 runs in every test.
fn flags(cluster: &Cluster) -> String {
    format!("-b {}", cluster[1].bootstrap())
}

fn leader(cluster: &Cluster, topic: &str, partition: usize) -> Option<Wire> {
    let leader = partitions(&cluster[1], topic).ok()?.get(partition)?.leader?;
    Wire::connect(cluster[leader].port()).ok()
}

/// Sends a batch once with `acks=all`, and returns its offset if it is acknowledged.
fn try_to_write(cluster: &Cluster, topic: &str, partition: usize, batch: &Batch) -> Option<i64> {
    let mut request = produce_request(topic, batch.encode().freeze(), -1).with_timeout_ms(2000);
    request.topic_data[0].partition_data[0].index = partition as i32;
    let response = leader(cluster, topic, partition)?.call(&request, 9).ok()?;
    let result = &response.responses[0].partition_responses[0];
    (result.error_code == 0).then_some(result.base_offset)
}

/// Repeats a batch until it is acknowledged, and returns its offset.
fn write(cluster: &Cluster, topic: &str, partition: usize, batch: &Batch) -> i64 {
    let mut offset = None;
    wait_with_backoff(&format!("{topic} takes a write"), CLUSTER_TIMEOUT, || {
        offset = try_to_write(cluster, topic, partition, batch);
        offset.is_some()
    });
    offset.expect("it was waited for")
}

/// Returns the records of a partition from `offset` on, or `None` if its leader doesn't serve them.
fn try_to_read(
    cluster: &Cluster,
    topic: &str,
    partition: usize,
    mut offset: i64,
) -> Option<Vec<batch::Record>> {
    let mut wire = leader(cluster, topic, partition)?;
    let mut records = Vec::new();
    loop {
        let mut request = fetch_request(topic, offset, 4 << 20);
        request.topics[0].partitions[0].partition = partition as i32;
        let response = wire.call(&request, 11).ok()?;
        let fetched = &response.responses[0].partitions[0];
        if fetched.error_code == OFFSET_OUT_OF_RANGE && records.is_empty() {
            offset = log_start(&mut wire, topic, partition)?;
            continue;
        }
        if fetched.error_code != 0 {
            return None;
        }
        if offset >= fetched.high_watermark {
            return Some(records);
        }
        for (_, bytes) in batch::split(fetched.records.clone().unwrap_or_default()) {
            records.extend(batch::records(&bytes).into_iter().filter(|record| record.0 >= offset));
            offset = batch::next_offset(&bytes);
        }
    }
}

fn log_start(wire: &mut Wire, topic: &str, partition: usize) -> Option<i64> {
    let wanted = ListOffsetsPartition::default().with_partition_index(partition as i32);
    let topic = ListOffsetsTopic::default()
        .with_name(topic_name(topic))
        .with_partitions(vec![wanted.with_timestamp(-2)]);
    let request =
        ListOffsetsRequest::default().with_replica_id(BrokerId(-1)).with_topics(vec![topic]);
    let response = wire.call(&request, 7).ok()?;
    let found = &response.topics[0].partitions[0];
    (found.error_code == 0).then_some(found.offset)
}

/// Returns all records of a partition.
fn read(cluster: &Cluster, topic: &str, partition: usize) -> Vec<batch::Record> {
    let mut records = None;
    wait_with_backoff(&format!("{topic} can be read"), CLUSTER_TIMEOUT, || {
        records = try_to_read(cluster, topic, partition, 0);
        records.is_some()
    });
    records.expect("it was waited for")
}
