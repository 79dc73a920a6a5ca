//! Queries leaders for their log ends, and for the offsets at which unclean elections have cut.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Instant,
};

use tidelog_peers::{Request, Response};
use tidelog_types::{BrokerId, TopicIdPartition, replica_history::ReplicaHistory};
use tokio::task::JoinSet;

use crate::{
    coordinator::group::lag_offset_lookup::REQUEST_TIMEOUT, lifecycle::Cluster,
    node_context::NodeContext, partition::replica_manager::ReplicaManager,
};

/// The most partitions in one request. Limited because heartbeats share the connection.
const PARTITIONS_MAX: usize = 250;

/// Returns the history of each of these partitions on this broker.
pub(crate) fn look_up(
    replicas: &ReplicaManager,
    ids: &[TopicIdPartition],
) -> Vec<Option<ReplicaHistory>> {
    let topics = replicas.topics();
    ids.iter().map(|id| topics.with_id(id.topic_id)?.log(id.partition)?.history()).collect()
}

/// Returns the history of each partition whose leader responds.
pub(super) async fn query(
    NodeContext { me, replicas, cluster, image, .. }: &NodeContext,
    ids: HashSet<TopicIdPartition>,
) -> HashMap<TopicIdPartition, ReplicaHistory> {
    let image = image.load_full();
    let mut by_leader: BTreeMap<BrokerId, Vec<TopicIdPartition>> = BTreeMap::new();
    for id in ids {
        if let Some(leader) = image.topics().partition(id).and_then(|it| it.leader) {
            by_leader.entry(leader).or_default().push(id);
        }
    }
    let local = by_leader.remove(me).unwrap_or_default();
    let mut responses = Vec::from_iter(local.iter().copied().zip(look_up(replicas, &local)));
    let mut requests = JoinSet::new();
    if let Some(cluster) = cluster {
        for (leader, ids) in by_leader {
            let request = query_broker(Arc::clone(cluster), leader, ids);
            requests.spawn_on(request, &cluster.peers.runtime());
        }
    }
    while let Some(response) = requests.join_next().await {
        responses.extend(response.unwrap_or_default());
    }
    let served = responses.into_iter().filter_map(|(id, history)| Some((id, history?)));
    served.filter(|(_, history)| history.leader_end.is_some()).collect()
}

async fn query_broker(
    cluster: Arc<Cluster>,
    broker: BrokerId,
    ids: Vec<TopicIdPartition>,
) -> Vec<(TopicIdPartition, Option<ReplicaHistory>)> {
    let (deadline, mut found) = (Instant::now() + REQUEST_TIMEOUT, Vec::new());
    for ids in ids.chunks(PARTITIONS_MAX) {
        let response = cluster.peers.send(broker, Request::ReadHistories(ids.to_vec()), deadline);
        let Ok(Response::ReadHistories(histories)) = response.await else { break };
        found.extend(ids.iter().copied().zip(histories));
    }
    found
}
