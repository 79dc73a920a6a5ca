//! The HTTP server for metrics, health checks and the console, on loopback by default.
//!
//! It runs on its own thread, so that its system calls don't delay Kafka clients and it still
//! responds when the broker doesn't. Connections are limited in number and duration. At the limit,
//! those without a request are closed, so that they can't delay probes.
//!
//! A port with TLS also serves plain HTTP, but only the pages for probes, which have no secrets.

use std::{
    future::pending,
    io,
    net::{SocketAddr, TcpListener as StdListener},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use axum::{
    Extension, Router,
    extract::{Request, State},
    http::{HeaderMap, StatusCode, header},
    middleware::map_request,
    response::{IntoResponse, Redirect, Response},
    routing::get,
};
use hyper::server::conn::http1;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use prometheus::{Registry, TextEncoder};
use tidelog_base::ClientLog;
use tidelog_console::{ConnectionSlot, HOME};
use tidelog_protocol::{
    extensions::problem_facts::WAITS_FOR_SEEDS_HEADER, wrong_protocol_detection::ForeignProtocol,
};
use tidelog_security::tls::{self, ServerTls};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    runtime::Builder,
    sync::{Semaphore, watch},
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tracing::info;

use crate::monitoring::{
    admin_access::{AdminAccess, Channel, Denial, Reader},
    readiness::NodeStatus,
};

/// The size limit of a request's header, which may hold a token.
pub const HEADER_BYTES_MAX: usize = 64 << 10;
/// The timeout for a client's first bytes, for its handshake, and for its request's header.
const HEADER_TIME_MAX: Duration = Duration::from_secs(5);
/// The time for all of those together, while the port is at its connection limit.
const IDLE_TIME_WHEN_FULL: Duration = Duration::from_millis(250);
/// The maximum lifetime of a connection, unless the console extends it.
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(15);
/// The number of leading bytes that identify a client of another protocol.
pub const START_BYTES: usize = 8;
/// The backoff after a failed accept, for example when file descriptors run out.
pub const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Limits on HTTP connections.
#[derive(Debug, Clone, Copy)]
struct HttpLimits {
    /// The maximum number of concurrent connections. Further ones wait in the listen backlog.
    connections_max: usize,
    /// The timeout for a client's first bytes, for its handshake, and for its request's header.
    header_time_max: Duration,
    /// The time for all of those together, while `connections_max` are open.
    idle_time_when_full: Duration,
    /// The maximum lifetime of a connection, which serves one request.
    connection_time_max: Duration,
}

/// The state that the admin endpoints report.
pub struct AdminState {
    /// Every metric of the process.
    pub registry: Registry,
    /// The node's lifecycle state and readiness.
    pub stage: Arc<NodeStatus>,
    /// Updates the gauges that are computed only on a scrape.
    pub refresh: Box<dyn Fn() + Send + Sync>,
    /// Who may read the metrics and the reasons for readiness.
    pub access: Arc<AdminAccess>,
    /// The TLS configuration, if the pages are served over HTTPS.
    pub tls: Option<Arc<ServerTls>>,
    /// The routes of the web console, if it is on.
    pub console: Option<Router>,
}

/// What the connections of the admin port share.
struct AdminServer {
    bounds: HttpLimits,
    tls: Option<Arc<ServerTls>>,
    routes: Router,
    /// Throttles the log lines about clients that can't connect. `None` is a failed handshake.
    log_throttle: ClientLog<Option<ForeignProtocol>>,
}

/// Starts the admin server's thread, which runs until the process exits.
///
/// # Errors
/// If the thread cannot be spawned or the socket cannot be polled.
pub fn start(listener: StdListener, connections_max: usize, state: AdminState) -> io::Result<()> {
    let bounds = HttpLimits {
        connections_max,
        header_time_max: HEADER_TIME_MAX,
        idle_time_when_full: IDLE_TIME_WHEN_FULL,
        connection_time_max: CONNECTION_TIME_MAX,
    };
    start_with_limits(bounds, listener, state)
}

fn start_with_limits(
    bounds: HttpLimits,
    listener: StdListener,
    state: AdminState,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let runtime = Builder::new_current_thread().enable_io().enable_time().build()?;
    let listener = {
        let _entered = runtime.enter();
        TcpListener::from_std(listener)?
    };
    let tls = state.tls.clone();
    let server =
        AdminServer { bounds, tls, routes: routes(state), log_throttle: ClientLog::default() };
    let serving = move || runtime.block_on(Arc::new(server).serve(&listener));
    thread::Builder::new().name("admin".to_owned()).spawn(serving).map(drop)
}

impl AdminServer {
    async fn serve(self: Arc<AdminServer>, listener: &TcpListener) {
        let permits = Arc::new(Semaphore::new(self.bounds.connections_max));
        let is_full = watch::Sender::new(false);
        loop {
            is_full.send_replace(permits.available_permits() == 0);
            let permit = Arc::clone(&permits).acquire_owned().await;
            is_full.send_replace(false);
            match listener.accept().await {
                Ok((socket, peer)) => {
                    let (server, is_full) = (Arc::clone(&self), is_full.subscribe());
                    tokio::spawn(async move {
                        server.serve_unless_idle(socket, peer, is_full).await;
                        drop(permit);
                    });
                }
                Err(_) => sleep(ACCEPT_BACKOFF).await,
            }
        }
    }

    async fn serve_unless_idle(
        &self,
        socket: TcpStream,
        peer: SocketAddr,
        mut is_full: watch::Receiver<bool>,
    ) {
        let has_request = Arc::new(AtomicBool::new(false));
        let received = Arc::clone(&has_request);
        let routes = self.routes.clone().layer(map_request(move |request: Request| {
            received.store(true, Ordering::Relaxed);
            async { request }
        }));
        let displaced = async {
            sleep(self.bounds.idle_time_when_full).await;
            // The sender lives as long as the server.
            let _ = is_full.wait_for(|is_full| *is_full).await;
            if has_request.load(Ordering::Relaxed) {
                pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = self.serve_in_time(routes, socket, peer) => {}
            () = displaced => {}
        }
    }

    async fn serve_in_time(&self, routes: Router, socket: TcpStream, peer: SocketAddr) {
        let slot = ConnectionSlot::default();
        let routes = routes.layer(Extension(slot.clone()));
        let mut connection = pin!(self.serve_connection(routes, socket, peer));
        if timeout(self.bounds.connection_time_max, &mut connection).await.is_err() {
            let _ = timeout(slot.extra_time(), connection).await;
        }
    }

    async fn serve_connection(&self, routes: Router, socket: TcpStream, peer: SocketAddr) {
        let mut start = [0; START_BYTES];
        let peeked = timeout(self.bounds.header_time_max, socket.peek(&mut start)).await;
        let (Ok(Ok(length)), Ok(local)) = (peeked, socket.local_addr()) else { return };
        let reader = |channel| Reader { address: peer, local_ip: local.ip(), channel };
        match (ForeignProtocol::at_http_port(&start[..length]), &self.tls) {
            (None, None) => self.serve_request(routes, socket, reader(Channel::Plain)).await,
            (None, Some(_)) => self.serve_request(routes, socket, reader(Channel::Probe)).await,
            (Some(ForeignProtocol::Tls), Some(tls)) => {
                match timeout(self.bounds.header_time_max, handshake(tls, socket)).await {
                    Ok(Ok((stream, channel))) => {
                        self.serve_request(routes, stream, reader(channel)).await
                    }
                    Ok(Err(error)) => self.log_failed_handshake(peer, &error),
                    Err(timed_out) => self.log_failed_handshake(peer, &timed_out.into()),
                }
            }
            (Some(protocol), _) => self.log_wrong_protocol(peer, protocol),
        }
    }

    async fn serve_request(
        &self,
        routes: Router,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        reader: Reader,
    ) {
        let routes = routes.layer(Extension(reader));
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(self.bounds.header_time_max)
            .max_buf_size(HEADER_BYTES_MAX)
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), TowerToHyperService::new(routes));
        // Errors here come from the client or the network, so they are ignored.
        let _ = connection.await;
    }

    fn log_failed_handshake(&self, peer: SocketAddr, error: &io::Error) {
        if let Some(suppressed) = self.log_throttle.should_log(peer.ip(), None, Instant::now()) {
            let remedy = error.get_ref().and_then(|cause| tls::remedy(cause.downcast_ref()?));
            let error = error.to_string();
            info!(%peer, error, remedy, suppressed, "a TLS handshake on the admin port failed");
        }
    }

    fn log_wrong_protocol(&self, peer: SocketAddr, protocol: ForeignProtocol) {
        let suppressed = self.log_throttle.should_log(peer.ip(), Some(protocol), Instant::now());
        let Some(suppressed) = suppressed else { return };
        match protocol {
            ForeignProtocol::Kafka => info!(
                %peer, suppressed,
                "a Kafka client connected to the admin port: its bootstrap.servers must name one \
                 of listeners, not admin.listener"
            ),
            ForeignProtocol::Tls => info!(
                %peer, suppressed,
                "a client uses TLS, but the admin pages are plain HTTP: use http://, or start \
                 admin.listener with https://"
            ),
            ForeignProtocol::Http => {} // the expected protocol
        }
    }
}

