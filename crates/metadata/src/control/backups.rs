//! Planning for backups: which restore points count.

use tidelog_types::{backup::BackupChain, remote_log::SweepEpoch};

use crate::{Controller, ControllerError, ControllerResult, MetadataRecord};

impl Controller {
    /// Plans what the first backup needs.
    pub fn enable_backups(&self) -> ControllerResult<Result<(), ControllerError>> {
        ControllerResult { records: Vec::from_iter(self.enable_remote_store()), response: Ok(()) }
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

#[cfg(test)]
mod tests {
    use tidelog_types::{Uuid, backup::PointName};

    use super::*;
    use crate::{StoreState, test_controller::ControllerTest};

    #[test]
    fn a_point_joins_only_the_present_chain_in_a_recent_epoch_and_no_fork_inherits_it() {
        let mut test = ControllerTest::with_brokers(1);
        test.play(test.controller.enable_backups()).expect("a plan");
        let store = StoreState { epoch: SweepEpoch(5), is_claimed: true, ..StoreState::default() };
        assert!(test.play(test.controller.replace_store_state(None, store.clone())));
        let empty = BackupChain::default();
        let next = empty.with_point(PointName::default());
        for (known, epoch, expected) in [(empty, 3, empty), (next, 5, empty), (empty, 4, next)] {
            let planned =
                test.controller.replace_backup_chain(known, next, Some(SweepEpoch(epoch)));
            assert_eq!(test.play(planned), expected == next);
            assert_eq!(test.image.backup().chain(), expected);
        }
        let forked = store.forked("second".into(), Uuid::ZERO);
        assert_eq!((forked.epoch, forked.write_epoch()), (SweepEpoch(6), None));
        assert!(test.play(test.controller.replace_store_state(Some(&store), forked)));
        assert_eq!(test.image.backup().chain().latest, None);
    }
}
