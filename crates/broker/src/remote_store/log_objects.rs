//! Reads and verifies the objects of remote logs, without a cache.

use std::ops::Range;

use bytes::Bytes;
use tidelog_metadata::MetadataImage;
use tidelog_remote::{
    Extent, FormatError, Manifest, ObjectKind,
    damage::{ChunkPart, check_chunk},
    keys,
    manifest::{decode_page, extents_from},
    sweep::Reached,
};
use tidelog_types::{
    Offset, TopicIdPartition,
    remote_log::{ObjectId, RemoteLog},
};

use super::{RemoteError, RemoteStore};

/// The folder of one remote log. During a fork or a restore, its objects may be elsewhere too.
pub(crate) struct LogFolder<'a> {
    store: &'a RemoteStore,
    partition: TopicIdPartition,
    /// The cluster's prefix, then those that it has forked from.
    prefixes: Vec<String>,
    /// The folder that a restore has yet to copy.
    restored_from: Option<(String, TopicIdPartition)>,
    /// The key of the cluster's claim, which shows that this is the right store.
    claim: Option<String>,
}

impl RemoteStore {
    /// Returns the folder of a partition's remote log according to `image`.
    pub fn folder(&self, image: &MetadataImage, partition: TopicIdPartition) -> LogFolder<'_> {
        let state = image.remote().store().into_iter();
        let prefixes = state.flat_map(|it| [&it.prefix].into_iter().chain(&it.sources));
        let restored =
            image.backup().restore().zip(image.backup().loading_topic(partition.topic_id));
        let restored_from = restored.map(|(restore, topic)| {
            let source = TopicIdPartition { topic_id: topic.source_id, ..partition };
            (restore.source.prefix.clone(), source)
        });
        let claimed = image.remote().store().filter(|state| state.is_claimed);
        let claim = claimed.map(|state| keys::claim(&state.prefix, state.epoch));
        let prefixes = prefixes.cloned().collect();
        LogFolder { store: self, partition, prefixes, restored_from, claim }
    }

    /// Returns the folder of a partition's remote log under one prefix.
    pub fn folder_under(&self, prefix: &str, partition: TopicIdPartition) -> LogFolder<'_> {
        let prefixes = vec![prefix.to_owned()];
        LogFolder { store: self, partition, prefixes, restored_from: None, claim: None }
    }
}

impl LogFolder<'_> {
    /// Reads a manifest.
    pub async fn manifest(&self, id: ObjectId) -> Result<Manifest, RemoteError> {
        self.read(ObjectKind::Manifest, id, None, |bytes| Manifest::decode(id, &bytes)).await
    }

    /// Reads the chunks of a page.
    pub async fn page(&self, page: &Extent) -> Result<Vec<Extent>, RemoteError> {
        let read = self.read(page.kind, page.id, None, |bytes| decode_page(page, &bytes));
        read.await.map_err(|error| error.affecting(page.start..page.end))
    }

    /// Reads a whole chunk. Returns its parts from `start` on, and the error if any is damaged.
    pub async fn check_chunk(
        &self,
        chunk: &Extent,
        start: Offset,
    ) -> Result<(Vec<ChunkPart>, Option<RemoteError>), RemoteError> {
        let mut parts = check_chunk(chunk, &Bytes::new(), start);
        let check = |bytes| {
            parts = check_chunk(chunk, &bytes, start);
            parts.iter().find_map(|part| part.block.as_ref().err().cloned()).map_or(Ok(()), Err)
        };
        match self.read(chunk.kind, chunk.id, None, check).await {
            Err(error) if !error.is_damage() => Err(error),
            read => Ok((parts, read.err())),
        }
    }

    /// Reads an object or a range of it, and decodes it. It counts as damaged only if two reads
    /// return the same bytes.
    pub async fn read<T>(
        &self,
        kind: ObjectKind,
        id: ObjectId,
        range: Option<Range<u64>>,
        mut decode: impl FnMut(Bytes) -> Result<T, FormatError>,
    ) -> Result<T, RemoteError> {
        let mut missing = None;
        let own = self.prefixes.iter().map(|prefix| keys::object(prefix, self.partition, kind, id));
        let source = self.restored_from.iter().map(|it| keys::object(&it.0, it.1, kind, id));
        for key in Vec::from_iter(own.chain(source)) {
            match self.store.get(&key, range.clone()).await {
                Ok(bytes) => {
                    if let Ok(decoded) = decode(bytes.clone()) {
                        return Ok(decoded);
                    }
                    let again = self.store.get(&key, range).await?;
                    return decode(again.clone()).map_err(|cause| match again == bytes {
                        true => RemoteError::Format { key, cause },
                        false => RemoteError::Garbled(key),
                    });
                }
                Err(error) if error.is_missing() => missing = Some(error),
                Err(error) => return Err(error),
            }
        }
        // The remedy for damage deletes records, so rule out that the whole store is missing.
        if let Some(key) = &self.claim {
            self.store.get(key, None).await.map_err(|error| match error.is_missing() {
                true => RemoteError::wrong_store(key),
                false => error,
            })?;
        }
        let no_prefix =
            || RemoteError::Other("this cluster has no prefix in the remote store yet".into());
        Err(missing.unwrap_or_else(no_prefix))
    }

    /// Returns the pages and chunks of a remote log that end above its start.
    pub async fn extents(&self, log: RemoteLog) -> Result<Vec<Extent>, RemoteError> {
        let Some(manifest) = log.manifest() else { return Ok(Vec::new()) };
        let manifest = self.manifest(manifest).await;
        let manifest = manifest.map_err(|error| error.affecting(log.start..log.end()))?;
        let listed = manifest.extents;
        let mut extents = Vec::new();
        for extent in extents_from(&listed, log.start) {
            if extent.is_page() {
                extents.extend_from_slice(extents_from(&self.page(extent).await?, log.start));
            }
            extents.push(extent.clone());
        }
        Ok(extents)
    }

    /// Returns the objects that a remote log needs.
    pub async fn reached_by(&self, log: Option<RemoteLog>) -> Result<Reached, RemoteError> {
        let log = log.unwrap_or_default();
        let extents = self.extents(log).await?.into_iter().map(|it| (it.kind, it.id));
        Ok(extents.chain(log.manifest().map(|id| (ObjectKind::Manifest, id))).collect())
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
