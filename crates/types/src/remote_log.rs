//! A partition's log in the remote store, as the cluster's metadata describes it.

use std::fmt;

use crate::{LeaderEpoch, Offset, TopicIdPartition, backup::BackupChain};

/// A period of the controllers' running time. The sweep judges an object's age by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct SweepEpoch(pub u32);

/// The name of an object within its folder. No name is used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ObjectId {
    /// The epoch in which the object was written.
    pub epoch: SweepEpoch,
    /// A random number.
    pub random: u64,
}

/// The root of a tiered partition's remote log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RemoteLog {
    /// The log start offset that clients see. It never decreases.
    pub start: Offset,
    /// The records from `start` on that are in the store, if any.
    pub records: Option<RemoteRecords>,
}

/// A summary of a remote log's records, and the manifest that lists them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RemoteRecords {
    /// The offset after the last batch.
    pub end: Offset,
    /// The leader epoch of the last batch.
    pub last_epoch: LeaderEpoch,
    /// The size of the batches in all chunks from the first one on.
    pub bytes: u64,
    /// The end of the first chunk. Once the start has reached it, the leader updates the summary.
    pub first_chunk_end: Offset,
    /// The time by which retention judges the first chunk, in milliseconds since 1970.
    pub first_chunk_ms: i64,
    /// The manifest.
    pub manifest: ObjectId,
}

/// A leader's request to replace a partition's remote log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteLogChange {
    /// The partition.
    pub id: TopicIdPartition,
    /// The epoch in which the sender leads the partition.
    pub leader_epoch: LeaderEpoch,
    /// The manifest that the change builds on. The controller rejects the change if the partition
    /// has another one.
    pub previous_manifest: Option<ObjectId>,
    /// The new remote log. If the present start is higher, it stays.
    pub next: RemoteLog,
}

/// A sweep point, as the metadata lists it. Its object has every [`RemoteLog`] at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeptPoint {
    /// The object. Its epoch is the one in which the point was taken.
    pub id: ObjectId,
    /// The controllers' running time when the point was committed.
    pub running_ms: u64,
    /// Whether a sweep with this point as its base has finished.
    pub is_swept: bool,
    /// The restore points at that time. The earlier ones expire once this point is the base.
    pub backups: BackupChain,
}

impl RemoteLog {
    /// Returns the offset at which uploads continue.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.records.map_or(self.start, |records| records.end)
    }

    /// Returns the size of the batches in the store.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.records.map_or(0, |records| records.bytes)
    }

    /// Returns the manifest, unless the log is empty.
    #[must_use]
    pub fn manifest(&self) -> Option<ObjectId> {
        self.records.map(|records| records.manifest)
    }

    /// Returns this log with its start raised to `start`. It is empty if no record remains.
    #[must_use]
    pub fn starting_at(self, start: Offset) -> RemoteLog {
        let start = start.max(self.start);
        RemoteLog { start, records: self.records.filter(|records| records.end > start) }
    }
}

impl ObjectId {
    /// Parses the [`fmt::Display`] format.
    #[must_use]
    pub fn parse(text: &str) -> Option<ObjectId> {
        let (epoch, random) = text.split_once('-')?;
        let epoch = SweepEpoch(epoch.parse().ok()?);
        let id = ObjectId { epoch, random: u64::from_str_radix(random, 16).ok()? };
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.epoch, self.random)
    }
}

impl fmt::Display for SweepEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
