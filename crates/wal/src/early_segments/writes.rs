//! Writes the batches of a group commit that go to early files.

use std::{ptr, sync::Arc};

use tidelog_journal::{
    buffer_pool::{DiskBuffer, HUGE_PAGE_BYTES},
    direct_io_memory::Staged,
    error::{DiskError, Fatal},
};
use tidelog_types::Entry;

use super::{EarlyFile, EarlyLocation, PartialBlock};
use crate::shared_state::QueuedFrame;

/// The early-file writes of one group commit.
#[derive(Debug, Default)]
pub(crate) struct EarlyWrites {
    written: Vec<(Arc<EarlyFile>, PartialBlock, u64)>,
    unsynced: Vec<Arc<EarlyFile>>,
    /// The direct I/O buffer, allocated on the first write.
    buffer: Option<DiskBuffer>,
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
    /// Writes the batches of a group that go to early files.
    ///
    /// # Errors
    /// [`DiskError::DiskFull`]: write the same group again once space is available.
    pub(crate) fn write<'a>(
        &mut self,
        frames: impl Iterator<Item = &'a QueuedFrame>,
    ) -> Result<(), DiskError> {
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
        for ContiguousWrite { location, parts, bytes } in runs {
            let parts: Vec<&[u8]> = parts.iter().map(WritePart::bytes).collect();
            let buffer = self.buffer.get_or_insert_with(|| DiskBuffer::unpooled(HUGE_PAGE_BYTES));
            let end = location.file.write(buffer, location.position, &parts)?;
            self.written.push((Arc::clone(&location.file), end, bytes));
        }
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
        self.unsynced.drain(..).try_for_each(|file| file.sync())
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
