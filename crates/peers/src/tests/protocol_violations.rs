//! Tests that a peer that violates the protocol loses its connection, and that other peers are
//! unaffected.

use std::{
    io::{Read as _, Write as _},
    net::{Shutdown, TcpStream},
    thread,
    time::{Duration, Instant},
};

use bytes::{BufMut as _, Bytes, BytesMut};
use protobuf::Message as _;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidelog_raft::eraftpb::{Entry, Message, MessageType};
use tidelog_testkit::{SeedGuard, sized};
use tidelog_types::{BrokerId, Uuid, replication_messages::FetchRecords};
use tokio_util::codec::Decoder as _;

use super::harness::{Node, client_request, listener, member, refusing_address};
use crate::{
    KnownPeer, NodeInfo, Request, RpcError,
    wire::{
        Frame, FrameCodec, FrameKind, GROUP, Hello, Purpose, RpcRequest, Welcome, WriteBuffer,
        raft_frame,
    },
};

pub(super) fn hello(me: NodeInfo, purpose: Purpose) -> Frame {
    Hello::new(me, purpose).frame()
}

pub(super) fn encode_frames(frames: &[Frame]) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    for frame in frames {
        bytes.put(WriteBuffer::from(frame.clone()));
    }
    bytes.to_vec()
}

pub(super) fn connect(address: &str) -> TcpStream {
    let socket = TcpStream::connect(address).expect("it listens");
    socket.set_read_timeout(Some(Duration::from_secs(10))).expect("a socket");
    socket
}

/// Connects, sends a hello, and returns once the node has sent its welcome.
pub(super) fn connect_with_handshake(address: &str, hello: &[u8]) -> TcpStream {
    let mut socket = connect(address);
    socket.write_all(hello).expect("an open connection");
    let mut head = [0; 5];
    socket.read_exact(&mut head).expect("a welcome");
    let body = u32::from_be_bytes([head[0], head[1], head[2], head[3]]) - 1;
    assert_eq!(head[4], FrameKind::Welcome as u8);
    socket.read_exact(&mut vec![0; body as usize]).expect("a whole welcome");
    socket
}

/// Returns everything that the node sends before it closes the connection.
pub(super) fn read_until_closed(mut socket: TcpStream) -> Vec<u8> {
    let mut response = Vec::new();
    match socket.read_to_end(&mut response) {
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => panic!("not ended"),
        _ => response, // unread bytes turn the close into a reset
    }
}

/// A well-behaved connection that must survive the errors of others.
struct Bystander(TcpStream);

impl Bystander {
    fn new(node: &Node, me: NodeInfo) -> Bystander {
        let hello = encode_frames(&[hello(me, Purpose::Urgent)]);
        Bystander(connect_with_handshake(&node.me.address, &hello))
    }

    fn assert_acknowledged(&mut self) {
        let mut response = [0; 5];
        self.0.write_all(&encode_frames(&[Frame::PING])).expect("an open connection");
        self.0.read_exact(&mut response).expect("an acknowledgement");
        assert_eq!(response[..], encode_frames(&[Frame::ACK]));
    }
}

/// Sets up a node, a well-behaved connection to it, and the identity of a third peer that the node
/// cannot reach.
fn setup() -> (Node, Bystander, NodeInfo, tokio::net::TcpSocket) {
    let (one, address) = listener();
    let node = Node::start(member(1, &address), one);
    let (nobody, nowhere) = refusing_address();
    // Choose a Raft id that no bit flip can turn into the third peer's id.
    let bystander = NodeInfo { raft_id: 0x5555_5555, ..member(85, &nowhere) };
    let bystander = Bystander::new(&node, bystander);
    (node, bystander, member(9, &nowhere), nobody)
}

