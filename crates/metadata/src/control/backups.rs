//! Planning for backups: which restore points count.

use tidelog_types::{backup::BackupChain, remote_log::SweepEpoch};

use super::features::REMOTE_FEATURE;
use crate::{Controller, ControllerError, ControllerResult, MetadataRecord};

impl Controller {
    /// Plans to raise [`REMOTE_FEATURE`] for the first backup.
    pub fn enable_backups(&self) -> ControllerResult<Result<(), ControllerError>> {
        match self.enable_feature(REMOTE_FEATURE, "Backups") {
            Ok(record) => ControllerResult { records: Vec::from_iter(record), response: Ok(()) },
            Err(error) => ControllerResult::unchanged(Err(error)),
        }
    }

    /// Plans to replace the chain of restore points, if it still is `expected` and the store still
    /// accepts objects of `epoch`. Responds whether it does.
    pub fn replace_backup_chain(
        &self,
        expected: BackupChain,
        next: BackupChain,
        epoch: Option<SweepEpoch>,
    ) -> ControllerResult<bool> {
        let store = self.image.remote().store();
        let is_accepted = store.is_some_and(|state| epoch.is_none_or(|it| state.accepts(it)));
        if !is_accepted || self.image.backup().chain() != expected {
            return ControllerResult::unchanged(false);
        }
        ControllerResult { records: vec![MetadataRecord::BackupChain(next)], response: true }
    }
}
