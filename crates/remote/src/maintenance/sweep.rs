//! The sweep, which alone deletes restore points, packs and the objects of remote logs.
//!
//! Its *base* is the newest sweep point that is as old as `backup.retention.ms`. It deletes what
//! names an object before it deletes that object, so a crash in any state leaves no restore point
//! without its objects:
//!
//! 1. `ListingPoints` to `DeletingRestorePoints` delete the points from before the base.
//! 2. `ListingHolds` fails if a restore or a fork holds the prefix. A restore writes its hold and
//!    then looks for its point, so either it finds no point, or the sweep sees its hold.
//! 3. `ReadingBase` and `ReadingUndeletedPoint` read the oldest points that remain.
//! 4. `DeletingPacks` and `SweepingFolders` delete the old objects that none of those reaches.
//!
//! Only the deletions are durable. The tick commits `is_swept` afterwards, so a new controller
//! repeats the whole sweep. The same node skips the folders that it has visited already.

use std::collections::{BTreeSet, VecDeque};

use tidelog_types::{
    TopicIdPartition,
    backup::{BackupChain, PointName},
    remote_log::{KeptPoint, ObjectId, SweepEpoch},
};

use super::{FOLDERS_IN_FLIGHT, MaintenanceError, deletion::check_not_held, take_group};
use crate::{
    holds::Holds,
    keys,
    point::Point,
    restore_point::RestorePoint,
    sweep::{is_expired, is_old, is_restore_point_expired},
};

/// The most expired restore points that a sweep reads, if the store refuses to delete them.
const UNDELETED_POINTS_MAX: usize = 4;

/// What the shell has to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SweepState {
    /// Lists the sweep points.
    ListingPoints,
    /// Deletes the sweep points with these keys. No other cluster reads them, so holds don't apply.
    DeletingPoints(Vec<String>),
    /// Reads the chain of restore points in the published metadata.
    ReadingChain,
    /// Lists the restore points.
    ListingRestorePoints,
    /// Runs a [`super::deletion`] of the restore points with these keys.
    DeletingRestorePoints(Vec<String>),
    /// Lists the restore points again, because the store has refused to delete some.
    ListingUndeletedPoints,
    /// Lists the holds on the prefix.
    ListingHolds,
    /// Deletes the released holds and their markers, with these keys, if the store allows it.
    DeletingReleasedHolds(Vec<String>),
    /// Reads the points of the base.
    ReadingBase(BaseNames),
    /// Reads an expired restore point that still exists, because a restore can choose it.
    ReadingUndeletedPoint(PointName),
    /// Lists the packs.
    ListingPacks,
    /// Runs a [`super::deletion`] of the packs and the damage markers with these keys.
    DeletingPacks(Vec<String>),
    /// Lists the folders of the remote logs.
    ListingFolders,
    /// Runs a [`super::folder_sweep`] for each of these folders.
    SweepingFolders(Vec<TopicIdPartition>),
    /// The sweep has ended, and has deleted this many packs and objects of remote logs.
    Ended(usize),
    /// The sweep has stopped, and must be repeated.
    Failed(MaintenanceError),
}

/// The result of the shell's action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SweepEvent {
    /// The store has these sweep points.
    PointsListed(Vec<ObjectId>),
    /// This many objects are known to be gone.
    Deleted(usize),
    /// The metadata has this chain.
    ChainRead(BackupChain),
    /// The store has these restore points.
    RestorePointsListed {
        /// The points, oldest first.
        names: Vec<PointName>,
        /// The chain in the metadata after the listing.
        chain: BackupChain,
    },
    /// The prefix has these holds.
    HoldsListed(Holds),
    /// The points of the base were read.
    BaseRead(BasePoints),
    /// The restore point was read.
    RestorePointRead(RestorePoint),
    /// A point is missing or damaged.
    PointDamaged,
    /// The store has these packs.
    PacksListed {
        /// The packs.
        stored: BTreeSet<ObjectId>,
        /// The packs that have a damage marker.
        damaged: BTreeSet<ObjectId>,
    },
    /// These partitions have a folder.
    FoldersListed(Vec<TopicIdPartition>),
}

/// The names of the oldest points that are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BaseNames {
    /// The sweep point.
    pub point: ObjectId,
    /// The newest restore point at the time of the sweep point, or else the first one after it.
    pub restore_point: Option<PointName>,
    /// The last complete restore point before that one, if that one is partial.
    pub complete: Option<PointName>,
}

/// The contents of the points in [`BaseNames`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BasePoints {
    /// The sweep point.
    pub point: Point,
    /// The restore point.
    pub restore_point: Option<RestorePoint>,
    /// The complete point, to which the sweep adds the expired points that still exist.
    pub earlier: Vec<RestorePoint>,
}

/// The oldest states that are kept. An old object that they don't reach is in no later state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Base {
    /// Objects are old if they are from two epochs before this one.
    pub epoch: SweepEpoch,
    /// The states.
    pub points: BasePoints,
}

