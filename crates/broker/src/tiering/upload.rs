//! Performs the actions of an [`UploadRound`], whose module says what a crash leaves behind.

use std::{mem, ops::Range, sync::Arc};

use bytes::Bytes;
use tidelog_metadata::StoreState;
use tidelog_remote::{
    ChunkBuilder, Manifest, ObjectKind, keys,
    tiering::{
        ObjectIds,
        upload::{UploadEvent, UploadFacts, UploadFailure, UploadRound, UploadState},
    },
};
use tidelog_replica::{PartitionSnapshot, producer_state::EVICTABLE_AFTER_MS};
use tidelog_types::{
    Offset,
    remote_log::{ObjectId, SweepEpoch},
    transaction_messages::EndTxnMarker,
};
use tokio::{
    sync::OwnedSemaphorePermit,
    task::{JoinSet, yield_now},
};
use tracing::warn;

use super::{
    jobs::{JobError, LedPartition, decode_snapshot},
    local_blocks::LocalBlock,
    maintenance::check_claim,
};
use crate::{
    common::random_u64,
    remote_store::{LogFolder, RemoteError, may_be_damaged},
};

type Event = UploadEvent<RemoteError>;

/// The bytes and the requests of one round.
struct Uploader<'a> {
    led: &'a LedPartition<'a>,
    /// The state of the store when the round began.
    began_in: StoreState,
    folder: LogFolder<'a>,
    /// The producer state and the leader epochs after the last batch that was added.
    snapshot: PartitionSnapshot,
    /// The unfinished chunk, and the memory that is reserved for it.
    chunk: ChunkBuilder,
    memory: Option<OwnedSemaphorePermit>,
    /// The batches that were read, and are not in the chunk yet.
    block: Option<LocalBlock>,
    writes: JoinSet<Result<(), RemoteError>>,
}

/// Uploads the decided records above the remote end.
pub(super) async fn run(led: &LedPartition<'_>) -> Result<(), JobError> {
    let LedPartition { tiering, partition, status, topic, .. } = led;
    let image = tiering.node.image.load_full();
    let began_in = image.remote().store().ok_or(JobError::Outdated)?.clone();
    let epoch = began_in.write_epoch().ok_or(JobError::Outdated)?;
    let first_offset = status.log.end()..status.log.end().plus(1);
    let facts = UploadFacts {
        status: *status,
        sizes: tiering.store.sizes,
        chunk_bytes_max: tiering.store.object_bytes(),
        is_repeated: may_be_damaged(&image, partition.id(), &first_offset),
        retention_ms: topic.settings.retention_ms,
        names_groups: topic.settings.hold_cap().is_some(),
        grace: partition.remaining_grace(),
    };
    let mut uploader = Uploader {
        led,
        began_in,
        folder: tiering.store.folder(&image, partition.id()),
        snapshot: PartitionSnapshot::default(),
        chunk: ChunkBuilder::new(status.log.end()),
        memory: None,
        block: None,
        writes: JoinSet::new(),
    };
    drop(image);
    uploader.drive(UploadRound::new(facts, ObjectIds::new(epoch, random_u64()))).await
}

