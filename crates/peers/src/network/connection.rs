//! The read and write halves of a framed connection to a peer, inbound or outbound.

use std::{
    io,
    os::fd::AsFd as _,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Buf as _;
use futures_util::StreamExt as _;
use tidelog_base::lock;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf},
    net::TcpStream,
    time::{Instant, timeout, timeout_at},
};
use tokio_rustls::TlsStream;
use tokio_util::{
    codec::FramedRead,
    either::Either,
    io::{InspectReader, InspectWriter},
};

use crate::{
    metrics::PeerMetrics,
    network::{ping_schedule::SLOW_PING_INTERVAL_MAX, tls},
    wire::{ConnectionError, FETCH_BYTES_MAX, Frame, FrameCodec, FrameKind, Purpose, WriteBuffer},
};

/// How long the node that opened a connection waits for any byte from the peer. This is two
/// election timeouts where a higher thread priority isn't permitted; with shorter election
/// timeouts, Raft does not wait for this connection.
pub(crate) const OUTBOUND_TIMEOUT: Duration = Duration::from_secs(1);
/// The read timeout of an accepted connection, on which the peer pings at least once a second
/// unless its last frame was a slow ping.
const INBOUND_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a rejected peer may take to close its connection.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);
/// The lowest throughput at which a link counts as alive, in bytes per second. Large frames get a
/// longer timeout.
const BYTES_PER_SECOND_MIN: usize = 1 << 20;

/// The allowance for the bytes other than records in a typical fetch response.
const FETCH_OVERHEAD_BYTES: usize = 64 << 10;

type Inspect = Box<dyn FnMut(&[u8]) + Send>;

/// A connection's bytes: plaintext on the left, TLS on the right.
pub(crate) type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// The read half of a peer connection, which decodes frames.
pub(crate) struct Reader {
    frames: FramedRead<InspectReader<ReadHalf<Stream>, Inspect>, FrameCodec>,
    last_received: LastReceived,
    /// Identifies the TLS session, if there is one.
    pub(crate) tls_exporter: Option<[u8; 32]>,
    /// Whether both nodes have proved a password.
    pub(crate) has_login: bool,
}

/// The write half of a peer connection, which sends frames.
pub(crate) struct Writer {
    socket: InspectWriter<WriteHalf<Stream>, Inspect>,
}

/// The time at which the last byte was received on a connection. Clones share the value.
#[derive(Debug, Clone)]
pub(crate) struct LastReceived(Arc<Mutex<Reception>>);

#[derive(Debug, Clone, Copy)]
struct Reception {
    at: Instant,
    /// The silence that the peer announced with its last frame.
    announced_silence: Duration,
}

impl Reception {
    fn now() -> Reception {
        Reception { at: Instant::now(), announced_silence: Duration::ZERO }
    }
}

impl LastReceived {
    pub(crate) fn get(&self) -> Instant {
        self.reception().at
    }

    /// Returns when the peer will have been silent for `timeout` longer than it announced.
    pub(crate) fn deadline(&self, timeout: Duration) -> Instant {
        let Reception { at, announced_silence } = *self.reception();
        at + announced_silence + timeout
    }

    fn update(&self) {
        *self.reception() = Reception::now();
    }

    fn on_frame(&self, kind: FrameKind) {
        self.reception().announced_silence = match kind {
            FrameKind::SlowPing => SLOW_PING_INTERVAL_MAX,
            _ => Duration::ZERO,
        };
    }

    fn reception(&self) -> MutexGuard<'_, Reception> {
        lock(&self.0)
    }
}

/// Splits a stream into a frame reader and a frame writer. `accepts` lists the frame kinds that the
/// peer may send first.
pub(crate) fn split(
    stream: Stream,
    accepts: &'static [FrameKind],
    metrics: &PeerMetrics,
) -> io::Result<(Reader, Writer)> {
    let tls_exporter = match &stream {
        Either::Left(_) => None,
        Either::Right(stream) => Some(tls::exporter(stream)?),
    };
    let last_received = LastReceived(Arc::new(Mutex::new(Reception::now())));
    let (read_half, write_half) = tokio::io::split(stream);
    let (received, sent) = (metrics.received_bytes.clone(), metrics.sent_bytes.clone());
    let updater = last_received.clone();
    let on_read: Inspect = Box::new(move |bytes| {
        received.inc_by(bytes.len() as u64);
        if !bytes.is_empty() {
            updater.update(); // EOF does not count as activity
        }
    });
    let on_write: Inspect = Box::new(move |bytes| sent.inc_by(bytes.len() as u64));
    let read_half = InspectReader::new(read_half, on_read);
    let write_half = InspectWriter::new(write_half, on_write);
    let frames = FramedRead::new(read_half, FrameCodec::new(accepts));
    let reader = Reader { frames, last_received, tls_exporter, has_login: false };
    Ok((reader, Writer { socket: write_half }))
}

