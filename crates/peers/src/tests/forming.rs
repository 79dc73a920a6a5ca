//! New nodes find each other, whatever the order in which they start.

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
    strangers::written,
};
use crate::{
    ClusterAt, FormError, Formed, Introduction, KnownPeer, shared::Surroundings, wire::Welcome,
};

/// What a node waits for in vain is waited for this long.
const A_WHILE: Duration = Duration::from_millis(250);

/// A new node whose cluster, if it founds one, has its number as id.
fn new(number: u8, address: &str, seeds: &[&str]) -> Introduction {
    let seeds = seeds.iter().map(|seed| (*seed).to_owned()).collect();
    Introduction { cluster_id: None, is_new: true, seeds, ..member(number, address) }
}

/// Starts a new node, which takes part as soon as it has a cluster.
fn form(me: Introduction, listener: TcpListener) -> Receiver<(Node, Result<Formed, FormError>)> {
    form_in(Surroundings::default(), me, listener)
}

fn form_in(
    around: Surroundings,
    me: Introduction,
    listener: TcpListener,
) -> Receiver<(Node, Result<Formed, FormError>)> {
    let (formed, result) = sync_channel(1);
    thread::spawn(move || {
        let node = Node::start_in(around, me, listener);
        let result = node.peers.form(&mut || Uuid([node.me.node_id.0 as u8; 16]));
        if result.is_ok() {
            node.attach();
        }
        let _ = formed.send((node, result));
    });
    result
}

fn formed(node: &Receiver<(Node, Result<Formed, FormError>)>) -> (Node, Formed) {
    let (node, result) = node.recv_timeout(Duration::from_secs(20)).expect("a cluster in time");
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
    let mut start = |place: usize| {
        let (number, (listener, address)) = listeners[place].take().expect("starts once");
        form(new(number, &address, &seeds), listener)
    };
    let (first, second) = (start(order[0]), start(order[1]));
    assert!(matches!(first.recv_timeout(A_WHILE), Err(RecvTimeoutError::Timeout)));
    let nodes = [first, second, start(order[2])];
    let mut results = nodes.each_ref().map(formed);
    results.sort_by_key(|(node, _)| node.me.node_id);
    let cluster_id = Uuid([1; 16]);
    let joined = Formed::Joined { cluster_id };
    let found = results.each_ref().map(|(_, formed)| *formed);
    assert_eq!(found, [Formed::Founded { cluster_id }, joined, joined], "{order:?}");
}

