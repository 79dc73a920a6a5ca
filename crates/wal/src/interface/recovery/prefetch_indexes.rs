//! Reads the ends of the partitions' indexes into the page cache while recovery scans the WAL.
//!
//! A volume has separate budgets for bytes and for operations. The scan exhausts only the first,
//! and opening thousands of partitions only the second.

use std::sync::atomic::Ordering;

use tidelog_journal::env::{IN_FLIGHT_MAX, concurrently};

use crate::{
    common::{config::WalConfig, paths::partition_dir},
    files::{file_cache::FileCache, segment::Segments},
    formats::checkpoint::Checkpoint,
    sync::AtomicBool,
};

/// Returns the result of `scan`, and prefetches for as long as it runs.
pub(super) fn prefetch_indexes_during<R: Send>(
    config: &WalConfig,
    files: &FileCache,
    checkpoint: &Checkpoint,
    scan: impl FnOnce() -> R + Send,
) -> R {
    let partitions = checkpoint.partitions.iter();
    let with_segments: Vec<_> = partitions
        .filter(|(_, entry)| !entry.is_removed && entry.log_start < entry.recovery_point)
        .collect();
    // Recovery opens so few partitions all at once.
    if with_segments.len() <= IN_FLIGHT_MAX {
        return scan();
    }
    let fs = &**files.fs();
    let is_scanned = AtomicBool::new(false);
    let mut result = None;
    let run_scan = || {
        result = Some(scan());
        is_scanned.store(true, Ordering::Relaxed);
    };
    let prefetch = || {
        concurrently(fs, config.open_files_max.read_jobs(), with_segments, |(id, entry)| {
            if !is_scanned.load(Ordering::Relaxed) {
                Segments::prefetch(files, &partition_dir(config, *id), entry.recovery_point);
            }
        });
    };
    let jobs: [Box<dyn FnOnce() + Send + '_>; 2] = [Box::new(run_scan), Box::new(prefetch)];
    concurrently(fs, jobs.len(), jobs, |job| job());
    result.expect("the file system must run every job")
}
