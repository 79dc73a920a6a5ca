//! The part of the metadata image that describes backups and restores.

use std::{ops::Range, sync::Arc};

use imbl::OrdMap;
use tidelog_types::{
    LeaderEpoch, Offset, TopicId, TopicIdPartition,
    backup::{BackupChain, DamagedRange, RestoreSource},
    remote_log::RemoteLog,
    transaction_messages::{
        CoordinatorPosition, MarkerRequest, OpenTransaction, ProducerIdAndEpoch, TransactionResult,
        TransactionVersion,
    },
};

use super::{MetadataImage, sparing::promoted_record};
use crate::{
    delta::MetadataDelta,
    record::{ConfigResource, MetadataRecord},
    upgrade::group_acls_marker,
};

/// The newest restore points, the last restore, and the topics that were restored recently.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BackupImage {
    chain: BackupChain,
    restore: Option<Arc<Restore>>,
    topics: OrdMap<TopicId, Arc<RestoredTopic>>,
    /// Until when the records of topics that were promoted by force are spared.
    pub(super) promoted: OrdMap<TopicId, i64>,
}

/// A restore. A cluster runs one at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restore {
    /// What it brings back.
    pub source: RestoreSource,
    /// The step that is in progress. Each one can be repeated.
    pub phase: RestorePhase,
    /// The reason why it has ended early.
    pub error: Option<String>,
    /// The damaged records that the operator has given up, in order.
    pub left_out: Vec<DamagedRange>,
}

/// What a restore leaves out of one partition.
#[derive(Debug, Clone, Copy)]
pub struct LeftOut<'a>(&'a [DamagedRange]);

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

impl Restore {
    /// Returns what it leaves out of a partition of the point.
    #[must_use]
    pub fn left_out_of(&self, id: TopicIdPartition) -> LeftOut<'_> {
        let rest = &self.left_out[self.left_out.partition_point(|it| it.id < id)..];
        LeftOut(&rest[..rest.partition_point(|it| it.id == id)])
    }

    /// Returns whether `later` differs from this restore only by its progress.
    #[must_use]
    pub fn is_continued_by(&self, later: &Restore) -> bool {
        (&self.source, &self.error, &self.left_out)
            == (&later.source, &later.error, &later.left_out)
            && self.phase <= later.phase
    }
}

