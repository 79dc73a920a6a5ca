//! Connection timeouts for clients that are idle, send too slowly or read too slowly.
//!
//! A trickle of bytes does not count as progress: requests and responses must advance by a minimum
//! number of bytes.
//!
//! A connection that is late with its login or first request is only *overdue*. As in Kafka, it
//! stays open until the idle timeout, unless a new connection needs its place.

use std::{
    future::Future as _,
    pin::Pin,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use tokio::time::{Sleep, sleep_until};

use crate::{config::NetConfig, config::milliseconds, request_handler_trait::CloseReason};

/// The number of bytes that a client must send or read to count as progress.
pub(crate) const PROGRESS_BYTES: u64 = 16 * 1024;
/// A request's timeout grows by one second for each this many bytes received.
const REQUEST_BYTES_PER_SECOND: u64 = 64 * 1024;

/// The timeouts shared by all connections. `None` disables a timeout.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    idle: Option<Duration>,
    login: Option<Duration>,
    first_request: Option<Duration>,
    request: Option<Duration>,
    write_stall: Option<Duration>,
    /// Replaces `write_stall` while the response memory budget is exhausted.
    write_stall_exhausted: Duration,
}

impl Timeouts {
    pub fn new(config: &NetConfig) -> Timeouts {
        let write_stall = milliseconds(config.write_stall_ms);
        Timeouts {
            idle: milliseconds(config.idle_ms),
            login: milliseconds(config.login_ms),
            first_request: milliseconds(config.first_request_ms),
            request: milliseconds(config.request_ms),
            write_stall,
            write_stall_exhausted: Duration::from_millis(u64::from(config.request_stall_ms))
                .min(write_stall.unwrap_or(Duration::MAX)),
        }
    }
}

/// The parts of a connection's state that determine which timeouts apply.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Activity {
    /// Whether the client has yet to finish its TLS handshake or its login.
    pub awaits_login: bool,
    /// Whether the connection has no request in progress and no response pending, and isn't muted.
    pub is_quiet: bool,
    /// The sequence number of the partially received request, or `None` between requests.
    pub partial_request: Option<u64>,
    /// Whether the broker is reading from the socket, so that any delay is the client's.
    pub is_reading: bool,
    /// Whether the response memory budget shared by all connections is exhausted.
    pub reply_budget_exhausted: bool,
    /// Whether the client's unread responses hold nothing that others need.
    pub may_pause_reading: bool,
}

/// The timeout state of one connection.
#[derive(Debug)]
pub(crate) struct Deadlines {
    opened: Instant,
    /// The time of the last read or write.
    active: Instant,
    /// The total bytes and complete requests received.
    received: u64,
    requests: u64,
    partial_request: Option<PartialRequest>,
    /// Set while the client is not reading its pending responses.
    write_stalled: Option<WriteStall>,
    /// The request number and total bytes received when the partial request last made progress.
    progressed: (u64, u64),
}

/// A partially received request.
#[derive(Debug)]
struct PartialRequest {
    request: u64,
    /// The time at which the request began, or at which the broker resumed reading it.
    since: Instant,
    received_before: u64,
    is_reading: bool,
}

/// The start of a write stall, and the bytes that the client has read since.
#[derive(Debug)]
struct WriteStall {
    since: Instant,
    written: u64,
}

impl Deadlines {
    pub fn new(now: Instant) -> Deadlines {
        Deadlines {
            opened: now,
            active: now,
            received: 0,
            requests: 0,
            partial_request: None,
            write_stalled: None,
            progressed: (u64::MAX, 0),
        }
    }

    /// Returns the sequence number of the next or partially received request.
    pub fn request(&self) -> u64 {
        self.requests
    }

    /// Records a complete request.
    pub fn on_request(&mut self) {
        self.requests += 1;
    }

    /// Records bytes read from the socket.
    pub fn on_received(&mut self, now: Instant, bytes: u64) {
        self.active = now;
        self.received += bytes;
    }

    /// Records the end of a mute, which doesn't count as idle time.
    pub fn on_unmuted(&mut self, now: Instant) {
        self.active = now;
    }

    /// Returns whether a new request began or `PROGRESS_BYTES` arrived since the last `true`
    /// result.
    pub fn has_progressed(&mut self) -> bool {
        let (request, received) = self.progressed;
        let progressed = request != self.requests || self.received - received >= PROGRESS_BYTES;
        if progressed {
            self.progressed = (self.requests, self.received);
        }
        progressed
    }

    /// Records bytes written to the socket. `blocked` means that the send buffer is full.
    pub fn on_written(&mut self, now: Instant, bytes: u64, blocked: bool) {
        if bytes > 0 {
            self.active = now;
        }
        let Some(stall) = self.write_stalled.as_mut().filter(|_| blocked) else {
            self.write_stalled = blocked.then_some(WriteStall { since: now, written: 0 });
            return;
        };
        stall.written += bytes;
        if stall.written >= PROGRESS_BYTES {
            *stall = WriteStall { since: now, written: 0 };
        }
    }

