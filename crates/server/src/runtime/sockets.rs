//! A node's listening sockets: bound before anything is created on disk, served once the node is
//! ready.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener as StdListener, ToSocketAddrs as _},
    path::Path,
    sync::Arc,
};

use anyhow::{Context as _, anyhow};
use prometheus::Registry;
use tidelog_broker::{
    NodeSettings,
    config::{
        BrokerSettings, Endpoint,
        listeners::{ListenerConfig, Listeners},
        seeds::Seed,
    },
};
use tidelog_metadata::record;
use tidelog_net::{
    BindError, Limits, Listener, ListenerSecurity, NetMetrics, OperatorSocket,
    limits::DescriptorLimits, listener,
};
use tidelog_peers::PeerLogin;
use tidelog_security::tls::{NodeTls, ServerTls};
use tidelog_types::OPERATOR_SOCKET;
use tracing::{info, warn};

use crate::runtime::listener_tls::ListenerTls;

const LOCALHOST: &str = "localhost";

/// Every socket that a node listens on.
pub struct Sockets {
    /// The client listeners.
    pub clients: Vec<Listener>,
    /// The addresses of each of `clients`, in the same order.
    pub addresses: Vec<ListenerAddresses>,
    /// The controller listener for other nodes; `None` on a standalone node.
    pub nodes: Option<NodeSocket>,
    /// The controller listener of a standalone node, if it has one. It only tells Kafka's tools
    /// what to use.
    pub unused_controller: Option<(StdListener, Option<ServerTls>)>,
    /// The operator socket, once [`Sockets::bind_operator`] has created it.
    pub operator: Option<OperatorSocket>,
    /// The limits that all connections share.
    pub limits: Arc<Limits>,
    /// The listener for metrics and health checks.
    pub admin: Option<StdListener>,
    /// The listener of the schema registry.
    pub registry: Option<StdListener>,
}

/// A listener's configuration with its bound and advertised addresses.
#[derive(Debug, Clone)]
pub struct ListenerAddresses {
    /// The listener's name, security protocol and configured address.
    pub config: ListenerConfig,
    /// The address that the socket is bound to.
    pub listening: SocketAddr,
    /// The address advertised to clients, if any.
    pub advertised: Option<Endpoint>,
}

/// The controller listener, to which other nodes connect.
pub struct NodeSocket {
    /// The socket, which is listening but not accepting yet.
    pub socket: StdListener,
    /// The listener's bound and advertised addresses.
    pub addresses: ListenerAddresses,
    /// The keys for TLS, if nodes use it.
    pub tls: Option<Arc<NodeTls>>,
    /// The passwords, if nodes log in.
    pub login: Option<PeerLogin>,
}

impl NodeSocket {
    /// Returns the address advertised to other nodes.
    pub fn address(&self) -> &Endpoint {
        self.addresses
            .advertised
            .as_ref()
            .expect("the controller listener must have an advertised address")
    }
}

impl Sockets {
    /// Binds all listeners in the settings.
    ///
    /// # Errors
    /// If the settings are invalid or an address cannot be bound.
    pub fn bind(
        settings: &NodeSettings,
        tls: &ListenerTls,
        registry: &Registry,
        addresses: DescriptorLimits,
    ) -> anyhow::Result<Sockets> {
        let limits = Limits::new(settings.net.clone(), NetMetrics::register(registry)?, addresses);
        limits.set_listener_limits(settings.listener_limits());
        let listeners = Listeners::read(&settings.broker).map_err(|problems| {
            let problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
            anyhow!(problems.join("; "))
        })?;
        let nodes = match is_alone(&settings.broker, &listeners)? {
            true => None,
            false => Some(bind_nodes(node_listener(&settings.broker, &listeners), tls)?),
        };
        let used = nodes.as_ref().map(|nodes| nodes.addresses.config.name.as_str());
        for ListenerConfig { name, .. } in &listeners.controllers {
            if used != Some(name) {
                info!(
                    listener = %name,
                    "controller listener not used: no other node connects to it, and tools use \
                     --bootstrap-server"
                );
            }
        }
        let (mut clients, mut addresses) = (Vec::new(), Vec::new());
        for config in listeners.clients {
            let socket = bind_clients(&config, &limits);
            let socket = socket.map_err(|error| with_remedy(error, "--listen"));
            let socket = socket.context("listeners (--listen)")?;
            let listening = socket.local_addr();
            let advertised = config.advertised_endpoint(listening.port());
            if advertised.is_none() {
                let listener = &config.name;
                warn!(
                    %listener,
                    "listener not in advertised.listeners: its clients find no broker address in \
                     Metadata responses"
                );
            }
            clients.push(socket);
            addresses.push(ListenerAddresses { config, listening, advertised });
        }
        let secured = clients.into_iter().zip(&addresses).map(|(socket, own)| {
            socket.with_security(client_security(&own.config, &addresses, tls))
        });
        let clients = secured.collect::<io::Result<_>>()?;
        let admin = settings.broker.admin()?;
        let admin = admin.map(|address| bind_admin(settings, address)).transpose();
        let admin = admin.map_err(|error| with_remedy(error, "--admin"));
        let admin = admin.context("admin.listener (--admin)")?;
        let registry = settings.broker.registry()?.as_ref().map(bind).transpose();
        let registry = registry.map_err(|error| with_remedy(error, "--registry"));
        let registry = registry.context("registry.listener (--registry)")?;
        // The node doesn't need this port, so it comes last, and another program may have it.
        let unused = listeners.controllers.first().filter(|_| nodes.is_none());
        let unused_controller = unused.and_then(|config| {
            let has_tls = config.security_protocol.has_tls();
            let tls = has_tls.then(|| ServerTls::load(&settings.tls_for(&config.name)));
            Some((bind(&config.address).ok()?, tls.transpose().ok()?))
        });
        Ok(Sockets {
            clients,
            addresses,
            nodes,
            unused_controller,
            operator: None,
            limits,
            admin,
            registry,
        })
    }

