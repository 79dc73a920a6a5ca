//! The cluster that a mirror reads. The server implements it with a Kafka client.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use tidelog_types::{
    BrokerId, LeaderEpoch, Offset, ProducerId, TopicId,
    acl::Acl,
    client_quota::{QuotaEntity, QuotaKind, QuotaValue},
};

/// The result of a call to a [`Source`].
pub type SourceFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, SourceError>> + Send + 'a>>;

/// Group ids, each with whether it is a share group.
pub type KnownGroups = BTreeMap<String, bool>;

/// A failure that a mirror retries. Its text says what has failed, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SourceError(pub String);

/// The sources of this node's mirrors.
pub trait Sources: Send + Sync {
    /// Returns a new session with a mirror's source. It connects at its first call.
    fn open(&self, mirror: &str) -> Box<dyn Source>;
}

/// A session with a source, which has connections of its own and only reads.
///
/// Every call ends if the source stalls. The caller drops a session whose call has failed. A
/// session never repeats a fetch on a new connection, because the caller must learn of that.
pub trait Source: Send {
    /// Lists these topics, or all that the user may describe. It creates none. A named topic is
    /// absent if it doesn't exist, and has an error if the user may not describe it.
    fn topics(&mut self, names: Option<Vec<Arc<str>>>) -> SourceFuture<'_, SourceListing>;

    /// Returns the effective settings of each topic, in request order.
    fn configs(
        &mut self,
        topics: Vec<Arc<str>>,
    ) -> SourceFuture<'_, Vec<Result<SourceConfigs, SourceError>>>;

    /// Looks up an offset at each partition's leader, and returns the results in request order.
    /// A new leader whose high watermark is outdated fails, and returns no lower offset.
    fn offsets(
        &mut self,
        kind: SourceOffsetKind,
        partitions: Vec<SourcePartition>,
    ) -> SourceFuture<'_, Vec<Result<Offset, SourceError>>>;

    /// Fetches from one leader, and returns the results in request order. The leader must read the
    /// partitions in that order. A result has only records of the requested topic id.
    fn fetch(&mut self, request: SourceFetch) -> SourceFuture<'_, Vec<SourceFetchResult>>;

    /// Returns all groups that the source lists, or fails. A listing may silently lack groups, so
    /// it also returns each `known` group whose coordinator responds, even if that has no offsets.
    fn groups(&mut self, known: KnownGroups) -> SourceFuture<'_, Vec<SourceGroup>>;

    /// Returns all ACLs and quotas, or fails. A source without an authorizer fails too.
    fn access(&mut self) -> SourceFuture<'_, SourceAccess>;
}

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

/// The offsets that [`Source::offsets`] looks up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceOffsetKind {
    /// The log start offset.
    Start,
    /// The last stable offset.
    Stable,
    /// The high watermark.
    End,
}

/// A fetch request, as a consumer sends it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceFetch {
    /// Partitions of one leader, each with its fetch offset; at least one.
    pub partitions: Vec<(SourcePartition, Offset)>,
    /// The size of the response and of each partition in it. The first batch may exceed it.
    pub bytes_max: usize,
    /// How long the leader may wait for records.
    pub wait: Duration,
    /// Whether to stop at the last stable offset, and to list the aborted transactions.
    pub is_read_committed: bool,
}

/// The result of a fetch for one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceFetchResult {
    /// The leader has read the partition.
    Records(SourceRecords),
    /// The fetch offset is outside the leader's log.
    OutOfRange,
    /// The response lacks the partition, as it does if the user exceeds a quota.
    Omitted,
    /// The leader has rejected the fetch.
    Failed(SourceError),
}

/// What a fetch has read from one partition. Nothing in it is validated yet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SourceRecords {
    /// The log start offset.
    pub log_start_offset: Offset,
    /// The last stable offset.
    pub last_stable_offset: Offset,
    /// The high watermark.
    pub high_watermark: Offset,
    /// The batches as they were sent. The last one may be incomplete.
    pub batches: Bytes,
    /// The producers and first offsets of the aborted transactions, if they were requested.
    pub aborted: Vec<(ProducerId, Offset)>,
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

/// A source's ACLs and quotas.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct SourceAccess {
    /// The ACLs.
    pub acls: BTreeSet<Acl>,
    /// The quotas.
    pub quotas: BTreeMap<(QuotaEntity, QuotaKind), QuotaValue>,
    /// The users with SCRAM credentials, as far as the mirror's user may list them.
    pub scram_users: BTreeSet<String>,
    /// A description of each ACL or quota that Tidelog can't represent.
    pub unsupported: Vec<String>,
}

impl From<SourceError> for String {
    fn from(error: SourceError) -> String {
        error.0
    }
}

impl SourceListing {
    /// Returns a topic, unless it is missing or the source has reported an error for it.
    pub(super) fn topic(&self, name: &str) -> Result<&SourceTopic, SourceError> {
        let missing = "the source has no such topic, or the mirror's user may not describe it";
        let found = self.topics.get(name).ok_or_else(|| SourceError(missing.to_owned()))?;
        found.as_ref().map_err(Clone::clone)
    }

    /// Returns a partition with its leader, if the topic still has this id.
    pub(super) fn partition(
        &self,
        (topic, topic_id): (&Arc<str>, TopicId),
        partition: i32,
    ) -> Result<SourcePartition, SourceError> {
        let found = self.topic(topic)?;
        if found.id != topic_id {
            return Err(SourceError("the source's topic was deleted and created again".to_owned()));
        }
        let state = usize::try_from(partition).ok().and_then(|index| found.partitions.get(index));
        let (leader, leader_epoch) = state
            .and_then(|state| Some((state.leader?, state.leader_epoch)))
            .ok_or_else(|| SourceError("the partition has no leader at the source".to_owned()))?;
        Ok(SourcePartition { topic: Arc::clone(topic), topic_id, partition, leader, leader_epoch })
    }
}
