//! Accepts connections within limits, and drains them when the process stops.

use std::{
    fs::File,
    future::Future,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener as StdListener},
    os::fd::AsRawFd as _,
    pin::{Pin, pin},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use socket2::{Domain, Protocol, Type};
use tidelog_base::LogThrottle;
use tidelog_security::tls::ServerTls;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Notify,
    time::{sleep, timeout},
};
use tracing::{info, warn};

use crate::{
    config::{NetConfig, milliseconds},
    connection::Connection,
    connection_info::{ConnectionControl, ConnectionInfo, Transport},
    connection_rate::CreationRate,
    connection_registry::{ConnectionCommand, ConnectionHandle, Refusal},
    limits::Limits,
    metrics::ListenerMetrics,
    pause_detection::PauseDetector,
    rejection_logging::RejectionLog,
    request_handler_trait::{CloseReason, Service},
    socket::Socket,
    tls_handshake::{Handshake, HandshakeThreads},
};

/// The accept loop's backoff when the process has no file descriptor left, not even the spare.
pub(crate) const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// The time to wait for aborted connections to close. A task that is not scheduled by then is
/// dropped with the runtime.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// An address could not be listened on.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}")]
pub struct BindError {
    /// The address that could not be bound.
    pub address: SocketAddr,
    /// The operating system's error.
    #[source]
    pub source: io::Error,
}

/// The outcome of draining a listener at shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Drained {
    /// The number of connections open when shutdown began.
    pub connections: usize,
    /// The number of connections that did not drain in time and were aborted.
    pub aborted: usize,
}

/// What a listener requires of its clients. The default is plaintext without a login.
#[derive(Debug, Clone, Default)]
pub struct ListenerSecurity {
    /// The listener's certificate and trust, if it uses TLS.
    pub tls: Option<Arc<ServerTls>>,
    /// Whether the limits before login hold until [`ConnectionInfo::mark_logged_in`].
    pub requires_login: bool,
    /// A listener for clients that use TLS where this one doesn't, or the reverse, such as
    /// `SSL://host:9093`. The log names it when such a client connects.
    pub wrong_protocol_hint: Option<String>,
}

/// A bound socket. Clients that connect wait in its backlog until it serves.
#[derive(Debug)]
pub struct Listener {
    socket: StdListener,
    /// A socket on another address, whose connections count against the same limits.
    second_socket: Option<StdListener>,
    address: SocketAddr,
    state: ListenerState,
}

/// The state shared by all connections of a listener.
#[derive(Debug)]
pub(crate) struct ListenerState {
    pub id: u64,
    name: Arc<str>,
    pub security: ListenerSecurity,
    /// Set if the listener uses TLS.
    handshake_threads: Option<HandshakeThreads>,
    pub limits: Arc<Limits>,
    pub metrics: ListenerMetrics,
    pub rejection_log: RejectionLog,
    pub pauses: PauseDetector,
    open: AtomicUsize,
    all_closed: Notify,
}

