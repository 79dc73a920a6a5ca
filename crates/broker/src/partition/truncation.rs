//! The one way to truncate or discard a log, which first saves what the leader may lack.
//!
//! [`Partition::truncate_log`] needs a [`TruncationPermit`]. Only [`Partition::save_records`] and a
//! named [`NothingToSave`] make one.

use std::{ops::Range, path::PathBuf, sync::Arc};

use tidelog_replica::{Acknowledgement, RecordsToSave};
use tidelog_types::{LeaderEpoch, Offset, replication_messages::FetchedPartition};
use tidelog_wal::{
    RecordsCopy, SaveTruncatedError, StorageError, TruncatedRecords, save_truncated,
};
use tracing::{info, warn};

use super::{LockedReplica, Partition};

/// The size from which a copy is made alone, so that it delays no other partition.
const SMALL_COPY_BYTES_MAX: u64 = 1 << 20;

/// How a log is shortened.
#[derive(Debug, Clone, Copy)]
pub(super) enum Truncation {
    /// Removes the batches from this offset on, at which a batch starts.
    FromBoundary(Offset),
    /// Removes all batches, and restarts the log at this offset.
    RestartAt(Offset),
}

/// Shows that a truncation destroys no record that a user may need.
#[must_use]
pub(super) struct TruncationPermit {
    /// The log's end when the permit was made. It doesn't cover later appends.
    log_end_offset: Offset,
    copies: Vec<AttemptedCopy>,
}

/// The reason why a truncation needs no copy.
#[derive(Debug, Clone, Copy)]
pub(super) enum NothingToSave {
    /// The log ends at or below this offset, at which the leader's log or this one starts.
    BelowLogStart(Offset),
    /// The log is empty, or ends at or below this offset, at which a restore point's records start.
    BelowRestoredStart(Offset),
}

/// A synced copy whose truncation has not happened yet.
pub(super) struct SavedCopy {
    records: TruncatedRecords,
    path: PathBuf,
}

/// A copy that was made, or that can't be made. The replica truncates in both cases, because it
/// could not rejoin the ISR otherwise.
struct AttemptedCopy {
    records: TruncatedRecords,
    outcome: Result<PathBuf, SaveTruncatedError>,
}

/// Saves the small copies that these responses need, with one round of syncs for all. The
/// truncations then reuse them. Blocks on the disk.
pub(crate) fn save_before_fetches(responses: &[(Arc<Partition>, FetchedPartition)]) {
    let mut wanted = Vec::new();
    for (partition, fetched) in responses {
        if let Some(records) = partition.records_to_save(fetched) {
            wanted.push((&**partition, records));
        }
    }
    save_small_copies(&wanted);
}

/// Like [`save_before_fetches`], for replicas that are about to be removed. Each comes with its
/// partition's current leader epoch.
pub(super) fn save_before_removals(partitions: &[(&Partition, LeaderEpoch)]) {
    let mut wanted = Vec::new();
    for (partition, leader_epoch) in partitions {
        if let Some(records) = partition.records_to_save_before_removal(*leader_epoch) {
            wanted.push((*partition, records));
        }
    }
    save_small_copies(&wanted);
}

fn save_small_copies(wanted: &[(&Partition, RecordsToSave)]) {
    let is_wanted = |bytes| bytes < SMALL_COPY_BYTES_MAX;
    let copies = Vec::from_iter(wanted.iter().map(|(partition, records)| RecordsCopy {
        log: &partition.log,
        records: partition.describe_copy(records),
        is_wanted: &is_wanted,
    }));
    // A copy that fails here is tried again by its truncation, which handles the error.
    let Ok(results) = save_truncated(&copies) else { return };
    for (((partition, _), copy), result) in wanted.iter().zip(copies).zip(results) {
        if let Ok(path) = result {
            let saved = SavedCopy { records: copy.records, path };
            partition.shared.lock().saved_copy = Some(Box::new(saved));
        }
    }
}

impl Partition {
    /// Returns the records that this response truncates, and that the leader may lack.
    pub(super) fn records_to_save(&self, fetched: &FetchedPartition) -> Option<RecordsToSave> {
        self.shared.lock().replica.save_before_fetch(fetched, self.log.log_start_offset())
    }

