//! Helpers that send admin and produce requests directly, without Kafka's tools or clients.

use bytes::Bytes;
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, ApiVersionsRequest, BrokerId, ElectLeadersRequest,
    MetadataRequest, UnregisterBrokerRequest,
    alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic},
    elect_leaders_request::TopicPartitions,
};
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    node::Node,
    wire::{Wire, produce_request, text, topic_name},
};

/// Three partitions on three nodes: node `n` is the preferred leader of partition `n - 1`.
pub const ONE_ON_EACH: [&[usize]; 3] = [&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]];

/// How long a produce request waits for followers before the test retries it.
const WRITE_TIMEOUT_MS: i32 = 250;
const ELECTION_NOT_NEEDED: i16 = 84;
const BROKER_ID_NOT_REGISTERED: i16 = 102;

/// Connects as a client with this library.
pub fn connect(node: &Node, software: &str) -> Wire {
    let mut wire = node.wire();
    assert_eq!(wire.call(&api_versions(software), 3).expect("a response").error_code, 0);
    wire
}

/// Returns the request by which a client names its library.
pub fn api_versions(software: &str) -> ApiVersionsRequest {
    ApiVersionsRequest::default()
        .with_client_software_name(text(software))
        .with_client_software_version(text("1.0"))
}

/// Writes one record and returns the error code, or `None` if the connection was closed.
pub fn write(wire: &mut Wire, topic: &str, partition: usize, acks: i16) -> Option<i16> {
    let record = Batch::new(vec![b"a record".to_vec()]).encode().freeze();
    let mut request = produce_request(topic, record, acks).with_timeout_ms(WRITE_TIMEOUT_MS);
    request.topic_data[0].partition_data[0].index = i32::try_from(partition).expect("few");
    let response = wire.call(&request, 9).ok()?;
    Some(response.responses[0].partition_responses[0].error_code)
}

/// Writes a batch with `acks=0`, and returns once the node has handled it. No replica need have it.
pub fn write_unacknowledged(wire: &mut Wire, topic: &str, records: Bytes) {
    wire.send_one_way(&produce_request(topic, records, 0), 9).expect("a connection");
    wire.api_versions().expect("a rejected batch would close the connection");
}

/// Waits until `leader` reports these lags of its followers, in records. Lags are sampled, so one
/// that is above 0 shows that the sample includes a write.
pub fn wait_for_lags(leader: &Node, lags: &[(usize, f64)]) {
    wait_until(&format!("the followers' lags are {lags:?}"), CLUSTER_TIMEOUT, || {
        lags.iter().all(|(node, lag)| {
            let name = format!("tidelog_replication_lag_records{{follower=\"{node}\"}}");
            leader.metric(&name).ok() == Some(*lag)
        })
    });
}

/// Tries all nodes, over new connections, until one acknowledges a write with `acks=all`.
pub fn write_anywhere(cluster: &Cluster, topic: &str, partition: usize) {
    write_at(cluster, &Vec::from_iter(cluster.numbers()), topic, partition);
}

/// Like [`write_anywhere`], but tries only `nodes`.
pub fn write_at(cluster: &Cluster, nodes: &[usize], topic: &str, partition: usize) {
    wait_until(&format!("{topic}-{partition} takes a write"), CLUSTER_TIMEOUT, || {
        let takes =
            |node: &usize| write(&mut cluster[*node].wire(), topic, partition, -1) == Some(0);
        nodes.iter().any(takes)
    });
}

/// Reassigns a topic's first partition to `replicas`, with the preferred leader first.
pub fn reassign(wire: &mut Wire, topic: &str, replicas: &[i32]) {
    let replicas = replicas.iter().map(|id| BrokerId(*id)).collect();
    let partition = ReassignablePartition::default().with_replicas(Some(replicas));
    let topic = ReassignableTopic::default()
        .with_name(topic_name(topic))
        .with_partitions(vec![partition.with_partition_index(0)]);
    let request = AlterPartitionReassignmentsRequest::default().with_topics(vec![topic]);
    let response = wire.call(&request, 0).expect("a response");
    assert_eq!((response.error_code, response.responses[0].partitions[0].error_code), (0, 0));
}

/// Starts reassigning each replica on `node` to a node of `others` that doesn't host that
/// partition. Returns whether `node` had no replicas. Topics may be created or deleted meanwhile,
/// so the caller must repeat this.
pub fn drain_node(wire: &mut Wire, node: i32, others: &[i32]) -> bool {
    let known = wire.call(&MetadataRequest::default().with_topics(None), 12).expect("a response");
    let (mut is_empty, mut topics) = (true, Vec::new());
    for topic in known.topics {
        let mut moves = Vec::new();
        for partition in topic.partitions {
            let mut replicas = partition.replica_nodes;
            let Some(index) = replicas.iter().position(|id| id.0 == node) else { continue };
            is_empty = false;
            // A partition that is already being reassigned has a replica on every candidate node.
            let Some(&target) = others.iter().find(|id| !replicas.contains(&BrokerId(**id))) else {
                continue;
            };
            replicas[index] = BrokerId(target);
            let wanted = ReassignablePartition::default().with_replicas(Some(replicas));
            moves.push(wanted.with_partition_index(partition.partition_index));
        }
        if !moves.is_empty() {
            let name = topic.name.expect("a name");
            eprintln!("{} partitions of {} move", moves.len(), name.0);
            topics.push(ReassignableTopic::default().with_name(name).with_partitions(moves));
        }
    }
    if !topics.is_empty() {
        let request = AlterPartitionReassignmentsRequest::default().with_topics(topics);
        wire.call(&request, 0).expect("a response");
    }
    is_empty
}

/// Unregisters a broker, and returns whether that succeeded. It fails while the broker has
/// replicas.
pub fn unregister(wire: &mut Wire, node: i32) -> bool {
    let request = UnregisterBrokerRequest::default().with_broker_id(BrokerId(node));
    let code = wire.call(&request, 0).expect("a response").error_code;
    // An earlier attempt may already have unregistered the broker.
    code == 0 || code == BROKER_ID_NOT_REGISTERED
}

/// Elects the preferred leader for the first `partitions` partitions of a topic.
pub fn elect_preferred(wire: &mut Wire, topic: &str, partitions: usize) {
    let partitions = (0..).take(partitions).collect();
    let topic =
        TopicPartitions::default().with_topic(topic_name(topic)).with_partitions(partitions);
    let request = ElectLeadersRequest::default().with_topic_partitions(Some(vec![topic]));
    wait_until("the preferred replicas lead", CLUSTER_TIMEOUT, || {
        let response = wire.call(&request, 2).expect("a response");
        let results = response.replica_election_results.iter().flat_map(|it| &it.partition_result);
        let leads = |code: i16| code == 0 || code == ELECTION_NOT_NEEDED;
        response.error_code == 0 && results.clone().all(|result| leads(result.error_code))
    });
}

/// Writes a batch to a topic's first partition, as soon as this node leads it. Returns its offset.
pub fn produce_to(leader: &Node, topic: &str, batch: &Batch) -> i64 {
    let mut response = (-1, -1);
    wait_until("the leader acknowledges a batch", CLUSTER_TIMEOUT, || {
        response = leader.wire().produce(topic, batch.encode().freeze()).unwrap_or((-1, -1));
        response.0 == 0
    });
    response.1
}
