//! A fork, which moves a cluster that may be a copy of another one to a prefix of its own.
//!
//! The tick has committed the new prefix, with the old ones as its `sources`. From then on leaders
//! upload to the new prefix as soon as it is claimed, and reads fall back to the sources.
//!
//! | committed | [`ForkState`]s | a new controller |
//! |---|---|---|
//! | not `is_claimed` | `ListingClaims` to `Held` | writes all holds again |
//! | `sources` | `ListingFolders` to `CommittingEnd` | copies what the new prefix still lacks |
//! | `finished_holds` | `ReleasingHold`, `ForgettingHolds` | releases all holds again |
//!
//! A hold stops the other cluster's sweep. It is released only after the commit that ends the
//! fallback to the sources, so no manifest names an object that only an unheld prefix has. The fork
//! deletes nothing but its own holds.
//!
//! It copies whole folders, because the metadata may be older than the logs. A leader can then
//! adopt a later manifest, before or after the fork has finished.

use std::collections::{BTreeSet, VecDeque};

use tidelog_types::{TopicIdPartition, remote_log::KeptPoint};

use super::{FOLDERS_IN_FLIGHT, PrefixState, take_group};
use crate::keys;

/// What the shell has to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForkState {
    /// Lists this folder of a source's claims. In the wrong bucket, or in a directory that is not
    /// mounted, the fork would copy nothing.
    ListingClaims(String),
    /// Writes the hold with this key.
    WritingHold(String),
    /// All sources are held, so the tick may claim the new prefix.
    Held,
    /// The fork can't begin, because the store lacks this folder, and those of the other sources.
    WrongStore(String),
    /// Lists the folders of all sources, and adds those that the metadata names.
    ListingFolders,
    /// Runs a [`super::folder_copy`] for each of these folders.
    CopyingFolders(Vec<TopicIdPartition>),
    /// Checks the cluster's claim. A directory that has vanished meanwhile was listed as empty.
    CheckingClaim,
    /// Writes the first sweep point of the new prefix.
    WritingPoint,
    /// Commits this state, which has no sources.
    CommittingEnd(PrefixState),
    /// Releases the hold with this key.
    ReleasingHold(String),
    /// Commits this state, which has no finished holds.
    ForgettingHolds(PrefixState),
    /// The fork has ended.
    Ended,
}

/// The result of the shell's action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForkEvent {
    /// An action without a result has succeeded.
    Done,
    /// The source has claims.
    ClaimsFound,
    /// The source has no claims.
    NoClaims,
    /// These folders exist, or should. They may repeat.
    FoldersListed(Vec<SourceFolder>),
    /// This point is durable.
    PointWritten(KeptPoint),
}

/// The folder of one remote log under a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SourceFolder {
    /// The partition.
    pub id: TopicIdPartition,
    /// Whether this cluster has the partition, in a tiered topic.
    pub is_tiered: bool,
}

/// One controller's part of a fork.
#[derive(Debug)]
pub struct Fork {
    state: ForkState,
    committed: PrefixState,
    /// The folders of claims that remain to be listed.
    unlisted: VecDeque<String>,
    /// The holds that remain to be written, or released.
    holds: VecDeque<String>,
    uncopied: VecDeque<TopicIdPartition>,
}

impl Fork {
    /// Resumes the fork that the metadata describes. `has_records` says whether any remote log has
    /// records.
    #[must_use]
    pub fn resume(committed: PrefixState, has_records: bool) -> Fork {
        let mut fork = Fork {
            state: ForkState::ListingFolders,
            committed,
            unlisted: VecDeque::new(),
            holds: VecDeque::new(),
            uncopied: VecDeque::new(),
        };
        let sources = &fork.committed.sources;
        if !fork.committed.is_claimed {
            if has_records {
                fork.unlisted = sources.iter().map(|source| keys::claims_folder(source)).collect();
            }
            fork.state = match fork.unlisted.pop_front() {
                Some(folder) => ForkState::ListingClaims(folder),
                None => fork.write_holds(),
            };
        } else if sources.is_empty() {
            fork.state = fork.release_holds();
        }
        fork.check_invariants();
        fork
    }

