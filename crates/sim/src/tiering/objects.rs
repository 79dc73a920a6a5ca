//! Checks which objects exist in the store, and plays another cluster that uses the same prefix.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use tidelog_metadata::{MetadataImage, image::StoreState};
use tidelog_remote::{
    Block, ChunkIndex, Extent, Manifest, ObjectKind, keys,
    manifest::{decode_page, extents_from},
    point::Point,
    sweep::encode_claim,
};
use tidelog_types::{
    Offset, TopicId, TopicIdPartition, Uuid,
    remote_log::{ObjectId, RemoteLog, SweepEpoch},
    transaction_messages::TransactionResult,
};
use tracing::info;

use super::store::Store;
use crate::{
    backups::{contents::DecidedBatch, is_backup_key},
    planted_bugs,
    situation_coverage::{Situation, reach},
    transactions::model::replica_checks::results_for_consumer,
    violation::{Check, ensure},
};

/// The prefix of the other cluster when it has forked.
const FOREIGN_PREFIX: &str = "foreign";
/// The token in the other cluster's claims.
const FOREIGN_TOKEN: Uuid = Uuid([0xf0; 16]);

/// An object of a remote log, under any prefix.
type LogObject = (TopicIdPartition, ObjectKind, ObjectId);

/// The checker's model of the store.
pub struct StoreModel {
    pub store: Arc<Store>,
    /// The contents of every manifest and page that was committed.
    extents: BTreeMap<ObjectId, Vec<Extent>>,
    /// The chunks that were committed.
    chunks: BTreeSet<ObjectId>,
    /// The batches of the chunks that a restore point has reached.
    batches: BTreeMap<ObjectId, Vec<DecidedBatch>>,
    /// The topics that a restore has created.
    restored: BTreeSet<TopicId>,
    /// The objects that each kept point reaches.
    points: BTreeMap<ObjectId, BTreeSet<LogObject>>,
    /// The cluster's prefix in the newest metadata.
    prefix: Option<String>,
    /// The other cluster's hold, and the keys that it has yet to copy.
    foreign_hold: Option<(String, Vec<String>)>,
    /// The prefixes that the other cluster has claimed, each with the keys that it then reached.
    foreign_claims: BTreeMap<String, Vec<String>>,
}

impl StoreModel {
    pub(super) fn new(store: Arc<Store>) -> StoreModel {
        StoreModel {
            store,
            extents: BTreeMap::new(),
            chunks: BTreeSet::new(),
            batches: BTreeMap::new(),
            restored: BTreeSet::new(),
            points: BTreeMap::new(),
            prefix: None,
            foreign_hold: None,
            foreign_claims: BTreeMap::new(),
        }
    }

    /// Reads the new points, and checks that the cluster forks only if it must.
    pub(super) fn on_metadata(&mut self, metadata: &MetadataImage) {
        let Some(state) = metadata.remote().store() else { return };
        if let Some(before) = self.prefix.replace(state.prefix.clone())
            && before != state.prefix
        {
            let is_claimed = self.foreign_claims.contains_key(&before);
            ensure!(Check::Forks, is_claimed, "the cluster has left {before}, which only it uses");
        }
        self.restored.extend(metadata.backup().topics().map(|(id, _)| id));
        self.points.retain(|id, _| state.points.iter().any(|point| point.id == *id));
        for id in state.points.iter().map(|point| point.id) {
            if self.points.contains_key(&id) {
                continue;
            }
            let point = Point::decode(id, &self.read_any(state, |prefix| keys::point(prefix, id)));
            let mut logs = point.expect("a committed point must decode").logs;
            // A restore commits a remote log first, and never copies what is deleted meanwhile.
            logs.retain(|id, _| !self.restored.contains(&id.topic_id));
            let reached = self.reached_by(metadata, logs);
            self.points.insert(id, reached);
            self.check_existence(metadata);
        }
    }

