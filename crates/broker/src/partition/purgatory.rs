//! The waits of delayed Produce and Fetch requests: a counter, and the waker of the connection.
//!
//! A wait costs one or two allocations, and no channel, timer or task. No lock is held while a
//! connection is woken.

use std::{
    collections::BTreeSet,
    mem,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicI16, AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
};

use atomic_waker::AtomicWaker;
use smallvec::SmallVec;
use tidelog_base::lock;
pub use tidelog_replica::WatchAction;
use tidelog_replica::{delayed_requests, fetch_session::Slot};
use tidelog_types::ErrorCode;

use crate::partition::rejected_batches::{BatchSequence, Rejections};

/// One Produce request that waits for its partitions.
#[derive(Debug)]
pub struct ProduceWait {
    /// The number of partitions that have not completed.
    missing: AtomicUsize,
    /// The Kafka error code of each partition, or [`PENDING`] until it completes.
    outcomes: SmallVec<[AtomicI16; 4]>,
    waker: AtomicWaker,
    /// Whether to keep waiting while the disk is full, instead of failing.
    survives_full_disk: bool,
    ordered: Option<OrderedBatches>,
}

/// The batches of idempotent producers in a request. A rejection is recorded immediately, because
/// later batches may arrive long before the response is sent.
#[derive(Debug)]
pub(crate) struct OrderedBatches {
    pub rejections: Arc<Rejections>,
    /// Each partition's batch sequence, if its producer is idempotent.
    pub sent: Box<[Option<BatchSequence>]>,
}

/// A placeholder outcome, not a Kafka code, for a partition that has not completed.
const PENDING: i16 = i16::MIN;

/// One partition's share of a [`ProduceWait`].
#[derive(Debug)]
pub struct ProduceWaiter {
    /// The request's wait.
    pub wait: Arc<ProduceWait>,
    /// The partition's index in the wait.
    pub slot: usize,
}

impl ProduceWait {
    /// Creates a wait for this many partitions. Each must be completed exactly once.
    #[must_use]
    pub fn new(partitions: usize) -> Arc<ProduceWait> {
        Arc::new(ProduceWait::build(partitions, false))
    }

    /// Creates a wait for a request with batches from idempotent producers.
    pub(crate) fn ordered(batches: OrderedBatches) -> Arc<ProduceWait> {
        let wait = ProduceWait::build(batches.sent.len(), false);
        Arc::new(ProduceWait { ordered: Some(batches), ..wait })
    }

    /// Creates a wait that doesn't fail while the disk is full. It is for a coordinator, which has
    /// already applied its records and would have to reload.
    #[must_use]
    pub fn surviving_full_disk(partitions: usize) -> Arc<ProduceWait> {
        Arc::new(ProduceWait::build(partitions, true))
    }

    fn build(partitions: usize, survives_full_disk: bool) -> ProduceWait {
        let outcomes = (0..partitions).map(|_| AtomicI16::new(PENDING)).collect();
        let missing = AtomicUsize::new(partitions);
        ProduceWait {
            missing,
            outcomes,
            waker: AtomicWaker::new(),
            survives_full_disk,
            ordered: None,
        }
    }

    /// Returns `Ready` once every partition has completed.
    pub fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.is_complete() {
            return Poll::Ready(());
        }
        self.waker.register(context.waker());
        if self.is_complete() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns whether every partition has completed.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.missing.load(Ordering::Acquire) == 0
    }

    /// Returns whether one partition has yet to complete.
    #[must_use]
    pub fn is_pending(&self, slot: usize) -> bool {
        self.outcomes[slot].load(Ordering::Acquire) == PENDING
    }

    /// Returns one partition's outcome, or `REQUEST_TIMED_OUT` if it has not completed.
    #[must_use]
    pub fn outcome(&self, slot: usize) -> ErrorCode {
        match self.outcomes[slot].load(Ordering::Acquire) {
            PENDING => ErrorCode::RequestTimedOut,
            code => ErrorCode::from_wire(code).expect("a stored error code must be known"),
        }
    }

    fn complete(&self, slot: usize, outcome: ErrorCode) {
        if let Some(OrderedBatches { rejections, sent }) = &self.ordered
            && let Some(sent) = sent[slot].filter(|_| outcome != ErrorCode::None)
        {
            rejections.record(&sent, outcome);
        }
        let before = self.outcomes[slot].swap(outcome.code(), Ordering::AcqRel);
        assert_eq!(before, PENDING, "a partition completed the same delayed request twice");
        if self.missing.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.waker.wake();
        }
    }
}

