//! Mutual TLS between nodes: the handshakes, which principals are nodes, and whether plaintext
//! connections are still allowed.

use std::{collections::BTreeSet, io, sync::Arc};

use rustls::{InvalidMessage, pki_types::ServerName};
use tidelog_security::tls::{NodeTls, remedy};
use tidelog_types::Principal;
use tokio::{
    net::TcpStream,
    runtime::{Builder, Handle, Runtime},
    sync::watch,
    task::JoinSet,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::{metrics::PeerMetrics, wire::ConnectionError};

/// The first byte of a TLS handshake. That of a hello is 0, the high byte of its length.
pub(crate) const HANDSHAKE_RECORD: u8 = 0x16;

/// The settings for mutual TLS between nodes.
pub struct PeerTls {
    /// This node's certificate, and the authorities that it trusts.
    pub keys: Arc<NodeTls>,
    /// The principals that may act as nodes.
    pub principals: NodePrincipals,
    /// Whether nodes without TLS may still connect and be dialed.
    pub is_plaintext_allowed: bool,
}

/// The principals that may act as nodes. An empty list admits every trusted certificate.
#[derive(Debug)]
pub struct NodePrincipals(pub BTreeSet<Principal>);

impl NodePrincipals {
    /// Returns whether the owner of a trusted certificate with this principal may act as a node.
    #[must_use]
    pub fn admits(&self, principal: &Principal) -> bool {
        self.0.is_empty() || self.0.contains(principal)
    }
}

/// Performs the TLS handshakes of one node.
pub(crate) struct TlsEndpoint {
    keys: Arc<NodeTls>,
    principals: NodePrincipals,
    /// The current value of `cluster.plaintext.allowed`.
    is_plaintext_allowed: watch::Sender<bool>,
    handshakes: Handle,
}

impl TlsEndpoint {
    /// Starts the thread for handshakes, which runs until the returned runtime is dropped. It
    /// inherits the caller's priority, so a flood of handshakes can't delay Raft's heartbeats.
    pub(crate) fn start(
        PeerTls { keys, principals, is_plaintext_allowed }: PeerTls,
        metrics: &PeerMetrics,
    ) -> io::Result<(TlsEndpoint, Runtime)> {
        let runtime =
            Builder::new_multi_thread().worker_threads(1).thread_name("peers-tls").build()?;
        metrics.tls_enabled.set(1);
        metrics.tls_required.set(i64::from(!is_plaintext_allowed));
        let is_plaintext_allowed = watch::Sender::new(is_plaintext_allowed);
        let handshakes = runtime.handle().clone();
        Ok((TlsEndpoint { keys, principals, is_plaintext_allowed, handshakes }, runtime))
    }

    pub(crate) fn is_plaintext_allowed(&self) -> bool {
        *self.is_plaintext_allowed.borrow()
    }

    pub(crate) fn set_plaintext_allowed(&self, is_allowed: bool, metrics: &PeerMetrics) {
        self.is_plaintext_allowed.send_replace(is_allowed);
        metrics.tls_required.set(i64::from(!is_allowed));
    }

    /// Runs `work` on a plaintext connection, and aborts it once plaintext is no longer allowed.
    pub(crate) async fn while_plaintext_allowed<T>(
        &self,
        work: impl Future<Output = Result<T, ConnectionError>>,
    ) -> Result<T, ConnectionError> {
        let mut is_allowed = self.is_plaintext_allowed.subscribe();
        tokio::select! {
            biased;
            _ = is_allowed.wait_for(|is_allowed| !is_allowed) => Err(ConnectionError::Protocol(
                "the connection has no TLS, and cluster.plaintext.allowed is now false".to_owned(),
            )),
            result = work => result,
        }
    }

    /// Performs the server's handshake. An error comes with the socket, which the peer may still be
    /// writing to.
    pub(crate) async fn accept(
        &self,
        socket: TcpStream,
    ) -> Result<TlsStream<TcpStream>, (io::Error, Option<TcpStream>)> {
        let acceptor = TlsAcceptor::from(self.keys.server_config());
        match self.offload(acceptor.accept(socket).into_fallible()).await {
            Ok(Ok(stream)) => Ok(stream.into()),
            Ok(Err((error, socket))) => Err((error, Some(socket))),
            Err(error) => Err((error, None)),
        }
    }

    /// Performs the client's handshake.
    pub(crate) async fn connect(&self, socket: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let connector = TlsConnector::from(self.keys.client_config());
        // rustls requires a name, although nodes don't verify it.
        let name = ServerName::from(socket.peer_addr()?.ip());
        Ok(self.offload(async move { connector.connect(name, socket).await }).await??.into())
    }

    /// Checks that the peer's certificate, which the handshake has verified, belongs to a node. The
    /// error is a message for the operators of both nodes.
    pub(crate) fn authorize(&self, stream: &TlsStream<TcpStream>) -> Result<(), String> {
        let chain = stream
            .get_ref()
            .1
            .peer_certificates()
            .ok_or("no certificate was sent in the TLS handshake between the nodes")?;
        let principal = self.keys.principal(chain).map_err(|error| error.to_string())?;
        match self.principals.admits(&principal) {
            true => Ok(()),
            false => Err(format!(
                "the certificate of {} is trusted, but is not a node's certificate. If its owner \
                 is a node of this cluster, add that principal to cluster.node.principals on all \
                 nodes",
                principal.as_str().escape_debug()
            )),
        }
    }

    /// Runs a handshake on the thread for handshakes. Its socket stays registered with the caller's
    /// runtime. Dropping the future aborts the handshake.
    async fn offload<T: Send + 'static>(
        &self,
        handshake: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<T> {
        let mut task = JoinSet::new();
        task.spawn_on(handshake, &self.handshakes);
        Ok(task.join_next().await.expect("the TLS handshake task must exist")?)
    }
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
