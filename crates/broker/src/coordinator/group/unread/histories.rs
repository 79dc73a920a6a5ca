//! Collects the histories of a partition's replicas. Any of them may have served the consumer.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Instant,
};

use tidelog_metadata::MetadataImage;
use tidelog_peers::{Request, Response, RpcError};
use tidelog_types::{BrokerId, Clock, TopicIdPartition, read_history::ReplicaHistory};
use tokio::task::JoinSet;

use crate::{
    coordinator::group::lag_offset_lookup::REQUEST_TIMEOUT, lifecycle::Cluster,
    partition::replica_manager::ReplicaManager,
};

/// The most partitions in one request. Limited because heartbeats share the connection.
const PARTITIONS_MAX: usize = 250;

/// The responses for one partition. The times of their log starts are on this node's clock.
#[derive(Default)]
pub(super) struct PartitionHistory {
    pub replicas: Vec<ReplicaHistory>,
    /// Whether a replica runs a release that keeps no history.
    pub has_old_replica: bool,
}

/// Returns the history of each of these partitions on this broker.
pub(crate) fn look_up(
    replicas: &ReplicaManager,
    ids: &[TopicIdPartition],
) -> Vec<Option<ReplicaHistory>> {
    let topics = replicas.topics();
    ids.iter().map(|id| topics.with_id(id.topic_id)?.log(id.partition)?.history()).collect()
}

/// Queries all replicas. Omits the partitions whose leaders should respond, but don't.
pub(super) async fn query(
    me: BrokerId,
    replicas: &ReplicaManager,
    cluster: Option<&Arc<Cluster>>,
    image: &MetadataImage,
    ids: HashSet<TopicIdPartition>,
) -> HashMap<TopicIdPartition, PartitionHistory> {
    let mut by_broker: BTreeMap<BrokerId, Vec<TopicIdPartition>> = BTreeMap::new();
    for id in ids {
        for broker in image.topics().partition(id).iter().flat_map(|it| &it.replicas) {
            by_broker.entry(*broker).or_default().push(id);
        }
    }
    let mut found: HashMap<TopicIdPartition, PartitionHistory> = HashMap::new();
    let local = by_broker.remove(&me).unwrap_or_default();
    for (id, history) in local.iter().zip(look_up(replicas, &local)) {
        found.entry(*id).or_default().replicas.extend(history);
    }
    let mut requests = JoinSet::new();
    if let Some(cluster) = cluster {
        for (broker, ids) in by_broker {
            let request = query_broker(Arc::clone(cluster), broker, ids);
            requests.spawn_on(request, &cluster.peers.runtime());
        }
    }
    while let Some(responses) = requests.join_next().await {
        for (id, response) in responses.unwrap_or_default() {
            let history = found.entry(id).or_default();
            history.has_old_replica |= response.is_none();
            history.replicas.extend(response);
        }
    }
    found.retain(|_, it| it.has_old_replica || it.leader().is_some());
    found
}

impl PartitionHistory {
    /// Returns the number of replicas whose history reaches back to this time.
    pub fn replicas_since(&self, time_us: i64) -> usize {
        let oldest = self.replicas.iter().filter_map(|it| it.reads.starts.first());
        oldest.filter(|it| it.since_us <= time_us).count()
    }

    pub fn leader(&self) -> Option<&ReplicaHistory> {
        self.replicas.iter().find(|it| it.leader_end.is_some())
    }
}

/// Returns a broker's histories, or `None` for each if its release has none.
async fn query_broker(
    cluster: Arc<Cluster>,
    broker: BrokerId,
    ids: Vec<TopicIdPartition>,
) -> Vec<(TopicIdPartition, Option<ReplicaHistory>)> {
    let (deadline, mut found) = (Instant::now() + REQUEST_TIMEOUT, Vec::new());
    for ids in ids.chunks(PARTITIONS_MAX) {
        match cluster.peers.send(broker, Request::ReadHistories(ids.to_vec()), deadline).await {
            Ok(Response::ReadHistories(histories)) => {
                for (id, history) in ids.iter().zip(histories) {
                    found.extend(history.map(|it| (*id, Some(on_clock(it, &*cluster.clock)))));
                }
            }
            Err(RpcError::Unsupported { .. }) => found.extend(ids.iter().map(|id| (*id, None))),
            Ok(_) | Err(_) => break,
        }
    }
    found
}

/// Converts the times of a response. Its delay makes a deletion seem later, never earlier.
fn on_clock(mut history: ReplicaHistory, clock: &dyn Clock) -> ReplicaHistory {
    let shift_us = (clock.elapsed().as_micros() as i64).saturating_sub(history.now_us);
    for start in &mut history.reads.starts {
        start.since_us = start.since_us.saturating_add(shift_us);
    }
    history
}
