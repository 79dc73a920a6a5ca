//! A client connection's transport: every read and write of a connection goes through [`Socket`].
//!
//! No call blocks: one that can't proceed returns `WouldBlock`. I/O takes `&mut self`, so that a
//! transport with state, such as TLS, needs no change in the callers.

use std::{
    io::{self, IoSlice},
    task::{Context, Poll},
};

use rustix::{
    buffer::spare_capacity,
    event::{PollFd, PollFlags, Timespec, poll},
    fs::sendfile,
    net::{SendAncillaryBuffer, SendFlags, sendmsg},
};
use tidelog_types::FileBytes;
use tokio::{io::Interest, net::TcpStream};

/// An accepted connection.
pub(crate) struct Socket {
    stream: TcpStream,
}

impl Socket {
    pub fn new(stream: TcpStream) -> Socket {
        Socket { stream }
    }

    pub fn poll_read_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.poll_read_ready(cx)
    }

    pub fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.poll_write_ready(cx)
    }

    /// Reads once into `buffer`. Returns 0 at the end of the stream.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        try_read(&self.stream, buffer.len(), || Ok(rustix::io::read(&self.stream, buffer)?))
    }

    /// Reads once into the spare capacity of `body`, where the caller expects `wanted` bytes.
    pub fn read_spare(&mut self, body: &mut Vec<u8>, wanted: usize) -> io::Result<usize> {
        try_read(&self.stream, wanted, || Ok(rustix::io::read(&self.stream, spare_capacity(body))?))
    }

    /// Bytes that have arrived and are not read yet.
    pub fn unread_bytes(&self) -> u64 {
        rustix::io::ioctl_fionread(&self.stream).unwrap_or(0)
    }

    /// Returns whether the client has closed or reset the connection, even if unread data remains.
    pub fn is_peer_closed(&self) -> bool {
        let mut asked = [PollFd::new(&self.stream, PollFlags::RDHUP)];
        // `poll` reports a reset regardless of the requested flags.
        poll(&mut asked, Some(&Timespec::default())).is_ok() && !asked[0].revents().is_empty()
    }

    /// Writes once and sends the bytes immediately.
    pub fn write(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.stream.try_write_vectored(slices)
    }

    /// Writes with `MSG_MORE`, so that a small header does not get its own packet ahead of a large
    /// body.
    pub fn write_more(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut control = SendAncillaryBuffer::default();
        self.stream.try_io(Interest::WRITABLE, || {
            Ok(sendmsg(&self.stream, slices, &mut control, SendFlags::MORE | SendFlags::NOSIGNAL)?)
        })
    }

    /// Sends file bytes from the page cache with `sendfile`.
    ///
    /// # Errors
    /// [`io::ErrorKind::UnexpectedEof`] if the file was truncated meanwhile. The response length
    /// has already been sent, so the connection must close.
    pub fn send_file(&mut self, file: &FileBytes) -> io::Result<usize> {
        let mut position = file.position;
        let sent = self.stream.try_io(Interest::WRITABLE, || {
            Ok(sendfile(&self.stream, &*file.file, Some(&mut position), file.len)?)
        })?;
        if sent == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(sent) }
    }
}

/// Reads once. A short read has drained the socket, so it clears tokio's readiness to save a
/// syscall.
fn try_read(
    socket: &TcpStream,
    requested: usize,
    read: impl FnOnce() -> io::Result<usize>,
) -> io::Result<usize> {
    let mut outcome = Err(io::ErrorKind::WouldBlock.into());
    let result = socket.try_io(Interest::READABLE, || {
        outcome = read();
        match outcome {
            Ok(count) if count == 0 || count == requested => Ok(()),
            Ok(_) => Err(io::ErrorKind::WouldBlock.into()),
            Err(ref error) => Err(error.kind().into()),
        }
    });
    match result {
        Ok(()) | Err(_) => outcome,
    }
}
