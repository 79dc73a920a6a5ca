//! The purgatory of one partition: delayed produce, delete and fetch requests, kept in completion
//! order.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tidelog_types::Offset;

/// The delayed requests of one partition. `P` and `F` are the caller's opaque handles for a produce
/// and a fetch. Times are measured from any fixed instant that the caller chooses.
///
/// A delayed request is valid for one leader epoch. When the epoch ends, [`Purgatory::take_all`]
/// returns all requests. The caller must fail the produces with NOT_LEADER_OR_FOLLOWER before it
/// changes the log, and retry the fetches.
#[derive(Debug)]
pub struct Purgatory<P, F> {
    /// Produces with `acks=1`, completed when the leader has synced the records.
    pub durable: OffsetWaits<P>,
    /// Produces with `acks=all`, completed when every in-sync replica has synced the records.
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
            durable: OffsetWaits::default(),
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
        let mut produces = self.durable.take_all();
        produces.append(&mut self.replicated.take_all());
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
    next_ticket: u64,
}

#[derive(Debug)]
struct OffsetWait<W> {
    offset: Offset,
    ticket: Ticket,
    deadline: Duration,
    waiter: W,
}

impl<W> Default for OffsetWaits<W> {
    fn default() -> Self {
        OffsetWaits { waits: VecDeque::new(), next_ticket: 0 }
    }
}

