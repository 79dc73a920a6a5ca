//! Which batches go to an early file.
//!
//! Architecture invariant: pure.

use std::sync::Arc;

use tidelog_types::BatchHeader;

use super::{EarlyFile, EarlyPlace};
use crate::{
    config::WalConfig,
    partition::LogState,
    segment::{Filling, SegmentLimits},
};

/// Appends in a row that find little on its way before batches go through the WAL again.
const QUIET_MAX: u32 = 64;

/// The early file that a partition's batches go to.
#[derive(Debug, Clone)]
pub(crate) struct EarlyFill {
    file: Arc<EarlyFile>,
    filling: Filling,
    /// Appends in a row that found little on its way.
    quiet: u32,
    /// Bytes that go through the WAL afterwards, before there is another.
    rest_bytes: u64,
}

impl LogState {
    /// The file that batches go to.
    pub(crate) fn early_file(&self) -> Option<&EarlyFile> {
        Some(&self.early_fill.as_ref()?.file)
    }

    /// Whether the next batch may begin an early file. A log that is not whole, or that a cut is on
    /// its way to, has none.
    pub(crate) fn may_begin_early_file(&self, batch: &BatchHeader) -> bool {
        self.early_fill.is_none() && self.early_rest == 0 && self.can_be_early(batch)
    }

    /// From the next batch on, batches go to this file.
    pub(crate) fn begin_early_file(
        &mut self,
        file: Arc<EarlyFile>,
        limits: SegmentLimits,
        rest_bytes: u64,
    ) {
        let filling = Filling::new(None, self.log_end, limits);
        self.early_files.push(Arc::clone(&file));
        self.early_fill = Some(EarlyFill { file, filling, quiet: 0, rest_bytes });
    }

    /// Where a batch goes that is about to be appended; `None`: to the WAL.
    pub(crate) fn place_early(
        &mut self,
        batch: &BatchHeader,
        config: &WalConfig,
    ) -> Option<EarlyPlace> {
        let bytes = batch.batch_bytes() as u64;
        let on_their_way = self.unsynced_bytes + bytes;
        let can_be_early = self.can_be_early(batch);
        let Some(fill) = &mut self.early_fill else {
            self.early_rest = self.early_rest.saturating_sub(bytes);
            return None;
        };
        let is_busy = on_their_way >= fill.file.bytes_to_go_on(config);
        fill.quiet = if is_busy { 0 } else { fill.quiet + 1 };
        if !can_be_early || fill.quiet >= QUIET_MAX {
            self.rest_from_early_files();
            return None;
        }
        let is_first = fill.file.base().is_none();
        if fill.filling.add(batch).is_some() && !is_first {
            self.end_early_file();
            return None;
        }
        Some(fill.file.place(batch.base_offset, bytes as usize))
    }

    /// No batch goes to an early file until many went through the WAL: each begins a segment.
    pub(crate) fn rest_from_early_files(&mut self) {
        if let Some(rest_bytes) = self.end_early_file() {
            self.early_rest = rest_bytes;
        }
    }

    /// The early files that the durable checkpoint can do without.
    pub(crate) fn take_early_files(&mut self) -> Vec<Arc<EarlyFile>> {
        let through = self.entry.spilled_through;
        self.early_files.extract_if(.., |file| !file.is_needed_above(through)).collect()
    }

    /// Ends the file that batches go to, if there is one. Returns how many bytes should go through
    /// the WAL before the next, if each is not to be a small segment.
    pub(crate) fn end_early_file(&mut self) -> Option<u64> {
        let fill = self.early_fill.take()?;
        fill.file.finish();
        Some(fill.rest_bytes)
    }

    pub(super) fn can_be_early(&self, batch: &BatchHeader) -> bool {
        batch.base_offset == self.log_end
            && !self.has_pending_cut()
            && self.file_cut.is_none()
            && self.damaged.is_empty()
    }
}
