//! Rewrites a damaged segment from its intact batches and from batches of another replica.
//!
//! The caller runs the steps, which block on the disk, and supplies the missing batches. The spill
//! thread begins and ends a repair, because it owns the segments (crash rules 43 to 45).

use std::{ops::Range, path::PathBuf, sync::Arc};

use bytes::Bytes;
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, Entry, Offset};

use crate::{
    common::{error::ReadError, fs_ops::SegmentError, paths::partition_dir},
    files::segment::{CompactedWriter, discard_output},
    formats::batches::{empty_batches, has_valid_crc},
    interface::{partition_log::Log, wal_shared::WalShared},
    shared::{
        directory_claim::DirectoryClaim,
        repair_job::{RepairClaim, RepairDone, RepairError, RepairJob, RepairTarget},
    },
};

/// The most bytes that one step copies.
const STEP_BYTES_MAX: u64 = 1 << 20;

/// The result of [`SegmentRepair::copy`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepairStep {
    /// The caller calls `copy` again.
    Copied,
    /// The caller passes the first batches of this range to [`SegmentRepair::add`]. The range may
    /// extend beyond the segment.
    Missing(Range<Offset>),
    /// The caller calls [`SegmentRepair::finish`].
    Complete,
}

/// The rewrite of one segment. The next start deletes the output of one that is just dropped.
#[derive(Debug)]
pub struct SegmentRepair {
    log: Log,

    pub(crate) claim: RepairClaim,
    offsets: Range<Offset>,
    next: Offset,
    /// Created with the first batch, which may begin below a missing first segment.
    writer: Option<CompactedWriter>,
}

impl Log {
    /// Begins to repair the segment that holds `offset`, or should hold it. The repair fails if
    /// [`Log::truncation_count`] differs from `truncation_count` before it ends.
    pub fn begin_repair(
        &self,
        offset: Offset,
        truncation_count: u64,
        done: RepairDone<SegmentRepair>,
    ) {
        let Some(directory) = DirectoryClaim::new(&self.inner, &self.shared.spill) else {
            return done(Err(RepairError::Busy));
        };
        let log = Arc::clone(&self.inner);
        let shared = Arc::downgrade(&self.shared);
        let claim = RepairClaim { log, truncation_count, _directory: directory };
        // A strong reference in a job that is never run would keep the WAL's memory for ever.
        let on_begun = move |target: Result<RepairTarget, RepairError>| {
            let Some(shared) = shared.upgrade() else { return };
            done(target.map(|target| SegmentRepair::new(shared, target)));
        };
        RepairJob::Begin(claim, offset, Box::new(on_begun)).queue(&self.shared.spill);
    }
}

impl SegmentRepair {
    fn new(shared: Arc<WalShared>, target: RepairTarget) -> SegmentRepair {
        let RepairTarget { claim, offsets, start } = target;
        let next = offsets.start.max(start);
        assert!(next < offsets.end, "the segment to repair, {offsets:?}, ends below offset {next}");
        let log = Log::new(Arc::clone(&claim.log), shared);
        SegmentRepair { log, claim, offsets, next, writer: None }
    }

