//! Decides which records may leave the disk of a tiered partition's replica.
//!
//! The WAL deletes nothing in a tiered log: its retention only reports an offset. Each replica then
//! goes through the states of [`LocalDeletion`] by itself, leader or not, and also on a full disk.
//! Only the last state changes the disk. A replica that dies before it keeps its records, and reads
//! the manifest again after its restart.
//!
//! The state follows from facts that the replica reads under its lock, so no fact can change
//! between the decision and the deletion.

use std::ops::Range;

use tidelog_types::{Offset, remote_log::RemoteLog};

use crate::damage::first_damaged;

/// What a replica has to do about its local retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalDeletion {
    /// No record may leave the disk.
    Keeping,
    /// The replica reads the committed manifest, past all caches. That catches a node whose store
    /// differs from the leader's, while it still has its own copy.
    ReadingManifest,
    /// The replica deletes its records below this offset.
    Deleting(Offset),
}

/// The facts about a replica whose partition has a committed remote log.
#[derive(Debug, Clone, Copy)]
pub struct LocalLog<'a> {
    /// The first offset on the disk.
    pub start: Offset,
    /// The replica's high watermark.
    pub high_watermark: Offset,
    /// The remote log in the metadata.
    pub committed: RemoteLog,
    /// The offset below which the replica's own records are in that remote log.
    pub uploaded_end: Offset,
    /// The offset below which local retention would delete.
    pub deletable_below: Offset,
    /// The offsets whose objects are recorded as damaged.
    pub damage: &'a [Range<Offset>],
    /// The first offset that a backup has yet to copy, if one is in flight.
    pub pinned_from: Option<Offset>,
}

/// The facts about a replica that has waited to restart its log, and has now read the manifest.
#[derive(Debug, Clone, Copy)]
pub struct Restart {
    /// Whether the replica is elected, and leads after this decision.
    pub is_elected: bool,
    /// Whether its log lacks records of the remote log, or has others in their place.
    pub conflicts: bool,
    /// Whether its leader epochs differ from the manifest's. It has saved those records.
    pub diverges: bool,
    /// The log end offset.
    pub log_end: Offset,
    /// The end of the manifest.
    pub remote_end: Offset,
}

impl LocalLog<'_> {
    /// Returns the state of a replica that has not read a manifest.
    #[must_use]
    pub fn on_check(&self) -> LocalDeletion {
        if self.deletable_end() > self.start {
            LocalDeletion::ReadingManifest
        } else {
            LocalDeletion::Keeping
        }
    }

    /// Returns the state of a replica that has just read the manifest of `read`. The leader may
    /// have committed a later one meanwhile, whose new records stay for now.
    #[must_use]
    pub fn on_manifest_read(&self, read: RemoteLog) -> LocalDeletion {
        let end = self.deletable_end().min(read.end());
        if end <= self.start {
            return LocalDeletion::Keeping;
        }
        self.check_invariants(end);
        LocalDeletion::Deleting(end)
    }

    /// A committed manifest covers whatever leaves the disk, unless it is below the log's start.
    fn check_invariants(&self, end: Offset) {
        let LocalLog { committed, high_watermark, .. } = *self;
        assert!(
            end <= committed.end() && end <= high_watermark,
            "local retention would delete up to offset {end}, with the high watermark \
             {high_watermark} and the remote log {committed:?}"
        );
    }

    /// Returns the offset below which local records are both unwanted and intact in the store.
    fn deletable_end(&self) -> Offset {
        let mut end = self.uploaded_end.min(self.deletable_below);
        if let Some(damaged) = first_damaged(self.damage, self.start.max(self.committed.start)) {
            end = end.min(damaged);
        }
        if let Some(pinned) = self.pinned_from {
            end = end.min(pinned);
        }
        end
    }
}

impl Restart {
    /// Returns whether the replica empties its log, and continues at the remote end. A follower
    /// that has reached the remote end leaves a divergence to its leader's fetch responses.
    #[must_use]
    pub fn truncates(&self) -> bool {
        let Restart { log_end, remote_end, .. } = *self;
        let is_short = log_end < remote_end;
        let truncates = self.conflicts && (self.is_elected || is_short);
        assert!(
            !truncates || is_short || self.diverges,
            "a log that agrees with the remote log would lose offsets {remote_end} to {log_end}"
        );
        truncates
    }
}
