//! Detects that a client has closed its connection, before the requests ahead of that are handled.
//!
//! The event that wakes a connection also reports a close, at no cost. But if the process pauses
//! between that event and the read, the event is stale, and the read returns all that the client
//! has sent meanwhile. So a connection that finds several requests sometimes asks the kernel.
//! So does a new connection, which tokio reads without waiting for an event.

use std::time::{Duration, Instant};

use crate::socket::Socket;

/// The least time between a connection's system calls for this. No client gives up sooner.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The state that keeps one connection's system calls rare.
pub(crate) struct CloseDetector {
    probed_at: Instant,
    /// When the input of the last request was read.
    last_arrival: Option<Instant>,
}

impl CloseDetector {
    pub fn new(now: Instant) -> CloseDetector {
        CloseDetector { probed_at: now, last_arrival: None }
    }

    /// Returns whether the client has closed. Called before each request, with the time of the
    /// wake-up that read it.
    pub fn is_closed(&mut self, socket: &Socket, arrived: Instant, now: Instant) -> bool {
        socket.has_reported_close() || self.take_probe(arrived, now) && socket.is_peer_closed()
    }

    fn take_probe(&mut self, arrived: Instant, now: Instant) -> bool {
        let previous = self.last_arrival.replace(arrived);
        let is_backlog = previous == Some(arrived);
        let is_due = previous.is_none() || is_backlog && now >= self.probed_at + PROBE_INTERVAL;
        if is_due {
            self.probed_at = now;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_request_and_one_backlog_a_second_cost_a_system_call() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut detector = CloseDetector::new(start);
        for (arrived, now, expected) in
            [(0, 0, true), (9, 9, false), (9, 9, true), (9, 9, false), (9, 12, true)]
        {
            assert_eq!(detector.take_probe(at(arrived), at(now)), expected, "{arrived} {now}");
        }
    }
}
