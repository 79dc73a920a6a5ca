//! TLS between nodes: the handshakes, and which certificates are nodes'.

use std::{io, sync::Arc};

use rustls::{InvalidMessage, pki_types::ServerName};
use tidelog_security::tls::{NodeTls, remedy};
use tokio::{net::TcpStream, runtime::Handle};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::network::security::{NodePrincipals, offload};

/// The first byte of a TLS handshake. That of a hello is 0, the high byte of its length.
pub(crate) const HANDSHAKE_RECORD: u8 = 0x16;
/// The label of RFC 9266.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-Channel-Binding";

/// Performs the TLS handshakes of one node.
pub(crate) struct TlsEndpoint {
    pub(super) keys: Arc<NodeTls>,
    /// `None` if a login identifies the nodes.
    pub(super) principals: Option<NodePrincipals>,
    pub(super) handshakes: Handle,
}

impl TlsEndpoint {
    /// Performs the server's handshake. An error comes with the socket, which the peer may still be
    /// writing to.
    pub(crate) async fn accept(
        &self,
        socket: TcpStream,
    ) -> Result<TlsStream<TcpStream>, (io::Error, Option<TcpStream>)> {
        let acceptor = TlsAcceptor::from(self.keys.server_config());
        match offload(&self.handshakes, acceptor.accept(socket).into_fallible()).await {
            Ok(Ok(stream)) => Ok(stream.into()),
            Ok(Err((error, socket))) => Err((error, Some(socket))),
            Err(error) => Err((error, None)),
        }
    }

    /// Performs the client's handshake with the node at `address`, a `host:port`.
    pub(crate) async fn connect(
        &self,
        socket: TcpStream,
        address: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        let connector = TlsConnector::from(self.keys.client_config());
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned();
        let name = ServerName::try_from(host).unwrap_or(socket.peer_addr()?.ip().into());
        Ok(offload(&self.handshakes, async move { connector.connect(name, socket).await })
            .await??
            .into())
    }

    /// Checks that the peer's certificate, which the handshake has verified, belongs to a node. The
    /// error is a message for the operators of both nodes.
    pub(crate) fn authorize(&self, stream: &TlsStream<TcpStream>) -> Result<(), String> {
        let Some(principals) = &self.principals else { return Ok(()) };
        let chain = stream
            .get_ref()
            .1
            .peer_certificates()
            .ok_or("no certificate was sent in the TLS handshake between the nodes")?;
        let principal = self.keys.principal(chain).map_err(|error| error.to_string())?;
        match principals.admits(&principal) {
            true => Ok(()),
            false => Err(format!(
                "the certificate of {} is trusted, but is not a node's certificate. If its owner \
                 is a node of this cluster, add that principal to cluster.node.principals on all \
                 nodes",
                principal.as_str().escape_debug()
            )),
        }
    }
}

/// Returns a value that only the two ends of this TLS session share.
pub(crate) fn exporter(stream: &TlsStream<TcpStream>) -> io::Result<[u8; 32]> {
    let exported = match stream {
        TlsStream::Client(it) => {
            it.get_ref().1.export_keying_material([0; 32], EXPORTER_LABEL, None)
        }
        TlsStream::Server(it) => {
            it.get_ref().1.export_keying_material([0; 32], EXPORTER_LABEL, None)
        }
    };
    exported.map_err(io::Error::other)
}

/// Describes a TLS failure and its remedy. Returns `None` for an error of the socket.
pub(crate) fn explain(error: &io::Error) -> Option<String> {
    let error: &rustls::Error = error.get_ref()?.downcast_ref()?;
    let advice = match error {
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => Some(
            "the peer does not use TLS. Until all nodes do, set cluster.plaintext.allowed=true on \
             those that do",
        ),
        error => remedy(error),
    };
    Some(match advice {
        Some(advice) => format!("TLS failed ({error}): {advice}"),
        None => format!("TLS failed ({error})"),
    })
}
