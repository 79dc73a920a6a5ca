//! Tests the order of a sweep's steps, which points and packs it deletes, and the guard of holds.

use std::collections::BTreeSet;

use proptest::{collection::vec, prelude::*};
use tidelog_remote::{
    holds::Holds,
    keys,
    maintenance::{
        MaintenanceError,
        deletion::{Deletion, DeletionEvent, DeletionState},
        sweep::{
            Base, BaseNames, BasePoints, Sweep, SweepEvent, SweepEvent::*, SweepProgress,
            SweepState, SweepState::*,
        },
    },
    restore_point::RestorePoint,
};
use tidelog_types::{
    backup::{BackupChain, PointName},
    remote_log::{KeptPoint, ObjectId, SweepEpoch},
};

use super::{object, partition, restore_point, strings};

/// Returns the name of a complete restore point, which is from the epoch of its sequence number.
fn name(sequence: u32) -> PointName {
    PointName { sequence: sequence.into(), time_ms: 0, id: object(sequence, 0), is_complete: true }
}

fn chain(sequence: u32) -> BackupChain {
    BackupChain::default().with_point(name(sequence))
}

/// Returns a base of epoch 10.
fn kept(backups: BackupChain) -> KeptPoint {
    KeptPoint { id: object(10, 0), backups, ..KeptPoint::default() }
}

fn holds<const N: usize>(names: [&str; N]) -> Holds {
    Holds(strings(names).into_iter().collect())
}

fn listed(sequences: impl IntoIterator<Item = u32>) -> SweepEvent {
    RestorePointsListed { names: sequences.into_iter().map(name).collect(), chain: chain(20) }
}

fn after(backups: BackupChain, events: impl IntoIterator<Item = SweepEvent>) -> Sweep {
    let mut sweep = Sweep::new("new", kept(backups), None);
    for event in [PointsListed(Vec::new()), Deleted(0), ChainRead(chain(20))] {
        sweep.on_event(event);
    }
    events.into_iter().for_each(|event| sweep.on_event(event));
    sweep
}

#[track_caller]
fn step(sweep: &mut Sweep, event: SweepEvent, expected: SweepState) {
    sweep.on_event(event);
    assert_eq!(*sweep.state(), expected);
}

#[test]
fn the_sweep_deletes_expired_points_then_looks_for_holds_and_only_then_deletes_objects() {
    let sweep = &mut Sweep::new("new", kept(chain(9)), None);
    assert_eq!(*sweep.state(), ListingPoints);
    let points = PointsListed(vec![object(9, 0), object(10, 0), object(10, 1)]);
    step(sweep, points, DeletingPoints(vec![keys::point("new", object(9, 0))]));
    step(sweep, Deleted(1), ReadingChain);
    step(sweep, ChainRead(chain(20)), ListingRestorePoints);
    step(
        sweep,
        listed([8, 9, 20]),
        DeletingRestorePoints(vec![keys::restore_point("new", name(8))]),
    );
    step(sweep, Deleted(1), ListingHolds);
    let released = DeletingReleasedHolds(strings(["new/holds/a"]));
    step(sweep, HoldsListed(holds(["a", "a.released"])), released);
    let names = BaseNames { point: object(10, 0), restore_point: Some(name(9)), complete: None };
    step(sweep, Deleted(1), ReadingBase(names));
    let points = BasePoints {
        restore_point: Some(restore_point(None, &[object(1, 1)])),
        earlier: vec![restore_point(None, &[object(1, 2)])],
        ..BasePoints::default()
    };
    step(sweep, BaseRead(points.clone()), ListingPacks);
    assert_eq!(*sweep.base(), Base { epoch: SweepEpoch(9), points });
    let packs = BTreeSet::from([object(1, 1), object(1, 2), object(7, 0), object(8, 0)]);
    let unused = vec![keys::pack("new", object(7, 0)), keys::damage_marker("new", object(7, 0))];
    step(sweep, PacksListed { stored: packs.clone(), damaged: packs }, DeletingPacks(unused));
    step(sweep, Deleted(2), ListingFolders);
    let folders = FoldersListed([4, 3, 2, 1, 0].map(partition).into());
    step(sweep, folders, SweepingFolders([0, 1, 2, 3].map(partition).into()));
    step(sweep, Deleted(5), SweepingFolders(vec![partition(4)]));
    step(sweep, Deleted(10), Ended(17));
}

