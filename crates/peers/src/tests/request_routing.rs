//! Tests that requests reach the right node and are never executed twice.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_types::{BrokerEpoch, BrokerId, ErrorCode, Uuid};

use super::harness::{
    Node, ProxyMode, TcpProxy, client_request, listener, member, refusing_address,
};
use crate::{KnownPeer, NodeInfo, Request, Response, RpcError};

fn request(number: i32) -> Request {
    Request::ProducerIds { broker_id: BrokerId(number), broker_epoch: BrokerEpoch(5) }
}

fn response_from(number: i32) -> Result<Response, RpcError> {
    Ok(Response::Rejected { code: ErrorCode::None, message: number.to_string() })
}

fn in_ten_seconds() -> Instant {
    Instant::now() + Duration::from_secs(10)
}

#[tokio::test]
async fn a_node_that_knows_one_seed_finds_the_leader() {
    let [(one, first), (two, second), (three, third)] = [listener(), listener(), listener()];
    let leader = Node::start(member(1, &first), one);
    leader.group.leads.store(1, Ordering::Relaxed);
    let follower = Node::start(member(2, &second), two);
    let leader_id = leader.me.raft_id;
    let address = first.clone();
    follower.peers.set_members(vec![KnownPeer {
        raft_id: leader_id,
        node_id: BrokerId(1),
        address,
    }]);
    follower.group.leader.store(leader_id, Ordering::Relaxed);
    let joiner = Node::start(NodeInfo { seeds: vec![second], ..member(3, &third) }, three);
    let response = joiner.peers.send_to_controller(request(3), in_ten_seconds()).await;
    assert_eq!(response, response_from(1));
    assert_eq!(*lock(&leader.group.requests), [(BrokerId(3), request(3))]);
    let own = leader.peers.send(BrokerId(1), request(1), in_ten_seconds()).await;
    assert_eq!(own, response_from(1), "a leader answers itself");
}

#[tokio::test]
async fn a_request_waits_until_there_is_a_controller() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let asked = Node::start(member(1, &first), one);
    let client = Node::start(NodeInfo { seeds: vec![first], ..member(2, &second) }, two);
    let soon = Instant::now() + Duration::from_millis(300);
    let response = client.peers.send_to_controller(request(2), soon).await;
    assert!(matches!(response, Err(RpcError::NotSent { .. })), "{response:?}");
    let (asking, ()) =
        tokio::join!(client.peers.send_to_controller(request(2), in_ten_seconds()), async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            asked.group.leads.store(1, Ordering::Relaxed);
        });
    assert_eq!(asking, response_from(1));
}

#[tokio::test]
async fn a_former_controller_does_not_hide_the_current_one() {
    let [(one, first), (two, second), (three, third)] = [listener(), listener(), listener()];
    let (_nobody, nowhere) = refusing_address();
    let leader = Node::start(member(1, &first), one);
    leader.group.leads.store(1, Ordering::Relaxed);
    let retired = Node::start(member(2, &second), two);
    let client = Node::start(member(3, &third), three);
    let known = [(1, first), (2, second), (4, nowhere)].map(|(number, address)| {
        let NodeInfo { raft_id, node_id, address, .. } = member(number, &address);
        KnownPeer { raft_id, node_id, address }
    });
    client.peers.set_members(known.to_vec());
    client.reaches(&retired);
    let gone = known[2].raft_id;
    for led_once in [retired.me.raft_id, gone, client.me.raft_id] {
        client.group.leader.store(led_once, Ordering::Relaxed);
        let response = client.peers.send_to_controller(request(3), in_ten_seconds()).await;
        assert_eq!(response, response_from(1), "{led_once} led once");
    }
}

#[tokio::test]
async fn a_replaced_node_gets_a_response_from_the_controller() {
    let [(one, first), (two, second), (three, third)] = [listener(), listener(), listener()];
    let leader = Node::start(member(1, &first), one);
    leader.group.leads.store(1, Ordering::Relaxed);
    let seeds = vec![first];
    let (raft_id, directory_id) = (999, Uuid([99; 16]));
    let successor = NodeInfo { raft_id, directory_id, seeds: seeds.clone(), ..member(2, &third) };
    let successor = Node::start(successor, three);
    successor.reaches(&leader);
    let replaced = Node::start(NodeInfo { seeds, ..member(2, &second) }, two);
    let response = replaced.peers.send_to_controller(request(2), in_ten_seconds()).await;
    assert_eq!(response, response_from(1));
}

#[tokio::test]
async fn a_request_that_may_have_been_executed_is_not_retried() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let proxy = TcpProxy::to(&first);
    // The node advertises the proxy, because its peers prefer the advertised address.
    let asked = Node::start(member(1, &proxy.address), one);
    asked.group.leads.store(1, Ordering::Relaxed);
    let client =
        Node::start(NodeInfo { seeds: vec![proxy.address.clone()], ..member(2, &second) }, two);
    let node = KnownPeer {
        raft_id: asked.me.raft_id,
        node_id: BrokerId(1),
        address: proxy.address.clone(),
    };
    client.peers.set_members(vec![node]);
    client.group.leader.store(asked.me.raft_id, Ordering::Relaxed);
    assert_eq!(
        client.peers.send_to_controller(request(1), in_ten_seconds()).await,
        response_from(1)
    );
    // The request is sent, but no response arrives.
    proxy.mode.send_replace(ProxyMode::Silent);
    let response = client.peers.send_to_controller(request(2), in_ten_seconds()).await;
    assert!(matches!(response, Err(RpcError::NoResponse { .. })), "{response:?}");
}

#[tokio::test]
async fn many_and_large_requests_share_one_connection() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let asked = Node::start(member(1, &first), one);
    asked.group.leads.store(1, Ordering::Relaxed);
    let client = Node::start(NodeInfo { seeds: vec![first], ..member(2, &second) }, two);
    assert_eq!(
        client.peers.send_to_controller(request(0), in_ten_seconds()).await,
        response_from(1)
    );
    let forward = |bytes: usize| Request::Forward(client_request(vec![7; bytes]));
    let ask = |request| client.peers.send(BrokerId(1), request, in_ten_seconds());
    let questions = (0..700).map(|number| ask(forward(number * 100)));
    let answers = futures_util::future::join_all(questions).await;
    assert!(answers.iter().all(|response| *response == response_from(1)), "{answers:?}");
    assert_eq!(ask(forward(15 << 20)).await, response_from(1));
    let too_large = ask(forward(16 << 20)).await;
    assert!(matches!(too_large, Err(RpcError::NotSent { .. })), "{too_large:?}");
    assert_eq!(ask(request(0)).await, response_from(1), "it still works");
}
