//! Metrics and health over HTTP, for those who watch: read only, loopback unless told otherwise.
//!
//! On a thread of its own, so that neither the pages nor what they ask the system hold up clients,
//! and so that they answer when clients are not. Connections and their time are bounded: whoever
//! sends half a request gives way to the next.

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
use tidelog_protocol::stranger::Stranger;
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Builder,
    sync::Semaphore,
    time::{sleep, timeout},
};
use tracing::info;

use crate::monitoring::stage::Stage;

/// How long a request's header may take.
const HEADER_TIME_MAX: Duration = Duration::from_secs(5);
/// How long a connection may take.
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(15);
/// Bytes by which another protocol is known.
const START_BYTES: usize = 8;
/// How long the accept loop rests after a failure, such as having no descriptor left.
const ACCEPT_REST: Duration = Duration::from_millis(100);

/// What clients are allowed.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    /// Connections at a time; more wait in the backlog.
    connections_max: usize,
    /// How long a request's header may take.
    header_time_max: Duration,
    /// How long a connection may take, which is for one request.
    connection_time_max: Duration,
}

/// What the pages show.
pub struct AdminState {
    /// Every metric of the process.
    pub registry: Registry,
    /// What the node is doing.
    pub stage: Arc<Stage>,
    /// Brings gauges up to date that nobody else sets.
    pub refresh: Box<dyn Fn() + Send + Sync>,
}

/// Serves for as long as the process lives, so many connections at a time.
///
/// # Errors
/// When the system gives no thread, or does not poll the socket.
pub fn start(listener: StdListener, connections_max: usize, state: AdminState) -> io::Result<()> {
    let bounds = Bounds {
        connections_max,
        header_time_max: HEADER_TIME_MAX,
        connection_time_max: CONNECTION_TIME_MAX,
    };
    start_within(bounds, listener, state)
}

fn start_within(bounds: Bounds, listener: StdListener, state: AdminState) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let runtime = Builder::new_current_thread().enable_io().enable_time().build()?;
    let listener = {
        let _entered = runtime.enter();
        TcpListener::from_std(listener)?
    };
    let serving = move || runtime.block_on(serve(bounds, &listener, &routes(state)));
    thread::Builder::new().name("admin".to_owned()).spawn(serving).map(drop)
}

async fn serve(bounds: Bounds, listener: &TcpListener, routes: &Router) {
    let room = Arc::new(Semaphore::new(bounds.connections_max));
    let strangers = Arc::new(ClientLog::default());
    loop {
        let place = Arc::clone(&room).acquire_owned().await;
        match listener.accept().await {
            Ok((socket, peer)) => {
                let (routes, strangers) = (routes.clone(), Arc::clone(&strangers));
                tokio::spawn(async move {
                    match stranger(bounds, &socket).await {
                        Some(stranger) => tell(&strangers, peer, stranger, Instant::now()),
                        None => answer(bounds, socket, routes).await,
                    }
                    drop(place);
                });
            }
            Err(_) => sleep(ACCEPT_REST).await,
        }
    }
}

/// Looks at what a client sends first, and leaves it to be read.
async fn stranger(bounds: Bounds, socket: &TcpStream) -> Option<Stranger> {
    let mut start = [0; START_BYTES];
    let peeked = timeout(bounds.header_time_max, socket.peek(&mut start)).await;
    Stranger::at_http_port(&start[..peeked.ok()?.ok()?])
}

/// Says what is wrong, once for each client.
fn tell(told: &ClientLog<Stranger>, peer: SocketAddr, stranger: Stranger, now: Instant) {
    let Some(suppressed) = told.may_tell(peer.ip(), stranger, now) else { return };
    match stranger {
        Stranger::Kafka => info!(
            %peer, suppressed,
            "a client of Kafka came to the admin port: its bootstrap.servers must name one of \
             listeners, not admin.listener"
        ),
        Stranger::Tls => info!(
            %peer, suppressed,
            "a client encrypts with TLS, and the admin pages are plain HTTP: ask for http://"
        ),
        Stranger::Http => {} // whom the port is for
    }
}