#[test]
fn a_cluster_forms_by_itself_once_the_names_of_its_nodes_are_known() {
    let names = NameServer::default();
    let places = [1, 2, 3].map(|number| {
        let (listener, address) = listener();
        let (_, port) = address.rsplit_once(':').expect("a port");
        (number, format!("node{number}:{port}"), address, listener)
    });
    let seeds = places.each_ref().map(|(_, name, ..)| name.clone());
    let seeds = seeds.each_ref().map(String::as_str);
    let nodes = places.map(|(number, name, address, listener)| {
        (form_in(names.around(), new(number, &name, &seeds), listener), name, address)
    });
    for (node, name, address) in &nodes {
        assert!(matches!(node.recv_timeout(A_WHILE), Err(RecvTimeoutError::Timeout)), "{name}");
        names.learn(name, address);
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
    let wiped = Introduction {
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
    let alone = Node::start_apart(new(2, &second, &[&first]), two);
    assert!(matches!(one.recv_timeout(A_WHILE), Err(RecvTimeoutError::Timeout)));
    drop(alone);
    let two = form(new(2, &second, &[&first, &second]), two_again);
    let cluster_id = Uuid([1; 16]);
    let (one, two) = (formed(&one), formed(&two)); // neither stops before the other is there
    assert_eq!((one.1, two.1), (Formed::Founded { cluster_id }, Formed::Joined { cluster_id }));
}

#[test]
fn a_node_whose_only_seed_is_itself_founds_a_cluster_at_once() {
    let (one, address) = listener();
    let cluster_id = Uuid([1; 16]);
    assert_eq!(formed(&form(new(1, &address, &[&address]), one)).1, Formed::Founded { cluster_id });
}

#[test]
fn a_founder_keeps_its_cluster_to_itself_until_it_takes_part() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let founder = Node::start_apart(new(1, &first, &[&first]), one);
    let founded = founder.peers.form(&mut || Uuid([7; 16]));
    let cluster_id = Uuid([7; 16]);
    assert_eq!(founded, Ok(Formed::Founded { cluster_id }));
    let joiner = form(new(2, &second, &[&first]), two);
    assert!(matches!(joiner.recv_timeout(A_WHILE), Err(RecvTimeoutError::Timeout)));
    founder.attach();
    assert_eq!(formed(&joiner).1, Formed::Joined { cluster_id });
}

#[test]
fn seeds_of_two_clusters_are_both_named() {
    let [(one, first), (two, second), (three, third)] = [listener(), listener(), listener()];
    let _one = Node::start(member(1, &first), one);
    let other = Introduction { cluster_id: Some(Uuid([2; 16])), ..member(2, &second) };
    let _two = Node::start(other, two);
    let three = form(new(3, &third, &[&second, &first]), three);
    let (_, result) = three.recv_timeout(Duration::from_secs(20)).expect("an answer");
    let expected = FormError::TwoClusters {
        seeds: [first, second],
        cluster_ids: [Uuid([1; 16]), Uuid([2; 16])],
    };
    assert_eq!(result, Err(expected));
}

#[test]
fn a_node_that_is_stopped_while_it_waits_says_so() {
    let [(one, first), (_two, second)] = [listener(), listener()];
    let node = Node::start_apart(new(1, &first, &[&first, &second]), one);
    let peers = node.peers.clone();
    let waiting = thread::spawn(move || peers.form(&mut || Uuid::ZERO));
    node.peers.stop();
    assert_eq!(waiting.join().expect("no panic"), Err(FormError::Stopped));
}

#[test]
fn a_node_without_other_members_tells_of_a_seed_that_belongs_to_another_cluster() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let seeds = vec![first.clone(), second.clone()];
    let one = Node::start(Introduction { seeds, ..member(1, &first) }, one);
    assert_eq!(one.peers.stranger(), None, "nobody is there yet");
    let cluster_id = Uuid([2; 16]);
    let other = Introduction { cluster_id: Some(cluster_id), ..member(2, &second) };
    let two = Node::start(other, two);
    let stranger = Some(ClusterAt { cluster_id, seed: second });
    eventually("it hears of the other cluster", || one.peers.stranger() == stranger);
    let Introduction { raft_id, node_id, address, .. } = member(3, "host3:1");
    one.peers.know(vec![KnownPeer { raft_id, node_id, address }]);
    assert_eq!(one.peers.stranger(), None, "the seed is wrong, and the cluster is not");
    one.peers.know(Vec::new());
    assert_eq!(one.peers.stranger(), stranger);
    drop(two);
    eventually("a seed that is gone belongs to nobody", || one.peers.stranger().is_none());
}

#[test]
fn a_seed_that_falls_silent_belongs_to_the_cluster_that_it_last_named() {
    let [(one, first), (slow, second)] = [listener(), listener()];
    slow.set_nonblocking(true).expect("a socket");
    let seeds = vec![first.clone(), second.clone()];
    let one = Node::start(Introduction { seeds, ..member(1, &first) }, one);
    let mut greeted = Vec::new();
    let mut wait_for_greetings = |count| {
        eventually("the seed is asked who it is", || {
            greeted.extend(slow.accept().map(|(socket, _)| socket));
            greeted.len() == count
        });
        greeted[count - 1].try_clone().expect("a socket")
    };
    let cluster_id = Uuid([2; 16]);
    let me = Introduction { cluster_id: Some(cluster_id), ..member(2, &second) };
    let welcome = Welcome { me, known: Vec::new(), has_forgotten: false, stored: None }.frame();
    wait_for_greetings(1).write_all(&written(&[welcome])).expect("an open connection");
    let stranger = Some(ClusterAt { cluster_id, seed: second });
    eventually("it hears of the other cluster", || one.peers.stranger() == stranger);
    wait_for_greetings(3); // the second one has ended in silence
    assert_eq!(one.peers.stranger(), stranger);
}
