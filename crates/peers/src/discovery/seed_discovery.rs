//! Greets the seeds, so that a new node finds its cluster and existing nodes find each other.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tidelog_base::{Backoff, RepeatFilter};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};

use crate::{
    discovery::{
        backup_restore_detection::Survey,
        cluster_formation::{
            FormationDecision, SeedCluster, SeedError, SeedResponse, WaitReason, decide,
        },
    },
    network::{
        backoff::{BACKOFF_MIN, jittered},
        dial::{greet, greet_for_state},
    },
    shared_state::PeersInner,
    wire::ConnectionError,
};

/// The maximum backoff between two rounds, and between two attempts to reach one seed.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The interval at which a new node logs again what it is waiting for.
const REPEAT_AFTER: Duration = Duration::from_secs(10);

/// Greets all seeds in rounds until a new node can found or join a cluster. Also returns the
/// generation of the cluster to join.
pub(crate) async fn form(
    shared: &Arc<PeersInner>,
) -> Result<(FormationDecision, u32), [SeedCluster; 2]> {
    let me = shared.me();
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    let mut throttle = RepeatFilter::new(REPEAT_AFTER);
    loop {
        let started = Instant::now();
        let responses = join_all(me.seeds.iter().map(|seed| async {
            let result = greet(shared, seed).await.map_err(|broken| match broken {
                ConnectionError::Rejected(why) => SeedError::Rejected(why),
                // A client listener closes the connection like this.
                ConnectionError::Closed => SeedError::Unreachable(format!(
                    "{}; is that the controller listener's port?",
                    ConnectionError::Closed
                )),
                broken => SeedError::Unreachable(broken.to_string()),
            });
            SeedResponse { seed: seed.clone(), result }
        }));
        let responses = responses.await;
        let WaitReason { whom, errors } = match decide(&me, &responses) {
            FormationDecision::Wait(waiting) => waiting,
            FormationDecision::TwoClusters(clusters) => return Err(clusters),
            decided => {
                // Take the newest generation: a seed that was excluded from the cluster may respond
                // too.
                let generations =
                    responses.iter().filter_map(|response| response.result.as_ref().ok());
                let newest = generations.map(|node| node.generation).max();
                return Ok((decided, newest.unwrap_or(0)));
            }
        };
        if throttle.should_log_state(whom.clone(), Instant::now().into_std()) {
            info!(errors, "waiting for {whom}");
        }
        sleep_until(started + jittered(backoff.delay())).await;
    }
}

/// Greets the seeds and all known nodes once, and gives each `limit` to respond.
pub(crate) async fn survey(shared: &Arc<PeersInner>, limit: Duration) -> Survey {
    let me = shared.me();
    let mut addresses: BTreeSet<String> = me.seeds.iter().cloned().collect();
    addresses.extend(shared.book().advertised_peers().into_iter().map(|known| known.address));
    addresses.remove(&me.address);
    let greet = |address| timeout(limit, greet_for_state(shared, address));
    let responses = join_all(addresses.iter().map(String::as_str).map(greet)).await;
    let others = responses.into_iter().flatten().flatten();
    let others = others.filter(|(peer, _)| peer.cluster_id == me.cluster_id);
    // A seed may be another name of this node.
    let others = others.filter(|(peer, _)| peer.incarnation_id != me.incarnation_id);
    let mut survey = Survey::default();
    let nodes = others.map(|(peer, stored)| (peer.node_id, stored));
    for (node_id, stored) in nodes.chain([(me.node_id, shared.stored())]) {
        match stored {
            Some(stored) => drop(survey.waiting.insert(node_id, stored)),
            None => drop(survey.running.insert(node_id)),
        }
    }
    survey
}

/// Greets one seed whenever this node is not connected to it. This is how nodes find each other
/// after all their addresses have changed.
pub(crate) async fn keep_greeting(shared: Arc<PeersInner>, seed: String) {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    let mut last_warning = None;
    loop {
        let started = Instant::now();
        let me = shared.me();
        let result = greet(&shared, &seed).await;
        let cluster_id = result.as_ref().ok().and_then(|peer| peer.cluster_id);
        let foreign_cluster = cluster_id.filter(|cluster_id| Some(*cluster_id) != me.cluster_id);
        // A timeout does not mean that the seed has changed its cluster.
        if !matches!(result, Err(ConnectionError::TimedOut(_))) {
            shared.update_foreign_seed(&seed, foreign_cluster);
        }
        match (result, foreign_cluster) {
            (Ok(peer), _) if peer.raft_id == me.raft_id => return,
            (Ok(_), Some(cluster_id)) => {
                let its = cluster_id.to_string();
                if last_warning.as_ref() != Some(&its) {
                    warn!(
                        seed,
                        cluster_id = its,
                        "a node listed in cluster.seeds belongs to a different cluster"
                    );
                    last_warning = Some(its);
                }
            }
            (Ok(peer), None) => {
                last_warning = None;
                while shared.is_up(peer.raft_id) {
                    sleep(BACKOFF_MAX * shared.idle_slowdown()).await;
                }
            }
            // Connection failures to known peers are logged elsewhere. A rejection here points to a
            // wrong seed.
            (Err(ConnectionError::Rejected(why)), _) if last_warning.as_ref() != Some(&why) => {
                warn!(seed, why, "a node listed in cluster.seeds rejected this node");
                last_warning = Some(why);
            }
            (Err(_), _) => {}
        }
        sleep_until(started + jittered(backoff.delay())).await;
    }
}
