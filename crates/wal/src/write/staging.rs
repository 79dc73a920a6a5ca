//! Copies the batches of busy partitions to memory that the disk can take them from, while the
//! processor's cache still has them. The tail keeps that copy.
//!
//! This only saves time. The writer copies an early batch that is not staged, or not aligned as its
//! file needs it.
//!
//! So the tail lies in the staging area or on the heap, as the load is. When it moves from one to
//! the other, the first gives its memory back. A busy partition's batches are staged even where
//! they go through the WAL, so that the tail doesn't move with each early file.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicUsize, Ordering},
};

use bytes::{Buf as _, Bytes};
use smallvec::SmallVec;
use tidelog_journal::{
    env::heap,
    staging::{Staged, Stager, StagingArea},
};
use tidelog_types::{BATCH_HEADER_LEN, Entry};

use crate::{config::WalConfig, partition::LogState};

/// Bytes of the area at most, however large the tail may get.
const AREA_BYTES_MAX: u64 = 1 << 30;
/// A partition stays busy for so many times the bytes that made it so.
const BUSY_FACTOR: u64 = 32;
/// The area keeps one in so many of its bytes in reserve: the tail's length varies by that much.
const SPARE_DIVISOR: usize = 4;
/// The heap is trimmed when the area has taken over so many bytes from it.
const TRIM_BYTES: usize = 8 << 20;

/// A batch, and all its bytes in one run if it is staged.
pub(crate) type StagedEntry = (Entry, Option<Staged>);

/// The staging area of a data directory.
#[derive(Debug)]
pub(crate) struct TailStaging {
    area_bytes: usize,
    /// A partition with so many unsynced bytes is busy.
    busy_bytes_min: u64,
    /// Made for the first batch. `None` where the system refuses it.
    area: OnceLock<Option<Arc<StagingArea>>>,
    /// The least memory that the area had since the heap was trimmed.
    least_bytes: AtomicUsize,
}

/// One partition's place in the area.
#[derive(Debug, Default)]
pub(crate) struct LogStager {
    stager: Stager,
    /// Bytes until the partition is no longer busy.
    busy_bytes: u64,
}

impl TailStaging {
    /// The area holds what is in the tail, so it need not be larger.
    pub(crate) fn new(config: &WalConfig) -> TailStaging {
        TailStaging {
            area_bytes: config.tail_bytes_max.min(AREA_BYTES_MAX) as usize,
            busy_bytes_min: config.early_bytes_min,
            area: OnceLock::new(),
            least_bytes: AtomicUsize::new(0),
        }
    }

    /// Stages batches that are about to be appended, if the partition is busy.
    pub(crate) fn stage(
        &self,
        state: &mut LogState,
        entries: impl IntoIterator<Item = Entry>,
    ) -> SmallVec<[StagedEntry; 1]> {
        let mut position = state.early_file().map(|file| file.filled());
        let LogStager { stager, busy_bytes } = &mut state.stager;
        if position.is_some() || state.unsynced_bytes >= self.busy_bytes_min {
            *busy_bytes = BUSY_FACTOR * self.busy_bytes_min;
        }
        let area = if *busy_bytes > 0 { self.area() } else { None };
        let stage = |mut entry: Entry| {
            let Some(area) = area else { return (entry, None) };
            let staged = stager.stage(area, position, &[&entry.header, &entry.records]);
            position = position.map(|position| position + entry.len() as u64);
            *busy_bytes = busy_bytes.saturating_sub(entry.len() as u64);
            if let Some(staged) = &staged {
                assert!(staged.as_ref().len() == entry.len(), "a batch is staged whole");
                entry.records = Bytes::from_owner(staged.clone());
                entry.records.advance(BATCH_HEADER_LEN);
            }
            (entry, staged)
        };
        entries.into_iter().map(stage).collect()
    }

    /// Frees the area's unused pages. Call it before batches leave the tail, which is longest then.
    pub(crate) fn shrink_area(&self) {
        if let Some(Some(area)) = self.area.get() {
            area.shrink(self.area_bytes / SPARE_DIVISOR);
            self.least_bytes.fetch_min(area.memory_bytes(), Ordering::Relaxed);
        }
    }

    /// Frees the heap's unused pages if the area has grown. Call it after batches left the tail.
    pub(crate) fn shrink_heap(&self) {
        let bytes = self.memory_bytes();
        if bytes >= self.least_bytes.load(Ordering::Relaxed) + TRIM_BYTES {
            self.least_bytes.store(bytes, Ordering::Relaxed);
            heap::trim();
        }
    }

    /// Bytes of memory that the area takes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.area.get().and_then(Option::as_ref).map_or(0, |area| area.memory_bytes())
    }

    fn area(&self) -> Option<&Arc<StagingArea>> {
        let make = || {
            let made = StagingArea::new(self.area_bytes).inspect_err(|error| {
                tracing::warn!(
                    %error,
                    bytes = self.area_bytes,
                    "no address space for a staging area: writing takes more processor time; \
                     raise the limit of virtual memory (ulimit -v), or lower wal.tail.max.bytes"
                );
            });
            made.ok()
        };
        self.area.get_or_init(make).as_ref()
    }
}

/// Two stagers never share a piece.
#[cfg(test)]
impl Clone for LogStager {
    fn clone(&self) -> LogStager {
        LogStager { stager: Stager::default(), busy_bytes: self.busy_bytes }
    }
}
