//! Whoever speaks wrongly loses the connection, and nobody else notices.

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
use tidelog_types::{BrokerId, Uuid, replication::FetchRecords};
use tokio_util::codec::Decoder as _;

use super::harness::{Node, listener, member, nobody};
use crate::{
    AskError, Introduction, KnownPeer, Request,
    wire::{
        Frame, FrameCodec, GROUP, Hello, Kind, PROTOCOL_VERSION_MIN, Purpose, Question, Sending,
        Welcome, raft_frame,
    },
};

/// How many conversations are spoiled; `TIDELOG_SEEDS` asks for more.
const SPOILED: u64 = 300;

pub(super) fn hello(me: Introduction, purpose: Purpose) -> Frame {
    Hello { version: PROTOCOL_VERSION_MIN, purpose: Some(purpose), me, wanted: None }.frame()
}

pub(super) fn written(frames: &[Frame]) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    for frame in frames {
        bytes.put(Sending::from(frame.clone()));
    }
    bytes.to_vec()
}

fn connect(address: &str) -> TcpStream {
    let socket = TcpStream::connect(address).expect("it listens");
    socket.set_read_timeout(Some(Duration::from_secs(10))).expect("a socket");
    socket
}

/// Connects, says hello, and returns once the node has said welcome.
pub(super) fn welcomed(address: &str, hello: &[u8]) -> TcpStream {
    let mut socket = connect(address);
    socket.write_all(hello).expect("an open connection");
    let mut head = [0; 5];
    socket.read_exact(&mut head).expect("a welcome");
    let body = u32::from_be_bytes([head[0], head[1], head[2], head[3]]) - 1;
    assert_eq!(head[4], Kind::Welcome as u8);
    socket.read_exact(&mut vec![0; body as usize]).expect("a whole welcome");
    socket
}

/// What the node answers before it ends the connection.
fn answer(mut socket: TcpStream) -> Vec<u8> {
    let mut answer = Vec::new();
    match socket.read_to_end(&mut answer) {
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => panic!("not ended"),
        _ => answer, // bytes that nobody read make the end a reset
    }
}

/// A connection that says nothing wrong while others do.
struct Bystander(TcpStream);

impl Bystander {
    fn new(node: &Node, me: Introduction) -> Bystander {
        let hello = written(&[hello(me, Purpose::Urgent)]);
        Bystander(welcomed(&node.me.address, &hello))
    }

    fn is_heard(&mut self) {
        let mut answer = [0; 5];
        self.0.write_all(&written(&[Frame::PING])).expect("an open connection");
        self.0.read_exact(&mut answer).expect("an acknowledgement");
        assert_eq!(answer[..], written(&[Frame::ACK]));
    }
}

/// A node, a bystander, and a third one whom the node can't reach.
fn scene() -> (Node, Bystander, Introduction, tokio::net::TcpSocket) {
    let (one, address) = listener();
    let node = Node::start(member(1, &address), one);
    let (nobody, nowhere) = nobody();
    // No flipped bit turns one of the two into the other.
    let bystander = Introduction { raft_id: 0x5555_5555, ..member(85, &nowhere) };
    let bystander = Bystander::new(&node, bystander);
    (node, bystander, member(9, &nowhere), nobody)
}

