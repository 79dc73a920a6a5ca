//! The test harness: a whole broker on an in-memory file system, driven through its dispatcher.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    sync::{
        Arc, LazyLock, Mutex, OnceLock,
        atomic::{AtomicI64, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread},
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use prometheus::Registry;
use tidelog_broker::{
    AuditSink, AuditStream, Broker, BrokerIdentity, BrokerMetrics, BrokerParts, BrokerService,
    NodeSettings, metadata_events,
    mirror::{Source, Sources},
    random_uuid,
    remote_store::RemoteParts,
    runtime::{Builder, Runtime},
};
use tidelog_journal::env::{FileSystem, mem::MemFileSystem};
use tidelog_metadata::record::{Endpoint, SecurityProtocol};
use tidelog_net::{
    CloseReason, ConnectionControl, ConnectionInfo, Handled, PendingReply, Reply, ReplyBudget,
    Service,
};
use tidelog_peers::Peers;
use tidelog_protocol::{
    Outgoing,
    kafka_protocol::{
        messages::{
            ApiKey as WireKey, CreateTopicsRequest, MetadataRequest, MetadataResponse,
            RequestHeader, ResponseHeader, TopicName,
            create_topics_request::{CreatableTopic, CreatableTopicConfig},
            metadata_request::MetadataRequestTopic,
        },
        protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes},
    },
};
use tidelog_raft::{
    Bootstrap, NoTransport, RaftConfig, RaftHandle, RaftMetrics, RaftNode, Transport,
};
use tidelog_types::{BrokerId, Clock, ErrorCode, Uuid};
use tidelog_wal::{Recovered, Wal, WalConfig, WalMetrics};
use tracing_subscriber::filter::LevelFilter;

use crate::sync_blocking_fs::HeldSyncs;

/// The timeout for any wait in a test.
const TIMEOUT: Duration = Duration::from_secs(45);
/// The wall-clock time at which every test starts, in milliseconds since 1970.
pub const NOW_MS: i64 = 1_800_000_000_000;

/// Runs the tasks of standalone brokers, and the timers of handlers.
pub static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
});

/// One broker under test, with its disk and clock.
pub struct BrokerTest {
    pub fs: MemFileSystem,
    /// The WAL's view of `fs`, whose syncs a test can hold back.
    pub syncs: HeldSyncs,
    pub clock: Arc<TestClock>,
    pub broker: Arc<Broker>,
    /// The memory budget for replies.
    pub replies: Arc<ReplyBudget>,
    /// The audit log, if the test sets `audit.log.enable`.
    pub audit: Option<Arc<AuditLines>>,
    service: BrokerService,
    /// The default listener's name. Shared, because the allocation counts include this harness.
    listener: Arc<str>,
    /// The broker's state for the test's connection.
    pub connection_state: Arc<<BrokerService as Service>::ConnectionState>,
    /// The id of the connection that requests arrive on.
    pub connection_id: u64,
    /// How long ago each request seems to have arrived.
    pub request_age: Duration,
    /// How the test's client is connected.
    pub transport: tidelog_net::Transport,
    /// The client software name that the test's connection has sent.
    pub software: OnceLock<Box<str>>,
    pub registry: Registry,
    wal: Wal,
    pub raft: RaftHandle,
}

/// The lines of a broker's audit log.
#[derive(Default)]
pub struct AuditLines(pub Mutex<Vec<(AuditStream, String)>>);

impl AuditSink for AuditLines {
    fn append(&self, stream: AuditStream, line: &str) {
        self.0.lock().expect("no panic").push((stream, line.to_owned()));
    }
}

/// The size of the reply budget.
pub const REPLY_BYTES_MAX: u64 = 64 << 20;

/// A clock whose wall time moves only when a test advances it. Its monotonic time also runs by
/// itself.
pub struct TestClock {
    wall_ms: AtomicI64,
    /// The monotonic time that tests have skipped.
    skipped_ms: AtomicI64,
    started: Instant,
}

impl Clock for TestClock {
    fn wall_ms(&self) -> i64 {
        self.wall_ms.load(Ordering::SeqCst)
    }

