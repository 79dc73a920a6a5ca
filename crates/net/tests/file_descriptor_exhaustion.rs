//! Tests that existing connections are still served when file descriptors run out. Needs its own
//! test binary, because it lowers the process-wide limit.

mod common;

use common::{Action, NetTest, request};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tidelog_net::NetConfig;
use tokio::net::TcpSocket;

#[tokio::test]
async fn out_of_descriptors_new_clients_are_rejected_without_spinning() {
    let test = NetTest::start(NetConfig::default());
    let mut served = test.connect().await;
    served.send(&request(1, Action::Respond(0))).await;
    assert_eq!(served.receive_ids(1).await, [1]);

    // Create all client sockets before the first connect. The number of descriptors left for the
    // listener then doesn't depend on the order of connects and accepts.
    let sockets: Vec<TcpSocket> =
        (0..8).map(|_| TcpSocket::new_v4().expect("a descriptor")).collect();
    let old = getrlimit(Resource::Nofile);
    let used = std::fs::read_dir("/proc/self/fd").expect("a list").count() as u64;
    let limit = Rlimit { current: Some(used + 4), maximum: old.maximum };
    setrlimit(Resource::Nofile, limit).expect("a lower limit");
    let mut clients = Vec::new();
    for socket in sockets {
        // A rejected client may already get an error from `connect`.
        clients.extend(socket.connect(test.address).await.map(common::Peer));
    }
    let refused = |test: &NetTest| test.metric("tidelog_connections_refused_total", "open_files");
    test.until("somebody is turned away", |test| refused(test) >= 1.0).await;
    served.send(&request(2, Action::Respond(0))).await;
    assert_eq!(served.receive_ids(1).await, [2]);
    let errors = test.metric("tidelog_accept_errors_total", "");
    assert!(errors < 200.0, "{errors} failed accepts: the loop spins");

    drop(clients);
    setrlimit(Resource::Nofile, old).expect("the old limit");
    let mut late = test.connect().await;
    late.send(&request(3, Action::Respond(0))).await;
    assert_eq!(late.receive_ids(1).await, [3]);
}
