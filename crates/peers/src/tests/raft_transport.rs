//! Tests that Raft messages arrive in order, even after a link was silent or closed.

use std::{
    io,
    sync::{Mutex, mpsc},
    thread,
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_raft::{
    TransportReport,
    eraftpb::{Entry, Message, MessageType},
};
use tidelog_testkit::check_speed;
use tidelog_types::{BrokerId, Uuid};

use super::harness::{
    NameServer, Node, ProxyMode, TcpProxy, eventually, listener, member, refusing_address,
};
use crate::{KnownPeer, NodeInfo, discovery::dns::Resolver, shared_state::PeersOptions};

/// Starts two nodes. The second is reached through a proxy.
fn pair() -> (Node, Node, TcpProxy) {
    let [(one, first), (two, second)] = [listener(), listener()];
    let proxy = TcpProxy::to(&second);
    let seeds = vec![proxy.address.clone()];
    let one = Node::start(NodeInfo { seeds, ..member(1, &first) }, one);
    let two = Node::start(member(2, &proxy.address), two);
    one.reaches(&two);
    (one, two, proxy)
}

#[test]
fn messages_arrive_in_order_on_each_lane_and_are_timed() {
    let began = Instant::now();
    let (one, two, _proxy) = pair();
    for index in 1..=1000 {
        one.send(&two, MessageType::MsgAppend, index);
        two.send(&one, MessageType::MsgAppendResponse, index);
    }
    let all: Vec<u64> = (1..=1000).collect();
    eventually("all appends arrive", || two.group.indexes(MessageType::MsgAppend) == all);
    let responses = || one.group.indexes(MessageType::MsgAppendResponse);
    eventually("all answers arrive", || responses() == all);
    let round_trip = one.peers.round_trip(two.me.raft_id).expect("it was reached");
    assert!(round_trip <= began.elapsed(), "{round_trip:?}");
}

#[test]
fn traffic_resumes_within_a_second_after_a_silent_link_recovers() {
    // The silences are below both timeouts, above only the outbound timeout, and above both.
    let silences = [300, 1500, 4200].map(Duration::from_millis);
    thread::scope(|scope| silences.map(|silence| scope.spawn(move || heal_after(silence))).len());
}

fn heal_after(silence: Duration) {
    let (one, two, proxy) = pair();
    proxy.mode.send_replace(ProxyMode::Silent);
    let began = Instant::now();
    eventually("the silence is over", || {
        one.send(&two, MessageType::MsgHeartbeat, 1);
        began.elapsed() > silence
    });
    proxy.mode.send_replace(ProxyMode::Forward);
    let healed = one.reaches(&two);
    check_speed(&format!("reconnecting after {silence:?}"), healed, Duration::from_secs(1));
}

#[test]
fn heartbeats_bypass_stalled_appends_and_dropped_messages_are_reported() {
    let (one, two, proxy) = pair();
    proxy.mode.send_replace(ProxyMode::StallAfter(1 << 20));
    let (from, to) = (one.me.raft_id, two.me.raft_id);
    let entry = Entry { data: vec![7; 1 << 20].into(), ..Entry::default() };
    let mut append =
        Message { from, to, index: 1, entries: vec![entry].into(), ..Message::default() };
    append.set_msg_type(MessageType::MsgAppend);
    one.peers.transport().send(vec![append; 64]);
    let unreachable = TransportReport::Unreachable { raft_id: to };
    assert!(lock(&one.group.reports).contains(&unreachable), "64 MiB do not fit");
    assert!(one.metrics.messages_dropped(two.me.node_id).get() > 0);
    one.reaches(&two);
    assert_eq!(two.group.indexes(MessageType::MsgAppend), [0_u64; 0]);
    proxy.mode.send_replace(ProxyMode::Forward);
    eventually("appends arrive again", || {
        one.send(&two, MessageType::MsgAppend, 2);
        two.group.indexes(MessageType::MsgAppend).contains(&2)
    });
}

#[test]
fn a_moved_node_is_found_through_dns() {
    let [(one, first), (two, second), (again, third)] = [listener(), listener(), listener()];
    let names = NameServer::default();
    let (_, port) = second.rsplit_once(':').expect("a port");
    let name = format!("node2:{port}");
    names.add(&name, &second);
    let one = Node::start_with_options(names.options(), member(1, &first), one);
    one.attach();
    let there = KnownPeer { raft_id: 102, node_id: BrokerId(2), address: name.clone() };
    one.peers.set_members(vec![there]);
    let _left = two.try_clone().expect("a socket"); // keeps the old port reserved
    let two = Node::start_with_options(names.options(), member(2, &name), two);
    two.attach();
    one.reaches(&two);
    drop(two);
    names.add(&name, &third);
    let again = Node::start_with_options(names.options(), member(2, &name), again);
    again.attach();
    one.reaches(&again);
}

#[test]
fn a_hanging_dns_lookup_does_not_block_other_peers() {
    let [(one, first), (three, third)] = [listener(), listener()];
    let (_hangs, until_the_end) = mpsc::sync_channel::<()>(1);
    let (until_the_end, there) = (Mutex::new(until_the_end), third.parse().expect("an address"));
    let resolver = Resolver::new(move |name| match name {
        "gone:1" => Err(io::Error::other(lock(&until_the_end).recv().expect_err("the end"))),
        _ => Ok(vec![there]),
    });
    let one = Node::start_with_options(
        PeersOptions { resolver, ..PeersOptions::default() },
        member(1, &first),
        one,
    );
    one.attach();
    let known = [(2, "gone:1"), (3, "node3:1")].map(|(number, address)| {
        let NodeInfo { raft_id, node_id, address, .. } = member(number, address);
        KnownPeer { raft_id, node_id, address }
    });
    one.peers.set_members(known.to_vec());
    one.reaches(&Node::start(member(3, &third), three));
}

#[test]
fn a_node_with_an_unresolvable_name_is_reached_at_its_source_ip() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let one = Node::start_with_options(NameServer::default().options(), member(1, &first), one);
    one.attach();
    let (_, port) = second.rsplit_once(':').expect("a port");
    let me = NodeInfo { seeds: vec![first], ..member(2, &format!("unknown:{port}")) };
    let two = Node::start(me, two);
    one.reaches(&two);
}

