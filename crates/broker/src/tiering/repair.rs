//! Performs the actions of a [`RepairRound`], and of each [`Replacement`] of a damaged chunk.

use std::{mem, sync::Arc};

use bytes::Bytes;
use tidelog_metadata::{MetadataImage, StoreState};
use tidelog_remote::{
    ChunkBuilder, Extent, ObjectKind,
    damage::ChunkPart,
    keys,
    tiering::{
        ObjectIds, TierStatus,
        repair::{Finding, RepairEvent, RepairRound, RepairState},
        replacement::{Replacement, ReplacementEvent, ReplacementState},
        reset::Reset,
    },
};
use tidelog_types::{
    recorded_loss::LossChange,
    remote_log::{ObjectId, RemoteLog, RemoteLogChange},
};
use tokio::sync::OwnedSemaphorePermit;
use tracing::info;

use super::{Tiering, check_claim, jobs::JobError, local_blocks::LocalBlock, reset};
use crate::{
    common::random_u64,
    partition::Partition,
    remote_store::{Activity, LogFolder, RemoteError, damage_key, recorded_damage},
};

type Event = RepairEvent<RemoteError>;

struct Repairer<'a> {
    tiering: &'a Tiering,
    partition: &'a Partition,
    /// The metadata when the round began. Its leader epoch fences the commits.
    image: Arc<MetadataImage>,
    /// The replica's state at that time.
    status: TierStatus,
    folder: LogFolder<'a>,
}

/// Runs one round.
pub(super) async fn run(tiering: &Tiering, partition: &Partition) -> Result<(), JobError> {
    let image = tiering.node.image.load_full();
    let status = partition.tier_status().ok_or(JobError::Outdated)?;
    let damage = recorded_damage(&image, partition.id()).to_vec();
    let round = RepairRound::new(status, damage, partition.uploaded_offsets());
    let folder = tiering.store.folder(&image, partition.id());
    Repairer { tiering, partition, image, status, folder }.drive(round).await
}

