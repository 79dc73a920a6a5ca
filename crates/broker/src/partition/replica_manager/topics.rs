//! The topics of the cluster, and what this broker has of them: immutable, structurally shared.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tidelog_protocol::TopicRef;
use tidelog_types::{BrokerId, ErrorCode, LeaderEpoch, TopicId, topic_settings::TopicSettings};

use crate::partition::{Partition, damaged_partitions::DamagedPartitions};

/// All topics at one moment.
#[derive(Clone, Default)]
pub struct Topics {
    by_id: imbl::HashMap<TopicId, Arc<Topic>>,
    by_name: imbl::HashMap<Arc<str>, Arc<Topic>>,
}

/// One topic, as those who append and read need it.
pub struct Topic {
    /// Its identity.
    pub id: TopicId,
    /// Its name.
    pub name: Arc<str>,
    /// What holds for it.
    pub settings: TopicSettings,
    /// Its partitions by number.
    pub(super) partitions: Vec<Hosted>,
    /// Whether others may lead by now what this broker takes for its own.
    pub(super) has_rivals: AtomicBool,
}

/// Where a partition's log is.
#[derive(Clone)]
pub(super) enum Hosted {
    /// On this broker, which leads it in this epoch.
    Led(Arc<Partition>, LeaderEpoch),
    /// On this broker, which copies it from its leader.
    Followed(Arc<Partition>, Following),
    /// On this broker, and nobody leads it: its log stays open as it is.
    Resting(Arc<Partition>),
    /// On this broker, but its log could not be opened.
    Failed,
    /// On other brokers.
    Elsewhere,
}

/// Whom a follower follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Following {
    /// Who leads.
    pub leader: BrokerId,
    /// In which epoch.
    pub leader_epoch: LeaderEpoch,
}

/// Why a partition cannot be used here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// There is no topic of this name, or it has no such partition.
    #[error("no such topic or partition")]
    Unknown,
    /// There is no topic of this id.
    #[error("no such topic id")]
    UnknownId,
    /// Another broker leads it.
    #[error("this broker does not lead the partition")]
    NotHere,
    /// Its log could not be opened.
    #[error("the partition's log could not be opened")]
    Failed,
    /// A request names it twice where once is all that makes sense.
    #[error("the partition is named twice")]
    Twice,
}

impl LookupError {
    /// What a client is told.
    #[must_use]
    pub fn error_code(self) -> ErrorCode {
        match self {
            LookupError::Unknown => ErrorCode::UnknownTopicOrPartition,
            LookupError::UnknownId => ErrorCode::UnknownTopicId,
            LookupError::NotHere => ErrorCode::NotLeaderOrFollower,
            LookupError::Failed => ErrorCode::KafkaStorageError,
            LookupError::Twice => ErrorCode::InvalidRequest,
        }
    }
}

impl Topics {
    /// The topic that a request names.
    ///
    /// # Errors
    /// When there is none.
    pub fn find(&self, topic: &TopicRef) -> Result<&Arc<Topic>, LookupError> {
        match topic {
            TopicRef::Name(name) => self.named(name),
            TopicRef::Id(id) => self.by_id.get(id).ok_or(LookupError::UnknownId),
        }
    }

    /// The topic of this name.
    ///
    /// # Errors
    /// When there is none.
    pub fn named(&self, name: &str) -> Result<&Arc<Topic>, LookupError> {
        self.by_name.get(name).ok_or(LookupError::Unknown)
    }

    /// All topics, in no order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.by_id.values()
    }

    /// The topic of this id, if any.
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
    /// A partition that this broker leads.
    ///
    /// # Errors
    /// When it does not exist, is led elsewhere or could not be opened.
    pub fn partition(&self, index: i32) -> Result<&Arc<Partition>, LookupError> {
        match self.hosted(index).ok_or(LookupError::Unknown)? {
            Hosted::Led(partition, _) => Ok(partition),
            Hosted::Failed => Err(LookupError::Failed),
            Hosted::Followed(..) | Hosted::Resting(_) | Hosted::Elsewhere => {
                Err(LookupError::NotHere)
            }
        }
    }

    /// A partition that this broker leads, unless others may do so by now.
    ///
    /// # Errors
    /// As [`Topic::partition`].
    pub fn partition_for_client(&self, index: i32) -> Result<&Arc<Partition>, LookupError> {
        match self.has_rivals.load(Ordering::Relaxed) {
            true => Err(LookupError::NotHere),
            false => self.partition(index),
        }
    }

    /// Says whether others may lead by now what this broker takes for its own.
    pub fn set_has_rivals(&self, has_rivals: bool) {
        self.has_rivals.store(has_rivals, Ordering::Relaxed);
    }

    /// How many partitions it has, here and elsewhere.
    #[must_use]
    pub fn partition_count(&self) -> i32 {
        i32::try_from(self.partitions.len()).expect("partitions are numbered by i32")
    }

    /// The partitions that this broker leads, by number.
    pub fn hosted_here(&self) -> impl Iterator<Item = &Arc<Partition>> {
        self.partitions.iter().filter_map(|hosted| match hosted {
            Hosted::Led(partition, _) => Some(partition),
            _ => None,
        })
    }

    /// The partitions that this broker leads, with their leader epochs as of this snapshot. A
    /// partition itself may be in a later epoch already.
    pub fn leaderships(&self) -> impl Iterator<Item = (&Arc<Partition>, LeaderEpoch)> {
        self.partitions.iter().filter_map(|hosted| match hosted {
            Hosted::Led(partition, leader_epoch) => Some((partition, *leader_epoch)),
            _ => None,
        })
    }

    /// A partition that has a log on this broker, whoever leads it.
    #[must_use]
    pub fn log(&self, index: i32) -> Option<&Arc<Partition>> {
        self.hosted(index).and_then(Hosted::log)
    }

    /// The partitions that have a log on this broker, by number, whoever leads them.
    pub fn logs_here(&self) -> impl Iterator<Item = &Arc<Partition>> {
        self.partitions.iter().filter_map(Hosted::log)
    }

    /// Adds its partitions here to those of the node.
    pub(super) fn count_damage(&self, found: &mut DamagedPartitions) {
        for (hosted, partition) in self.partitions.iter().zip(0..) {
            let damage = match hosted {
                Hosted::Elsewhere => continue,
                Hosted::Failed => Some(true),
                Hosted::Led(here, _) | Hosted::Followed(here, _) | Hosted::Resting(here) => {
                    here.log().damage().map(|damage| damage.is_suspect)
                }
            };
            found.hosted += 1;
            match damage {
                None => {}
                Some(true) => found.unavailable.add(&self.name, partition),
                Some(false) => found.damaged.add(&self.name, partition),
            }
        }
    }

    pub(super) fn hosted(&self, index: i32) -> Option<&Hosted> {
        usize::try_from(index).ok().and_then(|index| self.partitions.get(index))
    }
}

impl Hosted {
    /// The partition, if its log is open here.
    pub fn log(&self) -> Option<&Arc<Partition>> {
        match self {
            Hosted::Led(partition, _)
            | Hosted::Followed(partition, _)
            | Hosted::Resting(partition) => Some(partition),
            Hosted::Failed | Hosted::Elsewhere => None,
        }
    }
}
