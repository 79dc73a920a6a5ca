//! The sweep, which alone deletes restore points, packs and the objects of remote logs.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use tidelog_base::lock;
use tidelog_metadata::StoreState;
use tidelog_remote::{
    holds::Holds,
    keys,
    point::Point,
    restore_point::RestorePoint,
    sweep::{is_expired, is_old, is_restore_point_expired, may_delete},
};
use tidelog_types::{
    TopicIdPartition,
    backup::{BackupChain, PointName},
    remote_log::{KeptPoint, SweepEpoch},
};
use tracing::info;

use super::{FOLDERS_IN_FLIGHT, Maintenance, TickError, check_claim};
use crate::remote_store::{Activity, RemoteError, RemoteStore};

/// The most keys in one request to delete, as in S3.
const DELETIONS_MAX: usize = 1000;
/// The most expired restore points that a sweep reads, if the store refuses to delete them.
const UNDELETED_POINTS_MAX: usize = 4;

/// The oldest states that are kept. An old object that they don't reach is in no later state.
struct Base {
    /// Objects are old if they are from two epochs before this one.
    epoch: SweepEpoch,
    point: Point,
    restore_point: Option<RestorePoint>,
    /// The last complete point before `restore_point`, if that is partial, and the expired points
    /// that the store has refused to delete.
    earlier: Vec<RestorePoint>,
}

impl Maintenance {
    /// Deletes the expired points, and the objects that neither `kept` nor a later state needs.
    pub(super) async fn sweep(
        &mut self,
        state: &StoreState,
        kept: KeptPoint,
    ) -> Result<(), TickError> {
        let (store, prefix) = (&self.store, &state.prefix);
        let listing = store.list(&keys::points_folder(prefix)).await?;
        let points = listing.objects.iter().filter_map(|(name, _)| keys::parse_point(name));
        let expired = points.filter(|id| is_expired(*id, kept.id.epoch));
        let expired: Vec<_> = expired.map(|id| keys::point(prefix, id)).collect();
        self.try_delete(&expired).await?;
        let has_backups = self.node.image.load().backup().chain() != BackupChain::default();
        // A restore writes its hold and then looks for its point. So once the expired points are
        // gone, either that fails or the hold is visible.
        let names = if has_backups { store.restore_points(prefix).await? } else { Vec::new() };
        let (expired, unexpired): (Vec<_>, Vec<_>) =
            names.into_iter().partition(|name| is_restore_point_expired(*name, &kept.backups));
        let chain = self.node.image.load().backup().chain();
        let needed = [chain.latest, chain.complete].into_iter().flatten();
        for name in needed {
            assert!(!expired.contains(&name), "{name} of {chain:?} has expired with {kept:?}");
        }
        let expired = Vec::from_iter(expired.iter().map(|it| keys::restore_point(prefix, *it)));
        let mut undeleted = Vec::new();
        if self.delete_unless_held(state, &expired).await? < expired.len() {
            undeleted = store.restore_points(prefix).await?;
            undeleted.retain(|name| is_restore_point_expired(*name, &kept.backups));
        }
        let holds = check_not_held(store, prefix).await?;
        match store.delete(holds.unused().iter().map(|it| keys::hold(prefix, it)).collect()).await {
            Err(error) if error.is_refused_delete() => {} // they may be young, and have no records
            deleted => deleted?,
        }
        let oldest = kept.backups.latest.or(unexpired.first().copied());
        let base = read_base(store, prefix, kept, oldest).await;
        let damage = base.as_ref().err().filter(|error| error.is_damage());
        store.health.record(Activity::Maintain, "sweep", damage);
        if damage.is_some() {
            return Ok(()); // the next base catches up
        }
        let mut base = base?;
        base.protect(store, prefix, &undeleted).await?;

        let mut objects = if has_backups { self.sweep_packs(state, &base).await? } else { 0 };
        let mut folders = list_logs(store, prefix).await?;
        if let Some((_, last)) = self.sweep_progress.filter(|progress| progress.0 == kept.id) {
            folders.retain(|id| *id > last);
        }
        for group in folders.chunks(FOLDERS_IN_FLIGHT) {
            self.check_current(state)?;
            let results =
                join_all(group.iter().map(|id| self.sweep_folder(state, &base, *id))).await;
            // A folder that fails waits for the next base, so that it can't block those after it.
            self.sweep_progress = group.last().map(|last| (kept.id, *last));
            for (id, result) in group.iter().zip(results) {
                self.report(*id, result.as_ref().err().filter(|error| error.is_damage()));
                objects += result.or_else(|it| if it.is_damage() { Ok(0) } else { Err(it) })?;
            }
        }
        if objects > 0 {
            info!(objects, "deleted unused objects from the remote store");
        }
        Ok(())
    }

