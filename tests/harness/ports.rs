//! Ports for brokers that must come back on the same address after a restart.

use std::{
    net::Ipv4Addr,
    ops::Range,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    sync::Mutex,
};

use tokio::net::TcpSocket;

/// These lie below the kernel's ephemeral ports, so that no client can take the port of a broker
/// that is down. They also lie below the fixed ports of the clusters in `tests/formats`.
const PORTS: Range<u16> = 12_000..25_500;
/// A process claims so many ports at a time, so that concurrent processes never share one.
const BLOCK_PORTS: u16 = 250;

/// The blocks that this process has claimed.
struct Blocks {
    /// A socket with an abstract name for each block. The kernel frees the names at the exit.
    claims: Vec<UnixDatagram>,
    /// The rest of the latest block.
    unused: Range<u16>,
}

/// Returns a port that is free now, and that no running test process has returned before.
///
/// # Panics
/// If every port of the range is taken.
pub fn free() -> u16 {
    static BLOCKS: Mutex<Blocks> = Mutex::new(Blocks { claims: Vec::new(), unused: 0..0 });
    let mut blocks = BLOCKS.lock().expect("an earlier test has found no free port");
    loop {
        match blocks.unused.next() {
            Some(port) if can_bind(port) => return port,
            Some(_) => {}
            None => blocks.claim_another(),
        }
    }
}

impl Blocks {
    fn claim_another(&mut self) {
        for first in PORTS.step_by(BLOCK_PORTS.into()) {
            let name = SocketAddr::from_abstract_name(format!("tidelog-test-ports-{first}"));
            if let Ok(claim) = UnixDatagram::bind_addr(&name.expect("a short name")) {
                self.claims.push(claim);
                self.unused = first..first + BLOCK_PORTS;
                return;
            }
        }
        panic!("running tests have claimed all ports in {PORTS:?}");
    }
}

/// Returns whether a port is free.
///
/// Binds without listening: a child that another test forks at this instant inherits the socket
/// until it execs, and a listening socket would keep the port from the broker.
pub(crate) fn can_bind(port: u16) -> bool {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("an option of every socket");
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
}
