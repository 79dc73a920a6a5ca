//! Drives an outbound connection: writes queued frames, and checks that the peer acknowledges each
//! one in time.

use std::{
    collections::VecDeque,
    convert::Infallible,
    future::{Future, poll_fn},
    sync::{Mutex, MutexGuard},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::FutureExt as _;
use tidelog_base::lock;
use tokio::time::{Instant, sleep_until};

use crate::{
    network::{
        connection::{LastReceived, OUTBOUND_TIMEOUT, Reader, Writer, transfer_timeout},
        ping_schedule::PingSchedule,
    },
    wire::{ConnectionError, Frame, FrameKind, WriteBuffer},
};

/// An on-demand connection is closed after this long with nothing but pings. It exceeds the timeout
/// of any request.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// The maximum number of unacknowledged frames on a connection.
const UNACKNOWLEDGED_MAX: usize = 1 << 16;

/// The source of the frames that an outbound connection sends.
pub(crate) trait FrameSource: Send {
    /// Returns the next frame, or `None` once the source is closed. Cancel-safe.
    fn next(&mut self) -> impl Future<Output = Option<Frame>> + Send;
    /// Returns whether a caller waits for a response to a frame that was sent.
    fn awaits_response(&self) -> bool;
}

/// Handles the acknowledgements and responses that arrive on an outbound connection.
pub(crate) trait ResponseHandler: Send + Sync {
    /// Records the time that the peer took to acknowledge a frame.
    fn on_ack(&self, round_trip: Duration);
    /// Handles a response frame from the peer.
    fn on_response(&self, frame: Frame) -> Result<(), ConnectionError>;
}

/// Runs the connection until it fails. With `close_when_idle`, it also ends after a long time
/// without traffic.
pub(crate) async fn run(
    (mut reader, mut writer): (Reader, Writer),
    source: &mut impl FrameSource,
    handler: &impl ResponseHandler,
    pings: &PingSchedule,
    close_when_idle: bool,
) -> Result<Infallible, ConnectionError> {
    let acks =
        AckTracker { last_received: reader.last_received(), unacknowledged: Mutex::default() };
    tokio::select! {
        biased; // process received acks before checking the timeout
        broken = read(&mut reader, handler, &acks) => broken,
        broken = write(&mut writer, source, &acks, pings, close_when_idle) => broken,
        broken = acks.timed_out() => Err(broken),
    }
}

async fn read(
    reader: &mut Reader,
    handler: &impl ResponseHandler,
    acks: &AckTracker,
) -> Result<Infallible, ConnectionError> {
    loop {
        let frame = reader.read().await?;
        match frame.kind {
            FrameKind::Ack => handler.on_ack(acks.acknowledged()?),
            _ => handler.on_response(frame)?,
        }
    }
}

/// Writes all frames that are queued with one system call. It never waits for more.
async fn write(
    writer: &mut Writer,
    source: &mut impl FrameSource,
    acks: &AckTracker,
    pings: &PingSchedule,
    close_when_idle: bool,
) -> Result<Infallible, ConnectionError> {
    let mut last_used = Instant::now();
    let mut ping_at = last_used + pings.delay();
    loop {
        let queued = tokio::select! {
            biased;
            frame = source.next() => Some(frame.ok_or(ConnectionError::Idle)?),
            () = sleep_until(ping_at) => None,
            () = pings.probe_requested() => None,
        };
        let frame;
        (frame, ping_at) = match queued {
            Some(frame) => {
                last_used = Instant::now();
                (frame, last_used + pings.delay())
            }
            None if close_when_idle && last_used.elapsed() > IDLE_MAX => {
                return Err(ConnectionError::Idle);
            }
            None => pings.next(source.awaits_response()),
        };
        acks.sent(frame.len())?;
        let mut frames = WriteBuffer::from(frame);
        while !frames.is_full()
            && let Some(frame) = source.next().now_or_never().flatten()
        {
            acks.sent(frame.len())?;
            frames.add(frame);
            ping_at = Instant::now() + pings.delay(); // the frame cancels a slow ping
        }
        writer.write(frames).await?;
    }
}

/// Tracks the frames that the peer has not acknowledged, to detect a dead connection.
struct AckTracker {
    last_received: LastReceived,
    /// The send time and length of each unacknowledged frame.
    unacknowledged: Mutex<VecDeque<(Instant, usize)>>,
}

impl AckTracker {
    fn sent(&self, bytes: usize) -> Result<(), ConnectionError> {
        let mut frames = self.frames();
        if frames.len() == UNACKNOWLEDGED_MAX {
            return Err(ConnectionError::Protocol(
                "the peer has stopped acknowledging messages".to_owned(),
            ));
        }
        frames.push_back((Instant::now(), bytes));
        Ok(())
    }

    fn acknowledged(&self) -> Result<Duration, ConnectionError> {
        match self.frames().pop_front() {
            Some((sent, _)) => Ok(sent.elapsed()),
            None => Err(ConnectionError::Protocol(
                "the peer acknowledged a message that was not sent".to_owned(),
            )),
        }
    }

    /// Completes when an acknowledgement is overdue and the peer has sent nothing else in the
    /// meantime.
    async fn timed_out(&self) -> ConnectionError {
        loop {
            // No waker is needed: `run` polls this right after the writer, which adds the frames.
            let oldest = |_: &mut Context<'_>| {
                self.frames().front().copied().map_or(Poll::Pending, Poll::Ready)
            };
            let (sent, bytes) = poll_fn(oldest).await;
            let limit = transfer_timeout(OUTBOUND_TIMEOUT, bytes);
            let deadline = sent.max(self.last_received.get()) + limit;
            if deadline <= Instant::now() {
                return ConnectionError::TimedOut(limit);
            }
            sleep_until(deadline).await;
        }
    }

    fn frames(&self) -> MutexGuard<'_, VecDeque<(Instant, usize)>> {
        lock(&self.unacknowledged)
    }
}
