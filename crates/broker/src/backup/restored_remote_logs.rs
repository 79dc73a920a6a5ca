//! Copies a restored partition's remote log within the store. Until then, reads use the source's.

use std::collections::BTreeSet;

use tidelog_metadata::image::backup::Restore;
use tidelog_remote::{
    ObjectKind,
    backup::restored_topics::{ObjectCopies, RemoteLogToCopy, SourceObject},
    keys,
};
use tidelog_types::{TopicIdPartition, remote_log::ObjectId};

use super::{Backups, errors::StepError};
use crate::{
    common::{concurrently::concurrently, random_u64},
    tiering::check_claim,
};

/// How many objects of one remote log are copied at once.
const OBJECTS_IN_FLIGHT: usize = 4;

impl Backups {
    pub(super) async fn copy_remote_log(
        &self,
        restore: &Restore,
        RemoteLogToCopy { id, source_id, log }: RemoteLogToCopy,
    ) -> Result<(), StepError> {
        let Some(manifest) = log.manifest() else { return Ok(()) };
        let store = &self.store;
        let image = self.node.image.load_full();
        let Some(state) = image.remote().store() else { return Err(StepError::Outdated) };
        let Some(epoch) = state.write_epoch() else { return Err(StepError::Outdated) };
        if !self.is_active_controller() {
            return Err(StepError::Outdated);
        }
        check_claim(store, state).await?;

        let source = TopicIdPartition { topic_id: source_id, ..id };
        let source_prefix = &restore.source.prefix;
        let source_folder = store.folder_under(source_prefix, source);
        let mut extents = Vec::new();
        for extent in source_folder.extents(log).await? {
            let is_left_out = restore.left_out_of(source).has_object(extent.end);
            extents.push(SourceObject { kind: extent.kind, id: extent.id, is_left_out });
        }
        let listed = store.list(&keys::log_folder(&state.prefix, id)).await?.objects;
        let present =
            BTreeSet::from_iter(listed.iter().filter_map(|(name, _)| keys::parse_name(name)));
        let copies = ObjectCopies::plan(extents, manifest, &present);

        if copies.needs_new_object {
            let new_id = ObjectId { epoch, random: random_u64() };
            let key = keys::object(&state.prefix, id, ObjectKind::Manifest, new_id);
            store.put(&key, vec![source_folder.manifest(manifest).await?.encode(new_id)]).await?;
        }
        let copy = |object: SourceObject| async move {
            let from = keys::object(source_prefix, source, object.kind, object.id);
            let to = keys::object(&state.prefix, id, object.kind, object.id);
            match store.copy(&from, &to).await {
                Err(error) if error.is_missing() && object.is_left_out => Ok(()),
                result => result,
            }
        };
        for result in concurrently(copies.lacking, OBJECTS_IN_FLIGHT, copy).await {
            result?;
        }
        Ok(())
    }
}
