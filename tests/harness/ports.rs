//! Ports for brokers that must come back on the same address after a restart.

use std::{
    net::Ipv4Addr,
    process,
    sync::atomic::{AtomicU32, Ordering},
};

use tokio::net::TcpSocket;

/// Below the range from which the kernel takes the near end of outgoing connections, so that no
/// client of a broker that is down can take its port.
const FIRST: u32 = 12_000;
const COUNT: u32 = 20_000;

/// A port that nobody listens on now, and that this process hands out once.
///
/// # Panics
/// If every port of the range is taken.
pub fn free() -> u16 {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    // Test processes that run side by side start in different places.
    let start = process::id().wrapping_mul(7_919);
    for _ in 0..COUNT {
        let tried = TRIED.fetch_add(1, Ordering::Relaxed);
        let port = FIRST + start.wrapping_add(tried) % COUNT;
        let port = u16::try_from(port).expect("the range lies below 65,536");
        if can_bind(port) {
            return port;
        }
    }
    panic!("no free port from {FIRST} to {}", FIRST + COUNT);
}

/// Whether a port is free.
///
/// Does not listen: a process that another test starts just now has this socket too until it has
/// begun, and one that listens would keep the port from the broker.
pub(crate) fn can_bind(port: u16) -> bool {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("an option of every socket");
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
}
