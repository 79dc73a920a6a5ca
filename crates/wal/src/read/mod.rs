//! The read path: the tail cache, reads from disk and read-ahead.

pub(crate) mod cold_read;
pub(crate) mod cold_reader;
pub(crate) mod header_scan;
pub(crate) mod read_ahead;
mod read_queue;
pub(crate) mod reader_threads;
pub(crate) mod tail_cache;