#[test]
fn a_closed_link_is_reported_and_reconnected() {
    let (one, two, proxy) = pair();
    proxy.mode.send_replace(ProxyMode::Cut);
    let unreachable = TransportReport::Unreachable { raft_id: two.me.raft_id };
    eventually("Raft hears of it", || {
        one.send(&two, MessageType::MsgAppend, 0);
        lock(&one.group.reports).contains(&unreachable)
    });
    proxy.mode.send_replace(ProxyMode::Forward);
    one.reaches(&two);
}

#[test]
fn a_snapshot_resumes_after_the_link_breaks() {
    let (one, two, proxy) = pair();
    let data: Vec<u8> = (0..5_u32 << 20).map(|place| (place % 251) as u8).collect();
    let (from, to) = (one.me.raft_id, two.me.raft_id);
    let mut message = Message { from, to, ..Message::default() };
    message.set_msg_type(MessageType::MsgSnapshot);
    message.mut_snapshot().mut_metadata().index = 9;
    message.mut_snapshot().data = data.clone().into();
    // No connection lasts for more than two chunks.
    proxy.mode.send_replace(ProxyMode::CutAfter(5 << 19));
    one.peers.transport().send(vec![message.clone()]);
    let arrived = || {
        let messages = lock(&two.group.messages);
        messages.iter().find(|message| message.get_msg_type() == MessageType::MsgSnapshot).cloned()
    };
    eventually("the snapshot arrives", || arrived().is_some());
    assert!(arrived() == Some(message), "another snapshot arrived");
    let delivered = TransportReport::Snapshot { raft_id: to, delivered: true };
    eventually("Raft hears of it", || lock(&one.group.reports).contains(&delivered));
}

#[test]
fn a_snapshot_that_cannot_arrive_is_reported() {
    let (one, first) = listener();
    let snapshot_timeout = Duration::from_millis(300);
    let options = PeersOptions { snapshot_timeout, ..PeersOptions::default() };
    let one = Node::start_with_options(options, member(1, &first), one);
    one.attach();
    let (_nobody, address) = refusing_address();
    one.peers.set_members(vec![KnownPeer { raft_id: 102, node_id: BrokerId(2), address }]);
    let (from, to) = (one.me.raft_id, 102);
    let mut message = Message { from, to, ..Message::default() };
    message.set_msg_type(MessageType::MsgSnapshot);
    message.mut_snapshot().data = vec![7; 100].into();
    one.peers.transport().send(vec![message]);
    let failed = TransportReport::Snapshot { raft_id: to, delivered: false };
    eventually("Raft hears of it", || lock(&one.group.reports).contains(&failed));
}

#[test]
fn nodes_whose_addresses_all_changed_reconnect_when_one_has_the_new_seeds() {
    let known = |node: &NodeInfo| KnownPeer {
        raft_id: node.raft_id,
        node_id: node.node_id,
        address: node.address.clone(),
    };
    let left = [refusing_address(), refusing_address(), refusing_address()];
    let mut old = left.iter().zip(1..).map(|((_, address), number)| member(number, address));
    let old = [0; 3].map(|_| old.next().expect("three of them"));
    let listeners = [listener(), listener(), listener()];
    let new = listeners.each_ref().map(|(_, address)| address.clone());
    let mut number = 0;
    let nodes = listeners.map(|(listener, address)| {
        number += 1;
        let seeds = if number == 1 { new.to_vec() } else { vec![old[0].address.clone()] };
        let node = Node::start(NodeInfo { seeds, ..member(number, &address) }, listener);
        node.peers.set_members(old.iter().map(known).collect());
        node
    });
    for (from, to) in [(0, 1), (1, 0), (1, 2), (2, 1), (0, 2), (2, 0)] {
        nodes[from].reaches(&nodes[to]);
    }
}

#[test]
fn a_quickly_restarted_node_replaces_its_previous_incarnation() {
    let (one, two, _proxy) = pair();
    drop(two);
    let (again, address) = listener();
    let restarted = NodeInfo {
        incarnation_id: Uuid([99; 16]),
        seeds: vec![one.me.address.clone()],
        ..member(2, &address)
    };
    let again = Node::start(restarted, again);
    again.reaches(&one);
    one.reaches(&again);
}
