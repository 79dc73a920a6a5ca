//! Performs the actions of a [`Sweep`], of each [`FolderSweep`], and of each [`Deletion`].

use futures_util::future::join_all;
use tidelog_base::lock;
use tidelog_metadata::StoreState;
use tidelog_remote::{
    keys,
    maintenance::{
        deletion::{Deletion, DeletionEvent, DeletionState, check_not_held},
        folder_sweep::{FolderFacts, FolderSweep, FolderSweepEvent, FolderSweepState},
        sweep::{Base, BaseNames, BasePoints, Sweep, SweepEvent, SweepState},
    },
    point::Point,
};
use tidelog_types::{TopicIdPartition, backup::PointName, remote_log::KeptPoint};
use tracing::info;

use super::{Maintenance, TickError, check_claim};
use crate::remote_store::{Activity, RemoteError, RemoteStore};

impl Maintenance {
    /// Deletes the expired points, and the objects that neither `kept` nor a later state needs.
    pub(super) async fn sweep(
        &mut self,
        state: &StoreState,
        kept: KeptPoint,
    ) -> Result<(), TickError> {
        use {SweepEvent::*, SweepState::*};
        let prefix = &state.prefix;
        let mut sweep = Sweep::new(prefix, kept, self.sweep_progress);
        loop {
            let event = match sweep.state().clone() {
                ListingPoints => self.list_points(prefix).await?,
                DeletingPoints(keys) => {
                    let count = keys.len();
                    let is_deleted = self.try_delete(keys).await? == DeletionEvent::Deleted;
                    Deleted(if is_deleted { count } else { 0 })
                }
                ReadingChain => ChainRead(self.node.image.load().backup().chain()),
                ListingRestorePoints | ListingUndeletedPoints => {
                    let names = self.store.restore_points(prefix).await?;
                    RestorePointsListed { names, chain: self.node.image.load().backup().chain() }
                }
                DeletingRestorePoints(keys) | DeletingPacks(keys) => {
                    Deleted(self.delete_unless_held(state, keys).await?)
                }
                ListingHolds => HoldsListed(self.store.holds(prefix).await?),
                DeletingReleasedHolds(keys) => self.delete_released_holds(keys).await?,
                ReadingBase(names) => self.read_base(prefix, names).await?,
                ReadingUndeletedPoint(name) => self.read_undeleted_point(prefix, name).await?,
                ListingPacks => {
                    let packs = self.store.packs(prefix).await?;
                    PacksListed { stored: packs.stored, damaged: packs.damaged }
                }
                ListingFolders => FoldersListed(list_logs(&self.store, prefix).await?),
                SweepingFolders(ids) => {
                    self.check_current(state)?;
                    self.sweep_progress = sweep.progress();
                    Deleted(self.sweep_folders(state, sweep.base(), &ids).await?)
                }
                Ended(0) => return Ok(()),
                Ended(objects) => {
                    info!(objects, "deleted unused objects from the remote store");
                    return Ok(());
                }
                Failed(error) => return Err(error.into()),
            };
            sweep.on_event(event);
        }
    }

    /// Fails for as long as the store refuses the last keys that it has refused, so that `status`
    /// shows it. The other ones wait for the next sweep.
    pub(super) async fn retry_refused(&self, state: &StoreState) -> Result<(), RemoteError> {
        let keys = lock(&self.refused).clone();
        if keys.first().is_some_and(|key| key.starts_with(&state.prefix)) {
            check_not_held(&self.store.holds(&state.prefix).await?)?;
            self.store.delete(keys).await?;
        }
        lock(&self.refused).clear();
        Ok(())
    }

    async fn list_points(&self, prefix: &str) -> Result<SweepEvent, RemoteError> {
        let listing = self.store.list(&keys::points_folder(prefix)).await?;
        let ids = listing.objects.iter().filter_map(|(name, _)| keys::parse_point(name));
        Ok(SweepEvent::PointsListed(ids.collect()))
    }

    async fn delete_released_holds(&self, keys: Vec<String>) -> Result<SweepEvent, RemoteError> {
        let count = keys.len();
        match self.store.delete(keys).await {
            Ok(()) => Ok(SweepEvent::Deleted(count)),
            // They may be young, and have no records, so `status` need not show it.
            Err(error) if error.is_refused_delete() => Ok(SweepEvent::Deleted(0)),
            Err(error) => Err(error),
        }
    }

    async fn read_base(&self, prefix: &str, names: BaseNames) -> Result<SweepEvent, RemoteError> {
        let health = &self.store.health;
        match read_base_points(&self.store, prefix, names).await {
            Err(error) if error.is_damage() => {
                health.record(Activity::Maintain, "sweep", Some(&error));
                Ok(SweepEvent::PointDamaged)
            }
            read => {
                health.record(Activity::Maintain, "sweep", None);
                Ok(SweepEvent::BaseRead(read?))
            }
        }
    }