/// How far a node has come in a sweep that an error may have interrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SweepProgress {
    /// The sweep point of the base.
    pub base: ObjectId,
    /// The last folder that the sweep has visited.
    pub last_folder: TopicIdPartition,
}

/// One sweep.
#[derive(Debug)]
pub struct Sweep {
    state: SweepState,
    prefix: String,
    kept: KeptPoint,
    progress: Option<SweepProgress>,
    has_backups: bool,
    first_unexpired: Option<PointName>,
    /// The expired restore points that still exist and are not read yet, oldest first.
    undeleted: VecDeque<PointName>,
    undeleted_reads: usize,
    /// Set once the base is read.
    base: Option<Base>,
    unswept: VecDeque<TopicIdPartition>,
    deleted_objects: usize,
}

impl Sweep {
    /// Begins a sweep with the base `kept`. `progress` is that of this node's previous sweep.
    #[must_use]
    pub fn new(prefix: &str, kept: KeptPoint, progress: Option<SweepProgress>) -> Sweep {
        Sweep {
            state: SweepState::ListingPoints,
            prefix: prefix.to_owned(),
            kept,
            progress: progress.filter(|progress| progress.base == kept.id),
            has_backups: false,
            first_unexpired: None,
            undeleted: VecDeque::new(),
            undeleted_reads: 0,
            base: None,
            unswept: VecDeque::new(),
            deleted_objects: 0,
        }
    }

    /// Returns what the shell has to do next.
    #[must_use]
    pub fn state(&self) -> &SweepState {
        &self.state
    }

    /// Returns the base, for the sweeps of the folders.
    #[must_use]
    pub fn base(&self) -> &Base {
        self.base.as_ref().expect("a sweep must read its base before it deletes records")
    }

    /// Returns the progress after the present folders, even if they fail. A folder that fails thus
    /// waits for the next base, and can't block those after it.
    #[must_use]
    pub fn progress(&self) -> Option<SweepProgress> {
        self.progress
    }

    /// Takes the result of the present state's action.
    pub fn on_event(&mut self, event: SweepEvent) {
        use {SweepEvent::*, SweepState::*};
        self.state = match (&self.state, event) {
            (ListingPoints, PointsListed(ids)) => self.delete_expired_points(ids),
            (DeletingPoints(_), Deleted(_)) => ReadingChain,
            (ReadingChain, ChainRead(chain)) => {
                self.has_backups = chain != BackupChain::default();
                if self.has_backups { ListingRestorePoints } else { ListingHolds }
            }
            (ListingRestorePoints, RestorePointsListed { names, chain }) => {
                self.delete_expired_restore_points(&names, chain)
            }
            (DeletingRestorePoints(keys), Deleted(count)) if count < keys.len() => {
                ListingUndeletedPoints
            }
            (DeletingRestorePoints(_), Deleted(_)) => ListingHolds,
            (ListingUndeletedPoints, RestorePointsListed { mut names, .. }) => {
                names.retain(|name| self.has_expired(*name));
                self.undeleted = names.into();
                ListingHolds
            }
            (ListingHolds, HoldsListed(holds)) => self.delete_released_holds(&holds),
            (DeletingReleasedHolds(_), Deleted(_)) => ReadingBase(self.base_names()),
            (&ReadingBase(names), BaseRead(points)) => self.on_base_read(names, points),
            (ReadingBase(_), PointDamaged) => Ended(0), // the next base catches up
            (&ReadingUndeletedPoint(name), RestorePointRead(point)) => self.protect(name, point),
            (ReadingUndeletedPoint(_), PointDamaged) => self.read_next_undeleted_point(),
            (ListingPacks, PacksListed { stored, damaged }) => {
                self.delete_unused_packs(&stored, &damaged)
            }
            (DeletingPacks(_), Deleted(count)) => {
                self.deleted_objects += count;
                ListingFolders
            }
            (ListingFolders, FoldersListed(ids)) => self.on_folders_listed(ids),
            (SweepingFolders(_), Deleted(count)) => {
                self.deleted_objects += count;
                self.sweep_next_folders()
            }
            (state, event) => panic!("a sweep in {state:?} got {event:?}"),
        };
        self.check_invariants();
    }

    /// No restore point that the sweep has read names a deleted pack, and no later one can.
    fn check_invariants(&self) {
        if let SweepState::DeletingPacks(_) | SweepState::SweepingFolders(_) = self.state {
            assert!(self.undeleted.is_empty(), "{:?} would lose objects", self.undeleted);
            assert!(self.base().epoch <= self.kept.id.epoch, "new objects would count as old");
        }
        if let SweepState::DeletingPacks(deleted) = &self.state {
            let deleted: BTreeSet<&String> = deleted.iter().collect();
            for pack in self.needed_packs() {
                let key = keys::pack(&self.prefix, pack);
                assert!(!deleted.contains(&key), "a restore point needs {key}");
            }
        }
    }

