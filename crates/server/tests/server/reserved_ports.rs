//! Ports that stay reserved for a test's nodes, also while those nodes are down.

use std::net::Ipv4Addr;

use tokio::net::TcpSocket;

/// Binds free ports without listening. While the sockets live, the kernel assigns these ports to no
/// other socket. A node can still listen on them, because it also sets `SO_REUSEADDR`.
pub fn reserve<const N: usize>() -> ([TcpSocket; N], [u16; N]) {
    let sockets = [(); N].map(|()| {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.set_reuseaddr(true).expect("a supported option");
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("a free port");
        socket
    });
    let ports = sockets.each_ref().map(|socket| socket.local_addr().expect("an address").port());
    (sockets, ports)
}
