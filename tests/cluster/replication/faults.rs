//! Faults that several scenarios inject, and what nodes log about them.

use tidelog_tests::{cluster::Cluster, links::Way};

/// What is said while an empty directory wants a `node.id` whose old owner may be alive.
pub const OF_THE_WIPED: [&str; 3] =
    ["a broker is refused", "has no cluster yet", "which has another data directory"];

/// What befalls a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Silence {
    /// It stands still.
    Stopped,
    /// What it sends is lost.
    Mute,
    /// What others send to it is lost.
    Deaf,
    /// Both.
    CutOff,
}

pub fn isolate(cluster: &mut Cluster, node: usize, silence: Silence) {
    match silence {
        Silence::Stopped => cluster[node].pause(),
        Silence::Mute => set_one_way(cluster, node, Way::Silent, Way::Open),
        Silence::Deaf => set_one_way(cluster, node, Way::Open, Way::Silent),
        Silence::CutOff => cluster.links().set_around(node, Way::Silent),
    }
}

pub fn heal(cluster: &mut Cluster, node: usize, silence: Silence) {
    match silence {
        Silence::Stopped => cluster[node].resume(),
        _ => cluster.links().set_around(node, Way::Open),
    }
}

/// Decides what becomes of what a node sends, and of what others send to it.
fn set_one_way(cluster: &Cluster, node: usize, sent: Way, received: Way) {
    for other in cluster.numbers().filter(|other| *other != node) {
        cluster.links().set_one_way(node, other, sent);
        cluster.links().set_one_way(other, node, received);
    }
}
