//! Tests the pings of a node in a large cluster, of which only one other member runs.

use std::time::{Duration, Instant};

use tidelog_types::BrokerId;

use super::harness::{Node, ProxyMode, TcpProxy, eventually, listener, member, refusing_address};
use crate::{
    KnownPeer, NodeInfo, Request,
    network::ping_schedule::{PING_INTERVAL, PingSchedule, SLOW_PING_INTERVAL_MAX},
    wire::{FrameKind, Purpose},
};

/// Two nodes, the second behind a proxy, and further members whose address refuses connections.
struct LargeCluster {
    one: Node,
    two: Node,
    proxy: TcpProxy,
    _refusing: tokio::net::TcpSocket,
}

impl LargeCluster {
    fn start(peers: u8) -> LargeCluster {
        let [(first, first_address), (second, second_address)] = [listener(), listener()];
        let proxy = TcpProxy::to(&second_address);
        let one = Node::start(member(1, &first_address), first);
        let two = Node::start(member(2, &proxy.address), second);
        let (refusing, nowhere) = refusing_address();
        let absent = (3..peers + 2).map(|number| member(number, &nowhere));
        let known =
            |NodeInfo { raft_id, node_id, address, .. }| KnownPeer { raft_id, node_id, address };
        one.peers.set_members(absent.chain([two.me.clone()]).map(known).collect());
        LargeCluster { one, two, proxy, _refusing: refusing }
    }

    fn next_ping(&self, purpose: Purpose, awaits_response: bool) -> FrameKind {
        let shared = self.one.peers.shared();
        let link = shared.outgoing(self.two.me.raft_id).link();
        let schedule = PingSchedule { shared: shared.clone(), link, purpose };
        schedule.next(awaits_response).0.kind
    }

    /// Waits until the second node has received a slow ping.
    fn await_slow_ping(&self) {
        let inbound = &self.two.peers.shared().inbound;
        eventually("a slow ping arrives", || {
            let deadline = inbound.heartbeat_deadline(self.one.me.raft_id);
            deadline.is_some_and(|at| at.into_std() > Instant::now() + SLOW_PING_INTERVAL_MAX / 2)
        });
    }
}

#[test]
fn pings_are_slow_only_on_idle_connections_that_no_voter_watches() {
    use FrameKind::{Ping, SlowPing};
    let small = LargeCluster::start(5);
    assert_eq!(small.next_ping(Purpose::Urgent, false), Ping);
    let large = LargeCluster::start(6);
    let [one, two] = [&large.one, &large.two].map(|node| node.me.raft_id);
    for (voter, purpose, awaits_response, expected) in [
        (0, Purpose::Urgent, false, SlowPing),
        (one, Purpose::Urgent, false, Ping),
        (two, Purpose::Urgent, false, Ping),
        (two, Purpose::Requests, false, SlowPing),
        (0, Purpose::Requests, true, Ping),
    ] {
        *large.one.group.voters.lock().unwrap() = vec![voter];
        let found = large.next_ping(purpose, awaits_response);
        assert_eq!(found, expected, "{voter} {purpose:?} {awaits_response}");
    }
}

#[test]
fn any_other_frame_ends_the_silence_that_a_slow_ping_announced() {
    let cluster = LargeCluster::start(6);
    cluster.await_slow_ping();
    let LargeCluster { one, two, .. } = &cluster;
    eventually("the peer expects frequent pings again", || {
        one.reaches(two);
        let deadline = two.peers.shared().inbound.heartbeat_deadline(one.me.raft_id);
        deadline.is_some_and(|at| at.into_std() < Instant::now() + PING_INTERVAL * 4)
    });
}

/// With 250 peers the next slow ping is 25 s after the start, later than the test waits.
#[tokio::test]
async fn a_failed_request_reveals_a_broken_link_before_the_next_slow_ping() {
    let cluster = LargeCluster::start(250);
    cluster.await_slow_ping();
    cluster.proxy.mode.send_replace(ProxyMode::Silent);
    let deadline = Instant::now() + Duration::from_secs(10);
    cluster.one.peers.send(BrokerId(2), Request::Time, deadline).await.unwrap_err();
    eventually("the link is reported", || cluster.one.peers.broken_links().outbound[0].0 == 2);
}