    /// Creates the operator socket in the locked data directory. Clients don't need it, so a
    /// failure doesn't stop the start.
    pub fn bind_operator(&mut self, dir: &Path) {
        match OperatorSocket::bind(dir, &self.limits) {
            Ok(socket) => self.operator = Some(socket),
            Err(error) => warn!(
                path = %dir.join(OPERATOR_SOCKET).display(), %error,
                "cannot create the operator socket (the Unix socket for admin commands without a \
                 login); if admins are locked out, regaining access needs a restart"
            ),
        }
    }

    /// Returns whether a client listener has users with passwords or tokens.
    pub fn has_logins(&self) -> bool {
        self.addresses.iter().any(|listener| listener.config.security_protocol.has_sasl())
    }

    /// Returns the advertised endpoints for the broker's registration.
    pub fn endpoints(&self) -> Vec<record::Endpoint> {
        let endpoint = |addresses: &ListenerAddresses| {
            let Endpoint { host, port } = addresses.advertised.clone()?;
            let ListenerConfig { name, security_protocol, .. } = &addresses.config;
            let (listener, security_protocol) = (name.clone(), *security_protocol);
            Some(record::Endpoint { listener, host, port, security_protocol })
        };
        let nodes = self.nodes.as_ref().map(|nodes| &nodes.addresses);
        self.addresses.iter().chain(nodes).filter_map(endpoint).collect()
    }
}

/// Returns whether this node is standalone. A single seed may be this machine, which only resolving
/// it shows.
fn is_alone(settings: &BrokerSettings, listeners: &Listeners) -> anyhow::Result<bool> {
    if settings.is_standalone() {
        return Ok(true);
    }
    let own = listeners.controller_listener(settings);
    let seeds = settings.seeds().unwrap_or_default();
    let [Seed { address, .. }] = &seeds[..] else { return Ok(false) };
    let Some(problem) = settings.unreachable(&seeds, &own) else { return Ok(false) };
    let has_both_roles = settings.only_role().is_none();
    if (address.port == own.address.port || !has_both_roles) && is_local(address) {
        return Ok(has_both_roles);
    }
    Err(anyhow!(problem))
}

fn is_local(endpoint: &Endpoint) -> bool {
    // Binding succeeds only for a local address.
    resolve(endpoint).is_ok_and(|address| StdListener::bind((address.ip(), 0)).is_ok())
}

/// Returns the controller listener. A broker that names no port for it takes a free one if the
/// default is in use, or may be needed by a controller on this machine.
fn node_listener(settings: &BrokerSettings, listeners: &Listeners) -> ListenerConfig {
    let mut own = listeners.controller_listener(settings);
    let is_taken = || {
        listeners.clients.iter().any(|client| client.address.port == own.address.port)
            || settings.seeds().iter().flatten().any(|seed| is_local(&seed.address))
            || bind(&own.address).is_err()
    };
    if listeners.may_choose_node_port(settings) && is_taken() {
        own.address.port = 0;
        own.advertised.iter_mut().for_each(|advertised| advertised.port = 0);
    }
    own
}