    fn elapsed(&self) -> Duration {
        let skipped_ms = self.skipped_ms.load(Ordering::SeqCst).unsigned_abs();
        self.started.elapsed() + Duration::from_millis(skipped_ms)
    }
}

impl BrokerTest {
    pub fn new() -> BrokerTest {
        BrokerTest::with(&[])
    }

    pub fn with(settings: &[(&str, &str)]) -> BrokerTest {
        BrokerTest::start(MemFileSystem::new(), settings)
    }

    /// Starts a standalone broker on an existing disk.
    pub fn start(fs: MemFileSystem, set: &[(&str, &str)]) -> BrokerTest {
        BrokerTest::start_as(Member::standalone(), fs, set)
    }

    /// Starts as one node of a cluster.
    pub fn start_as(member: Member, fs: MemFileSystem, set: &[(&str, &str)]) -> BrokerTest {
        let Member { identity, raft_id, begins: bootstrap, peers, transport, remote, sources } =
            member;
        // A fatal error ends the process, which discards the captured output. Log past the capture.
        let errors = tracing_subscriber::fmt().with_max_level(LevelFilter::ERROR);
        let _ = errors.with_writer(std::io::stderr).try_init();
        let mut settings = NodeSettings::default();
        set.iter().for_each(|(key, value)| settings.set(key, value).expect("a valid setting"));
        let registry = Registry::new();
        let shared: Arc<dyn FileSystem> = Arc::new(fs.clone());
        let syncs = HeldSyncs::new(Arc::clone(&shared));
        let (wal, recovered) = open_wal(&settings, syncs.clone(), &registry);
        let (events, raft_events) = metadata_events();
        let config = RaftConfig::sole_voter(raft_id, "/data/raft/group-0".into());
        let config = RaftConfig { bootstrap, settings: settings.raft.clone(), ..config };
        let metrics = RaftMetrics::register(&registry).expect("new names");
        let raft = RaftNode::start(config, shared, transport, events, metrics);
        let raft = raft.expect("a node");
        let clock = Arc::new(TestClock {
            wall_ms: AtomicI64::new(NOW_MS),
            skipped_ms: AtomicI64::new(0),
            started: Instant::now(),
        });
        let audit = (settings.broker.audit_log_enable == "true").then(Arc::<AuditLines>::default);
        let broker = Broker::start(BrokerParts {
            settings,
            identity,
            wal: wal.clone(),
            recovered: recovered.partitions,
            raft: raft.clone(),
            raft_events,
            runtime: peers.as_ref().map_or_else(|| RUNTIME.handle().clone(), Peers::runtime),
            peers,
            clock: Arc::clone(&clock) as Arc<dyn Clock>,
            metrics: Arc::new(BrokerMetrics::register(&registry).expect("new names")),
            on_reconfigure: Box::new(|_, _| {}),
            audit_sink: audit.clone().map(|lines| lines as Arc<dyn AuditSink>),
            remote,
            sources,
        });
        let broker = broker.expect("a broker");
        let service = BrokerService(Arc::clone(&broker));
        let replies = ReplyBudget::unshared(REPLY_BYTES_MAX);
        let (connection_state, software) = (Arc::default(), OnceLock::new());
        BrokerTest {
            fs,
            syncs,
            clock,
            broker,
            replies,
            audit,
            service,
            listener: "PLAINTEXT".into(),
            connection_id: 1,
            request_age: Duration::ZERO,
            transport: tidelog_net::Transport::Plaintext,
            connection_state,
            software,
            registry,
            wal,
            raft,
        }
    }

    /// Starts a second broker on a copy of the disk as a power loss now would leave it. This broker
    /// keeps running.
    pub fn after_power_loss(&self, seed: u64) -> BrokerTest {
        let fs = self.fs.fork();
        fs.crash(seed);
        BrokerTest::start(fs, &[])
    }

    /// Stops cleanly and starts again.
    pub fn restart(self) -> BrokerTest {
        BrokerTest::start(self.stop(), &[])
    }

