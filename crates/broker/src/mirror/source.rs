//! The cluster that a mirror reads. The server implements it with a Kafka client.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use tidelog_mirror::source::{
    KnownGroups, SourceConfigs, SourceError, SourceGroup, SourceListing, SourcePartition,
};
use tidelog_types::{
    Offset, ProducerId,
    acl::Acl,
    client_quota::{QuotaEntity, QuotaKind, QuotaValue},
};

/// The result of a call to a [`Source`].
pub type SourceFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, SourceError>> + Send + 'a>>;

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
