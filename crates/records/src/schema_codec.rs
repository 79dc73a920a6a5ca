//! Starts the child process that decodes and encodes by schemas, and replaces it when it fails.

use std::{
    io,
    num::NonZeroUsize,
    os::{
        fd::OwnedFd,
        unix::{net, process::CommandExt as _},
    },
    process::{Child, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use lru::LruCache;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
    sync::{Mutex, MutexGuard},
    time::timeout,
};

use crate::{
    RegistrySettings,
    child::{ARGUMENT, BUFFER_BYTES, MEMORY_BYTES_MAX, URL_VARIABLE},
    job::{Action, FIELD_BYTES_MAX, Job, Reply, reply_of, write_request},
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

/// Decodes and encodes by the schemas of one registry. Its child starts with the first job, and
/// needs a runtime with I/O and timers.
#[derive(Debug)]
pub struct SchemaCodec {
    registry: RegistrySettings,
    shared: Mutex<SharedState>,
}

#[derive(Debug)]
struct SharedState {
    /// The child, while it owes no response.
    idle: Option<DecoderProcess>,
    /// The schemas whose loading has ended a child, with the time and the reason.
    fatal: LruCache<(Arc<str>, Option<SchemaId>), (Instant, String)>,
}

/// A running child. Dropping it ends it.
#[derive(Debug)]
struct DecoderProcess {
    child: Child,
    socket: BufReader<UnixStream>,
    /// The number of jobs that it has not responded to.
    owed: usize,
}

/// The exclusive use of the child for a queue of jobs.
pub(crate) struct Conversation<'a> {
    registry: &'a RegistrySettings,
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
    /// Creates a codec. It costs nothing until it is used.
    #[must_use]
    pub fn new(registry: RegistrySettings) -> SchemaCodec {
        let shared = SharedState { idle: None, fatal: LruCache::new(FATAL_SCHEMAS_MAX) };
        SchemaCodec { registry, shared: Mutex::new(shared) }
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
        let (subject, content) = (part.subject(topic), Bytes::new());
        let texts =
            self.run(&Job { action: Action::Describe, subject, id: Some(id), content }).await?;
        let texts = texts.and_then(|it| serde_json::from_slice(&it.body).ok());
        texts.ok_or_else(|| "the schema decoder process returned no schema".to_owned())
    }

    pub(crate) async fn run(&self, job: &Job) -> Reply {
        self.converse(&[job]).await.next().await
    }

    pub(crate) async fn converse<'a>(&'a self, queue: &'a [&'a Job]) -> Conversation<'a> {
        let (registry, shared) = (&self.registry, self.shared.lock().await);
        Conversation {
            registry,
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
        let (queue, began) = (self.queue, Instant::now());
        let job = queue.first().expect("the caller must take only the jobs that it has queued");
        let reply = self.run_first(job).await;
        (self.queue, self.waited) = (&queue[1..], self.waited + began.elapsed());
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
            let unsent = if self.busy.is_some() { 0 } else { self.request_length() };
            match self.exchange(&queue[..unsent]).await {
                Ok(reply) => return reply,
                Err(_) => self.has_failed = true,
            }
        }
        let load = Job { action: Action::Load, content: Bytes::new(), ..job.clone() };
        // A child that didn't start says nothing about the schema.
        if job.id.is_some()
            && let Err(ChildError::Ended(why)) = self.exchange(&[&load]).await
        {
            let why = format!("{why} while it loaded the schema");
            self.shared.fatal.put((load.subject, load.id), (Instant::now(), why.clone()));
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
        let (since, why) = self.shared.fatal.peek(&(Arc::clone(&job.subject), job.id))?;
        (since.elapsed() < FATAL_SCHEMA_TIME).then(|| why.clone())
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
            None => DecoderProcess::start(self.registry).map_err(|error| {
                ChildError::NotStarted(format!("the decoder process could not start ({error})"))
            })?,
        };
        match timeout(FIELD_TIME_MAX, process.exchange(jobs)).await {
            Ok(Ok(reply)) => {
                let place = if process.owed == 0 { &mut self.shared.idle } else { &mut self.busy };
                *place = Some(process);
                Ok(reply)
            }
            Ok(Err(_)) => Err(ChildError::Ended(format!(
                "the schema decoder process crashed or exceeded {} MiB of memory",
                MEMORY_BYTES_MAX >> 20
            ))),
            Err(_) => Err(ChildError::Ended(format!(
                "the schema decoder process took over {} s",
                FIELD_TIME_MAX.as_secs()
            ))),
        }
    }
}

impl DecoderProcess {
    fn start(registry: &RegistrySettings) -> io::Result<DecoderProcess> {
        let (ours, theirs) = net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let socket = BufReader::with_capacity(BUFFER_BYTES, UnixStream::from_std(ours)?);
        // This path leads to the running binary, even after an upgrade has replaced its file.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("tidelog").arg(ARGUMENT).args(&registry.file);
        command.env(URL_VARIABLE, registry.url.expose());
        command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null());
        // Ctrl-C is for the parent, which may still have records to print.
        Ok(DecoderProcess { child: command.process_group(0).spawn()?, socket, owed: 0 })
    }

    async fn exchange(&mut self, jobs: &[&Job]) -> io::Result<Reply> {
        if !jobs.is_empty() {
            let mut request = Vec::new();
            write_request(&mut request, jobs)?;
            self.socket.write_all(&request).await?;
            self.owed = jobs.len();
        }
        let tag = self.socket.read_u8().await?;
        let (name, body) = (self.read_part().await?, self.read_part().await?);
        self.owed -= 1;
        Ok(reply_of(tag, &name, body))
    }

    async fn read_part(&mut self) -> io::Result<Vec<u8>> {
        let length = self.socket.read_u32().await? as usize;
        if length > FIELD_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut part = vec![0; length];
        self.socket.read_exact(&mut part).await?;
        Ok(part)
    }
}

impl Drop for DecoderProcess {
    fn drop(&mut self) {
        // It writes no file, so it ends at once. Without the signal, the wait might not.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