impl ProduceWaiter {
    /// Returns whether the waiter should fail when a full disk delays its batch indefinitely.
    #[must_use]
    pub fn gives_up(&self) -> bool {
        !self.wait.survives_full_disk
    }

    /// Stores this partition's outcome, and wakes the request if it was the last. Call with no lock
    /// held.
    pub fn complete(self, outcome: ErrorCode) {
        self.wait.complete(self.slot, outcome);
    }
}

/// The wait of a fetch or of a fetch session. Partitions notify it of their changes.
#[derive(Debug)]
pub struct FetchWait {
    /// The bytes that became readable since the last read.
    readable_bytes: AtomicU64,
    /// The number of readable bytes that ends the wait.
    enough_bytes: AtomicU64,
    /// Whether a change other than new records requires an immediate read.
    is_urgent: AtomicBool,
    /// Whether only the bytes below the last stable offset count as readable.
    is_read_committed: AtomicBool,
    /// The slots of the partitions that changed since the last read.
    changed: Mutex<BTreeSet<Slot>>,
    waker: AtomicWaker,
}

/// The value of `enough_bytes` between a session's requests, when no number of bytes ends a wait.
const IDLE: u64 = u64::MAX;
/// The value of `enough_bytes` while a request is reading and may wait afterwards.
const READING: u64 = u64::MAX - 1;

impl Default for FetchWait {
    fn default() -> Self {
        FetchWait {
            readable_bytes: AtomicU64::new(0),
            enough_bytes: AtomicU64::new(READING),
            is_urgent: AtomicBool::new(false),
            is_read_committed: AtomicBool::new(false),
            changed: Mutex::default(),
            waker: AtomicWaker::new(),
        }
    }
}

impl FetchWait {
    /// Sets the isolation level of the request that reads next. It may differ between the requests
    /// of a session.
    pub fn set_read_committed(&self, is_read_committed: bool) {
        self.is_read_committed.store(is_read_committed, Ordering::SeqCst);
    }

    /// Starts a read, and returns the partitions that changed since the last one. Later changes
    /// count towards the wait that may follow.
    pub fn begin_read(&self) -> BTreeSet<Slot> {
        self.enough_bytes.store(READING, Ordering::SeqCst);
        self.readable_bytes.store(0, Ordering::SeqCst);
        self.is_urgent.store(false, Ordering::SeqCst);
        mem::take(&mut *self.changed())
    }

    /// Starts waiting for `bytes` more bytes, after a read found too few.
    pub fn wait_for(&self, bytes: u64) {
        self.enough_bytes.store(bytes, Ordering::SeqCst);
    }

    /// Marks the request as finished or its client as disconnected. Until the next read, partitions
    /// may drop their watches.
    pub fn set_idle(&self) {
        self.enough_bytes.store(IDLE, Ordering::SeqCst);
    }

    /// Returns `Ready` once enough bytes are readable or an urgent change has happened.
    pub fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.is_over() {
            return Poll::Ready(());
        }
        self.waker.register(context.waker());
        if self.is_over() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Ends the wait, if any. Call with no lock held.
    pub fn interrupt(&self) {
        self.is_urgent.store(true, Ordering::SeqCst);
        self.waker.wake();
    }

    fn is_over(&self) -> bool {
        let enough_bytes = self.enough_bytes.load(Ordering::SeqCst);
        self.is_urgent.load(Ordering::SeqCst)
            || self.readable_bytes.load(Ordering::SeqCst) >= enough_bytes
    }

