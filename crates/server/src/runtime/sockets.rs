//! The ports of a node: taken before anything is made on disk, served once it is ready.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener as StdListener, ToSocketAddrs as _},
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
use tidelog_net::{Limits, Listener, NetMetrics, limits::Places, listener};
use tracing::{info, warn};

/// Every socket that a node listens on.
pub struct Sockets {
    /// Where clients connect.
    pub clients: Vec<Listener>,
    /// Where each of `clients` is to be found, in the same order.
    pub places: Vec<Place>,
    /// Where other nodes connect; `None` where this node is alone.
    pub nodes: Option<NodeSocket>,
    /// What connections share.
    pub limits: Arc<Limits>,
    /// Where metrics and health are served.
    pub admin: Option<StdListener>,
}

/// A listener as whoever wants to connect sees it.
#[derive(Debug, Clone)]
pub struct Place {
    /// What it is called, how to talk there, and where it was to listen.
    pub config: ListenerConfig,
    /// Where it listens.
    pub listening: SocketAddr,
    /// Where its clients are told to connect, if anywhere.
    pub told: Option<Endpoint>,
}

/// Where other nodes connect.
pub struct NodeSocket {
    /// It listens already, and nobody accepts yet.
    pub socket: StdListener,
    /// Where it is to be found.
    pub place: Place,
}

impl NodeSocket {
    /// What other nodes are told.
    pub fn address(&self) -> &Endpoint {
        self.place.told.as_ref().expect("other nodes are always told")
    }
}

impl Sockets {
    /// Listens wherever the settings say.
    ///
    /// # Errors
    /// When the settings are wrong or the system refuses an address.
    pub fn bind(
        settings: &NodeSettings,
        registry: &Registry,
        places: Places,
    ) -> anyhow::Result<Sockets> {
        let limits = Limits::new(settings.net.clone(), NetMetrics::register(registry)?, places);
        let listeners = Listeners::read(&settings.broker).map_err(|problems| {
            let problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
            anyhow!(problems.join("; "))
        })?;
        let nodes = match is_alone(&settings.broker, &listeners)? {
            true => None,
            false => Some(bind_nodes(listeners.for_nodes(&settings.broker))?),
        };
        let used = nodes.as_ref().map(|nodes| nodes.place.config.name.as_str());
        for ListenerConfig { name, .. } in &listeners.controllers {
            if used != Some(name) {
                info!(
                    listener = %name,
                    "not opened: no other node connects there, and tools use --bootstrap-server"
                );
            }
        }
        let (mut clients, mut places) = (Vec::new(), Vec::new());
        for config in listeners.clients {
            let socket = bind_clients(&config, &limits);
            let socket = socket.map_err(|error| with_remedy(error, "--listen"));
            let socket = socket.context("listeners (--listen)")?;
            let listening = socket.local_addr();
            let told = config.told(listening.port());
            if told.is_none() {
                let listener = &config.name;
                warn!(%listener, "not in advertised.listeners: its clients find no broker");
            }
            clients.push(socket);
            places.push(Place { config, listening, told });
        }
        let admin = settings.broker.admin()?;
        let admin = admin.as_ref().map(bind).transpose();
        let admin = admin.map_err(|error| with_remedy(error, "--admin"));
        let admin = admin.context("admin.listener (--admin)")?;
        Ok(Sockets { clients, places, nodes, limits, admin })
    }

    /// What other brokers and clients are told of this one.
    pub fn endpoints(&self) -> Vec<record::Endpoint> {
        let endpoint = |place: &Place| {
            let Endpoint { host, port } = place.told.clone()?;
            let ListenerConfig { name, security_protocol, .. } = &place.config;
            let (listener, security_protocol) = (name.clone(), *security_protocol);
            Some(record::Endpoint { listener, host, port, security_protocol })
        };
        let nodes = self.nodes.as_ref().map(|nodes| &nodes.place);
        self.places.iter().chain(nodes).filter_map(endpoint).collect()
    }
}

/// Whether this node has no others to find. A single seed may be this machine, which only its
/// addresses tell.
fn is_alone(settings: &BrokerSettings, listeners: &Listeners) -> anyhow::Result<bool> {
    if settings.is_alone() {
        return Ok(true);
    }
    let own = listeners.for_nodes(settings);
    let seeds = settings.seeds().unwrap_or_default();
    let [Seed { address, .. }] = &seeds[..] else { return Ok(false) };
    let Some(problem) = settings.unreachable(&seeds, &own) else { return Ok(false) };
    // Only a machine's own addresses can be listened on.
    let is_here = |address: SocketAddr| StdListener::bind((address.ip(), 0)).is_ok();
    if address.port == own.address.port && resolve(address).is_ok_and(is_here) {
        return Ok(true);
    }
    Err(anyhow!(problem))
}

fn bind_nodes(config: ListenerConfig) -> anyhow::Result<NodeSocket> {
    let socket = bind(&config.address).with_context(|| {
        format!(
            "{} for other nodes (listeners = ...,{0}://HOST:PORT chooses another address)",
            config.name
        )
    })?;
    let listening = socket.local_addr()?;
    let told = config.told(listening.port());
    Ok(NodeSocket { socket, place: Place { config, listening, told } })
}

fn bind_clients(config: &ListenerConfig, limits: &Arc<Limits>) -> anyhow::Result<Listener> {
    let address = resolve(&config.address)?;
    let bind = if config.ipv6_only { Listener::bind_ipv6_only } else { Listener::bind };
    Ok(bind(&config.name, address, limits)?)
}

/// Says what to do where another process has the port.
fn with_remedy(error: anyhow::Error, flag: &str) -> anyhow::Error {
    match error.root_cause().downcast_ref().map(io::Error::kind) {
        Some(io::ErrorKind::AddrInUse) => {
            anyhow!("{error}: another process has that port; {flag} HOST:PORT chooses another")
        }
        _ => error,
    }
}

/// For whoever does not speak Kafka's protocol.
fn bind(endpoint: &Endpoint) -> anyhow::Result<StdListener> {
    let address = resolve(endpoint)?;
    listener::bind(address).with_context(|| format!("cannot listen on {address}"))
}

fn resolve(endpoint: &Endpoint) -> anyhow::Result<SocketAddr> {
    let Endpoint { host, port } = endpoint;
    if host.is_empty() {
        return Ok(SocketAddr::new(every_address(), *port));
    }
    let mut addresses =
        (&**host, *port).to_socket_addrs().with_context(|| format!("{host}:{port}"))?;
    addresses.next().with_context(|| format!("{host} has no address"))
}

/// The address that stands for all of them: IPv6's covers IPv4 too, where the machine has it.
fn every_address() -> IpAddr {
    match StdListener::bind((Ipv6Addr::UNSPECIFIED, 0)) {
        Ok(_) => Ipv6Addr::UNSPECIFIED.into(),
        Err(_) => Ipv4Addr::UNSPECIFIED.into(),
    }
}
