//! An immutable, structurally shared map of the cluster's topics and this broker's replicas of
//! them.

use std::sync::Arc;

use tidelog_protocol::{
    TopicRef,
    batch::validation::{BatchRules, TimestampType},
};
use tidelog_types::{
    BrokerId, ErrorCode, LeaderEpoch, TopicId, TopicIdPartition,
    topic_settings::{RECORD_BYTES_MAX, TopicSettings},
};

use super::ReplicaManager;
use crate::{
    metrics::topics::TopicCounters,
    partition::{Partition, damaged_partition_report::DamagedPartitions},
};

/// Returns whether another broker may have taken over a partition that this broker's metadata
/// assigns to it.
pub(super) type LeadershipCheck = Arc<dyn Fn(TopicIdPartition) -> bool + Send + Sync>;

/// A snapshot of all topics.
#[derive(Clone, Default)]
pub struct Topics {
    by_id: imbl::HashMap<TopicId, Arc<Topic>>,
    by_name: imbl::HashMap<Arc<str>, Arc<Topic>>,
}

/// One topic, with the state that appends and reads need.
pub struct Topic {
    /// The topic id.
    pub id: TopicId,
    /// The topic name.
    pub name: Arc<str>,
    /// The topic's effective settings.
    pub settings: TopicSettings,
    /// The topic's traffic on this node.
    pub(crate) counters: Arc<TopicCounters>,
    /// The local state of each partition, by partition index.
    pub(super) partitions: Vec<HostedPartition>,
    pub(super) may_be_deposed: LeadershipCheck,
}

/// The state of a partition on this broker.
#[derive(Clone)]
pub(super) enum HostedPartition {
    /// This broker is the leader in this epoch.
    Leader(Arc<Partition>, LeaderEpoch),
    /// This broker is a follower.
    Follower(Arc<Partition>, LeaderAndEpoch),
    /// The partition has no leader. Its local log stays open.
    Leaderless(Arc<Partition>),
    /// This broker has a replica, but its log could not be opened.
    Failed,
    /// This broker has no replica.
    Elsewhere,
}

/// The leader and epoch that a follower fetches from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderAndEpoch {
    /// The leader's broker id.
    pub leader: BrokerId,
    /// The current leader epoch.
    pub leader_epoch: LeaderEpoch,
}

/// The reason why a request can't use a partition on this broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// There is no topic of this name, or it has no such partition.
    #[error("no such topic or partition")]
    Unknown,
    /// There is no topic of this id.
    #[error("no such topic id")]
    UnknownId,
    /// This broker is not the partition's leader.
    #[error("this broker does not lead the partition")]
    NotLeader,
    /// The partition's log could not be opened.
    #[error("the partition's log could not be opened")]
    Failed,
    /// The request lists the partition more than once.
    #[error("the partition is named twice")]
    Duplicate,
    /// The client lacks the right to use the topic, which may or may not exist.
    #[error("the client is not authorized for the topic")]
    Unauthorized,
}

impl LookupError {
    /// Returns the error code for the client.
    #[must_use]
    pub fn error_code(self) -> ErrorCode {
        match self {
            LookupError::Unknown => ErrorCode::UnknownTopicOrPartition,
            LookupError::UnknownId => ErrorCode::UnknownTopicId,
            LookupError::NotLeader => ErrorCode::NotLeaderOrFollower,
            LookupError::Failed => ErrorCode::KafkaStorageError,
            LookupError::Duplicate => ErrorCode::InvalidRequest,
            LookupError::Unauthorized => ErrorCode::TopicAuthorizationFailed,
        }
    }
}

impl ReplicaManager {
    /// Makes [`Topic::partition_for_client`] depend on this broker's lease.
    pub(crate) fn with_leadership_check(
        mut self,
        may_be_deposed: impl Fn(TopicIdPartition) -> bool + Send + Sync + 'static,
    ) -> ReplicaManager {
        self.leadership_check = Arc::new(may_be_deposed);
        self
    }
}

impl Topics {
    /// Looks up a topic by the name or id in a request.
    ///
    /// # Errors
    /// Fails if the topic doesn't exist.
    pub fn find(&self, topic: &TopicRef) -> Result<&Arc<Topic>, LookupError> {
        match topic {
            TopicRef::Name(name) => self.named(name),
            TopicRef::Id(id) => self.by_id.get(id).ok_or(LookupError::UnknownId),
        }
    }

    /// Looks up a topic by name.
    ///
    /// # Errors
    /// Fails if the topic doesn't exist.
    pub fn named(&self, name: &str) -> Result<&Arc<Topic>, LookupError> {
        self.by_name.get(name).ok_or(LookupError::Unknown)
    }

    /// Returns all topics, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.by_id.values()
    }

    /// Looks up a topic by id.
    #[must_use]
    pub fn with_id(&self, id: TopicId) -> Option<&Arc<Topic>> {
        self.by_id.get(&id)
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn insert(&mut self, topic: Arc<Topic>) {
        self.by_id.insert(topic.id, Arc::clone(&topic));
        self.by_name.insert(Arc::clone(&topic.name), topic);
    }

    pub(super) fn remove(&mut self, id: TopicId) -> Option<Arc<Topic>> {
        let topic = self.by_id.remove(&id)?;
        // A topic of the same name may have been created since.
        if self.by_name.get(&topic.name).is_some_and(|named| named.id == id) {
            self.by_name.remove(&topic.name);
        }
        Some(topic)
    }
}

