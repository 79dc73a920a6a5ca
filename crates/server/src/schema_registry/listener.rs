//! The schema registry's HTTP server: connections, logins, and the memory for bodies.
//!
//! It has a thread of its own, which responds to reads of known ids and passes on the rest.

use std::{
    convert::Infallible,
    io,
    net::{SocketAddr, TcpListener as StdListener},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header},
};
use bytes::Bytes;
use futures_util::StreamExt as _;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tidelog_base::{ClientLog, lock};
use tidelog_broker::AdminLogin;
use tidelog_console::is_known_host;
use tidelog_protocol::wrong_protocol_detection::ForeignProtocol;
use tidelog_registry::{ApiError, HttpRequest, Registry};
use tidelog_security::tls::{self, ServerTls};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    runtime::Builder,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{sleep, timeout},
};
use tracing::info;

use super::RegistryUser;
use crate::monitoring::{
    admin_access::{AdminAccess, CHALLENGE, Channel, Denial, Reader},
    metrics_health_http::{ACCEPT_BACKOFF, HEADER_BYTES_MAX, START_BYTES, handshake},
};

const MEDIA_TYPE: &str = "application/vnd.schemaregistry.v1+json";
/// The types of a request's body that Confluent's registry takes.
const ACCEPTED_TYPES: [&str; 4] = [
    MEDIA_TYPE,
    "application/vnd.schemaregistry+json",
    "application/json",
    "application/octet-stream",
];
/// How long a connection may be without a request, and how long at the connection limit.
const IDLE_TIME_MAX: Duration = Duration::from_secs(60);
const IDLE_TIME_WHEN_FULL: Duration = Duration::from_secs(1);
const BODY_TIME_MAX: Duration = Duration::from_secs(10);
/// How long a connection's password or token is not verified again.
const LOGIN_TIME_MAX: Duration = Duration::from_secs(60);
/// A larger body counts towards the memory of all requests, or of all responses.
const SMALL_BODY_BYTES: usize = 64 << 10;
const REQUEST_BYTES_MAX: usize = 32 << 20;
const RESPONSE_BYTES_MAX: usize = 128 << 20;

/// What the registry's listener serves, and to whom.
pub struct RegistryListener {
    /// The node's registry.
    pub registry: Arc<Registry>,
    /// Admits the clients that a client listener on the same address admits.
    pub access: Arc<AdminAccess>,
    /// The TLS configuration, if it serves HTTPS.
    pub tls: Option<Arc<ServerTls>>,
    /// Whether a client listener has users with passwords or tokens.
    pub has_logins: bool,
    /// For plain HTTP on a loopback address, the names with a dot that `Host` may have.
    pub hosts: Option<Vec<String>>,
    /// Further connections wait in the listen backlog.
    pub connections_max: usize,
}

struct Server {
    listener: RegistryListener,
    connections: Arc<Semaphore>,
    request_bytes: Arc<Semaphore>,
    response_bytes: Arc<Semaphore>,
    log_throttle: ClientLog<()>,
}

struct Connection {
    /// `None` during a request.
    idle_since: Mutex<Option<Instant>>,
    login: Mutex<Option<VerifiedLogin>>,
}

struct VerifiedLogin {
    authorization: Option<HeaderValue>,
    user: Arc<RegistryUser>,
    session: Option<AdminLogin>,
    verified_at: Instant,
}

/// A body with its share of the memory.
#[derive(Default)]
struct CountedBody(Vec<u8>, Option<OwnedSemaphorePermit>);

impl RegistryListener {
    /// Starts the thread, which runs until the process exits.
    ///
    /// # Errors
    /// If the thread can't be started or the socket can't be polled.
    pub fn start(self, socket: StdListener) -> io::Result<()> {
        socket.set_nonblocking(true)?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let socket = runtime.block_on(async { TcpListener::from_std(socket) })?;
        let server = Arc::new(Server {
            connections: Arc::new(Semaphore::new(self.connections_max)),
            request_bytes: Arc::new(Semaphore::new(REQUEST_BYTES_MAX)),
            response_bytes: Arc::new(Semaphore::new(RESPONSE_BYTES_MAX)),
            log_throttle: ClientLog::default(),
            listener: self,
        });
        let serving = move || runtime.block_on(server.accept_all(&socket));
        thread::Builder::new().name("registry-http".to_owned()).spawn(serving).map(drop)
    }
}