/// Accepts a TLS connection, and maps its certificate to a principal.
pub async fn handshake(
    tls: &ServerTls,
    socket: TcpStream,
) -> io::Result<(TlsStream<TcpStream>, Channel)> {
    let stream = TlsAcceptor::from(tls.config()).accept(socket).await?;
    let chain = stream.get_ref().1.peer_certificates();
    let principal =
        chain.map(|chain| tls.principal(chain)).transpose().map_err(io::Error::other)?;
    let channel = Channel::Tls(principal, chain.unwrap_or_default().to_vec());
    Ok((stream, channel))
}

fn routes(state: AdminState) -> Router {
    let console = state.console.clone().unwrap_or_default();
    Router::new()
        .route("/", get(index))
        .route("/metrics", get(metrics))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/version", get(version))
        .with_state(Arc::new(state))
        .merge(console)
}

/// Sends a browser to the console, and lists the pages for any other client.
async fn index(State(state): State<Arc<AdminState>>, headers: HeaderMap) -> Response {
    const PAGES: &str = "tidelog\n\
                         /metrics  Prometheus metrics\n\
                         /healthz  liveness\n\
                         /readyz   readiness for reads and writes; names damaged partitions\n\
                         /version  the version\n";
    let is_browser = headers
        .get(header::ACCEPT)
        .is_some_and(|it| it.as_bytes().starts_with(b"text/html,application/xhtml+xml"));
    match (&state.console, is_browser) {
        (None, _) => PAGES.into_response(),
        (Some(_), true) => Redirect::temporary(HOME).into_response(),
        (Some(_), false) => format!("{PAGES}{HOME} the web console\n").into_response(),
    }
}

