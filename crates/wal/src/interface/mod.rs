//! What the broker calls: it recovers a data directory, starts the threads and passes requests on.

pub(crate) mod copy_room;
pub(crate) mod early_assignment;
pub(crate) mod header_scan;
pub(crate) mod intact_range;
pub mod partition_log;
pub(crate) mod recovery;
pub(crate) mod segment_repair;
mod thread_parts;
#[cfg(any(test, feature = "test-fs"))]
pub(crate) mod threadless_wal;
pub(crate) mod truncated_records;
pub mod wal;
pub mod wal_directory;
pub(crate) mod wal_files;
pub(crate) mod wal_shared;
