//! Combines the results of all leaders into the topics of a restore point.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tidelog_types::{BrokerId, LeaderEpoch, TopicId, TopicIdPartition, remote_log::ObjectId};

use crate::restore_point::{CopyFailure, PartitionBackup, RestorePoint, TopicBackup};

/// The metadata of the cluster just after the pause.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterFacts {
    /// The encoded records for [`RestorePoint::metadata`].
    pub metadata: Bytes,
    /// All topics.
    pub topics: BTreeMap<TopicId, TopicFacts>,
}

/// The metadata of one topic just after the pause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicFacts {
    /// Its name.
    pub name: String,
    /// The number of replicas of its first partition, without those that are being added.
    pub replicas: usize,
    /// Its partitions, by index.
    pub partitions: Vec<PartitionFacts>,
    /// Whether a restore has created it, and not finished it.
    pub is_being_restored: bool,
    /// Whether it was deleted while the leaders copied their logs.
    pub is_deleted_since: bool,
}

/// The leadership of one partition just after the pause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionFacts {
    /// Its leader.
    pub leader: Option<BrokerId>,
    /// Its leader epoch.
    pub leader_epoch: LeaderEpoch,
}

/// What one node has copied. It reports that only after it has stored all packs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeResults {
    /// The partitions that it has a result for, with the leader epochs of their cuts.
    pub cuts: BTreeMap<TopicIdPartition, LeaderEpoch>,
    /// The results that differ from the previous point.
    pub changes: BTreeMap<TopicIdPartition, PartitionBackup>,
}

/// The results of all nodes that led a partition before the pause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ClusterResults {
    pub leaders: BTreeSet<BrokerId>,
    /// Lacks the leaders that have missed the pause, or failed to copy.
    pub copied: BTreeMap<BrokerId, NodeResults>,
}

impl ClusterResults {
    /// Returns the packs that the nodes have named in their results.
    pub fn packs(&self) -> BTreeSet<ObjectId> {
        let changes = self.copied.values().flat_map(|node| node.changes.values());
        changes.flat_map(PartitionBackup::packs).collect()
    }

    /// Returns the cluster's topics. A partition without a result keeps its `previous` copy.
    pub fn into_topics(
        mut self,
        topics: &BTreeMap<TopicId, TopicFacts>,
        previous: &RestorePoint,
    ) -> BTreeMap<TopicId, TopicBackup> {
        let mut backups = BTreeMap::new();
        for (&topic_id, topic) in topics {
            let mut backup = self.topic_backup(topic_id, topic, previous);
            if topic.is_being_restored {
                backup.partitions.fill(PartitionBackup::default().failed(CopyFailure::Loading));
            }
            let has_failed = backup.partitions.iter().any(|partition| partition.failure.is_some());
            // The deletion may have caused the failure, which must not make the point partial.
            if !(has_failed && topic.is_deleted_since) {
                backups.insert(topic_id, backup);
            }
        }
        backups
    }

    fn topic_backup(
        &mut self,
        topic_id: TopicId,
        topic: &TopicFacts,
        previous: &RestorePoint,
    ) -> TopicBackup {
        let mut backup = TopicBackup {
            name: topic.name.clone(),
            replication_factor: u16::try_from(topic.replicas.max(1)).unwrap_or(u16::MAX),
            ..TopicBackup::default()
        };
        for (partition, facts) in (0..).zip(&topic.partitions) {
            let id = TopicIdPartition { topic_id, partition };
            let result = self.partition_backup(id, facts, previous.partition_or_empty(id));
            let has_batches = !result.copy.pieces.is_empty();
            if has_batches && facts.leader_epoch.is_unclean_since(result.copy.last_epoch) {
                backup.outdated.push(partition);
            }
            backup.leader_epoch = backup.leader_epoch.max(facts.leader_epoch);
            backup.partitions.push(result);
        }
        backup
    }

