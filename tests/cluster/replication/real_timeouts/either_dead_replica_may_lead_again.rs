//! Tests that when two replicas fail together, either can become leader without waiting for the
//! other.

use rustix::process::Signal;
use tidelog_tests::{
    cluster::Cluster,
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use crate::options;

const PAIR: &str = "pair";

/// Both replicas have all acknowledged records, so the first one to return becomes leader.
#[test]
fn either_of_two_replicas_that_died_together_may_lead_again() {
    let mut cluster = Cluster::start(3, options().real_timeouts());
    let leader = cluster.leader();
    let pair: Vec<usize> = cluster.numbers().filter(|node| *node != leader).collect();
    let topic = NewTopic::on(PAIR, &[&pair]).set("min.insync.replicas", "1");
    topic.create(&cluster[leader]);
    for returning in [pair[0], pair[1]] {
        wait_until_in_sync(&cluster, PAIR, 2);
        // Pause both replicas before killing them, so that neither acknowledges a write or sends a
        // heartbeat after the other is gone.
        pair.iter().for_each(|node| cluster[*node].signal(Signal::STOP));
        pair.iter().for_each(|node| cluster[*node].pause());
        pair.iter().for_each(|node| cluster[*node].kill());
        cluster[returning].restart();
        // As the next controller, the node is ready before the dead leader's session expires.
        wait_until_all(&cluster, PAIR, "led by the returned node", |it| {
            it.leader == Some(returning)
        });
        cluster.restart();
    }
}