    /// Returns the offset after the segment.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.offsets.end
    }

    /// Copies the next intact batches.
    ///
    /// # Errors
    /// See [`RepairError`]. The caller then calls [`SegmentRepair::abandon`].
    pub fn copy(&mut self) -> Result<RepairStep, RepairError> {
        let next = self.next;
        let end = self.offsets.end;
        let Log { inner, shared } = &self.log;
        let reader = inner.reader().filter(|_| self.claim.is_valid()).ok_or(RepairError::Busy)?;
        if next == end {
            return Ok(RepairStep::Complete);
        }
        // A long file may have stale batches at offsets that are known to be damaged.
        let damage = inner.state().damaged.iter().find(|range| range.end > next).cloned();
        let damage = damage.filter(|range| range.start < end).unwrap_or(end..end);
        if damage.start <= next {
            return Ok(RepairStep::Missing(next..damage.end));
        }
        let bytes_max = shared.disk_load.background_bytes_max().min(STEP_BYTES_MAX) as usize;
        let read = reader.read(next, damage.start, bytes_max, true);
        match read.inspect_err(|it| {
            shared.damage.report_read_error(inner, self.claim.truncation_count, it)
        }) {
            Ok(chunks) if chunks.is_empty() => Ok(RepairStep::Missing(next..damage.end)),
            Ok(chunks) => {
                self.write(chunks.into_iter().flat_map(split)).map(|()| RepairStep::Copied)
            }
            Err(ReadError::Damaged { range }) => Ok(RepairStep::Missing(next..range.end)),
            Err(error) => Err(error.into()),
        }
    }

    /// Adds checked batches of another replica, except those that follow the segment.
    ///
    /// # Errors
    /// As [`SegmentRepair::copy`].
    pub fn add(&mut self, batches: Vec<Entry>) -> Result<(), RepairError> {
        for batch in &batches {
            let header = batch.batch_header();
            let bytes = [&batch.header[..], &batch.records].concat();
            assert!(has_valid_crc(&bytes, &header), "a repair would store the damaged {header:?}");
        }
        let end = self.offsets.end;
        self.write(batches.into_iter().take_while(|batch| batch.batch_header().base_offset < end))
    }

    /// Syncs the new segment, and passes it to the spill thread.
    pub fn finish(mut self, done: RepairDone<()>) {
        assert_eq!(self.next, self.offsets.end, "a repaired segment is incomplete");
        match self.writer.take().expect("a complete segment must have a batch").finish() {
            Ok(segment) => RepairJob::Swap(self.claim, segment, done).queue(&self.log.shared.spill),
            Err(error @ SegmentError::Fatal(_)) => done(Err(error.into())),
            Err(error) => done(self.abandon().and(Err(error.into()))),
        }
    }

    /// Deletes the new segment.
    ///
    /// # Errors
    /// If a file can't be deleted.
    pub fn abandon(self) -> Result<(), RepairError> {
        Ok(discard_output(&*self.log.shared.fs, &self.dir(), self.offsets.clone())?)
    }

    fn write(&mut self, batches: impl Iterator<Item = Entry>) -> Result<(), RepairError> {
        let holes_below = self.log.holes_below();
        let bytes_max = self.log.shared.disk_load.background_bytes_max();
        for batch in batches {
            let header = batch.batch_header();
            let writer = match self.writer.take() {
                Some(writer) => writer,
                None => self.create_writer(&header)?,
            };
            let writer = self.writer.insert(writer);
            // Only compaction leaves a gap. The limits are those of Kafka's segments.
            if !(self.next..=self.next.max(holes_below)).contains(&header.base_offset)
                || header.next_offset() > self.offsets.end
                || header.last_offset().0 - self.offsets.start.0 > i32::MAX.into()
                || writer.bytes() + batch.len() as u64 > i32::MAX as u64
            {
                return Err(RepairError::BatchesDoNotFit(self.next));
            }
            writer.add(batch)?;
            writer.pace(bytes_max)?;
            self.next = header.next_offset();
        }
        Ok(())
    }

    /// Creates the file. Empty batches stand for the deleted records before the `first` batch.
    fn create_writer(&mut self, first: &BatchHeader) -> Result<CompactedWriter, RepairError> {
        if self.next <= self.log.log_start_offset() {
            self.next = self.next.min(first.base_offset); // a log may start inside a batch
            self.offsets.start = self.offsets.start.min(self.next);
        }
        let Range { start, end } = self.offsets.clone();
        let interval = self.log.inner.settings().index_interval();
        let mut writer =
            CompactedWriter::create(&self.log.shared.files, &self.dir(), start, end, interval)?;
        for batch in empty_batches(start..self.next, first.leader_epoch) {
            writer.add(batch)?;
        }
        Ok(writer)
    }

    fn dir(&self) -> PathBuf {
        partition_dir(&self.log.shared.config, self.log.id())
    }
}

/// Splits verified bytes into their batches.
fn split(mut chunk: Bytes) -> impl Iterator<Item = Entry> {
    std::iter::from_fn(move || {
        let header = *chunk.first_chunk()?;
        let batch = chunk.split_to(BatchHeader::decode(&header).batch_bytes() as usize);
        Some(Entry { header, records: batch.slice(BATCH_HEADER_LEN..) })
    })
}