    /// Stops cleanly, and returns the disk.
    pub fn stop(self) -> MemFileSystem {
        let fs = self.fs.clone();
        self.raft.shutdown().expect("a clean stop");
        self.broker.join();
        self.wal.flush_and_close().expect("a clean stop");
        fs
    }

    /// Returns the value of a metric without labels.
    pub fn metric(&self, name: &str) -> f64 {
        let families = self.registry.gather();
        let family = families.iter().find(|family| family.name() == name).expect("a metric");
        let metric = &family.get_metric()[0];
        metric.get_counter().get_value() + metric.get_gauge().get_value()
    }

    /// Advances both the wall clock and the monotonic clock.
    pub fn advance_ms(&self, milliseconds: i64) {
        self.jump_ms(milliseconds);
        self.clock.skipped_ms.fetch_add(milliseconds, Ordering::SeqCst);
    }

    /// Moves only the wall clock forward.
    pub fn jump_ms(&self, milliseconds: i64) {
        self.clock.wall_ms.fetch_add(milliseconds, Ordering::SeqCst);
    }

    /// Sends a request and waits for its response. Panics if there is none.
    pub fn call<R: Request>(&self, version: i16, request: &R) -> R::Response {
        let handled = self.send(version, request);
        let answer = resolve(handled).expect("the connection stays").expect("a response");
        decode::<R>(version, answer)
    }

    /// As [`BrokerTest::call`], on a connection to the listener of this name.
    pub fn call_by<R: Request>(&self, listener: &str, version: i16, request: &R) -> R::Response {
        let handled =
            self.send_frame_by(listener.into(), self.connection_id, encode(version, request));
        let answer = resolve(handled).expect("the connection stays").expect("a response");
        decode::<R>(version, answer)
    }

    /// Sends a request without waiting for the response.
    pub fn send<R: Request>(&self, version: i16, request: &R) -> Handled {
        self.send_frame(encode(version, request))
    }

    /// Sends a raw request frame.
    pub fn send_frame(&self, frame: Bytes) -> Handled {
        self.send_frame_by(Arc::clone(&self.listener), self.connection_id, frame)
    }

    /// As [`BrokerTest::send`], on a connection that was opened before this test's own.
    pub fn send_on_older_connection<R: Request>(&self, version: i16, request: &R) -> Handled {
        self.send_frame_by(
            Arc::clone(&self.listener),
            self.connection_id - 1,
            encode(version, request),
        )
    }

    fn send_frame_by(&self, listener: Arc<str>, id: u64, frame: Bytes) -> Handled {
        let address = "127.0.0.1:1".parse().expect("an address");
        let replies = Arc::clone(&self.replies);
        let software = self.software.clone();
        let (peer, local) = (address, address);
        let connection = Arc::new(ConnectionInfo {
            id,
            listener,
            peer,
            local,
            transport: self.transport.clone(),
            replies,
            software,
            control: ConnectionControl::default(),
        });
        self.service.handle(
            &connection,
            &self.connection_state,
            frame,
            Instant::now() - self.request_age,
        )
    }

    pub fn create_topic(&self, name: &str, partitions: i32, configs: &[(&str, &str)]) -> Uuid {
        let config = |(key, value): &(&str, &str)| {
            CreatableTopicConfig::default().with_name(text(key)).with_value(Some(text(value)))
        };
        let topic = CreatableTopic::default()
            .with_name(TopicName(text(name)))
            .with_num_partitions(partitions)
            .with_replication_factor(-1)
            .with_configs(configs.iter().map(config).collect());
        self.create(&topic)
    }

    /// Creates a topic. A stall of the controller causes an election, which fails the request
    /// although it may take effect. A broker that doesn't await an election uses up all attempts.
    pub fn create(&self, topic: &CreatableTopic) -> Uuid {
        let request = CreateTopicsRequest::default().with_topics(vec![topic.clone()]);
        let request = request.with_timeout_ms(10_000);
        for attempt in 1..=3 {
            let created = self.call(7, &request).topics.remove(0);
            match ErrorCode::from_wire(created.error_code).expect("a known code") {
                ErrorCode::None => return Uuid(created.topic_id.into_bytes()),
                ErrorCode::NotController | ErrorCode::RequestTimedOut => {}
                ErrorCode::TopicAlreadyExists if attempt > 1 => {
                    let mut topics = self.metadata(12).topics.into_iter();
                    let found = topics.find(|it| it.name.as_ref() == Some(&topic.name));
                    return Uuid(found.expect("the topic").topic_id.into_bytes());
                }
                code => panic!("{code:?}: {:?}", created.error_message),
            }
        }
        panic!("no controller has created {:?}", topic.name)
    }