    async fn read_undeleted_point(
        &self,
        prefix: &str,
        name: PointName,
    ) -> Result<SweepEvent, RemoteError> {
        match self.store.restore_point(prefix, name).await {
            Ok(point) => Ok(SweepEvent::RestorePointRead(point)),
            Err(error) if error.is_damage() => Ok(SweepEvent::PointDamaged),
            Err(error) => Err(error),
        }
    }

    /// Returns how many objects were deleted. Damage in a folder is only reported.
    async fn sweep_folders(
        &self,
        state: &StoreState,
        base: &Base,
        ids: &[TopicIdPartition],
    ) -> Result<usize, RemoteError> {
        let results = join_all(ids.iter().map(|id| self.sweep_folder(state, base, *id))).await;
        let mut deleted = 0;
        for (id, result) in ids.iter().zip(results) {
            match result {
                Err(error) if error.is_damage() => self.report(*id, Some(&error)),
                result => {
                    self.report(*id, None);
                    deleted += result?;
                }
            }
        }
        Ok(deleted)
    }

    async fn sweep_folder(
        &self,
        state: &StoreState,
        base: &Base,
        id: TopicIdPartition,
    ) -> Result<usize, RemoteError> {
        let store = &self.store;
        let mut sweep = FolderSweep::new(base, id);
        let mut image = self.node.image.load_full();
        loop {
            let event = match sweep.state().clone() {
                FolderSweepState::Listing => {
                    let listing = store.list(&keys::log_folder(&state.prefix, id)).await?;
                    let names = listing.objects.iter().map(|(name, _)| name.as_str());
                    image = self.node.image.load_full();
                    let partition = image.topics().partition(id);
                    FolderSweepEvent::Listed(FolderFacts {
                        objects: names.filter_map(keys::parse_name).collect(),
                        committed: image.remote().log(id),
                        has_restored: image.backup().last_restore().is_some(),
                        is_offline: partition.is_some_and(|partition| partition.leader.is_none()),
                    })
                }
                FolderSweepState::ReadingCommittedLog(log) => {
                    let reached = store.folder(&image, id).reached_by(log).await;
                    if let Err(error) = &reached {
                        store.record_damage(&image, id, error);
                    }
                    FolderSweepEvent::LogRead(reached?)
                }
                FolderSweepState::ReadingKeptLog(log) => {
                    FolderSweepEvent::LogRead(store.folder(&image, id).reached_by(log).await?)
                }
                FolderSweepState::Deleting(objects) => {
                    let key = |(kind, object_id)| keys::object(&state.prefix, id, kind, object_id);
                    let keys = objects.into_iter().map(key).collect();
                    return self.delete_unless_held(state, keys).await;
                }
                FolderSweepState::Spared(_) => return Ok(0),
            };
            sweep.on_event(event);
        }
    }

    /// Returns how many of the objects are known to be deleted.
    async fn delete_unless_held(
        &self,
        state: &StoreState,
        keys: Vec<String>,
    ) -> Result<usize, RemoteError> {
        let mut deletion = Deletion::new(&state.prefix, keys);
        loop {
            let event = match deletion.state().clone() {
                DeletionState::CheckingClaim => {
                    check_claim(&self.store, state).await?;
                    DeletionEvent::ClaimChecked
                }
                DeletionState::ListingHolds => {
                    DeletionEvent::HoldsListed(self.store.holds(&state.prefix).await?)
                }
                DeletionState::Deleting(keys) => self.try_delete(keys).await?,
                DeletionState::Ended(deleted) => return Ok(deleted),
                DeletionState::Failed(error) => return Err(error.into()),
            };
            deletion.on_event(event);
        }
    }

    /// Remembers the keys for [`Maintenance::retry_refused`] if the store refuses any.
    async fn try_delete(&self, keys: Vec<String>) -> Result<DeletionEvent, RemoteError> {
        match self.store.delete(keys.clone()).await {
            Ok(()) => Ok(DeletionEvent::Deleted),
            Err(error) if error.is_refused_delete() => {
                *lock(&self.refused) = keys;
                Ok(DeletionEvent::Refused)
            }
            Err(error) => Err(error),
        }
    }
}

async fn read_base_points(
    store: &RemoteStore,
    prefix: &str,
    names: BaseNames,
) -> Result<BasePoints, RemoteError> {
    let key = keys::point(prefix, names.point);
    let bytes = store.get(&key, None).await?;
    let point = Point::decode(names.point, &bytes);
    let point = point.map_err(|cause| RemoteError::Format { key, cause })?;
    let mut points = BasePoints { point, restore_point: None, earlier: Vec::new() };
    if let Some(name) = names.complete {
        points.earlier.push(store.restore_point(prefix, name).await?);
    }
    if let Some(name) = names.restore_point {
        points.restore_point = Some(store.restore_point(prefix, name).await?);
    }
    Ok(points)
}

/// Lists the partitions that have a folder under a prefix.
pub(super) async fn list_logs(
    store: &RemoteStore,
    prefix: &str,
) -> Result<Vec<TopicIdPartition>, RemoteError> {
    let folders = store.list(&keys::logs_folder(prefix)).await?.folders;
    Ok(folders.iter().filter_map(|name| keys::parse_log_folder(name)).collect())
}