#[test]
fn a_hold_stops_the_sweep_and_a_damaged_base_ends_it() {
    let held = Failed(MaintenanceError::Held("copy".into()));
    step(&mut after(chain(9), [listed([9]), Deleted(0)]), HoldsListed(holds(["copy"])), held);
    let events = [listed([9]), Deleted(0), HoldsListed(holds([])), Deleted(0)];
    step(&mut after(chain(9), events), PointDamaged, Ended(0));
}

#[test]
fn the_base_has_the_newest_and_the_newest_complete_point_of_its_time_or_else_the_first_later_one() {
    let partial = PointName { is_complete: false, ..name(9) };
    for (backups, restore_point, complete, epoch) in [
        (chain(8).with_point(partial), partial, Some(name(8)), 9),
        (BackupChain::default(), name(12), None, 10),
    ] {
        let events = [listed([12, 20]), Deleted(0), HoldsListed(holds([])), Deleted(0)];
        let mut sweep = after(backups, events);
        let names =
            BaseNames { point: object(10, 0), restore_point: Some(restore_point), complete };
        assert_eq!(*sweep.state(), ReadingBase(names));
        sweep.on_event(BaseRead(BasePoints::default()));
        assert_eq!(sweep.base().epoch, SweepEpoch(epoch));
    }
}

#[test]
fn an_expired_point_that_the_store_does_not_delete_keeps_its_objects() {
    let events = [listed(1..=9), Deleted(7)];
    let sweep = &mut after(chain(9), events);
    assert_eq!(*sweep.state(), ListingUndeletedPoints);
    for event in [listed(2..=9), HoldsListed(holds([])), Deleted(0)] {
        sweep.on_event(event);
    }
    let point = |random| restore_point(None, &[object(0, random)]);
    step(sweep, BaseRead(BasePoints::default()), ReadingUndeletedPoint(name(2)));
    step(sweep, RestorePointRead(point(2)), ReadingUndeletedPoint(name(3)));
    step(sweep, PointDamaged, ReadingUndeletedPoint(name(4)));
    step(sweep, RestorePointRead(point(4)), ReadingUndeletedPoint(name(5)));
    // The fourth point stands for the later ones.
    step(sweep, RestorePointRead(point(5)), ListingPacks);
    let points = BasePoints { earlier: [2, 4, 5].map(point).into(), ..BasePoints::default() };
    assert_eq!(*sweep.base(), Base { epoch: SweepEpoch(5), points });
}

#[test]
#[should_panic(expected = "has expired with")]
fn the_newest_restore_point_is_never_deleted() {
    let chain = BackupChain { complete: None, ..chain(8) };
    after(self::chain(9), [RestorePointsListed { names: vec![name(8)], chain }]);
}

#[test]
#[should_panic(expected = "has expired with")]
fn the_newest_complete_restore_point_is_never_deleted() {
    let chain = BackupChain { latest: None, ..chain(8) };
    after(self::chain(9), [RestorePointsListed { names: vec![name(8)], chain }]);
}

#[test]
fn without_backups_a_sweep_visits_only_folders_and_resumes_after_the_last_one_of_its_base() {
    let progress = |base, index| SweepProgress { base, last_folder: partition(index) };
    for (base, expected) in [(object(10, 0), &[2][..]), (object(9, 0), &[0, 1, 2])] {
        let sweep = &mut Sweep::new("new", kept(BackupChain::default()), Some(progress(base, 1)));
        sweep.on_event(PointsListed(Vec::new()));
        sweep.on_event(Deleted(0));
        step(sweep, ChainRead(BackupChain::default()), ListingHolds);
        sweep.on_event(HoldsListed(holds([])));
        sweep.on_event(Deleted(0));
        step(sweep, BaseRead(BasePoints::default()), ListingFolders);
        let expected = SweepingFolders(expected.iter().copied().map(partition).collect());
        step(sweep, FoldersListed([0, 1, 2].map(partition).into()), expected);
        assert_eq!(sweep.progress(), Some(progress(object(10, 0), 2)));
    }
}

