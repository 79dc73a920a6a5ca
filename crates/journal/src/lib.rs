//! The on-disk building blocks shared by the WAL (`wal`) and the Raft log (`raft`).
//!
//! Start at [`recovery`]: it decides where a log ends, and whether an unreadable frame is a torn
//! tail or corruption. [`chain`] manages the files, and [`chain::ChainWriter`] writes and syncs
//! groups of frames. [`env`](mod@env) is the file system abstraction, with test doubles that inject
//! faults.
//!
//! Each log decides for itself what goes into a group. The WAL takes the already numbered frames
//! that many partitions have queued, and a background thread prepares its next file. The Raft log
//! numbers its records as it writes them, begins every file with its state, and creates its own
//! files. A common writer would have to distinguish the two at every step.
//!
//! Architecture invariants:
//! * No partitions, Raft entries or threads, and no timer that decides when to sync.
//! * All file access goes through [`env::FileSystem`].
//! * A failed sync ends the process, and so does any write error other than a full disk.

pub mod buffer_pool;
pub mod chain;
pub mod checksum;
pub mod direct_io_memory;
pub mod direct_write;
pub mod env;
pub mod error;
pub mod recovery;
