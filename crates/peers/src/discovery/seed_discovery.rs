//! Greets the seeds, so that a new node finds its cluster and existing nodes find each other.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tidelog_base::{Backoff, RepeatFilter};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tracing::{info, warn};

use crate::{
    discovery::{
        backup_restore_detection::{StoredState, Survey},
        cluster_formation::{
            FormationDecision, SeedCluster, SeedError, SeedResponse, WaitReason, advertised_seeds,
            decide,
        },
        node_info::NodeInfo,
        outdated_nodes::OutdatedNode,
    },
    network::{
        backoff::{BACKOFF_MIN, jittered},
        dial::{Target, greet},
    },
    peers::FormError,
    shared_state::PeersInner,
    wire::ConnectionError,
};

/// The maximum backoff between two rounds, and between two attempts to reach one seed.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The interval at which a new node logs again what it is waiting for.
const REPEAT_AFTER: Duration = Duration::from_secs(10);
/// Limits a seed's greetings. Each of their steps has a shorter timeout of its own.
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);

/// The outcome of greeting one address of a name.
pub(super) struct Greeting {
    /// `None` if the name doesn't resolve.
    socket: Option<SocketAddr>,
    result: Result<(NodeInfo, Option<StoredState>), ConnectionError>,
}

impl Greeting {
    /// Returns the node that responded, if this release can't work with it.
    pub(super) fn outdated(&self) -> Option<&OutdatedNode> {
        match &self.result {
            Err(ConnectionError::Outdated(node)) => Some(node),
            Ok(_) | Err(_) => None,
        }
    }
}

