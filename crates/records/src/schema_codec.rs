//! Starts the child process that decodes and encodes by schemas, and replaces it when it fails.

use std::{
    fmt, io, mem,
    num::NonZeroUsize,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use lru::LruCache;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::{Mutex, MutexGuard, OnceCell},
    time::timeout,
};

use crate::{
    ChildProcess, RegistrySettings, SchemaChoice,
    child::{ARGUMENT, setup_message},
    job::{Action, FIELD_BYTES_MAX, Job, REGISTRY_REQUEST_TAG, Reply, reply_of, write_request},
    schema_id::{RecordPart, SchemaId},
};

/// How long the child may take for one job, with the fetch of its schema.
const FIELD_TIME_MAX: Duration = Duration::from_secs(10);
/// How long one conversation may wait for the child. Other users wait meanwhile.
const CONVERSATION_TIME_MAX: Duration = Duration::from_secs(25);
/// The size of one request, unless it has a single job.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// How long, and for how many schemas, it is remembered that they have ended a child.
const FATAL_SCHEMA_TIME: Duration = Duration::from_mins(5);
const FATAL_SCHEMAS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");
/// How long the child keeps what a [`LocalRegistry`] has let a user read.
const SESSION_TIME_MAX: Duration = Duration::from_secs(10);

/// The status and the body of a registry's response.
pub type RegistryResponse<'a> = Pin<Box<dyn Future<Output = (u16, String)> + Send + 'a>>;

/// The registry of this process, as one user sees it.
pub trait LocalRegistry: fmt::Debug + Send + Sync {
    /// Returns a text that is equal only for users with the same rights.
    fn user(&self) -> String;
    /// Responds to a GET request for a path with its query.
    fn get<'a>(&'a self, path: &'a str) -> RegistryResponse<'a>;
    /// Responds to a POST request. The child can't send one.
    fn post<'a>(&'a self, path: &'a str, json: String) -> RegistryResponse<'a>;
}

/// Decodes and encodes by the schemas of one registry. Its child starts with the first job, and
/// needs a runtime with I/O and timers.
#[derive(Debug)]
pub struct SchemaCodec {
    registry: RegistrySettings,
    memory_bytes_max: u64,
    local: Option<Arc<dyn LocalRegistry>>,
    shared: Arc<Mutex<SharedState>>,
    /// Is set by [`SchemaCodec::optional`].
    plain_parts: Option<OnceCell<PlainParts>>,
}

/// The parts of a topic's records for which the registry has no subject.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PlainParts {
    pub key: bool,
    pub value: bool,
}

#[derive(Debug)]
struct SharedState {
    /// The child, while it owes no response.
    idle: Option<DecoderProcess>,
    /// The number under which the child caches schemas.
    session: u32,
    cached_for: Option<SessionUser>,
    /// The schemas whose loading has ended a child, by subject and id.
    fatal: LruCache<(Arc<str>, Option<SchemaId>), FatalLoad>,
}

/// The user of a local registry for whom the child caches schemas.
#[derive(Debug)]
struct SessionUser {
    user: String,
    since: Instant,
}

#[derive(Debug)]
struct FatalLoad {
    failed_at: Instant,
    reason: String,
}

/// A running child. Dropping it ends it.
#[derive(Debug)]
struct DecoderProcess {
    child: ChildProcess,
    /// The number of jobs that it has not responded to.
    owed: usize,
    /// What precedes the first request.
    setup: Vec<u8>,
}

/// The exclusive use of the child for a queue of jobs.
pub(crate) struct Conversation<'a> {
    codec: &'a SchemaCodec,
    shared: MutexGuard<'a, SharedState>,
    /// The child, while it owes responses. If the caller gives up, it ends with the conversation.
    busy: Option<DecoderProcess>,
    queue: &'a [&'a Job],
    /// Whether a child has failed. The jobs then go one at a time, to find the cause.
    has_failed: bool,
    waited: Duration,
}

/// Why a child has sent no reply.
enum ChildError {
    NotStarted(String),
    Ended(String),
}

impl SchemaCodec {
    /// Creates a codec. It costs nothing until it is used. `memory_bytes_max` limits its child.
    #[must_use]
    pub fn new(registry: RegistrySettings, memory_bytes_max: u64) -> SchemaCodec {
        let fatal = LruCache::new(FATAL_SCHEMAS_MAX);
        let shared = SharedState { idle: None, session: 0, cached_for: None, fatal };
        SchemaCodec {
            registry,
            memory_bytes_max,
            local: None,
            shared: Arc::new(Mutex::new(shared)),
            plain_parts: None,
        }
    }

