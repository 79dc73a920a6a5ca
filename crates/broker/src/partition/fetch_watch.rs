//! Watches, which register a fetch in a partition's purgatory to be notified of changes.

use std::sync::{Arc, Weak};

use tidelog_replica::{Purgatory, Ticket, Watchers};
use tidelog_types::{LeaderEpoch, Offset};

use super::{Partition, PartitionInner};
use crate::partition::purgatory::{FetchWaiter, ProduceWaiter};

/// A fetch's registration in a partition's purgatory. Dropping it unregisters the fetch.
pub struct Watch {
    /// A weak reference, because a session may outlive the partition.
    shared: Weak<PartitionInner>,
    ticket: Ticket,
    list: WatcherList,
    /// The leader epoch in which the watch is valid.
    pub leader_epoch: LeaderEpoch,
    /// The high watermark at registration. The watch reports only later changes, so the caller must
    /// check for earlier ones.
    pub high_watermark: Offset,
    /// The log end offset at registration, which plays the same role for followers.
    pub log_end_offset: Offset,
}

/// Selects one of a purgatory's watcher lists: that of consumers or that of followers.
type WatcherList = fn(&mut Purgatory<ProduceWaiter, FetchWaiter>) -> &mut Watchers<FetchWaiter>;

impl Partition {
    /// Registers a fetch or session to be notified of newly readable records, log start changes and
    /// leadership changes. A leadership change ends the watch. Returns `None` if this broker
    /// neither leads nor follows.
    #[must_use]
    pub fn watch(&self, waiter: FetchWaiter) -> Option<Watch> {
        self.add_watch(|purgatory| &mut purgatory.fetches, waiter)
    }

    /// Registers a follower's session to be notified of every append. Returns `None` unless this
    /// broker is the leader.
    #[must_use]
    pub fn watch_log_end(&self, waiter: FetchWaiter) -> Option<Watch> {
        self.shared.lock().replica.leader()?;
        self.add_watch(|purgatory| &mut purgatory.follower_fetches, waiter)
    }

    fn add_watch(&self, list: WatcherList, waiter: FetchWaiter) -> Option<Watch> {
        let mut state = self.shared.lock();
        let replica = &mut state.replica;
        let leader_epoch = replica.serving_epoch()?;
        let ticket = list(replica.purgatory_mut()).add(waiter);
        let shared = Arc::downgrade(&self.shared);
        let (high_watermark, log_end_offset) = (replica.high_watermark(), replica.log_end_offset());
        Some(Watch { shared, ticket, list, leader_epoch, high_watermark, log_end_offset })
    }
}

impl Watch {
    /// Returns whether the watch is still active: the leader epoch is unchanged, and the purgatory
    /// has not removed it as idle.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.shared.upgrade().is_some_and(|shared| {
            let mut state = shared.lock();
            let leader_epoch = state.replica.serving_epoch();
            (self.list)(state.replica.purgatory_mut()).contains(self.ticket)
                && leader_epoch == Some(self.leader_epoch)
        })
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Some(shared) = self.shared.upgrade() {
            (self.list)(shared.lock().replica.purgatory_mut()).remove(self.ticket);
        }
    }
}