impl Server {
    async fn accept_all(self: Arc<Server>, socket: &TcpListener) {
        loop {
            let Ok((socket, peer)) = socket.accept().await else {
                sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            let permit = Arc::clone(&self.connections).acquire_owned().await;
            let server = Arc::clone(&self);
            tokio::spawn(async move {
                let idle_since = Mutex::new(Some(Instant::now()));
                let connection = Connection { idle_since, login: Mutex::default() };
                tokio::select! {
                    // Errors here come from the client or the network.
                    _ = server.serve(socket, peer, &connection) => {}
                    () = server.wait_until_idle(&connection) => {}
                }
                drop(permit);
            });
        }
    }

    async fn wait_until_idle(&self, connection: &Connection) {
        loop {
            sleep(IDLE_TIME_WHEN_FULL).await;
            let is_full = self.connections.available_permits() == 0;
            let max = if is_full { IDLE_TIME_WHEN_FULL } else { IDLE_TIME_MAX };
            if lock(&connection.idle_since).is_some_and(|since| since.elapsed() >= max) {
                return;
            }
        }
    }

    async fn serve(
        &self,
        socket: TcpStream,
        peer: SocketAddr,
        connection: &Connection,
    ) -> io::Result<()> {
        socket.set_nodelay(true)?;
        let mut start = [0; START_BYTES];
        let (length, local_ip) = (socket.peek(&mut start).await?, socket.local_addr()?.ip());
        let reader = |channel| Reader { address: peer, local_ip, channel };
        match (ForeignProtocol::at_http_port(&start[..length]), &self.listener.tls) {
            (None, None) => self.serve_http(socket, &reader(Channel::Plain), connection).await,
            (None, Some(_)) => self.serve_http(socket, &reader(Channel::Probe), connection).await,
            (Some(ForeignProtocol::Tls), Some(tls)) => match handshake(tls, socket).await {
                Ok((stream, channel)) => {
                    self.serve_http(stream, &reader(channel), connection).await
                }
                Err(error) => {
                    let remedy =
                        error.get_ref().and_then(|cause| tls::remedy(cause.downcast_ref()?));
                    self.log_failure(peer, &error.to_string(), remedy);
                }
            },
            (Some(ForeignProtocol::Tls), None) => {
                let remedy = "use http://, or start registry.listener with https://";
                self.log_failure(peer, "it uses TLS", Some(remedy));
            }
            (Some(_), _) => {
                let remedy = "bootstrap.servers must name one of listeners";
                self.log_failure(peer, "it is a Kafka client", Some(remedy));
            }
        }
        Ok(())
    }

    fn log_failure(&self, peer: SocketAddr, error: &str, remedy: Option<&str>) {
        if let Some(suppressed) = self.log_throttle.should_log(peer.ip(), (), Instant::now()) {
            info!(%peer, error, remedy, suppressed, "a schema registry client can't connect");
        }
    }

    async fn serve_http(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        reader: &Reader,
        connection: &Connection,
    ) {
        let service = service_fn(|request| async {
            *lock(&connection.idle_since) = None;
            let response = response_of(self.execute(request, reader, connection).await);
            self.listener.registry.count(response.status().as_str());
            *lock(&connection.idle_since) = Some(Instant::now());
            Ok::<_, Infallible>(response)
        });
        let mut builder = http1::Builder::new();
        builder.max_buf_size(HEADER_BYTES_MAX).half_close(true);
        let _ = builder.serve_connection(TokioIo::new(stream), service).await;
    }

    async fn execute(
        &self,
        request: Request<Incoming>,
        reader: &Reader,
        connection: &Connection,
    ) -> Result<Bytes, ApiError> {
        let (head, body) = request.into_parts();
        let mut chunks = Body::new(body).into_data_stream();
        let read = async {
            let user = self.identify(&head.headers, reader, connection).await.map_err(refusal)?;
            check_host(self.listener.hosts.as_deref(), &head.headers)?;
            check_headers(&head.method, &head.headers)?;
            let incomplete = || error(400, "the request's body is incomplete");
            let mut body = CountedBody::default();
            let read_all = async {
                while let Some(chunk) = chunks.next().await {
                    body.extend(&chunk.map_err(|_| incomplete())?, &self.request_bytes)?;
                    if body.0.len() > HttpRequest::BODY_BYTES_MAX {
                        return Err(ApiError::too_large());
                    }
                }
                Ok(())
            };
            timeout(BODY_TIME_MAX, read_all).await.map_err(|_| incomplete())??;
            Ok((user, Bytes::from_owner(body)))
        };
        let read: Result<_, ApiError> = read.await;
        if read.is_err() {
            // A client that is still sending would see a reset in place of the error.
            let discard = async { while let Some(Ok(_)) = chunks.next().await {} };
            let _ = timeout(IDLE_TIME_WHEN_FULL, discard).await;
        }
        let (user, body) = read?;
        let target = head.uri.path_and_query().map_or("/", |it| it.as_str()).to_owned();
        let is_old_java = is_old_java(&head.headers);
        let request = HttpRequest { method: head.method.to_string(), target, body, is_old_java };
        let text = self.listener.registry.respond(request, user).await?;
        let mut response = CountedBody::default();
        response.extend(text.as_bytes(), &self.response_bytes)?;
        Ok(Bytes::from_owner(response))
    }

    async fn identify(
        &self,
        headers: &HeaderMap,
        reader: &Reader,
        connection: &Connection,
    ) -> Result<Arc<RegistryUser>, Denial> {
        let RegistryListener { registry, access, has_logins, .. } = &self.listener;
        // On a node without users, the header is meant for a proxy or an earlier registry.
        let authorization = headers.get(header::AUTHORIZATION).filter(|_| *has_logins);
        if let Some(login) = &*lock(&connection.login)
            && login.authorization.as_ref() == authorization
            && login.verified_at.elapsed() < LOGIN_TIME_MAX
            && !login.session.as_ref().is_some_and(|it| login.user.broker.has_login_ended(it))
        {
            return Ok(Arc::clone(&login.user));
        }
        let (broker, identity, session) = access.identify(reader, authorization).await?;
        let (registry, address) = (Arc::clone(registry), reader.address.ip().to_canonical());
        let user = Arc::new(RegistryUser { registry, broker, identity, address });
        *lock(&connection.login) = Some(VerifiedLogin {
            authorization: authorization.cloned(),
            user: Arc::clone(&user),
            session,
            verified_at: Instant::now(),
        });
        Ok(user)
    }
}

impl CountedBody {
    fn extend(&mut self, bytes: &[u8], memory: &Arc<Semaphore>) -> Result<(), ApiError> {
        if self.0.len() + bytes.len() > SMALL_BODY_BYTES {
            let count = bytes.len().try_into().unwrap_or(u32::MAX);
            let busy = |_| error(503, "too many large requests are in progress; try again");
            let permit = Arc::clone(memory).try_acquire_many_owned(count).map_err(busy)?;
            match &mut self.1 {
                Some(held) => held.merge(permit),
                None => self.1 = Some(permit),
            }
        }
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

impl AsRef<[u8]> for CountedBody {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Rejects what may be a web site's name that now resolves to this machine.
fn check_host(hosts: Option<&[String]>, headers: &HeaderMap) -> Result<(), ApiError> {
    let host = headers.get(header::HOST).and_then(|it| it.to_str().ok()).unwrap_or_default();
    if hosts.is_none_or(|hosts| !host.contains('.') || is_known_host(hosts, host)) {
        return Ok(());
    }
    let why = format!("the registry doesn't know the host name {host}; add it to console.hosts");
    Err(error(40301, &why))
}

fn check_headers(method: &Method, headers: &HeaderMap) -> Result<(), ApiError> {
    // Otherwise any web page could change a registry that its visitor can reach.
    if headers.contains_key(header::ORIGIN) && !method.is_safe() {
        return Err(error(
            40301,
            "the registry takes no change from a web page (the header Origin)",
        ));
    }
    let Some(value) = headers.get(header::CONTENT_TYPE) else { return Ok(()) };
    let media_type = value.to_str().unwrap_or_default().split(';').next().unwrap_or_default();
    let is_accepted = ACCEPTED_TYPES.iter().any(|it| it.eq_ignore_ascii_case(media_type.trim()));
    if is_accepted || ![Method::POST, Method::PUT].contains(method) {
        return Ok(());
    }
    Err(error(415, "send the body with the header Content-Type: application/json"))
}

/// An old Java client names no version, but a current one says that it ignores unknown members.
fn is_old_java(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT).and_then(|it| it.to_str().ok()).unwrap_or_default();
    agent.split(' ').any(|product| product.starts_with("Java/"))
        && !headers.contains_key("confluent-accept-unknown-properties")
}

fn refusal(denial: Denial) -> ApiError {
    match denial {
        Denial::NeedsLogin { is_private: true } => {
            error(401, "log in with a Kafka user's name and password, a token or a certificate")
        }
        Denial::LoginFailed(reason) => error(401, &reason),
        Denial::NeedsLogin { is_private: false } | Denial::NeedsTls => {
            error(403, "use https://, which needs registry.listener=https://HOST:PORT")
        }
        Denial::NeedsCertificate | Denial::LacksRight(_) => error(
            403,
            "present a client certificate that the client listeners accept. The node requests \
                 it with listener.name.registry.ssl.client.auth=requested",
        ),
        Denial::Unavailable(reason) => error(503, reason),
    }
}

fn error(code: u16, message: &str) -> ApiError {
    ApiError { code, message: message.to_owned() }
}

fn response_of(result: Result<Bytes, ApiError>) -> Response<Body> {
    let (status, body) =
        result.map_or_else(|it| (it.status(), it.to_json().into()), |body| (200, body));
    let mut response = Response::builder().status(status).header(header::CONTENT_TYPE, MEDIA_TYPE);
    if status == StatusCode::UNAUTHORIZED {
        response = response.header(header::WWW_AUTHENTICATE, CHALLENGE);
    }
    response.body(body.into()).expect("the status and the headers must be valid")
}
