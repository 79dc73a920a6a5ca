//! Reads a cluster's brokers, replicas and running moves through Kafka's protocol.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kafka_protocol::messages::{
    DescribeClusterRequest, DescribeClusterResponse, metadata_response::MetadataResponsePartition,
};
use tidelog_balancer::{Broker, Layout, Partition, Placement};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::{copy_room, growing_topics, mirror};
use tidelog_types::BrokerId;

use super::{
    configs::BrokerConfigs,
    requests::{self, broker_ids, check, with_failover},
};
use crate::{
    command_error::Failure,
    log_dirs::{self, LogDirs},
    offset_lookup::Partition as PartitionKey,
    text::printable,
    topic::schemas_topic::SchemasTopic,
};

/// The first version of DescribeCluster that lists fenced brokers (KIP-1073).
const FENCED_BROKERS_FROM: i16 = 2;

/// The state of a cluster at one time.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// The brokers in the order of their ids, and the partitions in the order of their keys.
    pub layout: Layout,
    pub running: BTreeMap<PartitionKey, RunningMove>,
    /// The topics that shrink with the cluster: the internal ones, the schema registry's, and those
    /// that are still growing to the default replication factor.
    pub shrinking_topics: BTreeSet<String>,
    pub log_dirs: LogDirs,
    pub configs: BrokerConfigs,
}

/// A reassignment in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningMove {
    /// The old and the new replicas.
    pub replicas: Vec<BrokerId>,
    pub adding: Vec<BrokerId>,
    pub removing: Vec<BrokerId>,
}

impl RunningMove {
    pub fn original_replicas(&self) -> Vec<BrokerId> {
        self.replicas.iter().copied().filter(|id| !self.adding.contains(id)).collect()
    }

    pub fn target_replicas(&self) -> Vec<BrokerId> {
        self.replicas.iter().copied().filter(|id| !self.removing.contains(id)).collect()
    }
}

impl Snapshot {
    pub async fn read(cluster: &mut Cluster) -> Result<Snapshot, Failure> {
        Snapshot::poll(cluster, true).await
    }

    /// Reads the cluster. Without `reads_configs` every broker counts as open, and a broker that
    /// doesn't respond can't make the call fail.
    pub async fn poll(cluster: &mut Cluster, reads_configs: bool) -> Result<Snapshot, Failure> {
        with_failover(cluster, async |cluster| Snapshot::try_read(cluster, reads_configs).await)
            .await
    }

    async fn try_read(cluster: &mut Cluster, reads_configs: bool) -> Result<Snapshot, Failure> {
        // The metadata of a moving partition lists its old and its new replicas. A plan must not
        // take those for its replication factor, even if the move starts or ends right now.
        let mut running = requests::list(cluster).await?;
        cluster.refresh(None).await?;
        running.extend(requests::list(cluster).await?);

        let mut snapshot = Snapshot { running, ..Snapshot::default() };
        let described = describe_cluster(cluster).await?;
        snapshot.layout.brokers = brokers_in(&described);
        let growing = described.unknown_tagged_fields.get(&growing_topics::TAG);
        snapshot.shrinking_topics =
            growing.and_then(|json| mirror::decode(json)).unwrap_or_default();
        snapshot.log_dirs = log_dirs::describe(cluster, None).await;
        snapshot.add_partitions(cluster)?;
        snapshot.shrinking_topics.extend(SchemasTopic::find(cluster).await?.configured);
        snapshot.add_unlisted_brokers();
        if reads_configs {
            snapshot.configs = BrokerConfigs::read(cluster, &snapshot.layout.brokers).await?;
        }
        for broker in &mut snapshot.layout.brokers {
            let disk = snapshot.log_dirs.brokers.get(&broker.id.0).and_then(|dirs| dirs.disk);
            broker.free_bytes = disk.map(|disk| disk.usable_bytes);
            broker.placement = snapshot.configs.placement(broker.id);
        }
        Ok(snapshot)
    }

    fn add_partitions(&mut self, cluster: &Cluster) -> Result<(), Failure> {
        for topic in &cluster.metadata.topics {
            let Some(name) = &topic.name else { continue };
            check(topic.error_code, &format!("topic {}", name.as_str()), None)?;
            if topic.is_internal {
                self.shrinking_topics.insert(name.to_string());
            }
            for partition in &topic.partitions {
                self.layout.partitions.push(self.to_partition(name, partition));
            }
        }
        self.layout.partitions.sort_by(|a, b| (&a.topic, a.index).cmp(&(&b.topic, b.index)));
        Ok(())
    }

    fn to_partition(&self, topic: &str, metadata: &MetadataResponsePartition) -> Partition {
        let key = (topic.to_owned(), metadata.partition_index);
        let running = self.running.get(&key);
        let replicas = running
            .map_or_else(|| broker_ids(&metadata.replica_nodes), RunningMove::target_replicas);
        Partition {
            isr: broker_ids(&metadata.isr_nodes),
            leader: (metadata.leader_id.0 >= 0).then_some(BrokerId(metadata.leader_id.0)),
            size_bytes: self.log_dirs.partition_bytes(&key).unwrap_or(0),
            replication_factor: replicas.len(),
            is_movable: running.is_none(),
            replicas,
            topic: key.0,
            index: key.1,
        }
    }

