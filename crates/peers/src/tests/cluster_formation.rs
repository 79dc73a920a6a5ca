//! Tests that new nodes form one cluster, in whatever order they start.

use std::{
    io::Write as _,
    net::TcpListener,
    sync::mpsc::{Receiver, RecvTimeoutError, sync_channel},
    thread,
    time::Duration,
};

use tidelog_types::Uuid;

use super::{
    harness::{NameServer, Node, eventually, listener, member},
    protocol_violations::encode_frames,
};
use crate::{
    FormError, Formed, KnownPeer, NodeInfo, SeedCluster, shared_state::PeersOptions, wire::Welcome,
};

/// How long a test waits to confirm that something does not happen.
const QUIET_PERIOD: Duration = Duration::from_millis(250);

/// Returns the identity of a new node. If it founds a cluster, the cluster id is derived from
/// `number`.
fn new(number: u8, address: &str, seeds: &[&str]) -> NodeInfo {
    let seeds = seeds.iter().map(|seed| (*seed).to_owned()).collect();
    NodeInfo { cluster_id: None, is_new: true, seeds, ..member(number, address) }
}

/// Starts a new node, and attaches it as soon as it has founded or joined a cluster.
fn form(me: NodeInfo, listener: TcpListener) -> Receiver<(Node, Result<Formed, FormError>)> {
    form_with_options(PeersOptions::default(), me, listener)
}

fn form_with_options(
    options: PeersOptions,
    me: NodeInfo,
    listener: TcpListener,
) -> Receiver<(Node, Result<Formed, FormError>)> {
    let (formed, result) = sync_channel(1);
    thread::spawn(move || {
        let node = Node::start_with_options(options, me, listener);
        let result = node.peers.form(&mut || Uuid([node.me.node_id.0 as u8; 16]));
        if result.is_ok() {
            node.attach();
        }
        let _ = formed.send((node, result));
    });
    result
}

fn formed(node: &Receiver<(Node, Result<Formed, FormError>)>) -> (Node, Formed) {
    let (node, result) = node.recv_timeout(Duration::from_secs(60)).expect("a cluster in time");
    (node, result.expect("a cluster"))
}

#[test]
fn three_new_nodes_form_one_cluster_in_whatever_order_they_start() {
    let orders = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    thread::scope(|scope| orders.map(|order| scope.spawn(move || form_in_order(order))).len());
}

fn form_in_order(order: [usize; 3]) {
    let listeners = [1, 2, 3].map(|number| (number, listener()));
    let addresses = listeners.each_ref().map(|(_, (_, address))| address.clone());
    let seeds = addresses.each_ref().map(String::as_str);
    let mut listeners = listeners.map(Some);
    let mut start = |index: usize| {
        let (number, (listener, address)) = listeners[index].take().expect("starts once");
        form(new(number, &address, &seeds), listener)
    };
    let (first, second) = (start(order[0]), start(order[1]));
    assert!(matches!(first.recv_timeout(QUIET_PERIOD), Err(RecvTimeoutError::Timeout)));
    let nodes = [first, second, start(order[2])];
    let mut results = nodes.each_ref().map(formed);
    results.sort_by_key(|(node, _)| node.me.node_id);
    let cluster_id = Uuid([1; 16]);
    let joined = Formed::Joined { cluster_id };
    let found = results.each_ref().map(|(_, formed)| *formed);
    assert_eq!(found, [Formed::Founded { cluster_id }, joined, joined], "{order:?}");
}

#[test]
fn a_cluster_forms_once_the_host_names_of_its_nodes_resolve() {
    let names = NameServer::default();
    let places = [1, 2, 3].map(|number| {
        let (listener, address) = listener();
        let (_, port) = address.rsplit_once(':').expect("a port");
        (number, format!("node{number}:{port}"), address, listener)
    });
    let seeds = places.each_ref().map(|(_, name, ..)| name.clone());
    let seeds = seeds.each_ref().map(String::as_str);
    let nodes = places.map(|(number, name, address, listener)| {
        (form_with_options(names.options(), new(number, &name, &seeds), listener), name, address)
    });
    for (node, name, address) in &nodes {
        assert!(
            matches!(node.recv_timeout(QUIET_PERIOD), Err(RecvTimeoutError::Timeout)),
            "{name}"
        );
        names.add(name, address);
    }
    let cluster_id = Uuid([1; 16]);
    let joined = Formed::Joined { cluster_id };
    let results = nodes.each_ref().map(|(node, ..)| formed(node));
    let found = results.each_ref().map(|(_, formed)| *formed);
    assert_eq!(found, [Formed::Founded { cluster_id }, joined, joined]);
}

#[test]
fn a_wiped_founder_joins_the_cluster_that_the_others_remember() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let one_again = one.try_clone().expect("a socket");
    let seeds = [&*first, &*second];
    let (one, two) = (form(new(1, &first, &seeds), one), form(new(2, &second, &seeds), two));
    let (founder, member) = (formed(&one), formed(&two));
    let cluster_id = Uuid([1; 16]);
    let joined = Formed::Joined { cluster_id };
    assert_eq!((founder.1, member.1), (Formed::Founded { cluster_id }, joined));
    drop(founder);
    let wiped = NodeInfo {
        raft_id: 999,
        directory_id: Uuid([99; 16]),
        incarnation_id: Uuid([99; 16]),
        ..new(1, &first, &seeds)
    };
    assert_eq!(formed(&form(wiped, one_again)).1, joined);
}

