//! Tests the order of a fork's steps, and the copy of one folder.

use std::collections::BTreeSet;

use proptest::{collection::vec, prelude::*};
use tidelog_remote::{
    ObjectKind, keys,
    maintenance::{
        MaintenanceError, PrefixState,
        folder_copy::{FolderCopy, FolderCopyEvent, FolderCopyState},
        fork::{Fork, ForkEvent, ForkEvent::*, ForkState, ForkState::*, SourceFolder},
    },
    sweep::LogObject,
};
use tidelog_types::remote_log::KeptPoint;

use super::{claimed, object, partition, strings};
use crate::examples::{chunk, id};

fn forking() -> PrefixState {
    PrefixState { sources: strings(["b", "a"]), ..claimed() }
}

fn unclaimed() -> PrefixState {
    PrefixState { is_claimed: false, ..forking() }
}

#[track_caller]
fn step(fork: &mut Fork, event: ForkEvent, expected: ForkState) {
    fork.on_event(event);
    assert_eq!(*fork.state(), expected);
}

fn folder(index: i32) -> SourceFolder {
    SourceFolder { id: partition(index), is_tiered: index != 9 }
}

#[test]
fn a_fork_holds_all_its_sources_once_any_of_them_is_in_the_store() {
    let fork = &mut Fork::resume(unclaimed(), true);
    assert_eq!(*fork.state(), ListingClaims("b/epochs".into()));
    step(fork, NoClaims, ListingClaims("a/epochs".into()));
    step(fork, ClaimsFound, WritingHold("b/holds/new".into()));
    step(fork, Done, WritingHold("a/holds/new".into()));
    step(fork, Done, Held);
}

#[test]
fn a_cluster_with_remote_records_does_not_fork_in_a_store_without_its_claims() {
    let fork = &mut Fork::resume(unclaimed(), true);
    fork.on_event(NoClaims);
    step(fork, NoClaims, WrongStore("a/epochs".into()));
    assert_eq!(*Fork::resume(unclaimed(), false).state(), WritingHold("b/holds/new".into()));
    let first_prefix = PrefixState { is_claimed: false, ..claimed() };
    assert_eq!(*Fork::resume(first_prefix, true).state(), Held);
}

#[test]
fn a_fork_copies_the_tiered_folders_commits_its_end_and_only_then_releases_its_holds() {
    let fork = &mut Fork::resume(PrefixState { finished_holds: strings(["x"]), ..forking() }, true);
    assert_eq!(*fork.state(), ListingFolders);
    let listed = FoldersListed([4, 0, 9, 1, 2, 3, 0].map(folder).into());
    step(fork, listed, CopyingFolders([0, 1, 2, 3].map(partition).into()));
    step(fork, Done, CopyingFolders(vec![partition(4)]));
    step(fork, Done, CheckingClaim);
    step(fork, Done, WritingPoint);
    let point = KeptPoint { id: object(5, 1), ..KeptPoint::default() };
    let ended = PrefixState { points: vec![point], ..claimed() };
    let holds = strings(["x", "b/holds/new", "a/holds/new"]);
    let copied = PrefixState { finished_holds: holds.clone(), ..ended.clone() };
    step(fork, PointWritten(point), CommittingEnd(copied.clone()));
    for key in holds {
        step(fork, Done, ReleasingHold(key));
    }
    step(fork, Done, ForgettingHolds(ended.clone()));
    step(fork, Done, Ended);

    assert_eq!(*Fork::resume(copied, true).state(), ReleasingHold("x".into()));
    assert_eq!(*Fork::resume(ended, true).state(), Ended);
}

fn chunk_object(start: u64) -> LogObject {
    (ObjectKind::Chunk, id(start))
}

/// Returns the listing of the chunks with these first offsets and sizes.
fn listed(sizes: &[(u64, u64)]) -> FolderCopyEvent {
    let sizes = sizes.iter().map(|&(start, bytes)| (chunk_object(start), bytes));
    FolderCopyEvent::Listed(sizes.collect())
}

