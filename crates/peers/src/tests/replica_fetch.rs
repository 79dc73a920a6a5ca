//! Tests that replica fetches do not block other traffic, and that abandoned fetches are cancelled.

use std::{
    future::Future,
    io::{Read as _, Write as _},
    pin::Pin,
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicUsize, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use tidelog_base::lock;
use tidelog_raft::eraftpb::MessageType;
use tidelog_types::{
    BrokerEpoch, BrokerId, LeaderEpoch, Offset, TopicIdPartition, Uuid,
    replication_messages::{DurableOffsets, FetchOutcome, FetchRecords, FetchedPartition},
};
use tokio::{sync::watch, time::timeout};
use tokio_util::codec::Decoder as _;

use super::{
    harness::{
        Node, ProxyMode, TcpProxy, client_runtime, eventually, listener, member, refusing_address,
    },
    protocol_violations::{connect_with_handshake, encode_frames, hello},
};
use crate::{
    KnownPeer, NodeInfo, PeerService, Request, Response, RpcError,
    network::ping_schedule::PING_INTERVAL,
    wire::{Frame, FrameCodec, FrameKind, Purpose, RpcRequest, RpcResponse},
};

const ID: TopicIdPartition = TopicIdPartition { topic_id: Uuid([5; 16]), partition: 3 };
const MIB: usize = 1 << 20;
/// The most bytes that a test fetches from a [`Leader`].
const FETCH_MAX: usize = 16 * MIB;

/// A fake leader that returns as many bytes as a fetch requests, in batches of up to 1 MiB. A
/// long-polling fetch waits until the test releases it.
#[derive(Default)]
struct Leader {
    released: watch::Sender<bool>,
    /// The number of fetches that are being handled.
    fetches: Arc<AtomicUsize>,
}

impl PeerService for Leader {
    fn handle(
        &self,
        _: &NodeInfo,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Response> + Send>> {
        match request {
            Request::Fetch(fetch) => {
                let mut released = self.released.subscribe();
                let counted = Counted::new(&self.fetches);
                Box::pin(async move {
                    let _counted = counted;
                    if fetch.wait_ms > 0 {
                        let _ = released.wait_for(|released| *released).await;
                    }
                    Response::Fetched(records(fetch.bytes_max as usize))
                })
            }
            Request::DurableOffsets { partitions, .. } => Box::pin(async move {
                Response::DurableOffsets(
                    partitions.iter().map(|partitions| Ok(partitions.durable_end_offset)).collect(),
                )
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

/// The bytes of all fetched records. A [`Leader`] only slices them: it runs on the task that
/// acknowledges frames, and the follower closes a connection that is silent for a second.
static PATTERN: LazyLock<Bytes> =
    LazyLock::new(|| (0..251).collect::<Vec<u8>>().repeat(FETCH_MAX.div_ceil(251)).into());

fn records(bytes: usize) -> Vec<FetchedPartition> {
    let all = PATTERN.slice(..bytes);
    let batches = (0..bytes).step_by(MIB).map(|start| all.slice(start..bytes.min(start + MIB)));
    let outcome = FetchOutcome::Records {
        min_replica_offset: Offset::ZERO,
        high_watermark: Offset(7),
        log_start_offset: Offset(1),
        last_deleted_epoch: None,
        batches: batches.collect(),
    };
    vec![FetchedPartition { id: ID, leader_epoch: LeaderEpoch(4), outcome }]
}

fn fetch(bytes: usize, wait_ms: u32) -> Request {
    Request::Fetch(FetchRecords {
        broker_epoch: BrokerEpoch(5),
        session: 1,
        number: 0,
        positions: Vec::new(),
        removed: Vec::new(),
        bytes_max: bytes as u32,
        wait_ms,
        pipeline: Default::default(),
    })
}

fn durable_offsets(offset: i64) -> Request {
    let held = DurableOffsets {
        id: ID,
        leader_epoch: LeaderEpoch(4),
        durable_end_offset: Offset(offset),
        log_start_offset: Offset::ZERO,
        is_damaged: false,
    };
    Request::DurableOffsets {
        broker_epoch: BrokerEpoch(5),
        partitions: vec![held],
        number: Default::default(),
    }
}

/// A leader, and a follower that reaches it through a proxy.
struct Pair {
    leader: Node,
    follower: Node,
    service: Arc<Leader>,
    proxy: TcpProxy,
    /// The leader's real address, behind the proxy.
    address: String,
}

impl Pair {
    fn new() -> Pair {
        LazyLock::force(&PATTERN);
        let [(one, first), (two, second)] = [listener(), listener()];
        let proxy = TcpProxy::to(&first);
        let leader = Node::start_detached(member(1, &proxy.address), one);
        let service = Arc::new(Leader::default());
        leader.attach_service(Arc::clone(&service) as Arc<dyn PeerService>);
        let follower = Node::start(member(2, &second), two);
        let (raft_id, address) = (leader.me.raft_id, proxy.address.clone());
        follower.peers.set_members(vec![KnownPeer { raft_id, node_id: BrokerId(1), address }]);
        Pair { leader, follower, service, proxy, address: first }
    }

    async fn send(&self, request: Request) -> Result<Response, RpcError> {
        let deadline = Instant::now() + Duration::from_secs(60);
        self.follower.peers.send(BrokerId(1), request, deadline).await
    }

    fn fetches(&self) -> usize {
        self.service.fetches.load(Ordering::Relaxed)
    }
}

#[tokio::test]
async fn durable_offset_reports_bypass_a_waiting_fetch() {
    let pair = Pair::new();
    let waits = async {
        let fetched = pair.send(fetch(3 * MIB, 500)).await;
        assert!(*pair.service.released.borrow(), "it was answered too early");
        fetched
    };
    let reports = async {
        for offset in 0..100 {
            assert_eq!(
                pair.send(durable_offsets(offset)).await,
                Ok(Response::DurableOffsets(vec![Ok(Offset(offset))]))
            );
        }
        assert_eq!(pair.fetches(), 1);
        pair.service.released.send_replace(true);
    };
    let (fetched, ()) = tokio::join!(waits, reports);
    assert!(fetched == Ok(Response::Fetched(records(3 * MIB))), "other records arrived");
}

#[tokio::test]
async fn a_response_may_be_as_large_as_the_largest_batch() {
    let pair = Pair::new();
    let all: Bytes = vec![7; 100 * MIB].into();
    let service = Arc::new(OneBatch(Arc::new(Mutex::new(all.clone()))));
    let [(three, third)] = [listener()];
    let node = Node::start_detached(member(3, &third), three);
    node.attach_service(service);
    let (raft_id, address) = (node.me.raft_id, third);
    pair.follower.peers.set_members(vec![KnownPeer { raft_id, node_id: BrokerId(3), address }]);
    let deadline = Instant::now() + Duration::from_secs(60);
    let response = pair.follower.peers.send(BrokerId(3), fetch(1, 0), deadline).await;
    let Ok(Response::Fetched(fetched)) = response else { panic!("no records") };
    let [FetchedPartition { outcome: FetchOutcome::Records { batches, .. }, .. }] = &fetched[..]
    else {
        panic!("no batch")
    };
    assert!(batches[..] == [all], "another batch arrived");
}

/// A service that responds to every fetch with the same batch.
struct OneBatch(Arc<Mutex<Bytes>>);

impl PeerService for OneBatch {
    fn handle(&self, _: &NodeInfo, _: Request) -> Pin<Box<dyn Future<Output = Response> + Send>> {
        let outcome = FetchOutcome::Records {
            min_replica_offset: Offset::ZERO,
            high_watermark: Offset(7),
            log_start_offset: Offset(1),
            last_deleted_epoch: None,
            batches: vec![lock(&self.0).clone()],
        };
        let fetched = vec![FetchedPartition { id: ID, leader_epoch: LeaderEpoch(4), outcome }];
        Box::pin(async move { Response::Fetched(fetched) })
    }
}

#[tokio::test]
async fn an_abandoned_fetch_is_cancelled_and_the_connection_stays_open() {
    let pair = Pair::new();
    for round in 0..20 {
        let soon = Duration::from_millis(20);
        assert!(timeout(soon, pair.send(fetch(100, 500))).await.is_err(), "it was answered");
        assert_eq!(
            pair.send(durable_offsets(round)).await,
            Ok(Response::DurableOffsets(vec![Ok(Offset(round))]))
        );
    }
    eventually("no fetch is left", || pair.fetches() == 0);
    assert_eq!(pair.send(fetch(100, 0)).await, Ok(Response::Fetched(records(100))));
    assert_eq!(pair.leader.metrics.refused.get(), 0);
}

#[tokio::test]
async fn a_closed_or_silent_link_ends_waiting_fetches_on_both_sides() {
    let pair = Pair::new();
    for wire in [ProxyMode::Cut, ProxyMode::Silent] {
        let waits = pair.send(fetch(100, 500));
        let breaks = async {
            while pair.fetches() == 0 {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            pair.proxy.mode.send_replace(wire);
        };
        let (response, ()) = tokio::join!(waits, breaks);
        assert!(matches!(response, Err(RpcError::NoResponse { .. })), "{wire:?}: {response:?}");
        pair.proxy.mode.send_replace(ProxyMode::Forward);
        eventually("no fetch is left", || pair.fetches() == 0);
        let healed = async { while pair.send(durable_offsets(1)).await.is_err() {} };
        timeout(Duration::from_secs(60), healed).await.expect("the link works again");
    }
}

#[test]
fn heartbeats_and_records_do_not_wait_for_each_other() {
    let pair = Pair::new();
    pair.follower.reaches(&pair.leader);
    pair.leader.peers.set_members(vec![KnownPeer {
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
                if index % 100 == 99 {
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
                    let fetched = pair.send(fetch(4 * MIB, 0)).await.expect("a response");
                    assert!(fetched == Response::Fetched(records(4 * MIB)), "other records");
                }
            });
        });
    });
    let heard = pair.follower.group.indexes(MessageType::MsgHeartbeat);
    assert!(heard.ends_with(&all), "heartbeats were lost or late");
}

#[tokio::test]
async fn a_slow_follower_gets_everything_and_delays_no_other_follower() {
    let pair = Pair::new();
    let (_nobody, nowhere) = refusing_address();
    let mut replies =
        ResponseReader::open(&pair.address, hello(member(9, &nowhere), Purpose::Records));
    let asked = [fetch(FETCH_MAX, 0), durable_offsets(5)].into_iter().zip(1..);
    let asked = asked.map(|(request, number)| RpcRequest::Request(request).frame(number));
    let asked = encode_frames(&asked.collect::<Vec<_>>());
    replies.socket.write_all(&asked).expect("an open connection");
    let _pinging = keep_pinging(&replies.socket);
    let fetched = pair.send(fetch(FETCH_MAX, 0)).await;
    assert!(fetched.expect("a response") == Response::Fetched(records(FETCH_MAX)), "other records");
    let mut said: Vec<(u64, RpcResponse)> = Vec::new();
    while said.len() < 2 {
        let frame = replies.next();
        if frame.kind != FrameKind::Ack {
            said.push(RpcResponse::parse(&frame).expect("a reply"));
        }
    }
    said.sort_by_key(|(number, _)| *number);
    let expected =
        [Response::Fetched(records(FETCH_MAX)), Response::DurableOffsets(vec![Ok(Offset(5))])];
    let expected = expected.map(RpcResponse::Response).into_iter().zip(1..);
    assert!(said.into_iter().eq(expected.map(|(reply, number)| (number, reply))));
}

/// Pings as a follower does, until the result is dropped. A node closes a silent connection.
fn keep_pinging(socket: &std::net::TcpStream) -> mpsc::SyncSender<()> {
    let mut socket = socket.try_clone().expect("a socket");
    let (stop, stopped) = mpsc::sync_channel(0);
    thread::spawn(move || {
        while stopped.recv_timeout(PING_INTERVAL) == Err(RecvTimeoutError::Timeout)
            && socket.write_all(&encode_frames(&[Frame::PING])).is_ok()
        {}
    });
    stop
}

/// Reads a node's response frames from a blocking socket.
struct ResponseReader {
    socket: std::net::TcpStream,
    codec: FrameCodec,
    source: BytesMut,
}

impl ResponseReader {
    /// Connects, and returns once the node has sent its welcome.
    fn open(address: &str, hello: Frame) -> ResponseReader {
        let socket = connect_with_handshake(address, &encode_frames(&[hello]));
        let codec = FrameCodec::new(&[FrameKind::Ack, FrameKind::Records, FrameKind::Response]);
        ResponseReader { socket, codec, source: BytesMut::new() }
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
async fn a_fetch_from_a_starting_node_fails_and_can_be_retried() {
    let [(one, first), (two, second)] = [listener(), listener()];
    let leader = Node::start_detached(member(1, &first), one);
    let follower = Node::start(member(2, &second), two);
    let ask = || {
        let deadline = Instant::now() + Duration::from_secs(60);
        follower.peers.send(BrokerId(1), fetch(100, 0), deadline)
    };
    let unknown = ask().await;
    assert!(matches!(unknown, Err(RpcError::NotSent { .. })), "{unknown:?}");
    let raft_id = leader.me.raft_id;
    follower.peers.set_members(vec![KnownPeer { raft_id, node_id: BrokerId(1), address: first }]);
    let Err(RpcError::NotSent { why }) = ask().await else { panic!("asked too early") };
    assert!(why.contains("is still starting"), "{why}");
    assert_eq!(leader.metrics.refused.get(), 0, "nobody is to blame");
    leader.attach_service(Arc::new(Leader::default()));
    assert_eq!(ask().await, Ok(Response::Fetched(records(100))));
}

/// Prints the throughput of one replication connection.
#[test]
#[ignore = "a measurement: cargo test -p tidelog-peers --lib throughput -- --ignored --nocapture"]
#[expect(clippy::print_stdout, reason = "its figures are for whoever started it")]
fn throughput_of_one_connection() {
    const SECONDS: f64 = 2.0;
    let [(one, first), (two, second)] = [listener(), listener()];
    let leader = Node::start_detached(member(1, &first), one);
    let follower = Node::start(member(2, &second), two);
    let (raft_id, address) = (leader.me.raft_id, first);
    follower.peers.set_members(vec![KnownPeer { raft_id, node_id: BrokerId(1), address }]);
    let batch = Arc::new(Mutex::new(Bytes::new()));
    leader.attach_service(Arc::new(OneBatch(Arc::clone(&batch))));
    for bytes in [100, 64 << 10, MIB, 8 * MIB] {
        *lock(&batch) = vec![7; bytes].into();
        let peers = follower.peers.clone();
        let asking = client_runtime().spawn(async move {
            let (began, mut answers) = (Instant::now(), 0);
            while began.elapsed().as_secs_f64() < SECONDS {
                let deadline = Instant::now() + Duration::from_secs(60);
                let response = peers.send(BrokerId(1), fetch(bytes, 0), deadline).await;
                assert!(matches!(response, Ok(Response::Fetched(_))));
                answers += 1;
            }
            f64::from(answers) / began.elapsed().as_secs_f64()
        });
        let rate = client_runtime().block_on(asking).expect("no panic");
        let mebibytes = rate * bytes as f64 / MIB as f64;
        println!("{bytes:>8} bytes a response: {rate:>7.0} answers/s, {mebibytes:>6.0} MiB/s");
    }
}