impl<W> OffsetWaits<W> {
    /// Adds a waiter that completes when the watermark reaches `offset`, the offset after the
    /// request's last record.
    pub fn add(&mut self, offset: Offset, deadline: Duration, waiter: W) -> Ticket {
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        let wait = OffsetWait { offset, ticket, deadline, waiter };
        if self.waits.back().is_none_or(|last| last.offset <= offset) {
            self.waits.push_back(wait);
        } else {
            let index = self.waits.partition_point(|other| other.offset <= offset);
            self.waits.insert(index, wait);
        }
        ticket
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

    /// Removes and returns the waiters whose deadline has passed. They fail with REQUEST_TIMED_OUT.
    pub fn expire(&mut self, now: Duration) -> Vec<W> {
        if !self.waits.iter().any(|wait| wait.deadline <= now) {
            return Vec::new();
        }
        let waits = std::mem::take(&mut self.waits);
        let (expired, waiting): (VecDeque<_>, VecDeque<_>) =
            waits.into_iter().partition(|wait| wait.deadline <= now);
        self.waits = waiting;
        expired.into_iter().map(|wait| wait.waiter).collect()
    }

    /// Cancels one waiter. Returns `None` if it has already completed or expired.
    pub fn remove(&mut self, offset: Offset, ticket: Ticket) -> Option<W> {
        let key = (offset, ticket);
        let index =
            self.waits.binary_search_by_key(&key, |wait| (wait.offset, wait.ticket)).ok()?;
        Some(self.waits.remove(index)?.waiter)
    }

    /// Removes and returns all waiters.
    pub fn take_all(&mut self) -> Vec<W> {
        self.waits.drain(..).map(|wait| wait.waiter).collect()
    }

    /// Returns the number of waiters.
    #[must_use]
    pub fn len(&self) -> usize {
        self.waits.len()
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
    use proptest::prelude::*;

    use super::*;

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn produces_complete_in_offset_order() {
        let mut waits = OffsetWaits::default();
        for (offset, name) in [(5, "a"), (8, "b"), (5, "a again"), (9, "c")] {
            waits.add(Offset(offset), secs(1), name);
        }
        assert_eq!(waits.complete_up_to(Offset(4)), [] as [&str; 0]);
        assert_eq!(waits.complete_up_to(Offset(8)), ["a", "a again", "b"]);
        assert_eq!(waits.take_all(), ["c"]);
    }

    #[test]
    fn abortable_waiters_above_a_watermark_are_aborted() {
        let mut waits = OffsetWaits::default();
        for (offset, name) in [(5, "safe"), (8, "a"), (9, "patient"), (9, "b")] {
            waits.add(Offset(offset), secs(1), name);
        }
        assert_eq!(waits.abort_above(Offset(5), |name| *name != "patient"), ["a", "b"]);
        assert_eq!(waits.take_all(), ["safe", "patient"]);
    }

    #[test]
    fn a_cancelled_waiter_is_removed_only_once() {
        let mut purgatory: Purgatory<&str, &str> = Purgatory::default();
        let kept = purgatory.durable.add(Offset(3), secs(1), "kept");
        let produce = purgatory.durable.add(Offset(3), secs(1), "gone");
        let fetch = purgatory.fetches.add("gone too");
        let watches = purgatory.fetches.add("watches");
        purgatory.replicated.add(Offset(3), secs(1), "replicated");
        assert_eq!(purgatory.durable.remove(Offset(3), produce), Some("gone"));
        assert_eq!(purgatory.durable.remove(Offset(3), produce), None);
        assert_eq!(purgatory.fetches.remove(fetch), Some("gone too"));
        assert_eq!(purgatory.fetches.remove(fetch), None);
        assert!(purgatory.fetches.iter().eq(&["watches"]));
        let leaves = purgatory.fetches.add("leaves");
        purgatory.fetches.notify(|name| *name == "watches");
        let still_watching = [watches, leaves].map(|ticket| purgatory.fetches.contains(ticket));
        assert_eq!(still_watching, [true, false]);
        assert_eq!(purgatory.take_all(), (vec!["kept", "replicated"], vec!["watches"]));
        assert_eq!(purgatory.durable.remove(Offset(3), kept), None);
    }

    /// A random operation on an `OffsetWaits` queue.
    #[derive(Debug, Clone)]
    enum Operation {
        Add(i64, u64),
        Complete(i64),
        Expire(u64),
        Remove(prop::sample::Index),
    }

    fn operation() -> impl Strategy<Value = Operation> {
        prop_oneof![
            5 => (0..20_i64, 0..20_u64)
                .prop_map(|(offset, deadline)| Operation::Add(offset, deadline)),
            1 => (0..20_i64).prop_map(Operation::Complete),
            1 => (0..20_u64).prop_map(Operation::Expire),
            1 => any::<prop::sample::Index>().prop_map(Operation::Remove),
        ]
    }

    proptest! {
        #[test]
        fn every_waiter_completes_once_and_in_order(
            steps in prop::collection::vec(operation(), 1..80)
        ) {
            let mut waits = OffsetWaits::default();
            // Offset, age, deadline, ticket: sorted, so by offset, then by age.
            let mut model: Vec<(i64, usize, u64, Ticket)> = Vec::new();
            for (age, step) in steps.into_iter().enumerate() {
                let (actual, expected): (Vec<usize>, Vec<usize>) = match step {
                    Operation::Add(offset, deadline) => {
                        let ticket = waits.add(Offset(offset), secs(deadline), age);
                        model.push((offset, age, deadline, ticket));
                        model.sort_unstable();
                        continue;
                    }
                    Operation::Complete(to) => (
                        waits.complete_up_to(Offset(to)),
                        model.extract_if(.., |wait| wait.0 <= to).map(|wait| wait.1).collect(),
                    ),
                    Operation::Expire(now) => (
                        waits.expire(secs(now)),
                        model.extract_if(.., |wait| wait.2 <= now).map(|wait| wait.1).collect(),
                    ),
                    Operation::Remove(_) if model.is_empty() => continue,
                    Operation::Remove(index) => {
                        let wait = model.remove(index.index(model.len()));
                        (waits.remove(Offset(wait.0), wait.3).into_iter().collect(), vec![wait.1])
                    }
                };
                prop_assert_eq!(actual, expected);
                prop_assert_eq!(waits.len(), model.len());
            }
        }
    }
}
