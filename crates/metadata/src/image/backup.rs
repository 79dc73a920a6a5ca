//! The part of the metadata image that describes backups and restores.

use std::sync::Arc;

use imbl::OrdMap;
use tidelog_types::{
    LeaderEpoch, Offset, TopicId, TopicIdPartition,
    backup::{BackupChain, RestoreSource},
    transaction_messages::{
        CoordinatorPosition, MarkerRequest, OpenTransaction, ProducerIdAndEpoch, TransactionResult,
        TransactionVersion,
    },
};

use super::MetadataImage;
use crate::{
    delta::MetadataDelta,
    record::{ConfigResource, MetadataRecord},
};

/// The newest restore points, the last restore, and the topics that were restored recently.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BackupImage {
    chain: BackupChain,
    restore: Option<Arc<Restore>>,
    topics: OrdMap<TopicId, Arc<RestoredTopic>>,
}

/// A restore. A cluster runs one at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restore {
    /// What it brings back.
    pub source: RestoreSource,
    /// The step that is in progress. Each one can be repeated.
    pub phase: RestorePhase,
    /// The reason why it has ended without restoring a topic.
    pub error: Option<String>,
}

/// The steps of a restore, with their numbers in records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RestorePhase {
    /// The controller stops the sweeps of the source.
    Hold = 0,
    /// The controller restores users, ACLs and quotas, and creates the topics.
    Metadata = 1,
    /// The controller restores the groups' offsets. No client may fetch them yet.
    Offsets = 2,
    /// The leaders load their partitions, and each then serves clients.
    Records = 3,
    /// The source is no longer needed.
    Ended = 4,
}

/// A topic that is being restored, or whose records are still spared from retention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredTopic {
    /// The topic's id in the restore point.
    pub source_id: TopicId,
    /// The transactions that commit. The others that are open in the point abort.
    pub commits: Vec<PreparedCommit>,
    /// Until when no record expires. `None` while a new leader must load its partition first.
    pub retained_until_ms: Option<i64>,
}

/// A partition of a transaction that was decided, but may lack its marker in a restore point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PreparedCommit {
    /// The partition's index.
    pub partition: i32,
    /// The producer id and epoch of the markers.
    pub producer: ProducerIdAndEpoch,
    /// The protocol in which the transaction was ended.
    pub version: TransactionVersion,
}

impl RestorePhase {
    /// All phases, in order.
    pub const ALL: [RestorePhase; 5] = [
        RestorePhase::Hold,
        RestorePhase::Metadata,
        RestorePhase::Offsets,
        RestorePhase::Records,
        RestorePhase::Ended,
    ];
}

impl RestoredTopic {
    /// How long restored records are spared from retention by age, at most.
    pub const RETAINED_FOR_MS: i64 = 24 * 60 * 60 * 1000;

    /// Returns the time at which the topic's restore has ended.
    #[must_use]
    pub fn restored_ms(&self) -> Option<i64> {
        Some(self.retained_until_ms?.saturating_sub(RestoredTopic::RETAINED_FOR_MS))
    }
}

impl PreparedCommit {
    /// Returns the outcome of a transaction that is open in a partition of a restore point, given
    /// the prepared commits of its topic.
    #[must_use]
    pub fn outcome(commits: &[Self], partition: i32, open: OpenTransaction) -> TransactionResult {
        let is_of = |it: &&Self| (it.partition, it.producer.id) == (partition, open.producer.id);
        // After an unclean election, the coordinator's log may end with an earlier transaction. A
        // leader would reject its markers.
        let is_current = |it: &&Self| match it.version {
            TransactionVersion::V1 => open.producer.epoch <= it.producer.epoch,
            TransactionVersion::V2 => open.producer.epoch < it.producer.epoch,
        };
        commits.iter().find(is_of).filter(is_current).map_or(TransactionResult::Abort, |commit| {
            let marker = MarkerRequest {
                partition: TopicIdPartition::default(),
                leader_epoch: LeaderEpoch::NONE,
                producer: commit.producer,
                result: TransactionResult::Commit,
                version: commit.version,
                prepared_at: CoordinatorPosition::default(),
            };
            marker.result_for(Some(open), Offset::ZERO)
        })
    }
}

impl BackupImage {
    /// Returns the restore points that the next one builds on.
    #[must_use]
    pub fn chain(&self) -> BackupChain {
        self.chain
    }

