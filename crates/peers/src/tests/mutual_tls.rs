//! Tests of mutual TLS between nodes, and of the way there from plaintext.

use std::{
    future::Future,
    io::Write as _,
    net::TcpStream,
    pin::Pin,
    sync::{Arc, LazyLock},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_security::tls::{CertificateAuthority, NodeTls, TlsSettings};
use tidelog_types::{
    BrokerEpoch, BrokerId, LeaderEpoch, Offset, Principal, Secret, TopicIdPartition, Uuid,
    replication_messages::{FetchOutcome, FetchRecords, FetchedPartition},
};

use super::{
    harness::{Node, TEST_TIMEOUT, client_runtime, eventually, listener, member, refusing_address},
    protocol_violations::{connect, encode_frames, hello, read_until_closed},
};
use crate::{
    FETCH_BYTES_MAX, KnownPeer, NodeInfo, NodePrincipals, PeerSecurity, PeerService, Request,
    Response, RpcError, StaleDirectory,
    network::{pending_handshakes::HANDSHAKES_MAX, tls::HANDSHAKE_RECORD},
    shared_state::PeersOptions,
    wire::Purpose,
};

pub(super) static AUTHORITY: LazyLock<CertificateAuthority> =
    LazyLock::new(|| authority("cluster"));

fn authority(name: &str) -> CertificateAuthority {
    CertificateAuthority::generate(name).expect("a key")
}

/// Returns settings with a certificate from `issuer`. They trust it and [`AUTHORITY`], and admit
/// `CN=node`.
fn tls_of(issuer: &CertificateAuthority, common_name: &str) -> PeerSecurity {
    let issued = issuer.issue(common_name, &[], Duration::from_secs(3600)).expect("a key");
    let trusted = [issuer.certificate_pem(), AUTHORITY.certificate_pem()].concat();
    let settings = TlsSettings {
        keystore_key: issued.key_pem,
        keystore_certificate_chain: Secret::new(issued.certificate_pem),
        truststore_certificates: Secret::new(trusted),
        ..TlsSettings::default()
    };
    PeerSecurity {
        tls: Some(Arc::new(NodeTls::load(&settings).expect("a valid pair"))),
        login: None,
        principals: NodePrincipals([Principal::user("CN=node")].into()),
        is_plaintext_allowed: false,
    }
}

pub(super) fn required() -> Option<PeerSecurity> {
    Some(tls_of(&AUTHORITY, "node"))
}

pub(super) fn optional() -> Option<PeerSecurity> {
    required().map(|tls| PeerSecurity { is_plaintext_allowed: true, ..tls })
}

pub(super) fn start(number: u8, tls: Option<PeerSecurity>) -> Node {
    let (listener, address) = listener();
    Node::start_secured(member(number, &address), listener, tls)
}

/// Starts two nodes that have each other in their metadata.
pub(super) fn pair(first: Option<PeerSecurity>, second: Option<PeerSecurity>) -> [Node; 2] {
    let nodes = [start(1, first), start(2, second)];
    introduce(&nodes[0], &nodes[1]);
    introduce(&nodes[1], &nodes[0]);
    nodes
}

pub(super) fn introduce(to: &Node, other: &Node) {
    let NodeInfo { raft_id, node_id, address, .. } = other.me.clone();
    to.peers.set_members(vec![KnownPeer { raft_id, node_id, address }]);
}

fn send(from: &Node, to: &Node, request: Request) -> Result<Response, RpcError> {
    let deadline = Instant::now() + TEST_TIMEOUT;
    client_runtime().block_on(from.peers.send(to.me.node_id, request, deadline))
}

/// Waits until a request isn't sent for a reason that contains `text`.
pub(super) fn assert_refused(from: &Node, to: &Node, text: &str) {
    eventually(text, || {
        let result = send(from, to, Request::Time);
        matches!(result, Err(RpcError::NotSent { why }) if why.contains(text))
    });
}

/// Returns the `node.id`s with which a node has plaintext connections.
fn plaintext_peers(node: &Node) -> Vec<String> {
    let mut families = node.registry.gather();
    families.retain(|family| family.name() == "tidelog_peer_plaintext_connections");
    let series = families.iter().flat_map(|family| family.get_metric());
    series.map(|series| series.get_label()[0].value().to_owned()).collect()
}

#[test]
fn nodes_use_tls_whenever_both_have_it() {
    for (first, second, plaintext) in [
        (required(), required(), &[][..]),
        (required(), optional(), &[]),
        (optional(), optional(), &[]),
        (optional(), None, &["2"]),
    ] {
        let [one, two] = pair(first, second);
        one.reaches(&two);
        two.reaches(&one);
        assert_eq!(plaintext_peers(&one), plaintext);
        assert_eq!(plaintext_peers(&two), [""; 0]);
    }
}

#[test]
fn each_side_learns_why_a_connection_is_refused() {
    let stranger = || Some(tls_of(&authority("other"), "node"));
    let client = || Some(tls_of(&AUTHORITY, "alice"));
    let not_a_node = "User:CN=alice is trusted, but is not a node's";
    for (other, to_other, from_other) in [
        (None, "the peer does not use TLS", "node.id 1 requires TLS between nodes"),
        (stranger(), "invalid peer certificate", "the peer rejected this end's certificate"),
        (client(), not_a_node, not_a_node),
    ] {
        let [node, other] = pair(required(), other);
        assert_refused(&node, &other, to_other);
        assert_refused(&other, &node, from_other);
        for side in [&node, &other] {
            eventually("the listener logs the refusal", || side.metrics.refused.get() > 0);
            assert_eq!(*lock(&side.group.requests), []);
            assert_eq!(side.peers.dead(), []);
        }
    }
}

#[test]
fn an_empty_list_of_principals_admits_every_trusted_certificate() {
    let any =
        |name| PeerSecurity { principals: NodePrincipals([].into()), ..tls_of(&AUTHORITY, name) };
    let [one, two] = pair(Some(any("one")), Some(any("two")));
    assert_eq!(send(&one, &two, Request::Time), Ok(Response::NotLeader { leader: None }));
}

#[test]
fn forbidding_plaintext_closes_its_connections_and_nobody_counts_as_dead() {
    let [secure, open] = pair(optional(), None);
    secure.reaches(&open);
    open.reaches(&secure);

    secure.peers.set_plaintext_allowed(false);
    eventually("the connections are closed", || plaintext_peers(&secure).is_empty());
    assert_refused(&secure, &open, "the peer does not use TLS");
    assert_refused(&open, &secure, "requires TLS");
    assert_eq!([secure.peers.dead(), open.peers.dead()], [[], []]);

    secure.peers.set_plaintext_allowed(true);
    secure.reaches(&open);
    open.reaches(&secure);
}

#[test]
fn a_node_that_ends_is_noticed_through_tls() {
    let [one, two] = pair(required(), required());
    one.reaches(&two);
    two.reaches(&one);
    drop(two);
    eventually("it counts as dead", || one.peers.dead() == [BrokerId(2)]);
}

/// A node that learns of a later generation has been excluded from its cluster, and exits.
#[test]
fn only_an_authenticated_hello_can_exclude_a_node_that_requires_tls() {
    let (_socket, address) = refusing_address();
    let later = NodeInfo { generation: 1, ..member(9, &address) };
    let excluded = StaleDirectory::Excluded { by: address, generation: 1 };
    for (tls, expected) in [(None, Some(excluded)), (required(), None)] {
        let node = start(1, tls);
        let mut socket = connect(&node.me.address);
        socket.write_all(&encode_frames(&[hello(later.clone(), Purpose::Greeting)])).unwrap();
        assert!(!read_until_closed(socket).is_empty(), "the hello gets a response");
        assert_eq!(node.peers.stale_directory(), expected);
    }
    let node = start(1, required());
    let (listener, address) = listener();
    let me = NodeInfo { generation: 1, ..member(9, &address) };
    let client = Node::start_secured(me, listener, Some(tls_of(&AUTHORITY, "alice")));
    introduce(&client, &node);
    assert_refused(&client, &node, "is not a node's");
    assert_eq!((node.peers.stale_directory(), node.peers.node_id(109)), (None, None));
}

#[test]
fn unfinished_handshakes_are_closed_and_keep_no_node_out() {
    let node = start(1, required());
    let beginnings: [&[u8]; 4] = [
        &[],
        &[HANDSHAKE_RECORD, 3, 1, 0x40, 0, 1],
        &[HANDSHAKE_RECORD, 3, 1, 0xff, 0xff],
        &[0, 1, 0, 1, 1, 0],
    ];
    let open = |beginning: &&[u8]| {
        let mut socket = connect(&node.me.address);
        socket.write_all(beginning).expect("an open connection");
        socket
    };
    let sockets: Vec<TcpStream> =
        beginnings.iter().cycle().take(2 * HANDSHAKES_MAX).map(open).collect();
    let other = start(2, required());
    introduce(&other, &node);
    other.reaches(&node);
    sockets.into_iter().for_each(|socket| drop(read_until_closed(socket)));
    eventually("all are counted", || node.metrics.refused.get() >= 2 * HANDSHAKES_MAX as u64);
}

/// A leader that responds to every fetch with the same records.
struct Leader(Response);

impl PeerService for Leader {
    fn handle(&self, _: &NodeInfo, _: Request) -> Pin<Box<dyn Future<Output = Response> + Send>> {
        Box::pin(std::future::ready(self.0.clone()))
    }
}

/// The response exceeds the socket's buffers, and its connection has moved to another runtime.
#[test]
fn a_full_fetch_arrives_over_tls() {
    let batch = |byte| Bytes::from(vec![byte; FETCH_BYTES_MAX / 8]);
    let fetched = Response::Fetched(vec![FetchedPartition {
        id: TopicIdPartition { topic_id: Uuid([7; 16]), partition: 0 },
        leader_epoch: LeaderEpoch(1),
        outcome: FetchOutcome::Records {
            high_watermark: Offset(8),
            log_start_offset: Offset(0),
            min_replica_offset: Offset(0),
            last_deleted_epoch: None,
            batches: (0..8).map(batch).collect(),
        },
    }]);
    let (listener, address) = listener();
    let leader = Node::launch(PeersOptions::default(), member(1, &address), listener, required());
    leader.attach_service(Arc::new(Leader(fetched.clone())));
    let follower = start(2, required());
    introduce(&follower, &leader);
    let fetch = Request::Fetch(FetchRecords {
        broker_epoch: BrokerEpoch(5),
        session: 1,
        number: 0,
        positions: Vec::new(),
        removed: Vec::new(),
        bytes_max: FETCH_BYTES_MAX as u32,
        wait_ms: 0,
        pipeline: Default::default(),
    });
    assert!(send(&follower, &leader, fetch) == Ok(fetched));
}
