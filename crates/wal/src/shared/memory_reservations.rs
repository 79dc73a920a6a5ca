//! Limits the memory used by appends: callers reserve bytes before they append, in FIFO order.
//!
//! A newcomer may overtake only if there is also capacity for all queued waiters. So a connection
//! whose turn has come can append all its requests, not just one per turn.
//!
//! Two counters share one lock: bytes not yet written (the queue) and bytes not yet in segments
//! (the tail). A reservation is charged to both. The writer releases the first, and the spill the
//! second. This module needs no async runtime: waiters register a `Waker`.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard},
    task::{Poll, Waker},
};

use crate::{common::error::StorageError, sync::lock};

/// A permit to append a number of bytes without waiting. Unused bytes are released on drop.
#[derive(Debug)]
pub struct Reservation {
    budget: Arc<MemoryBudget>,
    bytes: u64,
    /// Whether appends leave waking the WAL writer to `Wal::append_together`.
    pub(crate) defers_wakeup: bool,
}

impl Reservation {
    /// Returns the bytes still available in this reservation.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Transfers `bytes` to the write queue and the tail cache, which release them later. Bytes
    /// beyond the reservation are charged too, because they are already in memory.
    pub(crate) fn consume(&mut self, bytes: u64) {
        let reserved = bytes.min(self.bytes);
        self.bytes -= reserved;
        if bytes > reserved {
            self.budget.charge(bytes - reserved);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.budget.release(self.bytes, self.bytes);
        }
    }
}

/// A waiter's entry in the reservation queue. The caller keeps it between polls; dropping it
/// cancels the wait.
#[derive(Debug, Default)]
pub struct ReserveTicket {
    registration: Option<(Arc<MemoryBudget>, u64)>,
}

impl Drop for ReserveTicket {
    fn drop(&mut self) {
        if let Some((budget, id)) = self.registration.take() {
            budget.cancel(id);
        }
    }
}

/// The memory pressure on the tail cache, which tells the spill thread whether to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemoryPressure {
    /// Bytes charged to the tail.
    pub(crate) tail_bytes: u64,
    /// Whether a waiter is blocked until the tail cache shrinks.
    pub(crate) waits_for_tail: bool,
}

/// The memory limits of the write queue and the tail cache, and the queue of waiters for them.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    queue_bytes_max: u64,
    tail_bytes_max: u64,
    state: Mutex<BudgetState>,
}

#[derive(Debug, Default)]
struct BudgetState {
    queue_bytes: u64,
    tail_bytes: u64,
    next_id: u64,
    /// The waiters, oldest first, so their ids ascend.
    waiters: VecDeque<Waiter>,
    /// The bytes requested by all waiters.
    waiting_bytes: u64,
    rejection: Option<StorageError>,
}

#[derive(Debug)]
struct Waiter {
    id: u64,
    bytes: u64,
    waker: Waker,
    /// Whether the waiter was woken because capacity is available, and has not polled since.
    is_woken: bool,
}