    /// Fails for as long as the store refuses the last keys that it has refused, so that `status`
    /// shows it. The other ones wait for the next sweep.
    pub(super) async fn retry_refused(&self, state: &StoreState) -> Result<(), RemoteError> {
        let keys = lock(&self.refused).clone();
        if keys.first().is_some_and(|key| key.starts_with(&state.prefix)) {
            check_not_held(&self.store, &state.prefix).await?;
            self.store.delete(keys).await?;
        }
        lock(&self.refused).clear();
        Ok(())
    }

    /// Deletes the packs that no kept restore point needs, and returns how many.
    async fn sweep_packs(&self, state: &StoreState, base: &Base) -> Result<usize, RemoteError> {
        let packs = self.store.packs(&state.prefix).await?;
        let points = base.earlier.iter().chain(&base.restore_point);
        let needed = BTreeSet::from_iter(points.flat_map(RestorePoint::packs));
        let is_unused = |id: &&_| is_old(**id, base.epoch) && !needed.contains(*id);
        let markers = packs.damaged.iter().filter(is_unused);
        let markers = markers.map(|id| keys::damage_marker(&state.prefix, *id));
        let unused = packs.stored.iter().filter(is_unused).map(|id| keys::pack(&state.prefix, *id));
        let unused = Vec::from_iter(unused.chain(markers));
        self.delete_unless_held(state, &unused).await
    }

    /// Sweeps one log's folder, and returns how many objects it has deleted. It deletes none unless
    /// it can read the manifests and pages of both the base and the current image.
    async fn sweep_folder(
        &self,
        state: &StoreState,
        base: &Base,
        id: TopicIdPartition,
    ) -> Result<usize, RemoteError> {
        let (store, prefix) = (&self.store, &state.prefix);
        let listing = store.list(&keys::log_folder(prefix, id)).await?;
        let names = listing.objects.into_iter();
        let objects: Vec<_> = names.filter_map(|(name, _)| keys::parse_name(&name)).collect();
        let old = objects.iter().filter(|(_, object)| is_old(*object, base.epoch)).count();
        let image = self.node.image.load_full();
        let backup = base.restore_point.as_ref().map(|point| point.partition(id));
        let (base_log, backup_log) =
            (base.point.logs.get(&id).copied(), backup.flatten().and_then(|it| it.copy.remote));
        // A restore adds objects with old names, which the base can't know. It adds a new one too.
        let may_be_restored = image.backup().last_restore().is_some()
            && old < objects.len()
            && (base_log.is_none() || backup.is_some() && backup_log.is_none());
        // The next leader may have to adopt a manifest that the metadata has forgotten.
        let is_offline = image.topics().partition(id).is_some_and(|it| it.leader.is_none());
        let is_outdated = backup.flatten().is_some_and(|it| it.failure.is_some());
        if old == 0 || may_be_restored || is_offline || is_outdated {
            return Ok(0);
        }
        let (folder, current_log) = (store.folder(&image, id), image.remote().log(id));
        let reached = folder.reached_by(current_log).await;
        let mut reached =
            reached.inspect_err(|error| _ = store.record_damage(&image, id, error))?;
        let earlier = Vec::from_iter(base.earlier.iter().map(|it| it.partition(id)?.copy.remote));
        for log in [base_log, backup_log].into_iter().chain(earlier) {
            if log != current_log {
                reached.append(&mut folder.reached_by(log).await?);
            }
        }
        let unused = objects.into_iter().filter(|it| may_delete(*it, base.epoch, &reached));
        let unused = Vec::from_iter(unused.map(|(kind, it)| keys::object(prefix, id, kind, it)));
        self.delete_unless_held(state, &unused).await
    }

