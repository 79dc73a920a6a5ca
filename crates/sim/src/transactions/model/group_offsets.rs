//! The copiers' offsets, as the committed log of `__consumer_offsets` defines them.

use std::collections::BTreeMap;

use tidelog_coordinator::request::FetchedOffset;
use tidelog_types::{ErrorCode, Offset, ProducerId, transaction_messages::TransactionResult};

use crate::{
    situation_coverage::{Situation, reach},
    violation::{Check, ensure},
};

/// The offsets of one group, by input partition, and every state that they have had.
#[derive(Default)]
pub struct GroupOffsets {
    committed: BTreeMap<i32, OffsetRecord>,
    pending: BTreeMap<ProducerId, Vec<OffsetRecord>>,
    /// The states of each input, oldest first.
    history: BTreeMap<i32, Vec<(Revision, InputState)>>,
    revision: Revision,
}

/// The number of changes to a group's offsets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision(usize);

/// A record that sets the offset of one input.
#[derive(Debug, Clone, Copy)]
pub struct OffsetRecord {
    /// The record's own offset in `__consumer_offsets`.
    pub logged_at: Offset,
    pub input: i32,
    pub value: Offset,
}

#[derive(Debug, Clone, Copy, Default)]
struct InputState {
    committed: Option<Offset>,
    has_pending: bool,
}

impl GroupOffsets {
    pub fn revision(&self) -> Revision {
        self.revision
    }

    pub fn committed(&self, input: i32) -> Option<Offset> {
        self.committed.get(&input).map(|record| record.value)
    }

    /// Applies a record. If it has a producer, it is pending until that producer's marker.
    pub fn on_record(&mut self, record: OffsetRecord, producer: Option<ProducerId>) {
        match producer {
            Some(producer) => self.pending.entry(producer).or_default().push(record),
            None => self.commit(record),
        }
        self.note_state(record.input);
    }

    pub fn on_marker(&mut self, producer: ProducerId, result: TransactionResult) {
        let records = self.pending.remove(&producer).unwrap_or_default();
        if result == TransactionResult::Commit {
            records.iter().for_each(|record| self.commit(*record));
        }
        records.iter().for_each(|record| self.note_state(record.input));
    }

    /// Checks that a fetched offset matches a state between the request, which was sent at
    /// revision `since`, and now.
    pub fn check_fetched(&self, found: &FetchedOffset, since: Revision, require_stable: bool) {
        let history = self.history.get(&found.partition).map_or(&[][..], Vec::as_slice);
        let (before, during) = history.split_at(history.partition_point(|(at, _)| *at <= since));
        let first = before.last().map(|(_, state)| *state).unwrap_or_default();
        let states: Vec<_> = during.iter().map(|(_, state)| *state).chain([first]).collect();
        let is_unstable = found.error_code == ErrorCode::UnstableOffsetCommit;
        let matches = |state: &InputState| match require_stable && state.has_pending {
            true => is_unstable,
            false => !is_unstable && found.offset == state.committed,
        };
        ensure!(
            Check::TransactionalOffsets,
            states.iter().any(matches),
            "a fetch with require_stable={require_stable} got {found:?}, and the log has {states:?}"
        );
        if is_unstable {
            reach(Situation::UnstableOffset);
        }
    }

    /// The later record wins, whichever marker comes first.
    fn commit(&mut self, record: OffsetRecord) {
        let known = self.committed.entry(record.input).or_insert(record);
        match known.logged_at <= record.logged_at {
            true => *known = record,
            false => reach(Situation::EarlierOffsetCommittedLater),
        }
    }

    fn note_state(&mut self, input: i32) {
        let has_pending = self.pending.values().flatten().any(|record| record.input == input);
        let state = InputState { committed: self.committed(input), has_pending };
        self.revision.0 += 1;
        self.history.entry(input).or_default().push((self.revision, state));
    }
}
