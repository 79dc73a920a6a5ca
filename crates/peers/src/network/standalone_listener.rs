//! The controller listener of a standalone node. It tells Kafka's tools what to use, and other
//! nodes that they can't join.

use std::{
    io::{self, Read as _},
    net::Shutdown,
    sync::Arc,
    time::Duration,
};

use rustls::ServerConfig;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

use crate::{
    network::{
        connection::reject,
        kafka_client_rejection::{is_api_versions, reject_client},
        tls::HANDSHAKE_RECORD,
    },
    wire::{FrameKind, is_standalone_frame, standalone_frame},
};

const STANDALONE: &str = "that node is standalone. Restart it with the controller listeners of \
    all nodes in cluster.seeds";
/// The listener serves one connection at a time, and each for at most this long.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Rejects every connection to `socket`, with the reason.
///
/// # Errors
/// If the runtime can't take over the socket.
pub async fn reject_all(
    socket: std::net::TcpListener,
    tls: Option<Arc<ServerConfig>>,
) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    let listener = TcpListener::from_std(socket)?;
    loop {
        match listener.accept().await {
            Ok((socket, _)) => {
                let _ = timeout(CONNECTION_TIMEOUT, reject_one(socket, tls.clone())).await;
            }
            Err(_) => sleep(CONNECTION_TIMEOUT).await, // the process may be out of descriptors
        }
    }
}

async fn reject_one(socket: TcpStream, tls: Option<Arc<ServerConfig>>) -> io::Result<()> {
    let mut first_byte = [0];
    socket.peek(&mut first_byte).await?;
    let mut stream = BufReader::new(match tls.filter(|_| first_byte == [HANDSHAKE_RECORD]) {
        Some(tls) => Either::Right(Box::new(TlsAcceptor::from(tls).accept(socket).await?.into())),
        None => Either::Left(socket),
    });
    if is_api_versions(stream.fill_buf().await?) {
        reject_client(stream).await;
    } else {
        reject(stream.into_inner(), standalone_frame(STANDALONE)).await;
    }
    Ok(())
}

/// Returns whether a new connection leads to a standalone node. It sends nothing, so a member of a
/// cluster just closes it.
pub fn is_standalone(socket: &std::net::TcpStream) -> bool {
    let mut response = Vec::new();
    let _ = socket.set_read_timeout(Some(CONNECTION_TIMEOUT));
    let _ = socket.shutdown(Shutdown::Write);
    let _ = socket.take(FrameKind::Refusal.bytes_max() as u64).read_to_end(&mut response);
    is_standalone_frame(&response)
}
