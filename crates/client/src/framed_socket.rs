//! A client socket that sends and receives frames, with no task of its own.

use std::{
    borrow::Cow,
    cell::RefCell,
    collections::VecDeque,
    future::poll_fn,
    io::{self, IoSlice, Write as _},
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use tidelog_security::tls::TlsSession;

use crate::{
    login::Login,
    security_error::{NO_TLS_REMEDY, SecurityError},
    socket::Socket,
};

/// The maximum size of one read, except for direct reads into a response's buffer.
const SCRATCH_BYTES: usize = 256 * 1024;
/// A response that still lacks this many bytes is read directly into its own buffer.
const DIRECT_BYTES_MIN: usize = 64 * 1024;
/// The maximum number of slices in one vectored write.
const SLICES_MAX: usize = 128;
/// The size of a frame's length prefix.
const LENGTH_LEN: usize = 4;

thread_local! {
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; SCRATCH_BYTES]);
}

/// One connection to a broker. Frames are sent unchanged and received without their length prefix.
///
/// A SASL session is renewed between two requests, unseen by the caller. That takes responses, so
/// the caller must poll [`Wire::poll_frames`] while [`Wire::poll_flush`] is pending.
pub struct Wire {
    server: String,
    socket: Socket,
    tls: Option<Box<TlsSession>>,
    login: Option<Box<Login>>,
    outgoing: VecDeque<Bytes>,
    /// The number of bytes already written from the first outgoing buffer.
    position: usize,
    /// The buffers that wait for the end of a login.
    held: VecDeque<Bytes>,
    /// Whether the next buffer begins a frame, as the first one after a flush does.
    is_at_frame_start: bool,
    incoming: Incoming,
}

/// A partly received response. Its buffer never exceeds the length in its prefix.
#[derive(Debug)]
struct Incoming {
    bytes_max: usize,
    handed_over_from: usize,
    length: [u8; LENGTH_LEN],
    length_filled: usize,
    body: Vec<u8>,
    body_len: usize,
}

impl Wire {
    pub(crate) fn new(server: &str, socket: Socket, response_bytes_max: usize) -> Wire {
        Wire {
            server: server.to_owned(),
            socket,
            tls: None,
            login: None,
            outgoing: VecDeque::new(),
            position: 0,
            held: VecDeque::new(),
            is_at_frame_start: true,
            incoming: Incoming::new(response_bytes_max),
        }
    }

    /// Runs the TLS handshake. All later frames are encrypted.
    pub(crate) async fn start_tls(&mut self, session: TlsSession) -> io::Result<()> {
        self.tls = Some(Box::new(session));
        let handshake = poll_fn(|cx| {
            loop {
                let tls =
                    self.tls.as_mut().expect("the TLS session must exist during the handshake");
                ready!(self.socket.poll_write(cx, |mut socket| tls.flush(&mut socket)))?;
                if !tls.is_handshaking() {
                    return Poll::Ready(Ok(()));
                }
                ready!(self.poll_read(cx, &mut |_| {}))?;
            }
        });
        handshake
            .await
            .map_err(|error| self.explain_close(error, "the TLS handshake", NO_TLS_REMEDY))
    }

    /// Runs the first SASL login.
    pub(crate) async fn log_in(&mut self, mut login: Login) -> io::Result<()> {
        login.start();
        self.login = Some(Box::new(login));
        let remedy = match self.tls {
            Some(_) => {
                "a broker closes connections while it is unable to verify credentials; the \
                 broker's log says why"
            }
            None => "if this port has TLS, set security.protocol=SASL_SSL in --command-config",
        };
        let exchange = poll_fn(|cx| {
            while self.is_logging_in() {
                let _ = self.poll_flush(cx)?;
                ready!(self.poll_frames(cx, |_| {}))?;
            }
            Poll::Ready(Ok(()))
        });
        exchange.await.map_err(|error| self.explain_close(error, "the SASL login", remedy))
    }

    /// Returns whether the broker is on this machine.
    pub(crate) fn is_local(&self) -> bool {
        self.socket.is_local
    }

    /// Queues a frame, or part of one, for sending. All parts must be queued before the next poll.
    pub fn push(&mut self, piece: Bytes) {
        if piece.is_empty() {
            return;
        }
        if std::mem::take(&mut self.is_at_frame_start)
            && let Some(login) = self.login.as_mut().filter(|login| login.needs_renewal())
        {
            login.start();
        }
        let queue = if self.is_logging_in() { &mut self.held } else { &mut self.outgoing };
        queue.push_back(piece);
    }

    /// Returns the number of queued buffers that are not fully sent.
    #[must_use]
    pub fn unsent(&self) -> usize {
        self.outgoing.len() + self.held.len()
    }

