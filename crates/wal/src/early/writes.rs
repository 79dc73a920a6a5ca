//! The writer's part of a group that goes to early files.

use std::{ptr, sync::Arc};

use tidelog_journal::{
    disk_buffers::{DiskBuffer, HUGE_PAGE_BYTES},
    error::{DiskError, Fatal},
    staging::Staged,
};
use tidelog_types::Entry;

use super::{EarlyFile, EarlyPlace, Unfinished};
use crate::shard::Queued;

/// What one group wrote to early files.
#[derive(Debug, Default)]
pub(crate) struct EarlyWrites {
    written: Vec<(Arc<EarlyFile>, Unfinished, u64)>,
    unsynced: Vec<Arc<EarlyFile>>,
    /// Made for the first of them.
    buffer: Option<DiskBuffer>,
}

/// Batches that lie behind each other in one file.
struct Run<'a> {
    place: &'a EarlyPlace,
    parts: Vec<RunPart<'a>>,
    bytes: u64,
}

enum RunPart<'a> {
    /// Batches that lie behind each other in memory too.
    Staged(Staged),
    Loose(&'a [u8]),
}

impl EarlyWrites {
    /// Writes the batches of a group that go to early files.
    ///
    /// # Errors
    /// [`DiskError::DiskFull`]: write the same group again when there is room.
    pub(crate) fn write<'a>(
        &mut self,
        frames: impl Iterator<Item = &'a Queued>,
    ) -> Result<(), DiskError> {
        self.written.clear();
        let mut runs: Vec<Run<'_>> = Vec::new();
        for frame in frames {
            let (Some(place), Some(entry)) = (&frame.early, &frame.entry) else { continue };
            let found = runs.iter().position(|run| Arc::ptr_eq(&run.place.file, &place.file));
            let at = found.unwrap_or_else(|| {
                runs.push(Run { place, parts: Vec::new(), bytes: 0 });
                runs.len() - 1
            });
            runs[at].add(entry, frame.staged.as_ref());
        }
        for Run { place, parts, bytes } in runs {
            let parts: Vec<&[u8]> = parts.iter().map(RunPart::bytes).collect();
            let buffer = self.buffer.get_or_insert_with(|| DiskBuffer::alone(HUGE_PAGE_BYTES));
            let end = place.file.write(buffer, place.position, &parts)?;
            self.written.push((Arc::clone(&place.file), end, bytes));
        }
        Ok(())
    }

    /// The group need not be written again. Returns the bytes that went to early files.
    pub(crate) fn go_on(&mut self) -> u64 {
        let mut all = 0;
        for (file, end, bytes) in self.written.drain(..) {
            file.go_on(end);
            self.unsynced.push(file);
            all += bytes;
        }
        all
    }

    /// Makes durable what was written. A sync of the WAL has to follow.
    pub(crate) fn sync(&mut self) -> Result<(), Fatal> {
        self.unsynced.drain(..).try_for_each(|file| file.sync())
    }
}

impl<'a> Run<'a> {
    fn add(&mut self, entry: &'a Entry, staged: Option<&Staged>) {
        self.bytes += entry.len() as u64;
        let Some(staged) = staged else {
            self.parts.extend([RunPart::Loose(&entry.header), RunPart::Loose(&entry.records)]);
            return;
        };
        let (header, records) = staged.as_ref().split_at(entry.header.len());
        let is_the_batch = header == entry.header && ptr::eq(records, &*entry.records);
        assert!(is_the_batch, "the disk gets what readers get");
        if let Some(RunPart::Staged(last)) = self.parts.last_mut()
            && last.join(staged)
        {
            return;
        }
        self.parts.push(RunPart::Staged(staged.clone()));
    }
}

impl RunPart<'_> {
    fn bytes(&self) -> &[u8] {
        match self {
            RunPart::Staged(staged) => staged.as_ref(),
            RunPart::Loose(bytes) => bytes,
        }
    }
}
