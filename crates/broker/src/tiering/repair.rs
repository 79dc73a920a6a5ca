//! Checks the recorded damage of a remote log, and uploads those records again from this replica.
//!
//! A new chunk replaces a damaged one, and all others stay. Without its manifest, the remote log
//! begins again. Offsets leave the list of losses only once they were read back from the store.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use tidelog_metadata::MetadataImage;
use tidelog_remote::{
    ChunkBuilder, Extent, Manifest, ObjectKind,
    damage::{ChunkPart, first_damaged, is_repairable},
    keys,
    manifest::encode_page,
};
use tidelog_types::{
    Offset,
    recorded_loss::LossChange,
    remote_log::{ObjectId, RemoteLog, RemoteLogChange, RemoteRecords},
};
use tracing::info;

use super::{
    Tiering, check_claim,
    jobs::JobError,
    local_blocks::LocalBlock,
    reset::{may_reset, reset},
};
use crate::{
    common::random_u64,
    partition::Partition,
    remote_store::{Activity, LogFolder, RemoteError, damage_key, recorded_damage},
};

/// The most chunks and unreadable pages that one round checks.
const OBJECTS_MAX: usize = 8;

struct RepairRound<'a> {
    tiering: &'a Tiering,
    partition: &'a Partition,
    /// The metadata when the round began. Its leader epoch fences the commits.
    image: Arc<MetadataImage>,
    folder: LogFolder<'a>,
    log: RemoteLog,
    /// The offsets that were found to be still damaged.
    unrepaired: Vec<Range<Offset>>,
}

/// Runs one round.
pub(super) async fn run(tiering: &Tiering, partition: &Partition) -> Result<(), JobError> {
    let image = tiering.node.image.load_full();
    let id = partition.id();
    let status = partition.tier_status().ok_or(JobError::Outdated)?;
    let log = status.log;
    let damage = recorded_damage(&image, id).to_vec();
    let Some(manifest) = log.manifest().filter(|_| !damage.is_empty()) else {
        return Ok(());
    };
    let folder = tiering.store.folder(&image, id);
    let mut round = RepairRound { tiering, partition, image, folder, log, unrepaired: Vec::new() };
    let local = partition.uploaded_offsets();
    match round.folder.manifest(manifest).await {
        Ok(manifest) => round.check_newest(manifest, &damage).await?,
        Err(error) if !error.is_damage() => return Err(error.into()),
        Err(error) if may_reset(partition, &status) => {
            reset(&tiering.node, partition, &status, &error.to_string()).await?
        }
        Err(error) => round.note_unrepaired(log.start..log.end(), error),
    }
    let kept = first_damaged(&round.unrepaired, local.start.max(log.start));
    let Some(kept) = kept.filter(|kept| local.contains(kept)) else { return Ok(()) };
    let text = format!(
        "this node can't replace the damaged object, and keeps its own records from offset {kept} \
         on, so its disk fills; put the object back, or save those records with `tidelog consume` \
         and run `tidelog loss acknowledge ID`"
    );
    Err(RemoteError::Other(text).into())
}

