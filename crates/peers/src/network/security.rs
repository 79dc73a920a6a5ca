//! What a node requires of its peers: TLS, a login or both, and whether it still admits peers that
//! lack them.

use std::{collections::BTreeSet, io, sync::Arc};

use tidelog_security::tls::NodeTls;
use tidelog_types::Principal;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::watch,
    task::JoinSet,
};

use crate::{
    metrics::PeerMetrics,
    network::{
        login::{Logins, PeerLogin},
        tls::TlsEndpoint,
    },
    wire::ConnectionError,
};

/// The settings with which nodes authenticate each other. They have TLS, a login or both.
#[derive(Clone)]
pub struct PeerSecurity {
    /// This node's certificate, and the authorities that it trusts.
    pub tls: Option<Arc<NodeTls>>,
    /// The nodes' passwords. Without them, certificates identify the nodes.
    pub login: Option<PeerLogin>,
    /// The principals that may act as nodes.
    pub principals: NodePrincipals,
    /// Whether nodes that lack TLS or the login may still connect and be dialed.
    pub is_plaintext_allowed: bool,
}

/// The principals that may act as nodes. An empty list admits every trusted certificate, but
/// no user other than this node's.
#[derive(Debug, Clone)]
pub struct NodePrincipals(pub BTreeSet<Principal>);

impl NodePrincipals {
    /// Returns whether the owner of a trusted certificate with this principal may act as a node.
    #[must_use]
    pub fn admits(&self, principal: &Principal) -> bool {
        self.0.is_empty() || self.0.contains(principal)
    }
}

/// Authenticates the peers of one node.
pub(crate) struct Authenticator {
    pub(crate) tls: Option<TlsEndpoint>,
    pub(crate) logins: Option<Logins>,
    /// The current value of `cluster.plaintext.allowed`.
    is_plaintext_allowed: watch::Sender<bool>,
}

impl Authenticator {
    /// Starts the thread for handshakes, which runs until the returned runtime is dropped. It
    /// inherits the caller's priority, so a flood of handshakes can't delay Raft's heartbeats.
    pub(crate) fn start(
        PeerSecurity { tls, login, principals, is_plaintext_allowed }: PeerSecurity,
        metrics: &PeerMetrics,
    ) -> io::Result<(Authenticator, Runtime)> {
        assert!(tls.is_some() || login.is_some(), "nodes need TLS or a login to authenticate");
        let runtime =
            Builder::new_multi_thread().worker_threads(1).thread_name("peers-tls").build()?;
        metrics.tls_enabled.set(tls.is_some().into());
        metrics.login_enabled.set(login.is_some().into());
        let handshakes = runtime.handle().clone();
        let logins = login.map(|login| Logins::new(login, &principals, handshakes.clone()));
        let principals = logins.is_none().then_some(principals);
        let tls = tls.map(|keys| TlsEndpoint { keys, principals, handshakes });
        let started = Authenticator { tls, logins, is_plaintext_allowed: watch::Sender::default() };
        started.set_plaintext_allowed(is_plaintext_allowed, metrics);
        Ok((started, runtime))
    }

    pub(crate) fn is_plaintext_allowed(&self) -> bool {
        *self.is_plaintext_allowed.borrow()
    }

    pub(crate) fn set_plaintext_allowed(&self, is_allowed: bool, metrics: &PeerMetrics) {
        self.is_plaintext_allowed.send_replace(is_allowed);
        metrics.tls_required.set(i64::from(!is_allowed && self.tls.is_some()));
        metrics.login_required.set(i64::from(!is_allowed && self.logins.is_some()));
    }

    /// Runs `work` on a connection that lacks TLS or a login, for as long as that is allowed.
    pub(crate) async fn while_plaintext_allowed<T>(
        &self,
        work: impl Future<Output = Result<T, ConnectionError>>,
    ) -> Result<T, ConnectionError> {
        let mut is_allowed = self.is_plaintext_allowed.subscribe();
        tokio::select! {
            biased;
            _ = is_allowed.wait_for(|is_allowed| !is_allowed) => Err(ConnectionError::Protocol(
                "the connection lacks TLS or a login, and cluster.plaintext.allowed is now false"
                    .to_owned(),
            )),
            result = work => result,
        }
    }
}

/// Runs a handshake on the thread for handshakes. Its socket stays registered with the caller's
/// runtime. Dropping the future aborts the handshake.
pub(crate) async fn offload<T: Send + 'static>(
    handshakes: &Handle,
    handshake: impl Future<Output = T> + Send + 'static,
) -> io::Result<T> {
    let mut task = JoinSet::new();
    task.spawn_on(handshake, handshakes);
    Ok(task.join_next().await.expect("the handshake task must exist")?)
}