async fn metrics(
    State(state): State<Arc<AdminState>>,
    Extension(reader): Extension<Reader>,
    headers: HeaderMap,
) -> Result<Response, Denial> {
    state.access.check(&reader, headers.get(header::AUTHORIZATION)).await?;
    (state.refresh)();
    state.stage.refresh();
    Ok(match TextEncoder::new().encode_to_string(&state.registry.gather()) {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    })
}

/// Every reader gets the status code. The reasons name topics, so they need the same right as the
/// metrics.
async fn readyz(
    State(state): State<Arc<AdminState>>,
    Extension(reader): Extension<Reader>,
    headers: HeaderMap,
) -> Response {
    let access = state.access.check(&reader, headers.get(header::AUTHORIZATION)).await;
    // The check takes locks that a stuck thread may hold, and `/healthz` must still respond.
    let check = move || (state.stage.readiness(), state.stage.waits_for_seeds());
    let checked = tokio::task::spawn_blocking(check).await;
    let ((is_ready, details), waits) = checked.expect("the readiness check must not panic");
    let (status, summary) = match is_ready {
        true => (StatusCode::OK, "ready\n"),
        false => (StatusCode::SERVICE_UNAVAILABLE, "not ready; the node's log says why\n"),
    };
    if access.is_err() {
        return (status, summary).into_response();
    }
    (status, [(WAITS_FOR_SEEDS_HEADER, waits.to_string())], details).into_response()
}

