//! The operator socket: its file, and its independence of clients' limits.

use std::{
    fs::{self, File},
    future::pending,
    os::{fd::AsRawFd as _, unix::fs::MetadataExt as _},
    path::Path,
    sync::Arc,
};

use tidelog_net::{NetConfig, OperatorSocket, Transport};
use tidelog_types::OPERATOR_SOCKET;
use tokio::net::UnixStream;

use crate::common::{NetTest, Peer};

async fn connect(dir: &Path) -> Peer<UnixStream> {
    let dir = File::open(dir).expect("a directory");
    let path = format!("/proc/self/fd/{}/{OPERATOR_SOCKET}", dir.as_raw_fd());
    Peer(UnixStream::connect(path).await.expect("a listener"))
}

/// The address of a Unix socket holds only 107 bytes of a path.
#[tokio::test]
async fn the_socket_is_private_and_replaces_a_stale_file_under_a_path_of_any_length() {
    let (test, above) = (NetTest::start(NetConfig::default()), tempfile::tempdir().unwrap());
    for name in ["short".to_owned(), "long".repeat(50)] {
        let dir = above.path().join(name);
        let path = dir.join(OPERATOR_SOCKET);
        fs::create_dir(&dir).unwrap();
        // As after a kill, the first socket's file stays.
        std::mem::forget(OperatorSocket::bind(&dir, &test.limits).unwrap());
        let socket = OperatorSocket::bind(&dir, &test.limits).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode(), 0o140_600);
        let client = async { assert!(connect(&dir).await.is_served().await) };
        socket.serve(Arc::clone(&test.service), client).await.unwrap();
        assert_eq!(*test.service.transport.lock().unwrap(), Some(Transport::Operator));
        assert!(!path.exists());
    }
}

#[tokio::test]
async fn operators_and_clients_have_separate_limits() {
    let test = NetTest::start(NetConfig { connections_max: 1, ..NetConfig::default() });
    test.service.ip_rates.lock().unwrap().insert([127, 0, 0, 1].into(), 0);
    let dir = tempfile::tempdir().unwrap();
    let socket = OperatorSocket::bind(dir.path(), &test.limits).unwrap();
    tokio::spawn(socket.serve(Arc::clone(&test.service), pending()));
    let mut operators = Vec::new();
    for _ in 0..OperatorSocket::CONNECTIONS_MAX {
        operators.push(connect(dir.path()).await);
        assert!(operators.last_mut().unwrap().is_served().await);
    }
    assert!(connect(dir.path()).await.ended().await);
    let mut clients = Vec::new();
    // One within the limit, and five more from this machine.
    for is_admitted in [true, true, true, true, true, true, false] {
        clients.push(test.connect_from("127.0.0.2").await);
        assert_eq!(clients.last_mut().unwrap().is_served().await, is_admitted);
    }
    operators.pop();
    test.until_closed("disconnected", 1).await;
    assert!(connect(dir.path()).await.is_served().await);
}
