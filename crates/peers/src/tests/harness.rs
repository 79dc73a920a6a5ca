//! The test harness: nodes on loopback, and a TCP proxy that can stall or close the connections
//! between them.

use std::{
    collections::BTreeMap,
    future::Future,
    io,
    net::{SocketAddr, TcpListener},
    pin::Pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use prometheus::Registry;
use tidelog_base::lock;
use tidelog_raft::{
    TransportReport,
    eraftpb::{Message, MessageType},
};
use tidelog_types::{BrokerId, ErrorCode};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream, tcp},
    runtime::{Builder, Handle, Runtime},
    sync::watch,
};

use crate::{
    ClientRequest, NodeInfo, PeerMetrics, PeerSecurity, PeerService, Peers, Request, Response,
    discovery::dns::Resolver,
    shared_state::{PeersOptions, RaftGroup},
};

pub(super) use crate::discovery::node_info::member;

/// The time after which a test stops waiting and fails.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Polls until a condition holds, and returns how long that took. Panics on timeout.
pub(super) fn eventually(what: &str, mut condition: impl FnMut() -> bool) -> Duration {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TEST_TIMEOUT, "never: {what}");
        thread::sleep(Duration::from_millis(2));
    }
    began.elapsed()
}

/// Returns the shared runtime that stands in for the one that serves clients and replication.
pub(super) fn client_runtime() -> &'static Handle {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    let start = || Builder::new_multi_thread().worker_threads(2).enable_all().build();
    RUNTIME.get_or_init(|| start().expect("a runtime")).handle()
}

/// A listener on a free port.
pub(super) fn listener() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("a bound socket").to_string();
    (listener, address)
}

/// Returns an address that refuses connections for as long as the returned socket lives.
pub(super) fn refusing_address() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).expect("a free port");
    let address = socket.local_addr().expect("a bound socket").to_string();
    (socket, address)
}

/// Returns a request that a client on loopback has sent.
pub(super) fn client_request(frame: impl Into<Bytes>) -> ClientRequest {
    let client = SocketAddr::from(([127, 0, 0, 1], 5));
    ClientRequest { frame: frame.into(), listener: "PLAINTEXT".to_owned(), client }
}

/// A fake DNS server. Names that were not added fail to resolve.
#[derive(Clone, Default)]
pub(super) struct NameServer {
    known: Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>,
}

impl NameServer {
    /// Makes `name`, a `host:port`, resolve to `address` from now on.
    pub(super) fn add(&self, name: &str, address: &str) {
        lock(&self.known).insert(name.to_owned(), vec![address.parse().expect("an address")]);
    }

    /// Gives `name` a further address.
    pub(super) fn append(&self, name: &str, address: &str) {
        let address = address.parse().expect("an address");
        lock(&self.known).entry(name.to_owned()).or_default().push(address);
    }

    /// Returns the options for a node that resolves names with this server.
    pub(super) fn options(&self) -> PeersOptions {
        let known = Arc::clone(&self.known);
        let resolver = Resolver::new(move |name| {
            lock(&known).get(name).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
        });
        PeersOptions { resolver, ..PeersOptions::default() }
    }
}

/// A node under test, with a record of everything that it received.
pub(super) struct Node {
    pub(super) peers: Peers,
    pub(super) group: Arc<Recorder>,
    pub(super) metrics: PeerMetrics,
    pub(super) registry: Registry,
    pub(super) me: NodeInfo,
}

impl Node {
    /// Starts a node and attaches it to a recording Raft group.
    pub(super) fn start(me: NodeInfo, listener: TcpListener) -> Node {
        let node = Node::start_detached(me, listener);
        node.attach();
        node
    }

    /// Starts a node that has no metadata group yet.
    pub(super) fn start_detached(me: NodeInfo, listener: TcpListener) -> Node {
        Node::start_with_options(PeersOptions::default(), me, listener)
    }

    /// Starts a node that has no metadata group yet, with custom options.
    pub(super) fn start_with_options(
        options: PeersOptions,
        me: NodeInfo,
        listener: TcpListener,
    ) -> Node {
        Node::launch(options, me, listener, None)
    }

    /// As [`Node::start`], with TLS or a login.
    pub(super) fn start_secured(
        me: NodeInfo,
        listener: TcpListener,
        security: Option<PeerSecurity>,
    ) -> Node {
        let node = Node::launch(PeersOptions::default(), me, listener, security);
        node.attach();
        node
    }

    /// Starts a node that has no metadata group yet, with custom options and security.
    pub(super) fn launch(
        options: PeersOptions,
        me: NodeInfo,
        listener: TcpListener,
        security: Option<PeerSecurity>,
    ) -> Node {
        let registry = Registry::new();
        let metrics = PeerMetrics::register(&registry).expect("new names");
        let started =
            Peers::start_with_options(options, me.clone(), listener, security, metrics.clone());
        let recorder = Recorder { number: me.node_id.0, ..Recorder::default() };
        Node { peers: started.expect("a thread"), group: Arc::new(recorder), metrics, registry, me }
    }

    pub(super) fn attach(&self) {
        let group = Arc::clone(&self.group);
        self.attach_service(group);
    }

    /// Attaches the node, with a custom request handler.
    pub(super) fn attach_service(&self, service: Arc<dyn PeerService>) {
        let group = Box::new(Arc::clone(&self.group));
        self.peers.attach_group(group, service, client_runtime().clone());
    }

