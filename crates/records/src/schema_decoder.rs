//! Starts the child process that decodes by schemas, and replaces it when it fails.

use std::{
    io,
    num::NonZeroUsize,
    os::{
        fd::OwnedFd,
        unix::{net, process::CommandExt as _},
    },
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use lru::LruCache;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
    sync::{Mutex, MutexGuard},
    time::timeout,
};

use crate::{
    RegistrySettings,
    child::{
        ARGUMENT, BUFFER_BYTES, DecodeError, FAILED_TEMPORARILY, FIELD_BYTES_MAX, MEMORY_BYTES_MAX,
        SCHEMA_TYPES, URL_VARIABLE,
    },
    schema_id::{Framed, SchemaId},
};

/// How long the child may take for one field, with the fetch of its schema.
const FIELD_TIME_MAX: Duration = Duration::from_secs(10);
/// How long one conversation may wait for the child. Other users wait meanwhile.
const CONVERSATION_TIME_MAX: Duration = Duration::from_secs(25);
/// The size of one request, unless it has a single field.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// How long, and for how many schemas, it is remembered that they have ended a child.
const FATAL_SCHEMA_TIME: Duration = Duration::from_mins(5);
const FATAL_SCHEMAS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");

/// A field's schema type and JSON, or the reason why it has none.
type Outcome = Result<(&'static str, String), DecodeError>;

/// Decodes by the schemas of one registry. Its child starts with the first record that has a
/// schema id, and needs a runtime with I/O and timers.
#[derive(Debug)]
pub struct SchemaDecoder {
    registry: RegistrySettings,
    shared: Mutex<SharedState>,
}

#[derive(Debug)]
struct SharedState {
    /// The child, while it owes no response.
    idle: Option<DecoderProcess>,
    /// The schemas whose loading has ended a child, with the time and the reason.
    fatal: LruCache<SchemaId, (Instant, String)>,
}

/// A running child. Dropping it ends it.
#[derive(Debug)]
struct DecoderProcess {
    child: Child,
    socket: BufReader<UnixStream>,
    /// The number of fields that it has not responded to.
    owed: usize,
}

/// The exclusive use of the child for a queue of fields.
pub(crate) struct Conversation<'a> {
    registry: &'a RegistrySettings,
    shared: MutexGuard<'a, SharedState>,
    /// The child, while it owes responses. If the caller gives up, it ends with the conversation.
    busy: Option<DecoderProcess>,
    queue: &'a [&'a Framed],
    /// Whether a child has failed. The fields then go one at a time, to find the cause.
    has_failed: bool,
    waited: Duration,
}

impl SchemaDecoder {
    /// Creates a decoder. It costs nothing until it is used.
    #[must_use]
    pub fn new(registry: RegistrySettings) -> SchemaDecoder {
        let shared = SharedState { idle: None, fatal: LruCache::new(FATAL_SCHEMAS_MAX) };
        SchemaDecoder { registry, shared: Mutex::new(shared) }
    }

