//! Removes the deleted records that reused segment files hold after their own batches.

use std::sync::Arc;

use tidelog_journal::error::{DiskError, Fatal};
use tidelog_types::TopicIdPartition;

use super::Spill;
use crate::files::{early_segments::EarlyFile, reuse_eviction::evict_reusable_files};

/// A reused early file, which can be trimmed only once no WAL frame points into it.
#[derive(Debug)]
pub(super) struct StaleEarlyFile {
    id: TopicIdPartition,
    file: Arc<EarlyFile>,
}

impl Spill {
    /// Begins an erasure, if one is requested. It deletes the files that await reuse first, so that
    /// no segment can take one after the trim.
    pub(super) fn begin_erasure(&mut self) -> Result<(), Fatal> {
        if !std::mem::take(&mut self.requests.erase) {
            return Ok(());
        }
        let shared = Arc::clone(&self.shared);
        shared.files.removals().forbid_reuse();
        shared.early_files.iter().for_each(|pool| pool.forget_demand());
        let evicted = evict_reusable_files(&shared.files, shared.early_files.as_deref(), true);
        match evicted.map_err(DiskError::from) {
            Ok(()) => {}
            Err(DiskError::Fatal(fatal)) => return Err(fatal),
            Err(error) => tracing::warn!(%error, "cannot delete an unused segment file"),
        }
        shared.remover.wake();

        self.stale_early_files.clear();
        for log in shared.logs.all() {
            let mut state = log.state();
            let is_stale = |file: &EarlyFile| file.filled() < file.initial_bytes;
            if state.early_file().is_some_and(is_stale) {
                state.end_early_file();
            }
            for file in state.early_files.iter().filter(|file| is_stale(file)) {
                self.stale_early_files.push(StaleEarlyFile { id: log.id, file: Arc::clone(file) });
                shared.mailbox.request_spill_of(&log);
            }
        }
        let ids = Vec::from_iter(self.segments.keys().copied());
        ids.into_iter().for_each(|id| self.trim_for_erasure(id));
        Ok(())
    }

    /// Queues the segments for trimming that the stale early files have become by now.
    pub(super) fn continue_erasure(&mut self) {
        for stale in std::mem::take(&mut self.stale_early_files) {
            self.trim_for_erasure(stale.id);
            if stale.file.is_pinned() {
                self.stale_early_files.push(stale);
            }
        }
    }

    fn trim_for_erasure(&mut self, id: TopicIdPartition) {
        let Some(segments) = self.segments.get_mut(&id) else { return };
        segments.trim_for_erasure();
        if segments.has_untrimmed() {
            self.untrimmed.insert(id);
        }
    }
}