    /// Returns the time of the last read or write.
    pub fn last_active(&self) -> Instant {
        self.active
    }

    pub fn is_write_stalled(&self) -> bool {
        self.write_stalled.is_some()
    }

    /// Returns when the connection becomes overdue and why, or `None` if it is in use.
    pub fn overdue_from(
        &self,
        awaits_login: bool,
        timeouts: &Timeouts,
    ) -> Option<(Instant, CloseReason)> {
        let (timeout, reason) = if awaits_login {
            (timeouts.login, CloseReason::LoginTimeout)
        } else if self.requests == 0 {
            (timeouts.first_request, CloseReason::NoRequest)
        } else {
            return None;
        };
        Some((self.opened.checked_add(timeout?)?, reason))
    }

    /// Returns the next deadline, or the close reason if a timeout has expired.
    pub fn check(
        &mut self,
        activity: Activity,
        timeouts: &Timeouts,
        now: Instant,
    ) -> Result<Option<Instant>, CloseReason> {
        self.track_partial_request(activity, now);
        let after = |since: Instant, timeout: Option<_>| timeout.and_then(|t| since.checked_add(t));
        let write_stall = if activity.reply_budget_exhausted {
            Some(timeouts.write_stall_exhausted)
        } else if activity.may_pause_reading {
            timeouts.write_stall.zip(timeouts.idle).map(|(stall, idle)| stall.max(idle))
        } else {
            timeouts.write_stall
        };
        // A client must not keep a connection without a login by never falling silent.
        let idle = match activity.awaits_login {
            true => after(self.opened, timeouts.idle),
            false => after(self.active, timeouts.idle.filter(|_| activity.is_quiet)),
        };
        let stalled = self.write_stalled.as_ref();
        let closing = [
            (stalled.and_then(|stall| after(stall.since, write_stall)), CloseReason::SlowReader),
            (self.request_due(timeouts.request), CloseReason::SlowSender),
            (idle, CloseReason::Idle),
        ];
        let due = closing.into_iter().filter_map(|(due, reason)| Some((due?, reason)));
        let mut next: Option<Instant> = None;
        for (due, reason) in due {
            if due <= now {
                return Err(reason);
            }
            next = Some(next.map_or(due, |next| next.min(due)));
        }
        Ok(next)
    }

    /// Tracks the partial request. Its timeout restarts if the broker paused reading.
    fn track_partial_request(&mut self, activity: Activity, now: Instant) {
        let known = self.partial_request.take();
        self.partial_request = activity.partial_request.map(|request| match known {
            Some(known) if known.request == request && known.is_reading && activity.is_reading => {
                known
            }
            _ => PartialRequest {
                request,
                since: now,
                received_before: self.received,
                is_reading: activity.is_reading,
            },
        });
    }

    fn request_due(&self, timeout: Option<Duration>) -> Option<Instant> {
        let partial_request =
            self.partial_request.as_ref().filter(|partial_request| partial_request.is_reading)?;
        let received = self.received - partial_request.received_before;
        let more = Duration::from_secs(received / REQUEST_BYTES_PER_SECOND);
        partial_request.since.checked_add(timeout?)?.checked_add(more)
    }
}

/// A connection's only timer.
#[derive(Debug)]
pub(crate) struct Alarm {
    timer: Pin<Box<Sleep>>,
    /// The instant at which the timer fires. It may be earlier than the next deadline, never later.
    armed: Option<Instant>,
}

impl Alarm {
    pub fn new(now: Instant) -> Alarm {
        Alarm { timer: Box::pin(sleep_until(now.into())), armed: None }
    }