impl Uploader<'_> {
    async fn drive(&mut self, mut round: UploadRound<RemoteError>) -> Result<(), JobError> {
        loop {
            let event = match round.state().clone() {
                UploadState::CheckingClaim => {
                    check_claim(&self.led.tiering.store, &self.began_in).await?;
                    Event::Done
                }
                UploadState::ReadingManifest(id) => match self.folder.manifest(id).await {
                    Ok(manifest) => Event::ManifestRead(manifest),
                    Err(error) if error.is_missing() => Event::ManifestMissing(error),
                    Err(error) => Event::ManifestUnreadable(error),
                },
                UploadState::ListingManifests => {
                    Event::ManifestsListed(self.folder.manifests().await?)
                }
                UploadState::ReadingCandidate(id) => self.read_candidate(id).await?,
                UploadState::ReportingAdoption(end) => self.report_adoption(end),
                UploadState::LoadingSnapshot { snapshot, forgets_producers } => {
                    self.load_snapshot(snapshot, forgets_producers)?
                }
                UploadState::BeginningChunk { start, memory_bytes } => {
                    self.begin_chunk(start, memory_bytes).await
                }
                UploadState::ReadingBlock(offsets) => self.read_block(offsets).await?,
                UploadState::AddingBlock => self.add_block().await?,
                UploadState::WritingChunk(id) => self.send_chunk(id).await?,
                UploadState::AwaitingChunks => self.await_chunks().await?,
                UploadState::WritingPage { id, object } => {
                    self.put(ObjectKind::Page, id, object).await?
                }
                UploadState::WritingManifest { id, start, manifest } => {
                    self.write_manifest(id, start, manifest).await?
                }
                UploadState::RecheckingClaim => self.recheck_claim().await?,
                UploadState::Committing(next) => return self.led.commit(next).await,
                UploadState::Failed(failure) => return Err(self.error_of(failure)),
            };
            round.on_event(event);
        }
    }

    async fn read_candidate(&self, id: ObjectId) -> Result<Event, RemoteError> {
        match self.folder.manifest(id).await {
            Ok(manifest) => {
                let own_epoch = self.led.partition.epoch_of(manifest.end().plus(-1));
                Ok(Event::CandidateRead { manifest, own_epoch })
            }
            Err(error) if error.is_damage() => Ok(Event::CandidateDamaged),
            Err(error) => Err(error),
        }
    }

    fn report_adoption(&self, end: Offset) -> Event {
        let LedPartition { partition, status, .. } = self.led;
        warn!(
            partition = partition.log().name(), old_end_offset = %status.log.end(),
            end_offset = %end,
            "the cluster's metadata lacks a partition's latest uploads; recovering them from the \
             remote store"
        );
        Event::Done
    }

    fn load_snapshot(
        &mut self,
        snapshot: Option<Bytes>,
        forgets_producers: bool,
    ) -> Result<Event, RemoteError> {
        if let Some(bytes) = snapshot {
            self.snapshot = decode_snapshot(&bytes)?;
        }
        if forgets_producers {
            self.snapshot.producers = Default::default();
        }
        Ok(Event::Done)
    }

    async fn begin_chunk(&mut self, start: Offset, memory_bytes: u64) -> Event {
        self.memory = Some(self.led.tiering.store.transfers.reserve(memory_bytes).await);
        self.chunk = ChunkBuilder::new(start);
        Event::Done
    }

    async fn read_block(&mut self, offsets: Range<Offset>) -> Result<Event, JobError> {
        let LedPartition { tiering, partition, leader_epoch, .. } = self.led;
        let Some(block) = LocalBlock::read(&tiering.store, partition, offsets).await? else {
            return Ok(Event::NoBlock);
        };
        // A deposed leader's log may be rewritten at any time, so its batches need not line up.
        partition.offsets(*leader_epoch).or(Err(JobError::Outdated))?;
        let first = block.entries[0].batch_header();
        let last = block.entries[block.entries.len() - 1].batch_header();
        let offsets = first.base_offset..block.end;
        self.block = Some(block);
        Ok(Event::BlockRead { offsets, last_epoch: last.leader_epoch })
    }

    async fn add_block(&mut self) -> Result<Event, JobError> {
        let tiering = self.led.tiering;
        let block = self.block.take().expect("a block must be read before it is added");
        let now_ms = tiering.node.clock.wall_ms();
        for entry in &block.entries {
            let header = entry.batch_header();
            let written_ms = header.max_timestamp.clamp(now_ms - EVICTABLE_AFTER_MS, now_ms);
            self.snapshot.replay(&header, EndTxnMarker::in_batch(entry), written_ms);
        }
        block.add_to(&tiering.store, &mut self.chunk).await?;
        // Reads from memory never wait, and producers share this thread.
        yield_now().await;
        Ok(Event::BlockAdded { batch_bytes: self.chunk.batch_bytes(), epoch: self.epoch()? })
    }

    async fn send_chunk(&mut self, id: ObjectId) -> Result<Event, JobError> {
        let tiering = self.led.tiering;
        let now_ms = tiering.node.clock.wall_ms();
        let next = ChunkBuilder::new(self.chunk.end());
        let (chunk, pieces) = mem::replace(&mut self.chunk, next).finish(id, now_ms);
        tiering.store.transfers.upload_quota.admit(chunk.bytes).await;
        let store = Arc::clone(&tiering.store);
        let key = self.key(ObjectKind::Chunk, id);
        let memory = self.memory.take();
        self.writes.spawn(async move {
            let _memory = memory;
            store.put(&key, pieces).await
        });
        Ok(Event::ChunkSent { chunk, now_ms, epoch: self.epoch()? })
    }

    async fn await_chunks(&mut self) -> Result<Event, JobError> {
        self.memory = None; // the last chunk may have stayed empty
        while let Some(written) = self.writes.join_next().await {
            written.or(Err(JobError::Outdated))??;
        }
        Ok(Event::Done)
    }

    async fn write_manifest(
        &mut self,
        id: ObjectId,
        start: Offset,
        mut manifest: Manifest,
    ) -> Result<Event, RemoteError> {
        let now_ms = self.led.tiering.node.clock.expiry_ms();
        self.snapshot.trim_for_manifest(start, manifest.end(), now_ms);
        manifest.snapshot = self.snapshot.encode();
        self.put(ObjectKind::Manifest, id, manifest.encode(id)).await
    }

    async fn recheck_claim(&self) -> Result<Event, JobError> {
        check_claim(&self.led.tiering.store, &self.began_in).await?;
        let image = self.led.tiering.node.image.load();
        let state = image.remote().store().ok_or(JobError::Outdated)?;
        let has_forked = state.prefix != self.began_in.prefix;
        Ok(Event::ClaimRechecked { epoch: state.epoch, has_forked })
    }

    fn error_of(&self, failure: UploadFailure<RemoteError>) -> JobError {
        let log = self.led.status.log;
        match failure {
            UploadFailure::Outdated => JobError::Outdated,
            UploadFailure::Manifest(error) => error.affecting(log.start..log.end()).into(),
            UploadFailure::Gap(offsets) => RemoteError::Gap(offsets.start.0..offsets.end.0).into(),
            UploadFailure::Refused(error) => error.into(),
        }
    }

    /// Returns the cluster's sweep epoch at this time.
    fn epoch(&self) -> Result<SweepEpoch, JobError> {
        let image = self.led.tiering.node.image.load();
        Ok(image.remote().store().ok_or(JobError::Outdated)?.epoch)
    }

    async fn put(
        &self,
        kind: ObjectKind,
        id: ObjectId,
        bytes: Bytes,
    ) -> Result<Event, RemoteError> {
        self.led.tiering.store.put(&self.key(kind, id), vec![bytes]).await?;
        Ok(Event::Done)
    }

    fn key(&self, kind: ObjectKind, id: ObjectId) -> String {
        keys::object(&self.began_in.prefix, self.led.partition.id(), kind, id)
    }
}
