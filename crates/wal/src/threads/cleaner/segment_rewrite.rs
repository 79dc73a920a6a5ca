//! The output of a compaction pass for one group of segments.
//!
//! Nothing is written until a batch changes, so a pass only reads the segments that it leaves as
//! they are. The batches before the first change are then read again and copied.

use std::{mem, ops::Range};

use tidelog_journal::error::DiskError;
use tidelog_types::{Entry, Offset};

use crate::{
    decisions::compaction::segment_selection::SegmentGroup, files::segment::CompactedWriter,
};

/// The progress in rewriting one group of segments.
pub(super) struct SegmentRewrite {
    pub(super) group: SegmentGroup,
    pub(super) writer: CompactedWriter,
    /// The first offset that is not filtered yet.
    next: Offset,
    /// Whether the output differs from the original segments, so that a swap is needed.
    pub(super) has_changed: bool,
    /// The batches before the first change that are not in the output yet.
    unchanged: Range<Offset>,
    /// The filtered batches that follow `unchanged`, and wait for it to be copied.
    retained: Vec<Entry>,
    /// Whether the remover has deleted the waiting files for this output.
    pub(super) has_released_space: bool,
}

/// What a rewrite needs next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RewriteStep {
    /// Read and filter batches from the start of this range.
    Filter(Range<Offset>),
    /// Read batches from the start of this range, and write them as they are.
    Copy(Range<Offset>),
    /// Write the batches that have waited for the copy.
    WriteRetained,
    Finish,
}

impl SegmentRewrite {
    /// Begins at `from`. A merge of several segments is a change, whatever they hold.
    pub(super) fn new(
        group: SegmentGroup,
        writer: CompactedWriter,
        from: Offset,
        is_merge: bool,
    ) -> SegmentRewrite {
        SegmentRewrite {
            group,
            writer,
            next: from,
            has_changed: is_merge,
            unchanged: from..from,
            retained: Vec::new(),
            has_released_space: false,
        }
    }

    pub(super) fn next_step(&self) -> RewriteStep {
        if self.has_changed && !self.unchanged.is_empty() {
            RewriteStep::Copy(self.unchanged.clone())
        } else if !self.retained.is_empty() {
            RewriteStep::WriteRetained
        } else if self.next < self.group.end {
            RewriteStep::Filter(self.next..self.group.end)
        } else {
            RewriteStep::Finish
        }
    }

    /// Records what compaction retains of the next batch.
    pub(super) fn on_filtered(&mut self, batch: &Entry, retained: Option<Entry>) {
        self.next = batch.batch_header().next_offset();
        self.has_changed |= retained.as_ref() != Some(batch);
        let Some(retained) = retained else { return };
        assert!(
            retained.batch_header().next_offset() == self.next,
            "compaction changed a batch's end offset from {} to {}",
            self.next,
            retained.batch_header().next_offset()
        );
        if self.has_changed {
            self.retained.push(retained);
        } else {
            self.unchanged.end = self.next;
        }
    }

    /// Records that these batches are about to be copied.
    pub(super) fn on_copied(&mut self, batches: &[Entry]) {
        let last = batches.last().expect("a read returns at least one batch");
        self.unchanged.start = last.batch_header().next_offset();
    }

    /// Returns the filtered batches that must be written next.
    pub(super) fn take_retained(&mut self) -> Vec<Entry> {
        assert!(self.unchanged.is_empty(), "compaction skipped the batches {:?}", self.unchanged);
        mem::take(&mut self.retained)
    }

    /// Appends batches to the output, with at most `in_flight_max` unsynced bytes.
    pub(super) fn write(
        &mut self,
        batches: Vec<Entry>,
        in_flight_max: u64,
    ) -> Result<(), DiskError> {
        for batch in batches {
            self.writer.add(batch)?;
            self.writer.pace(in_flight_max)?;
        }
        Ok(())
    }
}