#[test]
fn wrong_bytes_end_their_connection_and_nothing_else() {
    let (node, mut bystander, me, _nobody) = scene();
    let to = node.me.raft_id;
    let frame = |kind, body: &[u8]| Frame::of(kind, Bytes::copy_from_slice(body));
    let deep = [0x0b; 1_000_000];
    let said = |purpose, frame: Frame| written(&[hello(me.clone(), purpose), frame]);
    let message = |from, kind| {
        let mut message = Message { from, to, ..Message::default() };
        message.set_msg_type(kind);
        message
    };
    let begin = |data_bytes| Question::SnapshotBegin {
        group: GROUP,
        message: message(me.raft_id, MessageType::MsgSnapshot).write_to_bytes().unwrap().into(),
        data_bytes,
        data_crc: 0,
    };
    let piece = Question::SnapshotPiece { position: 0, data: Bytes::from_static(b"abc") };
    let long_name = Introduction { address: "a".repeat(300), ..me.clone() };
    let cases = [
        ("HTTP", b"GET / HTTP/1.1\r\n\r\n".to_vec()),
        ("Kafka", vec![0, 0, 0, 20, 0, 18, 0, 3, 0, 0, 0, 1]),
        ("nothing in a frame", vec![0, 0, 0, 0, 1]),
        ("four gigabytes", vec![0xff, 0xff, 0xff, 0xff, 1]),
        (
            "half a hello, and then silence",
            written(&[hello(me.clone(), Purpose::Urgent)])[..20].into(),
        ),
        ("groups in a hello", written(&[frame(Kind::Hello, &deep[..60_000])])),
        ("a hello without a sender", written(&[frame(Kind::Hello, &[0x08, 1, 0x10, 0])])),
        ("an address that is too long", written(&[hello(long_name, Purpose::Urgent)])),
        ("a second hello", said(Purpose::Urgent, hello(me.clone(), Purpose::Urgent))),
        ("a question among messages", said(Purpose::Appends, piece.frame(1))),
        ("groups for Raft", said(Purpose::Urgent, frame(Kind::Raft, &deep))),
        ("nonsense in a question", said(Purpose::Questions, frame(Kind::Question, &deep))),
        ("a question without a kind", said(Purpose::Questions, frame(Kind::Question, &[0x08, 1]))),
        (
            "a message in another's name",
            said(Purpose::Urgent, raft_frame(&[message(7, MessageType::MsgHeartbeat)])),
        ),
        (
            "a proposal",
            said(Purpose::Appends, raft_frame(&[message(me.raft_id, MessageType::MsgPropose)])),
        ),
        ("a question for records before the welcome", {
            said(Purpose::Records, Question::GiveUp.frame(1))
        }),
        ("more of a snapshot than there is", {
            let hello = hello(me.clone(), Purpose::Snapshots);
            written(&[hello, begin(2).frame(1), piece.frame(2)])
        }),
    ];
    for (place, (what, bytes)) in cases.into_iter().enumerate() {
        let mut socket = connect(&node.me.address);
        let _ = socket.write_all(&bytes); // the node may end the connection before it has all
        answer(socket);
        bystander.is_heard();
        // It is counted a moment after the connection's end.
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
fn spoiled_conversations_harm_nobody_else() {
    let (node, mut bystander, me, _nobody) = scene();
    for seed in seeds() {
        let _seed = Seed(seed);
        let mut rng = StdRng::seed_from_u64(seed);
        let (hello, mut rest) = conversation(&mut rng, &me, node.me.raft_id);
        spoil(&mut rng, &mut rest);
        let mut socket = match hello.is_empty() {
            true => connect(&node.me.address),
            false => welcomed(&node.me.address, &hello),
        };
        let _ = socket.write_all(&rest); // the node may end the connection before it has all
        let _ = socket.shutdown(Shutdown::Write);
        answer(socket);
        bystander.is_heard();
    }
    let (two, second) = listener();
    let seeds = vec![node.me.address.clone()];
    let other = Node::start(Introduction { seeds, ..member(2, &second) }, two);
    other.reaches(&node);
}

/// What stays as it is, and what may be spoiled. A member's hello stays, so that the node looks for
/// nobody at an address that nobody chose.
fn conversation(rng: &mut StdRng, me: &Introduction, to: u64) -> (Vec<u8>, Vec<u8>) {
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
            let stranger = Introduction { cluster_id: None, ..me.clone() };
            return (Vec::new(), written(&[hello(stranger, Purpose::Greeting)]));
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
            let forward = Request::Forward {
                frame: Bytes::from_static(b"a request of a client"),
                listener: "PLAINTEXT".to_owned(),
                client: "127.0.0.1:5".parse().expect("an address"),
            };
            let ids = Request::ProducerIds { broker_id, broker_epoch };
            let register = Request::Register(Bytes::from_static(b"a registration"));
            let asked = [forward, ids, register].into_iter().zip(1..);
            let frames = asked.map(|(request, number)| Question::Request(request).frame(number));
            (Purpose::Questions, frames.collect())
        }
        4 => {
            let fetch = Request::Fetch(FetchRecords {
                broker_epoch,
                session: 1,
                number: 0,
                positions: Vec::new(),
                left: Vec::new(),
                bytes_max: 100,
                wait_ms: 100,
            });
            let held = Request::Held { broker_epoch, held: Vec::new() };
            let asked = [fetch, held].map(Question::Request).into_iter().chain([Question::GiveUp]);
            let frames = asked.zip([1, 2, 1]).map(|(question, number)| question.frame(number));
            (Purpose::Records, frames.collect())
        }
        _ => {
            let message = message(MessageType::MsgSnapshot, Vec::new());
            let message = message.write_to_bytes().expect("no required field").into();
            let begin =
                Question::SnapshotBegin { group: GROUP, message, data_bytes: 6, data_crc: 0 };
            let piece =
                |position| Question::SnapshotPiece { position, data: Bytes::from_static(b"abc") };
            let asked = [begin, piece(0), piece(3)].into_iter().zip(1..);
            (Purpose::Snapshots, asked.map(|(question, number)| question.frame(number)).collect())
        }
    };
    (written(&[hello(me.clone(), purpose)]), written(&frames))
}

