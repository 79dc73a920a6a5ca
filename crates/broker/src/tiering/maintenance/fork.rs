//! Performs the actions of a [`Fork`], and of the [`FolderCopy`] of each remote log.

use futures_util::future::try_join_all;
use tidelog_metadata::{MetadataImage, StoreState};
use tidelog_remote::{
    Extent, keys,
    maintenance::{
        folder_copy::{FolderCopy, FolderCopyEvent, FolderCopyState},
        fork::{Fork, ForkEvent, ForkState, SourceFolder},
    },
    sweep::LogObject,
};
use tidelog_types::TopicIdPartition;
use tracing::info;

use super::{Maintenance, TickError, check_claim, prefix_state, sweep::list_logs};
use crate::remote_store::{RemoteError, StoreError};

impl Maintenance {
    /// Continues the fork that `state` describes: up to its holds while the new prefix is not
    /// claimed, and otherwise to its end.
    pub(super) async fn fork(&self, state: &mut StoreState) -> Result<(), TickError> {
        let store = &self.store;
        let has_records = self.node.image.load().remote().has_records();
        let mut fork = Fork::resume(prefix_state(state), has_records);
        loop {
            let mut event = ForkEvent::Done;
            match fork.state().clone() {
                ForkState::ListingClaims(folder) => {
                    let is_empty = store.list(&folder).await?.objects.is_empty();
                    event = if is_empty { ForkEvent::NoClaims } else { ForkEvent::ClaimsFound };
                }
                ForkState::WritingHold(key) => {
                    store.mark(&key, state.prefix.clone().into()).await?
                }
                ForkState::WrongStore(key) => return Err(RemoteError::wrong_store(&key).into()),
                ForkState::ListingFolders => {
                    event = ForkEvent::FoldersListed(self.list_source_folders(state).await?);
                }
                ForkState::CopyingFolders(ids) => {
                    self.check_current(state)?;
                    try_join_all(ids.iter().map(|id| self.copy_folder(state, *id))).await?;
                }
                ForkState::CheckingClaim => check_claim(store, state).await?,
                ForkState::WritingPoint => {
                    event = ForkEvent::PointWritten(self.write_point(state).await?);
                }
                ForkState::CommittingEnd(next) => {
                    let sources = state.sources.join(",");
                    self.commit(state, next).await?;
                    info!(
                        prefix = state.prefix,
                        sources,
                        "copied the remote logs to the new prefix; delete the earlier prefixes \
                         from the store once no cluster uses them and you need none of their \
                         restore points"
                    );
                }
                ForkState::ReleasingHold(key) => store.release(&key).await?,
                ForkState::ForgettingHolds(next) => self.commit(state, next).await?,
                ForkState::Held | ForkState::Ended => return Ok(()),
            }
            fork.on_event(event);
        }
    }

    async fn list_source_folders(
        &self,
        state: &StoreState,
    ) -> Result<Vec<SourceFolder>, RemoteError> {
        let image = self.node.image.load_full();
        // A remote log whose folder is gone must be reported, so it counts too.
        let mut ids = Vec::from_iter(image.remote().logs().map(|(id, _)| id));
        for source in &state.sources {
            ids.extend(list_logs(&self.store, source).await?);
        }
        let folder = |id| SourceFolder { id, is_tiered: is_tiered(&image, id) };
        Ok(ids.into_iter().map(folder).collect())
    }

    async fn copy_folder(
        &self,
        state: &StoreState,
        id: TopicIdPartition,
    ) -> Result<(), RemoteError> {
        let mut copy = FolderCopy::new(&prefix_state(state), id);
        let mut image = self.node.image.load_full();
        let damage = loop {
            let event = match copy.state().clone() {
                FolderCopyState::ListingTarget => self.list_sizes(&state.prefix, id).await?,
                FolderCopyState::ListingSource(source) => self.list_sizes(&source, id).await?,
                FolderCopyState::Copying { source, objects } => {
                    let copy = |object| self.copy_object(&source, &state.prefix, id, object);
                    let copied = try_join_all(objects.into_iter().map(copy)).await?;
                    FolderCopyEvent::Copied(copied.into_iter().flatten().collect())
                }
                FolderCopyState::ListingCopies => {
                    // The listing must have the objects of all uploads that this image has.
                    image = self.node.image.load_full();
                    self.list_sizes(&state.prefix, id).await?
                }
                FolderCopyState::ReadingExtents => {
                    let log = image.remote().log(id).unwrap_or_default();
                    match self.store.folder(&image, id).extents(log).await {
                        Ok(extents) => FolderCopyEvent::ExtentsRead(extents),
                        Err(error) if error.is_damage() => break vec![error],
                        Err(error) => return Err(error),
                    }
                }
                FolderCopyState::Ended(missing) => {
                    break missing.iter().map(|extent| not_copied(state, id, extent)).collect();
                }
                FolderCopyState::Failed(error) => return Err(error.into()),
            };
            copy.on_event(event);
        };
        for error in &damage {
            self.store.record_damage(&image, id, error);
        }
        self.report(id, damage.first());
        Ok(())
    }

    /// Returns the object, unless a sweep has deleted it in the meantime.
    async fn copy_object(
        &self,
        source: &str,
        target: &str,
        id: TopicIdPartition,
        object: LogObject,
    ) -> Result<Option<LogObject>, RemoteError> {
        let (kind, object_id) = object;
        let from = keys::object(source, id, kind, object_id);
        let to = keys::object(target, id, kind, object_id);
        match self.store.copy(&from, &to).await {
            Ok(()) => Ok(Some(object)),
            Err(error) if error.is_missing() => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn list_sizes(
        &self,
        prefix: &str,
        id: TopicIdPartition,
    ) -> Result<FolderCopyEvent, RemoteError> {
        let objects = self.store.list(&keys::log_folder(prefix, id)).await?.objects.into_iter();
        let sizes = objects.filter_map(|(name, bytes)| Some((keys::parse_name(&name)?, bytes)));
        Ok(FolderCopyEvent::Listed(sizes.collect()))
    }
}

fn is_tiered(image: &MetadataImage, id: TopicIdPartition) -> bool {
    let Some(topic) = image.topics().get_by_id(id.topic_id) else { return false };
    id.partition < topic.partition_count() && image.is_tiered(topic.name())
}

/// Returns the error for an extent that no prefix has.
fn not_copied(state: &StoreState, id: TopicIdPartition, extent: &Extent) -> RemoteError {
    let key = keys::object(&state.prefix, id, extent.kind, extent.id);
    let error = RemoteError::Request { action: "copy", key, cause: StoreError::NotFound };
    error.affecting(extent.start..extent.end)
}
