//! Injects network faults between the nodes of a cluster, through a loopback proxy in front of each
//! controller listener.
//!
//! Nodes know only each other's proxies. A connection's first message has the initiator's address,
//! so each pair of nodes has its own link, and each link has two directions.

use std::{
    collections::VecDeque,
    io,
    net::{Ipv4Addr, TcpListener as StdListener},
    sync::Arc,
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    runtime::{Builder, Runtime},
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

use crate::ports;

/// The maximum size of a connection's first message.
const HELLO_BYTES_MAX: usize = 64 << 10;
/// The maximum size of one read.
const CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of chunks in flight on a slow link. Beyond it the sender is blocked.
const CHUNKS_MAX: usize = 1024;

/// The condition of the link from one node to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkState {
    /// Bytes are delivered normally.
    Open,
    /// Bytes are silently dropped. A connection that lost bytes stays stuck after the link heals,
    /// since TCP's next retransmission may be half a minute away. A new connection works at once.
    Silent,
    /// Existing and new connections are reset.
    Refused,
    /// A firewall drops what the sender writes on connections that it opens. Connections that the
    /// other node opens work in both directions.
    Firewalled,
    /// Bytes are delivered after this delay.
    Slow(Duration),
    /// Each connection carries at most this many bytes a second.
    Narrow(u32),
}

impl LinkState {
    /// Returns whether bytes are dropped. `from_opener` is whether their sender initiated the
    /// connection.
    fn loses(self, from_opener: bool) -> bool {
        self == LinkState::Silent || self == LinkState::Firewalled && from_opener
    }

    fn delay(self) -> Duration {
        if let LinkState::Slow(delay) = self { delay } else { Duration::ZERO }
    }
}

/// The proxied links between a cluster's nodes. Nodes are numbered from 1, like their `node.id`s.
pub struct Links {
    shared: Arc<ProxyState>,
    /// The runtime of the proxies. Dropping it closes all connections.
    _runtime: Runtime,
}

struct ProxyState {
    /// The proxy port of each node, to which other nodes connect.
    ports: Vec<u16>,
    /// The real controller port of each node.
    targets: Vec<watch::Sender<u16>>,
    /// The state of each link, indexed by sender and receiver.
    links: Vec<Vec<watch::Sender<LinkState>>>,
    /// The link states for replication connections, indexed by sender and receiver.
    replication_links: Vec<Vec<watch::Sender<LinkState>>>,
}

impl Links {
    /// Binds a proxy port for each node. All links start open.
    ///
    /// # Panics
    /// If no port is free.
    #[must_use]
    pub fn start(nodes: usize) -> Links {
        let listeners: Vec<StdListener> = (0..nodes).map(|_| listener()).collect();
        let port = |listener: &StdListener| listener.local_addr().expect("a bound socket").port();
        let ways = || (0..nodes).map(|_| watch::Sender::new(LinkState::Open)).collect();
        let shared = Arc::new(ProxyState {
            ports: listeners.iter().map(port).collect(),
            targets: (0..nodes).map(|_| watch::Sender::new(0)).collect(),
            links: (0..nodes).map(|_| ways()).collect(),
            replication_links: (0..nodes).map(|_| ways()).collect(),
        });
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("the system gives a thread");
        for (to, listener) in listeners.into_iter().enumerate() {
            runtime.spawn(accept(Arc::clone(&shared), listener, to));
        }
        Links { shared, _runtime: runtime }
    }

    /// Returns the proxy port at which other nodes reach a node.
    #[must_use]
    pub fn port(&self, node: usize) -> u16 {
        self.shared.ports[node - 1]
    }

    /// Makes a node's proxy forward to this port from now on.
    pub fn set_target(&self, node: usize, port: u16) {
        self.shared.targets[node - 1].send_replace(port);
    }

    /// Sets the state of one direction of a link.
    pub fn set_one_way(&self, from: usize, to: usize, state: LinkState) {
        self.shared.links[from - 1][to - 1].send_replace(state);
        self.shared.replication_links[from - 1][to - 1].send_replace(state);
    }

    /// Sets the state of a node's replication connections only, in both directions.
    pub fn set_replication_links_of(&self, node: usize, state: LinkState) {
        for other in (0..self.shared.ports.len()).filter(|other| *other != node - 1) {
            self.shared.replication_links[node - 1][other].send_replace(state);
            self.shared.replication_links[other][node - 1].send_replace(state);
        }
    }

    /// Sets the state of all connections except replication, to simulate an outage of the metadata
    /// alone.
    pub fn set_all_but_replication(&self, state: LinkState) {
        self.shared.links.iter().flatten().for_each(|link| _ = link.send_replace(state));
    }

    /// Sets the state of both directions of a link.
    pub fn set(&self, one: usize, other: usize, state: LinkState) {
        self.set_one_way(one, other, state);
        self.set_one_way(other, one, state);
    }

    /// Sets the state of every link of a node.
    pub fn set_links_of(&self, node: usize, state: LinkState) {
        let others = (1..=self.shared.ports.len()).filter(|other| *other != node);
        others.for_each(|other| self.set(node, other, state));
    }
}

fn listener() -> StdListener {
    // Retry, since another process may take a port that was just free.
    let bind = |_| StdListener::bind((Ipv4Addr::LOCALHOST, ports::free())).ok();
    let listener = (0..100).find_map(bind).expect("a free port");
    listener.set_nonblocking(true).expect("a socket of ours");
    listener
}

