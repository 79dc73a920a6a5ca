//! The stages of a log's life, and the transitions between them.
//!
//! The cleaner or a repair may *claim* a log's directory to write into it. One lock orders the
//! claims and the transitions, so a claim is either refused, or delays the deletion.

use std::sync::{Mutex, atomic::Ordering};

use crate::sync::{AtomicU8, lock};
#[cfg(test)]
use crate::tests::interleavings::Race;

/// A stage of a log's life. A log passes through them in this order, and may skip `Stray`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lifecycle {
    Open,
    /// The metadata does not know the partition. The spill thread spills the log, renames its
    /// directory, and then removes it.
    Stray,
    /// It takes no more appends. Its files stay until a checkpoint has recorded the removal.
    Removed,
    /// Its memory is freed, and the remover deletes its directory.
    Deleting,
    /// Its directory is gone. The next checkpoint frees its id.
    Deleted,
}

/// The stages by their numbers.
const STAGES: [Lifecycle; 5] = [
    Lifecycle::Open,
    Lifecycle::Stray,
    Lifecycle::Removed,
    Lifecycle::Deleting,
    Lifecycle::Deleted,
];

/// A log's stage, and whether its directory is claimed.
#[derive(Debug, Default)]
pub(crate) struct LogLife {
    /// The number of the stage, so that an append reads it without a lock. A thread that acquires
    /// a stage finds the work that preceded the transition.
    stage: AtomicU8,
    /// Also held for each transition. No other lock is taken under it.
    is_claimed: Mutex<bool>,
}

impl LogLife {
    pub(crate) fn stage(&self) -> Lifecycle {
        STAGES[usize::from(self.stage.load(Ordering::Acquire))]
    }

    /// Marks the log as stray, unless it is removed already.
    pub(crate) fn mark_stray(&self) {
        self.advance_to(Lifecycle::Stray);
    }

    /// Marks the log as removed, unless it is already.
    pub(crate) fn remove(&self) {
        self.advance_to(Lifecycle::Removed);
    }

    /// Begins the deletion of a removed log. Returns false if its directory is claimed.
    pub(crate) fn begin_deleting(&self) -> bool {
        let is_claimed = lock(&self.is_claimed);
        assert_eq!(self.stage(), Lifecycle::Removed, "only a removed log's files may be deleted");
        let must_wait = *is_claimed;
        #[cfg(test)]
        let must_wait = must_wait && !Race::DeletionUnderCleaner.is_planted();
        if !must_wait {
            self.set(Lifecycle::Deleting);
        }
        !must_wait
    }

    pub(crate) fn finish_deleting(&self) {
        let _transition = lock(&self.is_claimed);
        assert_eq!(self.stage(), Lifecycle::Deleting, "a deletion ended that had not begun");
        self.set(Lifecycle::Deleted);
    }

    pub(crate) fn is_claimed(&self) -> bool {
        *lock(&self.is_claimed)
    }

    /// Claims the directory. Returns false if it is claimed already, or the log is removed.
    pub(super) fn claim(&self) -> bool {
        let mut is_claimed = lock(&self.is_claimed);
        if *is_claimed || self.stage() >= Lifecycle::Removed {
            return false;
        }
        *is_claimed = true;
        true
    }

    /// Ends the claim, and returns the log's stage at that instant.
    pub(super) fn release(&self) -> Lifecycle {
        let mut is_claimed = lock(&self.is_claimed);
        assert!(*is_claimed, "a log's directory was released without a claim");
        *is_claimed = false;
        self.stage()
    }

    /// The broker may repeat its request, so a log that is at or past `stage` stays there.
    fn advance_to(&self, stage: Lifecycle) {
        let _transition = lock(&self.is_claimed);
        self.set(self.stage().max(stage));
    }

    fn set(&self, stage: Lifecycle) {
        self.stage.store(stage as u8, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_delays_the_deletion_and_a_removed_log_cannot_be_claimed() {
        let life = LogLife::default();
        assert_eq!([life.claim(), life.claim()], [true, false]);
        life.remove();
        assert!(!life.begin_deleting());
        assert_eq!(life.release(), Lifecycle::Removed);
        assert!(!life.claim());
        assert!(life.begin_deleting());
    }

    #[test]
    fn a_log_passes_through_every_stage_and_repeated_requests_never_take_it_back() {
        let life = LogLife::default();
        let transitions: [fn(&LogLife); 5] = [
            |_| {},
            LogLife::mark_stray,
            LogLife::remove,
            |life| assert!(life.begin_deleting()),
            LogLife::finish_deleting,
        ];
        for (transition, stage) in transitions.into_iter().zip(STAGES) {
            transition(&life);
            if stage >= Lifecycle::Removed {
                life.mark_stray();
                life.remove();
            }
            assert_eq!(life.stage(), stage);
        }
    }
}
