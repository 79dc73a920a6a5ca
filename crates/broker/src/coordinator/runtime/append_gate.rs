//! Delays a shard's next append until work outside the shard is done, for a limited time.

use std::{pin::Pin, task::Context, time::Duration};

use tokio::sync::oneshot;

/// The longest delay. All responses of the shard wait too.
pub(crate) const APPEND_DELAY_MAX: Duration = Duration::from_secs(2);
/// How long appends don't wait after a timeout, so that a lasting failure doesn't slow the shard.
const BACKOFF: Duration = Duration::from_secs(30);

/// It ends when its sender is dropped.
pub(crate) type AppendDelay = oneshot::Receiver<()>;

/// The delays of one shard's pending records.
#[derive(Default)]
pub(super) struct AppendGate {
    delays: Vec<AppendDelay>,
    deadline: Option<Duration>,
    backoff_until: Duration,
}

impl AppendGate {
    pub fn add(&mut self, delay: AppendDelay, now: Duration) {
        if now >= self.backoff_until {
            self.delays.push(delay);
            self.deadline.get_or_insert(now + APPEND_DELAY_MAX);
        }
    }

    /// Returns when the gate opens without waking the task.
    pub fn deadline(&self) -> Option<Duration> {
        self.deadline
    }

    /// Returns whether the shard may append.
    pub fn poll_open(&mut self, now: Duration, task: &mut Context<'_>) -> bool {
        self.delays.retain_mut(|delay| Pin::new(delay).poll(task).is_pending());
        if self.delays.is_empty() {
            self.deadline = None;
        } else if Some(now) >= self.deadline {
            *self = AppendGate { backoff_until: now + BACKOFF, ..AppendGate::default() };
        }
        self.delays.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn an_append_waits_for_all_delays_but_not_beyond_a_timeout_or_soon_after_one() {
        let (mut gate, mut senders) = (AppendGate::default(), Vec::new());
        for (second, is_done, deadline) in [
            (0, true, None),
            (1, false, Some(3)),
            (2, true, Some(3)),
            (3, false, None),
            (32, false, None),
            (33, false, Some(35)),
        ] {
            let (now, (sender, delay)) = (Duration::from_secs(second), oneshot::channel());
            senders.extend((!is_done).then_some(sender));
            gate.add(delay, now);
            let is_open = gate.poll_open(now, &mut Context::from_waker(Waker::noop()));
            let expected = (deadline.is_none(), deadline.map(Duration::from_secs));
            assert_eq!((is_open, gate.deadline()), expected, "{second}");
        }
    }
}
