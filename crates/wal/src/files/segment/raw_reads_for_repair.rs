//! Raw access to the damaged parts of a segment, which normal reads reject, for offline repair.

use std::{io::IoSlice, path::Path};

use bytes::Bytes;
use tidelog_journal::{
    env::{Caching, OpenMode, write_all_at},
    error::{DiskError, Fatal},
};
use tidelog_types::Offset;

use super::{
    batch_scan::Holes, unreadable_blocks::is_missing_or_unreadable, verified_reader::SegmentReader,
};
use crate::{common::error::ReadError, formats::index::IndexInterval};

/// The number of bytes copied at a time.
const COPY_BYTES: usize = 1 << 20;

/// An index interval whose batch headers do not match the checksum in the index.
#[derive(Debug)]
pub(crate) struct DamagedInterval {
    pub(crate) interval: IndexInterval,
    /// The interval's raw bytes. Shorter than the interval if the file ends early.
    pub(crate) bytes: Bytes,
    /// Whether the interval may have offset gaps between its batches.
    pub(crate) holes: Holes,
}

impl SegmentReader {
    /// Returns the index interval that contains `offset`, if its batch headers are damaged.
    pub(crate) fn damaged_interval(
        &self,
        offset: Offset,
    ) -> Result<Option<DamagedInterval>, ReadError> {
        let view = self.open_view()?;
        let Some((segment, end)) = self.locate(&view, offset)? else { return Ok(None) };
        let interval = self.intervals(segment, end, offset, 0)?[0];
        let bytes = self.region(segment, end, &[interval])?.bytes;
        let is_damaged = self.verified_batches(&bytes, &interval).is_err();
        let holes = segment.holes();
        Ok(is_damaged.then_some(DamagedInterval { interval, bytes, holes }))
    }

    /// Copies the log file of the segment at `base` to `to`, and syncs the copy. Unreadable blocks
    /// are copied as zeros. Returns false if the file does not exist.
    pub(crate) fn copy_log(&self, base: Offset, to: &Path) -> Result<bool, DiskError> {
        let view = self.view();
        let Some(segment) = view.segments.iter().find(|segment| segment.base == base) else {
            return Ok(false);
        };
        let failed = |error| DiskError::of("cannot copy", &segment.log, error);
        let log = match self.files().read(segment.log_id, &segment.log) {
            Err(error) if is_missing_or_unreadable(&error) => return Ok(false),
            opened => opened.map_err(failed)?,
        };
        let write_failed = |error| DiskError::of("cannot write", to, error);
        let opened = self.files().fs().open(to, OpenMode::CreateOrOpen, Caching::Buffered);
        let copy = opened.map_err(write_failed)?;
        let (mut buffer, mut copied) = (vec![0; COPY_BYTES], 0);
        loop {
            let read = segment.unreadable.read(&*log, &mut buffer, copied).map_err(failed)?;
            if read == 0 {
                break;
            }
            let mut part = [IoSlice::new(&buffer[..read])];
            write_all_at(&*copy, &mut part, copied).map_err(write_failed)?;
            copied += read as u64;
        }
        copy.set_len(copied).map_err(write_failed)?;
        copy.sync().map_err(|error| Fatal::new("cannot sync", to, error))?;
        Ok(true)
    }
}
