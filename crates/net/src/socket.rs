//! A client connection's transport: every read and write of a connection goes through [`Socket`].
//!
//! No call blocks: one that can't proceed returns `WouldBlock`. It uses `recv` and `sendmsg`, which
//! skip the file system's permission checks and notifications that `read` and `writev` pass.

use std::{
    io::{self, IoSlice, Write},
    os::fd::{AsFd, BorrowedFd},
    task::{Context, Poll, ready},
};

use rustix::{
    buffer::spare_capacity,
    event::{PollFd, PollFlags, Timespec, poll},
    fs::sendfile,
    net::{RecvFlags, SendAncillaryBuffer, SendFlags, Shutdown, recv, sendmsg, shutdown},
};
use tidelog_security::tls::TlsSession;
use tidelog_types::FileBytes;
use tokio::{
    io::Interest,
    net::{TcpStream, UnixStream},
};

/// The most plaintext in one TLS record.
const RECORD_BYTES_MAX: usize = 16 * 1024;

/// An accepted connection.
pub(crate) struct Socket {
    stream: Stream,
    /// The TLS session, which the handshake creates. It encrypts all writes.
    pub tls: Option<Box<TlsSession>>,
    /// Whether the last read filled its buffer, and so may have left bytes behind.
    pub was_last_read_full: bool,
}

enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Socket {
    pub fn tcp(stream: TcpStream) -> Socket {
        Socket { stream: Stream::Tcp(stream), tls: None, was_last_read_full: false }
    }

    pub fn unix(stream: UnixStream) -> Socket {
        Socket { stream: Stream::Unix(stream), tls: None, was_last_read_full: false }
    }

    pub fn poll_read_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &self.stream {
            // After `close_notify`, a client may keep its socket open and wait for ours.
            _ if self.has_tls_ended() => Poll::Ready(Ok(())),
            Stream::Tcp(stream) => stream.poll_read_ready(cx),
            Stream::Unix(stream) => stream.poll_read_ready(cx),
        }
    }

    pub fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &self.stream {
            Stream::Tcp(stream) => stream.poll_write_ready(cx),
            Stream::Unix(stream) => stream.poll_write_ready(cx),
        }
    }

    /// Reads once into `buffer`, without decrypting. Returns 0 at the end of the stream.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.has_tls_ended() {
            return Ok(0);
        }
        self.try_read(buffer.len(), |stream| Ok(recv(stream, buffer, RecvFlags::empty())?.0))
    }

    /// Reads once into the spare capacity of `body`, where the caller expects `wanted` bytes.
    pub fn read_spare(&mut self, body: &mut Vec<u8>, wanted: usize) -> io::Result<usize> {
        assert!(self.tls.is_none(), "a TLS connection was read without decryption");
        assert_eq!(body.capacity() - body.len(), wanted, "a read would pass its request's end");
        self.try_read(
            wanted,
            |stream| Ok(recv(stream, spare_capacity(body), RecvFlags::empty())?.0),
        )
    }

    /// As [`Socket::read`], and then passes all plaintext that can be decrypted to `on_plaintext`.
    pub fn read_tls(
        &mut self,
        buffer: &mut [u8],
        on_plaintext: impl FnMut(&[u8]),
    ) -> io::Result<usize> {
        let count = self.read(buffer)?;
        let session =
            self.tls.as_mut().expect("a TLS connection must have a session after its handshake");
        let decrypted = session.decrypt(&buffer[..count], on_plaintext);
        decrypted.map(|()| count).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Bytes that have arrived and are not read yet.
    pub fn unread_bytes(&self) -> u64 {
        rustix::io::ioctl_fionread(&self.stream).unwrap_or(0)
    }

    /// Returns the fewest unread bytes that can yield `wanted` bytes of requests. A TLS session may
    /// hold most of a record already.
    pub fn unread_bytes_needed(&self, wanted: usize) -> usize {
        if self.tls.is_some() { wanted.saturating_sub(RECORD_BYTES_MAX).max(1) } else { wanted }
    }

    /// Returns whether the client has closed or reset the connection, even if unread data remains.
    pub fn is_peer_closed(&self) -> bool {
        self.has_event(PollFlags::RDHUP)
    }

    /// Returns whether the client has reset the connection.
    pub fn is_reset(&self) -> bool {
        self.has_event(PollFlags::empty())
    }

    /// Writes once and sends the bytes immediately. After a short write or `WouldBlock`, the next
    /// write must continue with the first unwritten byte.
    pub fn write(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match &mut self.tls {
            Some(session) => session.write(&mut self.stream, slices),
            None => self.stream.write_vectored(slices),
        }
    }

    /// Writes with `MSG_MORE`, so that a small header does not get its own packet ahead of a large
    /// body.
    pub fn write_more(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        if self.tls.is_some() {
            return self.write(slices);
        }
        self.stream.send(slices, SendFlags::MORE)
    }

    /// Sends file bytes from the page cache with `sendfile`.
    ///
    /// # Errors
    /// [`io::ErrorKind::UnexpectedEof`] if the file was truncated meanwhile. The response length
    /// has already been sent, so the connection must close.
    pub fn send_file(&mut self, file: &FileBytes) -> io::Result<usize> {
        assert!(self.tls.is_none(), "`sendfile` would send the records unencrypted");
        let mut position = file.position;
        let sent = self.stream.try_io(Interest::WRITABLE, || {
            Ok(sendfile(&self.stream, &*file.file, Some(&mut position), file.len)?)
        })?;
        if sent == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(sent) }
    }

    /// Writes the session's pending handshake messages.
    pub fn poll_flush_handshake(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(session) = &mut self.tls {
            match session.flush(&mut self.stream) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    ready!(self.poll_write_ready(cx))?;
                }
                flushed => return Poll::Ready(flushed),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Ends the output, and discards input until the client closes too.
    pub fn poll_close(&mut self, cx: &mut Context<'_>, scratch: &mut [u8]) -> Poll<io::Result<()>> {
        if let Some(mut session) = self.tls.take() {
            session.close(&mut self.stream);
        }
        shutdown(&self.stream, Shutdown::Write).map_err(io::Error::from)?;
        loop {
            ready!(self.poll_read_ready(cx))?;
            match self.read(scratch) {
                Ok(0) => return Poll::Ready(Ok(())),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                    return Poll::Ready(Err(error));
                }
                Ok(_) | Err(_) => {}
            }
        }
    }

    pub fn has_tls_ended(&self) -> bool {
        self.tls.as_ref().is_some_and(|session| session.is_peer_closed())
    }

    /// Reads once. A short read has drained the socket, so it clears tokio's readiness to save a
    /// syscall.
    fn try_read(
        &mut self,
        requested: usize,
        read: impl FnOnce(&Stream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let mut outcome = Err(io::ErrorKind::WouldBlock.into());
        let result = self.stream.try_io(Interest::READABLE, || {
            outcome = read(&self.stream);
            match outcome {
                Ok(count) if count == 0 || count == requested => Ok(()),
                Ok(_) => Err(io::ErrorKind::WouldBlock.into()),
                Err(ref error) => Err(error.kind().into()),
            }
        });
        self.was_last_read_full = outcome.as_ref().is_ok_and(|count| *count == requested);
        match result {
            Ok(()) | Err(_) => outcome,
        }
    }

    /// Returns whether one of the events or a reset has occurred. `poll` always reports a reset.
    fn has_event(&self, events: PollFlags) -> bool {
        let mut polled = [PollFd::new(&self.stream, events)];
        poll(&mut polled, Some(&Timespec::default())).is_ok() && !polled[0].revents().is_empty()
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Some(session) = &mut self.tls {
            session.close(&mut self.stream);
        }
    }
}

impl Stream {
    fn send(&self, slices: &[IoSlice<'_>], flags: SendFlags) -> io::Result<usize> {
        let (mut control, flags) = (SendAncillaryBuffer::default(), flags | SendFlags::NOSIGNAL);
        self.try_io(Interest::WRITABLE, || Ok(sendmsg(self, slices, &mut control, flags)?))
    }

    fn try_io<T>(&self, interest: Interest, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        match self {
            Stream::Tcp(stream) => stream.try_io(interest, call),
            Stream::Unix(stream) => stream.try_io(interest, call),
        }
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Stream::Tcp(stream) => stream.as_fd(),
            Stream::Unix(stream) => stream.as_fd(),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.send(slices, SendFlags::empty())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
