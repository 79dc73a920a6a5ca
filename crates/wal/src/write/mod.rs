//! The write path: memory reservations, frame encoding, group commit and the writer thread.

pub(crate) mod frame;
pub(crate) mod group_commit;
pub(crate) mod reservations;
pub(crate) mod staging;
pub(crate) mod write_times;
pub(crate) mod writer;
pub(crate) mod zero_filler;
