//! Test helpers that create replicated topics and read their partition state from nodes' metadata.

use std::{io, thread};

use kafka_protocol::messages::{
    BrokerId, CreateTopicsRequest, MetadataRequest,
    create_topics_request::{CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig},
    create_topics_response::CreatableTopicResult,
    metadata_request::MetadataRequestTopic,
    metadata_response::MetadataResponsePartition,
};

use crate::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    failover_client::RETRY_BACKOFF,
    node::Node,
    wire::{Wire, text, topic_name},
};

/// A retriable error code for a metadata change that timed out.
pub const REQUEST_TIMED_OUT: i16 = 7;
/// A retriable error code for a metadata change sent to a node that isn't the controller.
pub const NOT_CONTROLLER: i16 = 41;
/// The error code that a retry gets if an earlier attempt created the topic.
pub const TOPIC_ALREADY_EXISTS: i16 = 36;

/// A partition, as one node knows it. Brokers are named by their `node.id`s.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Partition {
    /// The partition's leader, if it has one.
    pub leader: Option<usize>,
    /// The leader epoch, which increases with each new leader.
    pub leader_epoch: i32,
    /// The assigned replicas, the preferred leader first.
    pub replicas: Vec<usize>,
    /// The in-sync replicas.
    pub isr: Vec<usize>,
}

/// A topic to be created.
#[must_use]
pub struct NewTopic(CreatableTopic);

impl NewTopic {
    /// Describes a topic with this replication factor, placed on brokers that the controller
    /// chooses.
    pub fn new(name: &str, partitions: usize, replicas: usize) -> NewTopic {
        let topic = CreatableTopic::default()
            .with_name(topic_name(name))
            .with_num_partitions(i32::try_from(partitions).expect("few"))
            .with_replication_factor(i16::try_from(replicas).expect("few"));
        NewTopic(topic)
    }

    /// Describes a topic with an explicit replica list for each partition. The first broker of a
    /// list is the preferred leader.
    pub fn on(name: &str, partitions: &[&[usize]]) -> NewTopic {
        let assignment = |(index, brokers): (i32, &&[usize])| {
            let brokers = brokers.iter().map(|broker| broker_id(*broker)).collect();
            CreatableReplicaAssignment::default()
                .with_partition_index(index)
                .with_broker_ids(brokers)
        };
        let topic = CreatableTopic::default()
            .with_name(topic_name(name))
            .with_num_partitions(-1)
            .with_replication_factor(-1)
            .with_assignments((0..).zip(partitions).map(assignment).collect());
        NewTopic(topic)
    }

    /// Adds a topic setting.
    pub fn set(mut self, key: &str, value: &str) -> NewTopic {
        let config = CreatableTopicConfig::default().with_name(text(key));
        self.0.configs.push(config.with_value(Some(text(value))));
        self
    }

    /// Creates the topic through this node, retrying while the controller changes.
    ///
    /// # Panics
    /// If the cluster rejects the topic.
    pub fn create(self, node: &Node) {
        let name = &*self.0.name;
        let (mut wire, mut is_retry) = (node.wire(), false);
        wait_until(&format!("{name} is created"), CLUSTER_TIMEOUT, || {
            let created = self.try_to_create(&mut wire).expect("a response");
            match created.error_code {
                0 => true,
                TOPIC_ALREADY_EXISTS if is_retry => true,
                REQUEST_TIMED_OUT | NOT_CONTROLLER => {
                    is_retry = true;
                    thread::sleep(RETRY_BACKOFF);
                    false
                }
                code => panic!("{name} was refused with {code}: {:?}", created.error_message),
            }
        });
    }

    /// Sends one CreateTopics request, without retries.
    ///
    /// # Errors
    /// As [`Wire::call`].
    pub fn try_to_create(&self, wire: &mut Wire) -> io::Result<CreatableTopicResult> {
        let topics = vec![self.0.clone()];
        let request = CreateTopicsRequest::default().with_timeout_ms(30_000).with_topics(topics);
        Ok(wire.call(&request, 7)?.topics.remove(0))
    }
}

fn broker_id(node: usize) -> BrokerId {
    BrokerId(i32::try_from(node).expect("few nodes"))
}

/// Returns a topic's partitions, in order, from this node's metadata.
///
/// # Errors
/// If the node does not respond, or does not know the topic.
pub fn partitions(node: &Node, name: &str) -> io::Result<Vec<Partition>> {
    partitions_by(&mut Wire::connect(node.port())?, name)
}

/// Like [`partitions`], but uses an existing connection.
///
/// # Errors
/// As [`partitions`].
pub fn partitions_by(wire: &mut Wire, name: &str) -> io::Result<Vec<Partition>> {
    let topic = MetadataRequestTopic::default().with_name(Some(topic_name(name)));
    let request = MetadataRequest::default().with_topics(Some(vec![topic]));
    let topic = wire.call(&request, 12)?.topics.remove(0);
    if topic.error_code != 0 {
        return Err(io::Error::other(format!("{name}: error {}", topic.error_code)));
    }
    let mut partitions = topic.partitions;
    partitions.sort_by_key(|partition| partition.partition_index);
    Ok(partitions.into_iter().map(to_partition).collect())
}

fn to_partition(partition: MetadataResponsePartition) -> Partition {
    let nodes = |brokers: Vec<BrokerId>| {
        let nodes = brokers.iter().filter_map(|broker| usize::try_from(broker.0).ok());
        nodes.collect()
    };
    Partition {
        leader: usize::try_from(partition.leader_id.0).ok(),
        leader_epoch: partition.leader_epoch,
        replicas: nodes(partition.replica_nodes),
        isr: nodes(partition.isr_nodes),
    }
}

/// Waits until `holds` is true of all partitions of a topic in every running node's metadata.
///
/// # Panics
/// On timeout, with the last metadata that a node returned.
pub fn wait_until_all(
    cluster: &Cluster,
    name: &str,
    what: &str,
    holds: impl Fn(&Partition) -> bool,
) {
    let mut last = String::new();
    let deadline = std::time::Instant::now() + CLUSTER_TIMEOUT;
    let running = || cluster.numbers().filter(|node| cluster[*node].is_running());
    while !running().all(|node| {
        let reported = partitions(&cluster[node], name);
        last = format!("node {node}: {reported:?}");
        reported.is_ok_and(|partitions| partitions.iter().all(&holds))
    }) {
        assert!(std::time::Instant::now() < deadline, "{name}: not {what} in time: {last}");
        thread::sleep(RETRY_BACKOFF);
    }
}

/// Waits until all partitions of a topic have a leader and this many replicas in sync.
pub fn wait_until_in_sync(cluster: &Cluster, name: &str, replicas: usize) {
    wait_until_all(cluster, name, &format!("{replicas} replicas in sync"), |partition| {
        partition.leader.is_some() && partition.isr.len() == replicas
    });
}

/// Waits until `node`'s metadata shows a leader for the partition, and returns the leader's id.
#[must_use]
pub fn leader_of(node: &Node, name: &str, partition: usize) -> usize {
    let mut leader = None;
    wait_until(&format!("{name}-{partition} has a leader"), CLUSTER_TIMEOUT, || {
        leader = partitions(node, name).ok().and_then(|known| known[partition].leader);
        leader.is_some()
    });
    leader.expect("it was waited for")
}
