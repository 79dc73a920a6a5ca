//! Decides whether the writer waits for more requests before it starts a group.
//!
//! Architecture invariant: pure.
//!
//! `docs/adr/0070-a-write-takes-one-round-trip.md` has the reasons.

use std::time::{Duration, Instant};

/// There is only one client if no frame has arrived beside this many groups in a row.
const LONE_CLIENT_GROUPS: u32 = 8;
/// The writer waits only while it has credit. Each group adds one unit, so it tries again after
/// useless waits.
const CREDIT_MAX: i32 = 256;
const USEFUL_WAIT_CREDIT: i32 = 8;
const USELESS_WAIT_COST: i32 = 32;

/// What the last groups show about the requests that are about to come.
#[derive(Debug, Default)]
pub(crate) struct Gathering {
    /// The frames of the last group. Clients that wait for their responses send as many again.
    completed: usize,
    /// The frames that arrived during the last group's sync.
    queued: usize,
    wait_max: Duration,
    /// The start of the current wait, and the number of frames that were queued then.
    wait: Option<(Instant, usize)>,
    /// For how many more groups the writer assumes that requests overlap.
    overlap_groups: u32,
    credit: i32,
}

impl Gathering {
    /// Records a synced group before its clients get their responses. The next group may wait for
    /// `wait_max`.
    pub(crate) fn on_synced(&mut self, completed: usize, queued: usize, wait_max: Duration) {
        (self.completed, self.queued, self.wait_max) = (completed, queued, wait_max);
        self.overlap_groups = match queued {
            0 => self.overlap_groups.saturating_sub(1),
            _ => LONE_CLIENT_GROUPS,
        };
        self.credit = CREDIT_MAX.min(self.credit + 1);
    }

    /// Returns the number of queued frames that ends a wait.
    pub(crate) fn expected_frames(&self) -> usize {
        self.queued + self.completed
    }

    /// Returns how much longer a queue of `frames` should wait, or `None` to write it now.
    pub(crate) fn remaining_wait(&mut self, frames: usize, now: Instant) -> Option<Duration> {
        let returned = frames.saturating_sub(self.queued);
        let may_wait = self.credit > 0 && self.overlap_groups > 0 && !self.wait_max.is_zero();
        if may_wait && frames > 0 && frames < self.expected_frames() {
            let (started, _) = *self.wait.get_or_insert((now, frames));
            if now < started + self.wait_max {
                return Some(started + self.wait_max - now);
            }
        }
        let (_, frames_before) = self.wait.take()?;
        if frames > frames_before {
            self.overlap_groups = LONE_CLIENT_GROUPS;
        }
        // If clients write on a schedule, each wait enlarges the group, so the next one fails.
        let was_useful = frames > frames_before && 8 * returned >= 7 * self.completed;
        self.credit += if was_useful { USEFUL_WAIT_CREDIT } else { -USELESS_WAIT_COST };
        self.wait_max = Duration::ZERO;
        None
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const ROUND_TRIP_US: u64 = 2000;

    /// Runs a model of the writer, and returns the mean write in percent of a round trip. `first`
    /// has the times of the first requests. `next` returns when a client sends again, from the time
    /// of its request and that of its response. `frames` gives the size of each group's requests.
    fn mean_write(first: &[u64], next: fn(u64, u64) -> u64, frames: fn(usize) -> usize) -> u64 {
        let (mut gathering, start) = (Gathering::default(), Instant::now());
        let (mut arrivals, mut now) = (VecDeque::from(first.to_vec()), 0);
        let mut writes = Vec::new();
        for frames in (0..1000).map(frames) {
            let queued = |now| arrivals.partition_point(|at| *at <= now) * frames;
            now = now.max(arrivals[0]);
            let instant = |now| start + Duration::from_micros(now);
            while gathering.remaining_wait(queued(now), instant(now)).is_some() {
                now += 10;
            }
            let group = queued(now);
            now += ROUND_TRIP_US;
            let wait_max = Duration::from_micros(ROUND_TRIP_US);
            gathering.on_synced(group, queued(now) - group, wait_max);
            for position in 1..=(group / frames) as u64 {
                let sent = arrivals.pop_front().unwrap();
                writes.push(now - sent);
                arrivals.push_back(next(sent, now + 50 * position));
            }
        }
        writes.iter().sum::<u64>() * 100 / ROUND_TRIP_US / writes.len() as u64
    }

    #[test]
    fn a_lone_client_never_waits_however_many_partitions_its_requests_have() {
        assert_eq!(mean_write(&[0], |_, response| response, |group| 1 + group % 7), 100);
    }

    #[test]
    fn clients_that_wait_for_their_responses_share_one_sync() {
        for clients in [2, 5, 8, 16] {
            let first = Vec::from_iter((0..clients).map(|client| 50 * client));
            let percent = mean_write(&first, |_, response| response, |_| 1);
            assert!(percent < 120, "{clients} clients: {percent} %");
        }
    }

    #[test]
    fn requests_on_a_schedule_rarely_wait_for_more_than_the_sync_in_flight() {
        let first = Vec::from_iter((0..100).map(|request| 330 * request));
        let percent = mean_write(&first, |sent, _| sent + 33_000, |_| 1);
        assert!(percent <= 156, "{percent} %");
    }
}