#[test]
fn invalid_bytes_close_only_their_own_connection() {
    let (node, mut bystander, me, _nobody) = setup();
    let to = node.me.raft_id;
    let frame = |kind, body: &[u8]| Frame::of(kind, Bytes::copy_from_slice(body));
    let deep = [0x0b; 1_000_000];
    let said = |purpose, frame: Frame| encode_frames(&[hello(me.clone(), purpose), frame]);
    let message = |from, kind| {
        let mut message = Message { from, to, ..Message::default() };
        message.set_msg_type(kind);
        message
    };
    let begin = |data_bytes| RpcRequest::SnapshotBegin {
        group: GROUP,
        message: message(me.raft_id, MessageType::MsgSnapshot).write_to_bytes().unwrap().into(),
        data_bytes,
        data_crc: 0,
    };
    let piece = RpcRequest::SnapshotChunk { position: 0, data: Bytes::from_static(b"abc") };
    let long_name = NodeInfo { address: "a".repeat(300), ..me.clone() };
    let cases = [
        ("HTTP", b"GET / HTTP/1.1\r\n\r\n".to_vec()),
        ("Kafka", vec![0, 0, 0, 20, 0, 18, 0, 3, 0, 0, 0, 1]),
        ("nothing in a frame", vec![0, 0, 0, 0, 1]),
        ("four gigabytes", vec![0xff, 0xff, 0xff, 0xff, 1]),
        (
            "half a hello, and then silence",
            encode_frames(&[hello(me.clone(), Purpose::Urgent)])[..20].into(),
        ),
        ("groups in a hello", encode_frames(&[frame(FrameKind::Hello, &deep[..60_000])])),
        (
            "a hello without a sender",
            encode_frames(&[frame(FrameKind::Hello, &[0x08, 1, 0x10, 0])]),
        ),
        ("an address that is too long", encode_frames(&[hello(long_name, Purpose::Urgent)])),
        ("a second hello", said(Purpose::Urgent, hello(me.clone(), Purpose::Urgent))),
        ("a question among messages", said(Purpose::Appends, piece.frame(1))),
        ("groups for Raft", said(Purpose::Urgent, frame(FrameKind::Raft, &deep))),
        ("nonsense in a question", said(Purpose::Requests, frame(FrameKind::Request, &deep))),
        (
            "a question without a kind",
            said(Purpose::Requests, frame(FrameKind::Request, &[0x08, 1])),
        ),
        (
            "a message in another's name",
            said(Purpose::Urgent, raft_frame(&[message(7, MessageType::MsgHeartbeat)])),
        ),
        (
            "a proposal",
            said(Purpose::Appends, raft_frame(&[message(me.raft_id, MessageType::MsgPropose)])),
        ),
        ("a question for records before the welcome", {
            said(Purpose::Records, RpcRequest::Cancel.frame(1))
        }),
        ("more of a snapshot than there is", {
            let hello = hello(me.clone(), Purpose::Snapshots);
            encode_frames(&[hello, begin(2).frame(1), piece.frame(2)])
        }),
    ];
    for (place, (what, bytes)) in cases.into_iter().enumerate() {
        let mut socket = connect(&node.me.address);
        let _ = socket.write_all(&bytes); // the node may close before reading everything
        read_until_closed(socket);
        bystander.assert_acknowledged();
        // The metric is incremented shortly after the connection closes.
        let (counted, deadline) = (1 + place as u64, Instant::now() + Duration::from_secs(10));
        while node.metrics.refused.get() < counted && Instant::now() < deadline {
            thread::yield_now();
        }
        assert_eq!(node.metrics.refused.get(), counted, "{what}");
    }
    assert!(node.group.messages.lock().unwrap().is_empty());
    assert!(node.group.requests.lock().unwrap().is_empty());
}

#[test]
fn corrupted_sessions_do_not_affect_other_peers() {
    let (node, mut bystander, me, _nobody) = setup();
    for seed in seeds() {
        let _seed = SeedGuard(seed);
        let mut rng = StdRng::seed_from_u64(seed);
        let (hello, mut rest) = random_session(&mut rng, &me, node.me.raft_id);
        corrupt(&mut rng, &mut rest);
        let mut socket = match hello.is_empty() {
            true => connect(&node.me.address),
            false => connect_with_handshake(&node.me.address, &hello),
        };
        let _ = socket.write_all(&rest); // the node may close before reading everything
        let _ = socket.shutdown(Shutdown::Write);
        read_until_closed(socket);
        bystander.assert_acknowledged();
    }
    let (two, second) = listener();
    let seeds = vec![node.me.address.clone()];
    let other = Node::start(NodeInfo { seeds, ..member(2, &second) }, two);
    other.reaches(&node);
}

