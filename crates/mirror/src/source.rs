//! What a mirror's source has responded about its topics, logs and groups.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidelog_types::{BrokerId, LeaderEpoch, Offset, TopicId};

/// Group ids, each with whether it is a share group.
pub type KnownGroups = BTreeMap<String, bool>;

/// A failure that a mirror retries. Its text says what has failed, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SourceError(pub String);

/// A source's topics.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SourceListing {
    /// The source's cluster id.
    pub cluster_id: String,
    /// The topics that exist, by name.
    pub topics: BTreeMap<Arc<str>, Result<SourceTopic, SourceError>>,
}

/// A topic at the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceTopic {
    /// Its id, which is not zero.
    pub id: TopicId,
    /// Its partitions by index; at least one.
    pub partitions: Vec<SourceLeadership>,
}

/// A topic's settings at the source.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SourceConfigs {
    /// The effective values. A default that deletes records is that of the leader that keeps most,
    /// among those in the session's last listing of all topics.
    pub values: BTreeMap<String, String>,
    /// The keys whose values are defaults, and not the topic's own.
    pub inherited: BTreeSet<String>,
    /// Those among them whose values are built into the source's release: no operator chose them.
    pub built_in: BTreeSet<String>,
    /// Whether the defaults of some partition's leader are unknown.
    pub lacks_leader: bool,
}

/// The replicas of a partition at the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SourceLeadership {
    /// The leader, if there is one.
    pub leader: Option<BrokerId>,
    /// The leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The number of replicas.
    pub replicas: usize,
    /// The size of the ISR.
    pub in_sync: usize,
}

/// A partition and its leader, as a listing has shown them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourcePartition {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The topic's id at the source.
    pub topic_id: TopicId,
    /// The partition's index.
    pub partition: i32,
    /// The leader.
    pub leader: BrokerId,
    /// The leader epoch, which requests name so that they fail after an election.
    pub leader_epoch: LeaderEpoch,
}

/// A group at the source.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SourceGroup {
    /// The group id.
    pub id: String,
    /// Whether it is a share group, whose offsets are start offsets.
    pub is_share_group: bool,
    /// Its committed offsets, without those of open transactions.
    pub offsets: Vec<SourceGroupOffset>,
    /// The topics in which an open transaction has offsets of the group.
    pub pending_topics: BTreeSet<String>,
    /// The topics that its current members read.
    pub read_topics: BTreeSet<String>,
    /// Whether it has members whose topics are unknown, as if the source hides a Streams topology.
    pub may_read_any_topic: bool,
    /// The settings that the group itself has, as far as the user may read them.
    pub configs: BTreeMap<String, String>,
    /// Whether the user may list the group but not describe it, so that its offsets are unknown.
    pub is_denied: bool,
}

/// One committed offset at the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceGroupOffset {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The offset of the next record to consume, which is not negative.
    pub offset: Offset,
    /// The string that the client committed with it.
    pub metadata: String,
}

/// The offsets of one partition at the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SourceLog {
    /// The log start offset, which is not above `end`.
    pub start: Offset,
    /// The high watermark.
    pub end: Offset,
    /// The epoch of the leader that has responded.
    pub leader_epoch: LeaderEpoch,
    /// Whether the last stable offset is below `end`.
    pub has_open_transaction: bool,
}

/// The logs of a topic's partitions, by index.
pub type TopicLogs = BTreeMap<i32, Result<SourceLog, SourceError>>;

/// All responses of the source in one cycle.
#[derive(Debug, Clone)]
pub struct SourceState {
    /// The topics that the mirror has or selects.
    pub listing: SourceListing,
    /// The same, after the offsets were read.
    pub relisting: SourceListing,
    /// The partitions of the topics in `listing`. Their ends were read after `groups`.
    pub logs: BTreeMap<Arc<str>, TopicLogs>,
    /// The groups.
    pub groups: Result<Vec<SourceGroup>, SourceError>,
    /// The copied topics that the listing lacks, but that the source doesn't call unknown.
    pub hidden: BTreeSet<Arc<str>>,
}

impl SourceListing {
    /// Returns a topic, unless it is missing or the source has reported an error for it.
    pub fn topic(&self, name: &str) -> Result<&SourceTopic, SourceError> {
        match self.topics.get(name) {
            Some(Ok(topic)) => Ok(topic),
            Some(Err(error)) => Err(error.clone()),
            None => Err(SourceError(
                "the source has no such topic, or the mirror's user may not describe it".to_owned(),
            )),
        }
    }

    /// Returns a partition with its leader, if the topic still has this id.
    pub fn partition(
        &self,
        topic: &Arc<str>,
        topic_id: TopicId,
        partition: i32,
    ) -> Result<SourcePartition, SourceError> {
        let found = self.topic(topic)?;
        if found.id != topic_id {
            return Err(SourceError("the source's topic was deleted and created again".to_owned()));
        }
        let state = usize::try_from(partition).ok().and_then(|index| found.partitions.get(index));
        let Some(&SourceLeadership { leader: Some(leader), leader_epoch, .. }) = state else {
            return Err(SourceError("the partition has no leader at the source".to_owned()));
        };
        Ok(SourcePartition { topic: Arc::clone(topic), topic_id, partition, leader, leader_epoch })
    }
}

impl SourceLog {
    /// Combines three lookups. The source may delete or append records between them.
    #[must_use]
    pub fn new(start: Offset, stable: Offset, end: Offset, leader_epoch: LeaderEpoch) -> SourceLog {
        SourceLog { start: start.min(end), end, leader_epoch, has_open_transaction: stable < end }
    }
}

impl SourceState {
    /// Returns a topic's partitions, each with its index.
    pub fn logs_of(
        &self,
        topic: &str,
    ) -> impl Iterator<Item = (i32, &Result<SourceLog, SourceError>)> + use<'_> {
        let logs = self.logs.get(topic).into_iter().flatten();
        logs.map(|(partition, log)| (*partition, log))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{EPOCH, error, source, source_id};

    #[test]
    fn a_partition_needs_its_topics_id_and_a_leader() {
        let mut listing = source().listing;
        let topic: Arc<str> = "in".into();
        let topic_id = source_id("in");
        let expected = SourcePartition {
            topic: topic.clone(),
            topic_id,
            partition: 0,
            leader: BrokerId(7),
            leader_epoch: EPOCH,
        };
        assert_eq!(listing.partition(&topic, topic_id, 0), Ok(expected));
        let recreated = error("the source's topic was deleted and created again");
        assert_eq!(listing.partition(&topic, TopicId::ZERO, 0), Err(recreated));
        let leaderless = error("the partition has no leader at the source");
        assert_eq!(listing.partition(&topic, topic_id, 1), Err(leaderless));

        listing.topics.insert(topic.clone(), Err(error("denied")));
        assert_eq!(listing.partition(&topic, topic_id, 0), Err(error("denied")));
        let missing = "the source has no such topic, or the mirror's user may not describe it";
        assert_eq!(listing.topic("other"), Err(error(missing)));
    }

    #[test]
    fn a_log_never_starts_above_its_end() {
        for (start, stable, expected_start, has_open_transaction) in
            [(5, 9, 5, true), (5, 10, 5, false), (12, 12, 10, false)]
        {
            let end = Offset(10);
            let expected = SourceLog {
                start: Offset(expected_start),
                end,
                leader_epoch: EPOCH,
                has_open_transaction,
            };
            assert_eq!(SourceLog::new(Offset(start), Offset(stable), end, EPOCH), expected);
        }
    }
}
