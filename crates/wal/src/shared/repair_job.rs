//! The jobs that the repair of a segment sends to the spill thread, and their results.

use std::{ops::Range, sync::Arc};

use tidelog_journal::error::DiskError;
use tidelog_types::Offset;

use crate::{
    common::{error::ReadError, fs_ops::SegmentError},
    files::segment::CompactedSegment,
    shared::{
        directory_claim::DirectoryClaim, log::LogInner, mailbox::Sender, requests::SpillRequests,
    },
};

/// Receives a result on the spill thread. It is never called if the WAL closes first.
pub type RepairDone<T> = Box<dyn FnOnce(Result<T, RepairError>) + Send>;

/// The reason why a segment was not repaired.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// A retry may succeed.
    #[error("the log is being flushed, compacted or truncated")]
    Busy,
    /// The batches don't join the intact ones, or several segments are missing.
    #[error("the batches at offset {0} don't fit into the segment")]
    BatchesDoNotFit(Offset),
    /// The segment can't be read, for another reason than damage.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The new segment can't be written.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// A request to the spill thread.
pub(crate) enum RepairJob {
    Begin(RepairClaim, Offset, RepairDone<RepairTarget>),
    Swap(RepairClaim, CompactedSegment, RepairDone<()>),
}

/// A repair's hold on its log.
#[derive(Debug)]
pub(crate) struct RepairClaim {
    pub(crate) log: Arc<LogInner>,
    /// The log's truncation count before the caller checked any batch.
    pub(crate) truncation_count: u64,
    pub(crate) _directory: DirectoryClaim,
}

/// The segment that the spill thread has prepared for a repair.
#[derive(Debug)]
pub(crate) struct RepairTarget {
    pub(crate) claim: RepairClaim,
    pub(crate) offsets: Range<Offset>,
    /// The records below this offset are deleted.
    pub(crate) start: Offset,
}

impl RepairClaim {
    /// Returns whether the segments still hold the records that the repair began with.
    pub(crate) fn is_valid(&self) -> bool {
        let state = self.log.state();
        state.truncation_count == self.truncation_count
            && state.segment_truncation.is_none()
            && !self.log.is_removed()
    }
}

impl RepairJob {
    pub(crate) fn queue(self, spill: &Sender<SpillRequests>) {
        spill.send(SpillRequests { repairs: vec![self], ..Default::default() });
    }
}

impl std::fmt::Debug for RepairJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RepairJob")
    }
}

impl From<SegmentError> for RepairError {
    fn from(error: SegmentError) -> RepairError {
        RepairError::Disk(error.into())
    }
}
