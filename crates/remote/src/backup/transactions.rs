//! Follows the transactions in a restore point's internal topics, while a restore replays those.
//!
//! A *gap* is a range of damaged records that the restore leaves out.

use std::{collections::BTreeMap, mem};

use tidelog_types::{
    Offset, ProducerId,
    transaction_messages::{OpenTransaction, ProducerIdAndEpoch, TransactionVersion},
};

/// The transactions of one partition of `__transaction_state` that were decided to commit.
#[derive(Debug)]
pub struct DecidedCommits<T> {
    has_unclean_election: bool,
    by_transactional_id: BTreeMap<String, DecidedCommit<T>>,
}

#[derive(Debug)]
struct DecidedCommit<T> {
    version: TransactionVersion,
    transaction: T,
}

/// The transactions that are open in one partition of `__consumer_offsets`.
#[derive(Debug, Default)]
pub struct OpenOffsetCommits(BTreeMap<ProducerId, OpenTransaction>);

impl<T> DecidedCommits<T> {
    /// Starts the replay of a partition, which may have had an unclean election since its last
    /// batch.
    #[must_use]
    pub fn new(has_unclean_election: bool) -> DecidedCommits<T> {
        DecidedCommits { has_unclean_election, by_transactional_id: BTreeMap::new() }
    }

    /// Replays a record in the state PrepareCommit.
    pub fn on_prepare_commit(&mut self, id: &str, version: TransactionVersion, transaction: T) {
        // The coordinator has yet to remove the ids from before an unclean election. In version 1,
        // their markers could commit a later transaction.
        if self.has_unclean_election && version == TransactionVersion::V1 {
            self.on_other_record(id);
        } else {
            self.by_transactional_id.insert(id.to_owned(), DecidedCommit { version, transaction });
        }
    }

    /// Replays a record in any other state, or a tombstone.
    pub fn on_other_record(&mut self, id: &str) {
        self.by_transactional_id.remove(id);
    }

    /// Skips a gap. An id may have begun a later transaction there, and version 1 can't tell that
    /// from the decided one.
    pub fn on_gap(&mut self) {
        self.by_transactional_id.retain(|_, commit| commit.version == TransactionVersion::V2);
    }

    /// Returns the transactions that commit, by transactional id.
    #[must_use]
    pub fn finish(self) -> BTreeMap<String, T> {
        self.by_transactional_id.into_iter().map(|(id, commit)| (id, commit.transaction)).collect()
    }
}

impl OpenOffsetCommits {
    /// Replays a record of a transaction.
    pub fn on_record(&mut self, producer: ProducerIdAndEpoch, offset: Offset) {
        self.0.entry(producer.id).or_insert(OpenTransaction { producer, first_offset: offset });
    }

    /// Replays a marker.
    pub fn on_marker(&mut self, producer_id: ProducerId) {
        self.0.remove(&producer_id);
    }

    /// Skips a gap. Returns the transactions that abort, because their markers may be in it.
    pub fn on_gap(&mut self) -> Vec<OpenTransaction> {
        mem::take(self).finish()
    }

    /// Returns the transactions that have no marker in the point.
    #[must_use]
    pub fn finish(self) -> Vec<OpenTransaction> {
        self.0.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::transaction_messages::TransactionVersion::{V1, V2};

    use super::*;
    use crate::backup::examples::{open, producer};

    fn decided(has_unclean_election: bool) -> DecidedCommits<u8> {
        let mut commits = DecidedCommits::new(has_unclean_election);
        commits.on_prepare_commit("one", V1, 1);
        commits.on_prepare_commit("two", V2, 2);
        commits
    }

    fn committing(commits: DecidedCommits<u8>) -> Vec<u8> {
        commits.finish().into_values().collect()
    }

    #[test]
    fn a_transaction_commits_only_if_its_last_record_prepares_the_commit() {
        assert_eq!(committing(decided(false)), [1, 2]);
        let mut commits = decided(false);
        commits.on_other_record("two");
        commits.on_prepare_commit("one", V1, 3);
        assert_eq!(commits.finish(), [("one".to_owned(), 3)].into());
    }

    #[test]
    fn after_an_unclean_election_only_a_transaction_of_version_2_commits() {
        assert_eq!(committing(decided(true)), [2]);
        let mut commits = decided(true);
        commits.on_prepare_commit("two", V1, 3);
        assert_eq!(committing(commits), [0; 0]);
    }

    #[test]
    fn before_a_gap_only_a_transaction_of_version_2_commits() {
        let mut commits = decided(false);
        commits.on_gap();
        commits.on_prepare_commit("later", V1, 3);
        assert_eq!(committing(commits), [3, 2]);
    }

    #[test]
    fn offset_commits_that_are_open_at_a_gap_abort() {
        let mut commits = OpenOffsetCommits::default();
        for (id, offset) in [(1, 10), (2, 11), (1, 12)] {
            commits.on_record(producer(id), Offset(offset));
        }
        commits.on_marker(ProducerId(2));
        assert_eq!(commits.on_gap(), [open(1, 10)]);
        commits.on_record(producer(1), Offset(20));
        assert_eq!(commits.finish(), [open(1, 20)]);
    }
}