    /// Returns a codec for one topic that may have nothing to do with the registry. Without a
    /// subject, keys or values that can't be decoded stay as they are.
    #[must_use]
    pub fn optional(self) -> SchemaCodec {
        SchemaCodec { plain_parts: Some(OnceCell::new()), ..self }
    }

    pub(crate) async fn plain_parts(&self, topic: &str) -> PlainParts {
        let Some(known) = &self.plain_parts else { return PlainParts::default() };
        let is_plain = async |part| {
            matches!(self.resolve(&SchemaChoice::Auto, topic, part).await, Ok(None))
                && self.related_subject(topic, part).await == Ok(None)
        };
        let find = || async {
            PlainParts {
                key: is_plain(RecordPart::Key).await,
                value: is_plain(RecordPart::Value).await,
            }
        };
        *known.get_or_init(find).await
    }

    /// Returns a codec that has the same child, and gets its schemas from this process.
    ///
    /// # Panics
    /// If this codec's registry has a URL.
    #[must_use]
    pub fn with_local(&self, local: Arc<dyn LocalRegistry>) -> SchemaCodec {
        assert!(self.registry.url.expose().is_empty(), "the child must ask its parent");
        let registry = self.registry.clone();
        let shared = Arc::clone(&self.shared);
        SchemaCodec { registry, local: Some(local), shared, plain_parts: None, ..*self }
    }

    /// Returns whether the schemas come from this process.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.local.is_some()
    }

    /// Returns the text of a record's schema, and the name and the text of each reference.
    ///
    /// # Errors
    /// Says why the registry has not sent them.
    pub async fn describe(
        &self,
        topic: &str,
        part: RecordPart,
        id: SchemaId,
    ) -> Result<(String, Vec<(String, String)>), String> {
        let texts = self.texts(part.subject(topic), id).await?;
        let texts = texts.and_then(|output| serde_json::from_slice(&output.body).ok());
        texts.ok_or_else(|| "the schema decoder process returned no schema".to_owned())
    }

    /// Returns the schema that an id means under a subject, with its references.
    pub(crate) async fn texts(&self, subject: Arc<str>, id: SchemaId) -> Reply {
        self.run(&Job { action: Action::Describe, subject, id: Some(id), content: Bytes::new() })
            .await
    }

    pub(crate) async fn run(&self, job: &Job) -> Reply {
        self.converse(&[job]).await.next().await
    }

    pub(crate) async fn converse<'a>(&'a self, queue: &'a [&'a Job]) -> Conversation<'a> {
        let mut shared = self.shared.lock().await;
        if let Some(user) = self.local.as_ref().map(|local| local.user()) {
            let is_cached = |cached: &SessionUser| {
                cached.user == user && cached.since.elapsed() < SESSION_TIME_MAX
            };
            if !shared.cached_for.as_ref().is_some_and(is_cached) {
                shared.session = shared.session.wrapping_add(1);
                shared.cached_for = Some(SessionUser { user, since: Instant::now() });
            }
        }
        Conversation {
            codec: self,
            shared,
            busy: None,
            queue,
            has_failed: false,
            waited: Duration::ZERO,
        }
    }
}

