//! The facts about one replica of a tiered partition, on which its jobs decide.

use tidelog_types::{LeaderEpoch, Offset, remote_log::RemoteLog};

/// The state of a tiered partition's replica at one instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TierStatus {
    /// The committed remote log, or else an empty one at the local start.
    pub log: RemoteLog,
    /// Set if this broker leads.
    pub leader_epoch: Option<LeaderEpoch>,
    /// The first offset on this broker's disk.
    pub local_start: Offset,
    /// The size of the log on this broker's disk.
    pub local_bytes: u64,
    /// The offset up to which records are decided and may be uploaded.
    pub stable_end: Offset,
    /// The log end offset.
    pub log_end: Offset,
    /// The offset below which local retention would delete.
    pub deletable_below: Offset,
    /// The start that DeleteRecords requests wait for.
    pub requested_start: Offset,
    /// The offset after the restored records, if the topic was restored.
    pub restored_end: Option<Offset>,
    /// Whether the replica needs the manifest: to restart its log at the remote end, to get the
    /// producer state, or to delete local records.
    pub needs_manifest: bool,
}

/// A start of the remote log that the leader commits without a request to the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewStart {
    /// There is nothing to commit.
    Unchanged,
    /// DeleteRecords or the partition's gate has requested this start.
    Requested(Offset),
    /// Local retention has reached this offset. The gate must first record named groups' losses.
    Expired(Offset),
}

impl TierStatus {
    /// Returns whether this broker leads the partition.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leader_epoch.is_some()
    }

    /// Returns whether the local log starts above the end of the remote log.
    #[must_use]
    pub fn has_gap(&self) -> bool {
        self.log.end() < self.local_start
    }

    /// Estimates the size of the decided batches from `from` on, by the log's mean record size.
    #[must_use]
    pub fn pending_bytes(&self, from: Offset) -> u64 {
        let pending_records = records_between(from.max(self.local_start), self.stable_end);
        let local_records = records_between(self.local_start, self.log_end);
        if local_records == 0 {
            return 0;
        }
        (u128::from(self.local_bytes) * pending_records / local_records) as u64
    }

    /// Returns whether the records from `from` on fill a chunk, or local retention waits for them.
    #[must_use]
    pub fn wants_chunk_at(&self, from: Offset, chunk_bytes: u64) -> bool {
        from < self.deletable_below || self.pending_bytes(from) >= chunk_bytes
    }

    /// Returns the start to commit. With `remote.log.copy.disable`, local retention is the topic's
    /// retention, and applies once the remote records have gone.
    #[must_use]
    pub fn new_start(&self, is_copy_disabled: bool) -> NewStart {
        let expires_locally = self.is_leader() && is_copy_disabled && self.log.records.is_none();
        if expires_locally && self.deletable_below > self.requested_start.max(self.log.start) {
            return NewStart::Expired(self.deletable_below);
        }
        self.new_start_on_request()
    }

    /// Returns the start to commit while the gate defers retention.
    #[must_use]
    pub fn new_start_on_request(&self) -> NewStart {
        if self.is_leader() && self.requested_start > self.log.start {
            NewStart::Requested(self.requested_start)
        } else {
            NewStart::Unchanged
        }
    }
}

fn records_between(from: Offset, to: Offset) -> u128 {
    u128::try_from(to.0 - from.0).unwrap_or(0)
}
