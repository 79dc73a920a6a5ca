//! Topics with a partition on each node, and what a client does with a partition by hand.

use std::io;

use bytes::Bytes;
use kafka_protocol::messages::{DescribeClusterRequest, MetadataRequest};
use tidelog_tests::{
    batch::Batch,
    cluster::{Cluster, PATIENCE},
    programs::wait_until,
    topics::partitions_by,
    wire::{Wire, fetch_request, produce_request},
};

pub const NOT_LEADER_OR_FOLLOWER: i16 = 6;

/// The node that leads each partition, in order; `None` where nobody does.
pub fn leaders(wire: &mut Wire, name: &str) -> Vec<Option<usize>> {
    let partitions = partitions_by(wire, name).expect("an answer");
    partitions.iter().map(|partition| partition.leader).collect()
}

/// The first partition of a topic that this node leads.
pub fn partition_of(cluster: &Cluster, node: usize, name: &str) -> i32 {
    let leaders = leaders(&mut cluster[node].wire(), name);
    let partition = leaders.iter().position(|leader| *leader == Some(node));
    partition.unwrap_or_else(|| panic!("node {node} leads none: {leaders:?}")) as i32
}

/// One record.
pub fn record(value: &str) -> Bytes {
    Batch::new(vec![value.as_bytes().to_vec()]).encode().freeze()
}

/// Produces with acks=all: error code and base offset.
pub fn produce(
    wire: &mut Wire,
    name: &str,
    partition: i32,
    records: Bytes,
) -> io::Result<(i16, i64)> {
    let mut request = produce_request(name, records, -1);
    request.topic_data[0].partition_data[0].index = partition;
    let answer = wire.call(&request, 9)?;
    let partition = &answer.responses[0].partition_responses[0];
    Ok((partition.error_code, partition.base_offset))
}

/// Fetches from the first offset: error code and the end of what there is.
pub fn fetch(wire: &mut Wire, name: &str, partition: i32) -> io::Result<(i16, i64)> {
    let mut request = fetch_request(name, 0, 1 << 20);
    request.topics[0].partitions[0].partition = partition;
    let answer = wire.call(&request, 11)?;
    let partition = &answer.responses[0].partitions[0];
    Ok((partition.error_code, partition.high_watermark))
}

/// Where clients find each node, as one of them knows.
pub fn ports(wire: &mut Wire) -> Vec<(usize, u16)> {
    let answer = wire.call(&MetadataRequest::default().with_topics(None), 12).expect("an answer");
    let known = answer.brokers.iter().map(|broker| (broker.node_id.0 as usize, broker.port as u16));
    let mut known: Vec<_> = known.collect();
    known.sort_unstable();
    known
}

/// The nodes that are fenced, as one of them knows.
pub fn fenced(wire: &mut Wire) -> Vec<usize> {
    let request =
        DescribeClusterRequest::default().with_endpoint_type(1).with_include_fenced_brokers(true);
    let answer = wire.call(&request, 2).expect("an answer");
    let fenced = answer.brokers.iter().filter(|broker| broker.is_fenced);
    fenced.map(|broker| usize::try_from(broker.broker_id.0).expect("a node.id")).collect()
}

/// Waits until one node knows that exactly these are fenced.
pub fn wait_until_fenced(cluster: &Cluster, at: usize, expected: &[usize]) {
    let mut wire = cluster[at].wire();
    wait_until(&format!("fenced: {expected:?}"), PATIENCE, || fenced(&mut wire) == expected);
}
