//! The write path: memory reservations, frame encoding, group commit and the writer thread.

pub(crate) mod filler;
pub(crate) mod frame;
pub(crate) mod group_commit;
pub(crate) mod reservations;
pub(crate) mod staging;
pub(crate) mod write_times;
pub(crate) mod writer;