    /// Sends one message to a node.
    pub(super) fn send(&self, to: &Node, kind: MessageType, index: u64) {
        let (from, to) = (self.me.raft_id, to.me.raft_id);
        let mut message = Message { from, to, index, ..Message::default() };
        message.set_msg_type(kind);
        self.peers.transport().send(vec![message]);
    }

    /// Sends heartbeats until one arrives, as Raft would. Returns how long that took.
    pub(super) fn reaches(&self, to: &Node) -> Duration {
        let index = to.group.highest_index() + 1;
        eventually("a heartbeat arrives", || {
            self.send(to, MessageType::MsgHeartbeat, index);
            to.group.highest_index() >= index
        })
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.peers.stop();
    }
}

/// A fake Raft group and request handler that record what they receive.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    pub(super) number: i32,
    pub(super) messages: Mutex<Vec<Message>>,
    pub(super) reports: Mutex<Vec<TransportReport>>,
    pub(super) requests: Mutex<Vec<(BrokerId, Request)>>,
    /// Raft id of the leader, 0 without one.
    pub(super) leader: AtomicU64,
    /// Nonzero if the node responds to requests as the active controller.
    pub(super) leads: AtomicU64,
    pub(super) voters: Mutex<Vec<u64>>,
}

impl Recorder {
    pub(super) fn indexes(&self, kind: MessageType) -> Vec<u64> {
        let messages = lock(&self.messages);
        messages.iter().filter(|m| m.get_msg_type() == kind).map(|m| m.index).collect()
    }

    pub(super) fn highest_index(&self) -> u64 {
        lock(&self.messages).iter().map(|message| message.index).max().unwrap_or(0)
    }
}

impl RaftGroup for Arc<Recorder> {
    fn step(&self, message: Message) {
        lock(&self.messages).push(message);
    }

    fn report(&self, report: TransportReport) {
        lock(&self.reports).push(report);
    }

    fn leader(&self) -> Option<u64> {
        Some(self.leader.load(Ordering::Relaxed)).filter(|leader| *leader != 0)
    }

    fn is_voter(&self, raft_id: u64) -> bool {
        lock(&self.voters).contains(&raft_id)
    }
}

impl PeerService for Recorder {
    /// The controller responds with its own number. Other nodes respond with the controller's Raft
    /// id.
    fn handle(
        &self,
        from: &NodeInfo,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Response> + Send>> {
        lock(&self.requests).push((from.node_id, request));
        let leader = Some(self.leader.load(Ordering::Relaxed)).filter(|leader| *leader != 0);
        let message = self.number.to_string();
        let answer = match self.leads.load(Ordering::Relaxed) {
            0 => Response::NotLeader { leader },
            _ => Response::Rejected { code: ErrorCode::None, message },
        };
        Box::pin(async { answer })
    }
}

/// The way in which a [`TcpProxy`] treats traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProxyMode {
    Forward,
    /// Forwards nothing, and keeps the connections open.
    Silent,
    /// Closes every connection, including new ones.
    Cut,
    /// Closes each connection after this many bytes towards the proxied node.
    CutAfter(usize),
    /// Stalls each connection after this many bytes towards the proxied node.
    StallAfter(usize),
}

/// A TCP proxy in front of a node, which injects network faults.
pub(super) struct TcpProxy {
    pub(super) address: String,
    pub(super) mode: watch::Sender<ProxyMode>,
    runtime: Option<Runtime>,
}

impl TcpProxy {
    pub(super) fn to(target: &str) -> TcpProxy {
        let target: SocketAddr = target.parse().expect("an address");
        let runtime =
            Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let (mode, state) = watch::channel(ProxyMode::Forward);
        let (listener, address) = listener();
        listener.set_nonblocking(true).expect("a socket");
        runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("a listener");
            while let Ok((near, _)) = listener.accept().await {
                let mut state = state.clone();
                tokio::spawn(async move {
                    // A real black hole would not respond to the SYN. The proxy stalls the hello
                    // instead.
                    let _ = state.wait_for(|mode| *mode != ProxyMode::Silent).await;
                    let Ok(far) = TcpStream::connect(target).await else { return };
                    let (near, far) = (near.into_split(), far.into_split());
                    tokio::select! {
                        () = forward(near.0, far.1, state.clone(), true) => {}
                        () = forward(far.0, near.1, state, false) => {}
                    }
                });
            }
        });
        TcpProxy { address, mode, runtime: Some(runtime) }
    }
}

impl Drop for TcpProxy {
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

async fn forward(
    mut from: tcp::OwnedReadHalf,
    mut to: tcp::OwnedWriteHalf,
    mut state: watch::Receiver<ProxyMode>,
    is_inwards: bool,
) {
    let (mut buffer, mut carried) = (vec![0; 64 << 10], 0);
    loop {
        let read = tokio::select! {
            read = from.read(&mut buffer) => read,
            _ = state.wait_for(|wire| *wire == ProxyMode::Cut) => return,
        };
        let Ok(bytes @ 1..) = read else { return };
        carried += bytes;
        let passes = *state.borrow();
        match passes {
            ProxyMode::CutAfter(limit) if is_inwards && carried > limit => return,
            ProxyMode::StallAfter(limit) if is_inwards && carried > limit => {
                drop(state.wait_for(|wire| !matches!(wire, ProxyMode::StallAfter(_))).await);
            }
            // Hold the bytes instead of dropping them, because TCP would retransmit them.
            ProxyMode::Silent => drop(state.wait_for(|wire| *wire != ProxyMode::Silent).await),
            _ => {}
        }
        if to.write_all(&buffer[..bytes]).await.is_err() {
            return;
        }
    }
}
