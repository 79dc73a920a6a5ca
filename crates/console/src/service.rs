//! Admits HTTP requests to the console, and passes them to the console's thread.

use std::{
    io,
    sync::{Arc, OnceLock},
    thread,
    time::Duration,
};

use axum::{
    body::to_bytes,
    extract::Request,
    http::{Method, StatusCode},
    response::Response,
};
use percent_encoding::percent_decode;
use tidelog_admin::{advice, advice::suggest};
use tidelog_client::Relay;
use tidelog_records::{LocalRegistry, RegistrySettings, SchemaCodec};
use tokio::{
    runtime::Builder,
    sync::{OnceCell, Semaphore, mpsc, oneshot},
    task::{LocalSet, spawn_local},
};

use crate::{
    assets, browser_checks,
    form::Submissions,
    page::PageError,
    records::scan::TAIL_TIME_MAX,
    routes,
    user_slots::{Slot, UserSlots},
    visit::{Fields, Visit, WorkLimits},
};

/// The size limit of a form. It may hold a record of 1 MiB, which URL encoding can triple.
const FORM_BYTES_MAX: usize = 4 << 20;
/// The maximum number of pages that are built at once. Each may hold the metadata of all topics.
const PAGES_MAX: usize = 4;
/// The maximum number of tails and searches.
const SCANS_MAX: usize = 8;

/// The settings of one node's console.
#[derive(Debug, Clone)]
pub struct ConsoleConfig {
    /// Whether users may change anything.
    pub allows_writes: bool,
    /// Whether users who have not logged in may read records.
    pub shows_records_anonymously: bool,
    /// The accepted names in `Host`, apart from IP addresses and `localhost`.
    pub hosts: Vec<String>,
    /// How many connections of the admin port the console may occupy.
    pub connections_max: usize,
    /// The registry with which records are decoded, in place of the node's own. No request can name
    /// another.
    pub schema_registry: Option<RegistrySettings>,
    /// The memory of the child process that decodes records.
    pub decoder_bytes_max: u64,
}

/// The user of one HTTP request.
#[derive(Debug, Clone)]
pub struct User {
    /// The principal, or `None` for a user who has not logged in.
    pub name: Option<String>,
    /// Whether the node has users, and this connection may carry a password.
    pub can_log_in: bool,
    /// This node's advertised address.
    pub server: String,
    /// Whether a client needs TLS or a login at that address.
    pub needs_client_file: bool,
    /// Sends Kafka requests as this user.
    pub relay: Arc<dyn UserSession>,
    /// Uses the node's schema registry as this user, if it is on.
    pub registry: Option<Arc<dyn LocalRegistry>>,
}

/// The relay of one user, whose login may end during a long request.
pub trait UserSession: Relay {
    /// Returns whether the user's token has expired, or the user was deleted.
    fn has_ended(&self) -> bool;

    /// Returns whether the user may create a topic of some name. No Kafka request reveals that.
    fn may_create_topics(&self) -> bool;
}

/// The reason why a request has no [`User`].
#[derive(Debug)]
pub struct LoginFailure {
    /// The response's status. With 401, the browser asks for a password.
    pub status: StatusCode,
    /// What has failed.
    pub message: String,
    /// What the user should do.
    pub tip: &'static str,
}

/// Counts a connection against the console's limit, from its request until the last clone is
/// dropped.
#[derive(Debug, Clone, Default)]
pub struct ConnectionSlot(Arc<OnceLock<Arc<Slot>>>);

impl ConnectionSlot {
    /// Returns how much longer than others this connection may stay open.
    #[must_use]
    pub fn extra_time(&self) -> Duration {
        self.0.get().map_or(Duration::ZERO, |_| TAIL_TIME_MAX)
    }
}

/// A request for the console's thread.
type PageJob = (Visit, oneshot::Sender<Response>);

/// One node's console.
pub struct Console {
    config: ConsoleConfig,
    connections: UserSlots,
    limits: Arc<WorkLimits>,
    schemas: Arc<SchemaCodec>,
    /// The queue of the thread, which starts with the first page.
    jobs: OnceCell<mpsc::Sender<PageJob>>,
}

impl Console {
    /// Creates a console. It costs nothing until it is used.
    #[must_use]
    pub fn new(config: ConsoleConfig) -> Console {
        let scans = UserSlots::new((config.connections_max / 2).clamp(1, SCANS_MAX));
        let pages = Semaphore::new(PAGES_MAX);
        let limits = Arc::new(WorkLimits { pages, scans, submissions: Submissions::new() });
        let connections = UserSlots::new(config.connections_max);
        let registry = config.schema_registry.clone().unwrap_or_default();
        let schemas = Arc::new(SchemaCodec::new(registry, config.decoder_bytes_max));
        Console { config, connections, limits, schemas, jobs: OnceCell::new() }
    }

