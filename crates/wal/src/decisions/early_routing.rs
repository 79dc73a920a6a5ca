//! Decides whether a partition's next batch goes to an early file or to the WAL.
//!
//! Architecture invariant: pure.

use std::sync::Arc;

use tidelog_types::BatchHeader;

use crate::{
    common::config::WalConfig,
    decisions::log_state::LogState,
    files::{
        early_segments::{EarlyFile, EarlyLocation},
        segment::{RollTracker, SegmentLimits},
    },
};

/// The number of consecutive appends with few bytes in flight after which batches go through the
/// WAL again.
const QUIET_MAX: u32 = 64;
/// Even a saturating load has short dips. So each busy append lets the load outlast so many quiet
/// ones, up to a limit.
const CREDIT_PER_BUSY_APPEND: u32 = 4;
const CREDIT_MAX: u32 = 1024;
/// A burst of up to this multiple of a low threshold starts no early file in a quiet partition.
const BURST_FACTOR: u64 = 4;

/// The early file that a partition is currently filling.
#[derive(Debug, Clone)]
pub(crate) struct ActiveEarlyFile {
    file: Arc<EarlyFile>,
    roll_tracker: RollTracker,
    /// The bytes that must go to this file and then through the WAL, before the partition may start
    /// another file after a drop in the load.
    cooldown_bytes: u64,
    /// A file that ends below this size is short.
    long_bytes_min: u64,
}

/// What a partition remembers of its bursts. Each short early file costs two segments.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BurstHistory {
    /// The length of the last cooldown. It restarts whenever the load drops, so only a longer
    /// burst gets the next file.
    cooldown_bytes: u64,
    /// The number of consecutive appends that found few bytes in flight.
    quiet: u32,
    /// The number of short files since the last long one. Each doubles the cooldown.
    short_files: u32,
    /// The number of quiet appends that still count as a dip in a high load.
    credit: u32,
}

impl BurstHistory {
    /// Counts an append, and returns whether the load has dropped.
    fn on_append(&mut self, is_busy: bool) -> bool {
        (self.quiet, self.credit) = match is_busy {
            true => (0, (self.credit + CREDIT_PER_BUSY_APPEND).min(CREDIT_MAX)),
            false => (self.quiet.saturating_add(1), self.credit.saturating_sub(1)),
        };
        self.quiet >= QUIET_MAX && self.credit == 0
    }
}

impl LogState {
    /// Returns the early file that the partition is currently filling.
    pub(crate) fn early_file(&self) -> Option<&EarlyFile> {
        Some(&self.active_early_file.as_ref()?.file)
    }

    /// Returns whether `batch` may start a new early file. A log that is damaged or has a
    /// truncation pending gets none.
    pub(crate) fn may_begin_early_file(&self, batch: &BatchHeader) -> bool {
        self.active_early_file.is_none() && self.early_cooldown == 0 && self.can_be_early(batch)
    }

    /// Directs the following batches to `file`.
    pub(crate) fn begin_early_file(
        &mut self,
        file: Arc<EarlyFile>,
        limits: SegmentLimits,
        cooldown_bytes: u64,
    ) {
        let roll_tracker = RollTracker::new(None, self.log_end, limits);
        self.early_files.push(Arc::clone(&file));
        let doubled = cooldown_bytes.saturating_mul(2u64.saturating_pow(self.bursts.short_files));
        (self.bursts.quiet, self.bursts.cooldown_bytes) = (0, 0);
        self.active_early_file = Some(Box::new(ActiveEarlyFile {
            file,
            roll_tracker,
            cooldown_bytes: doubled.min(limits.segment_bytes).max(cooldown_bytes),
            long_bytes_min: limits.segment_bytes / 4,
        }));
    }

    /// Assigns the batch being appended a location in the current early file. Returns `None` if the
    /// batch goes to the WAL.
    pub(crate) fn allocate_early(
        &mut self,
        batch: &BatchHeader,
        config: &WalConfig,
        own_sync_bytes_min: u64,
    ) -> Option<EarlyLocation> {
        let bytes = batch.batch_bytes() as u64;
        let in_flight_bytes = self.unsynced_bytes + bytes;
        let can_be_early = self.can_be_early(batch);
        let Some(active) = &mut self.active_early_file else {
            // Short bursts reach a low threshold, and would each leave a small segment. So quiet
            // batches extend the cooldown.
            let is_low = own_sync_bytes_min <= config.early_bytes_min;
            let cooldown = self.early_cooldown;
            let shortened = cooldown.saturating_sub(bytes);
            self.early_cooldown = match is_low && in_flight_bytes < own_sync_bytes_min {
                true => (cooldown + bytes).min(BURST_FACTOR * own_sync_bytes_min).max(shortened),
                false => shortened,
            };
            let is_busy = in_flight_bytes >= config.early_bytes_min.min(own_sync_bytes_min / 2);
            if self.bursts.on_append(is_busy) {
                self.early_cooldown = self.early_cooldown.max(self.bursts.cooldown_bytes);
            }
            return None;
        };
        let is_busy = in_flight_bytes >= active.file.bytes_to_continue(config, own_sync_bytes_min);
        // Where early files are slower than the WAL, each further batch prolongs that.
        let are_syncs_costly = own_sync_bytes_min > config.own_sync_bytes_default();
        let has_dropped = self.bursts.on_append(is_busy);
        if !can_be_early || has_dropped || (are_syncs_costly && self.bursts.quiet >= 2) {
            self.begin_early_cooldown();
            return None;
        }
        let is_first = active.file.base().is_none();
        if active.roll_tracker.add(batch).is_some() && !is_first {
            self.end_early_file();
            return None;
        }
        Some(active.file.allocate(batch.base_offset, bytes as usize))
    }

    /// Ends the current early file and starts a cooldown in which batches go through the WAL,
    /// because each early file starts a new segment.
    pub(crate) fn begin_early_cooldown(&mut self) {
        if let Some(cooldown_bytes) = self.end_early_file() {
            self.early_cooldown = cooldown_bytes;
            self.bursts.cooldown_bytes = cooldown_bytes;
        }
    }

    /// Removes and returns the early files that the durable checkpoint no longer needs.
    pub(crate) fn take_unneeded_early_files(&mut self) -> Vec<Arc<EarlyFile>> {
        let through = self.entry.spilled_through;
        self.early_files.extract_if(.., |file| !file.is_needed_above(through)).collect()
    }

    /// Ends the current early file, if any. Returns the cooldown in bytes that should precede the
    /// next one, to avoid a series of small segments.
    pub(crate) fn end_early_file(&mut self) -> Option<u64> {
        let active = self.active_early_file.take()?;
        active.file.finish();
        let is_short = active.file.filled() < active.long_bytes_min;
        self.bursts.short_files =
            if is_short { self.bursts.short_files.saturating_add(1) } else { 0 };
        Some(active.cooldown_bytes.saturating_sub(active.file.filled()))
    }

    pub(crate) fn can_be_early(&self, batch: &BatchHeader) -> bool {
        batch.base_offset == self.log_end
            && !self.has_pending_truncation()
            && self.segment_truncation.is_none()
            && self.damaged.is_empty()
    }
}