    fn partition_backup(
        &mut self,
        id: TopicIdPartition,
        facts: &PartitionFacts,
        previous: &PartitionBackup,
    ) -> PartitionBackup {
        let Some(leader) = facts.leader else { return previous.failed(CopyFailure::Offline) };
        if !self.leaders.contains(&leader) {
            return previous.failed(CopyFailure::Changed);
        }
        let Some(node) = self.copied.get_mut(&leader) else {
            return previous.failed(CopyFailure::LeaderFailed);
        };
        // After an election, another leader may have acknowledged records during the pause.
        if node.cuts.get(&id) != Some(&facts.leader_epoch) {
            return previous.failed(CopyFailure::Changed);
        }
        match node.changes.remove(&id) {
            Some(changed) => changed,
            None => previous.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::examples::{backup, nodes, object, partition, point, topic_facts, topic_id};

    /// Node 1 has copied partition 0 of topic 0 in this epoch, and node 2 has failed.
    fn results(cut_epoch: i32, change: Option<PartitionBackup>) -> ClusterResults {
        let cuts = [(partition(0, 0), LeaderEpoch(cut_epoch))].into();
        let changes = change.into_iter().map(|change| (partition(0, 0), change)).collect();
        let copied = [(BrokerId(1), NodeResults { cuts, changes })].into();
        ClusterResults { leaders: nodes(&[1, 2]), copied }
    }

    fn assemble(results: ClusterResults, topic: TopicFacts) -> Option<TopicBackup> {
        let previous = point(&[("a", &[backup(0..5)])]);
        results.into_topics(&[(topic_id(0), topic)].into(), &previous).remove(&topic_id(0))
    }

    #[test]
    fn a_result_counts_only_if_the_present_leader_has_cut_the_partition_in_its_present_epoch() {
        let before = backup(0..5);
        for (leader, cut_epoch, change, expected) in [
            (Some(1), 4, Some(backup(0..9)), backup(0..9)),
            (Some(1), 4, None, before.clone()),
            (Some(1), 3, Some(backup(0..9)), before.failed(CopyFailure::Changed)),
            (Some(2), 4, Some(backup(0..9)), before.failed(CopyFailure::LeaderFailed)),
            (Some(3), 4, Some(backup(0..9)), before.failed(CopyFailure::Changed)),
            (None, 4, Some(backup(0..9)), before.failed(CopyFailure::Offline)),
        ] {
            let mut topic = topic_facts("a");
            topic.partitions[0].leader = leader.map(BrokerId);
            let expected = point(&[("a", &[expected])]).topics.remove(&topic_id(0));
            assert_eq!(assemble(results(cut_epoch, change), topic), expected, "{leader:?}");
        }
    }

    #[test]
    fn a_topic_that_is_being_restored_is_listed_without_records() {
        let topic = TopicFacts { is_being_restored: true, ..topic_facts("a") };
        let found = assemble(results(4, Some(backup(0..9))), topic).unwrap();
        assert_eq!(found.partitions, [PartitionBackup::default().failed(CopyFailure::Loading)]);
    }

    #[test]
    fn a_topic_that_was_deleted_during_the_copy_stays_only_if_it_was_copied() {
        for (cut_epoch, is_listed) in [(4, true), (3, false)] {
            let topic = TopicFacts { is_deleted_since: true, ..topic_facts("a") };
            assert_eq!(assemble(results(cut_epoch, None), topic).is_some(), is_listed);
        }
    }

    #[test]
    fn a_topic_has_its_highest_epoch_and_names_the_copies_from_before_an_unclean_election() {
        for (epoch, outdated) in [(10_003, vec![]), (10_004, vec![0])] {
            let offline = |epoch| PartitionFacts { leader: None, leader_epoch: LeaderEpoch(epoch) };
            let partitions = vec![offline(epoch), offline(30_000), offline(5)];
            let topic = TopicFacts { partitions, ..topic_facts("a") };
            let found = assemble(results(4, None), topic).unwrap();
            assert_eq!((found.leader_epoch, found.outdated), (LeaderEpoch(30_000), outdated));
        }
    }

    #[test]
    fn the_replication_factor_fits_its_field_and_is_never_zero() {
        for (replicas, expected) in [(0, 1), (2, 2), (70_000, u16::MAX)] {
            let topic = TopicFacts { replicas, ..topic_facts("a") };
            assert_eq!(assemble(results(4, None), topic).unwrap().replication_factor, expected);
        }
    }

    #[test]
    fn the_results_name_the_packs_of_their_changes() {
        assert_eq!(results(4, Some(backup(0..9))).packs(), [object(9)].into());
    }
}
