//! The memory budget for responses, shared by all connections of a process.
//!
//! A large response reserves memory before it allocates, and holds none while it waits, so one
//! response can always make progress. Completed responses that the client has not read are charged
//! too. Reservations shrink as the budget fills, so a few clients that do not read cannot starve
//! the others.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Waker,
};

use prometheus::IntGauge;
use tidelog_base::lock;

/// Responses wait while fewer than this many bytes are free.
pub(crate) const REPLY_BYTES_MIN: u64 = 1 << 20;
/// One response may reserve at most `1 / SHARE` of the free memory.
const SHARE: u64 = 4;

/// The memory limit for responses and its current usage.
#[derive(Debug)]
pub struct ReplyBudget {
    bound: u64,
    used: AtomicU64,
    gauge: IntGauge,
    /// The wakers of responses waiting for memory, by connection. Only a connection's next response
    /// waits.
    waiting: Mutex<BTreeMap<u64, Waker>>,
    has_waiters: AtomicBool,
}

impl ReplyBudget {
    /// Creates a budget of `bound` bytes (`queued.max.response.bytes`). `gauge` reports the usage.
    pub(crate) fn new(bound: u64, gauge: IntGauge) -> Arc<ReplyBudget> {
        assert!(
            bound >= SHARE * REPLY_BYTES_MIN,
            "the response memory limit of {bound} bytes is too small"
        );
        Arc::new(ReplyBudget {
            bound,
            used: AtomicU64::new(0),
            gauge,
            waiting: Mutex::default(),
            has_waiters: AtomicBool::new(false),
        })
    }

    /// Creates a standalone budget, for callers without a listener.
    #[must_use]
    pub fn unshared(bound: u64) -> Arc<ReplyBudget> {
        let gauge =
            IntGauge::new("unshared", "Not exported.").expect("the metric name must be valid");
        ReplyBudget::new(bound, gauge)
    }

    /// Bytes held now.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.used.load(Ordering::SeqCst)
    }

    /// Returns whether the budget is exhausted, so that responses must wait.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.free_of(self.used()) < REPLY_BYTES_MIN
    }

    fn free_of(&self, used: u64) -> u64 {
        self.bound.saturating_sub(used)
    }

    /// Wakes all waiters once an eighth of the budget is free. The threshold batches the wake-ups.
    fn wake_waiters(&self) {
        if self.free_of(self.used()) >= self.bound / 8 {
            self.has_waiters.store(false, Ordering::SeqCst);
            let woken = std::mem::take(&mut *lock(&self.waiting));
            woken.into_values().for_each(Waker::wake);
        }
    }
}

/// The share of a [`ReplyBudget`] held by one response, or by one connection's completed responses.
/// Released on drop.
#[derive(Debug)]
pub struct ReplyReservation {
    budget: Arc<ReplyBudget>,
    connection: u64,
    held: u64,
    waits: bool,
}

impl ReplyReservation {
    /// Creates an empty reservation for the connection with this id.
    #[must_use]
    pub fn new(budget: &Arc<ReplyBudget>, connection: u64) -> ReplyReservation {
        ReplyReservation { budget: Arc::clone(budget), connection, held: 0, waits: false }
    }

    /// Returns the number of bytes reserved.
    #[must_use]
    pub fn held(&self) -> u64 {
        self.held
    }

    /// Reserves up to `bytes` more and returns the amount granted. Returns `None` if too little is
    /// free, in which case the response must wait or do without.
    pub fn reserve(&mut self, bytes: u64) -> Option<u64> {
        let mut taken = None;
        let budget = &self.budget;
        let take = |used| {
            let free = budget.free_of(used);
            let share = bytes.min((free / SHARE).max(REPLY_BYTES_MIN));
            taken = (share <= free).then_some(share);
            taken.map(|share| used + share)
        };
        let exchanged = budget.used.fetch_update(Ordering::SeqCst, Ordering::SeqCst, take);
        let taken = taken.filter(|_| exchanged.is_ok())?;
        self.held += taken;
        budget.gauge.add(taken.cast_signed());
        Some(taken)
    }

