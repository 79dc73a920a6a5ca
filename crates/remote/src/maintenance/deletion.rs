//! Deletes objects that the sweep has found unused, unless another cluster may need them.
//!
//! A sweep can take hours, during which a copy of the cluster or a restore may start. So the
//! controller checks its claim and the holds before each request. After a crash, the next sweep
//! finds the remaining objects again.

use std::collections::VecDeque;

use super::{MaintenanceError, take_group};
use crate::holds::Holds;

/// The most keys in one request to delete, as in S3.
const DELETIONS_MAX: usize = 1000;

/// What the shell has to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeletionState {
    /// Checks that the store has the cluster's claim.
    CheckingClaim,
    /// Lists the holds on the prefix.
    ListingHolds,
    /// Deletes the objects with these keys.
    Deleting(Vec<String>),
    /// The deletion has ended, and this many objects are known to be gone.
    Ended(usize),
    /// The deletion has stopped.
    Failed(MaintenanceError),
}

/// The result of the shell's action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeletionEvent {
    /// The claim is the cluster's.
    ClaimChecked,
    /// The prefix has these holds.
    HoldsListed(Holds),
    /// The objects are gone.
    Deleted,
    /// The store has refused to delete some of them. That doesn't stop the sweep.
    Refused,
}

/// The deletion of some objects under the cluster's prefix.
#[derive(Debug)]
pub struct Deletion {
    state: DeletionState,
    prefix: String,
    remaining: VecDeque<String>,
    deleted: usize,
}

/// A hold fails the sweep, which is therefore reported, and repeated until the hold is gone.
///
/// # Errors
/// Names the first active hold.
pub fn check_not_held(holds: &Holds) -> Result<(), MaintenanceError> {
    match holds.active().into_iter().next() {
        Some(holder) => Err(MaintenanceError::Held(holder)),
        None => Ok(()),
    }
}

impl Deletion {
    /// Begins to delete the objects with these keys.
    #[must_use]
    pub fn new(prefix: &str, keys: Vec<String>) -> Deletion {
        let mut deletion = Deletion {
            state: DeletionState::CheckingClaim,
            prefix: prefix.to_owned(),
            remaining: keys.into(),
            deleted: 0,
        };
        deletion.state = deletion.begin_next_request();
        deletion
    }

    /// Returns what the shell has to do next.
    #[must_use]
    pub fn state(&self) -> &DeletionState {
        &self.state
    }

    /// Takes the result of the present state's action.
    pub fn on_event(&mut self, event: DeletionEvent) {
        use {DeletionEvent::*, DeletionState::*};
        self.state = match (&self.state, event) {
            (CheckingClaim, ClaimChecked) => ListingHolds,
            (ListingHolds, HoldsListed(holds)) => match check_not_held(&holds) {
                Ok(()) => Deleting(take_group(&mut self.remaining, DELETIONS_MAX)),
                Err(error) => Failed(error),
            },
            (Deleting(keys), Deleted) => {
                self.deleted += keys.len();
                self.begin_next_request()
            }
            (Deleting(_), Refused) => self.begin_next_request(),
            (state, event) => panic!("a deletion in {state:?} got {event:?}"),
        };
        self.check_invariants();
    }

    fn check_invariants(&self) {
        if let DeletionState::Deleting(keys) = &self.state {
            let foreign = keys.iter().find(|key| !key.starts_with(&self.prefix));
            assert!(foreign.is_none(), "the sweep of {} would delete {foreign:?}", self.prefix);
        }
    }

    fn begin_next_request(&self) -> DeletionState {
        if self.remaining.is_empty() {
            DeletionState::Ended(self.deleted)
        } else {
            DeletionState::CheckingClaim
        }
    }
}