#[test]
fn two_nodes_wait_while_they_name_different_seeds() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let two_again = two.try_clone().expect("a socket");
    let one = form(new(1, &first, &[&first, &second]), one);
    let alone = Node::start_detached(new(2, &second, &[&first]), two);
    assert!(matches!(one.recv_timeout(QUIET_PERIOD), Err(RecvTimeoutError::Timeout)));
    drop(alone);
    let two = form(new(2, &second, &[&first, &second]), two_again);
    let cluster_id = Uuid([1; 16]);
    let (one, two) = (formed(&one), formed(&two)); // keep both running until both have formed
    assert_eq!((one.1, two.1), (Formed::Founded { cluster_id }, Formed::Joined { cluster_id }));
}

#[test]
fn a_node_whose_only_seed_is_itself_founds_a_cluster_at_once() {
    let (one, address) = listener();
    let cluster_id = Uuid([1; 16]);
    assert_eq!(formed(&form(new(1, &address, &[&address]), one)).1, Formed::Founded { cluster_id });
}

#[test]
fn a_founder_does_not_advertise_its_cluster_until_it_is_attached() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let founder = Node::start_detached(new(1, &first, &[&first]), one);
    let founded = founder.peers.form(&mut || Uuid([7; 16]));
    let cluster_id = Uuid([7; 16]);
    assert_eq!(founded, Ok(Formed::Founded { cluster_id }));
    let joiner = form(new(2, &second, &[&first]), two);
    assert!(matches!(joiner.recv_timeout(QUIET_PERIOD), Err(RecvTimeoutError::Timeout)));
    founder.attach();
    assert_eq!(formed(&joiner).1, Formed::Joined { cluster_id });
}

#[test]
fn seeds_of_two_clusters_are_both_named() {
    let [(one, first), (two, second), (three, third)] = [listener(), listener(), listener()];
    let _one = Node::start(member(1, &first), one);
    let other = NodeInfo { cluster_id: Some(Uuid([2; 16])), ..member(2, &second) };
    let _two = Node::start(other, two);
    let three = form(new(3, &third, &[&second, &first]), three);
    let (_, result) = three.recv_timeout(Duration::from_secs(60)).expect("a response");
    let expected = FormError::TwoClusters {
        seeds: [first, second],
        cluster_ids: [Uuid([1; 16]), Uuid([2; 16])],
    };
    assert_eq!(result, Err(expected));
}

#[test]
fn forming_fails_when_the_node_is_stopped() {
    let [(one, first), (_two, second)] = [listener(), listener()];
    let node = Node::start_detached(new(1, &first, &[&first, &second]), one);
    let peers = node.peers.clone();
    let waiting = thread::spawn(move || peers.form(&mut || Uuid::ZERO));
    node.peers.stop();
    assert_eq!(waiting.join().expect("no panic"), Err(FormError::Stopped));
}

#[test]
fn a_sole_member_reports_a_seed_of_another_cluster() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let seeds = vec![first.clone(), second.clone()];
    let one = Node::start(NodeInfo { seeds, ..member(1, &first) }, one);
    assert_eq!(one.peers.foreign_seed(), None, "nobody is there yet");
    let cluster_id = Uuid([2; 16]);
    let other = NodeInfo { cluster_id: Some(cluster_id), ..member(2, &second) };
    let two = Node::start(other, two);
    let stranger = Some(SeedCluster { cluster_id, seed: second });
    eventually("it hears of the other cluster", || one.peers.foreign_seed() == stranger);
    let NodeInfo { raft_id, node_id, address, .. } = member(3, "host3:1");
    one.peers.set_members(vec![KnownPeer { raft_id, node_id, address }]);
    assert_eq!(one.peers.foreign_seed(), None, "the seed is wrong, and the cluster is not");
    one.peers.set_members(Vec::new());
    assert_eq!(one.peers.foreign_seed(), stranger);
    drop(two);
    eventually("a seed that is gone belongs to nobody", || one.peers.foreign_seed().is_none());
}

#[test]
fn a_seed_that_times_out_keeps_its_last_reported_cluster() {
    let [(one, first), (slow, second)] = [listener(), listener()];
    slow.set_nonblocking(true).expect("a socket");
    let seeds = vec![first.clone(), second.clone()];
    let one = Node::start(NodeInfo { seeds, ..member(1, &first) }, one);
    let mut greeted = Vec::new();
    let mut wait_for_greetings = |count: usize| {
        eventually("the seed is asked who it is", || {
            greeted.extend(slow.accept().map(|(socket, _)| socket));
            greeted.len() == count
        });
        greeted[count - 1].try_clone().expect("a socket")
    };
    let cluster_id = Uuid([2; 16]);
    let me = NodeInfo { cluster_id: Some(cluster_id), ..member(2, &second) };
    let welcome = Welcome { me, known: Vec::new(), is_rolled_back: false, stored: None }.frame();
    wait_for_greetings(1).write_all(&encode_frames(&[welcome])).expect("an open connection");
    let stranger = Some(SeedCluster { cluster_id, seed: second });
    eventually("it hears of the other cluster", || one.peers.foreign_seed() == stranger);
    wait_for_greetings(3); // by now the second greeting has timed out
    assert_eq!(one.peers.foreign_seed(), stranger);
}

#[test]
fn members_find_each_other_when_their_only_seed_gains_an_address() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let names = NameServer::default();
    names.add("pods:1", &first);
    let me = NodeInfo { seeds: vec!["pods:1".to_owned()], ..member(1, &first) };
    let one = Node::start_with_options(names.options(), me, one);
    one.attach();
    eventually("it has greeted itself", || one.metrics.received_bytes.get() > 0);
    let two = Node::start(member(2, &second), two);
    names.append("pods:1", &second);
    one.reaches(&two);
}