    /// Arms the timer for `next`. The timer is reset only to an earlier time or after it has fired,
    /// so a busy connection touches it only a few times a minute.
    pub fn arm(&mut self, next: Option<Instant>, cx: &mut Context<'_>, now: Instant) {
        self.armed = self.armed.filter(|armed| *armed > now);
        let Some(next) = next else { return };
        if self.armed.is_some_and(|armed| armed <= next) {
            return;
        }
        self.timer.as_mut().reset(next.into());
        match self.timer.as_mut().poll(cx) {
            Poll::Pending => self.armed = Some(next),
            Poll::Ready(()) => cx.waker().wake_by_ref(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READING: Activity = Activity {
        awaits_login: false,
        is_quiet: true,
        partial_request: None,
        is_reading: true,
        reply_budget_exhausted: false,
        may_pause_reading: false,
    };
    const PARTIAL: Activity = Activity { partial_request: Some(0), ..READING };

    struct DeadlinesTest {
        start: Instant,
        timeouts: Timeouts,
        deadlines: Deadlines,
    }

    impl DeadlinesTest {
        fn new(config: NetConfig) -> DeadlinesTest {
            let never = NetConfig { idle_ms: -1, ..config };
            let start = Instant::now();
            let (timeouts, deadlines) = (Timeouts::new(&never), Deadlines::new(start));
            DeadlinesTest { start, timeouts, deadlines }
        }

        fn at(&self, seconds: u64) -> Instant {
            self.start + Duration::from_secs(seconds)
        }

        /// Returns the next deadline, in seconds since the start.
        fn check(&mut self, seconds: u64, activity: Activity) -> Result<Option<u64>, CloseReason> {
            let next = self.deadlines.check(activity, &self.timeouts, self.at(seconds))?;
            Ok(next.map(|next| next.duration_since(self.start).as_secs()))
        }
    }

    #[test]
    fn a_trickling_request_still_times_out() {
        let mut test = DeadlinesTest::new(NetConfig { request_ms: 30_000, ..NetConfig::default() });
        for second in 0..30 {
            test.deadlines.on_received(test.at(second), 1);
            assert_eq!(test.check(second, PARTIAL), Ok(Some(30)));
        }
        assert_eq!(test.check(30, PARTIAL), Err(CloseReason::SlowSender));
    }

    #[test]
    fn a_large_request_gets_a_second_more_for_each_64_kib() {
        let mut test = DeadlinesTest::new(NetConfig { request_ms: 30_000, ..NetConfig::default() });
        assert_eq!(test.check(0, PARTIAL), Ok(Some(30)));
        test.deadlines.on_received(test.at(29), 10 << 20);
        assert_eq!(test.check(30, PARTIAL), Ok(Some(190)));
        test.deadlines.on_request();
        assert_eq!(test.check(190, READING), Ok(None));
        let next = Activity { partial_request: Some(1), ..READING };
        assert_eq!(test.check(191, next), Ok(Some(221)));
    }

    #[test]
    fn paused_reads_do_not_count_against_the_request_timeout() {
        let mut test = DeadlinesTest::new(NetConfig { request_ms: 30_000, ..NetConfig::default() });
        assert_eq!(test.check(0, PARTIAL), Ok(Some(30)));
        let paused = Activity { is_reading: false, ..PARTIAL };
        assert_eq!(test.check(20, paused), Ok(None));
        assert_eq!(test.check(500, PARTIAL), Ok(Some(530)));
        assert_eq!(test.check(530, PARTIAL), Err(CloseReason::SlowSender));
    }

    #[test]
    fn a_response_read_byte_by_byte_still_times_out() {
        let config = NetConfig { write_stall_ms: 30_000, ..NetConfig::default() };
        let mut test = DeadlinesTest::new(config);
        test.deadlines.on_written(test.start, 1 << 20, true);
        for second in 1..30 {
            test.deadlines.on_written(test.at(second), 1, true);
            assert_eq!(test.check(second, READING), Ok(Some(30)));
        }
        test.deadlines.on_written(test.at(29), PROGRESS_BYTES, true);
        assert_eq!(test.check(30, READING), Ok(Some(59)));
        assert_eq!(test.check(59, READING), Err(CloseReason::SlowReader));
        test.deadlines.on_written(test.at(59), 0, false);
        assert_eq!(test.check(60, READING), Ok(None));
    }

    #[test]
    fn the_write_timeout_shrinks_when_response_memory_is_exhausted() {
        let config =
            NetConfig { write_stall_ms: 30_000, request_stall_ms: 2000, ..NetConfig::default() };
        let mut test = DeadlinesTest::new(config);
        test.deadlines.on_written(test.start, 1, true);
        let spent = Activity { reply_budget_exhausted: true, ..READING };
        assert_eq!(test.check(1, spent), Ok(Some(2)));
        assert_eq!(test.check(2, READING), Ok(Some(30)));
        assert_eq!(test.check(2, spent), Err(CloseReason::SlowReader));
    }

    #[test]
    fn a_consumer_may_pause_reading_until_the_idle_timeout() {
        let mut test = DeadlinesTest::new(NetConfig::default());
        test.timeouts = Timeouts::new(&NetConfig::default());
        test.deadlines.on_written(test.start, 1, true);
        let busy = Activity { is_quiet: false, ..READING };
        let pausing = Activity { may_pause_reading: true, ..busy };
        assert_eq!(test.check(30, pausing), Ok(Some(600)));
        assert_eq!(test.check(30, busy), Err(CloseReason::SlowReader));
        assert_eq!(test.check(600, pausing), Err(CloseReason::SlowReader));
    }

    #[test]
    fn progress_is_a_request_that_begins_or_grows_by_16_kib() {
        let mut deadlines = Deadlines::new(Instant::now());
        let mut receive = |bytes| {
            deadlines.on_received(Instant::now(), bytes);
            deadlines.has_progressed()
        };
        let progressed = [10, 1, PROGRESS_BYTES - 2, 1, 1].map(&mut receive);
        assert_eq!(progressed, [true, false, false, true, false]);
        deadlines.on_request();
        assert!(deadlines.has_progressed());
    }
}
