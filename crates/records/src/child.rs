//! The child process that decodes and encodes by schemas.

use std::{
    cell::RefCell,
    env,
    ffi::OsString,
    io::{self, BufReader, BufWriter, Write as _},
    process::ExitCode,
};

use serde::{Deserialize, Serialize};
use tidelog_types::Secret;

use crate::{
    child_process::{BUFFER_BYTES, become_child},
    job::{ask_parent, read_part, read_request, write_reply},
    registry::{Registry, Source},
    registry_client::{RegistryClient, RegistrySettings},
    schemas::{self, SchemaCache},
};

pub(crate) const ARGUMENT: &str = "--schema-decoder";

/// The parent's first message. It may have passwords, so it is in no argument and no variable.
#[derive(Serialize, Deserialize)]
struct Setup {
    /// If it is empty, the parent serves the schemas.
    url: String,
    file: Option<OsString>,
    is_built_in: bool,
    /// The environment variables that the file refers to.
    variables: Vec<(OsString, OsString)>,
}

/// Runs the decoder if this process was started as one, and returns its exit code. A binary that
/// uses a [`crate::SchemaCodec`] must call this first.
#[must_use]
pub fn run_if_decoder() -> Option<ExitCode> {
    if env::args_os().nth(1)? != ARGUMENT {
        return None;
    }
    // The loop ends with an error when the parent closes the socket.
    let _ = serve();
    Some(ExitCode::SUCCESS)
}

/// Returns the bytes that a new child reads first.
pub(crate) fn setup_message(settings: &RegistrySettings) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(&Setup {
        url: settings.url.expose().to_owned(),
        file: settings.file.clone().map(Into::into),
        is_built_in: settings.is_built_in,
        variables: settings.referenced_variables(),
    })?;
    Ok([&(json.len() as u32).to_be_bytes()[..], &json].concat())
}

fn serve() -> io::Result<()> {
    let socket = become_child(c"tidelog-decoder")?;
    let input = RefCell::new(BufReader::with_capacity(BUFFER_BYTES, &socket));
    let output = RefCell::new(BufWriter::with_capacity(BUFFER_BYTES, &socket));
    let ask = |path: &str| ask_parent(&mut *output.borrow_mut(), &mut *input.borrow_mut(), path);
    let Setup { url, file, is_built_in, variables } =
        serde_json::from_slice(&read_part(&mut *input.borrow_mut())?)?;
    let settings =
        RegistrySettings { url: Secret::new(url), file: file.map(Into::into), is_built_in };
    let source = match settings.url.expose() {
        "" => Ok(Source::Parent(&ask)),
        _ => RegistryClient::with_variables(&settings, variables).map(Source::Http),
    };
    let registry = source.map(Registry);
    let mut cache = SchemaCache::new();
    let mut cached_session = 0;
    loop {
        // The parent reads no reply before it has sent the whole request.
        let (session, jobs) = read_request(&mut *input.borrow_mut())?;
        if session != cached_session {
            cache = SchemaCache::new();
            cached_session = session;
        }
        for job in jobs {
            let fetches_before = cache.fetches;
            let reply = match &registry {
                Ok(registry) => schemas::run(&mut cache, registry, &job),
                // Wrong settings fail each job, so that the user sees the reason.
                Err(why) => Err(why.clone()),
            };
            write_reply(&mut *output.borrow_mut(), &reply)?;
            // A failure or a fetch may have taken long, and the parent's timeout is running.
            if reply.is_err() || cache.fetches > fetches_before {
                output.borrow_mut().flush()?;
            }
        }
        output.borrow_mut().flush()?;
    }
}
