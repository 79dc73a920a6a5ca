//! Records travel beside everything else, and nobody waits for who has given up.

use std::{
    future::Future,
    io::{Read as _, Write as _},
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use tidelog_raft::eraftpb::MessageType;
use tidelog_types::{
    BrokerEpoch, BrokerId, LeaderEpoch, Offset, TopicIdPartition, Uuid,
    replication::{FetchRecords, Fetched, Held, News},
};
use tokio::{sync::watch, time::timeout};
use tokio_util::codec::Decoder as _;

use super::{
    harness::{Cable, Node, Wire, clients, eventually, listener, member, nobody},
    strangers::{hello, welcomed, written},
};
use crate::{
    Answer, AskError, Introduction, KnownPeer, PROTOCOL_VERSION, PeerService, Request,
    shared::lock,
    wire::{Frame, FrameCodec, Kind, Purpose, Question, Reply},
};

const ID: TopicIdPartition = TopicIdPartition { topic_id: Uuid([5; 16]), partition: 3 };
const MIB: usize = 1 << 20;

/// Sends as many bytes as a fetch asks for, in batches of up to 1 MiB. One that may wait does so
/// until it is told to go on.
#[derive(Default)]
struct Leader {
    goes_on: watch::Sender<bool>,
    /// Fetches that are being answered.
    fetches: Arc<AtomicUsize>,
}

impl PeerService for Leader {
    fn answer(
        &self,
        _: &Introduction,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Answer> + Send>> {
        match request {
            Request::Fetch(fetch) => {
                let mut goes_on = self.goes_on.subscribe();
                let counted = Counted::new(&self.fetches);
                Box::pin(async move {
                    let _counted = counted;
                    if fetch.wait_ms > 0 {
                        let _ = goes_on.wait_for(|goes_on| *goes_on).await;
                    }
                    Answer::Fetched(records(fetch.bytes_max as usize))
                })
            }
            Request::Held { held, .. } => Box::pin(async move {
                Answer::Held(held.iter().map(|held| Ok(held.durable_end_offset)).collect())
            }),
            other => panic!("{other:?} doesn't belong among records"),
        }
    }
}

struct Counted(Arc<AtomicUsize>);

impl Counted {
    fn new(count: &Arc<AtomicUsize>) -> Counted {
        count.fetch_add(1, Ordering::Relaxed);
        Counted(Arc::clone(count))
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn records(bytes: usize) -> Vec<Fetched> {
    let all: Bytes = (0..bytes).map(|place| (place % 251) as u8).collect();
    let batches = (0..bytes).step_by(MIB).map(|start| all.slice(start..bytes.min(start + MIB)));
    let news = News::Records {
        min_replica_offset: Offset::ZERO,
        high_watermark: Offset(7),
        log_start_offset: Offset(1),
        batches: batches.collect(),
    };
    vec![Fetched { id: ID, leader_epoch: LeaderEpoch(4), news }]
}

fn fetch(bytes: usize, wait_ms: u32) -> Request {
    Request::Fetch(FetchRecords {
        broker_epoch: BrokerEpoch(5),
        session: 1,
        number: 0,
        positions: Vec::new(),
        left: Vec::new(),
        bytes_max: bytes as u32,
        wait_ms,
    })
}

fn held(offset: i64) -> Request {
    let held = Held {
        id: ID,
        leader_epoch: LeaderEpoch(4),
        durable_end_offset: Offset(offset),
        log_start_offset: Offset::ZERO,
        is_damaged: false,
    };
    Request::Held { broker_epoch: BrokerEpoch(5), held: vec![held] }
}

/// A leader, and a follower that reaches it over a cable.
struct Pair {
    leader: Node,
    follower: Node,
    service: Arc<Leader>,
    cable: Cable,
    /// Where the leader listens behind the cable.
    address: String,
}

impl Pair {
    fn new() -> Pair {
        let [(one, first), (two, second)] = [listener(), listener()];
        let cable = Cable::to(&first);
        let leader = Node::start_apart(member(1, &cable.address), one);
        let service = Arc::new(Leader::default());
        leader.attach_service(Arc::clone(&service) as Arc<dyn PeerService>);
        let follower = Node::start(member(2, &second), two);
        let (raft_id, address) = (leader.me.raft_id, cable.address.clone());
        follower.peers.know(vec![KnownPeer { raft_id, node_id: BrokerId(1), address }]);
        Pair { leader, follower, service, cable, address: first }
    }

    async fn ask(&self, request: Request) -> Result<Answer, AskError> {
        let deadline = Instant::now() + Duration::from_secs(20);
        self.follower.peers.ask(BrokerId(1), request, deadline).await
    }

    fn fetches(&self) -> usize {
        self.service.fetches.load(Ordering::Relaxed)
    }
}

#[tokio::test]
async fn what_is_held_passes_a_fetch_that_waits() {
    let pair = Pair::new();
    let waits = async {
        let fetched = pair.ask(fetch(3 * MIB, 500)).await;
        assert!(*pair.service.goes_on.borrow(), "it was answered too early");
        fetched
    };
    let reports = async {
        for offset in 0..100 {
            assert_eq!(pair.ask(held(offset)).await, Ok(Answer::Held(vec![Ok(Offset(offset))])));
        }
        assert_eq!(pair.fetches(), 1);
        pair.service.goes_on.send_replace(true);
    };
    let (fetched, ()) = tokio::join!(waits, reports);
    assert!(fetched == Ok(Answer::Fetched(records(3 * MIB))), "other records arrived");
}

#[tokio::test]
async fn an_answer_may_be_as_large_as_the_largest_batch() {
    let pair = Pair::new();
    let all: Bytes = vec![7; 100 * MIB].into();
    let service = Arc::new(OneBatch(Arc::new(Mutex::new(all.clone()))));
    let [(three, third)] = [listener()];
    let node = Node::start_apart(member(3, &third), three);
    node.attach_service(service);
    let (raft_id, address) = (node.me.raft_id, third);
    pair.follower.peers.know(vec![KnownPeer { raft_id, node_id: BrokerId(3), address }]);
    let deadline = Instant::now() + Duration::from_secs(20);
    let answer = pair.follower.peers.ask(BrokerId(3), fetch(1, 0), deadline).await;
    let Ok(Answer::Fetched(fetched)) = answer else { panic!("no records") };
    let [Fetched { news: News::Records { batches, .. }, .. }] = &fetched[..] else {
        panic!("no batch")
    };
    assert!(batches[..] == [all], "another batch arrived");
}

/// Answers every fetch with the same batch.
struct OneBatch(Arc<Mutex<Bytes>>);

impl PeerService for OneBatch {
    fn answer(&self, _: &Introduction, _: Request) -> Pin<Box<dyn Future<Output = Answer> + Send>> {
        let news = News::Records {
            min_replica_offset: Offset::ZERO,
            high_watermark: Offset(7),
            log_start_offset: Offset(1),
            batches: vec![lock(&self.0).clone()],
        };
        let fetched = vec![Fetched { id: ID, leader_epoch: LeaderEpoch(4), news }];
        Box::pin(async move { Answer::Fetched(fetched) })
    }
}

#[tokio::test]
async fn a_fetch_that_nobody_waits_for_is_dropped_and_the_connection_goes_on() {
    let pair = Pair::new();
    for round in 0..20 {
        let soon = Duration::from_millis(20);
        assert!(timeout(soon, pair.ask(fetch(100, 500))).await.is_err(), "it was answered");
        assert_eq!(pair.ask(held(round)).await, Ok(Answer::Held(vec![Ok(Offset(round))])));
    }
    eventually("no fetch is left", || pair.fetches() == 0);
    assert_eq!(pair.ask(fetch(100, 0)).await, Ok(Answer::Fetched(records(100))));
    assert_eq!(pair.leader.metrics.refused.get(), 0);
}

#[tokio::test]
async fn a_cut_or_silent_link_ends_what_waits_on_both_sides() {
    let pair = Pair::new();
    for wire in [Wire::Cut, Wire::Silent] {
        let waits = pair.ask(fetch(100, 500));
        let breaks = async {
            while pair.fetches() == 0 {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            pair.cable.wire.send_replace(wire);
        };
        let (answer, ()) = tokio::join!(waits, breaks);
        assert!(matches!(answer, Err(AskError::NoAnswer { .. })), "{wire:?}: {answer:?}");
        pair.cable.wire.send_replace(Wire::Passes);
        eventually("no fetch is left", || pair.fetches() == 0);
        let healed = async { while pair.ask(held(1)).await.is_err() {} };
        timeout(Duration::from_secs(20), healed).await.expect("the link works again");
    }
}

#[test]
fn heartbeats_and_records_do_not_wait_for_each_other() {
    let pair = Pair::new();
    pair.follower.reaches(&pair.leader);
    pair.leader.peers.know(vec![KnownPeer {
        raft_id: pair.follower.me.raft_id,
        node_id: BrokerId(2),
        address: pair.follower.me.address.clone(),
    }]);
    pair.leader.reaches(&pair.follower);
    let all: Vec<u64> = (10_000..30_000).collect();
    thread::scope(|scope| {
        scope.spawn(|| {
            for index in &all {
                pair.leader.send(&pair.follower, MessageType::MsgHeartbeat, *index);
                if index % 100 == 0 {
                    eventually("heartbeats arrive", || {
                        pair.follower.group.highest_index() == *index
                    });
                }
            }
        });
        scope.spawn(|| {
            let runtime = tokio::runtime::Runtime::new().expect("a runtime");
            runtime.block_on(async {
                for _ in 0..50 {
                    let fetched = pair.ask(fetch(4 * MIB, 0)).await;
                    assert!(fetched == Ok(Answer::Fetched(records(4 * MIB))), "other records");
                }
            });
        });
    });
    let heard = pair.follower.group.indexes(MessageType::MsgHeartbeat);
    assert!(heard.ends_with(&all), "heartbeats were lost or late");
}

#[tokio::test]
async fn a_slow_follower_gets_everything_and_keeps_no_other_waiting() {
    let pair = Pair::new();
    let (_nobody, nowhere) = nobody();
    let mut replies = Replies::open(&pair.address, hello(member(9, &nowhere), Purpose::Records));
    let asked = [fetch(16 * MIB, 0), held(5)].into_iter().zip(1..);
    let asked = asked.map(|(request, number)| Question::Request(request).frame(number));
    let asked = written(&asked.collect::<Vec<_>>());
    replies.socket.write_all(&asked).expect("an open connection");
    let fetched = pair.ask(fetch(16 * MIB, 0)).await;
    assert!(fetched == Ok(Answer::Fetched(records(16 * MIB))), "other records arrived");
    let mut said: Vec<(u64, Reply)> = Vec::new();
    while said.len() < 2 {
        let frame = replies.next();
        if frame.kind != Kind::Ack {
            said.push(Reply::parse(&frame, PROTOCOL_VERSION).expect("a reply"));
        }
    }
    said.sort_by_key(|(number, _)| *number);
    let expected = [Answer::Fetched(records(16 * MIB)), Answer::Held(vec![Ok(Offset(5))])];
    let expected = expected.map(Reply::Answer).into_iter().zip(1..);
    assert!(said.into_iter().eq(expected.map(|(reply, number)| (number, reply))));
}

/// What a node says on a plain socket.
struct Replies {
    socket: std::net::TcpStream,
    codec: FrameCodec,
    source: BytesMut,
}

impl Replies {
    /// Connects, and goes on once the node has said welcome.
    fn open(address: &str, hello: Frame) -> Replies {
        let socket = welcomed(address, &written(&[hello]));
        let codec = FrameCodec::new(&[Kind::Ack, Kind::Records, Kind::Reply]);
        Replies { socket, codec, source: BytesMut::new() }
    }

    fn next(&mut self) -> Frame {
        let mut buffer = vec![0; 64 << 10];
        loop {
            if let Some(frame) = self.codec.decode(&mut self.source).expect("what a node says") {
                return frame;
            }
            let bytes = self.socket.read(&mut buffer).expect("an open connection");
            assert!(bytes > 0, "the node ended the connection");
            self.source.extend_from_slice(&buffer[..bytes]);
        }
    }
}

#[tokio::test]
async fn a_node_that_has_only_begun_to_start_is_asked_again_later() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let leader = Node::start_apart(member(1, &first), one);
    let follower = Node::start(member(2, &second), two);
    let ask = || {
        let deadline = Instant::now() + Duration::from_secs(20);
        follower.peers.ask(BrokerId(1), fetch(100, 0), deadline)
    };
    let unknown = ask().await;
    assert!(matches!(unknown, Err(AskError::NotAsked { .. })), "{unknown:?}");
    let raft_id = leader.me.raft_id;
    follower.peers.know(vec![KnownPeer { raft_id, node_id: BrokerId(1), address: first }]);
    let Err(AskError::NotAsked { why }) = ask().await else { panic!("asked too early") };
    assert!(why.contains("only begun to start"), "{why}");
    assert_eq!(leader.metrics.refused.get(), 0, "nobody is to blame");
    leader.attach_service(Arc::new(Leader::default()));
    assert_eq!(ask().await, Ok(Answer::Fetched(records(100))));
}

/// Prints how fast one connection carries records.
#[test]
#[ignore = "a measurement: cargo test -p tidelog-peers --lib throughput -- --ignored --nocapture"]
#[expect(clippy::print_stdout, reason = "its figures are for whoever started it")]
fn throughput_of_one_connection() {
    const SECONDS: f64 = 2.0;
    let [(one, first), (two, second)] = [listener(), listener()];
    let leader = Node::start_apart(member(1, &first), one);
    let follower = Node::start(member(2, &second), two);
    let (raft_id, address) = (leader.me.raft_id, first);
    follower.peers.know(vec![KnownPeer { raft_id, node_id: BrokerId(1), address }]);
    let batch = Arc::new(Mutex::new(Bytes::new()));
    leader.attach_service(Arc::new(OneBatch(Arc::clone(&batch))));
    for bytes in [100, 64 << 10, MIB, 8 * MIB] {
        *lock(&batch) = vec![7; bytes].into();
        let peers = follower.peers.clone();
        let asking = clients().spawn(async move {
            let (began, mut answers) = (Instant::now(), 0);
            while began.elapsed().as_secs_f64() < SECONDS {
                let deadline = Instant::now() + Duration::from_secs(20);
                let answer = peers.ask(BrokerId(1), fetch(bytes, 0), deadline).await;
                assert!(matches!(answer, Ok(Answer::Fetched(_))));
                answers += 1;
            }
            f64::from(answers) / began.elapsed().as_secs_f64()
        });
        let rate = clients().block_on(asking).expect("no panic");
        let mebibytes = rate * bytes as f64 / MIB as f64;
        println!("{bytes:>8} bytes an answer: {rate:>7.0} answers/s, {mebibytes:>6.0} MiB/s");
    }
}
