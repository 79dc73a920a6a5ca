//! Loads the certificates of a node's listeners, and keeps them current.

use std::{collections::BTreeMap, io, path::Path, sync::Arc, time::Duration};

use prometheus::Registry;
use tidelog_broker::{
    NodeSettings,
    config::{
        listener_settings::{ADMIN_LISTENER, REGISTRY_LISTENER},
        listeners::Listeners,
    },
};
use tidelog_peers::PeerLogin;
use tidelog_security::tls::{
    CertificateReloader, NodeTls, Reloadable, ReloadedListener, ServerTls, TlsError,
};

use crate::runtime::sockets::{ListenerAddresses, Sockets};

/// The folder of the data directory with the keystores whose renewals the node has refused.
const KEPT_KEYSTORES: &str = "kept-keystores";

/// The TLS configurations of a node's listeners.
#[derive(Debug, Default)]
pub struct ListenerTls {
    /// The configuration of each client listener that has TLS, by its name.
    pub clients: BTreeMap<String, Arc<ServerTls>>,
    /// The controller listener's name and configuration, if nodes use TLS with each other.
    pub nodes: Option<(String, Arc<NodeTls>)>,
    /// The login between nodes. It depends on whether the certificate identifies this node.
    pub node_login: Option<PeerLogin>,
    /// The admin port's configuration, if it serves HTTPS.
    pub admin: Option<Arc<ServerTls>>,
    /// The same for the schema registry.
    pub registry: Option<Arc<ServerTls>>,
}

impl ListenerTls {
    /// Reads all keystores and truststores. The listener settings must be valid.
    ///
    /// # Errors
    /// Returns each error with the name of the listener whose settings cause it.
    pub fn load(settings: &NodeSettings) -> Result<ListenerTls, Vec<(String, TlsError)>> {
        let listeners =
            Listeners::read(&settings.broker).expect("validated listener settings must parse");
        let (mut loaded, mut errors) = (ListenerTls::default(), Vec::new());
        for listener in listeners.clients.iter().filter(|it| it.security_protocol.has_tls()) {
            let name = listener.name.clone();
            match ServerTls::load(&settings.tls_for(&name)) {
                Ok(tls) => drop(loaded.clients.insert(name, Arc::new(tls))),
                Err(error) => errors.push((name, error)),
            }
        }
        loaded.node_login = settings.node_login().expect("a validated login must be readable");
        if let Some(with_keys) = settings.broker.node_tls_listener() {
            let name = listeners.controller_listener(&settings.broker).name;
            match load_for_nodes(settings, &with_keys, &mut loaded.node_login) {
                Ok(tls) => loaded.nodes = Some((name, Arc::new(tls))),
                Err(error) => errors.push((with_keys, error)),
            }
        }
        for (name, has_tls, slot) in [
            (ADMIN_LISTENER, settings.broker.admin_has_tls(), &mut loaded.admin),
            (REGISTRY_LISTENER, settings.broker.registry_scheme() == "https", &mut loaded.registry),
        ] {
            match has_tls.then(|| ServerTls::load(&settings.tls_for(name))).transpose() {
                Ok(tls) => *slot = tls.map(Arc::new),
                Err(error) => errors.push((name.to_owned(), error)),
            }
        }
        errors.dedup();
        if errors.is_empty() { Ok(loaded) } else { Err(errors) }
    }

    /// Applies changes to the keystores and truststores until the result is dropped.
    ///
    /// # Errors
    /// If the thread can't be started.
    pub fn start_reloading(
        &self,
        settings: &NodeSettings,
        sockets: &Sockets,
        data_dir: &Path,
        registry: &Registry,
    ) -> io::Result<CertificateReloader> {
        let host_of = |it: &ListenerAddresses| Some(it.advertised.as_ref()?.host.clone());
        let mut all = Vec::new();
        let mut add = |name: &str, host, tls: Arc<dyn Reloadable>| {
            let kept_dir = data_dir.join(KEPT_KEYSTORES).join(name);
            all.push(ReloadedListener { name: name.to_owned(), host, kept_dir, tls });
        };
        for (name, tls) in &self.clients {
            let own = sockets.addresses.iter().find(|it| it.config.name == *name);
            add(name, own.and_then(host_of), Arc::clone(tls) as _);
        }
        if let Some((name, tls)) = &self.nodes {
            let host = sockets.nodes.as_ref().and_then(|nodes| host_of(&nodes.addresses));
            add(name, host, Arc::clone(tls) as _);
        }
        // These ports have no advertised address. Their clients know the node as Kafka's do.
        for (name, tls) in [(ADMIN_LISTENER, &self.admin), (REGISTRY_LISTENER, &self.registry)] {
            if let Some(tls) = tls {
                add(name, sockets.addresses.iter().find_map(host_of), Arc::clone(tls) as _);
            }
        }
        let interval = Duration::from_millis(settings.broker.ssl_reload_interval_ms);
        CertificateReloader::start(all, interval, registry)
    }
}

/// Loads the keys of `listener` for use between nodes. Drops an optional login if mutual TLS works,
/// so that no password admits a node then.
fn load_for_nodes(
    settings: &NodeSettings,
    listener: &str,
    login: &mut Option<PeerLogin>,
) -> Result<NodeTls, TlsError> {
    let beside_login = || NodeTls::load_for_login(&settings.tls_beside_login(listener));
    if settings.broker.node_protocol().has_sasl() {
        return beside_login();
    }
    match load_mutual(settings, listener) {
        Ok(tls) => {
            *login = None;
            Ok(tls)
        }
        Err(error) if login.is_some() => beside_login().map_err(|_| error),
        Err(error) => Err(error),
    }
}

/// Loads the keys of `listener` for mutual TLS, and checks that they are a node's.
fn load_mutual(settings: &NodeSettings, listener: &str) -> Result<NodeTls, TlsError> {
    let tls = NodeTls::load(&settings.tls_for(listener))?;
    let own = tls.own_principal()?;
    if settings.broker.node_principals().admits(&own) {
        return Ok(tls);
    }
    let problem = format!(
        "the list lacks this node's own certificate, which the other nodes would therefore \
         refuse; add {} to cluster.node.principals on all nodes. If that setting is empty, \
         super.users is used instead",
        own.as_str().escape_debug()
    );
    Err(TlsError::Invalid { origin: "cluster.node.principals".to_owned(), problem })
}
