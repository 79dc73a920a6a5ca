//! The files of records: segments, early files, their descriptors, recycling and deletion.
//!
//! Architecture invariant: nothing here knows a log's state or the WAL's threads.

pub(crate) mod early_segments;
pub(crate) mod file_cache;
pub(crate) mod file_deletion;
pub(crate) mod recycled_segments;
pub(crate) mod reuse_eviction;
mod scan_resistant_cache;
pub mod segment;
pub(crate) mod stray_dirs;
