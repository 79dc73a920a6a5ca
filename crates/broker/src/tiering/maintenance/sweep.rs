//! The sweep, which alone deletes restore points, packs and the objects of remote logs.

use futures_util::future::join_all;
use tidelog_metadata::StoreState;
use tidelog_remote::{
    keys,
    point::Point,
    restore_point::RestorePoint,
    sweep::{is_expired, is_held, is_old, is_restore_point_expired, may_delete},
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

/// The oldest states that are kept. An old object that they don't reach is in no later state.
struct Base {
    /// Objects are old if they are from two epochs before this one.
    epoch: SweepEpoch,
    point: Point,
    restore_point: Option<RestorePoint>,
    /// The last complete point before `restore_point`, if that is partial.
    complete: RestorePoint,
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
        store.delete(expired).await?;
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
        self.delete_unless_held(state, &expired).await?;
        check_not_held(store, prefix).await?;
        let oldest = kept.backups.latest.or(unexpired.first().copied());
        let base = read_base(store, prefix, kept, oldest).await;
        let damage = base.as_ref().err().filter(|error| error.is_damage());
        store.health.record(Activity::Maintain, "sweep", damage);
        if damage.is_some() {
            return Ok(()); // the next base catches up
        }
        let base = base?;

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

    /// Deletes the packs that no kept restore point needs, and returns how many.
    async fn sweep_packs(&self, state: &StoreState, base: &Base) -> Result<usize, RemoteError> {
        let packs = self.store.packs(&state.prefix).await?;
        let mut needed = base.complete.packs();
        needed.extend(base.restore_point.iter().flat_map(RestorePoint::packs));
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
        let mut reached = folder.reached_by(base_log).await?;
        let complete_log = base.complete.partition(id).and_then(|it| it.copy.remote);
        for log in [current_log, backup_log, complete_log] {
            if log != base_log {
                reached.append(&mut folder.reached_by(log).await?);
            }
        }
        let unused = objects.into_iter().filter(|it| may_delete(*it, base.epoch, &reached));
        let unused = Vec::from_iter(unused.map(|(kind, it)| keys::object(prefix, id, kind, it)));
        self.delete_unless_held(state, &unused).await
    }

    /// Returns how many of the objects it has deleted.
    async fn delete_unless_held(
        &self,
        state: &StoreState,
        keys: &[String],
    ) -> Result<usize, RemoteError> {
        let store = &self.store;
        for batch in keys.chunks(DELETIONS_MAX) {
            // A sweep can take hours, during which a copy of the cluster may start.
            check_claim(store, state).await?;
            check_not_held(store, &state.prefix).await?;
            let foreign = batch.iter().find(|key| !key.starts_with(&state.prefix));
            assert!(foreign.is_none(), "the sweep of {} would delete {foreign:?}", state.prefix);
            store.delete(batch.to_vec()).await?;
        }
        Ok(keys.len())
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
    let complete = match backups.complete.filter(|name| Some(*name) != oldest) {
        Some(name) => store.restore_point(prefix, name).await?,
        None => RestorePoint::default(),
    };
    let Some(name) = oldest else {
        return Ok(Base { epoch: id.epoch, point, restore_point: None, complete });
    };
    let restore_point = Some(store.restore_point(prefix, name).await?);
    Ok(Base { epoch: id.epoch.min(name.id.epoch), point, restore_point, complete })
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
async fn check_not_held(store: &RemoteStore, prefix: &str) -> Result<(), RemoteError> {
    let holds = store.list(&keys::holds_folder(prefix)).await?.objects;
    if !is_held(&holds) {
        return Ok(());
    }
    let holder = &holds[0].0;
    Err(RemoteError::Other(format!(
        "a restore from this cluster's backup, or a copy of this cluster, holds its prefix in the \
         remote store (a hold protects this cluster's objects from deletion), so this cluster \
         deletes no objects there; if that restore or copy has ended, run `tidelog backup release \
         {holder}`"
    )))
}