    pub fn metadata(&self, version: i16) -> MetadataResponse {
        self.call(version, &MetadataRequest::default().with_topics(None))
    }

    /// Requests a topic's metadata with automatic creation allowed, and returns its error code.
    pub fn metadata_of(&self, name: &str) -> i16 {
        let topic = MetadataRequestTopic::default().with_name(Some(TopicName(text(name))));
        let request = MetadataRequest::default().with_topics(Some(vec![topic]));
        self.call(9, &request.with_allow_auto_topic_creation(true)).topics[0].error_code
    }

    pub fn leader_epoch(&self, topic: &str) -> i32 {
        let metadata = self.metadata(12);
        let found = metadata.topics.iter().find(|t| t.name.as_ref().is_some_and(|n| **n == *topic));
        found.expect("the topic").partitions[0].leader_epoch
    }
}

impl Drop for BrokerTest {
    /// Stops the Raft thread. Otherwise the threads of a hundred earlier tests would starve later
    /// ones of CPU.
    fn drop(&mut self) {
        let _ = self.raft.shutdown();
    }
}

/// The number of aborted transactions that a partition moves to one file.
pub const ABORTS_PER_FILE: usize = 8;

fn open_wal(settings: &NodeSettings, fs: HeldSyncs, registry: &Registry) -> (Wal, Recovered) {
    let mut config = wal_config();
    if settings.is_explicit("wal.file.bytes") {
        config.file_bytes = settings.broker.wal_file_bytes.unsigned_abs();
    }
    let metrics = WalMetrics::register(registry).expect("new names");
    Wal::open(config, Arc::new(fs), metrics).expect("a log")
}

/// Returns the WAL configuration that all tests use.
pub fn wal_config() -> WalConfig {
    WalConfig {
        file_bytes: 1 << 20,
        first_file_bytes: 1 << 20,
        aborts_per_file: ABORTS_PER_FILE,
        ..WalConfig::new("/data")
    }
}

pub fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// Waits for a request's response. Returns `None` if it gets no response.
pub fn resolve(handled: Handled) -> Result<Option<Bytes>, CloseReason> {
    match handled {
        Handled::NoReply => Ok(None),
        Handled::Close(reason) | Handled::ReplyAndClose(_, reason) => Err(reason),
        Handled::Reply(Reply::Ready(outgoing)) => Ok(Some(outgoing.to_bytes())),
        Handled::Reply(Reply::Pending(pending)) => {
            let outgoing = drive(pending)?;
            Ok(Some(outgoing.to_bytes()))
        }
        Handled::Wait(handled) => resolve(block_on(handled, None).expect("no deadline")),
    }
}

/// Returns whether a response is still pending.
pub fn is_pending(handled: &mut Handled) -> bool {
    let Handled::Reply(Reply::Pending(pending)) = handled else { return false };
    pending.poll_reply(&mut Context::from_waker(Waker::noop())).is_pending()
}

/// Times out a pending response, and returns what the client gets.
pub fn expire(handled: Handled) -> Bytes {
    let Handled::Reply(Reply::Pending(mut pending)) = handled else {
        panic!("it need not wait");
    };
    assert!(pending.deadline().is_some(), "it would wait for ever");
    match pending.expire() {
        Poll::Ready(answer) => answer.expect("the connection stays").to_bytes(),
        Poll::Pending => panic!("it goes on waiting"),
    }
}

/// Polls a pending response to completion, as its connection would.
fn drive(mut pending: Box<dyn PendingReply>) -> Result<Outgoing, CloseReason> {
    loop {
        let deadline = pending.deadline();
        if let Some(answer) = block_on(poll_fn(|cx| pending.poll_reply(cx)), deadline) {
            return answer;
        }
        if let Poll::Ready(answer) = pending.expire() {
            return answer;
        }
    }
}

