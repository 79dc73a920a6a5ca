//! Tests which objects of a remote log's folder the sweep deletes.

use tidelog_remote::{
    ObjectKind,
    maintenance::{
        folder_sweep::{
            FolderFacts, FolderSweep, FolderSweepEvent::*, FolderSweepState, FolderSweepState::*,
            SpareReason::*,
        },
        sweep::{Base, BasePoints},
    },
    point::Point,
    restore_point::{CopyFailure, RestorePoint},
    sweep::LogObject,
};
use tidelog_types::{
    Offset,
    remote_log::{RemoteLog, RemoteRecords, SweepEpoch},
};

use super::{object, partition, restore_point};

/// Returns a remote log with an old manifest.
fn log(number: u64) -> RemoteLog {
    let records = RemoteRecords { manifest: object(1, number), ..RemoteRecords::default() };
    RemoteLog { start: Offset(0), records: Some(records) }
}

fn manifest(number: u64) -> LogObject {
    (ObjectKind::Manifest, object(1, number))
}

fn chunk(epoch: u32) -> LogObject {
    (ObjectKind::Chunk, object(epoch, 0))
}

/// Returns a base of epoch 10.
fn base(log: Option<RemoteLog>, restore_point: Option<RestorePoint>) -> Base {
    let point =
        Point { time_ms: 0, logs: log.map(|log| (partition(0), log)).into_iter().collect() };
    Base { epoch: SweepEpoch(10), points: BasePoints { point, restore_point, earlier: Vec::new() } }
}

fn after_listing(base: &Base, facts: FolderFacts) -> FolderSweepState {
    let mut sweep = FolderSweep::new(base, partition(0));
    sweep.on_event(Listed(facts));
    sweep.state().clone()
}

#[test]
fn no_manifest_or_restore_point_names_a_deleted_object_and_no_commit_can_add_one() {
    let mut base = base(Some(log(2)), Some(restore_point(Some(log(3)), &[])));
    base.points.earlier = [1, 4].map(|number| restore_point(Some(log(number)), &[])).into();
    let mut sweep = FolderSweep::new(&base, partition(0));
    assert_eq!(*sweep.state(), Listing);
    let objects = (1..=5).map(manifest).chain((1..=4).map(chunk)).chain([chunk(8), chunk(9)]);
    let facts =
        FolderFacts { objects: objects.collect(), committed: Some(log(1)), ..Default::default() };
    sweep.on_event(Listed(facts));
    for number in 1..=4 {
        let log = log(number.into());
        let expected = if number == 1 { ReadingCommittedLog(log) } else { ReadingKeptLog(log) };
        assert_eq!(*sweep.state(), expected);
        sweep.on_event(LogRead([manifest(number.into()), chunk(number)].into()));
    }
    assert_eq!(*sweep.state(), Deleting(vec![manifest(5), chunk(8)]));
}

#[test]
fn the_sweep_spares_a_folder_without_old_objects_or_without_a_leader() {
    for (objects, is_offline, expected) in [
        (vec![chunk(9)], false, Spared(NothingOld)),
        (vec![chunk(8), chunk(9)], true, Spared(Offline)),
        (vec![chunk(8), chunk(9)], false, Deleting(vec![chunk(8)])),
    ] {
        let facts = FolderFacts { objects, is_offline, ..FolderFacts::default() };
        assert_eq!(after_listing(&base(None, None), facts), expected);
    }
}

#[test]
fn the_sweep_spares_a_folder_that_a_restore_may_have_filled_since_the_base() {
    let backup = |log| Some(restore_point(log, &[]));
    let known = Some(log(1));
    for (base, has_restored, newest, expected) in [
        (base(None, None), true, 9, Spared(MayBeRestored)),
        (base(None, backup(known)), true, 9, Spared(MayBeRestored)),
        (base(known, backup(None)), true, 9, Spared(MayBeRestored)),
        (base(None, None), false, 9, ReadingCommittedLog(log(1))),
        (base(None, None), true, 8, ReadingCommittedLog(log(1))),
        (base(known, None), true, 9, ReadingCommittedLog(log(1))),
        (base(known, backup(known)), true, 9, ReadingCommittedLog(log(1))),
    ] {
        let objects = vec![chunk(1), chunk(newest)];
        let facts = FolderFacts { objects, committed: known, has_restored, is_offline: false };
        assert_eq!(after_listing(&base, facts), expected, "{base:?}");
    }
}

#[test]
fn the_sweep_spares_a_folder_whose_backup_has_failed_in_the_base() {
    let mut point = restore_point(None, &[]);
    for topic in point.topics.values_mut() {
        topic.partitions[0].failure = Some(CopyFailure::Behind);
    }
    let facts = FolderFacts { objects: vec![chunk(1)], ..FolderFacts::default() };
    assert_eq!(after_listing(&base(None, Some(point)), facts), Spared(BackupOutdated));
}

#[test]
#[should_panic(expected = "has not read")]
fn the_sweep_deletes_nothing_before_it_has_read_every_manifest() {
    let base = base(Some(log(1)), None);
    let mut sweep = FolderSweep::new(&base, partition(0));
    sweep.on_event(Listed(FolderFacts { objects: vec![manifest(1)], ..FolderFacts::default() }));
    sweep.on_event(LogRead([].into()));
}
