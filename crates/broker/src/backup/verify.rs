//! Reads all records of a restore point, and checks them against their checksums.
//!
//! Each request reads for a few seconds. The client passes the cursor on, so no node keeps state.

use std::time::Duration;

use bytes::Bytes;
use tidelog_protocol::backup_tagged_field::{Verified, VerifyCursor};
use tidelog_remote::{Block, ChunkIndex, Extent, FormatError, log_copy::LogCopy};
use tidelog_types::{Offset, TopicIdPartition, backup::RestoreSource};
use tokio::time::Instant;

use super::{Backups, Rejection, unavailable};
use crate::{common::concurrently::concurrently, remote_store::RemoteError};

/// The time after which a request begins no further read.
const READ_TIME: Duration = Duration::from_secs(2);
/// How many partitions are read at once, as far as memory allows.
const PARTITIONS_IN_FLIGHT: usize = 16;
/// The most partitions that one request begins. It bounds the damage that a response lists.
const PARTITIONS_MAX: usize = 4096;

/// The verification of one partition.
struct PartitionCheck<'a> {
    id: TopicIdPartition,
    copy: &'a LogCopy,
    /// The offset below which all is read.
    offset: Offset,
    bytes: u64,
}

impl Backups {
    /// Continues the verification of a point.
    pub async fn verify(
        &self,
        source: &RestoreSource,
        cursor: VerifyCursor,
    ) -> Result<Verified, Rejection> {
        let point = self.read(&source.prefix, source.point).await?;
        let partitions = Vec::from_iter(point.partitions());
        let (deadline, count) = (Instant::now() + READ_TIME, partitions.len());
        let (mut begun, mut next) = (cursor.begun, cursor.next.min(count));
        begun.retain(|(index, _)| *index < next);
        begun.truncate(PARTITIONS_IN_FLIGHT);
        let new = (next..count).take(PARTITIONS_MAX).take_while(|_| Instant::now() < deadline);
        let work = begun.into_iter().chain(new.map(|index| (index, 0)));
        let check = |(index, offset): (usize, i64)| {
            let (id, backup) = partitions[index];
            let mut check =
                PartitionCheck { id, copy: &backup.copy, offset: Offset(offset), bytes: 0 };
            async move { (index, self.check(&source.prefix, &mut check, deadline).await, check) }
        };
        let (mut verified, mut begun) = (Verified::default(), Vec::new());
        for (index, result, check) in concurrently(work, PARTITIONS_IN_FLIGHT, check).await {
            (next, verified.bytes) = (next.max(index + 1), verified.bytes + check.bytes);
            match result {
                Ok(true) => {}
                Ok(false) => begun.push((index, check.offset.0)),
                Err(error) if error.is_damage() => {
                    let topic = &point.topics[&check.id.topic_id].name;
                    verified.damage.push(format!("{topic}-{}: {error}", check.id.partition));
                }
                Err(error) => return Err(unavailable(&error)),
            }
        }
        verified.cursor =
            (next < count || !begun.is_empty()).then_some(VerifyCursor { begun, next });
        Ok(verified)
    }

    /// Reads at least one object. Returns whether the partition has no more.
    async fn check(
        &self,
        prefix: &str,
        check: &mut PartitionCheck<'_>,
        deadline: Instant,
    ) -> Result<bool, RemoteError> {
        let (store, copy) = (&self.parts.store, check.copy);
        let is_late = |check: &PartitionCheck<'_>| check.bytes > 0 && Instant::now() >= deadline;
        let folder = store.folder_under(prefix, check.id);
        let remote = copy.remote.unwrap_or_default().starting_at(check.offset);
        for chunk in folder.extents(remote).await? {
            if chunk.is_page() {
                continue;
            }
            if is_late(check) {
                return Ok(false);
            }
            let _memory = store.transfers.reserve(chunk.index.end).await;
            folder.read(chunk.kind, chunk.id, None, |bytes| check_chunk(&chunk, &bytes)).await?;
            (check.offset, check.bytes) = (chunk.end, check.bytes + chunk.bytes);
        }
        for piece in copy.pieces_from(check.offset) {
            if is_late(check) {
                return Ok(false);
            }
            store.read_piece(prefix, piece.range).await?;
            (check.offset, check.bytes) = (piece.end, check.bytes + piece.range.bytes);
        }
        Ok(true)
    }
}

fn check_chunk(chunk: &Extent, bytes: &Bytes) -> Result<(), FormatError> {
    if (bytes.len() as u64) < chunk.index.end {
        return Err(FormatError::Damaged("it is too short"));
    }
    let part = |range: &std::ops::Range<u64>| bytes.slice(range.start as usize..range.end as usize);
    let index = ChunkIndex::decode(chunk, &part(&chunk.index))?;
    index
        .blocks()
        .iter()
        .try_for_each(|block| Block::decode(block, part(&block.position)).map(drop))
}
