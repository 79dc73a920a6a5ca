//! A non-blocking connection to a TCP port or to a node's operator socket.

use std::{
    fs::File,
    io::{self, Read as _},
    net::SocketAddr,
    os::fd::{AsRawFd as _, OwnedFd},
    path::Path,
    task::{Context, Poll, ready},
};

use rustix::fs::{Mode, OFlags};
use tidelog_types::OPERATOR_SOCKET;
use tokio::{
    io::{Interest, unix::AsyncFd},
    net::{TcpStream, UnixStream},
};

/// The longest path that fits into a Unix socket's address.
const UNIX_PATH_BYTES_MAX: usize = 107;

/// A connected stream socket.
#[derive(Debug)]
pub(crate) struct Socket {
    /// `File` provides `read` and `writev` for either kind of socket.
    descriptor: AsyncFd<File>,
    /// Whether the other end is on this machine.
    pub is_local: bool,
}

impl Socket {
    pub async fn connect_tcp(address: SocketAddr) -> io::Result<Socket> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let is_local = stream.local_addr().is_ok_and(|own| own.ip() == address.ip());
        Socket::new(stream.into_std()?.into(), is_local)
    }

    /// Connects to an operator socket, given its path or that of its data directory.
    pub async fn connect_unix(path: &Path) -> io::Result<Socket> {
        let path = if path.is_dir() { &path.join(OPERATOR_SOCKET) } else { path };
        let stream = if path.as_os_str().len() <= UNIX_PATH_BYTES_MAX {
            UnixStream::connect(path).await?
        } else {
            let file = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
            UnixStream::connect(format!("/proc/self/fd/{}", file.as_raw_fd())).await?
        };
        Socket::new(stream.into_std()?.into(), true)
    }

    fn new(descriptor: OwnedFd, is_local: bool) -> io::Result<Socket> {
        #[expect(deprecated, reason = "an owned descriptor stays open, which makes this sound")]
        let descriptor = AsyncFd::new(descriptor.into())?;
        Ok(Socket { descriptor, is_local })
    }

    /// Returns the socket for a write that may fail with `WouldBlock`.
    pub fn file(&self) -> &File {
        self.descriptor.get_ref()
    }

    /// Ready if a read may succeed.
    pub fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.descriptor.poll_read_ready(cx).map_ok(drop)
    }

    /// Reads at least one byte. The end of the stream is `UnexpectedEof`.
    pub fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        loop {
            let mut readiness = ready!(self.descriptor.poll_read_ready(cx))?;
            match self.file().read(buffer) {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                Ok(count) => {
                    // After a short read the socket is drained, so tokio can skip the next read.
                    if count < buffer.len() {
                        readiness.clear_ready();
                    }
                    return Poll::Ready(Ok(count));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => readiness.clear_ready(),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    /// Calls `write` whenever the socket has room, until it returns something but `WouldBlock`.
    pub fn poll_write<T>(
        &self,
        cx: &mut Context<'_>,
        mut write: impl FnMut(&File) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        loop {
            match self.descriptor.try_io(Interest::WRITABLE, &mut write) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    ready!(self.descriptor.poll_write_ready(cx))?.retain_ready();
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                written => return Poll::Ready(written),
            }
        }
    }
}
