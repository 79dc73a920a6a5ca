//! Nodes of different releases use the newest protocol version that both speak.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use tidelog_types::{
    BrokerEpoch, BrokerId, Groups, Identity, LeaderEpoch, Offset, Principal, TopicIdPartition,
    recorded_loss::{LossChange, LossKind, LossReport},
    replica_history::ReplicaHistory,
    replication_messages::{FetchPipeline, FetchRecords, Successor},
};

use super::harness::{Node, client_request, listener, member};
use crate::{
    NodeInfo, PROTOCOL_VERSION, Request, Response, RpcError,
    wire::{Frame, FrameKind, RpcRequest, RpcResponse},
};

/// The version 3 encoding of each request and response, as commit `9704db1` writes it. Each line
/// has the kind, the name and the body in hex.
const VERSION_3: &str = include_str!("version_3.txt");

#[test]
fn version_3_has_the_bytes_of_the_release_that_introduced_it() {
    for line in VERSION_3.lines() {
        let (name, hex) = line.rsplit_once(' ').expect("a name and a body");
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex");
        let body: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
        let frame = Frame::of(FrameKind::Request, body.into());
        let written = match name.starts_with("request") {
            true => RpcRequest::parse(&frame, 3).expect(name).1.frame_in(3, 1),
            false => RpcResponse::parse(&frame, 3).expect(name).1.frame_in(3, 1),
        };
        assert_eq!(written.map(|written| written.body), Some(frame.body), "{name}");
    }
}

#[test]
fn losses_are_sent_only_from_version_5_on_and_keep_an_unknown_kind() {
    let offsets = vec![Offset(1)..Offset(2), Offset(4)..Offset(6)];
    let found = LossReport { offsets, ..LossReport::overflow(LossKind::Unknown(99)) };
    let request = RpcRequest::Request(Request::ChangeLosses(vec![LossChange::Found(found)]));
    assert_eq!(request.frame_in(4, 1), None);
    assert_eq!(RpcRequest::parse(&request.frame(1), 5).unwrap(), (1, request));
}

#[test]
fn successors_are_sent_only_from_version_7_on() {
    let successor = Successor { id: TopicIdPartition::default(), broker_id: BrokerId(2) };
    let request = |successors| {
        let epochs = vec![(successor.id, LeaderEpoch(3))];
        RpcRequest::Request(Request::FinishWrites { epochs, is_disk_slow: false, successors })
    };
    for (version, received) in [(6, Vec::new()), (7, vec![successor])] {
        let frame = request(vec![successor]).frame_in(version, 1).unwrap();
        assert_eq!(RpcRequest::parse(&frame, version).unwrap(), (1, request(received)));
    }
    let response = RpcResponse::Response(Response::SuccessorsBehind(vec![successor]));
    assert_eq!(RpcResponse::parse(&response.frame_in(7, 1).unwrap(), 7).unwrap(), (1, response));
}

#[test]
fn a_fetch_waits_its_turn_only_from_version_7_on() {
    let request = |pipeline| {
        RpcRequest::Request(Request::Fetch(FetchRecords {
            broker_epoch: BrokerEpoch(5),
            session: 1,
            number: 2,
            positions: Vec::new(),
            removed: Vec::new(),
            bytes_max: 100,
            wait_ms: 500,
            pipeline,
        }))
    };
    let sent = FetchPipeline { waits_its_turn: true, pending_responses: 1, pending_bytes_max: 9 };
    for (version, received) in [(6, FetchPipeline::default()), (7, sent)] {
        let frame = request(sent).frame_in(version, 1).unwrap();
        assert_eq!(RpcRequest::parse(&frame, version).unwrap(), (1, request(received)));
    }
}

#[test]
fn a_history_keeps_the_layout_of_earlier_versions() {
    let history = ReplicaHistory { leader_end: Some(Offset(7)), cuts: Vec::new() };
    let response = RpcResponse::Response(Response::ReadHistories(vec![Some(history)]));
    let bytes_in = |version| {
        let frame = response.frame_in(version, 1).unwrap();
        assert_eq!(RpcResponse::parse(&frame, version).unwrap(), (1, response.clone()));
        frame.body.len()
    };
    // Three empty lists, the time and the markers; version 6 also has a range at the end.
    let retired = 3 * 4 + 8 + 24;
    assert_eq!([bytes_in(5), bytes_in(6)], [bytes_in(7) + retired, bytes_in(7) + retired + 16]);
}

#[tokio::test]
async fn nodes_of_different_versions_exchange_requests() {
    for versions in [[3, PROTOCOL_VERSION], [PROTOCOL_VERSION, 3]] {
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
async fn a_principal_reaches_the_controller_or_its_request_is_not_sent() {
    for version_max in [3, 4, PROTOCOL_VERSION] {
        let [(one, first), (two, second)] = [listener(), listener()];
        let controller = Node::start(NodeInfo { version_max, ..member(1, &first) }, one);
        controller.group.leads.store(1, Ordering::Relaxed);
        let broker = Node::start(NodeInfo { seeds: vec![first], ..member(2, &second) }, two);
        let with = |groups| Request::ForwardAs {
            identity: Identity { principal: Principal::user("alice"), groups },
            request: client_request("DeleteTopics"),
        };
        let request = with(Groups::named(["a", "ü"]).unwrap());
        let deadline = Instant::now() + Duration::from_secs(10);
        let error = broker.peers.send_to_controller(request.clone(), deadline).await.err();
        let expected = match version_max {
            3 => (Some(RpcError::Unsupported { version: 3 }), Vec::new()),
            4 => (None, vec![(BrokerId(2), with(Groups::UNKNOWN))]),
            _ => (None, vec![(BrokerId(2), request)]),
        };
        assert_eq!((error, controller.group.requests.lock().unwrap().clone()), expected);
    }
}
