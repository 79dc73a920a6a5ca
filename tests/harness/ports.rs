//! Ports for brokers that must come back on the same address after a restart.

use std::{
    env,
    net::Ipv4Addr,
    process,
    sync::atomic::{AtomicU32, Ordering},
};

use tokio::net::TcpSocket;

/// The start of the port range. It lies below the kernel's ephemeral ports, so that no client can
/// take the port of a broker that is down.
const FIRST: u32 = 12_000;
const COUNT: u32 = 7_000;
/// With this variable, a process uses the next [`COUNT`] ports instead. `scripts/test` sets it for
/// one of two processes that it runs together.
const SECOND_RANGE: &str = "TIDELOG_TEST_SECOND_PORT_RANGE";

/// Returns a port that is free now and that this process has not returned before.
///
/// # Panics
/// If every port of the range is taken.
pub fn free() -> u16 {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    // Concurrent test processes start at different points of the range.
    let start = process::id().wrapping_mul(7_919);
    let first = if env::var_os(SECOND_RANGE).is_some() { FIRST + COUNT } else { FIRST };
    for _ in 0..COUNT {
        let tried = TRIED.fetch_add(1, Ordering::Relaxed);
        let port = first + start.wrapping_add(tried) % COUNT;
        let port = u16::try_from(port).expect("the range lies below 65,536");
        if can_bind(port) {
            return port;
        }
    }
    panic!("no free port from {first} to {}", first + COUNT);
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
