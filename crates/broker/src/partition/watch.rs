//! A place among those who are told of what happens to a partition.

use std::sync::{Arc, Weak};

use tidelog_replica::{Purgatory, Ticket, Watchers};
use tidelog_types::{LeaderEpoch, Offset};

use super::{Partition, PartitionInner};
use crate::partition::purgatory::{FetchWaiter, ProduceWaiter};

/// A place among those who are told of what happens to the partition; leaving it is dropping it.
pub struct Watch {
    /// A session may watch a partition long after it is gone.
    shared: Weak<PartitionInner>,
    ticket: Ticket,
    among: Among,
    /// The epoch in which it holds.
    pub leader_epoch: LeaderEpoch,
    /// Where records became readable when it was made: what was before must be looked for.
    pub high_watermark: Offset,
    /// The same for followers.
    pub log_end_offset: Offset,
}

/// Those who are told of the same things.
type Among = fn(&mut Purgatory<ProduceWaiter, FetchWaiter>) -> &mut Watchers<FetchWaiter>;

impl Partition {
    /// Has a fetch, or a session, told of whatever becomes readable, of any change of leadership,
    /// which ends the watch, and of any change of the log start. `None` if this broker neither
    /// leads nor follows: there is nothing to wait for.
    #[must_use]
    pub fn watch(&self, waiter: FetchWaiter) -> Option<Watch> {
        self.watch_among(|purgatory| &mut purgatory.fetches, waiter)
    }

    /// The same for followers, who are told of each append. Only leaders tell them.
    #[must_use]
    pub fn watch_log_end(&self, waiter: FetchWaiter) -> Option<Watch> {
        self.shared.lock().replica.leader()?;
        self.watch_among(|purgatory| &mut purgatory.copies, waiter)
    }

    fn watch_among(&self, among: Among, waiter: FetchWaiter) -> Option<Watch> {
        let mut state = self.shared.lock();
        let replica = &mut state.replica;
        let leader_epoch = replica.serving_epoch()?;
        let ticket = among(replica.purgatory_mut()).add(waiter);
        let shared = Arc::downgrade(&self.shared);
        let (high_watermark, log_end_offset) = (replica.high_watermark(), replica.log_end_offset());
        Some(Watch { shared, ticket, among, leader_epoch, high_watermark, log_end_offset })
    }
}

impl Watch {
    /// Whether it goes on: the partition is still in the epoch of the watch, and nobody has
    /// taken it out as one that need not be told.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.shared.upgrade().is_some_and(|shared| {
            let mut state = shared.lock();
            let leader_epoch = state.replica.serving_epoch();
            (self.among)(state.replica.purgatory_mut()).contains(self.ticket)
                && leader_epoch == Some(self.leader_epoch)
        })
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Some(shared) = self.shared.upgrade() {
            (self.among)(shared.lock().replica.purgatory_mut()).remove(self.ticket);
        }
    }
}
