//! Tests that a node with a stale data directory is notified and does not participate.

use tidelog_types::Uuid;
use tokio::time::timeout;

use super::harness::{Node, TEST_TIMEOUT, client_runtime, eventually, listener, member};
use crate::{KnownPeer, NodeInfo, StaleDirectory, incarnation};

/// Starts member 2 with the given start number and generation, and member 1, which remembers its
/// fifth start.
fn start(start: u32, generation: u32) -> (Node, Node, String) {
    let [(one, first), (two, second)] = [listener(), listener()];
    let one = Node::start(NodeInfo { generation: 1, ..member(1, &first) }, one);
    let incarnation_id = incarnation(start, Uuid([9; 16]));
    let seeds = vec![first.clone()];
    let two_me = NodeInfo { incarnation_id, generation, seeds, ..member(2, &second) };
    let NodeInfo { raft_id, node_id, ref address, .. } = two_me;
    one.peers.set_members(vec![KnownPeer { raft_id, node_id, address: address.clone() }]);
    one.peers.set_incarnations([(raft_id, incarnation(5, Uuid([7; 16])))]);
    (one, Node::start_detached(two_me, two), first)
}

fn probe_staleness(node: &Node) -> Option<StaleDirectory> {
    client_runtime().block_on(node.peers.survey(TEST_TIMEOUT));
    node.peers.stale_directory()
}

#[test]
fn a_restored_directory_is_notified_and_rejoins_under_a_new_raft_id() {
    let (one, mut two, by) = start(4, 1);
    assert_eq!(probe_staleness(&two), Some(StaleDirectory::Restored { by }));
    two.attach();
    two.peers.reset_identity(999);
    assert_eq!(probe_staleness(&two), None, "it has promised nothing");
    two.me.raft_id = 999;
    two.reaches(&one);
}

/// A node accepts connections before it has read its metadata, so it may detect a rollback late.
#[test]
fn an_admitted_peer_is_notified_when_its_rollback_is_detected_later() {
    let (one, two, by) = start(6, 1);
    two.attach();
    two.reaches(&one);
    one.peers.set_incarnations([(two.me.raft_id, incarnation(7, Uuid([7; 16])))]);
    let told = client_runtime().block_on(async { timeout(TEST_TIMEOUT, two.peers.stale()).await });
    assert_eq!(told, Ok(StaleDirectory::Restored { by }));
}

#[test]
fn a_later_start_is_not_stale() {
    let (one, two, _) = start(6, 1);
    assert_eq!(probe_staleness(&two), None);
    two.attach();
    two.reaches(&one);
}

#[test]
fn an_excluded_node_is_notified_by_a_peer_of_the_new_generation() {
    let (_one, two, by) = start(6, 0);
    let behind = Some(StaleDirectory::Excluded { by, generation: 1 });
    assert_eq!(probe_staleness(&two), behind);
    two.peers.reset_identity(999);
    assert_eq!(two.peers.generation(), 1, "it takes over that of the others");
    eventually("nothing more is said of it", || probe_staleness(&two).is_none());
}