    /// Checks that nothing that is needed was deleted since the last call. After a fork, the other
    /// cluster deletes the records in the old prefix as soon as no hold protects them.
    pub(super) fn check_deletions(&mut self, metadata: &MetadataImage) {
        let deleted = self.store.take_deleted();
        if deleted.is_empty() {
            return;
        }
        let names = deleted.iter().filter_map(|key| keys::parse_name(key.rsplit('/').next()?));
        for (_, id) in names.filter(|(kind, _)| *kind == ObjectKind::Chunk) {
            let was_committed = self.chunks.contains(&id);
            reach(if was_committed { Situation::ChunkSwept } else { Situation::OrphanSwept });
        }
        self.check_existence(metadata);
        let is_released = |prefix: &String, _: &mut Vec<String>| {
            let (holds, restore_holds) =
                (keys::holds_folder(prefix), keys::hold(prefix, "restore-"));
            // The end of a restore says nothing about a fork that has yet to write its hold.
            let is_copied =
                metadata.remote().store().is_some_and(|it| !it.sources.contains(prefix));
            let counts = |key: &String| is_copied || !key.starts_with(&restore_holds);
            Some(prefix) != self.prefix.as_ref()
                && deleted.iter().any(|key| key.starts_with(&holds) && counts(key))
                && self.store.keys(&holds).is_empty()
        };
        let released: Vec<_> = self.foreign_claims.extract_if(.., is_released).collect();
        for (prefix, _) in released {
            info!(prefix, "the other cluster deletes its records");
            reach(Situation::ForkFinished);
            for folder in [keys::restore_points_folder(&prefix), keys::logs_folder(&prefix)] {
                self.store.keys(&folder).iter().for_each(|key| self.store.delete(key));
            }
            self.check_existence(metadata);
        }
    }

    /// Claims the next free epoch of the cluster's prefix, as a copy of the cluster would.
    pub fn write_foreign_claim(&mut self, metadata: &MetadataImage) {
        let Some((state, needed)) = self.needed_by_copy(metadata) else { return };
        let claim = |epoch| {
            self.store
                .create(&keys::claim(&state.prefix, epoch), encode_claim(epoch, FOREIGN_TOKEN))
        };
        let epoch = (state.epoch.0 + 1..).map(SweepEpoch).find(|epoch| claim(*epoch));
        info!(?epoch, "another cluster claims the prefix");
        self.foreign_claims.entry(state.prefix.clone()).or_insert(needed);
    }

    /// Writes a hold, as a copy of the cluster does when it forks.
    pub fn write_foreign_hold(&mut self, metadata: &MetadataImage) {
        let Some((state, needed)) = self.needed_by_copy(metadata) else { return };
        let key = keys::hold(&state.prefix, FOREIGN_PREFIX);
        if self.foreign_hold.is_none() && self.store.create(&key, Bytes::new()) {
            self.foreign_hold = Some((key, needed));
        }
    }

    /// Deletes the other cluster's hold, if there is one.
    pub fn release_foreign_hold(&mut self) {
        let Some((key, needed)) = self.foreign_hold.take() else { return };
        self.store.delete(&key);
        let is_kept_anyway = |key: &String| {
            let id = key.rsplit('/').next().and_then(keys::parse_name).map(|(_, id)| id);
            self.points.values().flatten().any(|object| Some(object.2) == id)
        };
        if !needed.iter().all(is_kept_anyway) {
            reach(Situation::ObjectHeld);
        }
    }

    /// Checks that the cluster has finished its forks, and has only the objects that it needs,
    /// apart from restore points and packs.
    ///
    /// # Errors
    /// Names what it has yet to do.
    pub fn is_tidy(&mut self, metadata: &MetadataImage) -> Result<(), String> {
        let state = metadata.remote().store().ok_or("the cluster has no prefix")?;
        if self.foreign_claims.contains_key(&state.prefix) || !state.sources.is_empty() {
            return Err(format!("a fork is not finished: {state:?}"));
        }
        let logs = self.reached_by(metadata, metadata.remote().logs());
        let mut needed: BTreeSet<String> = logs.iter().map(|it| key(&state.prefix, *it)).collect();
        needed.extend(state.points.iter().map(|point| keys::point(&state.prefix, point.id)));
        needed.extend((0..=state.epoch.0 + 1).map(|it| keys::claim(&state.prefix, SweepEpoch(it))));
        let holds = self.foreign_claims.keys().map(|prefix| keys::holds_folder(prefix));
        let folders = holds.chain([state.prefix.clone()]);
        let mut found = folders.flat_map(|folder| self.store.keys(&folder));
        let garbage = found.find(|key| !needed.contains(key) && !is_backup_key(key));
        garbage.map_or(Ok(()), |key| Err(format!("{key} still exists in epoch {}", state.epoch)))
    }

