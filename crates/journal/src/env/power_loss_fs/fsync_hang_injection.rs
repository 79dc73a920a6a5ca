//! Simulates a hanging disk: syncs block while a test holds the lock on a given file.

use std::{fs::File, io, path::PathBuf, sync::Arc};

/// The lock file, if any, on which syncs block. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct SyncGate {
    locked: Option<Arc<PathBuf>>,
}

impl SyncGate {
    /// Syncs wait while this file is locked. It must exist.
    pub(super) fn while_locked(file: PathBuf) -> SyncGate {
        SyncGate { locked: Some(Arc::new(file)) }
    }

    /// Blocks while the lock file is locked.
    pub(super) fn wait(&self) -> io::Result<()> {
        match &self.locked {
            // Reopen the file for each wait, because a lock belongs to an open file description.
            Some(path) => File::open(&**path)?.lock_shared(),
            None => Ok(()),
        }
    }
}
