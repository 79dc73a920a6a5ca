//! Starts nodes, and a wire between them that can fall silent or be cut.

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

use prometheus::Registry;
use tidelog_raft::{
    Report,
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
    Answer, Introduction, PeerMetrics, PeerService, Peers, Request,
    discovery::names::Names,
    shared::{Group, Surroundings, lock},
};

pub(super) use crate::discovery::introduction::member;

/// What takes longer than this never happens.
pub(super) const PATIENCE: Duration = Duration::from_secs(20);

/// Waits until something is so. What never is fails the test.
pub(super) fn eventually(what: &str, mut is_so: impl FnMut() -> bool) -> Duration {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < PATIENCE, "never: {what}");
        thread::sleep(Duration::from_millis(2));
    }
    began.elapsed()
}

/// What serves clients, and carries records.
pub(super) fn clients() -> &'static Handle {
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

/// An address where nobody listens, for as long as the socket lives.
pub(super) fn nobody() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).expect("a free port");
    let address = socket.local_addr().expect("a bound socket").to_string();
    (socket, address)
}

/// Tells where names lead. What it was not told leads nowhere.
#[derive(Clone, Default)]
pub(super) struct NameServer {
    known: Arc<Mutex<BTreeMap<String, SocketAddr>>>,
}

impl NameServer {
    /// From now on a name, with a port, leads to an address.
    pub(super) fn learn(&self, name: &str, address: &str) {
        let address = address.parse().expect("an address");
        lock(&self.known).insert(name.to_owned(), address);
    }

    /// For a node that asks this server.
    pub(super) fn around(&self) -> Surroundings {
        let known = Arc::clone(&self.known);
        let names = Names::new(move |name| {
            let address = lock(&known).get(name).copied();
            address.map(|address| vec![address]).ok_or_else(|| io::ErrorKind::NotFound.into())
        });
        Surroundings { names, ..Surroundings::default() }
    }
}

/// A node, with everything that reached it.
pub(super) struct Node {
    pub(super) peers: Peers,
    pub(super) group: Arc<Recorder>,
    pub(super) metrics: PeerMetrics,
    pub(super) me: Introduction,
}

impl Node {
    /// Starts a node and lets it take part.
    pub(super) fn start(me: Introduction, listener: TcpListener) -> Node {
        let node = Node::start_apart(me, listener);
        node.attach();
        node
    }

    /// Starts a node that has no metadata group yet.
    pub(super) fn start_apart(me: Introduction, listener: TcpListener) -> Node {
        Node::start_in(Surroundings::default(), me, listener)
    }

    /// Starts a node that has no metadata group yet, where a few things are different.
    pub(super) fn start_in(around: Surroundings, me: Introduction, listener: TcpListener) -> Node {
        let metrics = PeerMetrics::register(&Registry::new()).expect("new names");
        let started = Peers::start_in(around, me.clone(), listener, metrics.clone());
        let recorder = Recorder { number: me.node_id.0, ..Recorder::default() };
        Node { peers: started.expect("a thread"), group: Arc::new(recorder), metrics, me }
    }

    pub(super) fn attach(&self) {
        let group = Arc::clone(&self.group);
        self.attach_service(group);
    }

    /// Lets the node take part, with something else to answer requests.
    pub(super) fn attach_service(&self, service: Arc<dyn PeerService>) {
        let group = Box::new(Arc::clone(&self.group));
        self.peers.attach_group(group, service, clients().clone());
    }

    /// Sends one message to a node.
    pub(super) fn send(&self, to: &Node, kind: MessageType, index: u64) {
        let (from, to) = (self.me.raft_id, to.me.raft_id);
        let mut message = Message { from, to, index, ..Message::default() };
        message.set_msg_type(kind);
        self.peers.transport().send(vec![message]);
    }

