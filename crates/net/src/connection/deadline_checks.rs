//! Applies the timeouts to a connection, and notices a client that leaves while reads are paused.

use std::{
    task::Context,
    time::{Duration, Instant},
};

use super::Connection;
use crate::{
    connection_timeouts::Activity,
    request_handler_trait::{CloseReason, Service},
};

/// The interval at which a connection that is not reading checks for a client disconnect.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl<S: Service> Connection<S> {
    /// Closes the connection if a timeout has expired. Otherwise arms the timer for the next
    /// deadline.
    pub(super) fn check_deadlines(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
    ) -> Result<(), CloseReason> {
        let next_check = self.check_liveness(now)?;
        let activity = Activity {
            awaits_login: self.login.is_some(),
            is_quiet: self.replies.is_empty()
                && self.waiting.is_none()
                && self.costly.is_none()
                && !self.is_muted(),
            partial_request: self.decoder.is_mid_frame().then(|| self.deadlines.request()),
            is_reading: self.may_handle() && !self.account.waits(),
            reply_budget_exhausted: self.limits().replies.is_exhausted(),
            may_pause_reading: self.info.may_pause_reading()
                && self.limits().replies.is_plentiful(),
        };
        let closing = self.deadlines.check(activity, &self.listener.limits.timeouts, now)?;
        let unmute = self.info.muted_until();
        let overdue = self.update_overdue(now);
        let retry = self.account.retry(now);
        let next = [self.replies.deadline(now), retry, next_check, closing, unmute, overdue];
        self.alarm.arm(next.into_iter().flatten().min(), cx, now);
        Ok(())
    }

    /// Reports to the registry whether the connection is overdue. Returns when it will be.
    fn update_overdue(&mut self, now: Instant) -> Option<Instant> {
        let from = self.deadlines.overdue_from(self.login.is_some(), &self.limits().timeouts);
        let (overdue, next) = match from {
            Some((from, reason)) if from <= now => (Some(reason), None),
            Some((from, _)) => (None, Some(from)),
            None => (None, None),
        };
        if overdue.is_some() != self.overdue.is_some() {
            self.limits().connections.set_overdue(&self.handle, overdue.is_some());
        }
        self.overdue = overdue;
        next
    }

    /// Checks for a disconnect while reads are paused, since only a read would otherwise detect it.
    /// Returns the time of the next check, which is also scheduled while writes are stalled so that
    /// the write timeout is re-evaluated.
    fn check_liveness(&mut self, now: Instant) -> Result<Option<Instant>, CloseReason> {
        let reads_paused = !self.may_handle() && self.waiting.is_none() && self.costly.is_none();
        if !reads_paused && !self.deadlines.is_write_stalled() {
            self.last_liveness_check = now;
            return Ok(None);
        }
        if now >= self.last_liveness_check + LIVENESS_CHECK_INTERVAL {
            self.last_liveness_check = now;
            if reads_paused && self.has_client_left() {
                return Err(CloseReason::Disconnected);
            }
        }
        Ok(Some(self.last_liveness_check + LIVENESS_CHECK_INTERVAL))
    }

    /// A producer with `acks=0` may close right after its last request. A quota only delays such
    /// requests, so a muted connection with unhandled input ends only on a reset.
    fn has_client_left(&self) -> bool {
        let has_input = || !self.leftover.is_empty() || self.socket.unread_bytes() > 0;
        if self.info.muted_until().is_some() && has_input() {
            self.socket.is_reset()
        } else {
            self.socket.is_peer_closed()
        }
    }
}