    /// Returns the restore that is in progress.
    #[must_use]
    pub fn restore(&self) -> Option<&Restore> {
        self.last_restore().filter(|restore| restore.phase != RestorePhase::Ended)
    }

    /// Returns the last restore, which may have ended.
    #[must_use]
    pub fn last_restore(&self) -> Option<&Restore> {
        self.restore.as_deref()
    }

    /// Returns the state of a restored topic.
    #[must_use]
    pub fn topic(&self, id: TopicId) -> Option<&RestoredTopic> {
        self.topics.get(&id).map(AsRef::as_ref)
    }

    /// Returns the restored topics, by id.
    pub fn topics(&self) -> impl Iterator<Item = (TopicId, &RestoredTopic)> {
        self.topics.iter().map(|(id, state)| (*id, state.as_ref()))
    }

    /// Returns the state of a topic that the restore in progress has not finished.
    #[must_use]
    pub fn loading_topic(&self, id: TopicId) -> Option<&RestoredTopic> {
        self.topic(id).filter(|state| state.retained_until_ms.is_none())
    }

    /// Returns the topics that the restore in progress has not finished, by id.
    pub fn loading_topics(&self) -> impl Iterator<Item = (TopicId, &RestoredTopic)> {
        self.topics().filter(|(_, state)| state.retained_until_ms.is_none())
    }

    /// Returns whether the groups' offsets in this topic are yet to be restored.
    #[must_use]
    pub fn awaits_offsets(&self, id: TopicId) -> bool {
        self.restore().is_some_and(|restore| restore.phase < RestorePhase::Records)
            && self.loading_topic(id).is_some()
    }

    pub(super) fn replay_chain(&mut self, chain: BackupChain) {
        self.chain = chain;
    }

    /// The points stay under the old prefix, so the next one starts from nothing.
    pub(super) fn replay_fork(&mut self) {
        (self.chain.latest, self.chain.complete) = (None, None);
    }

    pub(super) fn replay_restore(&mut self, restore: &Restore, delta: &mut MetadataDelta) {
        self.restore = Some(Arc::new(restore.clone()));
        delta.restore = true;
    }

    pub(super) fn replay_topic(
        &mut self,
        id: TopicId,
        state: Option<&RestoredTopic>,
        delta: &mut MetadataDelta,
    ) {
        let before = match state {
            Some(state) => self.topics.insert(id, Arc::new(state.clone())),
            None => self.topics.remove(&id),
        };
        if before.as_deref() != state {
            delta.restored_topics.insert(id);
        }
    }

    pub(super) fn to_records(&self, records: &mut Vec<MetadataRecord>) {
        let chain = Some(self.chain).filter(|chain| *chain != BackupChain::default());
        records.extend(chain.map(MetadataRecord::BackupChain));
        records.extend(self.last_restore().cloned().map(MetadataRecord::Restore));
        records.extend(self.topics().map(|(topic_id, state)| MetadataRecord::RestoredTopic {
            topic_id,
            state: Some(state.clone()),
        }));
    }
}

impl MetadataImage {
    /// Returns the records that a restore point stores: all but those of nodes and partitions.
    #[must_use]
    pub fn backup_records(&self) -> Vec<MetadataRecord> {
        let mut records = Vec::new();
        self.configs.to_records(&mut records);
        records.retain(|record| {
            matches!(record, MetadataRecord::Config { resource, .. }
                if !matches!(resource, ConfigResource::Broker(_)))
        });
        self.producer_ids.to_records(&mut records);
        self.scram.to_records(&mut records);
        self.acls.to_records(&mut records);
        self.client_quotas.to_records(&mut records);
        self.mirrors.topics_to_records(&mut records);
        records
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{ProducerEpoch, ProducerId};

    use super::*;

    #[test]
    fn a_prepared_commit_ends_neither_an_earlier_nor_a_later_transaction() {
        let producer =
            |epoch| ProducerIdAndEpoch { id: ProducerId(7), epoch: ProducerEpoch(epoch) };
        for (version, expected) in [(TransactionVersion::V1, 5), (TransactionVersion::V2, 4)] {
            let commits = [PreparedCommit { partition: 0, producer: producer(5), version }];
            let committed = (0..9).filter(|epoch| {
                let open = OpenTransaction { producer: producer(*epoch), first_offset: Offset(3) };
                PreparedCommit::outcome(&commits, 0, open) == TransactionResult::Commit
            });
            assert_eq!(Vec::from_iter(committed), [expected], "{version:?}");
        }
    }
}
