//! Writes the batches of a group commit that go to early files.

use std::{ptr, sync::Arc};

use tidelog_journal::{
    buffer_pool::{DiskBuffers, HUGE_PAGE_BYTES},
    direct_io_memory::Staged,
    env::{FileSystem, concurrently},
    error::{DiskError, Fatal, all_succeeded},
};
use tidelog_types::Entry;

use crate::{
    files::{
        early_segments::{EarlyFile, EarlyLocation, PartialBlock},
        file_cache::FileCache,
    },
    shared::write_queue::QueuedFrame,
};

/// The size of the direct I/O buffer of each of several concurrent writes.
const CONCURRENT_BUFFER_BYTES: usize = 512 << 10;

/// The early-file writes of one group commit.
#[derive(Debug)]
pub(crate) struct EarlyWrites {
    fs: Arc<dyn FileSystem>,
    buffers: Arc<DiskBuffers>,
    written: Vec<(Arc<EarlyFile>, PartialBlock, u64)>,
    unsynced: Vec<Arc<EarlyFile>>,
    /// The number of files that the group writes or syncs at once.
    in_flight_max: usize,
}

/// Batches that are contiguous in one early file.
struct ContiguousWrite<'a> {
    location: &'a EarlyLocation,
    parts: Vec<WritePart<'a>>,
    bytes: u64,
}

enum WritePart<'a> {
    /// Staged batches that are also contiguous in memory.
    Staged(Staged),
    Unstaged(&'a [u8]),
}

impl EarlyWrites {
    pub(crate) fn new(files: &FileCache) -> EarlyWrites {
        let (fs, buffers) = (Arc::clone(files.fs()), Arc::clone(files.buffers()));
        EarlyWrites { fs, buffers, written: Vec::new(), unsynced: Vec::new(), in_flight_max: 1 }
    }

    /// Writes the batches of a group that go to early files, to `in_flight_max` files at once.
    ///
    /// # Errors
    /// [`DiskError::DiskFull`]: write the same group again once space is available.
    pub(crate) fn write<'a>(
        &mut self,
        frames: impl Iterator<Item = &'a QueuedFrame>,
        in_flight_max: usize,
    ) -> Result<(), DiskError> {
        assert!(self.unsynced.is_empty(), "the previous group's early files were not synced");
        self.written.clear();
        let mut runs: Vec<ContiguousWrite<'_>> = Vec::new();
        for frame in frames {
            let (Some(location), Some(entry)) = (&frame.early, &frame.entry) else { continue };
            let existing =
                runs.iter().position(|run| Arc::ptr_eq(&run.location.file, &location.file));
            let index = existing.unwrap_or_else(|| {
                runs.push(ContiguousWrite { location, parts: Vec::new(), bytes: 0 });
                runs.len() - 1
            });
            runs[index].add(entry, frame.staged.as_ref());
        }
        self.in_flight_max = in_flight_max.min(runs.len());
        let buffer_bytes =
            if self.in_flight_max > 1 { CONCURRENT_BUFFER_BYTES } else { HUGE_PAGE_BYTES };
        let write = |ContiguousWrite { location, parts, bytes }| {
            let parts: Vec<&[u8]> = parts.iter().map(WritePart::bytes).collect();
            let mut buffer = self.buffers.take(buffer_bytes);
            let end = location.file.write(&mut buffer, location.position, &parts)?;
            Ok((Arc::clone(&location.file), end, bytes))
        };
        self.written = all_succeeded(concurrently(&*self.fs, self.in_flight_max, runs, write))?;
        Ok(())
    }

    /// Marks the group as written, so that it will not be repeated. Returns the bytes written to
    /// early files.
    pub(crate) fn commit_writes(&mut self) -> u64 {
        let mut total = 0;
        for (file, end, bytes) in self.written.drain(..) {
            file.commit_write(end);
            self.unsynced.push(file);
            total += bytes;
        }
        total
    }

    /// Syncs the early files written to. The caller must sync the WAL afterwards.
    pub(crate) fn sync(&mut self) -> Result<(), Fatal> {
        let files = self.unsynced.drain(..).filter(|file| file.needs_sync());
        concurrently(&*self.fs, self.in_flight_max, files, |file| file.sync()).into_iter().collect()
    }
}

impl<'a> ContiguousWrite<'a> {
    fn add(&mut self, entry: &'a Entry, staged: Option<&Staged>) {
        self.bytes += entry.len() as u64;
        let Some(staged) = staged else {
            self.parts
                .extend([WritePart::Unstaged(&entry.header), WritePart::Unstaged(&entry.records)]);
            return;
        };
        let (header, records) = staged.as_ref().split_at(entry.header.len());
        let is_the_batch = header == entry.header && ptr::eq(records, &*entry.records);
        assert!(
            is_the_batch,
            "a batch's direct I/O buffer differs from the batch that consumers read"
        );
        if let Some(WritePart::Staged(last)) = self.parts.last_mut()
            && last.join(staged)
        {
            return;
        }
        self.parts.push(WritePart::Staged(staged.clone()));
    }
}

impl WritePart<'_> {
    fn bytes(&self) -> &[u8] {
        match self {
            WritePart::Staged(staged) => staged.as_ref(),
            WritePart::Unstaged(bytes) => bytes,
        }
    }
}
