//! The read-only HTTP server for metrics and health checks, on loopback by default.
//!
//! It runs on its own thread, so that its system calls don't delay Kafka clients and it still
//! responds when the broker doesn't. Connections are limited in number and duration, so an
//! incomplete request can't block later ones.

use std::{
    io,
    net::{SocketAddr, TcpListener as StdListener},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use axum::{
    Router,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use hyper::server::conn::http1;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use prometheus::{Registry, TextEncoder};
use tidelog_net::ClientLog;
use tidelog_protocol::wrong_protocol_detection::ForeignProtocol;
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Builder,
    sync::Semaphore,
    time::{sleep, timeout},
};
use tracing::info;

use crate::monitoring::readiness::NodeStatus;

/// The timeout for reading a request's header.
const HEADER_TIME_MAX: Duration = Duration::from_secs(5);
/// The maximum lifetime of a connection.
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(15);
/// The number of leading bytes that identify a client of another protocol.
const START_BYTES: usize = 8;
/// The backoff after a failed accept, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Limits on HTTP connections.
#[derive(Debug, Clone, Copy)]
struct HttpLimits {
    /// The maximum number of concurrent connections. Further ones wait in the listen backlog.
    connections_max: usize,
    /// The timeout for reading a request's header.
    header_time_max: Duration,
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
}

/// Starts the admin server's thread, which runs until the process exits.
///
/// # Errors
/// If the thread cannot be spawned or the socket cannot be polled.
pub fn start(listener: StdListener, connections_max: usize, state: AdminState) -> io::Result<()> {
    let bounds = HttpLimits {
        connections_max,
        header_time_max: HEADER_TIME_MAX,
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
    let serving = move || runtime.block_on(serve(bounds, &listener, &routes(state)));
    thread::Builder::new().name("admin".to_owned()).spawn(serving).map(drop)
}

async fn serve(bounds: HttpLimits, listener: &TcpListener, routes: &Router) {
    let permits = Arc::new(Semaphore::new(bounds.connections_max));
    let log_throttle = Arc::new(ClientLog::default());
    loop {
        let permit = Arc::clone(&permits).acquire_owned().await;
        match listener.accept().await {
            Ok((socket, peer)) => {
                let (routes, log_throttle) = (routes.clone(), Arc::clone(&log_throttle));
                tokio::spawn(async move {
                    match detect_wrong_protocol(bounds, &socket).await {
                        Some(stranger) => {
                            log_wrong_protocol(&log_throttle, peer, stranger, Instant::now())
                        }
                        None => serve_connection(bounds, socket, routes).await,
                    }
                    drop(permit);
                });
            }
            Err(_) => sleep(ACCEPT_BACKOFF).await,
        }
    }
}

/// Peeks at a client's first bytes to detect a protocol other than HTTP.
async fn detect_wrong_protocol(bounds: HttpLimits, socket: &TcpStream) -> Option<ForeignProtocol> {
    let mut start = [0; START_BYTES];
    let peeked = timeout(bounds.header_time_max, socket.peek(&mut start)).await;
    ForeignProtocol::at_http_port(&start[..peeked.ok()?.ok()?])
}

/// Logs that a client used the wrong protocol, throttled per client.
fn log_wrong_protocol(
    throttle: &ClientLog<ForeignProtocol>,
    peer: SocketAddr,
    stranger: ForeignProtocol,
    now: Instant,
) {
    let Some(suppressed) = throttle.should_log(peer.ip(), stranger, now) else { return };
    match stranger {
        ForeignProtocol::Kafka => info!(
            %peer, suppressed,
            "a client of Kafka came to the admin port: its bootstrap.servers must name one of \
             listeners, not admin.listener"
        ),
        ForeignProtocol::Tls => info!(
            %peer, suppressed,
            "a client encrypts with TLS, and the admin pages are plain HTTP: ask for http://"
        ),
        ForeignProtocol::Http => {} // the expected protocol
    }
}

async fn serve_connection(bounds: HttpLimits, socket: TcpStream, routes: Router) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(bounds.header_time_max)
        .keep_alive(false)
        .serve_connection(TokioIo::new(socket), TowerToHyperService::new(routes));
    // Errors here come from the client or the network, so they are ignored.
    let _ = timeout(bounds.connection_time_max, connection).await;
}

fn routes(state: AdminState) -> Router {
    Router::new()
        .route("/", get(index))
        .route("/metrics", get(metrics))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/version", get(version))
        .with_state(Arc::new(state))
}

async fn index() -> &'static str {
    "tidelog\n/metrics  Prometheus text\n/healthz  the process lives\n\
     /readyz   clients are served, writes too; names damaged partitions\n\
     /version  what this is\n"
}