    /// Sends until one message arrives, as Raft does. How long that took.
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

/// A metadata group and a service that write down what comes.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    pub(super) number: i32,
    pub(super) messages: Mutex<Vec<Message>>,
    pub(super) reports: Mutex<Vec<Report>>,
    pub(super) requests: Mutex<Vec<(BrokerId, Request)>>,
    /// Raft id of the leader, 0 without one.
    pub(super) leader: AtomicU64,
    /// Whether requests are answered as by the leader.
    pub(super) leads: AtomicU64,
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

impl Group for Arc<Recorder> {
    fn step(&self, message: Message) {
        lock(&self.messages).push(message);
    }

    fn report(&self, report: Report) {
        lock(&self.reports).push(report);
    }

    fn leader(&self) -> Option<u64> {
        Some(self.leader.load(Ordering::Relaxed)).filter(|leader| *leader != 0)
    }
}

impl PeerService for Recorder {
    /// The leader says which node it is; the others, who leads.
    fn answer(
        &self,
        from: &Introduction,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Answer> + Send>> {
        lock(&self.requests).push((from.node_id, request));
        let leader = Some(self.leader.load(Ordering::Relaxed)).filter(|leader| *leader != 0);
        let message = self.number.to_string();
        let answer = match self.leads.load(Ordering::Relaxed) {
            0 => Answer::NotLeader { leader },
            _ => Answer::Refused { code: ErrorCode::None, message },
        };
        Box::pin(async { answer })
    }
}

/// What a wire does with what comes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wire {
    Passes,
    /// Nothing arrives, and nobody is told.
    Silent,
    /// Every connection ends, and so does each new one.
    Cut,
    /// Every connection ends after so many bytes towards the node behind the wire.
    CutAfter(usize),
    /// Every connection stands still after so many bytes towards the node behind the wire.
    StuckAfter(usize),
}

/// A port that leads to another one.
pub(super) struct Cable {
    pub(super) address: String,
    pub(super) wire: watch::Sender<Wire>,
    runtime: Option<Runtime>,
}

impl Cable {
    pub(super) fn to(target: &str) -> Cable {
        let target: SocketAddr = target.parse().expect("an address");
        let runtime =
            Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let (wire, state) = watch::channel(Wire::Passes);
        let (listener, address) = listener();
        listener.set_nonblocking(true).expect("a socket");
        runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("a listener");
            while let Ok((near, _)) = listener.accept().await {
                let mut state = state.clone();
                tokio::spawn(async move {
                    // A silent network does not even answer a SYN; here the hello is what waits.
                    let _ = state.wait_for(|wire| *wire != Wire::Silent).await;
                    let Ok(far) = TcpStream::connect(target).await else { return };
                    let (near, far) = (near.into_split(), far.into_split());
                    tokio::select! {
                        () = carry(near.0, far.1, state.clone(), true) => {}
                        () = carry(far.0, near.1, state, false) => {}
                    }
                });
            }
        });
        Cable { address, wire, runtime: Some(runtime) }
    }
}

impl Drop for Cable {
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

async fn carry(
    mut from: tcp::OwnedReadHalf,
    mut to: tcp::OwnedWriteHalf,
    mut state: watch::Receiver<Wire>,
    is_inwards: bool,
) {
    let (mut buffer, mut carried) = (vec![0; 64 << 10], 0);
    loop {
        let read = tokio::select! {
            read = from.read(&mut buffer) => read,
            _ = state.wait_for(|wire| *wire == Wire::Cut) => return,
        };
        let Ok(bytes @ 1..) = read else { return };
        carried += bytes;
        let passes = *state.borrow();
        match passes {
            Wire::CutAfter(limit) if is_inwards && carried > limit => return,
            Wire::StuckAfter(limit) if is_inwards && carried > limit => {
                drop(state.wait_for(|wire| !matches!(wire, Wire::StuckAfter(_))).await);
            }
            // TCP would send these bytes again; what is lost for good here is lost for longer.
            Wire::Silent => drop(state.wait_for(|wire| *wire != Wire::Silent).await),
            _ => {}
        }
        if to.write_all(&buffer[..bytes]).await.is_err() {
            return;
        }
    }
}
