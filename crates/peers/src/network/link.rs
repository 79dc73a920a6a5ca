//! Drives a connection that this node opened: writes what there is to send, and watches that each
//! frame is acknowledged.

use std::{
    collections::VecDeque,
    future::Future,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, sleep_until, timeout};

use crate::{
    network::connection::{Heard, Reader, SILENCE_MAX, Writer, patience},
    wire::{Broken, Frame, Kind},
};

/// After so long without a frame comes a ping.
pub(crate) const PING_EVERY: Duration = Duration::from_millis(500);
/// After so long with nothing but pings a connection that may rest is closed. Longer than any
/// question may take.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// Most frames that may wait for their acknowledgement.
const UNACKNOWLEDGED_MAX: usize = 1 << 16;

/// Where the frames of a connection come from, and where its replies go.
pub(crate) trait Traffic: Send {
    /// The next frame, in this protocol version; `None` when there will never be one again. May be
    /// dropped while it waits.
    fn next(&mut self, version: u32) -> impl Future<Output = Option<Frame>> + Send;
}

/// Hears what comes back.
pub(crate) trait Hears: Send + Sync {
    /// A frame was acknowledged after this time.
    fn round_trip(&self, round_trip: Duration);
    /// The other side answers a question.
    fn reply(&self, frame: Frame, version: u32) -> Result<(), Broken>;
}

/// Runs until the connection breaks. `may_rest`: it is closed when nothing was sent for long.
pub(crate) async fn run(
    (mut reader, mut writer): (Reader, Writer),
    traffic: &mut impl Traffic,
    hears: &impl Hears,
    may_rest: bool,
) -> Broken {
    let pulse = Pulse { heard: reader.heard(), unacknowledged: Mutex::default() };
    let version = reader.version;
    let broken = tokio::select! {
        biased; // what has come counts before the time that it took
        broken = read(&mut reader, hears, &pulse) => broken,
        broken = write(&mut writer, version, traffic, &pulse, may_rest) => broken,
        broken = pulse.stops() => Err(broken),
    };
    let Err(broken) = broken;
    broken
}

async fn read(
    reader: &mut Reader,
    hears: &impl Hears,
    pulse: &Pulse,
) -> Result<std::convert::Infallible, Broken> {
    loop {
        let frame = reader.read().await?;
        match frame.kind {
            Kind::Ack => hears.round_trip(pulse.acknowledged()?),
            _ => hears.reply(frame, reader.version)?,
        }
    }
}

async fn write(
    writer: &mut Writer,
    version: u32,
    traffic: &mut impl Traffic,
    pulse: &Pulse,
    may_rest: bool,
) -> Result<std::convert::Infallible, Broken> {
    let mut used = Instant::now();
    loop {
        let frame = match timeout(PING_EVERY, traffic.next(version)).await {
            Ok(Some(frame)) => {
                used = Instant::now();
                frame
            }
            Ok(None) => return Err(Broken::Idle),
            Err(_) if may_rest && used.elapsed() > IDLE_MAX => return Err(Broken::Idle),
            Err(_) => Frame::PING,
        };
        pulse.sent(frame.len())?;
        writer.write(frame).await?;
    }
}

/// The frames that the other side has not acknowledged.
struct Pulse {
    heard: Heard,
    /// When each was sent, and its length.
    unacknowledged: Mutex<VecDeque<(Instant, usize)>>,
}

impl Pulse {
    fn sent(&self, bytes: usize) -> Result<(), Broken> {
        let mut frames = self.frames();
        if frames.len() == UNACKNOWLEDGED_MAX {
            return Err(Broken::Bad("reads frames and acknowledges none".to_owned()));
        }
        frames.push_back((Instant::now(), bytes));
        Ok(())
    }

    fn acknowledged(&self) -> Result<Duration, Broken> {
        match self.frames().pop_front() {
            Some((sent, _)) => Ok(sent.elapsed()),
            None => Err(Broken::Bad("acknowledged a frame that nobody sent".to_owned())),
        }
    }

    /// Waits until the other side has said nothing for too long, though it should have.
    async fn stops(&self) -> Broken {
        loop {
            let now = Instant::now();
            let oldest = self.frames().front().copied();
            let (deadline, limit) = match oldest {
                Some((sent, bytes)) => {
                    let limit = patience(SILENCE_MAX, bytes);
                    (sent.max(self.heard.at()) + limit, limit)
                }
                None => (now + SILENCE_MAX, SILENCE_MAX),
            };
            if deadline <= now {
                return Broken::Silent(limit);
            }
            sleep_until(deadline).await;
        }
    }

    fn frames(&self) -> MutexGuard<'_, VecDeque<(Instant, usize)>> {
        self.unacknowledged.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