#[track_caller]
fn step_copy(copy: &mut FolderCopy, event: FolderCopyEvent, expected: FolderCopyState) {
    copy.on_event(event);
    assert_eq!(*copy.state(), expected);
}

#[test]
fn a_fork_copies_what_is_missing_or_too_short_and_reports_what_no_source_has() {
    use {FolderCopyEvent::*, FolderCopyState::*};
    let objects = |starts: &[u64]| Vec::from_iter(starts.iter().copied().map(chunk_object));
    let copying =
        |source: &str, starts| Copying { source: source.into(), objects: objects(starts) };
    let copy = &mut FolderCopy::new(&forking(), partition(0));
    assert_eq!(*copy.state(), ListingTarget);
    step_copy(copy, listed(&[(0, 9), (1, 8), (2, 10)]), ListingSource("b".into()));
    let in_source = listed(&[0, 1, 2, 3, 4, 5, 6].map(|start| (start, 9)));
    step_copy(copy, in_source, copying("b", &[1, 3, 4, 5]));
    step_copy(copy, Copied(objects(&[1, 3])), copying("b", &[6]));
    step_copy(copy, Copied(objects(&[6])), ListingSource("a".into()));
    step_copy(copy, listed(&[(3, 9), (4, 9)]), copying("a", &[4]));
    step_copy(copy, Copied(objects(&[4])), ListingCopies);
    let found = listed(&[(0, 9), (1, 9), (2, 10), (3, 9), (4, 9), (6, 9), (7, 9)]);
    step_copy(copy, found, ReadingExtents);
    let extents = [4, 5, 6, 7].map(|start| chunk(start..start + 1, 1, 1));
    step_copy(copy, ExtentsRead(extents.into()), Ended(vec![chunk(5..6, 1, 1)]));
}

#[test]
fn a_copy_that_the_store_does_not_list_with_its_size_fails_the_fork() {
    let key = keys::object("new", partition(0), ObjectKind::Chunk, id(0));
    for found in [listed(&[]), listed(&[(0, 8)])] {
        let copy = &mut FolderCopy::new(&forking(), partition(0));
        let copied = FolderCopyEvent::Copied(vec![chunk_object(0)]);
        for event in [listed(&[]), listed(&[(0, 9)]), copied, listed(&[])] {
            copy.on_event(event);
        }
        let error = MaintenanceError::IncompleteCopy(key.clone());
        step_copy(copy, found, FolderCopyState::Failed(error));
    }
}

proptest! {
    /// Each controller dies after some actions, except the last one.
    #[test]
    fn a_source_is_held_until_all_its_folders_are_copied_whenever_controllers_die(
        lives in vec(1..8_usize, 0..12),
        folders in 0..9_i32,
    ) {
        let mut committed = unclaimed();
        let mut holds = BTreeSet::new();
        let mut copied = BTreeSet::new();
        for actions in lives.into_iter().chain([30]) {
            let mut fork = Fork::resume(committed.clone(), true);
            for _ in 0..actions {
                let mut event = Done;
                match fork.state().clone() {
                    ListingClaims(_) => event = ClaimsFound,
                    WritingHold(key) => _ = holds.insert(key),
                    Held => {
                        committed.is_claimed = true;
                        fork = Fork::resume(committed.clone(), true);
                        continue;
                    }
                    ListingFolders => event = FoldersListed((0..folders).map(folder).collect()),
                    CopyingFolders(ids) => copied.extend(ids),
                    CheckingClaim => {}
                    WritingPoint => event = PointWritten(KeptPoint::default()),
                    CommittingEnd(next) | ForgettingHolds(next) => committed = next,
                    ReleasingHold(key) => _ = holds.remove(&key),
                    Ended | WrongStore(_) => break,
                }
                fork.on_event(event);
                if committed.sources.is_empty() {
                    prop_assert_eq!(&copied, &(0..folders).map(partition).collect::<BTreeSet<_>>());
                } else if committed.is_claimed {
                    prop_assert_eq!(holds.len(), 2);
                }
            }
        }
        prop_assert_eq!(committed, PrefixState { points: vec![KeptPoint::default()], ..claimed() });
        prop_assert!(holds.is_empty());
    }
}
