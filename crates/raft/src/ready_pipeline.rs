//! Turns a raft-rs `Ready` into ordered effects, and tracks what still waits to be persisted or
//! applied.
//!
//! Pure: no I/O, messaging or waiting.

use std::collections::VecDeque;

use bytes::Bytes;
use raft::{
    Ready,
    eraftpb::{ConfState, Entry, EntryType, HardState, Message, Snapshot},
};

/// One action that a Ready requires. Effects must be carried out in order.
#[derive(Debug, PartialEq)]
pub(crate) enum Effect {
    /// Send these messages now: a leader may replicate entries before its own sync.
    Send(Vec<Message>),
    /// Add to the storage and write to disk. The Ready counts as persisted once this is durable.
    Persist(Persist),
    /// Deliver these entries to the application, in order. They are committed and locally durable.
    Apply(Vec<Entry>),
}

/// The state that a Ready must persist, and the messages that may be sent afterwards.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Persist {
    /// The Ready's number.
    pub(crate) number: u64,
    /// A snapshot that replaces the log.
    pub(crate) snapshot: Option<Snapshot>,
    /// Entries to append.
    pub(crate) entries: Vec<Entry>,
    /// Term, vote and commit index.
    pub(crate) hard_state: Option<HardState>,
    /// The messages to send once everything else here is durable.
    pub(crate) messages: Vec<Message>,
    /// Whether the hard state has a new term or vote.
    pub(crate) changes_term_or_vote: bool,
}

impl Persist {
    /// Whether there is nothing to write.
    pub(crate) fn is_empty(&self) -> bool {
        self.snapshot.is_none() && self.entries.is_empty() && self.hard_state.is_none()
    }
}

/// Splits a Ready into effects. The rest of the Ready goes to `advance_append_async`.
/// `term_and_vote` is the state before this Ready, and `is_vote_unsynced` is true if that state is
/// not durable yet.
///
/// A leader may send before its own sync only if its term is durable. raft-rs relies on the other
/// voters' votes for that. A sole voter needs no votes, so it could replicate to learners in a term
/// that a crash erases, and then lead the same term again with different entries.
pub(crate) fn effects(
    ready: &mut Ready,
    term_and_vote: (u64, u64),
    is_vote_unsynced: bool,
) -> Vec<Effect> {
    let mut effects = Vec::new();
    let changes_term_or_vote =
        ready.hs().is_some_and(|state| (state.term, state.vote) != term_and_vote);
    let mut messages = ready.take_messages();
    if !messages.is_empty() && !changes_term_or_vote && !is_vote_unsynced {
        effects.push(Effect::Send(std::mem::take(&mut messages)));
    }
    messages.extend(ready.take_persisted_messages());
    effects.push(Effect::Persist(Persist {
        number: ready.number(),
        snapshot: Some(ready.snapshot()).filter(|s| !s.is_empty()).cloned(),
        entries: ready.take_entries(),
        hard_state: ready.hs().cloned(),
        messages,
        changes_term_or_vote,
    }));
    let committed = ready.take_committed_entries();
    if !committed.is_empty() {
        effects.push(Effect::Apply(committed));
    }
    effects
}

/// The Readies that wait for the log writer, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Unpersisted {
    readies: VecDeque<PendingReady>,
}

#[derive(Debug)]
struct PendingReady {
    number: u64,
    has_writes: bool,
    changes_term_or_vote: bool,
    messages: Vec<Message>,
    snapshot: Option<Snapshot>,
}

/// The actions that are due once one or more Readies have become durable.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Persisted {
    /// The Ready number for `on_persist_ready`, or 0 if no Ready became durable.
    pub(crate) number: u64,
    /// The messages that may now be sent.
    pub(crate) messages: Vec<Message>,
    /// A snapshot from which to restore the state machine.
    pub(crate) restore: Option<Snapshot>,
}

impl Unpersisted {
    /// Queues a Ready. A Ready with nothing to write waits only for the earlier ones.
    pub(crate) fn push(&mut self, persist: &mut Persist) {
        let newest = self.readies.back().map_or(0, |waiting| waiting.number);
        assert!(
            newest < persist.number,
            "Raft log write {} was queued out of order, after write {newest}",
            persist.number
        );
        self.readies.push_back(PendingReady {
            number: persist.number,
            has_writes: !persist.is_empty(),
            changes_term_or_vote: persist.changes_term_or_vote,
            messages: std::mem::take(&mut persist.messages),
            snapshot: persist.snapshot.clone(),
        });
    }

