//! Makes large writes take turns, so that small requests and responses pass them.
//!
//! The runtime runs every ready task before it looks for new input. Behind 64 responses of 1 MiB, a
//! producer would wait 20 ms for its request to be read, and as long again for its response. So a
//! thread spends only one round on large writes, and then serves everything else. The next round is
//! as long as that took, so neither kind of work can starve the other.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use tidelog_base::lock;

/// A connection needs a turn to write this many bytes.
pub(crate) const LARGE_BYTES_MIN: usize = 64 << 10;
/// A turn starts no further write after this many bytes.
pub(crate) const TURN_BYTES: usize = 1 << 20;
/// The length of a round on a thread that has little other work.
const ROUND_MIN: Duration = Duration::from_micros(250);

thread_local! {
    /// Each thread has its own queue. It is shared because tasks move between threads.
    static QUEUE: Arc<Mutex<TurnQueue>> = Arc::default();
}

/// One connection's turns.
#[derive(Default)]
pub(crate) struct WriteTurns {
    /// The queue in which the connection waits or has its turn, and its ticket there.
    ticket: Option<(Arc<Mutex<TurnQueue>>, u64)>,
    /// The length of the last turn, which is the estimate for the next.
    last_turn: Option<Duration>,
}

/// The connections that wait for a turn, in the order of their tickets.
#[derive(Default)]
struct TurnQueue {
    waiting: VecDeque<(Waker, Duration)>,
    /// All lower tickets have been granted.
    granted: u64,
    /// The part of this round that no turn has been granted.
    time_left: Duration,
    /// The time that this round's turns have taken.
    time_used: Duration,
}

impl WriteTurns {
    /// Returns `Ready` once the connection may write. It must then call [`WriteTurns::end`].
    pub fn poll_begin(&mut self, cx: &Context<'_>) -> Poll<()> {
        let (queue, ticket) = self.ticket.get_or_insert_with(|| {
            let shared = QUEUE.with(Arc::clone);
            let mut queue = lock(&shared);
            let ticket = queue.request(cx.waker(), self.last_turn.unwrap_or(ROUND_MIN));
            let is_first_waiter = queue.waiting.len() == 1;
            drop(queue);
            if is_first_waiter {
                tokio::spawn(run_rounds(Arc::clone(&shared)));
            }
            (shared, ticket)
        });
        if *ticket < lock(queue).granted { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Ends the turn, whose writes took this long.
    pub fn end(&mut self, took: Duration) {
        let (queue, _) = self.ticket.take().expect("a turn must begin before it ends");
        lock(&queue).time_used += took;
        self.last_turn = Some(took);
    }
}

/// Starts rounds until no connection waits.
async fn run_rounds(shared: Arc<Mutex<TurnQueue>>) {
    lock(&shared).time_used = Duration::ZERO;
    let mut has_waiters = true;
    while has_waiters {
        let started = Instant::now();
        // The runtime resumes this task only after it has run others and looked for new input.
        tokio::task::yield_now().await;
        let mut queue = lock(&shared);
        let granted = queue.start_round(started.elapsed());
        has_waiters = !queue.waiting.is_empty();
        drop(queue);
        granted.into_iter().for_each(Waker::wake);
    }
}

impl TurnQueue {
    /// Returns a ticket, which is granted at once if the round has time left.
    fn request(&mut self, waker: &Waker, estimate: Duration) -> u64 {
        let ticket = self.granted + self.waiting.len() as u64;
        if self.time_left.is_zero() {
            self.waiting.push_back((waker.clone(), estimate));
        } else {
            assert!(self.waiting.is_empty(), "a connection waits although the round has time left");
            self.grant(estimate);
        }
        ticket
    }

    /// Starts a round, `elapsed` after the start of the last. Returns the connections to wake.
    fn start_round(&mut self, elapsed: Duration) -> Vec<Waker> {
        self.time_left = elapsed.saturating_sub(mem::take(&mut self.time_used)).max(ROUND_MIN);
        let mut granted = Vec::new();
        while !self.time_left.is_zero()
            && let Some((waker, estimate)) = self.waiting.pop_front()
        {
            self.grant(estimate);
            granted.push(waker);
        }
        granted
    }

    fn grant(&mut self, estimate: Duration) {
        self.granted += 1;
        self.time_left = self.time_left.saturating_sub(estimate);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_writes_get_as_much_time_as_the_other_work_took() {
        let (mut queue, micros) = (TurnQueue::default(), Duration::from_micros);
        for ticket in 0..30 {
            assert_eq!(queue.request(Waker::noop(), micros(100)), ticket);
        }
        for (used, elapsed, turns) in [(0, 0, 3), (9000, 9010, 3), (300, 2300, 20), (0, 500, 4)] {
            queue.time_used = micros(used);
            assert_eq!(queue.start_round(micros(elapsed)).len(), turns, "{used} of {elapsed}");
        }
        let mut is_granted = || queue.request(Waker::noop(), micros(100)) < queue.granted;
        assert_eq!([is_granted(), is_granted()], [true, false], "the last round has 100 µs left");
    }
}
