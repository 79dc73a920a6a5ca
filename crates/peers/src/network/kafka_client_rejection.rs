//! Rejects Kafka clients that connect to the controller listener, as Kafka's tools do with
//! `--bootstrap-controller`.
//!
//! If the connection were only closed, they would retry until their timeout. So the node offers
//! only DescribeCluster and a login, and fails both with an error that they show at once.

use std::{io, time::Duration};

use tidelog_types::ErrorCode;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

/// The log message for a Kafka client on the controller listener.
pub(crate) const WRONG_LISTENER: &str = "a Kafka client connected, but this listener serves only \
    other nodes and --bootstrap-controller is not supported. Use --bootstrap-server with a client \
    listener: every broker forwards admin requests to the controller";

/// How long a Kafka client gets to receive its error. It ends before the timeout for a hello, which
/// would log the connection again.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(1500);

const API_VERSIONS: [u8; 2] = 18_i16.to_be_bytes();
const SASL_HANDSHAKE: [u8; 2] = 17_i16.to_be_bytes();
const SASL_AUTHENTICATE: [u8; 2] = 36_i16.to_be_bytes();
const DESCRIBE_CLUSTER: [u8; 2] = 60_i16.to_be_bytes();
/// The message for the client. Its length must fit into one byte of a varint.
const REMEDY: &[u8] = b"Tidelog's controller listener serves no clients. Use --bootstrap-server \
    or bootstrap.servers with a client listener.";
const _: () = assert!(REMEDY.len() < 127);
/// The largest of these requests has a token.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// Returns whether the first frame is a Kafka ApiVersions request. This is unambiguous, because no
/// peer frame has kind 0.
pub(crate) async fn is_kafka_client(socket: &TcpStream) -> bool {
    let mut head = [0; 6];
    socket.peek(&mut head).await.is_ok_and(|bytes| is_api_versions(&head[..bytes]))
}

/// As [`is_kafka_client`], for the first bytes of a connection.
pub(crate) fn is_api_versions(start: &[u8]) -> bool {
    start.get(4..6) == Some(&API_VERSIONS)
}

/// Responds to the client's requests until it sends one that was not offered, closes or times out.
pub(crate) async fn reject_client(socket: impl AsyncRead + AsyncWrite + Unpin) {
    let _ = timeout(CLIENT_TIMEOUT, respond_to_all(socket)).await;
}

async fn respond_to_all(mut socket: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    loop {
        let length = socket.read_u32().await? as usize;
        if length > REQUEST_BYTES_MAX {
            return Ok(());
        }
        let mut request = vec![0; length];
        socket.read_exact(&mut request).await?;
        let Some(response) = respond(&request) else { return Ok(()) };
        socket.write_all(&[&(response.len() as u32).to_be_bytes()[..], &response].concat()).await?;
        socket.flush().await?;
    }
}

fn respond(request: &[u8]) -> Option<Vec<u8>> {
    let (api, version, correlation_id) =
        (*request.first_chunk()?, request.get(2..4)?, request.get(4..8)?);
    let body = match api {
        API_VERSIONS => api_versions(version),
        SASL_HANDSHAKE => vec![0; 6], // no error, and no list of mechanisms
        SASL_AUTHENTICATE => sasl_authenticate(),
        DESCRIBE_CLUSTER => describe_cluster(),
        _ => return None,
    };
    Some([correlation_id, &body].concat())
}

/// Builds a version 0 response. A client that sent a newer version retries with that (KIP-511).
fn api_versions(version: &[u8]) -> Vec<u8> {
    let error = if version == [0, 0] { ErrorCode::None } else { ErrorCode::UnsupportedVersion };
    let (error, count) = (error.code().to_be_bytes(), 4_i32.to_be_bytes());
    let (only_0, only_1) = ([0, 0, 0, 0], [0, 1, 0, 1]);
    let login = [&SASL_HANDSHAKE[..], &only_1, &SASL_AUTHENTICATE, &only_0].concat();
    [&error[..], &count, &login, &API_VERSIONS, &only_0, &DESCRIBE_CLUSTER, &only_1].concat()
}

/// Builds a version 0 response with an error.
fn sasl_authenticate() -> Vec<u8> {
    let error = ErrorCode::SaslAuthenticationFailed.code().to_be_bytes();
    [&error[..], &(REMEDY.len() as i16).to_be_bytes(), REMEDY, &[0; 4]].concat()
}

/// Builds a version 1 response with an error, including the tagged fields of its header.
fn describe_cluster() -> Vec<u8> {
    let (no_tags, empty, zero, controllers) = ([0], [1], [0; 4], [2]);
    let error = ErrorCode::UnsupportedEndpointType.code().to_be_bytes();
    let start = [&no_tags[..], &zero, &error, &[REMEDY.len() as u8 + 1], REMEDY, &controllers];
    // The cluster id, the controller id, the brokers and the authorized operations follow.
    [start.concat(), [&empty[..], &zero, &empty, &zero, &no_tags].concat()].concat()
}
