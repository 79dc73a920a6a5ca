//! A child process of the same binary, with a limit on its memory, and the socket to it.

use std::{
    env,
    ffi::CStr,
    fs, io,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::{net, process::CommandExt as _},
    },
    process::{Child, Command, Stdio},
};

use rustix::process::{
    DumpableBehavior, Resource, Rlimit, Signal, getrlimit, set_dumpable_behavior,
    set_parent_process_death_signal, setrlimit,
};
use tokio::{
    io::{AsyncReadExt as _, BufReader},
    net::UnixStream,
};

use crate::job::FIELD_BYTES_MAX;

pub(crate) const BUFFER_BYTES: usize = 64 << 10;
/// The variable that gives a child its limit.
const MEMORY_VARIABLE: &str = "TIDELOG_CHILD_MEMORY_BYTES";
/// The only variables that a child inherits: those for libraries, trusted CAs and host names. Any
/// other may hold a secret.
const INHERITED_VARIABLES: [&str; 5] =
    ["LD_LIBRARY_PATH", "SSL_CERT_FILE", "SSL_CERT_DIR", "LOCALDOMAIN", "RES_OPTIONS"];

/// A running child. Dropping it ends it, and so does the end of the thread that has started it.
#[derive(Debug)]
pub struct ChildProcess {
    child: Child,
    /// The socket that is the child's standard input.
    pub socket: BufReader<UnixStream>,
}

impl ChildProcess {
    /// Starts this binary with `argument` as the only one. Needs a runtime with I/O.
    ///
    /// # Errors
    /// If the process or its socket can't be created.
    pub fn start(argument: &str, memory_bytes_max: u64) -> io::Result<ChildProcess> {
        let (ours, theirs) = net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let socket = BufReader::with_capacity(BUFFER_BYTES, UnixStream::from_std(ours)?);
        // This path leads to the running binary, even after an upgrade has replaced its file.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("tidelog").arg(argument).env_clear();
        for name in INHERITED_VARIABLES {
            if let Some(value) = env::var_os(name) {
                command.env(name, value);
            }
        }
        command.env(MEMORY_VARIABLE, memory_bytes_max.to_string());
        command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null());
        // Ctrl-C is for the parent, which may still have records to print.
        Ok(ChildProcess { child: command.process_group(0).spawn()?, socket })
    }

    /// Reads a length of four bytes, and then as many bytes.
    ///
    /// # Errors
    /// If the child has ended, or the length is above 16 MiB.
    pub async fn read_part(&mut self) -> io::Result<Vec<u8>> {
        let length = self.socket.read_u32().await? as usize;
        if length > FIELD_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut part = vec![0; length];
        self.socket.read_exact(&mut part).await?;
        Ok(part)
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // It writes no file, so it ends at once. Without the signal, the wait might not.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Limits and names this process, which is a [`ChildProcess`]. Returns the socket to its parent.
///
/// # Errors
/// If the limit on memory can't be set.
pub fn become_child(name: &CStr) -> io::Result<net::UnixStream> {
    let inherited = getrlimit(Resource::Data).current.unwrap_or(u64::MAX);
    let given = env::var(MEMORY_VARIABLE).ok().and_then(|text| text.parse().ok());
    let bytes = inherited.min(given.ok_or(io::ErrorKind::InvalidInput)?);
    setrlimit(Resource::Data, Rlimit { current: Some(bytes), maximum: Some(bytes) })?;
    // A sandbox may deny the others, and the limits hold without them.
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    let _ = rustix::thread::set_name(name);
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}