/// Returns a random session as two parts: the bytes to keep intact, and the bytes that may be
/// corrupted. A member's hello stays intact, so that the node never dials a corrupted address.
fn random_session(rng: &mut StdRng, me: &NodeInfo, to: u64) -> (Vec<u8>, Vec<u8>) {
    let message = |kind, entries: Vec<Entry>| {
        let (from, entries) = (me.raft_id, entries.into());
        let mut message = Message { from, to, term: 3, index: 7, entries, ..Message::default() };
        message.set_msg_type(kind);
        message
    };
    let entry = Entry { data: Bytes::from_static(b"a record"), term: 3, ..Entry::default() };
    let (broker_id, broker_epoch) = (BrokerId(9), tidelog_types::BrokerEpoch(5));
    let (purpose, frames) = match rng.random_range(0..6) {
        0 => {
            let stranger = NodeInfo { cluster_id: None, ..me.clone() };
            return (Vec::new(), encode_frames(&[hello(stranger, Purpose::Greeting)]));
        }
        1 => {
            let beats = vec![message(MessageType::MsgHeartbeat, Vec::new()); 3];
            (Purpose::Urgent, vec![Frame::PING, raft_frame(&beats), raft_frame(&beats)])
        }
        2 => {
            let appends = vec![message(MessageType::MsgAppend, vec![entry; 5]); 2];
            (Purpose::Appends, vec![raft_frame(&appends), Frame::PING, raft_frame(&appends)])
        }
        3 => {
            let forward = Request::Forward(client_request("a request of a client"));
            let ids = Request::ProducerIds { broker_id, broker_epoch };
            let register = Request::Register(Bytes::from_static(b"a registration"));
            let asked = [forward, ids, register].into_iter().zip(1..);
            let frames = asked.map(|(request, number)| RpcRequest::Request(request).frame(number));
            (Purpose::Requests, frames.collect())
        }
        4 => {
            let fetch = Request::Fetch(FetchRecords {
                broker_epoch,
                session: 1,
                number: 0,
                positions: Vec::new(),
                removed: Vec::new(),
                bytes_max: 100,
                wait_ms: 100,
                pipeline: Default::default(),
            });
            let held = Request::DurableOffsets {
                broker_epoch,
                partitions: Vec::new(),
                number: Default::default(),
            };
            let asked =
                [fetch, held].map(RpcRequest::Request).into_iter().chain([RpcRequest::Cancel]);
            let frames = asked.zip([1, 2, 1]).map(|(question, number)| question.frame(number));
            (Purpose::Records, frames.collect())
        }
        _ => {
            let message = message(MessageType::MsgSnapshot, Vec::new());
            let message = message.write_to_bytes().expect("no required field").into();
            let begin =
                RpcRequest::SnapshotBegin { group: GROUP, message, data_bytes: 6, data_crc: 0 };
            let piece =
                |position| RpcRequest::SnapshotChunk { position, data: Bytes::from_static(b"abc") };
            let asked = [begin, piece(0), piece(3)].into_iter().zip(1..);
            (Purpose::Snapshots, asked.map(|(question, number)| question.frame(number)).collect())
        }
    };
    (encode_frames(&[hello(me.clone(), purpose)]), encode_frames(&frames))
}

/// Corrupts bytes at random: flips bits, truncates, duplicates and deletes ranges.
fn corrupt(rng: &mut StdRng, bytes: &mut Vec<u8>) {
    for _ in 0..rng.random_range(1..6) {
        let start = rng.random_range(0..=bytes.len());
        let end = bytes.len().min(start + rng.random_range(1..20));
        match rng.random_range(0..8) {
            0 => bytes.truncate(start),
            1 => drop(bytes.drain(start..end)),
            2 => bytes.extend_from_within(start..end),
            _ => bytes[start..end]
                .iter_mut()
                .take(1)
                .for_each(|byte| *byte ^= 1 << rng.random_range(0..8)),
        }
    }
}

/// Returns the seeds of the random cases.
pub(super) fn seeds() -> std::ops::Range<u64> {
    tidelog_testkit::seeds(0, sized(300, 1000))
}

#[tokio::test]
async fn a_rejected_handshake_reports_its_reason() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let _node = Node::start(member(1, &first), one);
    let other_cluster = Uuid([2; 16]);
    let other = NodeInfo { cluster_id: Some(other_cluster), ..member(2, &second) };
    let other = Node::start(other, two);
    let there = KnownPeer { raft_id: 101, node_id: BrokerId(1), address: first.clone() };
    other.peers.set_members(vec![there]);
    let soon = Instant::now() + Duration::from_secs(10);
    let asked = other.peers.send(BrokerId(1), Request::Register(Bytes::new()), soon).await;
    let Err(RpcError::NotSent { why }) = asked else { panic!("{asked:?}") };
    for part in [Uuid([1; 16]).to_string(), other_cluster.to_string(), first.clone(), second] {
        assert!(why.contains(&part), "{why}");
    }
    let old =
        Hello { version: 99, purpose: None, ..Hello::new(member(9, "old:1"), Purpose::Urgent) };
    let mut socket = connect(&first);
    socket.write_all(&encode_frames(&[old.frame()])).expect("an open connection");
    let told = read_until_closed(socket);
    let frame = FrameCodec::new(&[FrameKind::Refusal]).decode(&mut BytesMut::from(&told[..]));
    let refused = Welcome::parse(&frame.expect("a frame").expect("whole"));
    let why = refused.expect_err("another version").to_string();
    assert!(why.contains("version 99") && why.contains("old:1"), "{why}");
}
