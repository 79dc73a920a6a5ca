//! The child process that decodes by schemas, and the messages that it exchanges with its parent.
//!
//! A request is a number of fields, and the length and the bytes of each. The response to a field
//! is a tag, a length, and JSON or the reason for a failure. Numbers have four bytes, big-endian.

use std::{
    env, fs,
    io::{self, BufReader, BufWriter, Read, Write as _},
    os::{fd::AsFd as _, unix::net::UnixStream},
    process::ExitCode,
    time::Instant,
};

use rustix::process::{
    DumpableBehavior, Resource, Rlimit, Signal, getrlimit, set_dumpable_behavior,
    set_parent_process_death_signal, setrlimit,
};
use tidelog_types::Secret;

use crate::{
    registry::{Registry, RegistrySettings},
    schemas::SchemaCache,
};

/// The first argument of the child. The registry's properties file may follow.
pub(crate) const ARGUMENT: &str = "--schema-decoder";
/// Holds the registry's URL, whose password other users must not see among the arguments.
pub(crate) const URL_VARIABLE: &str = "TIDELOG_SCHEMA_REGISTRY";
/// The names of the schema types. A response's tag is an index here, or else stands for a failure.
pub(crate) const SCHEMA_TYPES: [&str; 3] = ["Avro", "Protobuf", "JSON Schema"];
const FAILED: u8 = u8::MAX;
/// The tag of a [`DecodeError::Temporary`].
pub(crate) const FAILED_TEMPORARILY: u8 = u8::MAX - 1;
pub(crate) const MEMORY_BYTES_MAX: u64 = 256 << 20;
/// The size limit of a field, both before and after decoding.
pub(crate) const FIELD_BYTES_MAX: usize = 16 << 20;
pub(crate) const BUFFER_BYTES: usize = 64 << 10;
/// The length at which a reason is truncated. It may quote a schema or a record.
const REASON_BYTES_MAX: usize = 400;

/// Why a field was not decoded.
#[derive(Debug, Clone)]
pub(crate) enum DecodeError {
    /// The cause is the field or its schema.
    Permanent(String),
    /// The cause is the registry or the decoder, so a later attempt may succeed.
    Temporary(String),
}

/// Runs the decoder if this process was started as one, and returns its exit code. A binary that
/// uses a [`crate::SchemaDecoder`] must call this first.
#[must_use]
pub fn run_if_decoder() -> Option<ExitCode> {
    let mut arguments = env::args_os().skip(1);
    arguments.next().filter(|first| first == ARGUMENT)?;
    let url = Secret::new(env::var(URL_VARIABLE).unwrap_or_default());
    let settings = RegistrySettings { url, file: arguments.next().map(Into::into) };
    // The loop ends with an error when the parent closes the socket.
    let _ = limit_this_process().and_then(|()| serve(&settings));
    Some(ExitCode::SUCCESS)
}

fn limit_this_process() -> io::Result<()> {
    let inherited = getrlimit(Resource::Data).current;
    let bytes = Some(inherited.map_or(MEMORY_BYTES_MAX, |bytes| bytes.min(MEMORY_BYTES_MAX)));
    setrlimit(Resource::Data, Rlimit { current: bytes, maximum: bytes })?;
    // A sandbox may deny the others, and the limits hold without them.
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    let _ = rustix::thread::set_name(c"tidelog-decoder");
    Ok(())
}

fn serve(settings: &RegistrySettings) -> io::Result<()> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut input = BufReader::with_capacity(BUFFER_BYTES, &socket);
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, &socket);
    let registry = Registry::new(settings);
    let (mut cache, mut json) = (SchemaCache::new(), Vec::new());
    loop {
        // The parent reads no response before it has sent the whole request.
        let fields = (0..read_number(&mut input)?).map(|_| read_field(&mut input));
        for field in fields.collect::<io::Result<Vec<_>>>()? {
            json.clear();
            let fetches_before = cache.fetches;
            let decoded = registry.as_ref().map_err(|why| DecodeError::Temporary(why.clone()));
            let decoded =
                decoded.and_then(|it| cache.decode(it, &field, Instant::now(), &mut json));
            let (tag, text) = match &decoded {
                Ok(schema_type) => (*schema_type as u8, &json[..]),
                Err(DecodeError::Permanent(why)) => (FAILED, truncated(why)),
                Err(DecodeError::Temporary(why)) => (FAILED_TEMPORARILY, truncated(why)),
            };
            output.write_all(&[tag])?;
            output.write_all(&(text.len() as u32).to_be_bytes())?;
            output.write_all(text)?;
            // A failure or a fetch may have taken long, and the parent's timeout is running.
            if decoded.is_err() || cache.fetches > fetches_before {
                output.flush()?;
            }
        }
        output.flush()?;
    }
}

fn truncated(reason: &str) -> &[u8] {
    &reason.as_bytes()[..reason.floor_char_boundary(REASON_BYTES_MAX)]
}

fn read_number(input: &mut impl Read) -> io::Result<u32> {
    let mut bytes = [0; 4];
    input.read_exact(&mut bytes).map(|()| u32::from_be_bytes(bytes))
}

fn read_field(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut field = vec![0; read_number(input)? as usize];
    input.read_exact(&mut field).map(|()| field)
}