    /// Returns how many of the objects are known to be deleted.
    async fn delete_unless_held(
        &self,
        state: &StoreState,
        keys: &[String],
    ) -> Result<usize, RemoteError> {
        let store = &self.store;
        let mut deleted = 0;
        for batch in keys.chunks(DELETIONS_MAX) {
            // A sweep can take hours, during which a copy of the cluster may start.
            check_claim(store, state).await?;
            check_not_held(store, &state.prefix).await?;
            let foreign = batch.iter().find(|key| !key.starts_with(&state.prefix));
            assert!(foreign.is_none(), "the sweep of {} would delete {foreign:?}", state.prefix);
            deleted += self.try_delete(batch).await?;
        }
        Ok(deleted)
    }

    /// Returns the number of keys, or 0 if the store refuses any. That doesn't stop the sweep.
    async fn try_delete(&self, keys: &[String]) -> Result<usize, RemoteError> {
        match self.store.delete(keys.to_vec()).await {
            Err(error) if error.is_refused_delete() => {
                *lock(&self.refused) = keys.to_vec();
                Ok(0)
            }
            deleted => deleted.map(|()| keys.len()),
        }
    }
}

impl Base {
    /// Keeps the objects of these expired points, oldest first, because a restore can choose them.
    /// The last point that is read stands for all later ones, as the base does.
    async fn protect(
        &mut self,
        store: &RemoteStore,
        prefix: &str,
        points: &[PointName],
    ) -> Result<(), RemoteError> {
        for (index, name) in points.iter().enumerate() {
            match store.restore_point(prefix, *name).await {
                Err(error) if error.is_damage() => continue,
                point => self.earlier.push(point?),
            }
            if index + 1 >= UNDELETED_POINTS_MAX {
                self.epoch = self.epoch.min(name.id.epoch);
                break;
            }
        }
        Ok(())
    }
}

async fn read_base(
    store: &RemoteStore,
    prefix: &str,
    KeptPoint { id, backups, .. }: KeptPoint,
    oldest: Option<PointName>,
) -> Result<Base, RemoteError> {
    let key = keys::point(prefix, id);
    let bytes = store.get(&key, None).await?;
    let point = Point::decode(id, &bytes).map_err(|cause| RemoteError::Format { key, cause })?;
    let earlier = match backups.complete.filter(|name| Some(*name) != oldest) {
        Some(name) => vec![store.restore_point(prefix, name).await?],
        None => Vec::new(),
    };
    let Some(name) = oldest else {
        return Ok(Base { epoch: id.epoch, point, restore_point: None, earlier });
    };
    let restore_point = Some(store.restore_point(prefix, name).await?);
    Ok(Base { epoch: id.epoch.min(name.id.epoch), point, restore_point, earlier })
}

/// Lists the partitions that have a folder under a prefix, in order.
pub(super) async fn list_logs(
    store: &RemoteStore,
    prefix: &str,
) -> Result<Vec<TopicIdPartition>, RemoteError> {
    let folders = store.list(&keys::logs_folder(prefix)).await?.folders;
    let mut ids = Vec::from_iter(folders.iter().filter_map(|name| keys::parse_log_folder(name)));
    ids.sort_unstable();
    Ok(ids)
}

/// A hold fails the sweep, which is therefore reported, and repeated until the hold is gone.
async fn check_not_held(store: &RemoteStore, prefix: &str) -> Result<Holds, RemoteError> {
    let holds = store.holds(prefix).await?;
    let Some(holder) = holds.active().into_iter().next() else { return Ok(holds) };
    Err(RemoteError::Other(format!(
        "a restore from this cluster's backup, or a copy of this cluster, holds its prefix in the \
         remote store (a hold protects this cluster's objects from deletion), so this cluster \
         deletes no objects there; if that restore or copy has ended, run `tidelog backup release \
         {holder}`"
    )))
}
