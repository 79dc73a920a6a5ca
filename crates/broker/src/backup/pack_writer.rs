//! Reads batches from a leader's log, and writes them to packs.

use std::{collections::BTreeSet, mem, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_remote::{keys, log_copy::Piece, pack::PackBuilder, restore_point::CopyFailure};
use tidelog_replica::StableRange;
use tidelog_types::{
    Offset,
    backup::PackRange,
    remote_log::{ObjectId, SweepEpoch},
};
use tidelog_wal::ReadError;
use tokio::{
    sync::{Mutex, OwnedSemaphorePermit, Semaphore},
    task::{JoinSet, yield_now},
    time::{Instant, sleep, timeout_at},
};

use super::errors::LocalReadError;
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
    /// The packs whose writes the store has confirmed.
    stored: Arc<std::sync::Mutex<BTreeSet<ObjectId>>>,
}

/// The pieces of one call of [`PackWriter::write`].
pub(super) struct Written {
    pub pieces: Vec<Piece>,
    /// The offset that they reach.
    pub end: Offset,
}

/// The batches for one piece.
struct PieceBlocks {
    blocks: Vec<Bytes>,
    bytes: u64,
    /// The offset that they reach.
    end: Offset,
    /// Their share of the memory for transfers, unless they are only one block.
    memory: Option<OwnedSemaphorePermit>,
}

/// Consecutive batches of a log, possibly none.
struct Block {
    bytes: Bytes,
    /// The offset at which reading continues.
    end: Offset,
}

/// The kind of pack that a piece goes to.
enum Destination {
    SharedPack,
    OwnPack { window_slot: OwnedSemaphorePermit },
}

impl PackWriter {
    pub fn new(store: Arc<RemoteStore>, prefix: String, epoch: SweepEpoch) -> PackWriter {
        PackWriter {
            store,
            prefix,
            epoch,
            shared: Mutex::new(Ok(new_pack(epoch))),
            window: Arc::new(Semaphore::new(1)),
            stored: Arc::default(),
        }
    }

    /// Writes the batches of these offsets, as far as there is time. The shared pieces are durable
    /// only after [`PackWriter::finish`].
    pub async fn write(
        &self,
        cut: &Cut,
        offsets: Range<Offset>,
        mut may_share: bool,
        deadline: Instant,
    ) -> Result<Written, CopyFailure> {
        let mut written = Written { pieces: Vec::new(), end: offsets.start };
        let mut writes = JoinSet::new();
        while written.end < offsets.end && Instant::now() < deadline {
            let PieceBlocks { blocks, bytes, end, memory } =
                self.read_piece(cut, written.end..offsets.end, deadline).await?;
            if bytes == 0 {
                written.end = end;
                continue;
            }
            may_share &= bytes < self.store.object_bytes() / 4;
            let Ok(destination) = timeout_at(deadline, self.admit(bytes, may_share)).await else {
                break;
            };
            let range = match destination {
                Destination::SharedPack => {
                    self.add_shared(blocks).await.or(Err(CopyFailure::LeaderFailed))?
                }
                Destination::OwnPack { window_slot } => {
                    let added = self.add(new_pack(self.epoch), blocks).await;
                    let (pack, range) = added.or(Err(CopyFailure::LeaderFailed))?;
                    let put = self.put(pack);
                    let began_at = Instant::now();
                    writes.spawn(async move {
                        put.await?;
                        if began_at.elapsed() < QUICK_WRITE {
                            window_slot.semaphore().add_permits(1);
                        }
                        drop(memory);
                        Ok(())
                    });
                    range
                }
            };
            written.pieces.push(Piece { end, range, is_shared: may_share });
            written.end = end;
        }
        while let Some(joined) = writes.join_next().await {
            if let Err(error) = joined.unwrap_or_else(|_| Err(RemoteError::stopping())) {
                self.report(cut, &error);
                return Err(CopyFailure::LeaderFailed);
            }
        }
        Ok(written)
    }

    /// Writes the last shared pack, which ends with `trailer`. Returns where that is.
    ///
    /// # Errors
    /// If any shared pack has failed.
    pub async fn finish(&self, trailer: Bytes) -> Result<PackRange, RemoteError> {
        let mut pack = mem::replace(&mut *self.shared.lock().await, Ok(new_pack(self.epoch)))?;
        let range = pack.add(vec![trailer]);
        self.put(pack).await?;
        Ok(range)
    }

    /// Returns the packs whose writes the store has confirmed.
    pub fn stored_packs(&self) -> BTreeSet<ObjectId> {
        lock(&self.stored).clone()
    }

