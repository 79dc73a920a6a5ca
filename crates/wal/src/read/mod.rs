//! The read path: the tail cache, reads from disk and read-ahead.

pub(crate) mod cold_read;
pub(crate) mod disk_reader_thread;
pub(crate) mod header_scan;
pub(crate) mod read_ahead;
pub(crate) mod tail_cache;
