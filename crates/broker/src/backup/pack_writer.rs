//! Reads batches from a leader's log, and writes them to packs.

use std::{mem, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use tidelog_remote::{keys, log_copy::Piece, pack::PackBuilder, restore_point::CopyFailure};
use tidelog_replica::StableRange;
use tidelog_types::{
    Offset,
    backup::PackRange,
    remote_log::{ObjectId, SweepEpoch},
};
use tidelog_wal::ReadError;
use tokio::{
    sync::{Mutex, Semaphore},
    task::{JoinSet, yield_now},
    time::{Instant, sleep, timeout_at},
};

use crate::{
    common::random_u64,
    partition::backup_cut::Cut,
    remote_store::{Activity, RemoteError, RemoteStore, block_of},
};

/// The backoff while the log's disk reads are all taken.
const BUSY_BACKOFF: Duration = Duration::from_millis(10);
/// While packs are written in less time, more are written at once.
const QUICK_WRITE: Duration = Duration::from_secs(5);

/// Writes one node's packs for one restore point.
pub(super) struct PackWriter {
    store: Arc<RemoteStore>,
    prefix: String,
    epoch: SweepEpoch,
    /// The pack that small pieces share, or the error of an earlier one.
    shared: Mutex<Result<PackBuilder, RemoteError>>,
    /// One permit for each other pack in flight. On a slow link there are few, so that the last
    /// ones arrive before the controller stops waiting for this node's results.
    window: Arc<Semaphore>,
}

impl PackWriter {
    pub fn new(store: Arc<RemoteStore>, prefix: String, epoch: SweepEpoch) -> PackWriter {
        let (shared, window) = (Mutex::new(Ok(new_pack(epoch))), Arc::new(Semaphore::new(1)));
        PackWriter { store, prefix, epoch, shared, window }
    }

    /// Writes the batches of these offsets, as far as there is time. Returns their pieces, and the
    /// offset that they reach. The shared ones are durable only after [`PackWriter::finish`].
    pub async fn write(
        &self,
        cut: &Cut,
        offsets: Range<Offset>,
        mut may_share: bool,
        deadline: Instant,
    ) -> Result<(Vec<Piece>, Offset), CopyFailure> {
        let (store, full_bytes) = (&self.store, self.store.object_bytes());
        let (mut from, mut pieces, mut writes) = (offsets.start, Vec::new(), JoinSet::new());
        let is_open = |from: Offset| from < offsets.end && Instant::now() < deadline;
        while is_open(from) {
            let (start, mut blocks, mut bytes, mut memory) = (from, Vec::new(), 0, None);
            while is_open(from) && bytes < full_bytes {
                // Most partitions have less than a block, and so wait for no other.
                if bytes > 0 && memory.is_none() {
                    let block_bytes = store.sizes.block_bytes as u64;
                    memory = Some(store.transfers.reserve(full_bytes + block_bytes).await);
                }
                let (block, end) = self.read_block(cut, from..offsets.end).await?;
                from = end;
                bytes += block.len() as u64;
                blocks.push(block);
                // Reads from memory never wait, and producers share this thread.
                yield_now().await;
            }
            if bytes == 0 {
                continue;
            }
            may_share &= bytes < full_bytes / 4;
            let admitted = async {
                let window = Arc::clone(&self.window);
                let slot = if may_share { None } else { window.acquire_owned().await.ok() };
                store.transfers.upload_quota.admit_urgent(bytes).await;
                slot
            };
            let Ok(slot) = timeout_at(deadline, admitted).await else {
                from = start;
                break;
            };
            let range = if let Some(slot) = slot {
                let added = self.add(new_pack(self.epoch), blocks).await;
                let (pack, range) = added.or(Err(CopyFailure::LeaderFailed))?;
                let (put, began_at) = (self.put(pack), Instant::now());
                writes.spawn(async move {
                    put.await?;
                    slot.semaphore().add_permits((began_at.elapsed() < QUICK_WRITE).into());
                    drop(memory);
                    Ok(())
                });
                range
            } else {
                self.add_shared(blocks).await.or(Err(CopyFailure::LeaderFailed))?
            };
            pieces.push(Piece { end: from, range, is_shared: may_share });
        }
        while let Some(written) = writes.join_next().await {
            let written = written.unwrap_or_else(|_| Err(RemoteError::stopping()));
            written.map_err(|error| self.report(cut, &error, CopyFailure::LeaderFailed))?;
        }
        Ok((pieces, from))
    }

    /// Writes the last shared pack, which ends with `trailer`. Returns where that is.
    ///
    /// # Errors
    /// If any shared pack has failed.
    pub async fn finish(&self, trailer: Bytes) -> Result<PackRange, RemoteError> {
        let mut pack = mem::replace(&mut *self.shared.lock().await, Ok(new_pack(self.epoch)))?;
        let range = pack.add(vec![trailer]);
        self.put(pack).await.map(|()| range)
    }

    /// The lock is held while a full pack is written, so only one is in memory.
    async fn add_shared(&self, blocks: Vec<Bytes>) -> Result<PackRange, RemoteError> {
        let mut shared = self.shared.lock().await;
        // The error stays if this call is cancelled, because the pack is then lost.
        let added = match mem::replace(&mut *shared, Err(RemoteError::stopping())) {
            Ok(pack) => self.add(pack, blocks).await,
            Err(error) => Err(error),
        };
        let (mut pack, range) = added.inspect_err(|error| *shared = Err(error.clone()))?;
        if pack.bytes() >= self.store.object_bytes() / 4 {
            let written = self.put(mem::replace(&mut pack, new_pack(self.epoch))).await;
            written.inspect_err(|error| *shared = Err(error.clone()))?;
        }
        *shared = Ok(pack);
        Ok(range)
    }

    async fn add(
        &self,
        mut pack: PackBuilder,
        blocks: Vec<Bytes>,
    ) -> Result<(PackBuilder, PackRange), RemoteError> {
        let add = move || {
            let range = pack.add(blocks);
            (pack, range)
        };
        self.store.prepare(add).await
    }

    fn put(&self, pack: PackBuilder) -> impl Future<Output = Result<(), RemoteError>> + use<> {
        let (store, (id, blocks)) = (Arc::clone(&self.store), pack.finish());
        let key = keys::pack(&self.prefix, id);
        async move { store.put(&key, blocks).await }
    }

    /// Returns the first batches of these offsets, and the offset that they reach.
    async fn read_block(
        &self,
        cut: &Cut,
        offsets: Range<Offset>,
    ) -> Result<(Bytes, Offset), CopyFailure> {
        let Range { start: from, end } = offsets;
        let mut range =
            StableRange { end_offset: end, aborts: Vec::new(), abort_files: Vec::new() };
        let block_bytes = self.store.sizes.block_bytes;
        let read = cut.partition.read_local(from, &mut range, block_bytes, &mut 1).await;
        // A deposed leader's log may be rewritten at any time.
        cut.is_committed()?;
        let why = match read {
            Ok(entries) if !entries.is_empty() => {
                let next = entries[entries.len() - 1].batch_header().next_offset();
                let block = self.store.prepare(move || block_of(&entries)).await;
                return Ok((block.or(Err(CopyFailure::LeaderFailed))?, next));
            }
            // Compaction has removed the rest, but it always keeps the batch before the cut.
            Ok(_) if end < cut.log.cut && end <= cut.partition.log().holes_below() => {
                return Ok((Bytes::new(), end));
            }
            Ok(_) => "no batch was found".to_owned(),
            Err(ReadError::Busy) => {
                sleep(BUSY_BACKOFF).await;
                return Ok((Bytes::new(), from));
            }
            // Retention had decided before the cut.
            Err(ReadError::OffsetOutOfRange { .. }) if cut.log.remote.is_none() => {
                return Err(CopyFailure::Changed);
            }
            Err(error) => error.to_string(),
        };
        let error =
            RemoteError::Other(format!("cannot read offset {from} of the local log: {why}"));
        Err(self.report(cut, &error, CopyFailure::Unreadable))
    }

    fn report(&self, cut: &Cut, error: &RemoteError, failure: CopyFailure) -> CopyFailure {
        self.store.health.record(Activity::Backup, &cut.partition.log().name(), Some(error));
        failure
    }
}

fn new_pack(epoch: SweepEpoch) -> PackBuilder {
    PackBuilder::new(ObjectId { epoch, random: random_u64() })
}