    /// Writes the queued buffers with vectored writes. Ready once the kernel has accepted them all.
    ///
    /// # Errors
    /// If a write fails. The connection is then unusable.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_at_frame_start = true;
        if let Some(login) = &mut self.login {
            self.outgoing.extend(login.first_request(cx)?);
        }
        while !self.outgoing.is_empty() {
            let count = ready!(self.poll_write(cx))?;
            self.sent(count);
        }
        if self.held.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Reads once, and passes each complete response to `on_frame`. Pending if the socket has no
    /// data. After `Ready`, there may be more to flush.
    ///
    /// # Errors
    /// `UnexpectedEof` if the broker closed the connection, `InvalidData` for an invalid length
    /// prefix, a wrapped [`SecurityError`], or any other I/O error.
    pub fn poll_frames(
        &mut self,
        cx: &mut Context<'_>,
        mut on_frame: impl FnMut(&[u8]),
    ) -> Poll<io::Result<()>> {
        self.poll_owned_frames(cx, |frame| on_frame(&frame))
    }

    /// Lets responses of at least this size leave with their buffer, instead of being copied.
    pub(crate) fn hand_over_from(&mut self, bytes: usize) {
        self.incoming.handed_over_from = bytes;
    }

    /// Returns the size of the response that is being received, or 0.
    pub(crate) fn incoming_bytes(&self) -> usize {
        if self.incoming.missing() > 0 { self.incoming.body_len } else { 0 }
    }

    /// Returns how many bytes of that response have arrived.
    pub(crate) fn arrived_bytes(&self) -> usize {
        self.incoming_bytes() - self.incoming.missing()
    }

