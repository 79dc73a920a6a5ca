//! The Unix socket in the data directory, through which the node's owner can always reach it.
//!
//! The file's mode is its only authentication. Clients' connection limits don't apply to it.

use std::{
    fs::{self, Permissions},
    future::Future,
    io,
    net::{Ipv4Addr, SocketAddr},
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::{fs::PermissionsExt as _, net::UnixListener as StdListener},
    },
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
};

use rustix::fs::{Mode, OFlags, fchmod, open};
use socket2::{Domain, SockAddr, Type};
use tidelog_types::OPERATOR_SOCKET;
use tokio::{
    net::{UnixListener, UnixStream},
    time::sleep,
};

use crate::{
    connection_info::Transport,
    connection_registry::Refusal,
    limits::Limits,
    listener::{ACCEPT_BACKOFF, BACKLOG, Drained, ListenerState},
    request_handler_trait::Service,
    socket::Socket,
};

/// Only the node's user may connect.
const MODE: u32 = 0o600;

/// The bound operator socket. Its file is removed on drop.
#[derive(Debug)]
pub struct OperatorSocket {
    socket: StdListener,
    file: SocketFile,
    state: ListenerState,
}

#[derive(Debug)]
struct SocketFile(PathBuf);

impl OperatorSocket {
    /// The maximum number of open connections.
    pub const CONNECTIONS_MAX: usize = 32;

    /// Creates the socket in `dir`, in place of the file that a killed process left. The caller
    /// must hold the directory's lock until it drops the socket.
    ///
    /// # Errors
    /// If the directory's file system can't hold a socket.
    pub fn bind(dir: &Path, limits: &Arc<Limits>) -> io::Result<OperatorSocket> {
        let file = SocketFile(dir.join(OPERATOR_SOCKET));
        match fs::remove_file(&file.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let socket = socket2::Socket::new(Domain::UNIX, Type::STREAM, None)?;
        // Linux creates the file with the mode of the unbound socket, less the umask.
        fchmod(&socket, Mode::from_raw_mode(MODE))?;
        // An address holds 107 bytes of a path. A longer one is reached through a descriptor.
        let directory = open(dir, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let short_path = format!("/proc/self/fd/{}/{OPERATOR_SOCKET}", directory.as_raw_fd());
        socket.bind(&SockAddr::unix(&file.0).or_else(|_| SockAddr::unix(short_path))?)?;
        // No client can connect before `listen`, so this suffices where `fchmod` has no effect.
        fs::set_permissions(&file.0, Permissions::from_mode(MODE))?;
        socket.set_nonblocking(true)?;
        socket.listen(BACKLOG)?;
        let state = ListenerState::new(OPERATOR_SOCKET, limits);
        Ok(OperatorSocket { socket: OwnedFd::from(socket).into(), file, state })
    }

    /// Serves until `shutdown` resolves, as [`Listener::serve`](crate::Listener::serve) does.
    ///
    /// # Errors
    /// When the socket cannot be handed to the runtime.
    pub async fn serve<S: Service>(
        self,
        service: Arc<S>,
        shutdown: impl Future<Output = ()> + Send,
    ) -> io::Result<Drained> {
        let (listener, state) = (UnixListener::from_std(self.socket)?, Arc::new(self.state));
        let mut shutdown = pin!(shutdown);
        loop {
            tokio::select! {
                biased;
                () = &mut shutdown => break,
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => admit(&state, stream, &service),
                    Err(_) => {
                        state.metrics.accept_errors.inc();
                        sleep(ACCEPT_BACKOFF).await;
                    }
                },
            }
        }
        drop((listener, self.file));
        Ok(state.drain().await)
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The next start replaces a file that stays.
        let _ = fs::remove_file(&self.0);
    }
}

fn admit<S: Service>(state: &Arc<ListenerState>, stream: UnixStream, service: &Arc<S>) {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    match state.limits.connections.admit_operator(state.id, OperatorSocket::CONNECTIONS_MAX) {
        Some(handle) => {
            let info = state.connection_info(&handle, address, address, Transport::Operator);
            state.spawn_connection(Socket::unix(stream), info, handle, service);
        }
        None => state.refuse(address, Refusal::Operators),
    }
}