    /// Saves the readable batches among these records, as long as `is_wanted` holds. Returns `None`
    /// if it didn't. Blocks on the disk, so the caller holds only the apply lock.
    ///
    /// # Errors
    /// [`StorageError::Busy`] if a retry can succeed soon.
    pub(super) fn save_records(
        &self,
        wanted: &[RecordsToSave],
        is_wanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<Option<TruncationPermit>, StorageError> {
        let log_end_offset = self.log.log_end_offset();
        let mut copies = Vec::new();
        for records_to_save in wanted {
            let records = self.describe_copy(records_to_save);
            let outcome = match self.save_copy(&records, is_wanted) {
                Err(SaveTruncatedError::Cancelled) => return Ok(None),
                Err(error) if error.is_transient() => return Err(StorageError::Busy),
                outcome => outcome,
            };
            copies.push(AttemptedCopy { records, outcome });
        }
        Ok(Some(TruncationPermit { log_end_offset, copies }))
    }

    /// Permits a truncation without a copy, after it has checked the reason.
    pub(super) fn permit_without_copy(&self, reason: NothingToSave) -> TruncationPermit {
        let (log_start, log_end_offset) = (self.log.log_start_offset(), self.log.log_end_offset());
        let (NothingToSave::BelowLogStart(start) | NothingToSave::BelowRestoredStart(start)) =
            reason;
        assert!(
            log_end_offset <= start.max(log_start),
            "offsets {log_start} to {log_end_offset} would be discarded without a copy: {reason:?}"
        );
        TruncationPermit { log_end_offset, copies: Vec::new() }
    }

    /// Truncates the log, and reports the records that it has lost. This only queues a WAL frame,
    /// so it runs under the lock. Returns whether the replica state must be rebuilt from the log.
    ///
    /// # Errors
    /// Fails if the log is closed.
    pub(super) fn truncate_log(
        &self,
        state: &mut LockedReplica,
        leader_epoch: LeaderEpoch,
        truncation: Truncation,
        permit: TruncationPermit,
    ) -> Result<bool, StorageError> {
        assert_eq!(
            permit.log_end_offset,
            state.replica.log_end_offset(),
            "the log has changed since its records were saved"
        );
        let needs_rebuild = match truncation {
            Truncation::FromBoundary(boundary) => {
                state.replica.prepare_truncation(boundary);
                let end = self.log.truncate_at_boundary(leader_epoch, boundary)?;
                state.replica.on_truncated(end, self.log.durable_end_offset())
            }
            Truncation::RestartAt(start) => {
                state.replica.prepare_truncation(start);
                self.log.reset(leader_epoch, start)?;
                state.replica.on_reset(start, self.log.durable_end_offset());
                false
            }
        };
        state.saved_copy = None;
        permit.copies.iter().for_each(|copy| self.report_copy(copy));
        Ok(needs_rebuild)
    }

    /// Resigns, and saves what no other replica may have, because the log is about to be deleted.
    pub(super) fn resign_for_removal(&self, leader_epoch: LeaderEpoch) {
        let wanted = self.records_to_save_before_removal(leader_epoch); // it depends on the role
        self.resign();
        let Some(mut records_to_save) = wanted else { return };
        // A leader may have appended in between.
        records_to_save.offsets.end = records_to_save.offsets.end.max(self.log.log_end_offset());
        let records = self.describe_copy(&records_to_save);
        let outcome = self.save_copy(&records, &|| true);
        self.report_copy(&AttemptedCopy { records, outcome });
    }

    fn records_to_save_before_removal(&self, leader_epoch: LeaderEpoch) -> Option<RecordsToSave> {
        self.shared.lock().replica.save_before_removal(leader_epoch, self.log.log_start_offset())
    }

    /// Blocks on the disk. A truncation removes whole batches, and a leader whose log starts inside
    /// one of them names that start. So the copy begins with the batch.
    fn describe_copy(&self, records: &RecordsToSave) -> TruncatedRecords {
        let Range { start, end } = records.offsets;
        let batch_start = self.log.batch_boundary(start).unwrap_or(start);
        TruncatedRecords {
            id: self.id(),
            offsets: batch_start.max(self.log.log_start_offset()).min(start)..end,
            last_epoch: self.epoch_of(end.plus(-1)),
            truncated_ms: self.shared.clock.wall_ms(),
            is_known_loss: records.acknowledgement != Acknowledgement::Unknown,
        }
    }

    fn save_copy(
        &self,
        records: &TruncatedRecords,
        is_wanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<PathBuf, SaveTruncatedError> {
        let saved = self.shared.lock().saved_copy.take();
        if let Some(saved) = saved.filter(|saved| saved.records.has_same_records(records)) {
            return Ok(saved.path);
        }
        let is_wanted = |_| is_wanted();
        let copy = RecordsCopy { log: &self.log, records: records.clone(), is_wanted: &is_wanted };
        save_truncated(&[copy])?.pop().expect("each copy must have a result")
    }

    fn report_copy(&self, copy: &AttemptedCopy) {
        let AttemptedCopy { records, outcome } = copy;
        let partition = self.log.name();
        let (first_offset, last_offset) = (records.offsets.start.0, records.offsets.end.0 - 1);
        match outcome {
            Ok(path) if records.is_known_loss => warn!(
                partition, first_offset, last_offset, file = %path.display(),
                "truncated acknowledged records that the leader lacks; they are kept in a separate \
                 file for 7 days, and `tidelog wal truncated` reads them"
            ),
            Ok(path) => info!(
                partition, first_offset, last_offset, file = %path.display(),
                "saved a copy of uncommitted records before their truncation"
            ),
            Err(SaveTruncatedError::NoRecords) => {} // the damage has its own report
            Err(error) => warn!(
                partition, first_offset, last_offset, %error,
                "truncated records that the leader may lack, and could not keep a copy of them"
            ),
        }
    }
}
