//! Copies busy partitions' batches into aligned memory for direct I/O while they are still in the
//! CPU cache. The tail cache keeps that copy.
//!
//! This is only an optimization. The writer copies any early-file batch that is not staged, or not
//! aligned as its file requires.
//!
//! Depending on the load, the tail cache therefore lives in the staging area or on the heap. When
//! it shifts from one to the other, the first releases its memory. A busy partition's batches are
//! staged even if they go through the WAL, so that the tail cache does not shift with each early
//! file.

use std::sync::{Arc, OnceLock, atomic::Ordering};

use bytes::{Buf as _, Bytes};
use smallvec::SmallVec;
use tidelog_base::heap_trim;
use tidelog_journal::direct_io_memory::{Staged, StagingArea};
use tidelog_types::{BATCH_HEADER_LEN, Entry};

use crate::{
    common::config::WalConfig,
    decisions::log_state::{LogStager, LogState},
    sync::AtomicUsize,
};

/// The maximum size of the staging area, regardless of the tail cache's limit.
const AREA_BYTES_MAX: u64 = 1 << 30;
/// A partition stays busy for this multiple of the unsynced bytes that made it busy.
const BUSY_FACTOR: u64 = 32;
/// The staging area keeps the tail cache's base size divided by this as spare pages, because the
/// tail cache's size varies by that much.
const SPARE_DIVISOR: u64 = 4;
/// The heap is trimmed once the staging area has grown by this many bytes.
const TRIM_BYTES: usize = 8 << 20;

/// A batch, and its contiguous copy in the staging area if it was staged.
pub(crate) type StagedEntry = (Entry, Option<Staged>);

/// The staging area of a data directory.
#[derive(Debug)]
pub(crate) struct TailStaging {
    area_bytes: usize,
    spare_bytes: usize,
    /// The unsynced bytes at which a partition counts as busy.
    busy_bytes_min: u64,
    /// The staging area, allocated for the first staged batch. `None` if the allocation failed.
    area: OnceLock<Option<Arc<StagingArea>>>,
    /// The staging area's smallest size since the heap was last trimmed.
    least_bytes: AtomicUsize,
}

impl TailStaging {
    /// Creates the staging state. The area holds only tail cache entries, so the tail cache's limit
    /// bounds its size.
    pub(crate) fn new(config: &WalConfig) -> TailStaging {
        TailStaging {
            area_bytes: config.tail_bytes_max.min(AREA_BYTES_MAX) as usize,
            spare_bytes: (config.tail_base() / SPARE_DIVISOR) as usize,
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
                assert!(
                    staged.as_ref().len() == entry.len(),
                    "a direct I/O buffer has {} bytes, but its batch has {}",
                    staged.as_ref().len(),
                    entry.len()
                );
                entry.records = Bytes::from_owner(staged.clone());
                entry.records.advance(BATCH_HEADER_LEN);
            }
            (entry, staged)
        };
        entries.into_iter().map(stage).collect()
    }

    /// Frees the area's unused pages. Call it before batches leave the tail, which is longest then.
    pub(crate) fn shrink_area(&self) {
        self.shrink_area_to(self.spare_bytes);
    }

    /// Frees all unused pages of the area and of the heap, because the load has dropped.
    pub(crate) fn release_unused(&self) {
        self.shrink_area_to(0);
        heap_trim::trim();
    }

    fn shrink_area_to(&self, spare_bytes: usize) {
        if let Some(Some(area)) = self.area.get() {
            area.shrink(spare_bytes);
            self.least_bytes.fetch_min(area.memory_bytes(), Ordering::Relaxed);
        }
    }

    /// Frees the heap's unused pages if the area has grown. Call it after batches left the tail.
    pub(crate) fn shrink_heap(&self) {
        let bytes = self.memory_bytes();
        if bytes >= self.least_bytes.load(Ordering::Relaxed) + TRIM_BYTES {
            self.least_bytes.store(bytes, Ordering::Relaxed);
            heap_trim::trim();
        }
    }

    /// Returns the memory that the staging area uses, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.area.get().and_then(Option::as_ref).map_or(0, |area| area.memory_bytes())
    }

    fn area(&self) -> Option<&Arc<StagingArea>> {
        let make = || {
            let created = StagingArea::new(self.area_bytes).inspect_err(|error| {
                tracing::warn!(
                    %error,
                    bytes = self.area_bytes,
                    "cannot reserve address space for direct I/O buffers, so writes use more CPU; \
                     raise the limit of virtual memory (ulimit -v), or lower wal.tail.max.bytes"
                );
            });
            created.ok()
        };
        self.area.get_or_init(make).as_ref()
    }
}