fn block_on<F: Future>(future: F, deadline: Option<Instant>) -> Option<F::Output> {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let _context = RUNTIME.enter();
    let mut future = pin!(future);
    let started = Instant::now();
    loop {
        if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(value);
        }
        let now = Instant::now();
        if deadline.is_some_and(|deadline| deadline <= now) {
            return None;
        }
        assert!(started.elapsed() < TIMEOUT, "nothing happened for {TIMEOUT:?}");
        let wait = deadline.map_or(TIMEOUT, |deadline| deadline - now);
        thread::park_timeout(wait.min(Duration::from_secs(1)));
    }
}

pub fn encode<R: Request>(version: i16, request: &R) -> Bytes {
    let key = WireKey::try_from(R::KEY).expect("a key");
    let header = RequestHeader::default()
        .with_request_api_key(R::KEY)
        .with_request_api_version(version)
        .with_correlation_id(42)
        .with_client_id(Some(text("test")));
    let mut frame = BytesMut::new();
    header.encode(&mut frame, key.request_header_version(version)).expect("a header");
    let version = match WireKey::try_from(R::KEY) {
        // The codec can't encode later versions, which are identical if no topic is listed.
        Ok(WireKey::OffsetCommit | WireKey::OffsetFetch) => version.min(9),
        _ => codec_version(R::KEY, version),
    };
    request.encode(&mut frame, version).expect("a request");
    frame.freeze()
}

pub fn decode<R: Request>(version: i16, mut frame: Bytes) -> R::Response {
    let length = i32::decode_length(&mut frame);
    assert_eq!(length as usize, frame.len(), "the length prefix counts the rest");
    let header_version = R::Response::header_version(version);
    let header = ResponseHeader::decode(&mut frame, header_version).expect("a header");
    assert_eq!(header.correlation_id, 42);
    let response = R::Response::decode(&mut frame, codec_version(R::KEY, version));
    let response = response.expect("a response");
    assert!(frame.is_empty(), "{} bytes follow the response", frame.len());
    response
}

/// The codec's ListOffsets ends at version 10, and version 11 has the same fields.
fn codec_version(key: i16, version: i16) -> i16 {
    if key == WireKey::ListOffsets as i16 { version.min(10) } else { version }
}

trait DecodeLength {
    fn decode_length(frame: &mut Bytes) -> i32;
}

impl DecodeLength for i32 {
    fn decode_length(frame: &mut Bytes) -> i32 {
        let prefix = frame.split_to(4);
        i32::from_be_bytes(prefix[..].try_into().expect("four bytes"))
    }
}

/// The identity and connections with which a test broker joins a cluster.
pub struct Member {
    pub identity: BrokerIdentity,
    pub raft_id: u64,
    pub begins: Bootstrap,
    pub peers: Option<Peers>,
    pub transport: Box<dyn Transport>,
    pub remote: Option<RemoteParts>,
    pub sources: Arc<dyn Sources>,
}

/// The sources of a test without mirrors.
pub struct NoSources;

impl Sources for NoSources {
    fn open(&self, mirror: &str) -> Box<dyn Source> {
        panic!("the test has no source for the mirror {mirror}")
    }
}

impl Member {
    pub fn standalone() -> Member {
        let identity = BrokerIdentity {
            cluster_id: Uuid([9; 16]),
            node_id: BrokerId(1),
            directory_id: Uuid([8; 16]),
            incarnation_id: random_uuid(),
            endpoints: vec![endpoint("PLAINTEXT", 9092)],
        };
        let transport = Box::new(NoTransport);
        Member {
            identity,
            raft_id: 7,
            begins: Bootstrap::Founder,
            peers: None,
            transport,
            remote: None,
            sources: Arc::new(NoSources),
        }
    }
}

pub fn endpoint(listener: &str, port: u16) -> Endpoint {
    Endpoint {
        listener: listener.to_owned(),
        host: "localhost".to_owned(),
        port,
        security_protocol: SecurityProtocol::Plaintext,
    }
}