    /// Before Kafka 4.0, only its replicas reveal a broker that is down.
    fn add_unlisted_brokers(&mut self) {
        let replicas = self.layout.partitions.iter().flat_map(|partition| &partition.replicas);
        let unlisted: BTreeSet<BrokerId> =
            replicas.copied().filter(|id| self.broker(*id).is_none()).collect();
        self.layout.brokers.extend(unlisted.into_iter().map(|id| open_broker(id, None, false)));
        self.layout.brokers.sort_by_key(|broker| broker.id);
    }

    pub fn broker(&self, id: BrokerId) -> Option<&Broker> {
        self.layout.brokers.iter().find(|broker| broker.id == id)
    }

    /// Returns how many bytes of new replicas a broker can take, if that is known.
    pub fn room_for_copies(&self, id: BrokerId) -> Option<u64> {
        let dirs = self.log_dirs.brokers.get(&id.0);
        let room = dirs.and_then(|dirs| copy_room::from_tagged_fields(&dirs.tagged_fields));
        // Apache Kafka reports only the free space.
        room.or(self.broker(id)?.free_bytes)
    }

    pub fn is_alive(&self, id: BrokerId) -> bool {
        self.broker(id).is_some_and(|broker| broker.is_alive)
    }

    /// Returns the nodes that the controller is removing.
    pub fn draining(&self) -> Vec<BrokerId> {
        let brokers = self.layout.brokers.iter();
        brokers.filter(|it| it.placement == Placement::Draining).map(|it| it.id).collect()
    }

    /// Returns whether no partition moves and no node is being removed. It ignores the placement
    /// in the layout, which a proposal may have changed.
    pub fn is_idle(&self) -> bool {
        let is_removing =
            |broker: &Broker| self.configs.placement(broker.id) == Placement::Draining;
        self.running.is_empty() && !self.layout.brokers.iter().any(is_removing)
    }

    pub fn partition(&self, (topic, index): &PartitionKey) -> Option<&Partition> {
        let partitions = &self.layout.partitions;
        let found = partitions.binary_search_by(|it| (&it.topic, it.index).cmp(&(topic, *index)));
        found.ok().map(|position| &partitions[position])
    }

    /// Returns the partitions that have a replica on a node, also one that is coming or leaving.
    pub fn partitions_on(&self, node: BrokerId) -> BTreeSet<PartitionKey> {
        let assigned = self.layout.partitions.iter().filter(|it| it.replicas.contains(&node));
        assigned.map(key_of).chain(self.moves_off(node)).collect()
    }

    /// Returns the partitions that move, or that must leave a node that is being removed.
    pub fn all_pending(&self) -> BTreeSet<PartitionKey> {
        let leaving = self.draining().into_iter().flat_map(|node| self.partitions_on(node));
        leaving.chain(self.running.keys().cloned()).collect()
    }

    /// Returns the partitions whose running move removes their replica from a node.
    pub fn moves_off(&self, node: BrokerId) -> Vec<PartitionKey> {
        let leaving = self.running.iter().filter(|(_, running)| running.removing.contains(&node));
        leaving.map(|(key, _)| key.clone()).collect()
    }
}

/// Lists the brokers, with the fenced ones if the cluster reports them.
pub async fn registered_brokers(cluster: &Cluster) -> Result<Vec<Broker>, Failure> {
    Ok(brokers_in(&describe_cluster(cluster).await?))
}

async fn describe_cluster(cluster: &Cluster) -> Result<DescribeClusterResponse, Failure> {
    let version = cluster.version::<DescribeClusterRequest>(0..=FENCED_BROKERS_FROM).unwrap_or(0);
    let request = DescribeClusterRequest::default()
        .with_include_fenced_brokers(version >= FENCED_BROKERS_FROM)
        .with_unknown_tagged_field(growing_topics::TAG, Bytes::new());
    let response = cluster.send(&request, version).await?;
    check(response.error_code, "cannot list the nodes", response.error_message.as_deref())?;
    Ok(response)
}

fn brokers_in(response: &DescribeClusterResponse) -> Vec<Broker> {
    let brokers = response.brokers.iter().map(|broker| {
        let rack = broker.rack.as_ref().map(ToString::to_string);
        open_broker(BrokerId(broker.broker_id.0), rack, !broker.is_fenced)
    });
    brokers.collect()
}

pub(super) fn open_broker(id: BrokerId, rack: Option<String>, is_alive: bool) -> Broker {
    Broker { id, rack, is_alive, placement: Placement::Open, free_bytes: None }
}

pub fn key_of(partition: &Partition) -> PartitionKey {
    (partition.topic.clone(), partition.index)
}

/// Formats a partition as `orders-3`.
pub fn partition_name((topic, index): &PartitionKey) -> String {
    format!("{}-{index}", printable(topic))
}
