//! What administrators and producers ask for, without their tools.

use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, BrokerId, ElectLeadersRequest, MetadataRequest,
    UnregisterBrokerRequest,
    alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic},
    elect_leaders_request::TopicPartitions,
};
use tidelog_tests::{
    batch::Batch,
    cluster::{Cluster, PATIENCE},
    node::Node,
    programs::wait_until,
    wire::{Wire, produce_request, topic_name},
};

/// Three partitions on three nodes: node `n` is the preferred leader of partition `n - 1`.
pub const ONE_ON_EACH: [&[usize]; 3] = [&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]];

/// How long a write waits for followers before the next attempt.
const WRITE_TIMEOUT_MS: i32 = 250;
const ELECTION_NOT_NEEDED: i16 = 84;
const BROKER_ID_NOT_REGISTERED: i16 = 102;

/// Writes one record and returns the error code. `None` where the connection is closed.
pub fn write(wire: &mut Wire, topic: &str, partition: usize, acks: i16) -> Option<i16> {
    let record = Batch::new(vec![b"a record".to_vec()]).encode().freeze();
    let mut request = produce_request(topic, record, acks).with_timeout_ms(WRITE_TIMEOUT_MS);
    request.topic_data[0].partition_data[0].index = i32::try_from(partition).expect("few");
    let answer = wire.call(&request, 9).ok()?;
    Some(answer.responses[0].partition_responses[0].error_code)
}

/// Tries all nodes, over new connections, until one acknowledges a write with `acks=all`.
pub fn write_anywhere(cluster: &Cluster, topic: &str, partition: usize) {
    write_at(cluster, &Vec::from_iter(cluster.numbers()), topic, partition);
}

/// As [`write_anywhere`], at these nodes only.
pub fn write_at(cluster: &Cluster, nodes: &[usize], topic: &str, partition: usize) {
    wait_until(&format!("{topic}-{partition} takes a write"), PATIENCE, || {
        let takes =
            |node: &usize| write(&mut cluster[*node].wire(), topic, partition, -1) == Some(0);
        nodes.iter().any(takes)
    });
}

/// Gives a topic's first partition these replicas, the preferred leader first.
pub fn reassign(wire: &mut Wire, topic: &str, replicas: &[i32]) {
    let replicas = replicas.iter().map(|id| BrokerId(*id)).collect();
    let partition = ReassignablePartition::default().with_replicas(Some(replicas));
    let topic = ReassignableTopic::default()
        .with_name(topic_name(topic))
        .with_partitions(vec![partition.with_partition_index(0)]);
    let request = AlterPartitionReassignmentsRequest::default().with_topics(vec![topic]);
    let answer = wire.call(&request, 0).expect("an answer");
    assert_eq!((answer.error_code, answer.responses[0].partitions[0].error_code), (0, 0));
}

/// Starts to move every replica of a node to the one of `others` that has none of that partition.
/// Returns whether the node was empty. Topics may come and go meanwhile, so the caller repeats it.
pub fn move_away(wire: &mut Wire, node: i32, others: &[i32]) -> bool {
    let known = wire.call(&MetadataRequest::default().with_topics(None), 12).expect("an answer");
    let (mut is_empty, mut topics) = (true, Vec::new());
    for topic in known.topics {
        let mut moves = Vec::new();
        for partition in topic.partitions {
            let mut replicas = partition.replica_nodes;
            let Some(place) = replicas.iter().position(|id| id.0 == node) else { continue };
            is_empty = false;
            // A partition that is already moving has a replica on each of them.
            let Some(&heir) = others.iter().find(|id| !replicas.contains(&BrokerId(**id))) else {
                continue;
            };
            replicas[place] = BrokerId(heir);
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
        wire.call(&request, 0).expect("an answer");
    }
    is_empty
}

/// Asks the cluster to forget a node. Returns whether it did: not while the node has replicas.
pub fn unregister(wire: &mut Wire, node: i32) -> bool {
    let request = UnregisterBrokerRequest::default().with_broker_id(BrokerId(node));
    let code = wire.call(&request, 0).expect("an answer").error_code;
    // An earlier attempt may have done it.
    code == 0 || code == BROKER_ID_NOT_REGISTERED
}

/// Has so many partitions of a topic led by the first of their replicas.
pub fn elect_preferred(wire: &mut Wire, topic: &str, partitions: usize) {
    let partitions = (0..).take(partitions).collect();
    let topic =
        TopicPartitions::default().with_topic(topic_name(topic)).with_partitions(partitions);
    let request = ElectLeadersRequest::default().with_topic_partitions(Some(vec![topic]));
    wait_until("the preferred replicas lead", PATIENCE, || {
        let answer = wire.call(&request, 2).expect("an answer");
        let results = answer.replica_election_results.iter().flat_map(|it| &it.partition_result);
        let leads = |code: i16| code == 0 || code == ELECTION_NOT_NEEDED;
        answer.error_code == 0 && results.clone().all(|result| leads(result.error_code))
    });
}

/// Writes a batch to a topic's first partition, as soon as this node leads it. Returns its offset.
pub fn produce_to(leader: &Node, topic: &str, batch: &Batch) -> i64 {
    let mut response = (-1, -1);
    wait_until("the leader acknowledges a batch", PATIENCE, || {
        response = leader.wire().produce(topic, batch.encode().freeze()).unwrap_or((-1, -1));
        response.0 == 0
    });
    response.1
}
