//! Asks the seeds who they are: a new node to find its cluster, the others to find each other.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use crate::{
    dial::greet,
    forming::{ClusterAt, Decision, SeedAnswer, Unknown, Waiting, decide},
    pace::{Backoff, Repeats},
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

/// Asks all seeds once who they are. What they say of this node is kept by whoever hears it.
pub(crate) async fn greet_once(shared: &Arc<PeersInner>) {
    let me = shared.me();
    let others = me.seeds.iter().filter(|seed| **seed != me.address);
    join_all(others.map(|seed| greet(shared, seed))).await;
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