async fn metrics(State(state): State<Arc<AdminState>>) -> Response {
    (state.refresh)();
    state.stage.refresh();
    match TextEncoder::new().encode_to_string(&state.registry.gather()) {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn readyz(State(state): State<Arc<AdminState>>) -> (StatusCode, String) {
    let (is_ready, text) = state.stage.readiness();
    (if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, text)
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

    use super::*;

    /// A timeout that never expires during a test.
    const LONG: Duration = Duration::from_secs(60);
    const READ_TIMEOUT: Duration = Duration::from_secs(20);
    const REQUEST: &[u8] = b"GET /metrics HTTP/1.1\r\nhost: a\r\n\r\n";

    /// Starts an admin server whose metrics page has 16 MB, more than the socket buffers hold.
    fn start_server(bounds: HttpLimits) -> SocketAddr {
        let registry = Registry::new();
        let large = IntGaugeVec::new(Opts::new("large", "Fills a page."), &["number"])
            .expect("a lawful name");
        for number in 0..16_000 {
            large.with_label_values(&[format!("{number:01000}")]).set(number);
        }
        registry.register(Box::new(large)).expect("a new name");
        let listener = StdListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("a bound socket");
        let stage = Arc::new(NodeStatus::new("starting"));
        let state = AdminState { registry, stage, refresh: Box::new(|| {}) };
        start_with_limits(bounds, listener, state).expect("a thread");
        address
    }

    fn send(address: SocketAddr, bytes: &[u8]) -> TcpStream {
        let mut client = TcpStream::connect(address).expect("a listener");
        client.set_read_timeout(Some(READ_TIMEOUT)).expect("a socket");
        client.write_all(bytes).expect("an open connection");
        client
    }

    /// Sends a complete request and returns how long the response took.
    fn served_after(address: SocketAddr) -> Duration {
        let start = Instant::now();
        let mut answer = String::new();
        let mut client = send(address, b"GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n");
        client.read_to_string(&mut answer).expect("an answer in time");
        assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("ok\n"), "{answer}");
        start.elapsed()
    }

    #[test]
    fn connections_over_the_limit_wait_until_an_incomplete_request_times_out() {
        let bounds = HttpLimits {
            connections_max: 2,
            header_time_max: Duration::from_millis(300),
            connection_time_max: LONG,
        };
        let address = start_server(bounds);
        let halves = [send(address, &REQUEST[..10]), send(address, &REQUEST[..10])];
        let waited = served_after(address);
        assert!(waited >= Duration::from_millis(200), "there was room for it after {waited:?}");
        for mut half in halves {
            let mut answer = Vec::new();
            assert!(half.read_to_end(&mut answer).is_ok(), "it is closed");
        }
    }

    #[test]
    fn a_client_of_another_protocol_is_disconnected_at_once() {
        let bounds =
            HttpLimits { connections_max: 1, header_time_max: LONG, connection_time_max: LONG };
        let address = start_server(bounds);
        let api_versions: &[u8] = &[0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 1, 0xff, 0xff];
        let client_hello: &[u8] = &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
        for first in [api_versions, client_hello] {
            let mut answer = Vec::new();
            // The connection is closed, or reset because the server left the request unread.
            let _ = send(address, first).read_to_end(&mut answer);
            assert_eq!(answer, b"", "{first:?}");
            served_after(address);
        }
    }

    #[test]
    fn a_client_that_does_not_read_the_response_is_disconnected() {
        let bounds = HttpLimits {
            connections_max: 1,
            header_time_max: LONG,
            connection_time_max: Duration::from_millis(500),
        };
        let address = start_server(bounds);
        let mut deaf = send(address, REQUEST);
        let waited = served_after(address);
        assert!(waited >= Duration::from_millis(300), "the answer was taken in {waited:?}");
        let mut answer = Vec::new();
        let ended = deaf.read_to_end(&mut answer);
        assert!(answer.len() < 16_000_000, "{ended:?}: the whole page was sent");
    }
}
