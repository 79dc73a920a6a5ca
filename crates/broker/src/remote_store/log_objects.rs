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
    restored_from: Option<RestoredFolder>,
    /// The key of the cluster's claim, which shows that this is the right store.
    claim: Option<String>,
}

/// The folder of a restored partition's remote log in the source of the restore.
struct RestoredFolder {
    prefix: String,
    partition: TopicIdPartition,
}

impl RemoteStore {
    /// Returns the folder of a partition's remote log according to `image`.
    pub fn folder(&self, image: &MetadataImage, partition: TopicIdPartition) -> LogFolder<'_> {
        let mut prefixes = Vec::new();
        let mut claim = None;
        if let Some(state) = image.remote().store() {
            prefixes.push(state.prefix.clone());
            prefixes.extend_from_slice(&state.sources);
            if state.is_claimed {
                claim = Some(keys::claim(&state.prefix, state.epoch));
            }
        }
        let mut restored_from = None;
        if let Some(restore) = image.backup().restore()
            && let Some(topic) = image.backup().loading_topic(partition.topic_id)
        {
            restored_from = Some(RestoredFolder {
                prefix: restore.source.prefix.clone(),
                partition: TopicIdPartition { topic_id: topic.source_id, ..partition },
            });
        }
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
            for part in &parts {
                if let Err(cause) = &part.block {
                    return Err(cause.clone());
                }
            }
            Ok(())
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
        let mut error = RemoteError::NoPrefix;
        for key in self.keys_of(kind, id) {
            let bytes = match self.store.get(&key, range.clone()).await {
                Ok(bytes) => bytes,
                Err(missing) if missing.is_missing() => {
                    error = missing;
                    continue;
                }
                Err(error) => return Err(error),
            };
            if let Ok(decoded) = decode(bytes.clone()) {
                return Ok(decoded);
            }
            let again = self.store.get(&key, range).await?;
            return match decode(again.clone()) {
                Ok(decoded) => Ok(decoded),
                Err(cause) if again == bytes => Err(RemoteError::Format { key, cause }),
                Err(_) => Err(RemoteError::Garbled(key)),
            };
        }
        // The remedy for damage deletes records, so rule out that the whole store is missing.
        let Some(claim) = &self.claim else { return Err(error) };
        match self.store.get(claim, None).await {
            Ok(_) => Err(error),
            Err(missing) if missing.is_missing() => Err(RemoteError::wrong_store(claim)),
            Err(error) => Err(error),
        }
    }

    /// Returns the keys that an object may have, in the order in which a read tries them.
    fn keys_of(&self, kind: ObjectKind, id: ObjectId) -> Vec<String> {
        let own = self.prefixes.iter().map(|prefix| keys::object(prefix, self.partition, kind, id));
        let mut keys: Vec<String> = own.collect();
        if let Some(source) = &self.restored_from {
            keys.push(keys::object(&source.prefix, source.partition, kind, id));
        }
        keys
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
    pub async fn reached_by(&self, log: RemoteLog) -> Result<Reached, RemoteError> {
        let extents = self.extents(log).await?.into_iter().map(|extent| (extent.kind, extent.id));
        Ok(extents.chain(log.manifest().map(|id| (ObjectKind::Manifest, id))).collect())
    }

    /// Lists all manifests, oldest epoch first.
    pub async fn manifests(&self) -> Result<Vec<ObjectId>, RemoteError> {
        let mut ids = Vec::new();
        for prefix in &self.prefixes {
            let listing = self.store.list(&keys::log_folder(prefix, self.partition)).await?;
            for (name, _) in &listing.objects {
                if let Some((ObjectKind::Manifest, id)) = keys::parse_name(name) {
                    ids.push(id);
                }
            }
        }
        ids.sort_unstable();
        ids.dedup();
        Ok(ids)
    }
}