impl Topic {
    /// Returns what the topic's settings require of a new batch.
    pub(crate) fn batch_rules(&self, produce_version: i16, now_ms: i64) -> BatchRules {
        let settings = &self.settings;
        let record_bytes = settings.max_decompressed_message_bytes;
        BatchRules {
            batch_bytes_max: u64::from(settings.max_message_bytes),
            segment_bytes: u64::from(settings.segment_bytes),
            timestamp_type: match settings.is_log_append_time() {
                true => TimestampType::LogAppendTime,
                false => TimestampType::CreateTime,
            },
            timestamp_before_max_ms: settings.message_timestamp_before_max_ms,
            timestamp_after_max_ms: settings.message_timestamp_after_max_ms,
            now_ms,
            produce_version,
            needs_keys: settings.is_compacted(),
            record_bytes_max: (record_bytes < RECORD_BYTES_MAX).then_some(record_bytes as usize),
        }
    }

    /// Returns a partition that this broker leads.
    ///
    /// # Errors
    /// Fails if the partition doesn't exist, isn't led by this broker, or could not be opened.
    pub fn partition(&self, index: i32) -> Result<&Arc<Partition>, LookupError> {
        match self.hosted(index).ok_or(LookupError::Unknown)? {
            HostedPartition::Leader(partition, _) => Ok(partition),
            HostedPartition::Failed => Err(LookupError::Failed),
            HostedPartition::Follower(..)
            | HostedPartition::Leaderless(_)
            | HostedPartition::Elsewhere => Err(LookupError::NotLeader),
        }
    }

    /// Returns a partition that this broker leads, unless its lease has expired and another broker
    /// may have taken over.
    ///
    /// # Errors
    /// As [`Topic::partition`].
    pub fn partition_for_client(&self, index: i32) -> Result<&Arc<Partition>, LookupError> {
        let partition = self.partition(index)?;
        if (self.may_be_deposed)(TopicIdPartition { topic_id: self.id, partition: index }) {
            return Err(LookupError::NotLeader);
        }
        Ok(partition)
    }

    /// Returns the topic's total partition count.
    #[must_use]
    pub fn partition_count(&self) -> i32 {
        i32::try_from(self.partitions.len()).expect("the partition count must fit an i32")
    }

    /// Returns the partitions that this broker leads, in index order.
    pub fn led_partitions(&self) -> impl Iterator<Item = &Arc<Partition>> {
        self.partitions.iter().filter_map(|hosted| match hosted {
            HostedPartition::Leader(partition, _) => Some(partition),
            _ => None,
        })
    }

    /// The partitions that this broker leads, with their leader epochs as of this snapshot. A
    /// partition itself may be in a later epoch already.
    pub fn leaderships(&self) -> impl Iterator<Item = (&Arc<Partition>, LeaderEpoch)> {
        self.partitions.iter().filter_map(|hosted| match hosted {
            HostedPartition::Leader(partition, leader_epoch) => Some((partition, *leader_epoch)),
            _ => None,
        })
    }

    /// Returns the partitions that this broker leads in another epoch than in `before`.
    pub(super) fn newly_led(
        &self,
        before: Option<&Topic>,
    ) -> impl Iterator<Item = &Arc<Partition>> {
        self.leaderships().filter_map(move |(partition, epoch)| {
            match before.and_then(|topic| topic.hosted(partition.id().partition)) {
                Some(HostedPartition::Leader(_, earlier)) if *earlier == epoch => None,
                _ => Some(partition),
            }
        })
    }

    /// Returns a partition that has a log on this broker, in any role.
    #[must_use]
    pub fn log(&self, index: i32) -> Option<&Arc<Partition>> {
        self.hosted(index).and_then(HostedPartition::log)
    }

    /// Returns the partitions that have a log on this broker, in any role, in index order.
    pub fn local_partitions(&self) -> impl Iterator<Item = &Arc<Partition>> {
        self.partitions.iter().filter_map(HostedPartition::log)
    }

    /// Adds this topic's local partitions to the node's damage report.
    pub(super) fn count_damage(&self, report: &mut DamagedPartitions) {
        for (hosted, partition) in self.partitions.iter().zip(0..) {
            let damage = match hosted {
                HostedPartition::Elsewhere => continue,
                HostedPartition::Failed => Some(true),
                HostedPartition::Leader(here, _)
                | HostedPartition::Follower(here, _)
                | HostedPartition::Leaderless(here) => {
                    here.log().damage().map(|damage| damage.is_suspect)
                }
            };
            report.hosted += 1;
            match damage {
                None => {}
                Some(true) => report.unavailable.add(&self.name, partition),
                Some(false) => report.damaged.add(&self.name, partition),
            }
        }
    }

    pub(super) fn hosted(&self, index: i32) -> Option<&HostedPartition> {
        usize::try_from(index).ok().and_then(|index| self.partitions.get(index))
    }
}

impl HostedPartition {
    /// Returns the partition if its log is open on this broker.
    pub fn log(&self) -> Option<&Arc<Partition>> {
        match self {
            HostedPartition::Leader(partition, _)
            | HostedPartition::Follower(partition, _)
            | HostedPartition::Leaderless(partition) => Some(partition),
            HostedPartition::Failed | HostedPartition::Elsewhere => None,
        }
    }
}
