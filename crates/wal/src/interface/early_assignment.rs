//! Assigns an early file from the pool to a busy partition.

use std::sync::Arc;

use tidelog_types::BatchHeader;

use crate::{
    common::paths::partition_dir,
    decisions::log_state::LogState,
    files::{
        early_segments::{EarlyFile, EarlyFilePool, EarlyLocation},
        segment::SegmentLimits,
    },
    interface::wal_shared::WalShared,
    shared::log::LogInner,
};

/// A growing early file may be ended once it reaches `segment.bytes` divided by this.
const SEGMENT_DIVISOR: u64 = 4;

/// Returns the early-file location for the batch being appended, starting a new file if worthwhile.
/// Returns `None` if the batch goes to the WAL.
pub(crate) fn assign_location(
    shared: &WalShared,
    log: &LogInner,
    state: &mut LogState,
    batch: &BatchHeader,
) -> Option<EarlyLocation> {
    let early_files = shared.early_files.as_ref()?;
    if !early_files.has_space() {
        state.begin_early_cooldown();
        return None;
    }
    if let Some(file) = take_replacement(early_files, log, state, batch) {
        state.end_early_file();
        begin(shared, log, state, file);
    }
    let (config, own_sync_bytes_min) = (&shared.config, early_files.own_sync_bytes_min());
    if state.early_file().is_some() {
        let location = state.allocate_early(batch, config, own_sync_bytes_min);
        // If the current file was full, the batch may start the next one.
        if location.is_some() || !state.may_begin_early_file(batch) {
            return location;
        }
    }
    let in_flight_bytes = state.unsynced_bytes + batch.batch_bytes() as u64;
    let is_busy = in_flight_bytes >= config.early_bytes_min.min(own_sync_bytes_min);
    if is_busy && state.may_begin_early_file(batch) {
        let is_worth_a_file = log.settings().segment_bytes >= config.reused_bytes_min;
        if is_worth_a_file && let Some(file) = early_files.take(in_flight_bytes, config) {
            begin(shared, log, state, file);
        }
        if early_files.needs_refill() {
            shared.preallocator.wake();
        }
    }
    state.allocate_early(batch, config, own_sync_bytes_min)
}

/// Takes a recycled file to replace a growing one, which needs its own sync in every group commit.
/// Does so once the growing file is long enough for a segment, and only if the replacement needs no
/// extra sync for at least as many bytes.
fn take_replacement(
    early_files: &EarlyFilePool,
    log: &LogInner,
    state: &LogState,
    batch: &BatchHeader,
) -> Option<Arc<EarlyFile>> {
    let growing = state.early_file().filter(|file| !file.is_covered())?;
    let bytes_min = log.settings().segment_bytes / SEGMENT_DIVISOR;
    let may_end = growing.filled() >= bytes_min && state.can_be_early(batch);
    may_end.then(|| early_files.take_covered(bytes_min))?
}

fn begin(shared: &WalShared, log: &LogInner, state: &mut LogState, file: Arc<EarlyFile>) {
    assert!(
        state.early_file().is_none(),
        "the partition already has an active segment file for large batches"
    );
    let dir = partition_dir(&shared.config, log.id);
    let limits = SegmentLimits::new(&log.settings().into(), &dir);
    state.begin_early_file(file, limits, shared.config.early_cooldown_bytes);
}
