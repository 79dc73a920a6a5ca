//! Tests of the protocol's bytes, and of nodes whose newest protocol versions differ.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use tidelog_types::{
    BrokerEpoch, BrokerId, Groups, Identity, LeaderEpoch, Offset, Principal, TopicIdPartition,
    Uuid,
    recorded_loss::{LossChange, LossKind, LossReport},
    share_messages::{ShareStateOperation, ShareStateRequest},
};

use super::{
    harness::{Node, client_request, client_runtime, listener, member, refusing_address},
    logins::{login, with_tls},
    mutual_tls::{optional, required},
};
use crate::{
    FormError, NodeInfo, OutdatedNode, PROTOCOL_VERSION, PeerSecurity, Request, Response,
    find_outdated_node,
    network::dial::{Target, greet},
    wire::{ConnectionError, Frame, FrameKind, Hello, Purpose, RpcRequest, RpcResponse},
};

/// Requests and responses as commit `5cd7bcca` writes them. Each line has the kind, the name and
/// the body in hex.
const VERSION_7: &str = include_str!("version_7.txt");

#[test]
fn version_7_has_the_bytes_of_the_release_that_introduced_it() {
    for line in VERSION_7.lines() {
        let (name, hex) = line.rsplit_once(' ').expect("a name and a body");
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex");
        let body: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
        let frame = Frame::of(FrameKind::Request, body.into());
        let written = match name.starts_with("request") {
            true => RpcRequest::parse(&frame).expect(name).1.frame(1),
            false => RpcResponse::parse(&frame).expect(name).1.frame(1),
        };
        assert_eq!(written.body, frame.body, "{name}");
    }
}

#[test]
fn a_hello_offers_the_version_that_every_release_accepts() {
    let hello = Hello::new(member(1, "host:1"), Purpose::Greeting);
    assert_eq!((hello.version, hello.me.version_max), (3, 7));
}

#[test]
fn a_loss_keeps_an_unknown_kind() {
    let offsets = vec![Offset(1)..Offset(2), Offset(4)..Offset(6)];
    let found = LossReport { offsets, ..LossReport::overflow(LossKind::Unknown(99)) };
    let request = RpcRequest::Request(Request::ChangeLosses(vec![LossChange::Found(found)]));
    assert_eq!(RpcRequest::parse(&request.frame(1)).unwrap(), (1, request));
}

/// A leader of 0.6.0 repeats a fenced load like this. A malformed request would close the
/// connection, and fail all other requests on it.
#[test]
fn a_load_of_share_state_with_a_plain_epoch_is_the_same_load() {
    let request = RpcRequest::Request(Request::ShareState(ShareStateRequest {
        group_id: "workers".to_owned(),
        partition: TopicIdPartition::default(),
        operation: ShareStateOperation::Load(LeaderEpoch(3)),
    }));
    let written = request.frame(1).body;
    let head = written.strip_suffix(&(-5_i32).to_be_bytes()).expect("-2 minus the epoch");
    let repeated = Frame::of(FrameKind::Request, [head, &3_i32.to_be_bytes()].concat().into());
    assert_eq!(RpcRequest::parse(&repeated).unwrap(), (1, request));
}

#[tokio::test]
async fn a_node_exchanges_requests_with_one_that_also_speaks_a_later_version() {
    let later = PROTOCOL_VERSION + 1;
    for versions in [[later, PROTOCOL_VERSION], [PROTOCOL_VERSION, later]] {
        let [(one, first), (two, second)] = [listener(), listener()];
        let version_max = versions[0];
        let controller = Node::start(NodeInfo { version_max, ..member(1, &first) }, one);
        controller.group.leads.store(1, Ordering::Relaxed);
        let (seeds, version_max) = (vec![first], versions[1]);
        let broker = Node::start(NodeInfo { seeds, version_max, ..member(2, &second) }, two);
        let request = Request::ProducerIds { broker_id: BrokerId(2), broker_epoch: BrokerEpoch(5) };
        let deadline = Instant::now() + Duration::from_secs(10);
        let response = broker.peers.send_to_controller(request, deadline).await;
        let is_from_controller =
            matches!(&response, Ok(Response::Rejected { message, .. }) if message == "1");
        assert!(is_from_controller, "{versions:?}: {response:?}");
    }
}

