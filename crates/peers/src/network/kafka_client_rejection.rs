//! Rejects Kafka clients that connect to the controller listener, as Kafka's tools do with
//! `--bootstrap-controller`.
//!
//! If the connection were only closed, they would retry until their timeout. So the node offers
//! only DescribeCluster, and fails it with an error that they show at once.

use std::{io, time::Duration};

use tidelog_types::ErrorCode;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

/// The log message for a Kafka client on the controller listener.
pub(crate) const WRONG_LISTENER: &str = "a Kafka client connected, but this listener serves only \
    other nodes and --bootstrap-controller is not supported. Use --bootstrap-server with a client \
    listener: every broker forwards admin requests to the controller";

/// How long a Kafka client gets to receive its error. It ends before the timeout for a hello, which
/// would log the connection again.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(1500);

const API_VERSIONS: [u8; 2] = 18_i16.to_be_bytes();
const DESCRIBE_CLUSTER: [u8; 2] = 60_i16.to_be_bytes();
/// The message for the client. Its length must fit into one byte of a varint.
const REMEDY: &[u8] = b"Tidelog's controller listener serves no clients. Use --bootstrap-server \
    or bootstrap.servers with a client listener.";
const _: () = assert!(REMEDY.len() < 127);
/// Both requests hold only a few names.
const REQUEST_BYTES_MAX: usize = 4096;

/// Returns whether the first frame is a Kafka ApiVersions request. This is unambiguous, because no
/// peer frame has kind 0.
pub(crate) async fn is_kafka_client(socket: &TcpStream) -> bool {
    let mut head = [0; 6];
    let peeked = socket.peek(&mut head).await;
    peeked.is_ok_and(|bytes| bytes == head.len()) && head[4..] == API_VERSIONS
}

/// Serves the controller listener of a standalone node, to which only Kafka's tools connect. It
/// takes one connection at a time.
///
/// # Errors
/// If the runtime can't take over the socket.
pub async fn reject_all_clients(socket: std::net::TcpListener) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    let listener = TcpListener::from_std(socket)?;
    loop {
        match listener.accept().await {
            Ok((socket, _)) => reject_client(socket).await,
            Err(_) => sleep(CLIENT_TIMEOUT).await, // the process may be out of descriptors
        }
    }
}

/// Responds to the client's requests until it sends one that was not offered, closes or times out.
pub(crate) async fn reject_client(socket: TcpStream) {
    let _ = timeout(CLIENT_TIMEOUT, respond_to_all(socket)).await;
}

async fn respond_to_all(mut socket: TcpStream) -> io::Result<()> {
    loop {
        let length = socket.read_u32().await? as usize;
        if length > REQUEST_BYTES_MAX {
            return Ok(());
        }
        let mut request = vec![0; length];
        socket.read_exact(&mut request).await?;
        let Some(response) = respond(&request) else { return Ok(()) };
        socket.write_all(&[&(response.len() as u32).to_be_bytes()[..], &response].concat()).await?;
    }
}

fn respond(request: &[u8]) -> Option<Vec<u8>> {
    let (api, version, correlation_id) =
        (*request.first_chunk()?, request.get(2..4)?, request.get(4..8)?);
    let body = match api {
        API_VERSIONS => api_versions(version),
        DESCRIBE_CLUSTER => describe_cluster(),
        _ => return None,
    };
    Some([correlation_id, &body].concat())
}

/// Builds a version 0 response. A client that sent a newer version retries with that (KIP-511).
fn api_versions(version: &[u8]) -> Vec<u8> {
    let error = if version == [0, 0] { ErrorCode::None } else { ErrorCode::UnsupportedVersion };
    let (error, count) = (error.code().to_be_bytes(), 2_i32.to_be_bytes());
    let (only_0, only_1) = ([0, 0, 0, 0], [0, 1, 0, 1]);
    [&error[..], &count, &API_VERSIONS, &only_0, &DESCRIBE_CLUSTER, &only_1].concat()
}

/// Builds a version 1 response with an error, including the tagged fields of its header.
fn describe_cluster() -> Vec<u8> {
    let (no_tags, empty, zero, controllers) = ([0], [1], [0; 4], [2]);
    let error = ErrorCode::UnsupportedEndpointType.code().to_be_bytes();
    let start = [&no_tags[..], &zero, &error, &[REMEDY.len() as u8 + 1], REMEDY, &controllers];
    // The cluster id, the controller id, the brokers and the authorized operations follow.
    [start.concat(), [&empty[..], &zero, &empty, &zero, &no_tags].concat()].concat()
}
