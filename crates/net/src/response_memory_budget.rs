//! The memory budget for responses, shared by all connections of a process.
//!
//! A large response reserves memory before it allocates, and holds none while it waits, so one
//! response can always make progress. Completed responses that the client has not read are charged
//! too. Reservations shrink as the budget fills, so a few clients that do not read cannot starve
//! the others. Small responses have a reserve beyond the budget, so they don't wait for large ones.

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
/// One response may hold at most `1 / SHARE` of the memory that the others leave free.
const SHARE: u64 = 4;
/// The size of the largest response that may use the reserve.
pub const SMALL_REPLY_BYTES_MAX: usize = 64 * 1024;
/// Small responses have a reserve of `1 / RESERVE_DIVISOR` of the budget, in addition to it.
const RESERVE_DIVISOR: u64 = 8;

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

    /// Returns whether more than half of the budget is free.
    pub(crate) fn is_plentiful(&self) -> bool {
        self.used() < self.bound / 2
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
    /// free or the response has its whole share, in which case it must wait or do without.
    pub fn reserve(&mut self, bytes: u64) -> Option<u64> {
        let (bound, held) = (self.budget.bound, self.held);
        self.take(|used| {
            let free = bound.saturating_sub(used);
            let share = ((free + held) / SHARE).max(REPLY_BYTES_MIN);
            let granted = bytes.min(share.saturating_sub(held));
            (held < share && granted <= free).then_some(granted)
        })
    }

    /// Reserves exactly `bytes` more for a response of at most [`SMALL_REPLY_BYTES_MAX`], even if
    /// the budget is exhausted. Returns false if the reserve is exhausted too.
    pub fn reserve_small(&mut self, bytes: u64) -> bool {
        let limit = self.budget.bound + self.budget.bound / RESERVE_DIVISOR;
        self.take(|used| (used + bytes <= limit).then_some(bytes)).is_some()
    }

    /// Atomically reserves the bytes that `grant` computes from the budget's usage.
    fn take(&mut self, grant: impl Fn(u64) -> Option<u64>) -> Option<u64> {
        let add = |used| Some(used + grant(used)?);
        let used = self.budget.used.fetch_update(Ordering::SeqCst, Ordering::SeqCst, add).ok()?;
        let taken = grant(used).expect("the same usage must give the same grant");
        self.held += taken;
        self.budget.gauge.add(taken.cast_signed());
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
