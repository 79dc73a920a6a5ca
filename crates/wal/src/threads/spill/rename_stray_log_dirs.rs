//! Renames the directories of stray logs, which the metadata does not know. They are kept for the
//! operator instead of being deleted.

use std::{io::ErrorKind, sync::Arc};

use tidelog_journal::error::{DiskError, sync_dir};

use super::{Spill, SpillPass};
use crate::{
    common::paths::partition_dir,
    files::stray_dirs::stray_dir,
    shared::{lifecycle::Lifecycle, log::LogInner},
};

/// The maximum number of stray logs renamed in one pass. Each costs a sync, and nothing is spilled
/// meanwhile.
const LOGS_PER_PASS: usize = 16;

impl Spill {
    /// Renames the directories of the logs marked as stray, once all their durable batches are in
    /// segments.
    pub(super) fn rename_stray_logs(&self, pass: &SpillPass) -> Result<(), DiskError> {
        if self.shared.shutdown.is_writer_done() {
            // During shutdown no further checkpoint may follow to record the rename. The next
            // startup marks the logs as stray again.
            return Ok(());
        }
        let is_wanted = |log: &&Arc<LogInner>| log.life.stage() == Lifecycle::Stray;
        for log in pass.logs.values().filter(is_wanted).take(LOGS_PER_PASS) {
            if log.state().oldest_needed.is_none() {
                self.rename_dir(log)?;
                log.life.remove();
            }
            self.shared.mailbox.request_spill_of_all();
        }
        Ok(())
    }

    fn rename_dir(&self, log: &LogInner) -> Result<(), DiskError> {
        let (fs, dir) = (&*self.shared.fs, partition_dir(&self.shared.config, log.id));
        let stray = stray_dir(&dir, &log.state().entry);
        match fs.rename(&dir, &stray) {
            // The log never had a directory, or an earlier attempt already renamed it.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            renamed => {
                renamed.map_err(|error| DiskError::of("cannot rename", &dir, error))?;
                tracing::warn!(
                    partition = self.shared.config.names.partition(log.id),
                    folder = %stray.display(),
                    "this partition is not in the metadata: its log was set aside (moved to this \
                     folder); delete the folder when it is no longer needed"
                );
            }
        }
        // The rename must be durable before a checkpoint records the partition as removed, because
        // recovery would delete a directory that still had its old name.
        let topic = dir.parent().expect("a partition directory must have a parent directory");
        match fs.exists(topic) {
            Ok(false) => Ok(()),
            _ => sync_dir(fs, topic),
        }
    }
}
