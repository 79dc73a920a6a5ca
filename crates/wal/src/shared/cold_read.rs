//! A read that needs the disk, the estimate of its size, and the callbacks for its result.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use tidelog_journal::env::DIRECT_ALIGN;
use tidelog_types::{
    Entry, FileBytes, Offset,
    transaction_messages::{AbortFile, AbortedTransaction},
};

use crate::{
    common::error::ReadError,
    decisions::{log_state::LogState, read_queue::ReadClass},
    shared::log::LogInner,
};

/// How far [`ColdRead::near_estimate`] lets a read exceed its estimate.
const ESTIMATE_FACTOR: usize = 2;

/// A read that missed the tail cache and must go to the segment files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColdRead {
    pub(crate) from: Offset,
    pub(crate) upper: Offset,
    pub(crate) max_bytes: usize,
    pub(crate) at_least_one: bool,
    /// The files whose aborted transactions [`crate::Log::send_cold`] returns with the batches.
    pub(crate) abort_files: Vec<AbortFile>,
    /// Whether [`crate::Log::send_cold`] may return a file range.
    pub(crate) allows_sendfile: bool,
    /// The log's number of truncations when the read was planned.
    pub(crate) truncation_count: u64,
    pub(crate) class: ReadClass,
    expected_bytes: usize,
}

impl ColdRead {
    /// Plans a read of the part of `offsets` that is in the log's segments.
    pub(crate) fn new(
        log: &LogInner,
        state: &LogState,
        offsets: Range<Offset>,
        max_bytes: usize,
        at_least_one: bool,
    ) -> ColdRead {
        let (from, upper) = (offsets.start, offsets.end.min(state.spilled_end));
        let (max_bytes, expected_bytes) = match log.segment_bytes.load(Ordering::Acquire) {
            0 => (max_bytes, max_bytes), // not measured yet
            _ if !log.has_summaries() => (max_bytes, max_bytes),
            log_bytes => {
                let log_offsets = (state.spilled_end.0 - state.log_start.0).max(1);
                let fraction = (upper.0 - from.0) as f64 / log_offsets as f64;
                let expected_bytes = ((log_bytes as f64 * fraction) as usize).max(DIRECT_ALIGN);
                (max_bytes.min(log_bytes as usize), expected_bytes)
            }
        };
        ColdRead {
            from,
            upper,
            max_bytes,
            at_least_one,
            abort_files: Vec::new(),
            allows_sendfile: true,
            truncation_count: state.truncation_count,
            class: ReadClass::Consumer,
            expected_bytes: expected_bytes.min(max_bytes),
        }
    }

    /// Makes [`crate::Log::send_cold`] read all batches into memory, for a caller that encrypts
    /// them.
    #[must_use]
    pub fn without_sendfile(self) -> ColdRead {
        ColdRead { allows_sendfile: false, ..self }
    }

    /// Charges the read to the share of the disk that followers and coordinators have.
    #[must_use]
    pub fn for_replica(self) -> ColdRead {
        ColdRead { class: ReadClass::Replica, ..self }
    }

    /// Limits the read to a few times its estimate, for a caller that budgets by the estimate. That
    /// is far too low at the dense end of a compacted log.
    #[must_use]
    pub fn near_estimate(self) -> ColdRead {
        ColdRead { max_bytes: self.max_bytes.min(ESTIMATE_FACTOR * self.expected_bytes), ..self }
    }

    /// Returns the most bytes that the read returns, except for an oversized first batch. That is
    /// less than requested if the log is smaller.
    #[must_use]
    pub fn max_bytes(&self) -> usize {
        self.max_bytes
    }

    /// Estimates the bytes that the read returns, from the log's average record size.
    #[must_use]
    pub fn expected_bytes(&self) -> usize {
        self.expected_bytes
    }
}

/// The record that a timestamp search looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchTarget {
    /// The first record with this timestamp or a later one.
    AtOrAfter(i64),
    /// The record with the largest timestamp; the first one if several have it (KIP-734).
    MaxTimestamp,
}

/// A timestamp search in one log, for [`crate::Log::run_searches`].
#[derive(Debug)]
pub struct LogSearch {
    pub(crate) log: Arc<LogInner>,
    pub(crate) target: SearchTarget,
    pub(crate) offsets: Range<Offset>,
}

/// The batches that may hold a search's record, in order. The caller scans their records.
pub type CandidateBatches = Result<Vec<Entry>, ReadError>;

/// The callback for timestamp searches. It receives the results of the first ones, at least one.
pub type SearchDone = Box<dyn ColdReply<Vec<CandidateBatches>>>;

/// The callback for a disk read. It receives whole batches.
pub type ReadDone = Box<dyn ColdReply<Vec<Bytes>>>;

/// The callback for a disk read whose caller can send file ranges with `sendfile`.
pub type SendDone = Box<dyn ColdReply<SendableBatches>>;

/// Whole batches to send to a client, in memory or as a file range.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct SendableBatches {
    /// The batches that were read into memory.
    pub chunks: Vec<Bytes>,
    /// The following batches, as a file range that `sendfile` can send from the page cache. If the
    /// file is deleted and shortened in the meantime, the send comes up short.
    pub file: Option<FileBytes>,
    /// The aborted transactions that overlap the batches, from the files that were passed to
    /// [`crate::Log::read_with_aborts`].
    pub aborts: Vec<AbortedTransaction>,
    /// The offset after the last batch.
    pub next_offset: Offset,
}

/// A callback that receives the result of a disk read or search.
pub trait ColdReply<T>: Send {
    /// Returns whether the caller has stopped waiting, so that the disk read can be skipped.
    fn is_abandoned(&self) -> bool {
        false
    }

    /// Delivers the result. Called once on a reader thread, or never if the request was
    /// abandoned.
    fn done(self: Box<Self>, outcome: Result<T, ReadError>);
}

impl<T, F: FnOnce(Result<T, ReadError>) + Send> ColdReply<T> for F {
    fn done(self: Box<Self>, outcome: Result<T, ReadError>) {
        self(outcome);
    }
}
