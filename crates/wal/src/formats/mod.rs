//! The layout of each kind of file, and the functions that read or write one such file.

pub(crate) mod abort_files;
pub(crate) mod batches;
pub(crate) mod checkpoint;
pub(crate) mod combined_snapshots;
pub(crate) mod frame;
pub(crate) mod index;
pub(crate) mod producer_snapshot;