    fn changed(&self) -> MutexGuard<'_, BTreeSet<Slot>> {
        // Nothing panics under this lock.
        lock(&self.changed)
    }
}

/// One partition's share of a [`FetchWait`].
#[derive(Debug, Clone)]
pub struct FetchWaiter {
    /// The wait of the fetch or session.
    pub wait: Arc<FetchWait>,
    /// The partition's slot in the fetch or session.
    pub slot: Slot,
}

impl FetchWaiter {
    /// Records that `bytes` more are readable. Any later read sees them.
    #[must_use]
    pub fn on_readable(&self, bytes: u64) -> WatchAction {
        let is_known = !self.wait.changed().insert(self.slot);
        self.wait.readable_bytes.fetch_add(bytes, Ordering::SeqCst);
        // A read that starts after this check finds the slot in the changed set, so the watch can
        // be dropped.
        if is_known && self.wait.enough_bytes.load(Ordering::SeqCst) == IDLE {
            return WatchAction::Unwatch;
        }
        if self.wait.is_over() { WatchAction::Wake } else { WatchAction::KeepWaiting }
    }

    /// Records a change of the partition's leader or log start offset. The caller must then wake
    /// the fetch.
    pub fn on_change(&self) {
        self.wait.changed().insert(self.slot);
        self.wait.is_urgent.store(true, Ordering::SeqCst);
    }

    /// Wakes the fetch if it is waiting. Call with no lock held.
    pub fn wake(&self) {
        self.wait.waker.wake();
    }
}

impl delayed_requests::DelayedProduce for ProduceWaiter {
    fn is_abortable(&self) -> bool {
        ProduceWaiter::gives_up(self)
    }
}

impl delayed_requests::FetchWatcher for FetchWaiter {
    fn is_read_committed(&self) -> bool {
        self.wait.is_read_committed.load(Ordering::SeqCst)
    }

    fn on_readable(&self, bytes: u64) -> WatchAction {
        FetchWaiter::on_readable(self, bytes)
    }