    pub(crate) async fn converse<'a>(&'a self, queue: &'a [&'a Framed]) -> Conversation<'a> {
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
    /// Returns the outcome of the queue's next field.
    pub async fn next(&mut self) -> Outcome {
        let (queue, began) = (self.queue, Instant::now());
        let field = queue.first().expect("the caller must take only the fields that it has queued");
        let outcome = self.decode_first(field).await;
        (self.queue, self.waited) = (&queue[1..], self.waited + began.elapsed());
        outcome.map_err(|mut error| {
            let (DecodeError::Permanent(why) | DecodeError::Temporary(why)) = &mut error;
            *why = format!("{}: {why}", field.id);
            error
        })
    }

    async fn decode_first(&mut self, field: &Framed) -> Outcome {
        if self.waited >= CONVERSATION_TIME_MAX {
            self.busy = None;
            let why = "the records before this one have used up the decoder's time";
            return Err(DecodeError::Temporary(why.to_owned()));
        }
        if self.busy.is_none()
            && let Some(refusal) = self.refusal(field)
        {
            return Err(DecodeError::Permanent(refusal));
        }
        if !self.has_failed {
            let queue = self.queue;
            let unsent = if self.busy.is_some() { 0 } else { self.request_length() };
            match self.exchange(&queue[..unsent]).await {
                Ok(outcome) => return outcome,
                Err(_) => self.has_failed = true,
            }
        }
        match self.exchange(&[&field.without_content()]).await {
            Ok(_) => self.exchange(&[field]).await?,
            Err(DecodeError::Permanent(why)) => {
                let why = format!("{why} while it loaded the schema");
                self.shared.fatal.put(field.id, (Instant::now(), why.clone()));
                Err(DecodeError::Permanent(why))
            }
            // A child that didn't start says nothing about the schema.
            Err(error @ DecodeError::Temporary(_)) => Err(error),
        }
    }

    /// Returns the reason why a field is not sent to the child, if there is one.
    fn refusal(&self, field: &Framed) -> Option<String> {
        if field.size() > FIELD_BYTES_MAX {
            return Some(format!("the record is larger than {} MiB", FIELD_BYTES_MAX >> 20));
        }
        let (since, why) = self.shared.fatal.peek(&field.id)?;
        (since.elapsed() < FATAL_SCHEMA_TIME).then(|| why.clone())
    }

    /// Returns how many of the queued fields go into the next request.
    fn request_length(&self) -> usize {
        let mut bytes = 0;
        let further = self.queue.iter().skip(1).take_while(|field| {
            bytes += field.size();
            bytes <= REQUEST_BYTES_MAX && self.refusal(field).is_none()
        });
        1 + further.count()
    }

    /// Sends these fields, if any, and receives one response. Fails if the child does.
    async fn exchange(&mut self, fields: &[&Framed]) -> Result<Outcome, DecodeError> {
        let mut process = match self.busy.take().or_else(|| self.shared.idle.take()) {
            Some(process) => process,
            None => DecoderProcess::start(self.registry).map_err(|error| {
                DecodeError::Temporary(format!("the decoder could not start ({error})"))
            })?,
        };
        match timeout(FIELD_TIME_MAX, process.exchange(fields)).await {
            Ok(Ok(outcome)) => {
                let place = if process.owed == 0 { &mut self.shared.idle } else { &mut self.busy };
                *place = Some(process);
                Ok(outcome)
            }
            Ok(Err(_)) => Err(DecodeError::Permanent(format!(
                "the decoder crashed or exceeded {} MiB of memory",
                MEMORY_BYTES_MAX >> 20
            ))),
            Err(_) => Err(DecodeError::Permanent(format!(
                "the decoder took over {} s",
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

    async fn exchange(&mut self, fields: &[&Framed]) -> io::Result<Outcome> {
        if !fields.is_empty() {
            let mut request = (fields.len() as u32).to_be_bytes().to_vec();
            for field in fields {
                for part in [&(field.size() as u32).to_be_bytes()[..], &field.header, &field.bytes]
                {
                    request.extend_from_slice(part);
                }
            }
            self.socket.write_all(&request).await?;
            self.owed = fields.len();
        }
        let (tag, length) = (self.socket.read_u8().await?, self.socket.read_u32().await? as usize);
        if length > FIELD_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut text = vec![0; length];
        self.socket.read_exact(&mut text).await?;
        let text = String::from_utf8(text).map_err(io::Error::other)?;
        self.owed -= 1;
        Ok(match SCHEMA_TYPES.get(usize::from(tag)) {
            Some(schema_type) => Ok((schema_type, text)),
            None if tag == FAILED_TEMPORARILY => Err(DecodeError::Temporary(text)),
            None => Err(DecodeError::Permanent(text)),
        })
    }
}

impl Drop for DecoderProcess {
    fn drop(&mut self) {
        // It writes no file, so it ends at once. Without the signal, the wait might not.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