    /// Reads the first batches of these offsets, until they fill a pack or the time is up.
    async fn read_piece(
        &self,
        cut: &Cut,
        offsets: Range<Offset>,
        deadline: Instant,
    ) -> Result<PieceBlocks, CopyFailure> {
        let full_bytes = self.store.object_bytes();
        let mut piece =
            PieceBlocks { blocks: Vec::new(), bytes: 0, end: offsets.start, memory: None };
        while piece.end < offsets.end && Instant::now() < deadline && piece.bytes < full_bytes {
            // Most partitions have less than a block, and so wait for no other.
            if piece.bytes > 0 && piece.memory.is_none() {
                let block_bytes = self.store.sizes.block_bytes as u64;
                piece.memory = Some(self.store.transfers.reserve(full_bytes + block_bytes).await);
            }
            let block = self.read_block(cut, piece.end..offsets.end).await?;
            piece.end = block.end;
            piece.bytes += block.bytes.len() as u64;
            piece.blocks.push(block.bytes);
            // Reads from memory never wait, and producers share this thread.
            yield_now().await;
        }
        Ok(piece)
    }

    /// Waits until a piece may be uploaded.
    async fn admit(&self, bytes: u64, is_shared: bool) -> Destination {
        let destination = if is_shared {
            Destination::SharedPack
        } else {
            let slot = Arc::clone(&self.window).acquire_owned().await;
            Destination::OwnPack { window_slot: slot.expect("the window is never closed") }
        };
        self.store.transfers.upload_quota.admit_urgent(bytes).await;
        destination
    }

    /// The lock is held while a full pack is written, so only one is in memory.
    async fn add_shared(&self, blocks: Vec<Bytes>) -> Result<PackRange, RemoteError> {
        let mut shared = self.shared.lock().await;
        // The error stays if this call is cancelled, because the pack is then lost.
        let pack = mem::replace(&mut *shared, Err(RemoteError::stopping()));
        match self.add_and_put_if_full(pack, blocks).await {
            Ok((pack, range)) => {
                *shared = Ok(pack);
                Ok(range)
            }
            Err(error) => {
                *shared = Err(error.clone());
                Err(error)
            }
        }
    }

    /// Returns the shared pack for the next piece, and the range of this one.
    async fn add_and_put_if_full(
        &self,
        pack: Result<PackBuilder, RemoteError>,
        blocks: Vec<Bytes>,
    ) -> Result<(PackBuilder, PackRange), RemoteError> {
        let (mut pack, range) = self.add(pack?, blocks).await?;
        if pack.bytes() >= self.store.object_bytes() / 4 {
            self.put(mem::replace(&mut pack, new_pack(self.epoch))).await?;
        }
        Ok((pack, range))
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
        let store = Arc::clone(&self.store);
        let stored = Arc::clone(&self.stored);
        let (id, blocks) = pack.finish();
        let key = keys::pack(&self.prefix, id);
        async move {
            store.put(&key, blocks).await?;
            lock(&stored).insert(id);
            Ok(())
        }
    }

    /// Returns the first batches of these offsets.
    async fn read_block(&self, cut: &Cut, offsets: Range<Offset>) -> Result<Block, CopyFailure> {
        let Range { start: from, end } = offsets;
        let mut range =
            StableRange { end_offset: end, aborts: Vec::new(), abort_files: Vec::new() };
        let block_bytes = self.store.sizes.block_bytes;
        let read = cut.partition.read_local(from, &mut range, block_bytes, &mut 1).await;
        // A deposed leader's log may be rewritten at any time.
        cut.is_committed()?;
        let error = match read {
            Ok(entries) if !entries.is_empty() => {
                let end = entries[entries.len() - 1].batch_header().next_offset();
                let bytes = self.store.prepare(move || block_of(&entries)).await;
                return Ok(Block { bytes: bytes.or(Err(CopyFailure::LeaderFailed))?, end });
            }
            // Compaction has removed the rest, but it always keeps the batch before the cut.
            Ok(_) if end < cut.log.cut && end <= cut.partition.log().holes_below() => {
                return Ok(Block { bytes: Bytes::new(), end });
            }
            Ok(_) => LocalReadError::NoBatch(from),
            Err(ReadError::Busy) => {
                sleep(BUSY_BACKOFF).await;
                return Ok(Block { bytes: Bytes::new(), end: from });
            }
            // Retention had decided before the cut.
            Err(ReadError::OffsetOutOfRange { .. }) if cut.log.remote.is_none() => {
                return Err(CopyFailure::Changed);
            }
            Err(cause) => LocalReadError::Failed { offset: from, cause },
        };
        self.report(cut, &error.to_report());
        Err(CopyFailure::Unreadable)
    }

    fn report(&self, cut: &Cut, error: &RemoteError) {
        self.store.health.record(Activity::Backup, &cut.partition.log().name(), Some(error));
    }
}

fn new_pack(epoch: SweepEpoch) -> PackBuilder {
    PackBuilder::new(ObjectId { epoch, random: random_u64() })
}
