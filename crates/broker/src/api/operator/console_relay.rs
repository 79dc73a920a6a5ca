//! Executes the Kafka requests of a console's user, on this node or on another one.
//!
//! The executing node dispatches a request as that of any client, so the same ACLs apply.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_metadata::record::Endpoint;
use tidelog_net::{
    ConnectionControl, ReplyBudget, Transport,
    request_handler_trait::{ConnectionInfo, Service as _},
};
use tidelog_peers::{ClientRequest, Request, Response, RpcError};
use tidelog_types::{BrokerId, Identity};
use tokio::{runtime::Handle, sync::Semaphore, time::timeout};
use tracing::debug;

use crate::{
    api::{broker::Broker, dispatch::BrokerService, peer_service::complete},
    config::{NodeSettings, listeners::Listeners},
};

/// The maximum number of requests in flight to one node. Heartbeats share their connection.
const REQUESTS_MAX: usize = 32;
/// The timeout for executing a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The memory for the fetch responses of all consoles.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;
/// The first connection id. No listener counts this far.
const FIRST_CONNECTION_ID: u64 = 1 << 63;

/// The state that the requests of all consoles share.
pub(crate) struct ConsoleRelay {
    runtime: Handle,
    /// The first client listener. The console shows that listener's addresses.
    endpoint: Option<Endpoint>,
    admits_anonymous: bool,
    replies: Arc<ReplyBudget>,
    next_connection_id: AtomicU64,
    permits: Mutex<BTreeMap<BrokerId, Arc<Semaphore>>>,
}

impl ConsoleRelay {
    pub fn new(settings: &NodeSettings, endpoints: &[Endpoint], runtime: Handle) -> ConsoleRelay {
        let clients = Listeners::read(&settings.broker).map(|it| it.clients).unwrap_or_default();
        let advertised = |name: &str| endpoints.iter().find(|it| it.listener == name).cloned();
        ConsoleRelay {
            runtime,
            endpoint: clients.iter().find_map(|listener| advertised(&listener.name)),
            // The brokers decide who may request a controller's report.
            admits_anonymous: settings.admits_anonymous_clients() || clients.is_empty(),
            replies: ReplyBudget::unshared(RESPONSE_BYTES_MAX),
            next_connection_id: AtomicU64::new(FIRST_CONNECTION_ID),
            permits: Mutex::default(),
        }
    }

    fn listener(&self) -> &str {
        self.endpoint.as_ref().map_or("", |endpoint| &endpoint.listener)
    }

    fn permits_for(&self, node: BrokerId) -> Arc<Semaphore> {
        let new = || Arc::new(Semaphore::new(REQUESTS_MAX));
        Arc::clone(lock(&self.permits).entry(node).or_insert_with(new))
    }
}

impl Broker {
    /// Returns the address by which [`Broker::relay`] knows this node.
    #[must_use]
    pub fn relay_address(&self) -> String {
        self.console.endpoint.as_ref().map(address_of).unwrap_or_default()
    }

    /// Executes a user's request on the node that advertises `server`. Neither the request nor the
    /// response has a length prefix.
    ///
    /// # Errors
    /// If that node sends no response.
    pub async fn relay(
        self: Arc<Broker>,
        (identity, client): (Identity, SocketAddr),
        server: &str,
        frame: Bytes,
    ) -> io::Result<Bytes> {
        let node =
            self.node_at(server).ok_or_else(|| io::Error::other("no node has this address"))?;
        let request = ClientRequest { frame, listener: self.console.listener().to_owned(), client };
        self.relay_to(node, identity, request, REQUEST_TIMEOUT).await
    }

    pub(crate) async fn relay_to(
        self: Arc<Broker>,
        node: BrokerId,
        identity: Identity,
        request: ClientRequest,
        peer_timeout: Duration,
    ) -> io::Result<Bytes> {
        let permit = self.console.permits_for(node).acquire_owned().await;
        // The task keeps the permit even if the caller gives up, because the request goes on.
        let task = self.console.runtime.clone().spawn(async move {
            let _permit = permit;
            match self.cluster.as_ref().filter(|_| node != self.identity.node_id) {
                None => execute(self, identity, request).await,
                Some(cluster) => {
                    let request = Request::Console { identity, request };
                    let deadline = Instant::now() + peer_timeout;
                    relayed_frame(cluster.peers.send(node, request, deadline).await)
                }
            }
        });
        task.await.unwrap_or_else(|_| Err(io::Error::other("this node is stopping")))
    }

    fn node_at(&self, server: &str) -> Option<BrokerId> {
        if server == self.relay_address() {
            return Some(self.identity.node_id);
        }
        let (image, listener) = (self.image.load(), self.console.listener());
        let is_there = |endpoint: &Endpoint| address_of(endpoint) == server;
        let brokers = image.cluster().brokers();
        let there = brokers.filter(|broker| broker.endpoint(listener).is_some_and(is_there));
        there.min_by_key(|broker| broker.fenced).map(|broker| broker.broker_id)
    }
}

/// Executes a request on this node, as the only one of a new connection.
pub(crate) async fn execute(
    broker: Arc<Broker>,
    identity: Identity,
    request: ClientRequest,
) -> io::Result<Bytes> {
    if identity.principal.is_anonymous() && !broker.console.admits_anonymous {
        return Err(io::Error::other("the node doesn't accept anonymous clients: log in first"));
    }
    let connection = Arc::new(ConnectionInfo {
        id: broker.console.next_connection_id.fetch_add(1, Ordering::Relaxed),
        listener: request.listener.into(),
        peer: request.client,
        local: request.client,
        transport: Transport::Console(identity),
        replies: Arc::clone(&broker.console.replies),
        software: OnceLock::new(),
        control: ConnectionControl::default(),
    });
    let (service, state) = (BrokerService(broker), Arc::default());
    let handled = service.handle(&connection, &state, request.frame, Instant::now());
    match timeout(REQUEST_TIMEOUT, complete(handled)).await? {
        Ok(response) => Ok(response.to_forwarded()),
        Err(reason) => {
            Err(io::Error::other(format!("the node has rejected the request ({reason})")))
        }
    }
}

fn relayed_frame(response: Result<Response, RpcError>) -> io::Result<Bytes> {
    match response {
        Ok(Response::Forwarded { frame, .. }) => Ok(frame),
        Ok(Response::Rejected { message, .. }) => Err(io::Error::other(message)),
        Ok(_) => Err(io::Error::other("the node is still starting")),
        Err(RpcError::NotSent { why } | RpcError::NoResponse { why }) => {
            debug!(why, "a console request got no response");
            Err(io::Error::other("the node's controller listener doesn't respond"))
        }
    }
}

fn address_of(endpoint: &Endpoint) -> String {
    format!("{}:{}", endpoint.host, endpoint.port)
}