impl LeftOut<'_> {
    /// Returns whether the partition is restored whole.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the batch or chunk that ends at this offset is left out.
    #[must_use]
    pub fn has_object(self, end: Offset) -> bool {
        self.0.iter().any(|range| range.start < end && end <= range.end)
    }

    /// Returns whether all of these offsets are left out.
    #[must_use]
    pub fn covers(self, offsets: &Range<Offset>) -> bool {
        let extend =
            |end: Offset, it: &DamagedRange| if it.start <= end { end.max(it.end) } else { end };
        !offsets.is_empty() && self.0.iter().fold(offsets.start, extend) >= offsets.end
    }

    /// Returns whether any of these offsets is left out.
    #[must_use]
    pub fn overlaps(self, offsets: &Range<Offset>) -> bool {
        self.0.iter().any(|it| it.start.max(offsets.start) < it.end.min(offsets.end))
    }

    /// Returns whether a transaction must abort whatever the marker at this offset says. Its own
    /// marker may be left out, and this one is then that of a later transaction.
    #[must_use]
    pub fn aborts(self, open: OpenTransaction, marker: Offset) -> bool {
        self.0.iter().any(|range| open.first_offset < range.start && range.start < marker)
    }

    /// Returns a remote log without the damage at its start, which covers that of its index.
    #[must_use]
    pub fn trim(self, log: RemoteLog) -> RemoteLog {
        self.0.iter().fold(log, |log, range| {
            match range.start <= log.start && range.end <= log.end() {
                true => log.starting_at(range.end),
                false => log,
            }
        })
    }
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
        records.extend(self.promoted.iter().map(|(id, ms)| promoted_record(*id, Some(*ms))));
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
                if !matches!(resource, ConfigResource::Broker(_)) || record.is_topic_policy())
        });
        let growing = |topic_id| MetadataRecord::GrowTopic { topic_id, is_pending: true };
        records.extend(self.configs.growing_topics().map(growing));
        self.producer_ids.to_records(&mut records);
        self.scram.to_records(&mut records);
        if self.acls.has_active_groups() {
            records.push(group_acls_marker());
        }
        self.acls.to_records(&mut records);
        self.client_quotas.to_records(&mut records);
        self.mirrors.topics_to_records(&mut records);
        records
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{ProducerEpoch, ProducerId, remote_log::RemoteRecords};

    use super::*;

    const ID: TopicIdPartition = TopicIdPartition { topic_id: TopicId::ZERO, partition: 1 };

    /// Returns a restore that leaves these offsets of [`ID`] out, and all of its neighbors.
    fn leaving_out(ranges: &[(i64, i64)]) -> Restore {
        let range = |partition, (start, end)| DamagedRange {
            id: TopicIdPartition { partition, ..ID },
            start: Offset(start),
            end: Offset(end),
        };
        let mut left_out = vec![range(0, (0, 99)), range(2, (0, 99))];
        left_out.splice(1..1, ranges.iter().map(|it| range(1, *it)));
        let (source, phase) = (RestoreSource::default(), RestorePhase::Offsets);
        Restore { source, phase, error: None, left_out }
    }

    #[test]
    fn only_damaged_objects_are_left_out_and_only_transactions_across_them_abort() {
        let restore = leaving_out(&[(10, 20)]);
        let left_out = restore.left_out_of(ID);
        let found = [10, 11, 20, 21].map(|end| left_out.has_object(Offset(end)));
        assert_eq!(found, [false, true, true, false]);
        let producer = ProducerIdAndEpoch { id: ProducerId(7), epoch: ProducerEpoch(0) };
        for (first, marker, expected) in [(5, 9, false), (9, 20, true), (20, 21, false)] {
            let open = OpenTransaction { producer, first_offset: Offset(first) };
            assert_eq!(left_out.aborts(open, Offset(marker)), expected, "{first} to {marker}");
        }
    }

    #[test]
    fn adjacent_ranges_cover_offsets_together() {
        let restore = leaving_out(&[(10, 20), (12, 14), (20, 30), (31, 40)]);
        let left_out = restore.left_out_of(ID);
        for (start, end, expected) in [
            (10, 30, (true, true)),
            (9, 30, (false, true)),
            (25, 35, (false, true)),
            (30, 31, (false, false)),
            (15, 15, (false, false)),
        ] {
            let offsets = Offset(start)..Offset(end);
            let found = (left_out.covers(&offsets), left_out.overlaps(&offsets));
            assert_eq!(found, expected, "{offsets:?}");
        }
    }

    #[test]
    fn a_remote_log_loses_only_the_damage_at_its_start() {
        let records = Some(RemoteRecords { end: Offset(50), ..RemoteRecords::default() });
        for (ranges, expected) in [
            (&[][..], (5, true)),
            (&[(0, 10), (10, 20), (30, 40)], (20, true)),
            (&[(10, 20)], (5, true)),
            (&[(5, 50), (50, 60)], (50, false)),
        ] {
            let log = RemoteLog { start: Offset(5), records };
            let log = leaving_out(ranges).left_out_of(ID).trim(log);
            assert_eq!((log.start.0, log.records.is_some()), expected, "{ranges:?}");
        }
    }

    #[test]
    fn only_progress_continues_a_restore() {
        let restore = leaving_out(&[]);
        let in_phase = |phase| Restore { phase, ..restore.clone() };
        let source = RestoreSource { prefix: "other".into(), ..RestoreSource::default() };
        for (later, expected) in [
            (in_phase(RestorePhase::Ended), true),
            (in_phase(RestorePhase::Hold), false),
            (Restore { error: Some(String::new()), ..in_phase(RestorePhase::Ended) }, false),
            (Restore { source, ..restore.clone() }, false),
            (leaving_out(&[(0, 1)]), false),
        ] {
            assert_eq!(restore.is_continued_by(&later), expected, "{later:?}");
        }
    }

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
