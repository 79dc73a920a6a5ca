//! What both logs on disk are made of: the records' log (`wal`) and the Raft log (`raft`).
//!
//! Start at [`recovery`]: it decides where a log ends, and whether a frame that does not read is a
//! torn tail or damage. [`chain`] has the files; [`chain::ChainWriter`] writes and syncs groups.
//! [`env`](mod@env) is the file system as both see it, with doubles that tests break.
//!
//! What goes into a group is each log's own business. The records' log takes whatever frames many
//! partitions have queued, already numbered, and a thread makes its next file. The Raft log numbers
//! its records as it writes them, begins every file with its state, and makes its files itself. One
//! writer for both would ask at every step which of the two it is.
//!
//! Architecture invariants:
//! * No partition, no Raft entry, no thread, no clock that decides when to sync.
//! * No file is touched but through [`env::FileSystem`].
//! * A failed sync, and any failed write but a full disk, ends the process.

pub mod chain;
pub mod checksum;
pub mod direct_write;
pub mod disk_buffers;
pub mod env;
pub mod error;
mod lock;
pub mod metrics;
pub mod recovery;
pub mod staging;

pub use lock::lock;
