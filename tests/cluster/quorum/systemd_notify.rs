//! Tests what a node sends to `NOTIFY_SOCKET`, with the test in the role of systemd.

use std::os::{
    linux::net::SocketAddrExt as _,
    unix::net::{SocketAddr, UnixDatagram},
};

use tempfile::TempDir;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    node::{Node, Options},
};

struct NotifySocket {
    socket: UnixDatagram,
    dir: TempDir,
    received: Vec<String>,
}

impl NotifySocket {
    fn bind() -> NotifySocket {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let socket = UnixDatagram::bind(dir.path().join("notify")).expect("a socket");
        socket.set_read_timeout(Some(CLUSTER_TIMEOUT)).expect("a timeout");
        NotifySocket { socket, dir, received: Vec::new() }
    }

    fn add_to(&self, options: Options) -> Options {
        options.env("NOTIFY_SOCKET", &self.dir.path().join("notify").to_string_lossy())
    }

    /// Receives notifications up to the next one that equals `expected`.
    fn wait_for(&mut self, expected: &str) {
        let mut buffer = [0; 4096];
        loop {
            let length = self.socket.recv(&mut buffer);
            let length = length.unwrap_or_else(|_| panic!("no {expected} in {:?}", self.received));
            let notification = String::from_utf8_lossy(&buffer[..length]);
            self.received.push(notification.trim_end().to_owned());
            if notification.trim_end() == expected {
                return;
            }
        }
    }
}

#[test]
fn a_node_reports_when_it_serves_and_when_it_stops() {
    let mut systemd = NotifySocket::bind();
    let mut node = Node::at(systemd.dir.path().join("data"), systemd.add_to(Options::default()));
    node.spawn();
    systemd.wait_for("READY=1");
    assert!(node.is_ready(), "READY came too early: {:?}", systemd.received);
    assert!(node.terminate().success());
    systemd.wait_for("STOPPING=1");
}

#[test]
fn a_node_that_waits_for_its_cluster_ends_the_start_and_says_what_it_waits_for() {
    let mut systemd = NotifySocket::bind();
    let options = Options::default().expect_node_failures().expect_log("waiting for");
    let mut cluster = Cluster::new(3, options);
    cluster[1].change(|options| systemd.add_to(options));
    cluster[1].spawn();
    systemd.wait_for("READY=1");
    let seeds: Vec<_> = cluster.numbers().map(|node| cluster.address(node)).collect();
    let waiting = format!("STATUS=waiting for the cluster of {}", seeds.join(","));
    assert!(systemd.received.ends_with(&[waiting, "READY=1".into()]), "{:?}", systemd.received);
    assert!(!cluster[1].is_ready());

    cluster.restart();
    systemd.wait_for("STATUS=ready");
}

#[test]
fn a_node_serves_although_its_notify_socket_is_gone() {
    let options = NotifySocket::bind().add_to(Options::default());
    let node = Node::start(options.expect_log("cannot notify systemd"));
    node.wait_for_log("cannot notify systemd");
}

#[test]
fn a_node_reports_to_an_abstract_socket() {
    let mut systemd = NotifySocket::bind();
    let name = systemd.dir.path().display().to_string();
    let address = SocketAddr::from_abstract_name(&name).unwrap();
    systemd.socket = UnixDatagram::bind_addr(&address).unwrap();
    systemd.socket.set_read_timeout(Some(CLUSTER_TIMEOUT)).unwrap();
    let _node = Node::start(Options::default().env("NOTIFY_SOCKET", &format!("@{name}")));
    systemd.wait_for("READY=1");
}