impl Listener {
    /// Listens on an address. All listeners of a process share `limits`.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn bind(
        name: &str,
        address: SocketAddr,
        limits: &Arc<Limits>,
    ) -> Result<Listener, BindError> {
        Listener::bind_socket(name, address, false, limits)
    }

    /// Listens on an address of IPv6 and leaves IPv4 on the same port to another listener.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn bind_ipv6_only(
        name: &str,
        address: SocketAddr,
        limits: &Arc<Limits>,
    ) -> Result<Listener, BindError> {
        Listener::bind_socket(name, address, true, limits)
    }

    fn bind_socket(
        name: &str,
        address: SocketAddr,
        ipv6_only: bool,
        limits: &Arc<Limits>,
    ) -> Result<Listener, BindError> {
        let bound = listen(address, ipv6_only, &limits.config).and_then(|socket| {
            let address = socket.local_addr()?;
            Ok((socket, address))
        });
        let (socket, bound) = bound.map_err(|source| BindError { address, source })?;
        let state = ListenerState::new(name, limits);
        Ok(Listener { socket, second_socket: None, address: bound, state })
    }

    /// Also listens on `::1`, with the same port and the same limits.
    ///
    /// # Errors
    /// If that address cannot be bound.
    pub fn add_ipv6_loopback(&mut self) -> Result<(), BindError> {
        let address = SocketAddr::from((Ipv6Addr::LOCALHOST, self.address.port()));
        let socket = listen(address, true, &self.state.limits.config);
        self.second_socket = Some(socket.map_err(|source| BindError { address, source })?);
        Ok(())
    }

    /// Sets what the listener requires of its clients.
    ///
    /// # Errors
    /// If the handshake threads cannot be started.
    pub fn with_security(mut self, security: ListenerSecurity) -> io::Result<Listener> {
        if security.tls.is_some() {
            self.state.handshake_threads = Some(self.state.limits.handshake_threads()?);
        }
        self.state.security = security;
        Ok(self)
    }

    /// Returns the listener name, as used in settings and metrics.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.state.name
    }

    /// Returns the bound address. If port 0 was requested, it has the port that the kernel chose.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `shutdown` resolves, then lets replies in flight finish within
    /// `connection.drain.timeout.ms`. Runs in the calling task; each connection is a task of its
    /// own.
    ///
    /// # Errors
    /// When the socket cannot be handed to the runtime.
    pub async fn serve<S: Service>(
        self,
        service: Arc<S>,
        shutdown: impl Future<Output = ()> + Send,
    ) -> io::Result<Drained> {
        let sockets = ListeningSockets {
            first: TcpListener::from_std(self.socket)?,
            second: self.second_socket.map(TcpListener::from_std).transpose()?,
        };
        let state = Arc::new(self.state);
        let mut shutdown = pin!(shutdown);
        let mut ticks = pin!(state.pauses.run());
        let mut acceptor = Acceptor::new(&state);
        loop {
            tokio::select! {
                biased;
                () = &mut shutdown => break,
                never = &mut ticks => match never {},
                accepted = acceptor.accept(&sockets) => match accepted {
                    Ok((socket, peer)) => acceptor.admit(socket, peer, &service),
                    Err(error) => {
                        if let Some((socket, peer)) = acceptor.recover(&sockets, &error).await {
                            acceptor.admit(socket, peer, &service);
                        }
                    }
                },
            }
        }
        drop(sockets);
        Ok(state.drain().await)
    }
}

impl ListenerSecurity {
    /// Returns the `security.protocol` that clients of the listener must set.
    pub(crate) fn protocol(&self) -> &'static str {
        match (self.requires_login, self.tls.is_some()) {
            (false, false) => "PLAINTEXT",
            (false, true) => "SSL",
            (true, false) => "SASL_PLAINTEXT",
            (true, true) => "SASL_SSL",
        }
    }
}

impl ListenerState {
    pub fn new(name: &str, limits: &Arc<Limits>) -> ListenerState {
        ListenerState {
            id: limits.next_listener(),
            name: name.into(),
            security: ListenerSecurity::default(),
            handshake_threads: None,
            metrics: limits.metrics.listener(name),
            limits: Arc::clone(limits),
            rejection_log: RejectionLog::default(),
            pauses: PauseDetector::new(Instant::now()),
            open: AtomicUsize::new(0),
            all_closed: Notify::new(),
        }
    }

    pub fn connection_info(
        &self,
        handle: &ConnectionHandle,
        peer: SocketAddr,
        local: SocketAddr,
        transport: Transport,
    ) -> ConnectionInfo {
        ConnectionInfo {
            id: handle.id,
            listener: Arc::clone(&self.name),
            peer,
            local,
            transport,
            replies: Arc::clone(&self.limits.replies),
            software: OnceLock::new(),
            control: ConnectionControl::default(),
        }
    }

    pub fn spawn_connection<S: Service>(
        self: &Arc<Self>,
        socket: Socket,
        info: ConnectionInfo,
        handle: Arc<ConnectionHandle>,
        service: &Arc<S>,
    ) {
        self.metrics.accepted.inc();
        tokio::spawn(Connection::new(socket, info, Arc::clone(service), Arc::clone(self), handle));
    }

    /// Returns the handshake for a new connection, or `None` if the listener doesn't use TLS.
    pub fn handshake(&self) -> Option<Box<Handshake>> {
        let tls = Arc::clone(self.security.tls.as_ref()?);
        let threads =
            self.handshake_threads.clone().expect("a TLS listener must have handshake threads");
        Some(Box::new(Handshake::new(tls, threads)))
    }

    /// Counts and logs a refused connection. If it lacked a descriptor, one is freed for its retry.
    pub fn refuse(&self, peer: SocketAddr, refusal: Refusal) {
        if refusal == Refusal::OpenFiles {
            self.limits.connections.free_descriptor();
        }
        self.metrics.refused(refusal);
        self.rejection_log.log_refused(&self.name, peer, refusal, Instant::now());
    }

    pub fn opened(&self) {
        self.open.fetch_add(1, Ordering::SeqCst);
        self.metrics.connections.inc();
    }

