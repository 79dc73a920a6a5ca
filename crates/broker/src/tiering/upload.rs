//! One round of a leader's uploads: chunks, then pages and a manifest, then the commit.
//!
//! The leader reads offsets, not files, because segments differ between replicas. A round that
//! fails leaves only objects that no manifest reaches, which the sweep deletes.

use std::sync::Arc;

use bytes::Bytes;
use tidelog_metadata::StoreState;
use tidelog_remote::{ChunkBuilder, Manifest, ObjectKind, keys};
use tidelog_replica::{PartitionSnapshot, producer_state::EVICTABLE_AFTER_MS};
use tidelog_types::{
    Offset,
    remote_log::{ObjectId, RemoteLog, RemoteRecords, SweepEpoch},
    transaction_messages::EndTxnMarker,
};
use tokio::task::{JoinSet, yield_now};

use super::{
    adoption,
    jobs::{JobError, LedPartition, decode_snapshot, summarize},
    local_blocks::LocalBlock,
    maintenance::check_claim,
};
use crate::{
    common::random_u64,
    remote_store::{RemoteError, may_be_damaged},
};

/// The most chunks of one round. They are written concurrently, as far as memory allows.
const CHUNKS_MAX: usize = 8;

struct Round<'a> {
    led: &'a LedPartition<'a>,
    /// The state of the store when the round began.
    began_in: StoreState,
    epoch: SweepEpoch,
    manifest: Manifest,
    snapshot: PartitionSnapshot,
    writes: JoinSet<Result<(), RemoteError>>,
}

/// Uploads the decided records above the remote end.
pub(super) async fn run(led: &LedPartition<'_>) -> Result<(), JobError> {
    let LedPartition { tiering, partition, status, .. } = led;
    let image = tiering.node.image.load_full();
    let state = image.remote().store().ok_or(JobError::Outdated)?;
    let (began_in, epoch) = (state.clone(), state.write_epoch().ok_or(JobError::Outdated)?);
    check_claim(&tiering.store, state).await?;
    let folder = tiering.store.folder(&image, partition.id());
    let first = status.log.end()..status.log.end().plus(1);
    let is_repeated = may_be_damaged(&image, partition.id(), &first);
    drop(image);
    let mut log = status.log;
    let base = match log.manifest() {
        Some(id) => folder.manifest(id).await,
        None => Ok(Manifest::default()),
    };
    let is_stale =
        log.end() < status.local_start || base.as_ref().is_err_and(RemoteError::is_missing);
    let adopted = if is_stale { adoption::find(&folder, led).await? } else { None };
    let is_adopted = adopted.is_some();
    if is_repeated && !is_adopted && log.end() < status.local_start {
        let text = format!(
            "this leader lacks offsets {} to {}, which an earlier one has yet to upload again; \
             make that replica the leader, or trim the partition if that replica is lost",
            log.end(),
            status.local_start.plus(-1)
        );
        return Err(RemoteError::Other(text).into());
    }
    let manifest =
        adopted.map_or(base, Ok).map_err(|error| error.affecting(log.start..log.end()))?;
    let snapshot = match manifest.extents.first() {
        Some(first) => {
            log.start = log.start.max(first.start);
            decode_snapshot(&manifest.snapshot)?
        }
        // Retention has deleted these records before the topic became tiered.
        None if log.start < status.local_start => {
            return led.commit(log.starting_at(status.local_start)).await;
        }
        None => PartitionSnapshot::default(),
    };
    let end = manifest.end().max(log.start);
    let mut round = Round { led, began_in, epoch, manifest, snapshot, writes: JoinSet::new() };
    round.manifest.truncate_from_start(log.start);
    if is_adopted {
        return round.commit(log.start, None).await;
    }
    if end < status.local_start {
        // These producers may have written in the gap, so their sequences are unknown.
        round.snapshot.producers = Default::default();
    }
    match round.write_chunks(end.max(status.local_start)).await? {
        0 if end < status.local_start => Err(RemoteError::Gap(end.0..status.local_start.0).into()),
        0 => Err(JobError::Outdated),
        bytes => {
            let grown = log.records.map(|it| RemoteRecords { bytes: it.bytes + bytes, ..it });
            round.commit(log.start, grown).await
        }
    }
}