    /// Returns the number of the oldest Ready that waits for the disk. Returns `None` for a Ready
    /// with a leader's snapshot, whose write time depends on its size.
    pub(crate) fn oldest(&self) -> Option<u64> {
        let oldest = self.readies.front()?;
        (oldest.has_writes && oldest.snapshot.is_none()).then_some(oldest.number)
    }

    /// Returns whether a new term or vote is not durable yet.
    pub(crate) fn has_unsynced_vote(&self) -> bool {
        self.readies.iter().any(|waiting| waiting.changes_term_or_vote)
    }

    /// Removes the Readies that are complete once all writes up to `number` are durable, and
    /// returns their follow-up actions.
    pub(crate) fn take(&mut self, number: u64) -> Persisted {
        let mut persisted = Persisted::default();
        while let Some(oldest) = self.readies.front() {
            if oldest.has_writes && oldest.number > number {
                break;
            }
            let Some(oldest) = self.readies.pop_front() else { break };
            persisted.number = oldest.number;
            persisted.messages.extend(oldest.messages);
            persisted.restore = oldest.snapshot.or(persisted.restore);
        }
        persisted
    }
}

/// Tracks which committed entries were delivered to the application, and which of them it has
/// applied.
#[derive(Debug)]
pub(crate) struct ApplyProgress {
    /// The last committed index processed, whether delivered to the application or internal to
    /// Raft.
    processed: u64,
    /// The indexes that were delivered to the application and are not applied yet.
    unapplied: VecDeque<u64>,
}

impl ApplyProgress {
    /// Starts with everything up to `applied` already in the state machine.
    pub(crate) fn new(applied: u64) -> ApplyProgress {
        ApplyProgress { processed: applied, unapplied: VecDeque::new() }
    }

    /// Records a committed entry. `is_delivered` is true if the application must report it as
    /// applied.
    pub(crate) fn record(&mut self, index: u64, is_delivered: bool) {
        assert!(
            index > self.processed,
            "Raft entry {index} was delivered twice or out of order, after entry {}",
            self.processed
        );
        self.processed = index;
        if is_delivered {
            self.unapplied.push_back(index);
        }
    }

    /// Returns whether the application has applied every delivered entry.
    pub(crate) fn is_idle(&self) -> bool {
        self.unapplied.is_empty()
    }

    /// Records that the application has applied everything up to `index`, and returns the applied
    /// index for Raft. An entry without data counts as applied once all earlier entries are.
    pub(crate) fn applied(&mut self, index: u64) -> u64 {
        while self.unapplied.front().is_some_and(|oldest| *oldest <= index) {
            self.unapplied.pop_front();
        }
        self.unapplied.front().map_or(self.processed, |oldest| oldest - 1)
    }
}

/// A committed entry, classified by how the node handles it.
#[derive(Debug, PartialEq)]
pub(crate) enum CommittedEntry {
    /// Application data, which is delivered as an event.
    Data(Bytes),
    /// A membership change, which the node applies itself.
    Change(Entry),
    /// The empty entry with which every leader begins its term.
    Empty,
}

/// Classifies a committed entry.
pub(crate) fn classify(entry: Entry) -> CommittedEntry {
    match entry.get_entry_type() {
        EntryType::EntryNormal if entry.data.is_empty() => CommittedEntry::Empty,
        EntryType::EntryNormal => CommittedEntry::Data(entry.data),
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => CommittedEntry::Change(entry),
    }
}

/// The group's membership by log index, because a snapshot must record the membership at its own
/// index.
#[derive(Debug)]
pub(crate) struct MembershipHistory {
    /// Each configuration, with the index at which it took effect. The first one covers the oldest
    /// index that may still be queried.
    changes: Vec<(u64, ConfState)>,
}

impl MembershipHistory {
    pub(crate) fn new(index: u64, conf_state: ConfState) -> MembershipHistory {
        MembershipHistory { changes: vec![(index, conf_state)] }
    }

