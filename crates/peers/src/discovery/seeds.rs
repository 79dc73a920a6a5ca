//! Asks the seeds who they are: a new node to find its cluster, the others to find each other.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};

use crate::{
    discovery::{
        forming::{ClusterAt, Decision, SeedAnswer, Unknown, Waiting, decide},
        survey::Survey,
    },
    network::{
        dial::{greet, greet_for_state},
        pace::{Backoff, Repeats},
    },
    shared::PeersInner,
    wire::Broken,
};

/// Longest pause between two rounds, and between two attempts to reach one seed.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The log repeats after so long whom a new node waits for.
const REPEAT_AFTER: Duration = Duration::from_secs(10);

/// Asks all seeds, round after round, until it is clear what a new node does. With that comes the
/// generation of the cluster that it joins.
pub(crate) async fn form(shared: &Arc<PeersInner>) -> Result<(Decision, u32), [ClusterAt; 2]> {
    let me = shared.me();
    let mut backoff = Backoff::new(PAUSE_MAX);
    let mut repeats = Repeats::new(REPEAT_AFTER);
    loop {
        let began = Instant::now();
        let answers = join_all(me.seeds.iter().map(|seed| async {
            let said = greet(shared, seed).await.map_err(|broken| match broken {
                Broken::Refused(why) => Unknown::Refuses(why),
                // As a listener for clients does.
                Broken::Closed => Unknown::Missing(format!(
                    "{}; is that the port for other nodes?",
                    Broken::Closed
                )),
                broken => Unknown::Missing(broken.to_string()),
            });
            SeedAnswer { seed: seed.clone(), said }
        }));
        let answers = answers.await;
        let Waiting { whom, errors } = match decide(&me, &answers) {
            Decision::Wait(waiting) => waiting,
            Decision::TwoClusters(clusters) => return Err(clusters),
            decided => {
                // One that the cluster has left out may be alive too.
                let generations = answers.iter().filter_map(|answer| answer.said.as_ref().ok());
                let newest = generations.map(|node| node.generation).max();
                return Ok((decided, newest.unwrap_or(0)));
            }
        };
        if repeats.is_due(&whom, Instant::now().into_std()) {
            info!(errors, "waiting for {whom}");
        }
        sleep_until(began + backoff.pause()).await;
    }
}

/// Greets the seeds and all known nodes once, and gives each `limit` to respond.
pub(crate) async fn survey(shared: &Arc<PeersInner>, limit: Duration) -> Survey {
    let me = shared.me();
    let mut addresses: BTreeSet<String> = me.seeds.iter().cloned().collect();
    addresses.extend(shared.book().heard().into_iter().map(|known| known.address));
    addresses.remove(&me.address);
    let greet = |address| timeout(limit, greet_for_state(shared, address));
    let responses = join_all(addresses.iter().map(String::as_str).map(greet)).await;
    let others = responses.into_iter().flatten().flatten();
    let others = others.filter(|(it, _)| it.cluster_id == me.cluster_id);
    // A seed may be another name of this node.
    let others = others.filter(|(it, _)| it.incarnation_id != me.incarnation_id);
    let mut survey = Survey::default();
    let nodes = others.map(|(it, stored)| (it.node_id, stored));
    for (node_id, stored) in nodes.chain([(me.node_id, shared.stored())]) {
        match stored {
            Some(stored) => drop(survey.waiting.insert(node_id, stored)),
            None => drop(survey.running.insert(node_id)),
        }
    }
    survey
}

/// Keeps in touch with one seed, whoever it is: this is how nodes find each other whose addresses
/// have all changed.
pub(crate) async fn keep_greeting(shared: Arc<PeersInner>, seed: String) {
    let mut backoff = Backoff::new(PAUSE_MAX);
    let mut told = None;
    loop {
        let began = Instant::now();
        let me = shared.me();
        let said = greet(&shared, &seed).await;
        let cluster_id = said.as_ref().ok().and_then(|it| it.cluster_id);
        let stranger = cluster_id.filter(|cluster_id| Some(*cluster_id) != me.cluster_id);
        // One that is slow has not changed its cluster.
        if !matches!(said, Err(Broken::Silent(_))) {
            shared.heed_seed(&seed, stranger);
        }
        match (said, stranger) {
            (Ok(it), _) if it.raft_id == me.raft_id => return,
            (Ok(_), Some(cluster_id)) => {
                let its = cluster_id.to_string();
                if told.as_ref() != Some(&its) {
                    warn!(
                        seed,
                        cluster_id = its,
                        "a seed belongs to another cluster than this node"
                    );
                    told = Some(its);
                }
            }
            (Ok(it), None) => {
                told = None;
                while shared.is_up(it.raft_id) {
                    sleep(PAUSE_MAX).await;
                }
            }
            // Connections to known nodes speak for themselves. Here it is the seed that is wrong.
            (Err(Broken::Refused(why)), _) if told.as_ref() != Some(&why) => {
                warn!(seed, why, "a seed refuses this node");
                told = Some(why);
            }
            (Err(_), _) => {}
        }
        sleep_until(began + backoff.pause()).await;
    }
}