/// Greets all seeds in rounds until a new node can found or join a cluster. Also returns the
/// generation of the cluster to join.
pub(crate) async fn form(shared: &Arc<PeersInner>) -> Result<(FormationDecision, u32), FormError> {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    let mut throttle = RepeatFilter::new(REPEAT_AFTER);
    loop {
        let started = Instant::now();
        let rounds =
            shared.seeds.iter().map(|seed| greet_each_address(shared, seed, GREETING_TIMEOUT));
        let mut responses = Vec::new();
        for (seed, greetings) in shared.seeds.iter().zip(join_all(rounds).await) {
            for greeting in greetings {
                if let Some(node) = greeting.outdated().filter(|node| node.cluster_id.is_some()) {
                    return Err(FormError::Outdated(node.clone()));
                }
                responses.push(seed_response(seed, greeting));
            }
        }
        shared.update_me(|me| me.seeds = advertised_seeds(&shared.seeds, &responses));
        let WaitReason { whom, errors } = match decide(&shared.me(), &responses) {
            FormationDecision::Wait(waiting) => waiting,
            FormationDecision::TwoClusters(clusters) => return Err(two_clusters(clusters)),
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
    let mut addresses: BTreeSet<String> = shared.seeds.iter().cloned().collect();
    addresses.extend(shared.book().advertised_peers().into_iter().map(|known| known.address));
    addresses.remove(&me.address);
    let greet = |address| greet_each_address(shared, address, limit);
    let responses = join_all(addresses.iter().map(String::as_str).map(greet)).await;
    let others = responses.into_iter().flatten().flat_map(|greeting| greeting.result);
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
        let greetings = greet_each_address(&shared, &seed, GREETING_TIMEOUT).await;
        let nodes = || greetings.iter().flat_map(|it| &it.result).map(|(node, _)| node);
        let errors = || greetings.iter().filter_map(|it| it.result.as_ref().err());
        let foreign_cluster =
            nodes().filter_map(|node| node.cluster_id).find(|id| Some(*id) != me.cluster_id);
        // A timeout does not mean that the seed has changed its cluster.
        if nodes().count() > 0 || !errors().any(|it| matches!(it, ConnectionError::TimedOut(_))) {
            shared.update_foreign_seed(&seed, foreign_cluster);
        }
        // Connection failures to known peers are logged elsewhere. A rejection here points to a
        // wrong seed.
        let rejection = errors().find(|error| matches!(error, ConnectionError::Rejected(_)));
        if let Some(cluster_id) = foreign_cluster.map(|id| id.to_string()) {
            if last_warning.replace(cluster_id.clone()).as_ref() != Some(&cluster_id) {
                warn!(
                    seed,
                    cluster_id, "a node listed in cluster.seeds belongs to a different cluster"
                );
            }
        } else if let Some(why) = rejection.map(ToString::to_string) {
            if last_warning.replace(why.clone()).as_ref() != Some(&why) {
                warn!(seed, why, "a node listed in cluster.seeds rejected this node");
            }
        } else if nodes().count() > 0 {
            last_warning = None;
            wait_while_connected(&shared, &seed, &Vec::from_iter(nodes())).await;
        }
        sleep_until(started + jittered(backoff.delay())).await;
    }
}

/// Waits until greeting a seed, at which `nodes` responded, may find a node that isn't connected.
async fn wait_while_connected(shared: &PeersInner, seed: &str, nodes: &[&NodeInfo]) {
    let my_raft_id = shared.me().raft_id;
    let is_up = |raft_id| raft_id == my_raft_id || shared.is_up(raft_id);
    // A name that no node advertises may gain the address of any member.
    let is_shared = nodes.iter().all(|node| node.address != seed);
    while nodes.iter().all(|node| is_up(node.raft_id)) {
        sleep(BACKOFF_MAX * shared.idle_slowdown()).await;
        let members = if is_shared { shared.book().members() } else { continue };
        if members.is_empty() || !members.iter().all(|(raft_id, _)| is_up(*raft_id)) {
            return;
        }
    }
}

/// Greets every address of a `host:port`, because each may be another node. Omits the failures in
/// an IP version in which no node responds, if one does in the other.
pub(super) async fn greet_each_address(
    shared: &Arc<PeersInner>,
    address: &str,
    limit: Duration,
) -> Vec<Greeting> {
    let (deadline, late) = (Instant::now() + limit, || ConnectionError::TimedOut(limit));
    let resolved = timeout_at(deadline, shared.options.resolver.resolve(address)).await;
    let sockets = match resolved.unwrap_or_else(|_| Err(late())) {
        Ok(sockets) => BTreeSet::from_iter(sockets),
        Err(error) => return vec![Greeting { socket: None, result: Err(error) }],
    };
    let greetings = sockets.into_iter().map(Some).map(|socket| async move {
        let result = timeout_at(deadline, greet(shared, Target { address, socket })).await;
        Greeting { socket, result: result.unwrap_or_else(|_| Err(late())) }
    });
    let mut greetings = join_all(greetings).await;
    let version = |greeting: &Greeting| greeting.socket.map(|socket| socket.is_ipv6());
    let used: BTreeSet<_> = greetings.iter().filter(|it| it.result.is_ok()).map(version).collect();
    greetings.retain(|greeting| used.is_empty() || used.contains(&version(greeting)));
    greetings
}

fn seed_response(seed: &str, Greeting { socket, result }: Greeting) -> SeedResponse {
    let resolved = socket.filter(|socket| socket.to_string() != seed);
    let at = resolved.map(|socket| format!(" at {}", socket.ip())).unwrap_or_default();
    let result = result.map(|(node, _)| node).map_err(|broken| match broken {
        ConnectionError::Rejected(why) => SeedError::Rejected(why),
        ConnectionError::Outdated(node) => SeedError::Rejected(node.to_string()),
        // A client listener closes the connection like this.
        ConnectionError::Closed => {
            SeedError::Unreachable(format!("{broken}{at}; is that the controller listener's port?"))
        }
        broken => SeedError::Unreachable(format!("{broken}{at}")),
    });
    SeedResponse { seed: seed.to_owned(), result }
}

fn two_clusters([one, other]: [SeedCluster; 2]) -> FormError {
    FormError::TwoClusters {
        seeds: [one.seed, other.seed],
        cluster_ids: [one.cluster_id, other.cluster_id],
    }
}