fn bind_nodes(mut config: ListenerConfig, tls: &ListenerTls) -> anyhow::Result<NodeSocket> {
    let socket = bind(&config.address).with_context(|| {
        format!(
            "{} for other nodes (to use another address, set listeners = ...,{0}://HOST:PORT)",
            config.name
        )
    })?;
    let listening = socket.local_addr()?;
    let advertised = config.advertised_endpoint(listening.port());
    let login = tls.node_login.clone();
    let tls = tls.nodes.as_ref().map(|(_, tls)| Arc::clone(tls));
    assert_eq!(
        tls.is_some(),
        config.security_protocol.has_tls(),
        "the TLS configuration doesn't match the listener's protocol: {config:?}"
    );
    assert!(login.is_some() || !config.security_protocol.has_sasl(), "no login for {config:?}");
    if tls.is_some() && login.is_some() {
        config.security_protocol = record::SecurityProtocol::SaslSsl;
    }
    let addresses = ListenerAddresses { config, listening, advertised };
    Ok(NodeSocket { socket, addresses, tls, login })
}

/// Binds the admin port. Kafka's files don't name it, and a broker and a controller often share a
/// machine, so such a node takes a free port if the default is in use.
fn bind_admin(settings: &NodeSettings, address: Endpoint) -> anyhow::Result<StdListener> {
    let may_move = settings.broker.only_role().is_some() && !settings.is_explicit("admin.listener");
    match bind(&address) {
        Err(error) if may_move => {
            warn!("{error:#}; serving metrics on a free port. Set admin.listener to choose one");
            bind(&Endpoint { port: 0, ..address })
        }
        bound => bound,
    }
}

fn client_security(
    config: &ListenerConfig,
    all: &[ListenerAddresses],
    tls: &ListenerTls,
) -> ListenerSecurity {
    let protocol = config.security_protocol;
    let wrong_protocol_hint = all.iter().find_map(|other| {
        let (other_protocol, address) =
            (other.config.security_protocol, other.advertised.as_ref()?);
        let is_other_kind = other_protocol.has_tls() != protocol.has_tls();
        is_other_kind.then(|| format!("{}://{address}", other_protocol.name()))
    });
    ListenerSecurity {
        tls: protocol.has_tls().then(|| Arc::clone(&tls.clients[&config.name])),
        requires_login: protocol.has_sasl(),
        wrong_protocol_hint,
    }
}

fn bind_clients(config: &ListenerConfig, limits: &Arc<Limits>) -> anyhow::Result<Listener> {
    if config.address.host == LOCALHOST {
        return Ok(bind_localhost(config, limits)?);
    }
    let address = resolve(&config.address)?;
    let bind = if config.ipv6_only { Listener::bind_ipv6_only } else { Listener::bind };
    Ok(bind(&config.name, address, limits)?)
}

/// Binds both addresses of `localhost`, because some clients try only one of them.
fn bind_localhost(config: &ListenerConfig, limits: &Arc<Limits>) -> Result<Listener, BindError> {
    let port = config.address.port;
    let mut listener = Listener::bind(&config.name, (Ipv4Addr::LOCALHOST, port).into(), limits)?;
    match listener.add_ipv6_loopback() {
        // The other process would get some of this node's clients.
        Err(error) if error.source.kind() == io::ErrorKind::AddrInUse && port != 0 => Err(error),
        // The machine may have no IPv6.
        Ok(()) | Err(_) => Ok(listener),
    }
}

/// Adds advice to an address-in-use error.
fn with_remedy(error: anyhow::Error, flag: &str) -> anyhow::Error {
    match error.root_cause().downcast_ref().map(io::Error::kind) {
        Some(io::ErrorKind::AddrInUse) => {
            anyhow!("{error}: another process has that port; choose another with {flag} HOST:PORT")
        }
        _ => error,
    }
}

/// Binds a plain TCP listener, for a protocol other than Kafka's.
fn bind(endpoint: &Endpoint) -> anyhow::Result<StdListener> {
    let address = resolve(endpoint)?;
    Ok(listener::bind(address).map_err(|source| BindError { address, source })?)
}

fn resolve(endpoint: &Endpoint) -> anyhow::Result<SocketAddr> {
    let Endpoint { host, port } = endpoint;
    if host.is_empty() {
        return Ok(SocketAddr::new(wildcard_address(), *port));
    }
    let mut addresses =
        (&**host, *port).to_socket_addrs().with_context(|| format!("{host}:{port}"))?;
    addresses.next().with_context(|| format!("cannot resolve {host}"))
}

/// Returns the wildcard address: IPv6's if the machine supports it, since that covers IPv4 too.
fn wildcard_address() -> IpAddr {
    match StdListener::bind((Ipv6Addr::UNSPECIFIED, 0)) {
        Ok(_) => Ipv6Addr::UNSPECIFIED.into(),
        Err(_) => Ipv4Addr::UNSPECIFIED.into(),
    }
}