    /// Registers `waker` to be woken when memory becomes free. Returns false if memory is already
    /// free.
    pub fn wait(&mut self, waker: &Waker) -> bool {
        lock(&self.budget.waiting).insert(self.connection, waker.clone());
        self.waits = true;
        self.budget.has_waiters.store(true, Ordering::SeqCst);
        self.budget.is_exhausted()
    }

    /// Sets the reservation to a connection's unwritten responses, but to at most half of the
    /// budget. So one client that slowly reads a huge response doesn't stop all fetches.
    pub(crate) fn charge_unwritten(&mut self, bytes: u64) {
        self.resize(bytes.min(self.budget.bound / 2));
    }

    /// Sets the reservation to the actual usage. That can exceed the reserved amount if a response
    /// that must be sent whole is larger than expected.
    pub fn resize(&mut self, held: u64) {
        if held == self.held {
            return;
        }
        let budget = &self.budget;
        if held > self.held {
            budget.used.fetch_add(held - self.held, Ordering::SeqCst);
        } else {
            let before = budget.used.fetch_sub(self.held - held, Ordering::SeqCst);
            assert!(
                before >= self.held - held,
                "released {} bytes of response memory, but only {before} were reserved",
                self.held - held
            );
        }
        budget.gauge.add(held.cast_signed() - self.held.cast_signed());
        self.held = held;
        if budget.has_waiters.load(Ordering::SeqCst) {
            budget.wake_waiters();
        }
    }
}

impl Drop for ReplyReservation {
    fn drop(&mut self) {
        if self.waits {
            lock(&self.budget.waiting).remove(&self.connection);
        }
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{sync::atomic::AtomicUsize, task::Wake};

    const MIB: u64 = 1 << 20;

    #[derive(Default)]
    struct Counting(AtomicUsize);

    impl Wake for Counting {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn reservations_shrink_as_the_budget_fills() {
        let budget = ReplyBudget::unshared(16 * MIB);
        let mut rooms: Vec<_> = (0..20).map(|id| ReplyReservation::new(&budget, id)).collect();
        let taken: Vec<_> = rooms.iter_mut().map_while(|room| room.reserve(55 * MIB)).collect();
        assert!(taken.is_sorted_by(|a, b| a >= b), "{taken:?}");
        assert_eq!((taken[0], taken.last()), (4 * MIB, Some(&MIB)));
        assert!(taken.len() >= 8 && budget.is_exhausted(), "{taken:?}");
        assert_eq!(budget.used(), taken.iter().sum::<u64>());
        drop(rooms);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_waiting_response_holds_nothing_and_is_woken_by_a_release() {
        let budget = ReplyBudget::unshared(16 * MIB);
        let mut full = ReplyReservation::new(&budget, 1);
        full.resize(17 * MIB);
        let counting = Arc::new(Counting::default());
        let mut waiting = ReplyReservation::new(&budget, 2);
        assert_eq!((waiting.reserve(1), waiting.held()), (None, 0));
        assert!(waiting.wait(&Waker::from(Arc::clone(&counting))), "there is nothing yet");
        full.resize(15 * MIB);
        assert_eq!(counting.0.load(Ordering::SeqCst), 0, "an eighth is not free yet");
        drop(full);
        assert_eq!(counting.0.load(Ordering::SeqCst), 1);
        assert_eq!(waiting.reserve(MIB), Some(MIB));
    }

    #[test]
    fn one_huge_unwritten_response_leaves_room_for_fetches() {
        let budget = ReplyBudget::unshared(16 * MIB);
        let mut slow = ReplyReservation::new(&budget, 1);
        slow.charge_unwritten(100 * MIB);
        assert_eq!(ReplyReservation::new(&budget, 2).reserve(MIB), Some(MIB));
    }

    #[test]
    fn a_dropped_reservation_leaves_the_wait_queue() {
        let budget = ReplyBudget::unshared(16 * MIB);
        let mut waiting = ReplyReservation::new(&budget, 2);
        let _ = waiting.wait(Waker::noop());
        drop(waiting);
        assert!(lock(&budget.waiting).is_empty());
    }
}
