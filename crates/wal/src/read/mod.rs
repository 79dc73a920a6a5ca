//! The read path: the tail cache, reads from disk and read-ahead.

pub(crate) mod cache;
pub(crate) mod read_ahead;
pub(crate) mod reader;
