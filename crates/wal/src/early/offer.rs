//! Finds an early file for a partition that wants one.

use tidelog_types::BatchHeader;

use super::EarlyPlace;
use crate::{
    partition::LogState,
    segment::SegmentLimits,
    shard::{LogInner, Shard, partition_dir},
};

/// A file that has to grow may be left once it has this share of `segment.bytes`.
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
    // Growing costs three more trips to the disk in each group.
    if let Some(file) = state.early_file().filter(|file| !file.is_covered())
        && file.filled() >= log.settings().segment_bytes / SEGMENT_DIVISOR
        && early_files.is_next_covered()
    {
        state.end_early_file();
        return None;
    }
    let on_their_way = state.unsynced_bytes + batch.batch_bytes() as u64;
    if on_their_way >= shard.config.early_bytes_min && state.may_begin_early_file(batch) {
        let settings = log.settings();
        let is_worth_a_file = settings.segment_bytes >= shard.config.reused_bytes_min;
        if is_worth_a_file && let Some(file) = early_files.take(on_their_way, &shard.config) {
            let dir = partition_dir(&shard.config, log.id);
            let limits = SegmentLimits::new(&settings.into(), &dir);
            state.begin_early_file(file, limits, shard.config.early_rest_bytes);
        }
        if early_files.is_short() {
            shard.bells.filler.ring();
        }
    }
    state.place_early(batch, &shard.config)
}
