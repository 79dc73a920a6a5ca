//! Detects that the process has paused, so that requests may have waited in their sockets.

use std::{
    convert::Infallible,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use crate::socket::Socket;

/// No client gives up on a request sooner.
pub(crate) const PAUSE_MIN: Duration = Duration::from_secs(1);
/// How long after a pause its requests may still be unread.
const BACKLOG_TIME: Duration = Duration::from_secs(10);

/// Finds a pause as a gap between two ticks. Its times are milliseconds since `created`.
#[derive(Debug)]
pub(crate) struct PauseDetector {
    created: Instant,
    last_tick_ms: AtomicU64,
    backlog_until_ms: AtomicU64,
}

impl PauseDetector {
    pub fn new(created: Instant) -> PauseDetector {
        PauseDetector { created, last_tick_ms: 0.into(), backlog_until_ms: 0.into() }
    }

    pub async fn run(&self) -> Infallible {
        loop {
            self.tick(Instant::now());
            tokio::time::sleep(PAUSE_MIN / 2).await;
        }
    }

    /// Returns whether a client has closed while the input that was read at `arrived` was delayed.
    /// Without a delay it has only exited, and will send nothing again.
    pub fn has_client_given_up(&self, socket: &Socket, arrived: Instant, now: Instant) -> bool {
        let is_delayed = now >= arrived + PAUSE_MIN || self.has_paused(now);
        is_delayed && (socket.has_tls_ended() || socket.is_peer_closed())
    }

    /// Returns whether a pause has ended recently, also before the tick that follows it.
    fn has_paused(&self, now: Instant) -> bool {
        self.is_tick_overdue(now)
            || self.milliseconds(now) < self.backlog_until_ms.load(Ordering::SeqCst)
    }

    fn tick(&self, now: Instant) {
        if self.is_tick_overdue(now) {
            self.backlog_until_ms.store(self.milliseconds(now + BACKLOG_TIME), Ordering::SeqCst);
        }
        self.last_tick_ms.store(self.milliseconds(now), Ordering::SeqCst);
    }

    fn is_tick_overdue(&self, now: Instant) -> bool {
        let last_tick = Duration::from_millis(self.last_tick_ms.load(Ordering::SeqCst));
        now >= self.created + last_tick + PAUSE_MIN
    }

    fn milliseconds(&self, time: Instant) -> u64 {
        time.duration_since(self.created).as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gap_between_ticks_is_a_pause_and_it_counts_for_ten_seconds() {
        let start = Instant::now();
        let detector = PauseDetector::new(start);
        for ms in (0..2000).chain(5000..20_000).step_by(500) {
            let (now, expected) = (start + Duration::from_millis(ms), (5000..15_000).contains(&ms));
            assert_eq!(detector.has_paused(now), expected, "before the tick at {ms} ms");
            detector.tick(now);
            assert_eq!(detector.has_paused(now), expected, "after the tick at {ms} ms");
        }
    }
}