impl RepairRound<'_> {
    /// Checks the newest chunks with damaged offsets, because replicas have the newest records.
    async fn check_newest(
        &mut self,
        manifest: Manifest,
        damage: &[Range<Offset>],
    ) -> Result<(), JobError> {
        let mut extents = manifest.extents;
        let mut checked = 0;
        while let Some(extent) = extents.pop().filter(|_| checked < OBJECTS_MAX) {
            let start = extent.start.max(self.log.start);
            if first_damaged(damage, start).is_none_or(|offset| offset >= extent.end) {
                continue;
            }
            if extent.is_page() {
                match self.folder.page(&extent).await {
                    Err(error) if error.is_damage() => {
                        self.note_unrepaired(start..extent.end, error)
                    }
                    chunks => {
                        extents.extend(chunks?);
                        continue;
                    }
                }
            } else {
                self.check_chunk(&extent).await?;
            }
            checked += 1;
        }
        Ok(())
    }

    async fn check_chunk(&mut self, chunk: &Extent) -> Result<(), JobError> {
        let Tiering { store, node, .. } = self.tiering;
        if let Some(reader) = &node.replicas.tiering_link().reader {
            reader.quota.admit(chunk.bytes).await;
        }
        let _memory = store.transfers.reserve(chunk.index.end).await;
        let (mut parts, mut error) = self.folder.check_chunk(chunk, self.log.start).await?;
        if error.is_some() && is_repairable(&parts, &self.partition.uploaded_offsets()) {
            let new = self.upload(chunk, parts).await?;
            self.replace(chunk, &new).await?;
            (parts, error) = self.folder.check_chunk(&new, self.log.start).await?;
        }
        let key = damage_key(&self.image, self.partition.id()).ok_or(JobError::Outdated)?;
        for run in parts.chunk_by(|a, b| a.block.is_ok() == b.block.is_ok()) {
            let offsets = run[0].offsets.start..run[run.len() - 1].offsets.end;
            match error.as_ref().filter(|_| run[0].block.is_err()) {
                Some(error) => self.note_unrepaired(offsets, error.clone()),
                None => node
                    .losses
                    .push(LossChange::Repaired { key: key.clone(), offsets: Some(offsets) }),
            }
        }
        Ok(())
    }

    /// Writes a chunk with the intact blocks of `old`, and this replica's batches for the others.
    async fn upload(&self, old: &Extent, parts: Vec<ChunkPart>) -> Result<Extent, JobError> {
        let store = &self.tiering.store;
        let start = parts[0].offsets.start;
        let differs = || {
            RemoteError::Other(format!(
                "this node's records from offset {start} on differ from those of the damaged \
                 object; put the object back, or run `tidelog loss acknowledge ID`"
            ))
        };
        let mut chunk = ChunkBuilder::new(start);
        for ChunkPart { offsets, block } in parts {
            if let Ok((block, max_timestamp_ms)) = block {
                chunk.copy_block(block, max_timestamp_ms);
            }
            while chunk.end() < offsets.end {
                let from = chunk.end();
                let block = LocalBlock::read(store, self.partition, from..offsets.end).await?;
                let block = block.filter(|block| from < block.end && block.end <= offsets.end);
                block.ok_or_else(differs)?.add_to(store, &mut chunk).await?;
            }
        }
        if start == old.start && chunk.batch_bytes() != old.bytes {
            return Err(differs().into());
        }
        let (mut new, pieces) = chunk.finish(self.new_id()?, old.newest_ms);
        new.newest_ms = new.newest_ms.max(old.newest_ms); // a backfill keeps its wait for groups
        store.transfers.upload_quota.admit(new.bytes).await;
        self.put(new.kind, new.id, pieces).await?;
        Ok(new)
    }

    /// Commits the newest manifest with `new` in the place of `old`.
    async fn replace(&self, old: &Extent, new: &Extent) -> Result<(), JobError> {
        assert!(
            (new.start, new.end) == (old.start.max(self.log.start), old.end),
            "{new:?} would replace {old:?}"
        );
        let log = self.partition.tier_status().ok_or(JobError::Outdated)?.log;
        let records = log.records.ok_or(JobError::Outdated)?;
        let mut manifest = self.folder.manifest(records.manifest).await?;
        let listed = manifest.extents.iter_mut().find(|extent| extent.end >= old.end);
        match listed.ok_or(JobError::Outdated)? {
            chunk if chunk == old => chunk.clone_from(new),
            page if page.is_page() => {
                let mut chunks = self.folder.page(page).await?;
                chunks.iter_mut().find(|it| *it == old).ok_or(JobError::Outdated)?.clone_from(new);
                let (extent, object) = encode_page(&chunks, self.new_id()?);
                self.put(extent.kind, extent.id, vec![object]).await?;
                *page = extent;
            }
            _ => return Err(JobError::Outdated), // another replica was faster
        }
        let id = self.new_id()?;
        self.put(ObjectKind::Manifest, id, vec![manifest.encode(id)]).await?;
        let state = self.image.remote().store().ok_or(JobError::Outdated)?;
        check_claim(&self.tiering.store, state).await?;
        let records = Some(RemoteRecords { manifest: id, ..records });
        self.commit(log, RemoteLog { records, ..log }).await?;
        info!(
            partition = self.partition.log().name(), start_offset = %new.start,
            end_offset = %new.end, "replaced a damaged chunk in the remote store"
        );
        Ok(())
    }

    fn note_unrepaired(&mut self, offsets: Range<Offset>, error: RemoteError) {
        let name = self.partition.log().name();
        let error = error.affecting(offsets.clone());
        self.tiering.store.health.log(Activity::Repair, &name, &error);
        self.unrepaired.push(offsets);
    }

    async fn commit(&self, previous: RemoteLog, next: RemoteLog) -> Result<(), JobError> {
        let id = self.partition.id();
        let previous_manifest = previous.manifest();
        let state = self.image.topics().partition(id).ok_or(JobError::Outdated)?;
        let leader_epoch = state.leader_epoch;
        let change = RemoteLogChange { id, leader_epoch, previous_manifest, next };
        self.tiering.commits.commit(change).await
    }

    async fn put(
        &self,
        kind: ObjectKind,
        id: ObjectId,
        pieces: Vec<Bytes>,
    ) -> Result<(), JobError> {
        let state = self.image.remote().store().ok_or(JobError::Outdated)?;
        let key = keys::object(&state.prefix, self.partition.id(), kind, id);
        Ok(self.tiering.store.put(&key, pieces).await?)
    }

    fn new_id(&self) -> Result<ObjectId, JobError> {
        let epoch = self.image.remote().store().and_then(|state| state.write_epoch());
        Ok(ObjectId { epoch: epoch.ok_or(JobError::Outdated)?, random: random_u64() })
    }
}
