//! The child process that decodes and encodes by schemas.

use std::{
    env, fs,
    io::{self, BufReader, BufWriter, Write as _},
    os::{fd::AsFd as _, unix::net::UnixStream},
    process::ExitCode,
};

use rustix::process::{
    DumpableBehavior, Resource, Rlimit, Signal, getrlimit, set_dumpable_behavior,
    set_parent_process_death_signal, setrlimit,
};
use tidelog_types::Secret;

use crate::{
    job::{read_request, write_reply},
    registry::{Registry, RegistrySettings},
    schemas::{self, SchemaCache},
};

/// The first argument of the child. The registry's properties file may follow.
pub(crate) const ARGUMENT: &str = "--schema-decoder";
/// Holds the registry's URL, whose password other users must not see among the arguments.
pub(crate) const URL_VARIABLE: &str = "TIDELOG_SCHEMA_REGISTRY";
pub(crate) const MEMORY_BYTES_MAX: u64 = 256 << 20;
pub(crate) const BUFFER_BYTES: usize = 64 << 10;

/// Runs the decoder if this process was started as one, and returns its exit code. A binary that
/// uses a [`crate::SchemaCodec`] must call this first.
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
    let (registry, mut cache) = (Registry::new(settings), SchemaCache::new());
    loop {
        // The parent reads no reply before it has sent the whole request.
        for job in read_request(&mut input)? {
            let fetches_before = cache.fetches;
            let registry = registry.as_ref().map_err(String::clone);
            let reply = registry.and_then(|it| schemas::run(&mut cache, it, &job));
            write_reply(&mut output, &reply)?;
            // A failure or a fetch may have taken long, and the parent's timeout is running.
            if reply.is_err() || cache.fetches > fetches_before {
                output.flush()?;
            }
        }
        output.flush()?;
    }
}