    fn on_change(&self) {
        FetchWaiter::on_change(self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::{Wake, Waker};

    use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, ProducerId};

    #[derive(Default)]
    struct Counting(AtomicUsize);

    impl Wake for Counting {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn a_produce_request_is_woken_once_by_its_last_partition() {
        let counting = Arc::new(Counting::default());
        let waker = Waker::from(Arc::clone(&counting));
        let mut context = Context::from_waker(&waker);
        let wait = ProduceWait::new(2);
        let waiter = |slot| ProduceWaiter { wait: Arc::clone(&wait), slot };

        assert_eq!(wait.poll(&mut context), Poll::Pending);
        waiter(1).complete(ErrorCode::None);
        assert_eq!((counting.0.load(Ordering::SeqCst), wait.is_complete()), (0, false));
        assert_eq!(wait.outcome(0), ErrorCode::RequestTimedOut);
        waiter(0).complete(ErrorCode::NotLeaderOrFollower);
        assert_eq!((counting.0.load(Ordering::SeqCst), wait.is_complete()), (1, true));
        assert_eq!(wait.poll(&mut context), Poll::Ready(()));
        assert_eq!(wait.outcome(0), ErrorCode::NotLeaderOrFollower);
        assert_eq!(wait.outcome(1), ErrorCode::None);
    }

    #[test]
    fn a_rejected_batch_is_recorded_before_its_request_completes() {
        let rejections = Arc::new(Rejections::default());
        let batch = BatchHeader {
            producer_id: ProducerId(7),
            ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
        };
        let sent = |base_sequence| BatchSequence::new(0, &BatchHeader { base_sequence, ..batch });
        let batches =
            OrderedBatches { rejections: Arc::clone(&rejections), sent: [None, sent(10)].into() };
        let wait = ProduceWait::ordered(batches);
        let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot: 1 };
        waiter.complete(ErrorCode::NotLeaderOrFollower);
        assert!(!wait.is_complete(), "the other partition has not answered");
        let next = sent(11).expect("a producer that keeps an order");
        assert_eq!(rejections.check(&next, || false), Some(ErrorCode::NotLeaderOrFollower));
    }

    #[test]
    fn a_fetch_is_woken_once_its_partitions_have_enough_together() {
        let counting = Arc::new(Counting::default());
        let waker = Waker::from(Arc::clone(&counting));
        let mut context = Context::from_waker(&waker);
        let wait = Arc::new(FetchWait::default());
        let waiter = |slot| FetchWaiter { wait: Arc::clone(&wait), slot: Slot(slot) };

        let on_readable = |slot: u32, bytes| {
            let is_enough = waiter(slot).on_readable(bytes) == WatchAction::Wake;
            if is_enough {
                waiter(slot).wake();
            }
            is_enough
        };
        assert!(!on_readable(4, 100), "before the look, which finds it");
        assert_eq!(wait.begin_read(), BTreeSet::from([Slot(4)]));
        assert!(!on_readable(0, 30), "while it looks elsewhere");
        wait.wait_for(100);
        assert_eq!(wait.poll(&mut context), Poll::Pending);
        assert!(!on_readable(0, 30) && !on_readable(1, 39), "99 bytes are too few");
        assert!(on_readable(1, 1));
        assert_eq!(counting.0.load(Ordering::SeqCst), 1);
        assert_eq!(wait.poll(&mut context), Poll::Ready(()));
        assert_eq!(wait.begin_read(), BTreeSet::from([Slot(0), Slot(1)]));
        assert_eq!(wait.poll(&mut context), Poll::Pending, "nothing is enough while one looks");
    }

    #[test]
    fn a_partition_stops_notifying_between_requests_and_is_read_by_the_next() {
        let wait = Arc::new(FetchWait::default());
        let waiter = FetchWaiter { wait: Arc::clone(&wait), slot: Slot(3) };
        wait.set_idle();
        let actions = [waiter.on_readable(1), waiter.on_readable(1)];
        assert_eq!(actions, [WatchAction::KeepWaiting, WatchAction::Unwatch]);

        assert_eq!(wait.begin_read(), BTreeSet::from([Slot(3)]));
        let actions = [waiter.on_readable(10), waiter.on_readable(10)];
        assert_eq!(
            actions,
            [WatchAction::KeepWaiting, WatchAction::KeepWaiting],
            "while a request looks"
        );
        wait.wait_for(100);
        let actions = [waiter.on_readable(79), waiter.on_readable(1)];
        assert_eq!(actions, [WatchAction::KeepWaiting, WatchAction::Wake], "while it waits");

        wait.set_idle(); // the client disconnects
        assert_eq!(waiter.on_readable(1), WatchAction::Unwatch);
    }

    #[test]
    fn what_happened_before_a_fetch_was_polled_is_not_missed() {
        let counting = Arc::new(Counting::default());
        let waker = Waker::from(Arc::clone(&counting));
        let mut context = Context::from_waker(&waker);
        let wait = Arc::new(FetchWait::default());
        let waiter = FetchWaiter { wait: Arc::clone(&wait), slot: Slot(2) };
        let events: [fn(&FetchWaiter); 2] =
            [FetchWaiter::on_change, |waiter| assert_eq!(waiter.on_readable(1), WatchAction::Wake)];
        for happens in events {
            wait.begin_read();
            waiter.on_change();
            wait.wait_for(1);
            assert_eq!(wait.poll(&mut context), Poll::Ready(()));
            assert_eq!(wait.begin_read(), BTreeSet::from([Slot(2)]));
            wait.wait_for(1);
            assert_eq!(wait.poll(&mut context), Poll::Pending);
            let before = counting.0.load(Ordering::SeqCst);
            happens(&waiter);
            waiter.wake();
            assert_eq!(counting.0.load(Ordering::SeqCst), before + 1);
            assert_eq!(wait.poll(&mut context), Poll::Ready(()));
        }
    }
}
