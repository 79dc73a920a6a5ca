//! Reads and verifies the objects of remote logs, without a cache.

use std::ops::Range;

use bytes::Bytes;
use tidelog_metadata::MetadataImage;
use tidelog_remote::{FormatError, Manifest, ObjectKind, keys};
use tidelog_types::{TopicIdPartition, remote_log::ObjectId};

use super::{RemoteError, RemoteStore};

/// The folder of one remote log. During a fork, its objects may be under several prefixes.
pub(crate) struct LogFolder<'a> {
    store: &'a RemoteStore,
    partition: TopicIdPartition,
    /// The cluster's prefix, then those that it has forked from.
    prefixes: Vec<String>,
}

impl RemoteStore {
    /// Returns the folder of a partition's remote log according to `image`.
    pub fn folder(&self, image: &MetadataImage, partition: TopicIdPartition) -> LogFolder<'_> {
        let state = image.remote().store().into_iter();
        let prefixes = state.flat_map(|it| [&it.prefix].into_iter().chain(&it.sources));
        LogFolder { store: self, partition, prefixes: prefixes.cloned().collect() }
    }
}

impl LogFolder<'_> {
    /// Reads a manifest.
    pub async fn manifest(&self, id: ObjectId) -> Result<Manifest, RemoteError> {
        self.read(ObjectKind::Manifest, id, None, |bytes| Manifest::decode(id, &bytes)).await
    }

    /// Reads an object or a range of it, and decodes it.
    pub async fn read<T>(
        &self,
        kind: ObjectKind,
        id: ObjectId,
        range: Option<Range<u64>>,
        decode: impl FnOnce(Bytes) -> Result<T, FormatError>,
    ) -> Result<T, RemoteError> {
        let mut missing = None;
        for prefix in &self.prefixes {
            let key = keys::object(prefix, self.partition, kind, id);
            match self.store.get(&key, range.clone()).await {
                Ok(bytes) => {
                    return decode(bytes).map_err(|cause| RemoteError::Format { key, cause });
                }
                Err(error) if error.is_missing() => missing = Some(error),
                Err(error) => return Err(error),
            }
        }
        let no_prefix = || RemoteError::Other("the cluster has no prefix in the store yet".into());
        Err(missing.unwrap_or_else(no_prefix))
    }

    /// Lists all manifests, oldest epoch first.
    pub async fn manifests(&self) -> Result<Vec<ObjectId>, RemoteError> {
        let mut ids = Vec::new();
        for prefix in &self.prefixes {
            let listing = self.store.list(&keys::log_folder(prefix, self.partition)).await?;
            let objects = listing.objects.iter().filter_map(|(name, _)| keys::parse_name(name));
            ids.extend(objects.filter(|(kind, _)| *kind == ObjectKind::Manifest).map(|it| it.1));
        }
        ids.sort_unstable();
        ids.dedup();
        Ok(ids)
    }
}
