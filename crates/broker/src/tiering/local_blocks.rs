//! Reads a replica's decided batches, and makes them a block of a chunk.

use std::{mem, ops::Range};

use tidelog_protocol::batch::record_iterator::RecordFinder;
use tidelog_remote::ChunkBuilder;
use tidelog_types::{Entry, Offset, transaction_messages::AbortedTransaction};
use tidelog_wal::ReadError;

use super::jobs::JobError;
use crate::{
    common::{decompression_limits::DECOMPRESSED_BYTES_MAX, spawn_blocking::spawn_blocking},
    partition::Partition,
    remote_store::{RemoteError, RemoteStore, block_of},
};

/// At least one batch, and the aborted transactions that overlap the batches.
pub(super) struct LocalBlock {
    pub entries: Vec<Entry>,
    pub end: Offset,
    aborts: Vec<AbortedTransaction>,
}

impl LocalBlock {
    /// Reads the first batches of these offsets, if any are decided.
    pub async fn read(
        store: &RemoteStore,
        partition: &Partition,
        offsets: Range<Offset>,
    ) -> Result<Option<LocalBlock>, JobError> {
        let from = offsets.start;
        let range = partition.stable_range(from, offsets.end);
        let mut range = range.map_err(|error| unreadable(from, &error))?;
        let read = partition.read_local(from, &mut range, store.sizes.block_bytes, &mut 2).await;
        let entries = read.map_err(|error| match error {
            ReadError::OffsetOutOfRange { .. } | ReadError::Closed | ReadError::Busy => {
                JobError::Outdated
            }
            error => unreadable(from, &error),
        })?;
        let Some(last) = entries.last() else { return Ok(None) };
        let end = last.batch_header().next_offset();
        Ok(Some(LocalBlock { entries, end, aborts: range.aborts }))
    }

    /// Copies the batches to the end of a chunk.
    pub async fn add_to(
        self,
        store: &RemoteStore,
        chunk: &mut ChunkBuilder,
    ) -> Result<(), JobError> {
        let LocalBlock { entries, end, aborts } = self;
        let must_scan = entries.iter().any(|entry| entry.batch_header().may_hide_max_timestamp());
        let max_timestamp_ms = if must_scan {
            let entries = entries.clone();
            spawn_blocking(move || max_timestamp(&entries)).await.or(Err(JobError::Outdated))?
        } else {
            max_timestamp(&entries)
        };
        let mut building = mem::replace(chunk, ChunkBuilder::new(end));
        let add = move || {
            building.add_block(block_of(&entries), end, max_timestamp_ms, &aborts);
            building
        };
        *chunk = store.prepare(add).await.or(Err(JobError::Outdated))?;
        Ok(())
    }
}

/// Returns the largest timestamp of the records. Some producers leave it out of the batch header.
fn max_timestamp(entries: &[Entry]) -> i64 {
    let of_batch = |entry: &Entry| {
        let header = entry.batch_header();
        let bytes_max = DECOMPRESSED_BYTES_MAX.max(entry.records.len());
        if header.may_hide_max_timestamp()
            && let Ok(Some(record)) =
                RecordFinder::default().with_max_timestamp(entry, Offset::ZERO, bytes_max)
        {
            return record.timestamp_ms;
        }
        header.latest_timestamp()
    };
    entries.iter().map(of_batch).fold(-1, i64::max)
}

fn unreadable(offset: Offset, error: &dyn std::error::Error) -> JobError {
    RemoteError::LocalLogUnreadable { offset, cause: error.to_string() }.into()
}