impl Round<'_> {
    /// Starts to write chunks from `from` on. Returns the size of their batches.
    async fn write_chunks(&mut self, mut from: Offset) -> Result<u64, JobError> {
        let LedPartition { tiering, status, .. } = self.led;
        let (block_bytes, mut bytes) = (tiering.store.sizes.block_bytes as u64, 0);
        let full_bytes = tiering.store.object_bytes();
        for _ in 0..CHUNKS_MAX {
            let limit = (status.pending_bytes(from) + block_bytes).min(full_bytes);
            // The last block may exceed the limit.
            let memory = tiering.store.transfers.reserve(limit + block_bytes).await;
            let mut chunk = ChunkBuilder::new(from);
            while self.add_block(&mut chunk).await?
                && chunk.batch_bytes() < limit
                && self.is_current()
            {
                // Reads from memory never wait, and producers share this thread.
                yield_now().await;
            }
            if chunk.batch_bytes() == 0 {
                break;
            }
            let now_ms = tiering.node.clock.wall_ms();
            let (mut extent, pieces) = chunk.finish(self.new_id(), now_ms);
            extent.newest_ms = self.led.retention_time_ms(extent.newest_ms, now_ms);
            (from, bytes) = (extent.end, bytes + extent.bytes);
            tiering.store.transfers.upload_quota.admit(extent.bytes).await;
            let (store, key) = (Arc::clone(&tiering.store), self.key(extent.kind, extent.id));
            self.writes.spawn(async move {
                let _memory = memory;
                store.put(&key, pieces).await
            });
            self.manifest.append(extent);
            if !status.wants_chunk_at(from, tiering)
                || from >= status.stable_end
                || !self.is_current()
            {
                break;
            }
        }
        Ok(bytes)
    }

    /// Adds the next batches to the chunk and the snapshot. Returns false if there are none.
    async fn add_block(&mut self, chunk: &mut ChunkBuilder) -> Result<bool, JobError> {
        let LedPartition { tiering, partition, status, .. } = self.led;
        let from = chunk.end();
        let block = LocalBlock::read(&tiering.store, partition, from..status.stable_end).await?;
        let Some(block) = block else { return Ok(false) };
        // A deposed leader's log may be rewritten at any time, so its batches need not line up.
        partition.offsets(status.leader_epoch.unwrap_or_default()).or(Err(JobError::Outdated))?;
        if block.entries[0].batch_header().base_offset < self.manifest.end() {
            let text = format!(
                "the local log differs from the remote log at offset {from}; move the partition's \
                 leader, or delete the records below offset {}",
                block.end
            );
            return Err(RemoteError::Other(text).into());
        }
        let now_ms = tiering.node.clock.wall_ms();
        for entry in &block.entries {
            let header = entry.batch_header();
            let written_ms = header.max_timestamp.clamp(now_ms - EVICTABLE_AFTER_MS, now_ms);
            self.snapshot.replay(&header, EndTxnMarker::in_batch(entry), written_ms);
            self.manifest.last_epoch = header.leader_epoch;
        }
        block.add_to(&tiering.store, chunk).await?;
        Ok(true)
    }

    /// Writes the manifest once its chunks are durable, and commits it. `summary` has the size and
    /// the first chunk, unless the manifest's extents must supply them.
    async fn commit(
        mut self,
        start: Offset,
        summary: Option<RemoteRecords>,
    ) -> Result<(), JobError> {
        let LedPartition { tiering, .. } = self.led;
        while let Some(written) = self.writes.join_next().await {
            written.or(Err(JobError::Outdated))??;
        }
        let summary = summary.or_else(|| {
            let summary = summarize(RemoteRecords::default(), &self.manifest.extents)?;
            // This makes retention look into a page.
            let is_page = self.manifest.extents[0].is_page();
            Some(if is_page {
                RemoteRecords { first_chunk_end: start, ..summary }
            } else {
                summary
            })
        });
        let summary = summary.ok_or(JobError::Outdated)?;
        loop {
            let id = self.new_id();
            let Some(page) = self.manifest.take_page(tiering.store.sizes.page_chunks, id) else {
                break;
            };
            self.put(ObjectKind::Page, id, page).await?;
        }
        let (end, last_epoch, manifest) =
            (self.manifest.end(), self.manifest.last_epoch, self.new_id());
        self.snapshot.trim_for_manifest(start, end, tiering.node.clock.expiry_ms());
        self.manifest.snapshot = self.snapshot.encode();
        self.put(ObjectKind::Manifest, manifest, self.manifest.encode(manifest)).await?;
        // A directory that was unmounted during the round has taken the objects in its place.
        check_claim(&tiering.store, &self.began_in).await?;
        if self.check_store(|state| {
            state.prefix == self.began_in.prefix && state.epoch.0 > self.epoch.0 + 1
        }) {
            let advice =
                "raise backup.retention.ms or remote.log.manager.copy.max.bytes.per.second";
            let text = format!(
                "an upload took so long that its first objects may have been deleted as \
                    unused, so it is repeated; {advice}"
            );
            return Err(RemoteError::Other(text).into());
        }
        let records = RemoteRecords { end, last_epoch, manifest, ..summary };
        self.led.commit(RemoteLog { start, records: Some(records) }).await
    }

    /// Returns whether the round's epoch still lasts. After it, the round must commit what it has.
    fn is_current(&self) -> bool {
        self.check_store(|state| state.epoch == self.epoch)
    }

    fn check_store(&self, holds: impl FnOnce(&StoreState) -> bool) -> bool {
        self.led.tiering.node.image.load().remote().store().is_some_and(holds)
    }

    async fn put(&self, kind: ObjectKind, id: ObjectId, bytes: Bytes) -> Result<(), RemoteError> {
        self.led.tiering.store.put(&self.key(kind, id), vec![bytes]).await
    }

    fn key(&self, kind: ObjectKind, id: ObjectId) -> String {
        keys::object(&self.began_in.prefix, self.led.partition.id(), kind, id)
    }

    fn new_id(&self) -> ObjectId {
        ObjectId { epoch: self.epoch, random: random_u64() }
    }
}