#[test]
fn each_request_to_delete_follows_a_check_of_the_claim_and_of_the_holds() {
    use {DeletionEvent::*, DeletionState::*};
    let keys = Vec::from_iter((0..2001).map(|number| format!("new/{number}")));
    let mut deletion = Deletion::new("new", keys.clone());
    for (batch, result) in keys.chunks(1000).zip([Deleted, Refused, Deleted]) {
        for (expected, event) in [
            (CheckingClaim, ClaimChecked),
            (ListingHolds, HoldsListed(holds(["a", "a.released"]))),
            (Deleting(batch.to_vec()), result),
        ] {
            assert_eq!(*deletion.state(), expected);
            deletion.on_event(event);
        }
    }
    assert_eq!(*deletion.state(), Ended(1001));
    assert_eq!(*Deletion::new("new", Vec::new()).state(), Ended(0));

    let mut deletion = Deletion::new("new", keys);
    deletion.on_event(ClaimChecked);
    deletion.on_event(HoldsListed(holds(["copy"])));
    assert_eq!(*deletion.state(), Failed(MaintenanceError::Held("copy".into())));
}

#[test]
#[should_panic(expected = "the sweep of new would delete")]
fn the_sweep_deletes_nothing_under_another_prefix() {
    let mut deletion = Deletion::new("new", strings(["old/packs/1"]));
    deletion.on_event(DeletionEvent::ClaimChecked);
    deletion.on_event(DeletionEvent::HoldsListed(holds([])));
}

/// The restore points 1 to 12 and their packs. Each point writes one pack, and needs the two
/// before it too.
struct Store {
    points: BTreeSet<u32>,
    packs: BTreeSet<ObjectId>,
    /// The points that the store refuses to delete.
    locked: BTreeSet<u32>,
}

fn contents(name: PointName) -> RestorePoint {
    let epoch = name.id.epoch.0;
    restore_point(None, &Vec::from_iter((epoch.max(3) - 2..=epoch).map(|epoch| object(epoch, 0))))
}

impl Store {
    fn perform(&mut self, state: &SweepState) -> Option<SweepEvent> {
        Some(match state {
            ListingPoints => PointsListed(Vec::new()),
            DeletingPoints(_) | DeletingReleasedHolds(_) => Deleted(0),
            ReadingChain => ChainRead(chain(12)),
            ListingRestorePoints | ListingUndeletedPoints => listed(self.points.clone()),
            DeletingRestorePoints(keys) => {
                let is_named =
                    |point: &u32| keys.contains(&keys::restore_point("new", name(*point)));
                self.points.retain(|point| self.locked.contains(point) || !is_named(point));
                Deleted(if self.points.iter().any(is_named) { 0 } else { keys.len() })
            }
            ListingHolds => HoldsListed(holds([])),
            ReadingBase(names) => {
                let restore_point = names.restore_point.map(contents);
                BaseRead(BasePoints { restore_point, ..BasePoints::default() })
            }
            ReadingUndeletedPoint(name) => RestorePointRead(contents(*name)),
            ListingPacks => PacksListed { stored: self.packs.clone(), damaged: BTreeSet::new() },
            DeletingPacks(keys) => {
                self.packs.retain(|pack| !keys.contains(&keys::pack("new", *pack)));
                Deleted(keys.len())
            }
            ListingFolders => FoldersListed(Vec::new()),
            SweepingFolders(_) | Ended(_) | Failed(_) => return None,
        })
    }
}

proptest! {
    /// Each sweep has a later base, and its controller dies after some actions.
    #[test]
    fn no_restore_point_names_a_deleted_pack_whenever_controllers_die(
        lives in vec(1..20_usize, 1..12),
        locked in proptest::collection::btree_set(1..12_u32, 0..8),
    ) {
        let packs = (1..=12).map(|epoch| object(epoch, 0)).collect();
        let mut store = Store { points: (1..=12).collect(), packs, locked };
        for (base, actions) in (1..).zip(lives) {
            let kept = KeptPoint { id: object(base, 0), ..kept(chain(base)) };
            let mut sweep = Sweep::new("new", kept, None);
            for _ in 0..actions {
                let Some(event) = store.perform(sweep.state()) else { break };
                sweep.on_event(event);
                for point in &store.points {
                    let needed = contents(name(*point)).packs();
                    prop_assert!(needed.is_subset(&store.packs), "point {}", point);
                }
            }
        }
    }
}