impl MemoryBudget {
    pub(crate) fn new(queue_bytes_max: u64, tail_bytes_max: u64) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget { queue_bytes_max, tail_bytes_max, state: Mutex::default() })
    }

    /// Reserves `bytes` if both limits allow it after all queued waiters are served.
    pub(crate) fn try_reserve(
        self: &Arc<Self>,
        bytes: u64,
    ) -> Result<Option<Reservation>, StorageError> {
        let mut state = self.lock();
        if let Some(rejection) = &state.rejection {
            return Err(rejection.clone());
        }
        let ahead = state.waiting_bytes;
        Ok(self.fits(&state, ahead, bytes).then(|| self.grant(&mut state, ahead, bytes)))
    }

    /// Reserves `bytes`, or queues the caller until they are available.
    pub(crate) fn poll_reserve(
        self: &Arc<Self>,
        ticket: &mut ReserveTicket,
        bytes: u64,
        waker: &Waker,
    ) -> Poll<Result<Reservation, StorageError>> {
        let mut state = self.lock();
        if let Some(rejection) = &state.rejection {
            return Poll::Ready(Err(rejection.clone()));
        }
        let index = ticket.registration.as_ref().and_then(|(_, id)| state.index_of(*id));
        let ahead = index.map_or(state.waiting_bytes, |index| state.bytes_ahead(index));
        if self.fits(&state, ahead, bytes) {
            if let Some(index) = index {
                state.remove(index);
                ticket.registration = None;
            }
            return Poll::Ready(Ok(self.grant(&mut state, ahead, bytes)));
        }
        match index {
            Some(index) => state.update_waiter(index, bytes, waker),
            None => ticket.registration = Some((Arc::clone(self), state.enqueue(bytes, waker))),
        }
        Poll::Pending
    }

    /// Releases bytes of the write queue and the tail cache, and wakes the waiters that now fit.
    pub(crate) fn release(&self, queue_bytes: u64, tail_bytes: u64) {
        let mut state = self.lock();
        assert!(
            state.queue_bytes >= queue_bytes,
            "released {queue_bytes} bytes of the write queue, but only {} were reserved",
            state.queue_bytes
        );
        assert!(
            state.tail_bytes >= tail_bytes,
            "released {tail_bytes} bytes of the record cache, but only {} were reserved",
            state.tail_bytes
        );
        state.queue_bytes -= queue_bytes;
        state.tail_bytes -= tail_bytes;
        let wakers = self.collect_wakers(&mut state);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Charges bytes that are already in memory, even if that exceeds the limits.
    pub(crate) fn charge(&self, bytes: u64) {
        let mut state = self.lock();
        state.queue_bytes += bytes;
        state.tail_bytes += bytes;
    }

    /// Charges recovered bytes, which are in the WAL but not in segments.
    pub(crate) fn charge_tail(&self, bytes: u64) {
        self.lock().tail_bytes += bytes;
    }

    /// Makes all reservations fail with this error, and wakes the queued waiters. `None` accepts
    /// reservations again.
    pub(crate) fn set_rejection(&self, rejection: Option<StorageError>) {
        let mut state = self.lock();
        state.rejection = rejection;
        let wakers: Vec<Waker> = state.waiters.iter().map(|waiter| waiter.waker.clone()).collect();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Returns the error with which reservations currently fail, if any.
    pub(crate) fn rejection(&self) -> Option<StorageError> {
        self.lock().rejection.clone()
    }

    /// Returns the memory pressure, from which the spill thread decides whether to run.
    pub(crate) fn pressure(&self) -> MemoryPressure {
        let state = self.lock();
        let waits_for_tail = state
            .waiters
            .front()
            .is_some_and(|first| !fits(state.tail_bytes, 0, first.bytes, self.tail_bytes_max));
        MemoryPressure { tail_bytes: state.tail_bytes, waits_for_tail }
    }

    /// Returns whether an append waits for memory.
    pub(crate) fn has_waiters(&self) -> bool {
        !self.lock().waiters.is_empty()
    }

    /// Returns the bytes not yet written and the bytes not yet in segments.
    pub(crate) fn used(&self) -> (u64, u64) {
        let state = self.lock();
        (state.queue_bytes, state.tail_bytes)
    }

    fn cancel(&self, id: u64) {
        let mut state = self.lock();
        let Some(index) = state.index_of(id) else { return };
        state.remove(index);
        let wakers = self.collect_wakers(&mut state);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    fn grant(self: &Arc<Self>, state: &mut BudgetState, ahead: u64, bytes: u64) -> Reservation {
        assert!(
            self.fits(state, ahead, bytes),
            "a reservation of {bytes} bytes was granted beyond the WAL's memory limit"
        );
        state.queue_bytes += bytes;
        state.tail_bytes += bytes;
        Reservation { budget: Arc::clone(self), bytes, defers_wakeup: false }
    }

    /// Returns the wakers of the waiters that now fit and have not been woken yet.
    fn collect_wakers(&self, state: &mut BudgetState) -> Vec<Waker> {
        let (mut wakers, mut ahead) = (Vec::new(), 0);
        for index in 0..state.waiters.len() {
            let bytes = state.waiters[index].bytes;
            if !self.fits(state, ahead, bytes) {
                break;
            }
            ahead += bytes;
            let waiter = &mut state.waiters[index];
            if !std::mem::replace(&mut waiter.is_woken, true) {
                wakers.push(waiter.waker.clone());
            }
        }
        wakers
    }

    fn fits(&self, state: &BudgetState, ahead: u64, bytes: u64) -> bool {
        fits(state.queue_bytes, ahead, bytes, self.queue_bytes_max)
            && fits(state.tail_bytes, ahead, bytes, self.tail_bytes_max)
    }

    fn lock(&self) -> MutexGuard<'_, BudgetState> {
        // Only a failed assertion can poison this lock, and that ends the process.
        lock(&self.state)
    }
}

impl BudgetState {
    fn index_of(&self, id: u64) -> Option<usize> {
        self.waiters.binary_search_by_key(&id, |waiter| waiter.id).ok()
    }

    fn bytes_ahead(&self, index: usize) -> u64 {
        self.waiters.iter().take(index).map(|waiter| waiter.bytes).sum()
    }

    fn enqueue(&mut self, bytes: u64, waker: &Waker) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        self.waiters.push_back(Waiter { id, bytes, waker: waker.clone(), is_woken: false });
        self.waiting_bytes += bytes;
        id
    }

    fn update_waiter(&mut self, index: usize, bytes: u64, waker: &Waker) {
        let waiter = &mut self.waiters[index];
        self.waiting_bytes = self.waiting_bytes - waiter.bytes + bytes;
        waiter.bytes = bytes;
        waiter.waker.clone_from(waker);
        waiter.is_woken = false;
    }

    fn remove(&mut self, index: usize) {
        let waiter = self
            .waiters
            .remove(index)
            .expect("a selected memory request must be in the wait queue");
        assert!(
            waiter.bytes <= self.waiting_bytes,
            "a request waits for {} bytes of memory, more than the total of {} for all requests",
            waiter.bytes,
            self.waiting_bytes
        );
        self.waiting_bytes -= waiter.bytes;
    }
}