    pub fn closed(&self, peer: SocketAddr, reason: CloseReason) {
        self.rejection_log.log_closed(peer, reason, Instant::now());
        self.metrics.closed(reason);
        self.metrics.connections.dec();
        if self.open.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.all_closed.notify_waiters();
        }
    }

    pub async fn drain(&self) -> Drained {
        let connections = self.open.load(Ordering::SeqCst);
        self.limits.connections.send_to_listener(self.id, ConnectionCommand::Drain);
        let drain_timeout = milliseconds(self.limits.config.drain_ms).unwrap_or(Duration::ZERO);
        let in_time = timeout(drain_timeout, self.none_open()).await.is_ok();
        let aborted = if in_time { 0 } else { self.open.load(Ordering::SeqCst) };
        if aborted > 0 {
            warn!(
                listener = %self.name, aborted,
                "aborted connections: their responses took too long while the listener was \
                 shutting down"
            );
            self.limits.connections.send_to_listener(self.id, ConnectionCommand::Abort);
            let _ = timeout(ABORT_TIMEOUT, self.none_open()).await;
        }
        info!(listener = %self.name, connections, aborted, "listener has stopped");
        Drained { connections, aborted }
    }

    async fn none_open(&self) {
        loop {
            let mut closed: Pin<_> = pin!(self.all_closed.notified());
            closed.as_mut().enable();
            if self.open.load(Ordering::SeqCst) == 0 {
                return;
            }
            closed.await;
        }
    }
}

/// The accept loop's state.
struct Acceptor<'a> {
    state: &'a Arc<ListenerState>,
    /// A descriptor that is released to accept and close a connection when no other is left.
    /// Otherwise the connection would stay in the backlog, and the accept loop would spin.
    spare: Option<File>,
    creation_rate: CreationRate,
    throttles: LogThrottle,
}

impl<'a> Acceptor<'a> {
    fn new(state: &'a Arc<ListenerState>) -> Acceptor<'a> {
        Acceptor {
            state,
            spare: spare_descriptor(),
            creation_rate: CreationRate::new(u32::MAX), // `accept` sets the real rate
            throttles: LogThrottle::default(),
        }
    }

    /// Accepts the next connection once the rate limit allows. As in Kafka, throttled connections
    /// wait in the backlog, where they cost nothing.
    async fn accept(&mut self, sockets: &ListeningSockets) -> io::Result<(TcpStream, SocketAddr)> {
        let now = Instant::now();
        let (limits, name) = (&self.state.limits, &self.state.name);
        let delay = limits.accept_delay(name, &mut self.creation_rate, now);
        if !delay.is_zero() {
            self.state.metrics.accept_throttled.inc_by(delay.as_secs_f64());
            if let Some(suppressed) = self.throttles.should_log(now) {
                let (listener, limit) = (&self.state.name, "max.connection.creation.rate");
                warn!(%listener, limit, suppressed, "throttling the rate of new connections");
            }
            sleep(delay).await;
        }
        sockets.accept().await
    }

    fn admit<S: Service>(&mut self, socket: TcpStream, peer: SocketAddr, service: &Arc<S>) {
        let state = self.state;
        if self.spare.is_none() {
            self.spare = spare_descriptor();
        }
        let now = Instant::now();
        self.creation_rate.record(now);
        state.limits.on_connection(now);
        let ip = peer.ip();
        let Ok(local) = socket.local_addr() else {
            return; // already reset by the client
        };
        if !state.limits.may_keep(socket.as_raw_fd()) {
            return state.refuse(peer, Refusal::OpenFiles);
        }
        let delay = match service.connection_creation_rate(ip) {
            Some(per_second) => state.limits.ip_delay(ip, per_second, now),
            None => Some(Duration::ZERO),
        };
        let Some(delay) = delay else { return state.refuse(peer, Refusal::IpCreationRate) };
        let bounds = state.limits.admission_bounds(&state.name, ip, is_local_peer(ip, local.ip()));
        let handle = match state.limits.connections.admit(state.id, ip, bounds) {
            Ok(handle) => handle,
            Err(refusal) => return state.refuse(peer, refusal),
        };
        // A TLS handshake replaces the transport before the service sees it.
        let info = state.connection_info(&handle, peer, local, Transport::Plaintext);
        if !delay.is_zero() {
            info.mute_until(now + delay);
        }
        state.spawn_connection(Socket::tcp(socket), info, handle, service);
    }

    /// Recovers from a failed accept. If descriptors are exhausted, accepts one connection with the
    /// spare descriptor, and returns it only if a new spare can be opened.
    async fn recover(
        &mut self,
        sockets: &ListeningSockets,
        error: &io::Error,
    ) -> Option<(TcpStream, SocketAddr)> {
        self.state.metrics.accept_errors.inc();
        if !out_of_descriptors(error) {
            // The connection failed in the backlog. The next accept may succeed.
            tokio::task::yield_now().await;
            return None;
        }
        let mut accepted = None;
        if self.spare.take().is_some() {
            // The timeout covers a client that has disconnected meanwhile.
            accepted = timeout(ACCEPT_BACKOFF, sockets.accept()).await.ok().and_then(Result::ok);
        }
        self.spare = spare_descriptor();
        if self.spare.is_none()
            && let Some((socket, peer)) = accepted.take()
        {
            drop(socket);
            self.spare = spare_descriptor();
            self.state.refuse(peer, Refusal::OpenFiles);
        }
        if self.spare.is_none() {
            sleep(ACCEPT_BACKOFF).await;
        }
        accepted
    }
}

/// The sockets of a listener that serves.
struct ListeningSockets {
    first: TcpListener,
    second: Option<TcpListener>,
}

impl ListeningSockets {
    /// Accepts a connection, converting an IPv4-mapped IPv6 peer address to IPv4.
    async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (socket, peer) = match &self.second {
            None => self.first.accept().await?,
            Some(second) => tokio::select! {
                accepted = self.first.accept() => accepted?,
                accepted = second.accept() => accepted?,
            },
        };
        Ok((socket, SocketAddr::new(peer.ip().to_canonical(), peer.port())))
    }
}