    /// Like [`Wire::poll_frames`], but a large frame may own its buffer.
    pub(crate) fn poll_owned_frames(
        &mut self,
        cx: &mut Context<'_>,
        mut on_frame: impl FnMut(Cow<'_, [u8]>),
    ) -> Poll<io::Result<()>> {
        if !self.is_logging_in() {
            return self.poll_read(cx, &mut on_frame);
        }
        let mut response = None;
        ready!(self.poll_read(cx, &mut |frame| match Login::is_response(&frame) {
            true => response = Some(Bytes::copy_from_slice(&frame)),
            false => on_frame(frame),
        }))?;
        if let Some((login, response)) = self.login.as_mut().zip(response) {
            match login.on_response(response)? {
                Some(request) => self.outgoing.push_back(request),
                None => self.outgoing.append(&mut self.held),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn is_logging_in(&self) -> bool {
        self.login.as_ref().is_some_and(|login| login.is_in_progress())
    }

    fn explain_close(&self, error: io::Error, phase: &str, remedy: &'static str) -> io::Error {
        match is_closed_by_peer(&error) {
            true => SecurityError::closed(&self.server, phase, remedy).into(),
            false => error,
        }
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let mut filled = 0;
        for (slice, piece) in slices.iter_mut().zip(&self.outgoing) {
            *slice = IoSlice::new(if filled == 0 { &piece[self.position..] } else { piece });
            filled += 1;
        }
        self.socket.poll_write(cx, |mut socket| match &mut self.tls {
            Some(tls) => tls.write(&mut socket, &slices[..filled]),
            None => socket.write_vectored(&slices[..filled]),
        })
    }

    fn sent(&mut self, count: usize) {
        self.position += count;
        while let Some(front) = self.outgoing.front() {
            if self.position < front.len() {
                break;
            }
            self.position -= front.len();
            self.outgoing.pop_front();
        }
    }

    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        on_frame: &mut impl FnMut(Cow<'_, [u8]>),
    ) -> Poll<io::Result<()>> {
        match &self.tls {
            Some(tls) if tls.is_peer_closed() => {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            None if self.incoming.missing() >= DIRECT_BYTES_MIN => {
                return self.poll_read_direct(cx, on_frame);
            }
            _ => {}
        }
        SCRATCH.with_borrow_mut(|scratch| {
            let count = ready!(self.socket.poll_read(cx, scratch))?;
            Poll::Ready(self.receive(&scratch[..count], on_frame))
        })
    }

    fn receive(
        &mut self,
        received: &[u8],
        on_frame: &mut impl FnMut(Cow<'_, [u8]>),
    ) -> io::Result<()> {
        let Some(tls) = &mut self.tls else { return self.incoming.take(received, on_frame) };
        let mut taken = Ok(());
        let decrypted = tls.decrypt(received, |plaintext| {
            if taken.is_ok() {
                taken = self.incoming.take(plaintext, on_frame);
            }
        });
        if let Err(error) = decrypted {
            // The alert lets the broker log the reason too.
            tls.close(&mut self.socket.file());
            return Err(SecurityError::from_tls(&self.server, &error).into());
        }
        taken
    }

    fn poll_read_direct(
        &mut self,
        cx: &mut Context<'_>,
        on_frame: &mut impl FnMut(Cow<'_, [u8]>),
    ) -> Poll<io::Result<()>> {
        // Zeroing the buffer is wasted while there is nothing to read.
        ready!(self.socket.poll_readable(cx))?;
        let (filled, missing) = (self.incoming.body.len(), self.incoming.missing());
        let body = &mut self.incoming.body;
        // Growing it in steps would copy it. Its pages cost nothing until they are filled.
        body.reserve_exact(missing);
        body.resize(filled + missing.min(4 * SCRATCH_BYTES), 0);
        let read = self.socket.poll_read(cx, &mut body[filled..]);
        body.truncate(filled + if let Poll::Ready(Ok(count)) = read { count } else { 0 });
        read.map_ok(|_| self.incoming.deliver(on_frame))
    }
}

/// Returns whether an error says that the other end has closed the connection.
#[must_use]
pub fn is_closed_by_peer(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

impl Incoming {
    fn new(bytes_max: usize) -> Incoming {
        Incoming {
            bytes_max,
            handed_over_from: usize::MAX,
            length: [0; 4],
            length_filled: 0,
            body: Vec::new(),
            body_len: 0,
        }
    }

    /// Returns the bytes still missing from the current response, or 0 if its length is not known
    /// yet.
    fn missing(&self) -> usize {
        if self.length_filled < LENGTH_LEN { 0 } else { self.body_len - self.body.len() }
    }

    fn take(
        &mut self,
        mut input: &[u8],
        on_frame: &mut impl FnMut(Cow<'_, [u8]>),
    ) -> io::Result<()> {
        while !input.is_empty() {
            if self.length_filled < LENGTH_LEN {
                self.take_length(&mut input)?;
                if self.length_filled < LENGTH_LEN {
                    break;
                }
            }
            let missing = self.missing();
            if self.body.is_empty() && input.len() >= missing {
                // The read contains the whole response, so no copy is needed.
                on_frame(input[..missing].into());
                input = &input[missing..];
                self.length_filled = 0;
                continue;
            }
            let (part, rest) = input.split_at(missing.min(input.len()));
            self.body.extend_from_slice(part);
            input = rest;
            self.deliver(on_frame);
        }
        Ok(())
    }

    fn take_length(&mut self, input: &mut &[u8]) -> io::Result<()> {
        let (part, rest) = input.split_at((LENGTH_LEN - self.length_filled).min(input.len()));
        self.length[self.length_filled..][..part.len()].copy_from_slice(part);
        self.length_filled += part.len();
        *input = rest;
        if self.length_filled == LENGTH_LEN {
            let length = i32::from_be_bytes(self.length);
            self.body_len = usize::try_from(length)
                .ok()
                .filter(|length| (1..=self.bytes_max).contains(length))
                .ok_or_else(|| {
                    let message = match &self.length {
                        b"HTTP" => "it speaks HTTP, not Kafka's protocol".to_owned(),
                        // A TLS record header (such as an alert) of any version.
                        [20..=23, 3, ..] => {
                            "it speaks TLS, which needs security.protocol=SSL or SASL_SSL in \
                             --command-config"
                                .to_owned()
                        }
                        _ => format!(
                            "it does not speak Kafka's protocol: it announced a response of \
                             {length} bytes"
                        ),
                    };
                    io::Error::new(io::ErrorKind::InvalidData, message)
                })?;
        }
        Ok(())
    }

    /// Passes the body to `on_frame` if it is complete.
    fn deliver(&mut self, on_frame: &mut impl FnMut(Cow<'_, [u8]>)) {
        if self.body.len() == self.body_len {
            match self.body_len >= self.handed_over_from {
                true => on_frame(std::mem::take(&mut self.body).into()),
                false => on_frame(self.body[..].into()),
            }
            self.body.clear();
            self.length_filled = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_framed_however_the_stream_is_split() {
        let sent: Vec<Vec<u8>> = vec![b"a".to_vec(), vec![7; 300], b"xyz".to_vec()];
        let mut stream = Vec::new();
        for frame in &sent {
            stream.extend_from_slice(&(frame.len() as u32).to_be_bytes());
            stream.extend_from_slice(frame);
        }
        for step in 1..stream.len() {
            let mut incoming = Incoming::new(1000);
            let mut received: Vec<Vec<u8>> = Vec::new();
            for piece in stream.chunks(step) {
                let mut on_frame = |frame: Cow<'_, [u8]>| received.push(frame.into_owned());
                incoming.take(piece, &mut on_frame).expect("lengths within bounds");
            }
            assert_eq!(received, sent, "cut every {step} bytes");
        }
    }

    #[test]
    fn foreign_protocols_are_detected_by_their_first_bytes() {
        for (said, expected) in [(b"HTTP", "HTTP"), (&[21, 3, 3, 0], "TLS"), (b"SSH-", "Kafka's")] {
            let taken = Incoming::new(1000).take(said, &mut |_| {});
            let error = taken.expect_err("no length").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_length_out_of_bounds_is_an_error() {
        for length in [-1_i32, 0, 1001] {
            let taken = Incoming::new(1000).take(&length.to_be_bytes(), &mut |_| {});
            assert_eq!(taken.map_err(|e| e.kind()), Err(io::ErrorKind::InvalidData), "{length}");
        }
    }
}