async fn answer(bounds: Bounds, socket: TcpStream, routes: Router) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(bounds.header_time_max)
        .keep_alive(false)
        .serve_connection(TokioIo::new(socket), TowerToHyperService::new(routes));
    // What went wrong is between the client and the network.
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

    /// Far above any bound that a test sets, far below anybody's patience.
    const LONG: Duration = Duration::from_secs(60);
    const PATIENCE: Duration = Duration::from_secs(20);
    const REQUEST: &[u8] = b"GET /metrics HTTP/1.1\r\nhost: a\r\n\r\n";

    /// Pages of 16 MB, more than the kernel's buffers take, within these bounds.
    fn pages(bounds: Bounds) -> SocketAddr {
        let registry = Registry::new();
        let large = IntGaugeVec::new(Opts::new("large", "Fills a page."), &["number"])
            .expect("a lawful name");
        for number in 0..16_000 {
            large.with_label_values(&[format!("{number:01000}")]).set(number);
        }
        registry.register(Box::new(large)).expect("a new name");
        let listener = StdListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("a bound socket");
        let stage = Arc::new(Stage::new("starting"));
        let state = AdminState { registry, stage, refresh: Box::new(|| {}) };
        start_within(bounds, listener, state).expect("a thread");
        address
    }

    fn send(address: SocketAddr, bytes: &[u8]) -> TcpStream {
        let mut client = TcpStream::connect(address).expect("a listener");
        client.set_read_timeout(Some(PATIENCE)).expect("a socket");
        client.write_all(bytes).expect("an open connection");
        client
    }

    /// How long the answer to a whole request took.
    fn served_after(address: SocketAddr) -> Duration {
        let start = Instant::now();
        let mut answer = String::new();
        let mut client = send(address, b"GET /healthz HTTP/1.1\r\nhost: a\r\n\r\n");
        client.read_to_string(&mut answer).expect("an answer in time");
        assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("ok\n"), "{answer}");
        start.elapsed()
    }

    #[test]
    fn more_connections_than_allowed_wait_until_half_a_request_is_given_up() {
        let bounds = Bounds {
            connections_max: 2,
            header_time_max: Duration::from_millis(300),
            connection_time_max: LONG,
        };
        let address = pages(bounds);
        let halves = [send(address, &REQUEST[..10]), send(address, &REQUEST[..10])];
        let waited = served_after(address);
        assert!(waited >= Duration::from_millis(200), "there was room for it after {waited:?}");
        for mut half in halves {
            let mut answer = Vec::new();
            assert!(half.read_to_end(&mut answer).is_ok(), "it is closed");
        }
    }

    #[test]
    fn a_client_of_another_protocol_is_sent_away_at_once() {
        let bounds =
            Bounds { connections_max: 1, header_time_max: LONG, connection_time_max: LONG };
        let address = pages(bounds);
        let api_versions: &[u8] = &[0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 1, 0xff, 0xff];
        let client_hello: &[u8] = &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
        for first in [api_versions, client_hello] {
            let mut answer = Vec::new();
            // Closed, or reset because nobody reads what it sent.
            let _ = send(address, first).read_to_end(&mut answer);
            assert_eq!(answer, b"", "{first:?}");
            served_after(address);
        }
    }

    #[test]
    fn who_does_not_take_the_answer_gives_way() {
        let bounds = Bounds {
            connections_max: 1,
            header_time_max: LONG,
            connection_time_max: Duration::from_millis(500),
        };
        let address = pages(bounds);
        let mut deaf = send(address, REQUEST);
        let waited = served_after(address);
        assert!(waited >= Duration::from_millis(300), "the answer was taken in {waited:?}");
        let mut answer = Vec::new();
        let ended = deaf.read_to_end(&mut answer);
        assert!(answer.len() < 16_000_000, "{ended:?}: the whole page was sent");
    }
}