fn spare_descriptor() -> Option<File> {
    File::open("/dev/null").ok()
}

fn out_of_descriptors(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE]
        .iter()
        .any(|errno| code == Some(errno.raw_os_error()))
}

/// The listen backlog for sockets that have no setting for it.
pub(crate) const BACKLOG: i32 = 128;

/// Binds a plain TCP listener for non-Kafka traffic, such as the admin pages.
///
/// # Errors
/// If the address cannot be bound.
pub fn bind(address: SocketAddr) -> io::Result<StdListener> {
    let socket = open(address, false)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn open(address: SocketAddr, ipv6_only: bool) -> io::Result<socket2::Socket> {
    let socket =
        socket2::Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() && address.ip().is_unspecified() {
        // Override the system default: the IPv6 wildcard also accepts IPv4, unless another listener
        // serves IPv4 on this port.
        socket.set_only_v6(ipv6_only)?;
    }
    Ok(socket)
}

/// Creates the listening socket. Accepted sockets inherit its options.
fn listen(address: SocketAddr, ipv6_only: bool, config: &NetConfig) -> io::Result<StdListener> {
    let socket = open(address, ipv6_only)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_keepalive(true)?;
    if let Ok(bytes) = usize::try_from(config.send_buffer_bytes) {
        socket.set_send_buffer_size(bytes)?;
    }
    if let Ok(bytes) = usize::try_from(config.receive_buffer_bytes) {
        socket.set_recv_buffer_size(bytes)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(config.backlog)?;
    Ok(socket.into())
}
/// Returns whether the peer is on this machine: its address is loopback or the one it connected to.
fn is_local_peer(peer: IpAddr, local: IpAddr) -> bool {
    let peer = peer.to_canonical();
    peer.is_loopback() || local.to_canonical() == peer
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::{limits::DescriptorLimits, metrics::NetMetrics};

    #[test]
    fn two_listeners_share_a_port_where_one_leaves_ipv4_to_the_other() {
        if StdListener::bind((Ipv6Addr::LOCALHOST, 0)).is_err() {
            return; // this machine has no IPv6
        }
        let metrics = NetMetrics::register(&prometheus::Registry::new()).expect("new names");
        let limits = Limits::new(NetConfig::default(), metrics, DescriptorLimits::default());
        let first = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let first = Listener::bind("FIRST", first, &limits).expect("a free port");
        let second = SocketAddr::from((Ipv6Addr::UNSPECIFIED, first.local_addr().port()));
        assert!(Listener::bind("SECOND", second, &limits).is_err(), "IPv4 is taken");
        Listener::bind_ipv6_only("SECOND", second, &limits).expect("IPv6 is free");
    }

    #[test]
    fn a_client_on_the_brokers_own_machine_is_known_by_its_address() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("an address");
        for (peer, local, expected) in [
            ("127.0.0.1", "127.0.0.1", true),
            ("::ffff:127.0.0.1", "::ffff:127.0.0.1", true),
            ("10.0.0.1", "::ffff:10.0.0.1", true),
            ("10.0.0.2", "10.0.0.1", false),
        ] {
            assert_eq!(is_local_peer(ip(peer), ip(local)), expected, "{peer} {local}");
        }
    }
}
