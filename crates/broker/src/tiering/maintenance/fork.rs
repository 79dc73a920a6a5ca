//! A fork, which moves a cluster that may be a copy of another one to a prefix of its own.
//!
//! It copies whole folders, because the metadata may be older than the logs. A leader can then
//! adopt a later manifest, before or after the fork has finished.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use tidelog_metadata::StoreState;
use tidelog_remote::{ObjectKind, keys};
use tidelog_types::{TopicIdPartition, remote_log::ObjectId};
use tracing::info;

use super::{FOLDERS_IN_FLIGHT, Maintenance, TickError, check_claim, sweep::list_logs};
use crate::remote_store::{RemoteError, RemoteStore, StoreError};

/// How many objects of one folder are copied at once.
const COPIES_IN_FLIGHT: usize = 4;

/// The objects in a log's folder, with their sizes.
type Sizes = BTreeMap<(ObjectKind, ObjectId), u64>;

impl Maintenance {
    /// Stops the sweeps of the prefixes that the cluster forks from.
    pub(super) async fn hold_sources(&self, state: &StoreState) -> Result<(), RemoteError> {
        let store = &self.store;
        let Some(oldest) = state.sources.last() else { return Ok(()) };
        // In the wrong bucket, or a directory that is not mounted, the fork would copy nothing.
        let mut is_right_store = !self.node.image.load().remote().has_records();
        for source in &state.sources {
            is_right_store = is_right_store
                || !store.list(&keys::claims_folder(source)).await?.objects.is_empty();
        }
        if !is_right_store {
            return Err(RemoteError::wrong_store(&keys::claims_folder(oldest)));
        }
        for source in &state.sources {
            store.mark(&keys::hold(source, &state.prefix), state.prefix.clone().into()).await?;
        }
        Ok(())
    }

    /// Copies what the cluster needs from the sources, if it has any, and removes its holds.
    pub(super) async fn finish_fork(&self, state: &mut StoreState) -> Result<(), TickError> {
        if !state.sources.is_empty() {
            self.copy_sources(state).await?;
            // A directory that has vanished in the meantime was listed as empty.
            check_claim(&self.store, state).await?;
            let (point, sources) = (self.write_point(state).await?, state.sources.join(","));
            self.commit(state, |state| {
                let holds = state.sources.drain(..).map(|it| keys::hold(&it, &state.prefix));
                state.finished_holds.extend(holds);
                state.points.push(point);
            })
            .await?;
            info!(
                prefix = state.prefix,
                sources,
                "copied the remote logs to the new prefix; delete the earlier prefixes from the \
                 store once no cluster uses them and you need none of their restore points"
            );
        }
        if !state.finished_holds.is_empty() {
            for key in &state.finished_holds {
                self.store.release(key).await?;
            }
            self.commit(state, |state| state.finished_holds.clear()).await?;
        }
        Ok(())
    }

    async fn copy_sources(&self, state: &StoreState) -> Result<(), TickError> {
        let image = self.node.image.load_full();
        // A remote log whose folder is gone must be reported, so it counts too.
        let mut folders = Vec::from_iter(image.remote().logs().map(|(id, _)| id));
        for source in &state.sources {
            folders.extend(list_logs(&self.store, source).await?);
        }
        folders.retain(|id| {
            let topic = image.topics().get_by_id(id.topic_id);
            topic
                .is_some_and(|it| id.partition < it.partition_count() && image.is_tiered(it.name()))
        });
        folders.sort_unstable();
        folders.dedup();
        for group in folders.chunks(FOLDERS_IN_FLIGHT) {
            self.check_current(state)?;
            try_join_all(group.iter().map(|id| self.copy_folder(state, *id))).await?;
        }
        Ok(())
    }

    /// Copies the objects that the new prefix lacks, and verifies the result. An object that the
    /// sources lack too is only reported, because waiting won't bring it back.
    async fn copy_folder(
        &self,
        state: &StoreState,
        id: TopicIdPartition,
    ) -> Result<(), RemoteError> {
        let store = &self.store;
        let mut expected = list_sizes(store, &state.prefix, id).await?;
        for source in &state.sources {
            let mut lacking = Vec::from_iter(list_sizes(store, source, id).await?);
            lacking.retain(|(object, bytes)| expected.get(object).is_none_or(|has| has < bytes));
            for group in lacking.chunks(COPIES_IN_FLIGHT) {
                let copy =
                    |(object, _): &(_, u64)| copy(store, [source, &state.prefix], id, *object);
                let copied = try_join_all(group.iter().map(copy)).await?;
                expected.extend(group.iter().zip(copied).filter(|it| it.1).map(|it| *it.0));
            }
        }
        let image = self.node.image.load_full();
        let found = list_sizes(store, &state.prefix, id).await?;
        let key = |(kind, object): (_, _)| keys::object(&state.prefix, id, kind, object);
        if let Some((object, _)) = expected.iter().find(|it| found.get(it.0) != Some(it.1)) {
            let key = key(*object);
            return Err(RemoteError::Other(format!(
                "the copy {key} in the remote store is incomplete"
            )));
        }
        let log = image.remote().log(id).unwrap_or_default();
        let damage = match store.folder(&image, id).extents(log).await {
            Ok(extents) => {
                let missing =
                    extents.into_iter().filter(|it| !found.contains_key(&(it.kind, it.id)));
                Vec::from_iter(missing.map(|it| {
                    let key = key((it.kind, it.id));
                    let cause = StoreError::NotFound;
                    RemoteError::Request { action: "copy", key, cause }.affecting(it.start..it.end)
                }))
            }
            Err(error) if error.is_damage() => vec![error],
            Err(error) => return Err(error),
        };
        for error in &damage {
            store.record_damage(&image, id, error);
        }
        self.report(id, damage.first());
        Ok(())
    }
}

/// Copies an object between two prefixes. Returns false if a sweep has deleted it in the meantime.
async fn copy(
    store: &RemoteStore,
    prefixes: [&String; 2],
    id: TopicIdPartition,
    (kind, object): (ObjectKind, ObjectId),
) -> Result<bool, RemoteError> {
    let [from, to] = prefixes.map(|prefix| keys::object(prefix, id, kind, object));
    match store.copy(&from, &to).await {
        Err(error) if error.is_missing() => Ok(false),
        result => result.map(|()| true),
    }
}

async fn list_sizes(
    store: &RemoteStore,
    prefix: &str,
    id: TopicIdPartition,
) -> Result<Sizes, RemoteError> {
    let objects = store.list(&keys::log_folder(prefix, id)).await?.objects.into_iter();
    Ok(objects.filter_map(|(name, bytes)| Some((keys::parse_name(&name)?, bytes))).collect())
}