/// Returns whether `bytes` fit within `bound` after the `ahead` bytes of earlier waiters. A request
/// larger than the bound is granted when nothing else is reserved.
fn fits(used: u64, ahead: u64, bytes: u64, bound: u64) -> bool {
    let taken = used + ahead;
    taken == 0 || taken + bytes <= bound
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        sync::atomic::{AtomicUsize, Ordering},
        task::Wake,
    };

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    struct BudgetTest {
        budget: Arc<MemoryBudget>,
        calls: Arc<WakeCounter>,
    }

    impl BudgetTest {
        fn new(bytes_max: u64) -> BudgetTest {
            BudgetTest { budget: MemoryBudget::new(bytes_max, bytes_max), calls: Arc::default() }
        }

        fn poll(&self, ticket: &mut ReserveTicket, bytes: u64) -> Option<Reservation> {
            let waker = Waker::from(Arc::clone(&self.calls));
            match self.budget.poll_reserve(ticket, bytes, &waker) {
                Poll::Ready(reserved) => Some(reserved.expect("not refused")),
                Poll::Pending => None,
            }
        }

        fn take(&self, bytes: u64) -> Option<Reservation> {
            self.budget.try_reserve(bytes).expect("not refused")
        }

        fn calls(&self) -> usize {
            self.calls.0.swap(0, Ordering::SeqCst)
        }
    }

    #[test]
    fn one_release_wakes_each_waiter_that_fits_once() {
        let test = BudgetTest::new(1000);
        let held = test.take(1000);
        let mut tickets: [_; 4] = std::array::from_fn(|_| ReserveTicket::default());
        assert!(tickets.iter_mut().all(|ticket| test.poll(ticket, 300).is_none()));
        drop(held);
        assert_eq!(test.calls(), 3, "the fourth does not fit");
        test.budget.release(0, 0);
        assert_eq!(test.calls(), 0, "they are on their way");
        let [first, second, third, fourth] = &mut tickets;
        let taken = [third, first].map(|ticket| test.poll(ticket, 300));
        assert!(taken.iter().all(Option::is_some), "whoever comes first takes what is his");
        assert!(test.poll(fourth, 300).is_none(), "what is left is the second's");
        assert!(test.poll(second, 300).is_some());
        assert_eq!(test.calls(), 1, "the second let go of it at once");
        assert!(test.poll(fourth, 300).is_some());
    }

    #[test]
    fn a_newcomer_overtakes_only_if_all_waiters_also_fit() {
        let test = BudgetTest::new(1000);
        let held = (test.take(500), test.take(500));
        let mut large = ReserveTicket::default();
        assert!(test.poll(&mut large, 700).is_none());
        drop(held.0);
        assert!(test.take(10).is_none(), "the large one would wait for ever");
        drop(held.1);
        assert!(test.take(301).is_none());
        let small = test.take(300).expect("there is room for both");
        assert!(test.poll(&mut large, 700).is_some());
        drop(small);
    }

    #[test]
    fn a_request_above_the_limit_is_granted_when_nothing_else_is_reserved() {
        let test = BudgetTest::new(1000);
        let held = test.take(1);
        let (mut huge, mut small) = (ReserveTicket::default(), ReserveTicket::default());
        assert!(test.poll(&mut huge, 5000).is_none() && test.poll(&mut small, 1).is_none());
        drop(held);
        assert_eq!(test.calls(), 1);
        let granted = test.poll(&mut huge, 5000).expect("nobody else holds anything");
        assert!(test.poll(&mut small, 1).is_none());
        drop(granted);
        assert!(test.poll(&mut small, 1).is_some());
    }

    #[test]
    fn a_cancelled_waiter_unblocks_the_waiters_behind_it() {
        let test = BudgetTest::new(1000);
        let held = test.take(600);
        let (mut large, mut small) = (ReserveTicket::default(), ReserveTicket::default());
        assert!(test.poll(&mut large, 900).is_none() && test.poll(&mut small, 400).is_none());
        drop(large);
        assert_eq!(test.calls(), 1);
        assert!(test.poll(&mut small, 400).is_some());
        assert_eq!(test.budget.used(), (600, 600));
        drop(held);
    }

    #[test]
    fn a_rejection_reaches_queued_waiters_and_can_be_cleared() {
        let test = BudgetTest::new(1000);
        let held = test.take(1000);
        let mut ticket = ReserveTicket::default();
        assert!(test.poll(&mut ticket, 500).is_none());
        test.budget.set_rejection(Some(StorageError::Closed));
        assert_eq!(test.calls(), 1);
        let waker = Waker::from(Arc::clone(&test.calls));
        let refused = test.budget.poll_reserve(&mut ticket, 500, &waker).map(|r| r.map(|_| ()));
        assert_eq!(refused, Poll::Ready(Err(StorageError::Closed)));
        test.budget.set_rejection(None);
        drop(held);
        assert!(test.poll(&mut ticket, 500).is_some());
    }
}
