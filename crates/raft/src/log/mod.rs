//! The Raft log on disk: typed records in a chain of files, with one writer and one reader of old
//! blocks.

mod block_reader;
mod position_index;
mod record;
mod recovery;
mod replay;
mod writer;

use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
};

use tidelog_journal::{chain::FilePool, env::FileSystem};

pub(crate) use block_reader::{ColdError, DecodedBlock};
pub(crate) use position_index::PositionIndex;
pub(crate) use record::entry_payload_bytes;
pub(crate) use recovery::{RecoveredLog, entry_bytes_max, list_files, read_files, recover};
pub(crate) use replay::{Replay, SnapshotMeta};
pub use writer::StepOutcome;
pub(crate) use writer::{LogState, LogWriter, WriteRequest, WriterChannels};

/// The log's files and the index of entry positions. Clones share them: one thread writes, the
/// others read.
#[derive(Debug, Clone)]
pub(crate) struct LogFiles {
    /// The id of the Raft group.
    pub(crate) group: u32,
    pub(crate) fs: Arc<dyn FileSystem>,
    /// The directory of the snapshot files.
    pub(crate) snapshots_dir: PathBuf,
    /// The pool of log files.
    pub(crate) pool: Arc<FilePool>,
    /// The positions of the entries in the log files.
    pub(crate) table: Arc<Mutex<PositionIndex>>,
}
