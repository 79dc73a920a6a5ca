//! Topics with replicas: made by hand, and watched through what nodes say of their partitions.

use std::{io, thread};

use kafka_protocol::messages::{
    BrokerId, CreateTopicsRequest, MetadataRequest,
    create_topics_request::{CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig},
    create_topics_response::CreatableTopicResult,
    metadata_request::MetadataRequestTopic,
    metadata_response::MetadataResponsePartition,
};

use crate::{
    any_node::RETRY_BACKOFF,
    cluster::{Cluster, PATIENCE},
    node::Node,
    programs::wait_until,
    wire::{Wire, text, topic_name},
};

/// What a change of metadata is told that may be asked for again.
pub const REQUEST_TIMED_OUT: i16 = 7;
/// As [`REQUEST_TIMED_OUT`].
pub const NOT_CONTROLLER: i16 = 41;
/// What is told of a topic that an earlier attempt has made.
pub const TOPIC_ALREADY_EXISTS: i16 = 36;

/// A partition, as one node knows it. Brokers are named by their `node.id`s.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Partition {
    /// Who leads it, if anybody does.
    pub leader: Option<usize>,
    /// Raised with each leader.
    pub leader_epoch: i32,
    /// All who should have its records, the preferred leader first.
    pub replicas: Vec<usize>,
    /// Who has all of them.
    pub isr: Vec<usize>,
}

/// A topic to be created.
#[must_use]
pub struct NewTopic(CreatableTopic);

impl NewTopic {
    /// With so many replicas of each partition, on brokers that the cluster chooses.
    pub fn new(name: &str, partitions: usize, replicas: usize) -> NewTopic {
        let topic = CreatableTopic::default()
            .with_name(topic_name(name))
            .with_num_partitions(i32::try_from(partitions).expect("few"))
            .with_replication_factor(i16::try_from(replicas).expect("few"));
        NewTopic(topic)
    }

    /// With a partition on each of these lists of brokers. The first broker is to lead it.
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

    /// With one more setting.
    pub fn set(mut self, key: &str, value: &str) -> NewTopic {
        let config = CreatableTopicConfig::default().with_name(text(key));
        self.0.configs.push(config.with_value(Some(text(value))));
        self
    }

    /// Creates it through this node, even while the metadata leader changes.
    ///
    /// # Panics
    /// If the cluster refuses it.
    pub fn create(self, node: &Node) {
        let name = &*self.0.name;
        let (mut wire, mut is_retry) = (node.wire(), false);
        wait_until(&format!("{name} is created"), PATIENCE, || {
            let created = self.try_to_create(&mut wire).expect("an answer");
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

    /// Asks for it once.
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

/// What a node says of a topic's partitions, in order.
///
/// # Errors
/// If the node does not answer, or does not know the topic.
pub fn partitions(node: &Node, name: &str) -> io::Result<Vec<Partition>> {
    partitions_by(&mut Wire::connect(node.port())?, name)
}

/// As [`partitions`], through a connection that there is.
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
    Ok(partitions.into_iter().map(known).collect())
}

fn known(partition: MetadataResponsePartition) -> Partition {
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

/// Waits until every node that runs says this of all partitions of a topic.
///
/// # Panics
/// If it takes longer than [`PATIENCE`]: then with what was said last.
pub fn wait_until_all(
    cluster: &Cluster,
    name: &str,
    what: &str,
    holds: impl Fn(&Partition) -> bool,
) {
    let mut last = String::new();
    let deadline = std::time::Instant::now() + PATIENCE;
    let running = || cluster.numbers().filter(|node| cluster[*node].is_running());
    while !running().all(|node| {
        let said = partitions(&cluster[node], name);
        last = format!("node {node}: {said:?}");
        said.is_ok_and(|partitions| partitions.iter().all(&holds))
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

/// The node that leads a partition, once there is one. Another node is asked.
#[must_use]
pub fn leader_of(asked: &Node, name: &str, partition: usize) -> usize {
    let mut leader = None;
    wait_until(&format!("{name}-{partition} has a leader"), PATIENCE, || {
        leader = partitions(asked, name).ok().and_then(|known| known[partition].leader);
        leader.is_some()
    });
    leader.expect("it was waited for")
}