impl Repairer<'_> {
    async fn drive(&self, mut round: RepairRound<RemoteError>) -> Result<(), JobError> {
        // The memory for one chunk, from its check to the report.
        let mut memory = None;
        loop {
            let event = match round.state().clone() {
                RepairState::ReadingManifest(id) => self.read_manifest(id).await?,
                RepairState::Resetting(cause) => {
                    let reset = Reset::new(self.status);
                    let cause = cause.to_string();
                    reset::run(&self.tiering.node, self.partition, reset, &cause).await?;
                    Event::Done
                }
                RepairState::ReadingPage(page) => match self.folder.page(&page).await {
                    Ok(chunks) => Event::ExtentsRead(chunks),
                    Err(error) if error.is_damage() => Event::PageDamaged(error),
                    Err(error) => return Err(error.into()),
                },
                RepairState::CheckingChunk(chunk) => {
                    memory = Some(self.admit(&chunk).await);
                    self.check_chunk(&chunk).await?
                }
                RepairState::Replacing { chunk, parts } => {
                    Event::Replaced(self.replace(chunk, parts).await?)
                }
                RepairState::CheckingReplacement(chunk) => self.check_chunk(&chunk).await?,
                RepairState::Reporting(findings) => {
                    drop(memory.take());
                    self.report(findings)?
                }
                RepairState::Ended(result) => return Ok(result?),
            };
            round.on_event(event);
        }
    }

    async fn read_manifest(&self, id: ObjectId) -> Result<Event, RemoteError> {
        match self.folder.manifest(id).await {
            Ok(manifest) => Ok(Event::ExtentsRead(manifest.extents)),
            Err(cause) if cause.is_damage() => {
                Ok(Event::ManifestDamaged { cause, uploaded: self.partition.uploaded_offsets() })
            }
            Err(error) => Err(error),
        }
    }

    /// Waits for the quota of reads, and for the memory that a chunk takes.
    async fn admit(&self, chunk: &Extent) -> OwnedSemaphorePermit {
        let Tiering { store, node, .. } = self.tiering;
        if let Some(reader) = &node.replicas.tiering_link().reader {
            reader.quota.admit(chunk.bytes).await;
        }
        store.transfers.reserve(chunk.index.end).await
    }

    async fn check_chunk(&self, chunk: &Extent) -> Result<Event, RemoteError> {
        let (parts, cause) = self.folder.check_chunk(chunk, self.status.log.start).await?;
        Ok(Event::ChunkChecked { parts, cause, uploaded: self.partition.uploaded_offsets() })
    }

    fn report(&self, findings: Vec<Finding<RemoteError>>) -> Result<Event, JobError> {
        let Tiering { store, node, .. } = self.tiering;
        let key = damage_key(&self.image, self.partition.id()).ok_or(JobError::Outdated)?;
        for finding in findings {
            match finding {
                Finding::Intact(offsets) => {
                    let key = key.clone();
                    node.losses.push(LossChange::Repaired { key, offsets: Some(offsets) });
                }
                Finding::Damaged { offsets, cause } => {
                    let name = self.partition.log().name();
                    store.health.log(Activity::Repair, &name, &cause.affecting(offsets));
                }
            }
        }
        Ok(Event::Done)
    }

    /// Returns the new chunk once it is committed.
    async fn replace(&self, old: Extent, parts: Vec<ChunkPart>) -> Result<Extent, JobError> {
        use {ReplacementEvent::*, ReplacementState::*};
        let store = &self.tiering.store;
        let epoch = self.store_state()?.write_epoch().ok_or(JobError::Outdated)?;
        let old_ms = old.newest_ms;
        let mut replacement = Replacement::new(old, parts, ObjectIds::new(epoch, random_u64()));
        let mut builder = ChunkBuilder::new(replacement.start());
        let mut local_block = None;
        loop {
            let event = match replacement.state().clone() {
                CopyingBlock { block, max_timestamp_ms } => {
                    builder.copy_block(block, max_timestamp_ms);
                    BlockAdded { batch_bytes: builder.batch_bytes() }
                }
                ReadingBlock(offsets) => {
                    local_block = LocalBlock::read(store, self.partition, offsets).await?;
                    local_block.as_ref().map_or(NoBlock, |block| BlockRead(block.end))
                }
                AddingBlock => {
                    let block = local_block.take().expect("a block must be read first");
                    block.add_to(store, &mut builder).await?;
                    BlockAdded { batch_bytes: builder.batch_bytes() }
                }
                WritingChunk(id) => self.write_chunk(&mut builder, id, old_ms).await?,
                ReadingManifest => self.read_newest_manifest().await?,
                ReadingPage(page) => PageRead(self.folder.page(&page).await?),
                WritingPage { id, object } => {
                    self.put(ObjectKind::Page, id, vec![object]).await?;
                    Done
                }
                WritingManifest { id, object } => {
                    self.put(ObjectKind::Manifest, id, vec![object]).await?;
                    Done
                }
                CheckingClaim => {
                    check_claim(store, self.store_state()?).await?;
                    Done
                }
                Committing { previous, next, chunk } => {
                    self.commit(previous, next, &chunk).await?;
                    return Ok(chunk);
                }
                Outdated => return Err(JobError::Outdated),
                Refused(error) => return Err(error.into()),
            };
            replacement.on_event(event);
        }
    }

    /// Retention judges a chunk without timestamps by `old_ms`.
    async fn write_chunk(
        &self,
        builder: &mut ChunkBuilder,
        id: ObjectId,
        old_ms: i64,
    ) -> Result<ReplacementEvent, JobError> {
        let empty = ChunkBuilder::new(builder.end());
        let (chunk, pieces) = mem::replace(builder, empty).finish(id, old_ms);
        self.tiering.store.transfers.upload_quota.admit(chunk.bytes).await;
        self.put(ObjectKind::Chunk, id, pieces).await?;
        Ok(ReplacementEvent::ChunkWritten(chunk))
    }

    async fn read_newest_manifest(&self) -> Result<ReplacementEvent, JobError> {
        let log = self.partition.tier_status().ok_or(JobError::Outdated)?.log;
        let manifest = self.folder.manifest(log.manifest().ok_or(JobError::Outdated)?).await?;
        Ok(ReplacementEvent::ManifestRead { log, manifest })
    }

    async fn commit(
        &self,
        previous: RemoteLog,
        next: RemoteLog,
        chunk: &Extent,
    ) -> Result<(), JobError> {
        let id = self.partition.id();
        let previous_manifest = previous.manifest();
        let state = self.image.topics().partition(id).ok_or(JobError::Outdated)?;
        let leader_epoch = state.leader_epoch;
        let change = RemoteLogChange { id, leader_epoch, previous_manifest, next };
        self.tiering.commits.commit(change).await?;
        info!(
            partition = self.partition.log().name(), start_offset = %chunk.start,
            end_offset = %chunk.end, "replaced a damaged chunk in the remote store"
        );
        Ok(())
    }

    async fn put(
        &self,
        kind: ObjectKind,
        id: ObjectId,
        pieces: Vec<Bytes>,
    ) -> Result<(), JobError> {
        let key = keys::object(&self.store_state()?.prefix, self.partition.id(), kind, id);
        Ok(self.tiering.store.put(&key, pieces).await?)
    }

    fn store_state(&self) -> Result<&StoreState, JobError> {
        self.image.remote().store().ok_or(JobError::Outdated)
    }
}
