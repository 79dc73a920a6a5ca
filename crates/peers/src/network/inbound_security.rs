//! Reads the hello of an accepted connection, with the TLS and the login that this node requires.
//!
//! Nothing here changes the node's state. A hello can: one that claims a later generation stops the
//! node. So where either is required, only an authenticated node's hello gets past this file.

use std::{net::SocketAddr, time::Duration};

use tokio::{io::AsyncBufReadExt as _, net::TcpStream, time::sleep};
use tokio_util::either::Either;

use crate::{
    network::{
        connection::{Reader, Writer, linger, reject, split},
        kafka_client_rejection::{WRONG_LISTENER, is_api_versions, is_kafka_client, reject_client},
        login::{NO_LOGIN_REMEDY, VerifiedLogin},
        tls::{HANDSHAKE_RECORD, TlsEndpoint},
    },
    shared_state::PeersInner,
    wire::{ConnectionError, Frame, FrameKind, Hello, rejection_frame, tls_offer_frame},
};

/// Slows down the guessing of passwords.
const FAILED_LOGIN_DELAY: Duration = Duration::from_millis(100);
const NO_TLS_HERE: &str = "the peer uses TLS, but this node's controller listener does not. Until \
    all nodes use TLS, set cluster.plaintext.allowed=true on the nodes that use TLS";

/// A connection that may proceed, with its hello and its login.
type Greeted = ((Reader, Writer), Hello, Option<VerifiedLogin>);

/// Reads the hello. Returns `None` for a connection that was rejected and needs no further log
/// line.
pub(crate) async fn read_hello(
    shared: &PeersInner,
    socket: TcpStream,
    from: SocketAddr,
) -> Result<Option<Greeted>, ConnectionError> {
    socket.set_nodelay(true)?;
    let mut first_byte = [0];
    socket.peek(&mut first_byte).await?;
    match (first_byte, shared.tls()) {
        ([HANDSHAKE_RECORD], Some(tls)) => over_tls(shared, tls, socket, from).await,
        ([HANDSHAKE_RECORD], None) => {
            shared.log_rejection(from, NO_TLS_HERE);
            // The peer can't read the frame, but sees that it isn't TLS.
            reject(Either::Left(socket), rejection_frame(NO_TLS_HERE)).await;
            Ok(None)
        }
        _ => in_plaintext(shared, socket, from).await,
    }
}

async fn over_tls(
    shared: &PeersInner,
    tls: &TlsEndpoint,
    socket: TcpStream,
    from: SocketAddr,
) -> Result<Option<Greeted>, ConnectionError> {
    let mut stream = match tls.accept(socket).await {
        Ok(stream) => stream,
        Err((error, socket)) => {
            let broken = ConnectionError::from(error);
            let (ConnectionError::Rejected(why), Some(socket)) = (&broken, socket) else {
                return Err(broken);
            };
            shared.log_rejection(from, why);
            linger(Either::Left(socket)).await;
            return Ok(None);
        }
    };
    if is_api_versions(stream.fill_buf().await?) {
        shared.log_rejection(from, WRONG_LISTENER);
        reject_client(stream).await;
        return Ok(None);
    }
    let verdict = tls.authorize(&stream);
    let stream = Either::Right(Box::new(stream));
    if let Err(why) = verdict {
        shared.log_rejection(from, &why);
        reject(stream, rejection_frame(&why)).await;
        return Ok(None);
    }
    let (mut reader, writer) =
        split(stream, &[FrameKind::Hello, FrameKind::Refusal], &shared.metrics)?;
    let frame = reader.read().await?;
    check_login(shared, (reader, writer), (Hello::parse(&frame)?, frame), from).await
}

async fn in_plaintext(
    shared: &PeersInner,
    socket: TcpStream,
    from: SocketAddr,
) -> Result<Option<Greeted>, ConnectionError> {
    if is_kafka_client(&socket).await {
        shared.log_rejection(from, WRONG_LISTENER);
        reject_client(socket).await;
        return Ok(None);
    }
    let (mut reader, mut writer) =
        split(Either::Left(socket), &[FrameKind::Hello], &shared.metrics)?;
    let frame = reader.read().await?;
    let hello = Hello::parse(&frame)?;
    if shared.tls().is_none() || shared.is_plaintext_allowed() && !hello.supports_tls {
        return check_login(shared, (reader, writer), (hello, frame), from).await;
    }
    let (mine, its) = (shared.me().node_id, hello.me.node_id);
    let why = format!(
        "node.id {mine} requires TLS between nodes, and node.id {its} has none. Give node.id \
         {its} a certificate and TLS on its controller listener, or set \
         cluster.plaintext.allowed=true"
    );
    if !hello.supports_tls {
        shared.log_rejection(from, &why);
    }
    writer.write(tls_offer_frame(&why)).await?;
    Ok(None)
}

async fn check_login(
    shared: &PeersInner,
    mut connection: (Reader, Writer),
    (hello, frame): (Hello, Frame),
    from: SocketAddr,
) -> Result<Option<Greeted>, ConnectionError> {
    let (mine, its) = (shared.me().node_id, hello.me.node_id);
    let refusal = match (shared.logins(), hello.login_nonce) {
        (Some(logins), Some(_)) => match logins.challenge(&mut connection, frame).await? {
            Ok(login) => {
                connection.0.has_login = true;
                return Ok(Some((connection, hello, Some(login))));
            }
            Err(why) => {
                shared.log_rejection(from, &why);
                sleep(FAILED_LOGIN_DELAY).await;
                format!(
                    "node.id {mine} refused the login: the password is wrong, or the user is not a \
                     node's user. The log of node.id {mine} has the reason"
                )
            }
        },
        (Some(_), None) if !shared.is_plaintext_allowed() => {
            let why = format!(
                "node.id {mine} requires a login between nodes, and node.id {its} has none. \
                 {NO_LOGIN_REMEDY}"
            );
            shared.log_rejection(from, &why);
            why
        }
        _ => return Ok(Some((connection, hello, None))),
    };
    connection.1.write(rejection_frame(&refusal)).await?;
    Ok(None)
}
