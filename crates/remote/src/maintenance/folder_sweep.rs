//! Sweeps the folder of one remote log.
//!
//! It deletes the old objects that neither the committed remote log nor a point of the sweep's base
//! reaches, and nothing unless it can read the manifests and pages of all of them. Only the
//! deletions are durable, and the next sweep finds whatever a crash has left.

use std::collections::VecDeque;

use tidelog_types::{TopicIdPartition, remote_log::RemoteLog};

use super::sweep::Base;
use crate::{
    ObjectKind,
    restore_point::{PartitionBackup, RestorePoint},
    sweep::{LogObject, Reached, is_old, may_delete},
};

/// What the shell has to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FolderSweepState {
    /// Lists the folder, and then reads the published metadata.
    Listing,
    /// Reads what the committed remote log reaches. Damage there is a loss to record.
    ReadingCommittedLog(RemoteLog),
    /// Reads what the remote log of a point reaches.
    ReadingKeptLog(RemoteLog),
    /// Runs a [`super::deletion`] of these objects, which ends the folder's sweep.
    Deleting(Vec<LogObject>),
    /// The folder stays as it is.
    Spared(SpareReason),
}

/// The reason why a sweep leaves a whole folder alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpareReason {
    /// All objects are so new that a commit may still add them.
    NothingOld,
    /// A restore adds objects with old names, which the base can't know.
    MayBeRestored,
    /// The partition's next leader may have to adopt a manifest that the metadata has forgotten.
    Offline,
    /// The base's restore point has an earlier state of the partition, because its copy failed.
    BackupOutdated,
}

/// The result of the shell's action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FolderSweepEvent {
    /// The folder was listed.
    Listed(FolderFacts),
    /// The remote log needs these objects.
    LogRead(Reached),
}

/// A folder's objects, and what the metadata said after they were listed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FolderFacts {
    /// The objects. Files with other names are never deleted.
    pub objects: Vec<LogObject>,
    /// The committed remote log, if there is one.
    pub committed: Option<RemoteLog>,
    /// Whether the cluster has ever begun a restore.
    pub has_restored: bool,
    /// Whether the partition exists, and has no leader.
    pub is_offline: bool,
}

/// The sweep of one folder.
#[derive(Debug)]
pub struct FolderSweep<'a> {
    state: FolderSweepState,
    base: &'a Base,
    id: TopicIdPartition,
    objects: Vec<LogObject>,
    /// The remote logs of the base that remain to be read.
    unread: VecDeque<RemoteLog>,
    /// The manifests of the committed remote log and of the base.
    manifests: Vec<LogObject>,
    reached: Reached,
}

impl<'a> FolderSweep<'a> {
    /// Begins to sweep a partition's folder.
    #[must_use]
    pub fn new(base: &'a Base, id: TopicIdPartition) -> FolderSweep<'a> {
        FolderSweep {
            state: FolderSweepState::Listing,
            base,
            id,
            objects: Vec::new(),
            unread: VecDeque::new(),
            manifests: Vec::new(),
            reached: Reached::new(),
        }
    }

    /// Returns what the shell has to do next.
    #[must_use]
    pub fn state(&self) -> &FolderSweepState {
        &self.state
    }

    /// Takes the result of the present state's action.
    pub fn on_event(&mut self, event: FolderSweepEvent) {
        use {FolderSweepEvent::*, FolderSweepState::*};
        self.state = match (&self.state, event) {
            (Listing, Listed(facts)) => match self.reason_to_spare(&facts) {
                Some(reason) => Spared(reason),
                None => self.read_logs(facts),
            },
            (ReadingCommittedLog(_) | ReadingKeptLog(_), LogRead(reached)) => {
                self.reached.extend(reached);
                self.read_next_log()
            }
            (state, event) => panic!("the sweep of a folder in {state:?} got {event:?}"),
        };
        self.check_invariants();
    }

    /// No manifest or restore point names a deleted object: all of them were read, none reaches it,
    /// and the controller accepts no commit that adds it.
    fn check_invariants(&self) {
        let FolderSweepState::Deleting(deleted) = &self.state else { return };
        let id = self.id;
        for manifest in &self.manifests {
            assert!(self.reached.contains(manifest), "the sweep of {id} has not read {manifest:?}");
        }
        for object @ (_, object_id) in deleted {
            assert!(!self.reached.contains(object), "a remote log of {id} needs {object:?}");
            assert!(is_old(*object_id, self.base.epoch), "a commit may add {object:?} to {id}");
        }
    }

    fn reason_to_spare(&self, facts: &FolderFacts) -> Option<SpareReason> {
        let old = facts.objects.iter().filter(|(_, id)| is_old(*id, self.base.epoch)).count();
        // A restore always adds a new object too.
        let has_new_object = old < facts.objects.len();
        if old == 0 {
            Some(SpareReason::NothingOld)
        } else if facts.has_restored && has_new_object && self.is_unknown_to_base() {
            Some(SpareReason::MayBeRestored)
        } else if facts.is_offline {
            Some(SpareReason::Offline)
        } else if self.backup().is_some_and(|backup| backup.failure.is_some()) {
            Some(SpareReason::BackupOutdated)
        } else {
            None
        }
    }

    /// Returns whether the base's sweep point or its restore point lacks this remote log.
    fn is_unknown_to_base(&self) -> bool {
        let points = &self.base.points;
        if !points.point.logs.contains_key(&self.id) {
            return true;
        }
        points.restore_point.as_ref().is_some_and(|point| self.log_in(point).is_none())
    }

    fn backup(&self) -> Option<&PartitionBackup> {
        self.base.points.restore_point.as_ref()?.partition(self.id)
    }

    fn log_in(&self, point: &RestorePoint) -> Option<RemoteLog> {
        point.partition(self.id)?.copy.remote
    }

    fn read_logs(&mut self, facts: FolderFacts) -> FolderSweepState {
        let points = &self.base.points;
        let mut kept = Vec::from_iter(points.point.logs.get(&self.id).copied());
        for point in points.restore_point.iter().chain(&points.earlier) {
            kept.extend(self.log_in(point));
        }
        for log in kept.iter().chain(&facts.committed) {
            self.manifests.extend(log.manifest().map(|id| (ObjectKind::Manifest, id)));
        }
        kept.retain(|log| Some(*log) != facts.committed);
        self.unread = kept.into();
        self.objects = facts.objects;
        match facts.committed {
            Some(log) => FolderSweepState::ReadingCommittedLog(log),
            None => self.read_next_log(),
        }
    }

    fn read_next_log(&mut self) -> FolderSweepState {
        if let Some(log) = self.unread.pop_front() {
            return FolderSweepState::ReadingKeptLog(log);
        }
        let is_unused = |object: &LogObject| may_delete(*object, self.base.epoch, &self.reached);
        FolderSweepState::Deleting(self.objects.iter().copied().filter(is_unused).collect())
    }
}
