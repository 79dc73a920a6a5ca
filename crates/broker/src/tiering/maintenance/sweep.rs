//! The sweep, which alone deletes objects of remote logs.

use futures_util::future::join_all;
use tidelog_metadata::StoreState;
use tidelog_remote::{
    ObjectKind, keys,
    manifest::{decode_page, extents_from},
    point::Point,
    sweep::{Reached, is_expired, is_held, is_old, may_delete},
};
use tidelog_types::{
    TopicIdPartition,
    remote_log::{ObjectId, RemoteLog},
};
use tracing::{info, warn};

use super::{FOLDERS_IN_FLIGHT, Maintenance, TickError, check_claim};
use crate::remote_store::{Activity, LogFolder, RemoteError, RemoteStore};

/// The most keys in one request to delete, as in S3.
const DELETIONS_MAX: usize = 1000;

impl Maintenance {
    /// Deletes the expired points, and the objects that neither `base` nor a later image needs.
    pub(super) async fn sweep(
        &mut self,
        state: &StoreState,
        base: ObjectId,
    ) -> Result<(), TickError> {
        let (store, prefix) = (&self.parts.store, &state.prefix);
        let listing = store.list(&keys::points_folder(prefix)).await?;
        let points = listing.objects.iter().filter_map(|(name, _)| keys::parse_point(name));
        let expired = points.filter(|id| is_expired(*id, base.epoch));
        let expired: Vec<_> = expired.map(|id| keys::point(prefix, id)).collect();
        store.delete(expired).await?;
        if has_hold(store, prefix).await? {
            warn!(
                prefix,
                "a copy of this cluster holds its prefix, so nothing is deleted from the remote \
                 store; see `tidelog backup list`"
            );
            return Ok(());
        }
        let point = read_point(store, prefix, base).await;
        let damage = point.as_ref().err().filter(|error| error.is_damage());
        store.health.record(Activity::Maintain, "sweep", damage);
        if damage.is_some() {
            return Ok(()); // the next base catches up
        }
        let point = point?;

        let mut folders = list_logs(store, prefix).await?;
        if let Some((_, last)) = self.sweep_progress.filter(|progress| progress.0 == base) {
            folders.retain(|id| *id > last);
        }
        let mut objects = 0;
        for group in folders.chunks(FOLDERS_IN_FLIGHT) {
            self.check_current(state)?;
            let sweep = |id: &_| self.sweep_folder(state, base, *id, point.logs.get(id).copied());
            let results = join_all(group.iter().map(sweep)).await;
            // A folder that fails waits for the next base, so that it can't block those after it.
            self.sweep_progress = group.last().map(|last| (base, *last));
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

    /// Sweeps one log's folder, and returns how many objects it has deleted. It deletes none unless
    /// it can read the manifests and pages of both the base and the current image.
    async fn sweep_folder(
        &self,
        state: &StoreState,
        base: ObjectId,
        id: TopicIdPartition,
        base_log: Option<RemoteLog>,
    ) -> Result<usize, RemoteError> {
        let (store, prefix) = (&self.parts.store, &state.prefix);
        let listing = store.list(&keys::log_folder(prefix, id)).await?;
        let names = listing.objects.into_iter();
        let mut objects: Vec<_> = names.filter_map(|(name, _)| keys::parse_name(&name)).collect();
        if !objects.iter().any(|(_, object)| is_old(*object, base.epoch)) {
            return Ok(0);
        }
        let image = self.parts.image.load_full();
        // The next leader may have to adopt a manifest that the metadata has forgotten.
        if image.topics().partition(id).is_some_and(|partition| partition.leader.is_none()) {
            return Ok(0);
        }
        let (folder, current_log) = (store.folder(&image, id), image.remote().log(id));
        let mut reached = reached_by(&folder, base_log).await?;
        if current_log != base_log {
            reached.append(&mut reached_by(&folder, current_log).await?);
        }
        objects.retain(|object| may_delete(*object, base.epoch, &reached));
        let mut deleted = 0;
        for batch in objects.chunks(DELETIONS_MAX) {
            // A sweep can take hours, during which a copy of the cluster may start.
            check_claim(store, state).await?;
            if has_hold(store, prefix).await? {
                break;
            }
            let batch = batch.iter().map(|(kind, object)| keys::object(prefix, id, *kind, *object));
            let batch = Vec::from_iter(batch);
            deleted += batch.len();
            store.delete(batch).await?;
        }
        Ok(deleted)
    }
}

/// Reads and verifies a point.
pub(crate) async fn read_point(
    store: &RemoteStore,
    prefix: &str,
    id: ObjectId,
) -> Result<Point, RemoteError> {
    let key = keys::point(prefix, id);
    let bytes = store.get(&key, None).await?;
    Point::decode(id, &bytes).map_err(|cause| RemoteError::Format { key, cause })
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

/// Returns the objects that a remote log needs.
pub(super) async fn reached_by(
    folder: &LogFolder<'_>,
    log: Option<RemoteLog>,
) -> Result<Reached, RemoteError> {
    let log = log.unwrap_or_default();
    let Some(manifest) = log.manifest() else { return Ok(Reached::new()) };
    let mut reached = Reached::from([(ObjectKind::Manifest, manifest)]);
    let extents = folder.manifest(manifest).await?.extents;
    for extent in extents_from(&extents, log.start) {
        reached.insert((extent.kind, extent.id));
        if extent.kind == ObjectKind::Page {
            let page = folder.read(extent.kind, extent.id, None, |it| decode_page(extent, &it));
            let chunks = page.await?;
            reached.extend(extents_from(&chunks, log.start).iter().map(|it| (it.kind, it.id)));
        }
    }
    Ok(reached)
}

async fn has_hold(store: &RemoteStore, prefix: &str) -> Result<bool, RemoteError> {
    Ok(is_held(&store.list(&keys::holds_folder(prefix)).await?.objects))
}
