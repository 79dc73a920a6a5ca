//! The purgatory of one partition: delayed produce, delete and fetch requests, kept in completion
//! order.

use std::collections::{BTreeMap, VecDeque};

use tidelog_types::Offset;

/// The delayed requests of one partition. `P` and `F` are the caller's opaque handles for a produce
/// and a fetch. They have no deadline here, because each connection runs its own timer.
///
/// A delayed request is valid for one leader epoch. When the epoch ends, [`Purgatory::take_all`]
/// returns all requests. The caller must fail the produces with NOT_LEADER_OR_FOLLOWER before it
/// changes the log, and retry the fetches.
#[derive(Debug)]
pub struct Purgatory<P, F> {
    /// Produces, completed when every in-sync replica has synced the records.
    pub replicated: OffsetWaits<P>,
    /// DeleteRecords requests, completed when every in-sync replica has deleted the records.
    pub deleted: OffsetWaits<P>,
    /// Consumer fetches that wait for more data, and fetch sessions between their requests.
    pub fetches: Watchers<F>,
    /// Follower fetches and their sessions, which read up to the log end offset instead of the high
    /// watermark.
    pub follower_fetches: Watchers<F>,
}

impl<P, F> Default for Purgatory<P, F> {
    fn default() -> Self {
        Purgatory {
            replicated: OffsetWaits::default(),
            deleted: OffsetWaits::default(),
            fetches: Watchers::default(),
            follower_fetches: Watchers::default(),
        }
    }
}

impl<P, F> Purgatory<P, F> {
    /// Removes and returns all delayed requests.
    pub fn take_all(&mut self) -> (Vec<P>, Vec<F>) {
        let mut produces = self.replicated.take_all();
        produces.append(&mut self.deleted.take_all());
        let mut fetches = self.fetches.take_all();
        fetches.append(&mut self.follower_fetches.take_all());
        (produces, fetches)
    }
}

/// Identifies one waiter, so that it can be cancelled when its connection closes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(u64);

/// A queue of waiters, each waiting for a watermark to reach an offset.
///
/// Invariant: sorted by offset, then by arrival. Produces arrive in offset order, except for
/// duplicates, so adding and completing usually touch only the ends of the queue.
#[derive(Debug)]
pub struct OffsetWaits<W> {
    waits: VecDeque<OffsetWait<W>>,
}

#[derive(Debug)]
struct OffsetWait<W> {
    offset: Offset,
    waiter: W,
}

impl<W> Default for OffsetWaits<W> {
    fn default() -> Self {
        OffsetWaits { waits: VecDeque::new() }
    }
}

impl<W> OffsetWaits<W> {
    /// Adds a waiter that completes when the watermark reaches `offset`, the offset after the
    /// request's last record.
    pub fn add(&mut self, offset: Offset, waiter: W) {
        let wait = OffsetWait { offset, waiter };
        if self.waits.back().is_none_or(|last| last.offset <= offset) {
            self.waits.push_back(wait);
        } else {
            let index = self.waits.partition_point(|other| other.offset <= offset);
            self.waits.insert(index, wait);
        }
    }

    /// Removes and returns the waiters whose offset `watermark` has reached, in offset order.
    pub fn complete_up_to(&mut self, watermark: Offset) -> Vec<W> {
        let done = self.waits.partition_point(|wait| wait.offset <= watermark);
        let completed = self.waits.drain(..done).map(|wait| wait.waiter).collect();
        assert!(
            self.waits.front().is_none_or(|wait| wait.offset > watermark),
            "a delayed request is still waiting although the log reached its offset (now \
             {watermark})"
        );
        completed
    }

    /// Removes and returns the waiters for offsets above `watermark` that the predicate allows to
    /// be aborted.
    pub fn abort_above(&mut self, watermark: Offset, can_abort: impl Fn(&W) -> bool) -> Vec<W> {
        let reached = self.waits.partition_point(|wait| wait.offset <= watermark);
        let above = self.waits.split_off(reached);
        let (aborted, waiting): (VecDeque<_>, VecDeque<_>) =
            above.into_iter().partition(|wait| can_abort(&wait.waiter));
        self.waits.extend(waiting);
        aborted.into_iter().map(|wait| wait.waiter).collect()
    }