    /// Returns the keys that a committed remote log has under a prefix.
    pub fn keys_of(
        &mut self,
        metadata: &MetadataImage,
        prefix: &str,
        id: TopicIdPartition,
        log: RemoteLog,
    ) -> Vec<String> {
        self.reached_by(metadata, [(id, log)]).into_iter().map(|it| key(prefix, it)).collect()
    }

    /// Returns the batches of a committed remote log that end above its start.
    pub fn batches_of(
        &mut self,
        metadata: &MetadataImage,
        id: TopicIdPartition,
        log: RemoteLog,
    ) -> Vec<DecidedBatch> {
        let mut batches = Vec::new();
        for chunk in self.chunks(metadata, id, log) {
            if !self.batches.contains_key(&chunk.id) {
                let object = self.read(metadata, (id, chunk.kind, chunk.id));
                let blocks = blocks_of(&chunk, &object);
                self.batches.insert(chunk.id, blocks.iter().flat_map(decided_batches).collect());
            }
            batches.extend_from_slice(&self.batches[&chunk.id]);
        }
        batches.retain(|(batch, _)| batch.batch_header().next_offset() > log.start);
        batches
    }

    /// Returns the chunks of a committed remote log that end above its start.
    pub(super) fn chunks(
        &mut self,
        metadata: &MetadataImage,
        id: TopicIdPartition,
        log: RemoteLog,
    ) -> Vec<Extent> {
        let mut chunks = self.extents_of(metadata, id, log);
        chunks.retain(|extent| extent.kind == ObjectKind::Chunk);
        chunks
    }

    /// Reads an object that the metadata reaches. A restore may have yet to copy it.
    pub(super) fn read(&self, metadata: &MetadataImage, object: LogObject) -> Bytes {
        let state = metadata.remote().store().expect("a cluster with objects must have a prefix");
        let (backup, (id, kind, object_id)) = (metadata.backup(), object);
        let source =
            backup.restore().zip(backup.loading_topic(id.topic_id)).and_then(|(it, topic)| {
                let id = TopicIdPartition { topic_id: topic.source_id, ..id };
                self.store.object(&keys::object(&it.source.prefix, id, kind, object_id))
            });
        source.unwrap_or_else(|| self.read_any(state, |prefix| key(prefix, object)))
    }

    fn read_any(&self, state: &StoreState, key: impl Fn(&str) -> String) -> Bytes {
        let mut prefixes = iter::once(&state.prefix).chain(&state.sources);
        let object = prefixes.find_map(|prefix| self.store.object(&key(prefix)));
        ensure!(Check::RemoteObjects, object.is_some(), "{} is missing", key(&state.prefix));
        object.unwrap_or_default()
    }

    fn check_existence(&mut self, metadata: &MetadataImage) {
        let Some(state) = metadata.remote().store() else { return };
        let mut needed = self.reached_by(metadata, metadata.remote().logs());
        needed.extend(self.points.values().flatten());
        needed.into_iter().for_each(|object| drop(self.read(metadata, object)));
        for point in &state.points {
            self.read_any(state, |prefix| keys::point(prefix, point.id));
        }
        let held = self.foreign_hold.iter().map(|(_, needed)| (Check::Holds, needed));
        let claimed = self.foreign_claims.values().map(|needed| (Check::Forks, needed));
        for (check, needed) in held.chain(claimed) {
            let missing = needed.iter().find(|key| self.store.object(key).is_none());
            ensure!(check, missing.is_none(), "{missing:?} is gone, and another cluster needs it");
        }
    }