    /// Records the configuration that takes effect at `index`.
    pub(crate) fn change(&mut self, index: u64, conf_state: ConfState) {
        assert!(
            self.changes[self.changes.len() - 1].0 < index,
            "the membership change at Raft index {index} is not after the previous change"
        );
        self.changes.push((index, conf_state));
    }

    /// Returns the newest configuration, and the index at which it took effect.
    pub(crate) fn newest(&self) -> (u64, &ConfState) {
        let (since, members) = &self.changes[self.changes.len() - 1];
        (*since, members)
    }

    /// The members at `index`.
    pub(crate) fn at(&self, index: u64) -> ConfState {
        let after = self.changes.partition_point(|(since, _)| *since <= index);
        assert!(
            after > 0,
            "the membership at Raft index {index} is unknown, because it precedes the snapshot"
        );
        self.changes[after - 1].1.clone()
    }

    /// Drops the configurations that apply only below `index`.
    pub(crate) fn prune_below(&mut self, index: u64) {
        let after = self.changes.partition_point(|(since, _)| *since <= index);
        self.changes.drain(..after.saturating_sub(1));
    }
}

#[cfg(test)]
mod tests {
    use raft::{Config, RawNode, StateRole, storage::MemStorage};

    use super::*;

    fn persist(number: u64, is_written: bool) -> Persist {
        let hard_state = is_written.then(HardState::default);
        let messages = vec![Message { to: number, ..Message::default() }];
        Persist { number, hard_state, messages, ..Persist::default() }
    }

    #[test]
    fn a_ready_with_nothing_to_write_waits_for_those_before_it_and_for_no_sync() {
        let mut unpersisted = Unpersisted::default();
        let numbers =
            |p: Persisted| (p.number, p.messages.iter().map(|m| m.to).collect::<Vec<_>>());
        unpersisted.push(&mut persist(1, false));
        assert_eq!(numbers(unpersisted.take(0)), (1, vec![1]));
        for (number, is_written) in [(2, true), (3, false), (4, true), (5, false)] {
            unpersisted.push(&mut persist(number, is_written));
        }
        assert_eq!(numbers(unpersisted.take(1)), (0, vec![]));
        assert_eq!(numbers(unpersisted.take(2)), (3, vec![2, 3]));
        assert_eq!(numbers(unpersisted.take(4)), (5, vec![4, 5]));
        assert!(unpersisted.readies.is_empty());
    }

    #[test]
    fn internal_entries_count_as_applied_only_after_earlier_application_entries() {
        let mut progress = ApplyProgress::new(10);
        for (index, is_handed_out) in [(11, false), (12, true), (13, true), (14, false)] {
            progress.record(index, is_handed_out);
        }
        assert_eq!(progress.applied(10), 11);
        assert_eq!(progress.applied(12), 12);
        assert_eq!(progress.applied(13), 14);
    }

    #[test]
    fn a_snapshot_gets_the_members_of_its_own_index() {
        let of = |voters: &[u64]| ConfState { voters: voters.to_vec(), ..ConfState::default() };
        let mut members = MembershipHistory::new(5, of(&[1]));
        members.change(9, of(&[1, 2]));
        assert_eq!([5, 8, 9, 20].map(|i| members.at(i).voters.len()), [1, 1, 2, 2]);
        members.prune_below(12);
        assert_eq!(members.at(12), of(&[1, 2]));
    }

    #[test]
    fn a_sole_voter_sends_nothing_and_persists_before_it_applies() {
        let store = MemStorage::new_with_conf_state((vec![1], vec![]));
        let config = Config { id: 1, ..Config::default() };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut raw = RawNode::new(&config, store, &logger).expect("a valid configuration");
        raw.campaign().expect("a voter may stand");
        let mut ready = raw.ready();
        let effects = effects(&mut ready, (0, 0), false);
        let [Effect::Persist(persist)] = &effects[..] else { panic!("{effects:?}") };
        assert_eq!(raw.raft.state, StateRole::Leader);
        assert_eq!((persist.entries.len(), persist.messages.len()), (1, 0));
        assert_eq!(persist.hard_state.as_ref().map(|h| (h.term, h.vote)), Some((1, 1)));
    }
}