    /// Removes and returns all waiters.
    pub fn take_all(&mut self) -> Vec<W> {
        self.waits.drain(..).map(|wait| wait.waiter).collect()
    }

    /// Returns whether there are no waiters.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waits.is_empty()
    }
}

/// The watchers that are notified of every change to a partition: delayed fetches, and fetch
/// sessions that include the partition.
#[derive(Debug)]
pub struct Watchers<W> {
    watchers: BTreeMap<Ticket, W>,
    next_ticket: u64,
}

impl<W> Default for Watchers<W> {
    fn default() -> Self {
        Watchers { watchers: BTreeMap::new(), next_ticket: 0 }
    }
}

impl<W> Watchers<W> {
    /// Adds a watcher and returns the ticket for removing it.
    pub fn add(&mut self, watcher: W) -> Ticket {
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        let before = self.watchers.insert(ticket, watcher);
        assert!(before.is_none(), "two delayed requests have the same id");
        ticket
    }

    /// Iterates over the watchers.
    pub fn iter(&self) -> impl Iterator<Item = &W> {
        self.watchers.values()
    }

    /// Calls the closure for each watcher, and removes the watchers for which it returns false.
    pub fn notify(&mut self, mut keep: impl FnMut(&W) -> bool) {
        self.watchers.retain(|_, watcher| keep(watcher));
    }

    /// Returns whether the watcher with this ticket is still registered.
    #[must_use]
    pub fn contains(&self, ticket: Ticket) -> bool {
        self.watchers.contains_key(&ticket)
    }

    /// Removes a watcher. Returns `None` if it was already removed.
    pub fn remove(&mut self, ticket: Ticket) -> Option<W> {
        self.watchers.remove(&ticket)
    }

    /// Removes and returns all watchers.
    pub fn take_all(&mut self) -> Vec<W> {
        std::mem::take(&mut self.watchers).into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn produces_complete_in_offset_order() {
        let mut waits = OffsetWaits::default();
        for (offset, name) in [(5, "a"), (8, "b"), (5, "a again"), (9, "c")] {
            waits.add(Offset(offset), name);
        }
        assert_eq!(waits.complete_up_to(Offset(4)), [] as [&str; 0]);
        assert_eq!(waits.complete_up_to(Offset(8)), ["a", "a again", "b"]);
        assert_eq!(waits.take_all(), ["c"]);
    }

    #[test]
    fn abortable_waiters_above_a_watermark_are_aborted() {
        let mut waits = OffsetWaits::default();
        for (offset, name) in [(5, "safe"), (8, "a"), (9, "patient"), (9, "b")] {
            waits.add(Offset(offset), name);
        }
        assert_eq!(waits.abort_above(Offset(5), |name| *name != "patient"), ["a", "b"]);
        assert_eq!(waits.take_all(), ["safe", "patient"]);
    }

    #[test]
    fn a_cancelled_waiter_is_removed_only_once() {
        let mut purgatory: Purgatory<&str, &str> = Purgatory::default();
        purgatory.replicated.add(Offset(3), "kept");
        let fetch = purgatory.fetches.add("gone too");
        let watches = purgatory.fetches.add("watches");
        purgatory.replicated.add(Offset(3), "replicated");
        assert_eq!(purgatory.fetches.remove(fetch), Some("gone too"));
        assert_eq!(purgatory.fetches.remove(fetch), None);
        assert!(purgatory.fetches.iter().eq(&["watches"]));
        let leaves = purgatory.fetches.add("leaves");
        purgatory.fetches.notify(|name| *name == "watches");
        let still_watching = [watches, leaves].map(|ticket| purgatory.fetches.contains(ticket));
        assert_eq!(still_watching, [true, false]);
        assert_eq!(purgatory.take_all(), (vec!["kept", "replicated"], vec!["watches"]));
    }
}