    /// Returns the keys that a copy of the cluster would reach, unless the cluster is forking.
    fn needed_by_copy<'a>(
        &mut self,
        metadata: &'a MetadataImage,
    ) -> Option<(&'a StoreState, Vec<String>)> {
        let state =
            metadata.remote().store().filter(|it| it.is_claimed && it.sources.is_empty())?;
        let is_copied = |id: TopicId| metadata.backup().loading_topic(id).is_none();
        let logs = metadata.remote().logs().filter(|(id, _)| is_copied(id.topic_id));
        let reached = self.reached_by(metadata, logs);
        Some((state, reached.into_iter().map(|object| key(&state.prefix, object)).collect()))
    }

    fn reached_by(
        &mut self,
        metadata: &MetadataImage,
        logs: impl IntoIterator<Item = (TopicIdPartition, RemoteLog)>,
    ) -> BTreeSet<LogObject> {
        let mut reached = BTreeSet::new();
        for (id, log) in logs {
            reached.extend(log.manifest().map(|manifest| (id, ObjectKind::Manifest, manifest)));
            let extents = self.extents_of(metadata, id, log);
            reached.extend(extents.iter().map(|extent| (id, extent.kind, extent.id)));
        }
        reached
    }

    /// Returns the pages and chunks that a remote log reaches. Each object is decoded only once.
    fn extents_of(
        &mut self,
        metadata: &MetadataImage,
        id: TopicIdPartition,
        log: RemoteLog,
    ) -> Vec<Extent> {
        let Some(manifest) = log.manifest() else { return Vec::new() };
        if !self.extents.contains_key(&manifest) {
            let bytes = self.read(metadata, (id, ObjectKind::Manifest, manifest));
            let decoded = Manifest::decode(manifest, &bytes);
            self.add_extents(manifest, decoded.expect("a committed manifest must decode").extents);
        }
        let mut reached = Vec::new();
        for extent in extents_from(&self.extents[&manifest], log.start).to_vec() {
            if extent.kind == ObjectKind::Page {
                if !self.extents.contains_key(&extent.id) {
                    reach(Situation::PageWritten);
                    let bytes = self.read(metadata, (id, extent.kind, extent.id));
                    let chunks = decode_page(&extent, &bytes);
                    self.add_extents(extent.id, chunks.expect("a committed page must decode"));
                }
                reached.extend_from_slice(extents_from(&self.extents[&extent.id], log.start));
            }
            reached.push(extent);
        }
        reached
    }

    fn add_extents(&mut self, id: ObjectId, extents: Vec<Extent>) {
        let chunks = extents.iter().filter(|extent| extent.kind == ObjectKind::Chunk);
        self.chunks.extend(chunks.map(|chunk| chunk.id));
        planted_bugs::tiering::note_committed(extents.iter().map(|it| it.id).chain([id]));
        self.extents.insert(id, extents);
    }
}

/// Decodes the blocks of a committed chunk.
pub(super) fn blocks_of(chunk: &Extent, object: &Bytes) -> Vec<Block> {
    let part = |at: &Range<u64>| object.slice(at.start as usize..at.end as usize);
    let index = ChunkIndex::decode(chunk, &part(&chunk.index));
    let index = index.expect("a committed chunk must decode");
    let blocks = index.blocks().iter().map(|it| Block::decode(it, part(&it.position)));
    blocks.map(|block| block.expect("a committed block must decode")).collect()
}

/// A block lists its own aborts, because an unclean election may lose the markers that follow it.
fn decided_batches(block: &Block) -> Vec<DecidedBatch> {
    let batches = block.read(Offset::ZERO..block.end(), usize::MAX, true);
    let results = results_for_consumer(&batches, block.aborts_from(Offset::ZERO).collect());
    let results = BTreeMap::from_iter(results.map(|(header, result)| (header.base_offset, result)));
    let result_of = |offset| results.get(&offset).copied().unwrap_or(TransactionResult::Commit);
    batches.iter().map(|it| (it.clone(), result_of(it.batch_header().base_offset))).collect()
}

fn key(prefix: &str, (partition, kind, id): LogObject) -> String {
    keys::object(prefix, partition, kind, id)
}