    fn delete_expired_points(&self, ids: Vec<ObjectId>) -> SweepState {
        let expired = ids.into_iter().filter(|id| is_expired(*id, self.kept.id.epoch));
        SweepState::DeletingPoints(expired.map(|id| keys::point(&self.prefix, id)).collect())
    }

    fn has_expired(&self, name: PointName) -> bool {
        is_restore_point_expired(name, &self.kept.backups)
    }

    fn delete_expired_restore_points(
        &mut self,
        names: &[PointName],
        chain: BackupChain,
    ) -> SweepState {
        let mut expired = Vec::new();
        for &name in names {
            if self.has_expired(name) {
                let is_needed = chain.latest == Some(name) || chain.complete == Some(name);
                assert!(!is_needed, "{name} of {chain:?} has expired with {:?}", self.kept);
                expired.push(keys::restore_point(&self.prefix, name));
            } else {
                self.first_unexpired.get_or_insert(name);
            }
        }
        SweepState::DeletingRestorePoints(expired)
    }

    fn delete_released_holds(&self, holds: &Holds) -> SweepState {
        if let Err(error) = check_not_held(holds) {
            return SweepState::Failed(error);
        }
        let unused = holds.unused().into_iter().map(|name| keys::hold(&self.prefix, name));
        SweepState::DeletingReleasedHolds(unused.collect())
    }

    fn base_names(&self) -> BaseNames {
        let BackupChain { latest, complete, .. } = self.kept.backups;
        let restore_point = latest.or(self.first_unexpired);
        let complete = if complete == restore_point { None } else { complete };
        BaseNames { point: self.kept.id, restore_point, complete }
    }

    fn on_base_read(&mut self, names: BaseNames, points: BasePoints) -> SweepState {
        let mut epoch = names.point.epoch;
        if let Some(name) = names.restore_point {
            epoch = epoch.min(name.id.epoch);
        }
        self.base = Some(Base { epoch, points });
        self.read_next_undeleted_point()
    }

    fn read_next_undeleted_point(&mut self) -> SweepState {
        match self.undeleted.pop_front() {
            Some(name) => {
                self.undeleted_reads += 1;
                SweepState::ReadingUndeletedPoint(name)
            }
            None if self.has_backups => SweepState::ListingPacks,
            None => SweepState::ListingFolders,
        }
    }

    /// Keeps the objects of an expired point. The last point that is read stands for all later
    /// ones, as the base does.
    fn protect(&mut self, name: PointName, point: RestorePoint) -> SweepState {
        let base = self.base.as_mut().expect("a sweep must read its base before older points");
        base.points.earlier.push(point);
        if self.undeleted_reads >= UNDELETED_POINTS_MAX {
            base.epoch = base.epoch.min(name.id.epoch);
            self.undeleted.clear();
        }
        self.read_next_undeleted_point()
    }

    fn needed_packs(&self) -> BTreeSet<ObjectId> {
        let BasePoints { restore_point, earlier, .. } = &self.base().points;
        earlier.iter().chain(restore_point).flat_map(RestorePoint::packs).collect()
    }

    fn delete_unused_packs(
        &self,
        stored: &BTreeSet<ObjectId>,
        damaged: &BTreeSet<ObjectId>,
    ) -> SweepState {
        let needed = self.needed_packs();
        let is_unused = |id: &ObjectId| is_old(*id, self.base().epoch) && !needed.contains(id);
        let mut unused = Vec::new();
        for id in stored.iter().copied().filter(is_unused) {
            unused.push(keys::pack(&self.prefix, id));
        }
        for id in damaged.iter().copied().filter(is_unused) {
            unused.push(keys::damage_marker(&self.prefix, id));
        }
        SweepState::DeletingPacks(unused)
    }

    fn on_folders_listed(&mut self, mut ids: Vec<TopicIdPartition>) -> SweepState {
        ids.sort_unstable();
        if let Some(progress) = self.progress {
            ids.retain(|id| *id > progress.last_folder);
        }
        self.unswept = ids.into();
        self.sweep_next_folders()
    }

    fn sweep_next_folders(&mut self) -> SweepState {
        let folders = take_group(&mut self.unswept, FOLDERS_IN_FLIGHT);
        let Some(&last_folder) = folders.last() else {
            return SweepState::Ended(self.deleted_objects);
        };
        self.progress = Some(SweepProgress { base: self.kept.id, last_folder });
        SweepState::SweepingFolders(folders)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "would lose objects")]
    fn no_pack_is_deleted_while_an_existing_point_is_unread() {
        let mut sweep = Sweep::new("prefix", KeptPoint::default(), None);
        sweep.undeleted.push_back(PointName::default());
        sweep.state = SweepState::DeletingPacks(Vec::new());
        sweep.check_invariants();
    }
}