    /// Responds to a request below [`crate::HOME`]. `login` runs only if the request needs a user.
    pub async fn respond(
        &self,
        request: Request,
        slot: &ConnectionSlot,
        login: impl Future<Output = Result<User, LoginFailure>>,
    ) -> Response {
        let format = Fields::of_query(request.uri()).format();
        let mut response = match assets::response(request.uri().path()) {
            Some(asset) => asset,
            None => match self.serve(request, slot, login).await {
                Ok(response) => response,
                Err(error) => error.reject(format),
            },
        };
        browser_checks::protect(response.headers_mut());
        response
    }

    async fn serve(
        &self,
        request: Request,
        slot: &ConnectionSlot,
        login: impl Future<Output = Result<User, LoginFailure>>,
    ) -> Result<Response, PageError> {
        let (head, body) = request.into_parts();
        browser_checks::check(&self.config.hosts, &head.method, &head.headers)?;
        let user = login.await.map_err(|it| PageError::new(it.status, it.message, it.tip))?;
        // Before the body, so that unfinished forms can't take the connections of probes.
        let busy = || PageError::busy("too many pages are loading from this node at once");
        let permit = self.connections.take(&user).ok_or_else(busy)?;
        let body = to_bytes(body, FORM_BYTES_MAX).await.map_err(|_| {
            let message = format!("the form is incomplete or over {} MiB", FORM_BYTES_MAX >> 20);
            let tip = "go back to the form and shorten its text, or use the `tidelog` command";
            PageError::new(StatusCode::PAYLOAD_TOO_LARGE, message, tip)
        })?;
        let form = match head.method {
            Method::GET | Method::HEAD => None,
            Method::POST if percent_decode(&body).decode_utf8().is_err() => {
                let tip = advice![
                    suggest("produce --help").without_flags(),
                    " shows how to write any bytes"
                ];
                return Err(PageError::new(StatusCode::BAD_REQUEST, "form: expected UTF-8", tip));
            }
            Method::POST => Some(Fields::parse(&body)),
            _ => return Err(PageError::wrong_method()),
        };
        slot.0.get_or_init(|| permit);
        let schemas = match self.config.schema_registry {
            Some(_) => Some(Arc::clone(&self.schemas)),
            None => user.registry.clone().map(|own| Arc::new(self.schemas.with_local(own))),
        };
        let has_decoder = schemas.is_some();
        let visit = Visit {
            path: head.uri.path().to_owned(),
            query: Fields::of_query(&head.uri),
            form,
            may_write: self.config.allows_writes,
            may_read_records: user.name.is_some() || self.config.shows_records_anonymously,
            user,
            limits: Arc::clone(&self.limits),
            schemas,
        };
        let jobs = self.jobs.get_or_try_init(|| async { start_thread(has_decoder) }).await;
        let jobs =
            jobs.map_err(|error| PageError::busy(format!("cannot start a thread: {error}")))?;
        let (reply, response) = oneshot::channel();
        // A job that can't be queued is dropped, and so is its reply.
        let _ = jobs.send((visit, reply)).await;
        response.await.map_err(|_| {
            let tip = "the node's log has the details";
            PageError::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "the console could not render this page",
                tip,
            )
        })
    }
}

/// Only the socket to the decoder needs I/O, which takes further file descriptors.
fn start_thread(has_decoder: bool) -> io::Result<mpsc::Sender<PageJob>> {
    let (jobs, mut queue) = mpsc::channel(PAGES_MAX);
    let mut builder = Builder::new_current_thread();
    let runtime = if has_decoder { builder.enable_all() } else { builder.enable_time() }.build()?;
    let run = move || {
        LocalSet::new().block_on(&runtime, async {
            while let Some(job) = queue.recv().await {
                spawn_local(run_job(job));
            }
        });
    };
    thread::Builder::new().name("console".to_owned()).spawn(run).map(|_| jobs)
}

async fn run_job((visit, mut reply): PageJob) {
    tokio::select! {
        response = routes::respond(&visit) => drop(reply.send(response)),
        // A change may take several requests, so it goes on even if the browser has left.
        () = reply.closed(), if visit.form.is_none() => {}
    }
}
