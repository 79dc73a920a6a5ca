//! Requests the time of day from each voter, for the broker's `ClusterClock`.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_peers::{Request, Response};
use tokio::{task::JoinSet, time::sleep};

use super::Cluster;

/// Time between two rounds of requests, in a small cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two rounds while no majority of voters has responded.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// A reading lags by the time that its response took, so a slower response is dropped.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Polls the voters' clocks until the node stops.
pub(super) async fn poll_voter_clocks(cluster: Arc<Cluster>) {
    let me = cluster.raft.status().raft_id;
    loop {
        let voters = cluster.raft.group().voters;
        cluster.clock.set_voters(me, &voters);
        let others = voters.into_iter().filter(|voter| *voter != me);
        let requests: JoinSet<()> =
            others.map(|voter| request_time(Arc::clone(&cluster), voter)).collect();
        requests.join_all().await;
        let interval = POLL_INTERVAL * cluster.peers.idle_slowdown();
        sleep(if cluster.clock.is_known() { interval } else { RETRY_BACKOFF }).await;
    }
}

/// Requests one voter's time. A voter that doesn't respond keeps its last reading.
async fn request_time(cluster: Arc<Cluster>, voter: u64) {
    let Some(node) = cluster.peers.node_id(voter) else { return };
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    match cluster.peers.send(node, Request::Time, deadline).await {
        Ok(Response::Time { wall_ms }) if Instant::now() <= deadline => {
            cluster.clock.on_voter_time(voter, wall_ms);
        }
        Ok(_) | Err(_) => {}
    }
}
