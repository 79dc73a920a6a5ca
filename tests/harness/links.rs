//! The network between the nodes of a cluster, where tests can break it: a proxy on loopback in
//! front of each node's controller listener.
//!
//! Other nodes know only the proxies. A connection begins with its opener's own address, so each
//! pair of nodes has a link of its own, and each link two directions.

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
    time::{Instant, sleep_until},
};

use crate::ports;

/// Longest first message of a connection.
const HELLO_BYTES_MAX: usize = 64 << 10;
/// Most bytes that are read at once.
const PIECE_BYTES: usize = 64 << 10;
/// Most pieces on their way over a slow link. Then its sender waits.
const PIECES_MAX: usize = 1024;

/// What becomes of what one node sends to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// It arrives.
    Open,
    /// It is lost, and nobody is told. A connection that lost something stays stuck after the link
    /// has healed: TCP's next attempt may be half a minute away. A new one works at once.
    Silent,
    /// Connections are reset, and new ones too.
    Refused,
    /// A firewall drops what the sender writes on connections that it opens. Connections that the
    /// other node opens work in both directions.
    Firewalled,
    /// It arrives so much later.
    Slow(Duration),
}

impl Way {
    /// Whether bytes are lost that the opener of a connection sends, or that the other side does.
    fn loses(self, from_opener: bool) -> bool {
        self == Way::Silent || self == Way::Firewalled && from_opener
    }

    fn delay(self) -> Duration {
        if let Way::Slow(delay) = self { delay } else { Duration::ZERO }
    }
}

/// The links between some nodes. Nodes are counted from 1, as their `node.id`s are.
pub struct Links {
    shared: Arc<Shared>,
    /// Carries everything. Dropped with all connections.
    _runtime: Runtime,
}

struct Shared {
    /// Where others find each node.
    ports: Vec<u16>,
    /// Where each node listens.
    targets: Vec<watch::Sender<u16>>,
    /// From each node to each.
    ways: Vec<Vec<watch::Sender<Way>>>,
    /// The same for connections that carry the records of partitions.
    records: Vec<Vec<watch::Sender<Way>>>,
}

impl Links {
    /// Takes a port for each node. All links are open.
    ///
    /// # Panics
    /// If there are no ports.
    #[must_use]
    pub fn start(nodes: usize) -> Links {
        let listeners: Vec<StdListener> = (0..nodes).map(|_| listener()).collect();
        let port = |listener: &StdListener| listener.local_addr().expect("a bound socket").port();
        let ways = || (0..nodes).map(|_| watch::Sender::new(Way::Open)).collect();
        let shared = Arc::new(Shared {
            ports: listeners.iter().map(port).collect(),
            targets: (0..nodes).map(|_| watch::Sender::new(0)).collect(),
            ways: (0..nodes).map(|_| ways()).collect(),
            records: (0..nodes).map(|_| ways()).collect(),
        });
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("the system gives a thread");
        for (to, listener) in listeners.into_iter().enumerate() {
            runtime.spawn(accept(Arc::clone(&shared), listener, to));
        }
        Links { shared, _runtime: runtime }
    }

    /// Where others find a node.
    #[must_use]
    pub fn port(&self, node: usize) -> u16 {
        self.shared.ports[node - 1]
    }

    /// A node listens on this port from now on.
    pub fn lead_to(&self, node: usize, port: u16) {
        self.shared.targets[node - 1].send_replace(port);
    }

    /// Decides what becomes of what one node sends to another.
    pub fn set_one_way(&self, from: usize, to: usize, way: Way) {
        self.shared.ways[from - 1][to - 1].send_replace(way);
        self.shared.records[from - 1][to - 1].send_replace(way);
    }

    /// Decides about the records that go to and from a node, and about nothing else.
    pub fn set_records_around(&self, node: usize, way: Way) {
        for other in (0..self.shared.ports.len()).filter(|other| *other != node - 1) {
            self.shared.records[node - 1][other].send_replace(way);
            self.shared.records[other][node - 1].send_replace(way);
        }
    }

    /// Decides about everything between all nodes except records: an outage of the metadata alone.
    pub fn set_all_but_records(&self, way: Way) {
        self.shared.ways.iter().flatten().for_each(|link| _ = link.send_replace(way));
    }

    /// Decides about both directions of a link.
    pub fn set(&self, one: usize, other: usize, way: Way) {
        self.set_one_way(one, other, way);
        self.set_one_way(other, one, way);
    }

    /// Decides about every link of a node.
    pub fn set_around(&self, node: usize, way: Way) {
        let others = (1..=self.shared.ports.len()).filter(|other| *other != node);
        others.for_each(|other| self.set(node, other, way));
    }
}

fn listener() -> StdListener {
    // Others may take a port that was free a moment ago.
    let bind = |_| StdListener::bind((Ipv4Addr::LOCALHOST, ports::free())).ok();
    let listener = (0..100).find_map(bind).expect("a free port");
    listener.set_nonblocking(true).expect("a socket of ours");
    listener
}