impl Conversation<'_> {
    /// Returns the reply to the queue's next job.
    pub async fn next(&mut self) -> Reply {
        let queue = self.queue;
        let began = Instant::now();
        let job = queue.first().expect("the caller must take only the jobs that it has queued");
        let reply = self.run_first(job).await;
        self.queue = &queue[1..];
        self.waited += began.elapsed();
        reply.map_err(|why| match job.id {
            Some(id) => format!("{id}: {why}"),
            None => format!("subject {}: {why}", job.subject),
        })
    }

    async fn run_first(&mut self, job: &Job) -> Reply {
        if self.waited >= CONVERSATION_TIME_MAX {
            self.busy = None;
            return Err("earlier records used up the time limit for schema processing".to_owned());
        }
        if self.busy.is_none()
            && let Some(refusal) = self.refusal(job)
        {
            return Err(refusal);
        }
        if !self.has_failed {
            let queue = self.queue;
            // A busy child has this job already.
            let unsent = if self.busy.is_some() { 0 } else { self.request_length() };
            match self.exchange(&queue[..unsent]).await {
                Ok(reply) => return reply,
                Err(_) => self.has_failed = true,
            }
        }
        self.run_alone(job).await
    }

    /// Loads the job's schema before it runs the job, to find out which of the two ends a child.
    async fn run_alone(&mut self, job: &Job) -> Reply {
        let load = Job { action: Action::Load, content: Bytes::new(), ..job.clone() };
        // A child that didn't start says nothing about the schema.
        if job.id.is_some()
            && let Err(ChildError::Ended(why)) = self.exchange(&[&load]).await
        {
            let why = format!("{why} while it loaded the schema");
            let failure = FatalLoad { failed_at: Instant::now(), reason: why.clone() };
            self.shared.fatal.put((load.subject, load.id), failure);
            return Err(why);
        }
        match self.exchange(&[job]).await {
            Ok(reply) => reply,
            Err(ChildError::NotStarted(why) | ChildError::Ended(why)) => Err(why),
        }
    }

    /// Returns the reason why a job is not sent to the child, if there is one.
    fn refusal(&self, job: &Job) -> Option<String> {
        if job.content.len() > FIELD_BYTES_MAX {
            return Some(format!("the record is larger than {} MiB", FIELD_BYTES_MAX >> 20));
        }
        let failure = self.shared.fatal.peek(&(Arc::clone(&job.subject), job.id))?;
        (failure.failed_at.elapsed() < FATAL_SCHEMA_TIME).then(|| failure.reason.clone())
    }

    /// Returns how many of the queued jobs go into the next request.
    fn request_length(&self) -> usize {
        let mut bytes = 0;
        let further = self.queue.iter().skip(1).take_while(|job| {
            bytes += job.subject.len() + job.content.len();
            bytes <= REQUEST_BYTES_MAX && self.refusal(job).is_none()
        });
        1 + further.count()
    }

    /// Sends these jobs, if any, and receives one reply.
    async fn exchange(&mut self, jobs: &[&Job]) -> Result<Reply, ChildError> {
        let mut process = match self.busy.take().or_else(|| self.shared.idle.take()) {
            Some(process) => process,
            None => DecoderProcess::start(self.codec).map_err(|error| {
                ChildError::NotStarted(format!("the decoder process could not start ({error})"))
            })?,
        };
        let exchange = process.exchange(self.shared.session, jobs, self.codec.local.as_deref());
        match timeout(FIELD_TIME_MAX, exchange).await {
            Ok(Ok(reply)) => {
                if process.owed == 0 {
                    self.shared.idle = Some(process);
                } else {
                    self.busy = Some(process);
                }
                Ok(reply)
            }
            Ok(Err(_)) => Err(ChildError::Ended(format!(
                "the schema decoder process crashed or exceeded {} MiB of memory",
                self.codec.memory_bytes_max >> 20
            ))),
            Err(_) => Err(ChildError::Ended(format!(
                "the schema decoder process took over {} s",
                FIELD_TIME_MAX.as_secs()
            ))),
        }
    }
}

impl DecoderProcess {
    fn start(codec: &SchemaCodec) -> io::Result<DecoderProcess> {
        let SchemaCodec { registry, memory_bytes_max, .. } = codec;
        Ok(DecoderProcess {
            child: ChildProcess::start(ARGUMENT, *memory_bytes_max)?,
            setup: setup_message(registry)?,
            owed: 0,
        })
    }

    async fn exchange(
        &mut self,
        session: u32,
        jobs: &[&Job],
        local: Option<&dyn LocalRegistry>,
    ) -> io::Result<Reply> {
        let child = &mut self.child;
        if !jobs.is_empty() {
            let mut request = mem::take(&mut self.setup);
            write_request(&mut request, session, jobs)?;
            child.socket.write_all(&request).await?;
            self.owed = jobs.len();
        }
        loop {
            let tag = child.socket.read_u8().await?;
            let name = child.read_part().await?;
            let body = child.read_part().await?;
            if tag != REGISTRY_REQUEST_TAG {
                self.owed -= 1;
                return Ok(reply_of(tag, &name, body));
            }
            // The child needs a schema from this process before it can reply.
            let local = local.ok_or(io::ErrorKind::InvalidData)?;
            let (status, body) = local.get(&String::from_utf8_lossy(&name)).await;
            let status = u32::from(status).to_be_bytes();
            let length = (body.len() as u32).to_be_bytes();
            child.socket.write_all(&[&status, &length, body.as_bytes()].concat()).await?;
        }
    }
}