    /// Returns what the shell has to do next.
    #[must_use]
    pub fn state(&self) -> &ForkState {
        &self.state
    }

    /// Takes the result of the present state's action.
    pub fn on_event(&mut self, event: ForkEvent) {
        use {ForkEvent::*, ForkState::*};
        self.state = match (&self.state, event) {
            (ListingClaims(_), ClaimsFound) => self.write_holds(),
            (ListingClaims(folder), NoClaims) => match self.unlisted.pop_front() {
                Some(next) => ListingClaims(next),
                None => WrongStore(folder.clone()),
            },
            (WritingHold(_), Done) => self.write_next_hold(),
            (ListingFolders, FoldersListed(folders)) => {
                let tiered = folders.iter().filter(|folder| folder.is_tiered);
                let ids: BTreeSet<_> = tiered.map(|folder| folder.id).collect();
                self.uncopied = ids.into_iter().collect();
                self.copy_next_folders()
            }
            (CopyingFolders(_), Done) => self.copy_next_folders(),
            (CheckingClaim, Done) => WritingPoint,
            (WritingPoint, PointWritten(point)) => self.commit_end(point),
            (CommittingEnd(next), Done) => {
                self.committed = next.clone();
                self.release_holds()
            }
            (ReleasingHold(_), Done) => self.release_next_hold(),
            (ForgettingHolds(_), Done) => Ended,
            (state, event) => panic!("a fork in {state:?} got {event:?}"),
        };
        self.check_invariants();
    }

    fn check_invariants(&self) {
        match &self.state {
            ForkState::CommittingEnd(_) => {
                assert!(self.uncopied.is_empty(), "a fork would end without {:?}", self.uncopied);
            }
            ForkState::ReleasingHold(key) => {
                let sources = &self.committed.sources;
                assert!(sources.is_empty(), "{key} would go while reads still need {sources:?}");
            }
            _ => {}
        }
    }

    fn holds_on_sources(&self) -> impl Iterator<Item = String> {
        let PrefixState { prefix, sources, .. } = &self.committed;
        sources.iter().map(move |source| keys::hold(source, prefix))
    }

    fn write_holds(&mut self) -> ForkState {
        let holds = self.holds_on_sources().collect();
        self.holds = holds;
        self.write_next_hold()
    }

    fn write_next_hold(&mut self) -> ForkState {
        match self.holds.pop_front() {
            Some(key) => ForkState::WritingHold(key),
            None => ForkState::Held,
        }
    }

    fn copy_next_folders(&mut self) -> ForkState {
        if self.uncopied.is_empty() {
            return ForkState::CheckingClaim;
        }
        ForkState::CopyingFolders(take_group(&mut self.uncopied, FOLDERS_IN_FLIGHT))
    }

    fn commit_end(&self, point: KeptPoint) -> ForkState {
        let mut next = self.committed.clone();
        next.finished_holds.extend(self.holds_on_sources());
        next.sources.clear();
        next.points.push(point);
        ForkState::CommittingEnd(next)
    }

    fn release_holds(&mut self) -> ForkState {
        if self.committed.finished_holds.is_empty() {
            return ForkState::Ended;
        }
        self.holds = self.committed.finished_holds.clone().into();
        self.release_next_hold()
    }

    fn release_next_hold(&mut self) -> ForkState {
        match self.holds.pop_front() {
            Some(key) => ForkState::ReleasingHold(key),
            None => {
                let next = PrefixState { finished_holds: Vec::new(), ..self.committed.clone() };
                ForkState::ForgettingHolds(next)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forking() -> Fork {
        Fork::resume(PrefixState { sources: vec!["old".into()], ..PrefixState::default() }, false)
    }

    #[test]
    #[should_panic(expected = "while reads still need")]
    fn no_hold_is_released_while_the_cluster_has_sources() {
        Fork { state: ForkState::ReleasingHold("hold".into()), ..forking() }.check_invariants();
    }

    #[test]
    #[should_panic(expected = "a fork would end without")]
    fn no_fork_ends_before_all_folders_are_copied() {
        let state = ForkState::CommittingEnd(PrefixState::default());
        let uncopied = [TopicIdPartition::default()].into();
        Fork { state, uncopied, ..forking() }.check_invariants();
    }
}