async fn accept(shared: Arc<Shared>, listener: StdListener, to: usize) {
    let listener = TcpListener::from_std(listener).expect("a runtime with sockets");
    loop {
        let (socket, _) = listener.accept().await.expect("enough descriptors for a test");
        let shared = Arc::clone(&shared);
        // Whoever loses a connection finds out by itself.
        tokio::spawn(async move { drop(shared.carry(socket, to).await) });
    }
}

impl Shared {
    /// Carries a connection to a node from its first byte to its end.
    async fn carry(&self, mut opener: TcpStream, to: usize) -> io::Result<()> {
        let mut hello = vec![0; HELLO_BYTES_MAX];
        let length = opener.read(&mut hello).await?;
        hello.truncate(length);
        let Some(from) = self.sender(&hello) else { return Ok(()) };
        let ways = if carries_records(&hello) { &self.records } else { &self.ways };
        let (mut there, mut back) = (ways[from][to].subscribe(), ways[to][from].subscribe());
        // A silent link does not open connections. Whoever gives up meanwhile was never there.
        let mut end = [0];
        tokio::select! {
            () = is_not_silent(&mut there, &mut back) => {}
            _ = opener.peek(&mut end) => return Ok(()),
        }
        let target = (Ipv4Addr::LOCALHOST, *self.targets[to].borrow());
        let is_refused = *there.borrow() == Way::Refused;
        let connected = if is_refused { None } else { TcpStream::connect(target).await.ok() };
        let Some(mut target) = connected else { return reset(&opener) };
        target.set_nodelay(true)?;
        opener.set_nodelay(true)?;
        let mut refused = there.clone();
        let is_reset = {
            let ((from_opener, to_opener), (from_target, to_target)) =
                (opener.split(), target.split());
            let both = async {
                tokio::join!(
                    pump(hello, from_opener, to_target, there, true),
                    pump(Vec::new(), from_target, to_opener, back, false)
                )
            };
            tokio::select! {
                _ = both => false,
                _ = refused.wait_for(|way| *way == Way::Refused) => true,
            }
        };
        if is_reset {
            reset(&opener)?;
            reset(&target)?;
        }
        Ok(())
    }

    /// Who says hello: a node names itself before it names its seeds.
    fn sender(&self, hello: &[u8]) -> Option<usize> {
        let place = |port: &u16| {
            let address = format!("127.0.0.1:{port}");
            hello.windows(address.len()).position(|window| window == address.as_bytes())
        };
        let named = self.ports.iter().map(place).enumerate();
        let named = named.filter_map(|(node, place)| Some((place?, node)));
        named.min().map(|(_, node)| node)
    }
}

/// What a connection is for stands behind the length and kind of its first frame, and the version.
fn carries_records(hello: &[u8]) -> bool {
    const PURPOSE: u8 = 2 << 3;
    const RECORDS: u8 = 5;
    hello.get(7..9) == Some(&[PURPOSE, RECORDS])
}

async fn is_not_silent(there: &mut watch::Receiver<Way>, back: &mut watch::Receiver<Way>) {
    loop {
        let is_silent = [there.borrow().loses(true), back.borrow().loses(false)];
        let changed = match is_silent {
            [true, _] => there.changed().await,
            [_, true] => back.changed().await,
            _ => return,
        };
        changed.expect("links outlive their connections");
    }
}

/// The other side of the socket hears of a reset once it is closed.
fn reset(socket: &TcpStream) -> io::Result<()> {
    socket.set_zero_linger()
}

/// Carries one direction of a connection, which began with `first`, until it ends.
async fn pump(
    first: Vec<u8>,
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    way: watch::Receiver<Way>,
    from_opener: bool,
) -> io::Result<()> {
    let mut buffer = vec![0; PIECE_BYTES];
    // An empty piece is the end.
    let mut pieces = VecDeque::from([(Instant::now() + way.borrow().delay(), first)]);
    pieces.retain(|(_, first)| !first.is_empty());
    let mut has_ended = false;
    loop {
        let due = pieces.front().map(|(due, _)| *due);
        if due.is_some_and(|due| due <= Instant::now()) {
            let (_, piece) = pieces.pop_front().expect("one is due");
            if way.borrow().loses(from_opener) {
                return lose(from, &mut buffer).await;
            }
            if piece.is_empty() {
                return to.shutdown().await;
            }
            to.write_all(&piece).await?;
            continue;
        }
        tokio::select! {
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            read = from.read(&mut buffer), if !has_ended && pieces.len() < PIECES_MAX => {
                // A connection that was reset has ended too.
                let length = read.unwrap_or(0);
                has_ended = length == 0;
                let due = Instant::now() + way.borrow().delay();
                pieces.push_back((due, buffer[..length].to_vec()));
            }
        }
    }
}

/// Nothing gets through any more.
async fn lose(mut from: ReadHalf<'_>, buffer: &mut [u8]) -> io::Result<()> {
    while from.read(buffer).await? > 0 {}
    Ok(())
}
