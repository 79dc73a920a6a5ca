//! The child process that parses schemas, and the node's side of it.
//!
//! A job and its outcome are JSON, each after its length in four bytes. A new child first sends
//! the length 0, so that the node doesn't blame a schema if the child can't start.

use std::{
    env,
    io::{self, Read as _, Write as _},
    process::ExitCode,
    time::Duration,
};

use prometheus::IntCounter;
use serde::Serialize;
use tidelog_records::{ChildProcess, become_child};
use tokio::{
    io::AsyncWriteExt as _,
    sync::{Mutex, Semaphore},
    time::timeout,
};

use crate::{
    error::{ApiError, Code},
    formats,
    job::{Job, Outcome},
};

const ARGUMENT: &str = "--schema-parser";
const JOB_TIME_MAX: Duration = Duration::from_secs(10);
/// How many requests may wait for the child.
const WAITING_MAX: usize = 64;

/// Runs jobs in a child process, which starts with the first one.
pub(crate) struct Parser {
    idle: Mutex<Option<ChildProcess>>,
    waiting: Semaphore,
    memory_bytes_max: u64,
    failures: IntCounter,
}

/// Runs the parser if this process was started as one, and returns its exit code. A binary that
/// has a [`crate::Registry`] must call this first.
#[must_use]
pub fn run_if_parser() -> Option<ExitCode> {
    if env::args_os().nth(1)? != ARGUMENT {
        return None;
    }
    // The loop ends with an error when the node closes the socket.
    let _ = serve();
    Some(ExitCode::SUCCESS)
}

fn serve() -> io::Result<()> {
    let mut socket = become_child(c"tidelog-parser")?;
    // The length 0 says that the child is ready.
    let mut length = [0; 4];
    socket.write_all(&length)?;
    loop {
        socket.read_exact(&mut length)?;
        let mut json = vec![0; u32::from_be_bytes(length) as usize];
        socket.read_exact(&mut json)?;
        let job = serde_json::from_slice(&json)?;
        socket.write_all(&framed(&formats::run(&job)))?;
    }
}

impl Parser {
    pub fn new(memory_bytes_max: u64, failures: IntCounter) -> Parser {
        Parser {
            idle: Mutex::default(),
            waiting: Semaphore::new(WAITING_MAX),
            memory_bytes_max,
            failures,
        }
    }

    /// A job that ends the child fails like an invalid schema.
    pub async fn run(&self, job: &Job) -> Result<Outcome, ApiError> {
        let Ok(_permit) = self.waiting.try_acquire() else {
            let why = format!("{WAITING_MAX} requests wait for the schema parser; try again");
            return Err(Code::Unavailable.because(why));
        };
        let mut idle = self.idle.lock().await;
        let request = framed(job);
        let why = loop {
            let is_new = idle.is_none();
            let mut child = match idle.take() {
                Some(child) => child,
                None => start(self.memory_bytes_max).await?,
            };
            match timeout(JOB_TIME_MAX, exchange(&mut child, &request)).await {
                Ok(Ok(outcome)) => {
                    *idle = Some(child);
                    return Ok(outcome);
                }
                Err(_) => break format!("processing it takes over {} s", JOB_TIME_MAX.as_secs()),
                Ok(Err(_)) if is_new => {
                    let mebibytes = self.memory_bytes_max >> 20;
                    break format!("it is too deep, or processing it takes over {mebibytes} MiB");
                }
                // The kernel may have ended the child while it was idle.
                Ok(Err(_)) => {}
            }
        };
        self.failures.inc();
        Ok(Err(why))
    }
}

/// Starts a child, and waits until it is ready.
async fn start(memory_bytes_max: u64) -> Result<ChildProcess, ApiError> {
    let failure =
        |why: &str| Code::Unavailable.because(format!("cannot start the schema parser: {why}"));
    let mut child = ChildProcess::start(ARGUMENT, memory_bytes_max)
        .map_err(|error| failure(&error.to_string()))?;
    match timeout(JOB_TIME_MAX, child.read_part()).await {
        Ok(Ok(_)) => Ok(child),
        Ok(Err(_)) => Err(failure(
            "its process has ended at once; check that the node can run its own binary and call \
             setrlimit",
        )),
        Err(_) => {
            let seconds = JOB_TIME_MAX.as_secs();
            Err(failure(&format!("it isn't ready after {seconds} s; try again")))
        }
    }
}

async fn exchange(child: &mut ChildProcess, request: &[u8]) -> io::Result<Outcome> {
    child.socket.write_all(request).await?;
    Ok(serde_json::from_slice(&child.read_part().await?)?)
}

fn framed(message: &impl Serialize) -> Vec<u8> {
    let json = serde_json::to_vec(message).expect("a job and its outcome must be JSON");
    [&(json.len() as u32).to_be_bytes()[..], &json].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::{Document, SchemaType};

    /// The child is this test binary, which refuses the parser's argument and exits.
    #[tokio::test]
    async fn a_parser_that_cannot_start_does_not_make_a_schema_invalid() {
        let parser = Parser::new(256 << 20, IntCounter::new("failures", "failures").unwrap());
        let text = r#""string""#.to_owned().into();
        let document = Document { schema_type: SchemaType::Avro, text, references: Vec::new() };
        let error = parser.run(&Job::Fingerprint(document)).await.unwrap_err();
        assert_eq!(error.code, Code::Unavailable as u16);
        assert!(error.message.contains("its process has ended at once"), "{}", error.message);
    }
}
