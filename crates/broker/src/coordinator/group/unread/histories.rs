//! Collects the histories of a partition's replicas. Each remembers only the time since its start.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Instant,
};

use tidelog_peers::{Request, Response};
use tidelog_types::{BrokerId, Clock, TopicIdPartition, replica_history::ReplicaHistory};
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

/// Queries all replicas, and converts their times to this node's clock. Omits a partition unless
/// its leader responds and no other replica claims to lead it.
pub(super) async fn query(
    NodeContext { me, replicas, cluster, image, .. }: &NodeContext,
    ids: HashSet<TopicIdPartition>,
) -> HashMap<TopicIdPartition, Vec<ReplicaHistory>> {
    let image = image.load_full();
    let mut by_broker: BTreeMap<BrokerId, Vec<TopicIdPartition>> = BTreeMap::new();
    for id in ids {
        for broker in image.topics().partition(id).iter().flat_map(|it| &it.replicas) {
            by_broker.entry(*broker).or_default().push(id);
        }
    }
    let local = by_broker.remove(me).unwrap_or_default();
    let local = local.iter().zip(look_up(replicas, &local));
    let mut responses = Vec::from_iter(local.filter_map(|(id, it)| Some((*me, *id, it?))));
    let mut requests = JoinSet::new();
    if let Some(cluster) = cluster {
        for (broker, ids) in by_broker {
            let request = query_broker(Arc::clone(cluster), broker, ids);
            requests.spawn_on(request, &cluster.peers.runtime());
        }
    }
    while let Some(response) = requests.join_next().await {
        responses.extend(response.unwrap_or_default());
    }
    let (mut found, mut disputed) = (HashMap::<_, Vec<_>>::new(), HashSet::new());
    for (broker, id, history) in responses {
        let leader = image.topics().partition(id).and_then(|it| it.leader);
        disputed.extend((history.leader_end.is_some() && leader != Some(broker)).then_some(id));
        found.entry(id).or_default().push(history);
    }
    found.retain(|id, all| !disputed.contains(id) && all.iter().any(|it| it.leader_end.is_some()));
    found
}

async fn query_broker(
    cluster: Arc<Cluster>,
    broker: BrokerId,
    ids: Vec<TopicIdPartition>,
) -> Vec<(BrokerId, TopicIdPartition, ReplicaHistory)> {
    let (deadline, mut found) = (Instant::now() + REQUEST_TIMEOUT, Vec::new());
    for ids in ids.chunks(PARTITIONS_MAX) {
        let response = cluster.peers.send(broker, Request::ReadHistories(ids.to_vec()), deadline);
        let Ok(Response::ReadHistories(histories)) = response.await else { break };
        for (id, history) in ids.iter().zip(histories) {
            found.extend(history.map(|it| (broker, *id, on_clock(it, &*cluster.clock))));
        }
    }
    found
}

/// Converts the times of a response. Its delay makes a deletion seem later, never earlier.
fn on_clock(mut history: ReplicaHistory, clock: &dyn Clock) -> ReplicaHistory {
    let shift_us = (clock.elapsed().as_micros() as i64).saturating_sub(history.now_us);
    for start in &mut history.starts {
        start.since_us = start.since_us.saturating_add(shift_us);
    }
    history
}
