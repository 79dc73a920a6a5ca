//! Rejects Kafka clients that connect to the controller listener, as Kafka's tools do with
//! `--bootstrap-controller`.
//!
//! If the connection were only closed, they would retry until their timeout. An ApiVersions
//! response that offers no other API makes them fail at once.

use std::io;

use tidelog_types::ErrorCode;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

/// The log message for a Kafka client on the controller listener.
pub(crate) const WRONG_LISTENER: &str = "a Kafka client connected, but this listener serves only \
    other nodes and --bootstrap-controller is not supported. Use --bootstrap-server with a client \
    listener: every broker forwards admin requests to the controller";

const API_VERSIONS: [u8; 2] = 18_i16.to_be_bytes();
/// A client sends ApiVersions in its newest version, and then retries with version 0.
const REQUESTS_MAX: usize = 2;
/// An ApiVersions request holds only a few names.
const REQUEST_BYTES_MAX: usize = 4096;

/// Returns whether the first frame is a Kafka ApiVersions request. This is unambiguous, because no
/// peer frame has kind 0.
pub(crate) async fn is_kafka_client(socket: &TcpStream) -> bool {
    let mut head = [0; 6];
    let peeked = socket.peek(&mut head).await;
    peeked.is_ok_and(|bytes| bytes == head.len()) && head[4..] == API_VERSIONS
}

/// Responds to the client's ApiVersions requests, and waits until it sends anything else or closes.
pub(crate) async fn offer_no_apis(mut socket: TcpStream) -> io::Result<()> {
    for _ in 0..REQUESTS_MAX {
        let length = socket.read_u32().await? as usize;
        let mut request = vec![0; length.min(REQUEST_BYTES_MAX)];
        socket.read_exact(&mut request).await?;
        let Some(response) = respond(&request) else { return Ok(()) };
        socket.write_all(&response).await?;
    }
    socket.read_u8().await.map(drop)
}

/// Builds a version 0 ApiVersions response that offers only ApiVersions itself (KIP-511).
fn respond(request: &[u8]) -> Option<Vec<u8>> {
    let header = request.strip_prefix(&API_VERSIONS)?;
    let (version, correlation_id) = (header.get(..2)?, header.get(2..6)?);
    let error = if version == [0, 0] { ErrorCode::None } else { ErrorCode::UnsupportedVersion };
    let (error, count, versions) = ((error as i16).to_be_bytes(), 1_i32.to_be_bytes(), [0; 4]);
    let body = [correlation_id, &error, &count, &API_VERSIONS, &versions].concat();
    Some([&(body.len() as u32).to_be_bytes()[..], &body].concat())
}