#[tokio::test]
async fn a_principal_reaches_the_controller_with_its_groups() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let controller = Node::start(member(1, &first), one);
    controller.group.leads.store(1, Ordering::Relaxed);
    let broker = Node::start(NodeInfo { seeds: vec![first], ..member(2, &second) }, two);
    let groups = Groups::named(["a", "ü"]).unwrap();
    let request = Request::ForwardAs {
        identity: Identity { principal: Principal::user("alice"), groups },
        request: client_request("DeleteTopics"),
    };
    let deadline = Instant::now() + Duration::from_secs(10);
    broker.peers.send_to_controller(request.clone(), deadline).await.expect("a response");
    assert_eq!(*controller.group.requests.lock().unwrap(), [(BrokerId(2), request)]);
}

/// Starts node 1, which advertises this version as its newest.
fn start_speaking(version_max: u32, security: Option<PeerSecurity>) -> Node {
    let (socket, address) = listener();
    Node::start_secured(NodeInfo { version_max, ..member(1, &address) }, socket, security)
}

#[test]
fn an_outdated_node_is_refused_in_both_directions_with_both_ways_out() {
    let greeting = |from: &Node, to: &Node| {
        let target = Target { address: &to.me.address, socket: None };
        client_runtime().block_on(greet(from.peers.shared(), target)).expect_err("a refusal")
    };
    for version_max in [3, 6] {
        let outdated = start_speaking(version_max, None);
        let (socket, address) = listener();
        let current = Node::start(member(2, &address), socket);
        assert_eq!(current.peers.outdated_node(), None);
        let (outbound, inbound) = (greeting(&current, &outdated), greeting(&outdated, &current));
        assert!(matches!(outbound, ConnectionError::Outdated(_)), "{outbound:?}");
        assert!(matches!(inbound, ConnectionError::Rejected(_)), "{inbound:?}");
        for why in [outbound.to_string(), inbound.to_string()] {
            for part in [&outdated.me.address, "through 0.6.0", "stop all nodes once"] {
                assert!(why.contains(part), "{why}");
            }
        }
        assert_eq!(current.peers.outdated_node(), OutdatedNode::of(&outdated.me));
        assert_eq!(current.peers.shared().book().raft_ids(), [0_u64; 0]);
    }
}

#[test]
fn the_search_finds_an_outdated_node_behind_tls_and_logins_and_leaves_no_trace() {
    let password = || login("node:x");
    for security in [None, optional(), required(), Some(password()), Some(with_tls(password()))] {
        let outdated = start_speaking(6, security.clone());
        let (_silent, silent_address) = listener();
        let addresses = [silent_address, outdated.me.address.clone()];
        let found = find_outdated_node(&member(2, "host:1"), &addresses, security).unwrap();
        assert_eq!(found.map(|node| node.to_string().contains(&addresses[1])), Some(true));
        assert_eq!(outdated.peers.shared().book().raft_ids(), [0_u64; 0]);
    }
}

#[test]
fn the_search_passes_current_stopped_and_silent_nodes_and_other_clusters() {
    let current = start_speaking(PROTOCOL_VERSION, None);
    let (_stopped, stopped_address) = refusing_address();
    let (_silent, silent_address) = listener();
    let (socket, foreign_address) = listener();
    let cluster_id = Some(Uuid([9; 16]));
    let foreign = NodeInfo { cluster_id, version_max: 6, ..member(3, &foreign_address) };
    let _foreign = Node::start(foreign, socket);
    let addresses = [current.me.address.clone(), stopped_address, silent_address, foreign_address];
    assert_eq!(find_outdated_node(&member(2, "host:1"), &addresses, None).unwrap(), None);
}

#[test]
fn a_node_without_data_does_not_join_an_outdated_cluster() {
    let outdated = start_speaking(6, None);
    let (socket, address) = listener();
    let seeds = vec![outdated.me.address.clone()];
    let me = NodeInfo { cluster_id: None, is_new: true, seeds, ..member(2, &address) };
    let formed = Node::start_detached(me, socket).peers.form(&mut || Uuid([7; 16]));
    let expected = OutdatedNode::of(&outdated.me).expect("it is outdated");
    assert_eq!(formed, Err(FormError::Outdated(expected)));
}