async fn version() -> Response {
    let text = concat!("{\"name\":\"tidelog\",\"version\":\"", env!("CARGO_PKG_VERSION"), "\"}\n");
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read as _, Write as _},
        net::TcpStream,
    };

    use prometheus::{IntGaugeVec, Opts};
    use tidelog_security::tls::{CertificateAuthority, TlsSettings};
    use tidelog_types::Secret;

    use super::*;
    use crate::runtime::listener_tls::ListenerTls;

    /// A timeout that never expires during a test.
    const LONG: Duration = Duration::from_secs(60);
    const READ_TIMEOUT: Duration = Duration::from_secs(20);
    const REQUEST: &[u8] = b"GET /metrics HTTP/1.1\r\nhost: a\r\n\r\n";

    /// Starts an admin server whose metrics page has 16 MB, more than the socket buffers hold.
    fn start_server(bounds: HttpLimits) -> SocketAddr {
        start_server_with(bounds, None)
    }

    fn start_server_with(bounds: HttpLimits, tls: Option<Arc<ServerTls>>) -> SocketAddr {
        let registry = Registry::new();
        let large = IntGaugeVec::new(Opts::new("large", "Fills a page."), &["number"])
            .expect("a valid name");
        for number in 0..16_000 {
            large.with_label_values(&[format!("{number:01000}")]).set(number);
        }
        registry.register(Box::new(large)).expect("a new name");
        let listener = StdListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("a bound socket");
        let stage = Arc::new(NodeStatus::new("starting"));
        let settings = tidelog_broker::NodeSettings::default();
        let access = Arc::new(AdminAccess::of(&settings, &[], &ListenerTls::default()));
        let state =
            AdminState { registry, stage, refresh: Box::new(|| {}), access, tls, console: None };
        start_with_limits(bounds, listener, state).expect("a thread");
        address
    }

    fn send(address: SocketAddr, bytes: &[u8]) -> TcpStream {
        let mut client = TcpStream::connect(address).expect("a listener");
        client.set_read_timeout(Some(READ_TIMEOUT)).expect("a socket");
        client.write_all(bytes).expect("an open connection");
        client
    }

    /// Sends a complete request and waits for its response.
    fn assert_served(address: SocketAddr) {
        let mut answer = String::new();
        let mut client = send(address, b"GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n");
        client.read_to_string(&mut answer).expect("a response in time");
        assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("ok\n"), "{answer}");
    }

    #[test]
    fn connections_over_the_limit_wait_until_an_incomplete_request_times_out() {
        let bounds = HttpLimits {
            connections_max: 2,
            header_time_max: Duration::from_millis(300),
            idle_time_when_full: LONG,
            connection_time_max: LONG,
        };
        let address = start_server(bounds);
        let start = Instant::now();
        let halves = [send(address, &REQUEST[..10]), send(address, &REQUEST[..10])];
        assert_served(address);
        let waited = start.elapsed();
        assert!(waited >= Duration::from_millis(200), "there was room for it after {waited:?}");
        for mut half in halves {
            let mut answer = Vec::new();
            assert!(half.read_to_end(&mut answer).is_ok(), "it is closed");
        }
    }

    #[test]
    fn connections_without_a_request_make_room_for_a_probe() {
        let address = start_server(HttpLimits {
            connections_max: 4,
            header_time_max: LONG,
            idle_time_when_full: IDLE_TIME_WHEN_FULL,
            connection_time_max: LONG,
        });
        let mut scrape = send(address, REQUEST);
        let _idle = [0, 0, 0, 10, 10, 10].map(|bytes| send(address, &REQUEST[..bytes]));
        assert_served(address);
        assert!(scrape.read_to_end(&mut Vec::new()).unwrap() > 16_000_000);
    }

    #[test]
    fn a_silent_client_and_an_unfinished_handshake_are_disconnected() {
        let bounds = HttpLimits {
            connections_max: 1,
            header_time_max: Duration::from_millis(200),
            idle_time_when_full: LONG,
            connection_time_max: LONG,
        };
        let issued =
            CertificateAuthority::generate("CA").unwrap().issue("node", &[], LONG).unwrap();
        let settings = TlsSettings {
            keystore_certificate_chain: Secret::new(issued.certificate_pem),
            keystore_key: issued.key_pem,
            ..TlsSettings::default()
        };
        let address =
            start_server_with(bounds, Some(Arc::new(ServerTls::load(&settings).unwrap())));
        for first in [&[][..], &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3]] {
            assert_eq!(send(address, first).read_to_end(&mut Vec::new()).ok(), Some(0));
        }
    }

    #[test]
    fn a_client_of_another_protocol_is_disconnected_at_once() {
        let bounds = HttpLimits {
            connections_max: 1,
            header_time_max: LONG,
            idle_time_when_full: LONG,
            connection_time_max: LONG,
        };
        let address = start_server(bounds);
        let api_versions: &[u8] = &[0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 1, 0xff, 0xff];
        let client_hello: &[u8] = &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
        for first in [api_versions, client_hello] {
            let mut answer = Vec::new();
            // The connection is closed, or reset because the server left the request unread.
            let _ = send(address, first).read_to_end(&mut answer);
            assert_eq!(answer, b"", "{first:?}");
            assert_served(address);
        }
    }

    #[test]
    fn a_client_that_does_not_read_the_response_is_disconnected() {
        let bounds = HttpLimits {
            connections_max: 1,
            header_time_max: LONG,
            idle_time_when_full: LONG,
            connection_time_max: Duration::from_millis(500),
        };
        let address = start_server(bounds);
        let start = Instant::now();
        let mut deaf = send(address, REQUEST);
        assert_served(address);
        let waited = start.elapsed();
        assert!(waited >= Duration::from_millis(300), "the answer was taken in {waited:?}");
        let mut answer = Vec::new();
        let ended = deaf.read_to_end(&mut answer);
        assert!(answer.len() < 16_000_000, "{ended:?}: the whole page was sent");
    }
}
