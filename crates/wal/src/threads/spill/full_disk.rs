//! What the spill thread does about a full disk: it leaves compaction room, and goes on with the
//! work that frees space.

use std::sync::Arc;

use tidelog_journal::error::{DiskError, Fatal};

use super::{Spill, SpillPass};
use crate::{
    common::fs_ops::SegmentError,
    decisions::compaction::room::reserved_bytes,
    shared::{lifecycle::Lifecycle, log::LogInner},
};

impl Spill {
    /// Fails if the pass would take the room in which compaction rewrites a segment. A stop may use
    /// that room.
    pub(super) fn check_room(&self, pass: &SpillPass) -> Result<(), DiskError> {
        self.reserve_compaction_room();
        let bytes: u64 = pass.logs.values().map(|log| log.state().tail.unspilled_bytes()).sum();
        if bytes == 0 || pass.pass_start.is_closing {
            return Ok(());
        }
        self.shared.disk_space.check_room_beside_compaction(bytes)
    }

    fn reserve_compaction_room(&self) {
        let mut rewrite_bytes = 0;
        for log in self.shared.logs.all() {
            let settings = log.settings();
            if settings.compaction.is_some() && log.is_open() {
                rewrite_bytes = rewrite_bytes.max(log.size_bytes().min(settings.segment_bytes));
            }
        }
        let disk_bytes = self.shared.fs.total_bytes(&self.shared.config.dir).unwrap_or(u64::MAX);
        self.shared.disk_space.set_compaction_room(reserved_bytes(rewrite_bytes, disk_bytes));
    }

    /// Seals the segments that the cleaner waits for, although their logs can't be spilled.
    pub(super) fn seal_all_wanted(&mut self) -> Result<(), Fatal> {
        for log in self.shared.logs.all() {
            // After any other error, the next attempt to spill seals the segment.
            if let Err(DiskError::Fatal(fatal)) = self.seal_if_wanted(&log) {
                return Err(fatal);
            }
        }
        Ok(())
    }

    /// Returns whether a checkpoint alone, without a spill, would allow files to be deleted.
    pub(super) fn can_reclaim_space(&self) -> bool {
        let frees_files = |log: &Arc<LogInner>| match log.life.stage() {
            Lifecycle::Removed => true,
            Lifecycle::Deleting | Lifecycle::Deleted => false,
            Lifecycle::Open | Lifecycle::Stray => {
                let state = log.state();
                (state.segment_truncation.is_some() && !state.has_pending_truncation())
                    || state.is_compaction_waiting()
            }
        };
        !self.shared.shutdown.is_writer_done()
            && (self.has_undropped
                || self.shared.logs.has_log_start_waits()
                || self.shared.logs.all().iter().any(frees_files))
    }

    /// Truncates the batches that a pass wrote before the disk filled up. They will be written
    /// again anyway, and they occupy space needed for the checkpoint that lets other files be
    /// deleted.
    pub(super) fn undo_partial_spill(&mut self) -> Result<(), Fatal> {
        for log in self.shared.logs.all() {
            let Some(segments) = self.segments.get_mut(&log.id) else { continue };
            let (spilled_end, is_truncating) = {
                let state = log.state();
                (state.spilled_end, state.segment_truncation.is_some())
            };
            // Skip logs with a pending segment truncation: their extra batches can go only once the
            // checkpoint no longer relies on them.
            let has_more = (segments.start_offset()..segments.end_offset()).contains(&spilled_end);
            if is_truncating || !has_more {
                continue;
            }
            match segments.truncate(spilled_end) {
                Err(SegmentError::Fatal(fatal)) => return Err(fatal),
                Err(error) => tracing::warn!(
                    partition = self.shared.config.names.partition(log.id),
                    %error,
                    "cannot free disk space now: truncating the partition's segments failed"
                ),
                Ok(()) => {}
            }
        }
        Ok(())
    }
}