/// Flips bits, cuts, repeats and leaves out.
fn spoil(rng: &mut StdRng, bytes: &mut Vec<u8>) {
    for _ in 0..rng.random_range(1..6) {
        let place = rng.random_range(0..=bytes.len());
        let end = bytes.len().min(place + rng.random_range(1..20));
        match rng.random_range(0..8) {
            0 => bytes.truncate(place),
            1 => drop(bytes.drain(place..end)),
            2 => bytes.extend_from_within(place..end),
            _ => bytes[place..end]
                .iter_mut()
                .take(1)
                .for_each(|byte| *byte ^= 1 << rng.random_range(0..8)),
        }
    }
}

/// Which seeds to play: as `TIDELOG_SEEDS` says, as `5000` or `17..18`.
pub(super) fn seeds() -> std::ops::Range<u64> {
    let Ok(asked) = std::env::var("TIDELOG_SEEDS") else { return 0..SPOILED };
    let (first, end) = asked.split_once("..").unwrap_or(("0", &asked));
    let number = |text: &str| text.parse().expect("TIDELOG_SEEDS is a number or a range");
    number(first)..number(end)
}

/// Says which seed to replay when the test that holds it fails.
pub(super) struct Seed(pub(super) u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed with seed {}", self.0);
        }
    }
}

#[tokio::test]
async fn both_sides_of_a_refusal_are_told_why() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let _node = Node::start(member(1, &first), one);
    let other_cluster = Uuid([2; 16]);
    let other = Introduction { cluster_id: Some(other_cluster), ..member(2, &second) };
    let other = Node::start(other, two);
    let there = KnownPeer { raft_id: 101, node_id: BrokerId(1), address: first.clone() };
    other.peers.know(vec![there]);
    let soon = Instant::now() + Duration::from_secs(10);
    let asked = other.peers.ask(BrokerId(1), Request::Register(Bytes::new()), soon).await;
    let Err(AskError::NotAsked { why }) = asked else { panic!("{asked:?}") };
    for part in [Uuid([1; 16]).to_string(), other_cluster.to_string(), first.clone(), second] {
        assert!(why.contains(&part), "{why}");
    }
    let old = Hello { version: 99, purpose: None, me: member(9, "old:1"), wanted: None };
    let mut socket = connect(&first);
    socket.write_all(&written(&[old.frame()])).expect("an open connection");
    let told = answer(socket);
    let frame = FrameCodec::new(&[Kind::Refusal]).decode(&mut BytesMut::from(&told[..]));
    let refused = Welcome::parse(&frame.expect("a frame").expect("whole"));
    let why = refused.expect_err("another version").to_string();
    assert!(why.contains("version 99") && why.contains("old:1"), "{why}");
}
