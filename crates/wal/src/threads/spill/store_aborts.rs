//! Moves partitions' older aborted transactions from memory to files, and deletes the files that a
//! partition no longer lists.

use tidelog_journal::error::DiskError;
use tidelog_types::transaction_messages::{AbortFile, AbortedTransaction};

use super::{Spill, SpillPass};
use crate::{
    common::{observer::LogObserver, paths::partition_dir},
    formats::abort_files,
    shared::log::LogInner,
};

impl Spill {
    /// Updates the files of all logs. If that fails for now, the aborts stay in memory until the
    /// next checkpoint. Only the first of consecutive failures is a warning.
    pub(super) fn store_aborts(&mut self, pass: &SpillPass) -> Result<(), DiskError> {
        let mut has_failed = false;
        for log in pass.logs.values() {
            let Some(observer) = log.observer().filter(|_| log.is_open()) else { continue };
            let written = self.write_abort_files(log, &*observer);
            for result in [written, self.remove_unlisted_abort_files(log, &*observer)] {
                match result {
                    Err(fatal @ DiskError::Fatal(_)) => return Err(fatal),
                    Err(error) if has_failed || self.is_abort_store_failing => {
                        tracing::debug!(
                            partition = self.shared.config.names.partition(log.id),
                            %error,
                            "cannot write the files of aborted transactions now"
                        );
                    }
                    Err(error) => tracing::warn!(
                        partition = self.shared.config.names.partition(log.id),
                        %error,
                        "cannot update the files of aborted transactions; the list of aborted \
                         transactions stays in memory, and each checkpoint tries again"
                    ),
                    Ok(()) => continue,
                }
                has_failed = true;
            }
        }
        self.is_abort_store_failing = has_failed;
        Ok(())
    }

    fn write_abort_files(
        &self,
        log: &LogInner,
        observer: &dyn LogObserver,
    ) -> Result<(), DiskError> {
        let (rebuilt, in_segments_below) = {
            let state = log.state();
            (state.rebuilt_abort_file.clone(), state.spilled_end.min(state.entry.recovery_point))
        };
        if let Some(rebuilt) = rebuilt {
            self.write_abort_file(log, rebuilt.file, &rebuilt.aborts)?;
            log.state().rebuilt_abort_file.take_if(|newest| newest.file == rebuilt.file);
        }
        // A file has only markers that are in segments, because a rebuild reads nothing else.
        let count = self.shared.config.aborts_per_file;
        while let Some(aborts) = observer.aborts_to_store(count, in_segments_below) {
            self.write_abort_file(log, AbortFile::of(&aborts), &aborts)?;
            observer.on_aborts_stored(&aborts);
        }
        Ok(())
    }

    fn write_abort_file(
        &self,
        log: &LogInner,
        file: AbortFile,
        aborts: &[AbortedTransaction],
    ) -> Result<(), DiskError> {
        log.state().abort_files.insert(file); // a failed write may leave a part of it
        let dir = partition_dir(&self.shared.config, log.id);
        abort_files::write(&*self.shared.fs, &dir, file, aborts)
    }

    /// An older snapshot may still list a deleted file. If a crash brings that snapshot back, the
    /// file is rebuilt.
    fn remove_unlisted_abort_files(
        &self,
        log: &LogInner,
        observer: &dyn LogObserver,
    ) -> Result<(), DiskError> {
        let mut unlisted = log.state().abort_files.clone();
        let listed = (!unlisted.is_empty()).then(|| observer.abort_files());
        let Some(listed) = listed.flatten() else { return Ok(()) };
        for file in &listed {
            unlisted.remove(file);
        }
        for file in unlisted {
            let dir = partition_dir(&self.shared.config, log.id);
            abort_files::remove(&*self.shared.fs, &dir, file)?;
            log.state().abort_files.remove(&file);
        }
        Ok(())
    }
}
