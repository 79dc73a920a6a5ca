//! Finds out what each replica of an offline partition has, and which one an election would choose.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::{
    BrokerId, DescribeTopicPartitionsRequest, ListOffsetsRequest,
    describe_topic_partitions_request::{Cursor, TopicRequest},
};
use tidelog_admin::{
    cluster_facts::{ClusterFacts, PartitionFacts},
    command_error::Failure,
    log_dirs,
    offset_lookup::Partition,
};
use tidelog_client::{
    Cluster,
    request_builders::{LIST_OFFSETS_VERSION, OffsetSpec, list_offsets, topic_name},
};

/// The replica id with which ListOffsets returns the log end offset of any replica.
const DEBUGGING_REPLICA_ID: BrokerId = BrokerId(-2);

/// A partition without a leader.
#[derive(Debug)]
pub(super) struct OfflinePartition {
    pub state: PartitionFacts,
    /// The replicas, in assignment order.
    pub replicas: Vec<ReplicaLog>,
    /// Whether the controller elects the best log. Apache Kafka elects the first running replica.
    pub compares_logs: bool,
    /// The end of its records in the remote store, if it has any. No election loses those.
    pub remote_end: Option<i64>,
}

/// What is known about one replica's log.
#[derive(Debug, Default)]
pub(super) struct ReplicaLog {
    pub broker: i32,
    pub is_running: bool,
    /// Whether it is in the ISR or the ELR, and so has every acknowledged record.
    pub is_complete: bool,
    pub end_offset: Option<i64>,
    /// The leader epoch of its last batch. Only Tidelog reports it.
    pub last_epoch: Option<i32>,
    pub bytes: Option<u64>,
    pub is_damaged: bool,
    pub is_suspect: bool,
}

impl OfflinePartition {
    pub fn name(&self) -> String {
        format!("{}-{}", self.state.topic, self.state.index)
    }

    /// Returns the replica that an unclean election would choose now, or `None` if none runs.
    pub fn expected_leader(&self) -> Option<&ReplicaLog> {
        let mut running = self.replicas.iter().filter(|replica| replica.is_running);
        if !self.compares_logs {
            return running.next();
        }
        // In reverse, so that the preferred replica wins a tie.
        running.rev().max_by_key(|log| {
            (log.last_epoch.filter(|_| !log.is_suspect), log.end_offset, !log.is_damaged)
        })
    }
}

/// Describes the replicas of these partitions, as far as the brokers support that.
pub(super) async fn describe(
    cluster: &mut Cluster,
    facts: &ClusterFacts,
    offline: Vec<&PartitionFacts>,
) -> Result<Vec<OfflinePartition>, Failure> {
    let topics = Vec::from_iter(BTreeSet::from_iter(offline.iter().map(|it| it.topic.clone())));
    let eligible = eligible_replicas(cluster, &topics).await?;
    let sizes = log_dirs::describe(cluster, Some(&topics)).await;
    let mut logs = BTreeMap::new();
    for (id, node) in &facts.nodes {
        let Some(report) = &node.report else {
            logs.extend(listed_logs(cluster, *id, &offline).await);
            continue;
        };
        logs.extend(report.offline_logs.iter().map(|log| {
            let described = ReplicaLog {
                end_offset: Some(log.log_end_offset.0),
                last_epoch: Some(log.last_epoch.0).filter(|epoch| *epoch >= 0),
                is_damaged: log.is_damaged,
                is_suspect: log.is_suspect,
                ..ReplicaLog::default()
            };
            ((*id, (log.topic.clone(), log.partition)), described)
        }));
    }
    let compares_logs = facts.is_tidelog();
    let described = offline.into_iter().map(|state| {
        let partition = (state.topic.clone(), state.index);
        let elr = eligible.get(&partition).map_or(&[][..], Vec::as_slice);
        let replicas = state.replicas.iter().map(|&broker| ReplicaLog {
            broker,
            is_running: facts.is_serving(broker),
            is_complete: state.isr.contains(&broker) || elr.contains(&BrokerId(broker)),
            bytes: sizes.replica_bytes(broker, &partition),
            ..logs.remove(&(broker, partition.clone())).unwrap_or_default()
        });
        let remote =
            state.replicas.iter().filter_map(|id| sizes.replica_remote_log(*id, &partition));
        let remote_end = remote.filter(|it| it.remote_bytes > 0).map(|it| it.remote_end.0).max();
        let (state, replicas) = (state.clone(), replicas.collect());
        OfflinePartition { state, replicas, compares_logs, remote_end }
    });
    Ok(described.collect())
}

/// Returns each partition's ELR (KIP-966). Without it, Kafka keeps the last leader in the ISR.
async fn eligible_replicas(
    cluster: &Cluster,
    topics: &[String],
) -> Result<BTreeMap<Partition, Vec<BrokerId>>, Failure> {
    let mut eligible = BTreeMap::new();
    let version = cluster.version::<DescribeTopicPartitionsRequest>(0..=0);
    // A request without topics would describe all of them.
    let Some(version) = version.filter(|_| !topics.is_empty()) else { return Ok(eligible) };
    let named = topics.iter().map(|name| TopicRequest::default().with_name(topic_name(name)));
    let mut request =
        DescribeTopicPartitionsRequest::default().with_topics(named.collect()).with_cursor(None);
    loop {
        let response = cluster.send(&request, version).await?;
        for topic in response.topics {
            let name = topic.name.map(|name| name.to_string()).unwrap_or_default();
            eligible.extend(topic.partitions.into_iter().map(|partition| {
                let elr = partition.eligible_leader_replicas.unwrap_or_default();
                ((name.clone(), partition.partition_index), elr)
            }));
        }
        let Some(next) = response.next_cursor else { return Ok(eligible) };
        let cursor = Cursor::default().with_topic_name(next.topic_name);
        request.cursor = Some(cursor.with_partition_index(next.partition_index));
    }
}

/// Lists the log end offsets of a broker that sends no report. Empty if it doesn't respond.
async fn listed_logs(
    cluster: &mut Cluster,
    broker: i32,
    offline: &[&PartitionFacts],
) -> BTreeMap<(i32, Partition), ReplicaLog> {
    let hosted = Vec::from_iter(offline.iter().filter(|it| it.replicas.contains(&broker)));
    let topics = hosted.chunk_by(|a, b| a.topic == b.topic).flat_map(|of_topic| {
        let indexes = Vec::from_iter(of_topic.iter().map(|partition| partition.index));
        list_offsets(topic_name(&of_topic[0].topic), indexes, OffsetSpec::End).topics
    });
    let request = ListOffsetsRequest::default()
        .with_replica_id(DEBUGGING_REPLICA_ID)
        .with_topics(topics.collect());
    let mut logs = BTreeMap::new();
    let Ok(client) = cluster.broker(BrokerId(broker)).await else { return logs };
    let Ok(response) = client.call(&request, LIST_OFFSETS_VERSION).await else { return logs };
    for topic in &response.topics {
        for listed in topic.partitions.iter().filter(|listed| listed.error_code == 0) {
            let log = ReplicaLog { end_offset: Some(listed.offset), ..ReplicaLog::default() };
            logs.insert((broker, (topic.name.to_string(), listed.partition_index)), log);
        }
    }
    logs
}