/// Returns the timeout for transferring `bytes` at the lowest accepted throughput.
pub(crate) fn transfer_timeout(base_timeout: Duration, bytes: usize) -> Duration {
    base_timeout + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN as f64)
}

/// Moves a connection, with its TLS session, to the tokio runtime of the calling task.
pub(crate) fn move_to_current_runtime(
    (reader, writer): (Reader, Writer),
    metrics: &PeerMetrics,
) -> Result<(Reader, Writer), ConnectionError> {
    if !reader.frames.read_buffer().is_empty() {
        return Err(ConnectionError::Protocol(
            "the peer sent data before the handshake completed".to_owned(),
        ));
    }
    let read_half = reader.frames.into_inner().into_inner();
    let mut stream = read_half.unsplit(writer.socket.into_inner());
    let socket = match &mut stream {
        Either::Left(socket) => socket,
        Either::Right(tls) => tls.get_mut().0,
    };
    // A TLS stream only lends its socket, so replace the socket with a duplicate.
    *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    let (moved, writer) = split(stream, &[], metrics)?;
    Ok((Reader { has_login: reader.has_login, ..moved }, writer))
}

/// Sends a rejection, and waits until the peer has closed the connection.
pub(crate) async fn reject(mut stream: Stream, rejection: Frame) {
    let _ = stream.write_all_buf(&mut WriteBuffer::from(rejection)).await; // the peer may be gone
    linger(stream).await;
}

/// Ends this side of a connection, and discards what the peer still sends. Closing a socket with
/// unread bytes would reset it: the peer might miss the reason, and take this node for dead.
pub(crate) async fn linger(mut stream: Stream) {
    let _ = stream.shutdown().await;
    let mut unread = stream.take(FrameKind::Hello.bytes_max() as u64);
    let _ = timeout(LINGER_TIMEOUT, tokio::io::copy(&mut unread, &mut tokio::io::sink())).await;
}

impl From<io::Error> for ConnectionError {
    fn from(error: io::Error) -> ConnectionError {
        match tls::explain(&error) {
            Some(why) => ConnectionError::Rejected(why),
            // Frames have lengths, so nodes don't end TLS with `close_notify`.
            None if error.kind() == io::ErrorKind::UnexpectedEof => ConnectionError::Closed,
            None => ConnectionError::Io(error),
        }
    }
}

impl Reader {
    /// Configures an outbound connection to accept acknowledgements and responses.
    pub(crate) fn accept_responses(&mut self, purpose: Purpose) {
        let codec = self.frames.decoder_mut();
        match purpose {
            Purpose::Records => {
                codec.accepts = &[FrameKind::Ack, FrameKind::Response, FrameKind::Records];
                codec.expected_bytes = FETCH_BYTES_MAX + FETCH_OVERHEAD_BYTES;
            }
            _ => codec.accepts = &[FrameKind::Ack, FrameKind::Response],
        }
    }

    pub(crate) fn accept(&mut self, kinds: &'static [FrameKind]) {
        self.frames.decoder_mut().accepts = kinds;
    }

    pub(crate) fn last_received(&self) -> LastReceived {
        self.last_received.clone()
    }

    /// Reads the next frame, without a timeout. Cancel-safe.
    pub(crate) async fn read(&mut self) -> Result<Frame, ConnectionError> {
        self.frames.next().await.unwrap_or(Err(ConnectionError::Closed))
    }

    /// Reads the next frame from a peer that pings when idle, and fails if the peer goes silent.
    /// Cancel-safe.
    pub(crate) async fn read_with_timeout(&mut self) -> Result<Frame, ConnectionError> {
        loop {
            let deadline = self.last_received.deadline(INBOUND_TIMEOUT);
            match timeout_at(deadline, self.frames.next()).await {
                Ok(frame) => {
                    let frame = frame.unwrap_or(Err(ConnectionError::Closed))?;
                    self.last_received.on_frame(frame.kind);
                    return Ok(frame);
                }
                // a large frame is still arriving
                Err(_) if self.last_received.deadline(INBOUND_TIMEOUT) > deadline => {}
                Err(_) => return Err(ConnectionError::TimedOut(INBOUND_TIMEOUT)),
            }
        }
    }
}

impl Writer {
    /// Writes frames, without a timeout.
    pub(crate) async fn write(
        &mut self,
        frames: impl Into<WriteBuffer>,
    ) -> Result<(), ConnectionError> {
        self.socket.write_all_buf(&mut frames.into()).await?;
        Ok(self.socket.flush().await?) // TLS holds what a full socket did not take
    }

    /// Writes frames to a peer that reads continuously, and fails if the write takes too long.
    pub(crate) async fn write_with_timeout(
        &mut self,
        frames: impl Into<WriteBuffer>,
    ) -> Result<(), ConnectionError> {
        let frames = frames.into();
        let limit = transfer_timeout(INBOUND_TIMEOUT, frames.remaining());
        timeout(limit, self.write(frames)).await.unwrap_or(Err(ConnectionError::TimedOut(limit)))
    }
}
