//! The node's memory budget for producer state, which all its replicas share.
//!
//! Above half of the budget, replicas evict idle producers. Above seven eighths, leaders reject new
//! ones. The last eighth is divided among the partitions, so that a flood of producers in one topic
//! locks out no other. Followers count too, so a failover needs no more memory. They can't reject a
//! batch, and rely on their leaders' budgets.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use tidelog_replica::producer_state::{EVICTABLE_AFTER_MS, EXPIRATION_MS, PRODUCER_BYTES};
use tidelog_types::{BatchHeader, Offset};
use tidelog_wal::Log;

use super::{LockedReplica, Partition};

/// A partition with more producers evicts the idle ones, because it is locked for each snapshot.
const PARTITION_PRODUCERS_HIGH: usize = 10_000;
/// A change of fewer producers is worth neither a scan nor a snapshot.
const CHANGE_MIN: usize = 16;

/// The limit on the producers of all partitions. A producer counts once in each of its partitions.
#[derive(Debug)]
pub(crate) struct ProducerBudget {
    /// `producer.memory.max.bytes`
    bytes_max: usize,
    /// `producer.id.expiration.ms`
    expiration_ms: i64,
    producers: AtomicUsize,
    partitions: AtomicUsize,
}

/// One partition's part of a [`ProducerBudget`]. Dropping it frees that part.
pub(super) struct ProducerAccount {
    budget: Arc<ProducerBudget>,
    producers: usize,
    /// The producers that the last scan for idle ones left.
    after_scan: usize,
    /// The producers removed since the partition last requested a snapshot.
    removed: usize,
}

impl ProducerBudget {
    pub fn new(bytes_max: usize, expiration_ms: i64) -> ProducerBudget {
        ProducerBudget { bytes_max, expiration_ms, producers: 0.into(), partitions: 0.into() }
    }

    /// Returns the estimated memory of all producer state.
    pub fn used_bytes(&self) -> usize {
        self.producers.load(Relaxed) * PRODUCER_BYTES
    }

    /// Returns whether replicas evict their idle producers.
    pub fn is_evicting(&self) -> bool {
        self.used_bytes() > self.bytes_max / 2
    }

    /// Returns whether leaders reject new producers beyond their share of the reserve.
    pub fn is_full(&self) -> bool {
        self.used_bytes() >= self.full_bytes()
    }

    /// Returns the use from which the budget is full.
    pub fn full_bytes(&self) -> usize {
        self.bytes_max - self.reserve_bytes()
    }

    fn reserve_bytes(&self) -> usize {
        self.bytes_max / 8
    }
}

impl Default for ProducerBudget {
    fn default() -> ProducerBudget {
        ProducerBudget::new(usize::MAX, EXPIRATION_MS)
    }
}

impl Partition {
    /// Counts this partition's producers against `budget`, and removes the idle ones that it has
    /// no room for.
    pub(crate) fn join_producer_budget(&self, budget: &Arc<ProducerBudget>) {
        let mut state = self.shared.lock();
        state.replica.set_producer_expiration(budget.expiration_ms);
        state.producer_account = ProducerAccount::new(Arc::clone(budget));
        drop(state);
        self.remove_idle_producers();
    }

    /// Removes the expired producers, and the evictable ones if memory is short.
    pub(crate) fn remove_idle_producers(&self) {
        let expiry_ms = self.shared.clock.expiry_ms();
        self.shared.lock().remove_idle_producers(&self.log, expiry_ms);
    }
}

impl LockedReplica {
    /// Updates the budget after the producer state has changed.
    pub(super) fn count_producers(&mut self) {
        self.producer_account.set(self.replica.tracked_producers());
    }

    /// Updates the budget after a follower's append. A follower that copies a long log adds
    /// producers too fast for the periodic scan, so it evicts as they grow.
    pub(super) fn count_fetched_producers(&mut self, log: &Log, expiry_ms: impl FnOnce() -> i64) {
        self.count_producers();
        let ProducerAccount { producers, after_scan, .. } = self.producer_account;
        if producers > after_scan + (after_scan / 8).max(CHANGE_MIN) {
            self.remove_idle_producers(log, expiry_ms());
        }
    }

    fn remove_idle_producers(&mut self, log: &Log, expiry_ms: i64) {
        self.count_producers();
        let account = &mut self.producer_account;
        let evicts = account.budget.is_evicting() || account.producers > PARTITION_PRODUCERS_HIGH;
        account.removed += self.replica.remove_idle_producers(evicts, expiry_ms);
        account.set(self.replica.tracked_producers());
        account.after_scan = account.producers;
        // A restart would replay these producers from the log, and count them as active.
        if account.removed >= (account.producers / 8).max(CHANGE_MIN) {
            account.removed = 0;
            log.request_snapshot();
        }
    }
}

impl ProducerAccount {
    fn new(budget: Arc<ProducerBudget>) -> ProducerAccount {
        budget.partitions.fetch_add(1, Relaxed);
        ProducerAccount { budget, producers: 0, after_scan: 0, removed: 0 }
    }

    /// Returns whether the partition's leader accepts a new producer.
    pub fn has_room(&self) -> bool {
        let share = || self.budget.reserve_bytes() / self.budget.partitions.load(Relaxed);
        !self.budget.is_full() || self.producers * PRODUCER_BYTES <= share()
    }

    fn set(&mut self, producers: usize) {
        if producers != self.producers {
            // The atomic addition wraps too, so this also subtracts.
            self.budget.producers.fetch_add(producers.wrapping_sub(self.producers), Relaxed);
            self.producers = producers;
            self.after_scan = self.after_scan.min(producers);
        }
    }
}

impl Default for ProducerAccount {
    fn default() -> ProducerAccount {
        ProducerAccount::new(Arc::default())
    }
}

impl Drop for ProducerAccount {
    fn drop(&mut self) {
        self.set(0);
        self.budget.partitions.fetch_sub(1, Relaxed);
    }
}

/// Estimates when a fetched batch was produced. One below the leader's high watermark was committed
/// without this follower, and may be old. Clients choose timestamps freely, so a timestamp only
/// counts as far as needed to make its producer evictable.
pub(super) fn written_at_ms(batch: &BatchHeader, high_watermark: Offset, now_ms: i64) -> i64 {
    if batch.base_offset >= high_watermark {
        return now_ms;
    }
    batch.max_timestamp.clamp(now_ms.saturating_sub(EVICTABLE_AFTER_MS), now_ms)
}
