//! One connection to another node, whoever opened it.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Buf as _;
use futures_util::StreamExt as _;
use tokio::{
    io::AsyncWriteExt as _,
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    time::{Instant, timeout, timeout_at},
};
use tokio_util::{
    codec::FramedRead,
    io::{InspectReader, InspectWriter},
};

use crate::{
    metrics::PeerMetrics,
    wire::{
        Broken, FETCH_BYTES_MAX, Frame, FrameCodec, Kind, PROTOCOL_VERSION_MIN, Purpose, Sending,
    },
};

/// How long the opener of a connection waits for a sign of life. Two election time-outs where
/// a higher priority isn't permitted; with shorter ones nobody waits for this connection.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(1);
/// How long the other side waits, who hears at least one ping a second.
const ACCEPTED_SILENCE_MAX: Duration = Duration::from_secs(4);
/// The slowest link that counts as alive, in bytes a second. Long frames get more time.
const BYTES_PER_SECOND_MIN: usize = 1 << 20;

/// What a usual answer with records has beside them.
const BESIDE_RECORDS: usize = 64 << 10;

type Inspect = Box<dyn FnMut(&[u8]) + Send>;

/// Reads frames.
pub(crate) struct Reader {
    frames: FramedRead<InspectReader<OwnedReadHalf, Inspect>, FrameCodec>,
    heard: Heard,
    /// The protocol version of the connection, which hello and welcome determine.
    pub(crate) version: u32,
}

/// Writes frames.
pub(crate) struct Writer {
    socket: InspectWriter<OwnedWriteHalf, Inspect>,
}

/// When the last byte came.
#[derive(Debug, Clone)]
pub(crate) struct Heard(Arc<Mutex<Instant>>);

impl Heard {
    pub(crate) fn at(&self) -> Instant {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }
}

/// Both directions of a socket. `accepts` is what the other side may send first.
pub(crate) fn split(
    socket: TcpStream,
    accepts: &'static [Kind],
    metrics: &PeerMetrics,
) -> Result<(Reader, Writer), Broken> {
    socket.set_nodelay(true)?;
    let heard = Heard(Arc::new(Mutex::new(Instant::now())));
    let (read_half, write_half) = socket.into_split();
    let (received, sent) = (metrics.received_bytes.clone(), metrics.sent_bytes.clone());
    let hears = heard.clone();
    let on_read: Inspect = Box::new(move |bytes| {
        received.inc_by(bytes.len() as u64);
        if !bytes.is_empty() {
            hears.now(); // the end of a connection is no sign of life
        }
    });
    let on_write: Inspect = Box::new(move |bytes| sent.inc_by(bytes.len() as u64));
    let read_half = InspectReader::new(read_half, on_read);
    let write_half = InspectWriter::new(write_half, on_write);
    let frames = FramedRead::new(read_half, FrameCodec::new(accepts));
    let reader = Reader { frames, heard, version: PROTOCOL_VERSION_MIN };
    Ok((reader, Writer { socket: write_half }))
}

/// How long the other side may take for this many bytes.
pub(crate) fn patience(silence_max: Duration, bytes: usize) -> Duration {
    silence_max + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN as f64)
}

/// Takes a connection over to the runtime of the task that calls this.
pub(crate) fn take_over(
    (reader, writer): (Reader, Writer),
    metrics: &PeerMetrics,
) -> Result<(Reader, Writer), Broken> {
    if !reader.frames.read_buffer().is_empty() {
        return Err(Broken::Bad("spoke before it was welcome".to_owned()));
    }
    let read_half = reader.frames.into_inner().into_inner();
    let socket = read_half.reunite(writer.socket.into_inner()).expect("two halves of one socket");
    let (moved, writer) = split(TcpStream::from_std(socket.into_std()?)?, &[], metrics)?;
    Ok((Reader { version: reader.version, ..moved }, writer))
}

impl Reader {
    /// This node has opened the connection, and hears what comes back.
    pub(crate) fn accept_replies(&mut self, purpose: Purpose) {
        let codec = self.frames.decoder_mut();
        match purpose {
            Purpose::Records => {
                codec.accepts = &[Kind::Ack, Kind::Reply, Kind::Records];
                codec.expected_bytes = FETCH_BYTES_MAX + BESIDE_RECORDS;
            }
            _ => codec.accepts = &[Kind::Ack, Kind::Reply],
        }
    }

    pub(crate) fn accept(&mut self, kinds: &'static [Kind]) {
        self.frames.decoder_mut().accepts = kinds;
    }

    pub(crate) fn heard(&self) -> Heard {
        self.heard.clone()
    }

    /// The next frame, however long it takes. May be dropped while it waits.
    pub(crate) async fn read(&mut self) -> Result<Frame, Broken> {
        self.frames.next().await.unwrap_or(Err(Broken::Closed))
    }

    /// The next frame of somebody who sends a ping when there is nothing else. May be dropped while
    /// it waits.
    pub(crate) async fn read_from_living(&mut self) -> Result<Frame, Broken> {
        loop {
            let deadline = self.heard.at() + ACCEPTED_SILENCE_MAX;
            match timeout_at(deadline, self.frames.next()).await {
                Ok(frame) => return frame.unwrap_or(Err(Broken::Closed)),
                Err(_) if self.heard.at() + ACCEPTED_SILENCE_MAX > deadline => {} // a long frame
                Err(_) => return Err(Broken::Silent(ACCEPTED_SILENCE_MAX)),
            }
        }
    }
}

impl Writer {
    /// Writes a frame, however long it takes.
    pub(crate) async fn write(&mut self, frame: Frame) -> Result<(), Broken> {
        Ok(self.socket.write_all_buf(&mut Sending::from(frame)).await?)
    }

    /// Writes frames to somebody who reads all the time.
    pub(crate) async fn write_to_living(
        &mut self,
        frames: impl Into<Sending>,
    ) -> Result<(), Broken> {
        let mut frames = frames.into();
        let limit = patience(ACCEPTED_SILENCE_MAX, frames.remaining());
        match timeout(limit, self.socket.write_all_buf(&mut frames)).await {
            Ok(written) => Ok(written?),
            Err(_) => Err(Broken::Silent(limit)),
        }
    }
}