async fn accept(shared: Arc<ProxyState>, listener: StdListener, to: usize) {
    let listener = TcpListener::from_std(listener).expect("a runtime with sockets");
    loop {
        let (socket, _) = listener.accept().await.expect("enough descriptors for a test");
        let shared = Arc::clone(&shared);
        // Ignore errors: the nodes detect a lost connection themselves.
        tokio::spawn(async move { drop(shared.proxy(socket, to).await) });
    }
}

impl ProxyState {
    /// Proxies one connection to node `to` until it closes.
    async fn proxy(&self, mut opener: TcpStream, to: usize) -> io::Result<()> {
        let mut hello = vec![0; HELLO_BYTES_MAX];
        let length = opener.read(&mut hello).await?;
        hello.truncate(length);
        let Some(from) = self.sender(&hello) else { return Ok(()) };
        let links = if is_replication(&hello) { &self.replication_links } else { &self.links };
        let (mut forward, mut back) = (links[from][to].subscribe(), links[to][from].subscribe());
        // Hold a new connection while the link is silent. If the initiator gives up meanwhile, the
        // target never sees it.
        let mut end = [0];
        tokio::select! {
            () = wait_until_not_silent(&mut forward, &mut back) => {}
            _ = opener.peek(&mut end) => return Ok(()),
        }
        let target = (Ipv4Addr::LOCALHOST, *self.targets[to].borrow());
        let is_refused = *forward.borrow() == LinkState::Refused;
        let connected = if is_refused { None } else { TcpStream::connect(target).await.ok() };
        let Some(mut target) = connected else { return reset(&opener) };
        target.set_nodelay(true)?;
        opener.set_nodelay(true)?;
        let mut refused = forward.clone();
        let is_reset = {
            let ((from_opener, to_opener), (from_target, to_target)) =
                (opener.split(), target.split());
            let both = async {
                tokio::join!(
                    pump(hello, from_opener, to_target, forward, true),
                    pump(Vec::new(), from_target, to_opener, back, false)
                )
            };
            tokio::select! {
                _ = both => false,
                _ = refused.wait_for(|state| *state == LinkState::Refused) => true,
            }
        };
        if is_reset {
            reset(&opener)?;
            reset(&target)?;
        }
        Ok(())
    }

    /// Identifies the sender of a hello message: a node's own address comes before those of its
    /// seeds.
    fn sender(&self, hello: &[u8]) -> Option<usize> {
        let position = |port: &u16| {
            let address = format!("127.0.0.1:{port}");
            hello.windows(address.len()).position(|window| window == address.as_bytes())
        };
        let named = self.ports.iter().map(position).enumerate();
        let named = named.filter_map(|(node, position)| Some((position?, node)));
        named.min().map(|(_, node)| node)
    }
}

/// Returns whether a hello opens a replication connection. The purpose field follows the frame's
/// length and kind, and the version.
fn is_replication(hello: &[u8]) -> bool {
    const PURPOSE: u8 = 2 << 3;
    const RECORDS: u8 = 5;
    hello.get(7..9) == Some(&[PURPOSE, RECORDS])
}

async fn wait_until_not_silent(
    forward: &mut watch::Receiver<LinkState>,
    back: &mut watch::Receiver<LinkState>,
) {
    loop {
        let is_silent = [forward.borrow().loses(true), back.borrow().loses(false)];
        let changed = match is_silent {
            [true, _] => forward.changed().await,
            [_, true] => back.changed().await,
            _ => return,
        };
        changed.expect("links outlive their connections");
    }
}

/// Makes closing the socket send a TCP reset.
fn reset(socket: &TcpStream) -> io::Result<()> {
    socket.set_zero_linger()
}

/// Forwards one direction of a connection until it closes, starting with the bytes in `first`.
async fn pump(
    first: Vec<u8>,
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    state: watch::Receiver<LinkState>,
    from_opener: bool,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    // An empty chunk marks the end of the stream.
    let mut chunks = VecDeque::from([(Instant::now() + state.borrow().delay(), first)]);
    chunks.retain(|(_, first)| !first.is_empty());
    let mut has_ended = false;
    loop {
        let due = chunks.front().map(|(due, _)| *due);
        if due.is_some_and(|due| due <= Instant::now()) {
            let (_, chunk) = chunks.pop_front().expect("one is due");
            if state.borrow().loses(from_opener) {
                return discard(from, &mut buffer).await;
            }
            if chunk.is_empty() {
                return to.shutdown().await;
            }
            to.write_all(&chunk).await?;
            let link = *state.borrow();
            if let LinkState::Narrow(bytes_per_second) = link {
                sleep(Duration::from_secs(chunk.len() as u64) / bytes_per_second).await;
            }
            continue;
        }
        tokio::select! {
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            read = from.read(&mut buffer), if !has_ended && chunks.len() < CHUNKS_MAX => {
                // Treat a reset like the end of the stream.
                let length = read.unwrap_or(0);
                has_ended = length == 0;
                let due = Instant::now() + state.borrow().delay();
                chunks.push_back((due, buffer[..length].to_vec()));
            }
        }
    }
}

/// Reads and discards everything until the connection closes.
async fn discard(mut from: ReadHalf<'_>, buffer: &mut [u8]) -> io::Result<()> {
    while from.read(buffer).await? > 0 {}
    Ok(())
}
