//! Helpers that produce, fetch, and query partition leaders and fenced brokers with raw requests.

use std::io;

use bytes::Bytes;
use kafka_protocol::messages::{DescribeClusterRequest, MetadataRequest};
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    topics::partitions_by,
    wire::{Wire, fetch_request, produce_request},
};

pub const NOT_LEADER_OR_FOLLOWER: i16 = 6;

/// Returns the leader of each partition in order, or `None` for a partition without one.
pub fn leaders(wire: &mut Wire, name: &str) -> Vec<Option<usize>> {
    let partitions = partitions_by(wire, name).expect("a response");
    partitions.iter().map(|partition| partition.leader).collect()
}

/// Returns the first partition of the topic that `node` leads.
pub fn partition_of(cluster: &Cluster, node: usize, name: &str) -> i32 {
    let leaders = leaders(&mut cluster[node].wire(), name);
    let partition = leaders.iter().position(|leader| *leader == Some(node));
    partition.unwrap_or_else(|| panic!("node {node} leads none: {leaders:?}")) as i32
}

/// Encodes a batch with one record.
pub fn record(value: &str) -> Bytes {
    Batch::new(vec![value.as_bytes().to_vec()]).encode().freeze()
}

/// Produces with `acks=all`, and returns the error code and base offset.
pub fn produce(
    wire: &mut Wire,
    name: &str,
    partition: i32,
    records: Bytes,
) -> io::Result<(i16, i64)> {
    let mut request = produce_request(name, records, -1);
    request.topic_data[0].partition_data[0].index = partition;
    let response = wire.call(&request, 9)?;
    let partition = &response.responses[0].partition_responses[0];
    Ok((partition.error_code, partition.base_offset))
}

/// Fetches from offset 0, and returns the error code and high watermark.
pub fn fetch(wire: &mut Wire, name: &str, partition: i32) -> io::Result<(i16, i64)> {
    let mut request = fetch_request(name, 0, 1 << 20);
    request.topics[0].partitions[0].partition = partition;
    let response = wire.call(&request, 11)?;
    let partition = &response.responses[0].partitions[0];
    Ok((partition.error_code, partition.high_watermark))
}

/// Returns each broker's id and client port, as the connected node reports them.
pub fn ports(wire: &mut Wire) -> Vec<(usize, u16)> {
    let response =
        wire.call(&MetadataRequest::default().with_topics(None), 12).expect("a response");
    let known =
        response.brokers.iter().map(|broker| (broker.node_id.0 as usize, broker.port as u16));
    let mut known: Vec<_> = known.collect();
    known.sort_unstable();
    known
}

/// Returns the fenced brokers, as the connected node reports them.
pub fn fenced(wire: &mut Wire) -> Vec<usize> {
    let request =
        DescribeClusterRequest::default().with_endpoint_type(1).with_include_fenced_brokers(true);
    let response = wire.call(&request, 2).expect("a response");
    let fenced = response.brokers.iter().filter(|broker| broker.is_fenced);
    fenced.map(|broker| usize::try_from(broker.broker_id.0).expect("a node.id")).collect()
}

/// Waits until `node` reports exactly the `expected` brokers as fenced.
pub fn wait_until_fenced(cluster: &Cluster, node: usize, expected: &[usize]) {
    let mut wire = cluster[node].wire();
    wait_until(&format!("fenced: {expected:?}"), CLUSTER_TIMEOUT, || fenced(&mut wire) == expected);
}
