//! Finds an early file for a partition that wants one.

use std::sync::Arc;

use tidelog_types::BatchHeader;

use super::{EarlyFile, EarlyFiles, EarlyPlace};
use crate::{
    partition::LogState,
    segment::SegmentLimits,
    shard::{LogInner, Shard, partition_dir},
};

/// A growing file can end at `segment.bytes` divided by this.
const SEGMENT_DIVISOR: u64 = 4;

/// Where a batch goes that is about to be appended; `None`: to the WAL.
pub(crate) fn place(
    shard: &Shard,
    log: &LogInner,
    state: &mut LogState,
    batch: &BatchHeader,
) -> Option<EarlyPlace> {
    let early_files = shard.early_files.as_ref()?;
    if !early_files.has_room() {
        state.rest_from_early_files();
        return None;
    }
    if let Some(file) = take_better(early_files, log, state, batch) {
        state.end_early_file();
        begin(shard, log, state, file);
    }
    if state.early_file().is_some() {
        let place = state.place_early(batch, &shard.config);
        // Where the file was full, the batch may begin the next.
        if place.is_some() || !state.may_begin_early_file(batch) {
            return place;
        }
    }
    let on_their_way = state.unsynced_bytes + batch.batch_bytes() as u64;
    if on_their_way >= shard.config.early_bytes_min && state.may_begin_early_file(batch) {
        let is_worth_a_file = log.settings().segment_bytes >= shard.config.reused_bytes_min;
        if is_worth_a_file && let Some(file) = early_files.take(on_their_way, &shard.config) {
            begin(shard, log, state, file);
        }
        if early_files.is_short() {
            shard.bells.filler.ring();
        }
    }
    state.place_early(batch, &shard.config)
}

/// A file that grows needs a sync of its own in each group. Once it is long enough for a segment,
/// this takes a file that needs none for at least as long.
fn take_better(
    early_files: &EarlyFiles,
    log: &LogInner,
    state: &LogState,
    batch: &BatchHeader,
) -> Option<Arc<EarlyFile>> {
    let growing = state.early_file().filter(|file| !file.is_covered())?;
    let bytes_min = log.settings().segment_bytes / SEGMENT_DIVISOR;
    let may_end = growing.filled() >= bytes_min && state.can_be_early(batch);
    may_end.then(|| early_files.take_covered(bytes_min))?
}

fn begin(shard: &Shard, log: &LogInner, state: &mut LogState, file: Arc<EarlyFile>) {
    assert!(state.early_file().is_none(), "a partition fills one file at a time");
    let dir = partition_dir(&shard.config, log.id);
    let limits = SegmentLimits::new(&log.settings().into(), &dir);
    state.begin_early_file(file, limits, shard.config.early_rest_bytes);
}
