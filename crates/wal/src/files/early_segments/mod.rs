//! Early files: future segment files that the WAL writer fills directly, so that large batches are
//! written only once.
//!
//! Normally a batch is written to the WAL and later again to its segment. When a partition has many
//! bytes in flight, the writer writes its batches straight to an early file, and the WAL gets only
//! a frame with their location. One sync covers both before the batch is acknowledged. The spill
//! then only links the file under its segment name and builds the index.
//!
//! Until a checkpoint covers those frames, recovery needs the file's bytes, so the file is part of
//! the WAL. It therefore keeps its own name as well. Until that name is removed, its contents must
//! not be changed, truncated or deleted under either name.

mod file;
mod pool;
mod recovery_reader;

pub(crate) use self::{
    file::{EarlyFile, EarlyLocation, PartialBlock},
    pool::{EarlyFilePool, clean_up, dir_in},
    recovery_reader::{EarlyReader, RecoveredEarlyBatch},
};
