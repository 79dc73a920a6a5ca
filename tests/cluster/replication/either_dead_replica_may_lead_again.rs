//! Two replicas that die together don't need each other to return.

use rustix::process::Signal;
use tidelog_tests::{
    cluster::Cluster,
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use crate::options;

const PAIR: &str = "pair";

/// Both have everything, so the first one that returns leads, whichever it is.
#[test]
fn either_of_two_replicas_that_died_together_may_lead_again() {
    let mut cluster = Cluster::start(3, options());
    let leader = cluster.leader();
    let pair: Vec<usize> = cluster.numbers().filter(|node| *node != leader).collect();
    let topic = NewTopic::on(PAIR, &[&pair]).set("min.insync.replicas", "1");
    topic.create(&cluster[leader]);
    for returning in [pair[0], pair[1]] {
        wait_until_in_sync(&cluster, PAIR, 2);
        // Neither may acknowledge anything once the other one is gone, nor be heard for longer.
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
