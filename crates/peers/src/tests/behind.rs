//! Nodes whose directories are behind what others know of them are told so, and take no part.

use tidelog_types::Uuid;
use tokio::time::timeout;

use super::harness::{Node, PATIENCE, clients, eventually, listener, member};
use crate::{Behind, Introduction, KnownPeer, incarnation};

/// The member 2 in this start of its directory, and the member 1, which remembers the fifth one.
fn start(start: u32, generation: u32) -> (Node, Node, String) {
    let [(one, first), (two, second)] = [listener(), listener()];
    let one = Node::start(Introduction { generation: 1, ..member(1, &first) }, one);
    let incarnation_id = incarnation(start, Uuid([9; 16]));
    let seeds = vec![first.clone()];
    let two_me = Introduction { incarnation_id, generation, seeds, ..member(2, &second) };
    let Introduction { raft_id, node_id, ref address, .. } = two_me;
    one.peers.know(vec![KnownPeer { raft_id, node_id, address: address.clone() }]);
    one.peers.remember([(raft_id, incarnation(5, Uuid([7; 16])))]);
    (one, Node::start_apart(two_me, two), first)
}

fn ask_whether_behind(node: &Node) -> Option<Behind> {
    clients().block_on(node.peers.survey(PATIENCE));
    node.peers.known_behind()
}

#[test]
fn a_directory_hears_what_it_has_forgotten_and_begins_anew_under_another_raft_id() {
    let (one, mut two, by) = start(4, 1);
    assert_eq!(ask_whether_behind(&two), Some(Behind::PutBack { by }));
    two.attach();
    two.peers.begin_anew(999);
    assert_eq!(ask_whether_behind(&two), None, "it has promised nothing");
    two.me.raft_id = 999;
    two.reaches(&one);
}

/// A node listens before it has read its metadata.
#[test]
fn a_directory_that_was_let_in_hears_what_is_remembered_later() {
    let (one, two, by) = start(6, 1);
    two.attach();
    two.reaches(&one);
    one.peers.remember([(two.me.raft_id, incarnation(7, Uuid([7; 16])))]);
    let told = clients().block_on(async { timeout(PATIENCE, two.peers.behind()).await });
    assert_eq!(told, Ok(Behind::PutBack { by }));
}

#[test]
fn a_later_start_is_no_news() {
    let (one, two, _) = start(6, 1);
    assert_eq!(ask_whether_behind(&two), None);
    two.attach();
    two.reaches(&one);
}

#[test]
fn a_node_that_was_left_out_hears_it_from_whoever_went_on() {
    let (_one, two, by) = start(6, 0);
    let behind = Some(Behind::LeftOut { by, generation: 1 });
    assert_eq!(ask_whether_behind(&two), behind);
    two.peers.begin_anew(999);
    assert_eq!(two.peers.generation(), 1, "it takes over that of the others");
    eventually("nothing more is said of it", || ask_whether_behind(&two).is_none());
}
