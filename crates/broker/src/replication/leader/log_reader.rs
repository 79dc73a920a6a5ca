//! Reads one partition's next records for a follower, from memory or else from disk.

use bytes::{Bytes, BytesMut};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, BrokerId, Entry, ErrorCode, Offset,
    replication_messages::{FetchOutcome, FetchPosition},
};
use tidelog_wal::{ColdRead, ReadError, ReadOutcome};
use tokio::sync::oneshot;

use super::fetch_session::SessionPartition;
use crate::partition::{Partition, error_codes};

/// The result of reading one partition for a follower.
pub(crate) struct FollowerRead {
    /// The outcome to send, or `None` if the follower is up to date.
    pub outcome: Option<FetchOutcome>,
    pub bytes: usize,
    /// Whether more records are available immediately.
    pub is_behind: bool,
    /// Whether the high watermark is about to rise, because some records are not committed yet.
    pub has_uncommitted: bool,
    /// Whether the partition leaves the session, because this broker doesn't lead it or can't read
    /// it.
    pub leaves: bool,
}

impl FollowerRead {
    fn failed(code: ErrorCode) -> FollowerRead {
        FollowerRead::last(FetchOutcome::Rejected(code))
    }

    /// Returns a result that removes the partition from the session.
    fn last(outcome: FetchOutcome) -> FollowerRead {
        let outcome = Some(outcome);
        FollowerRead { outcome, bytes: 0, is_behind: false, has_uncommitted: false, leaves: true }
    }
}

/// Reads whole batches from the follower's position, at least one however large, and advances that
/// position.
pub(crate) async fn read_next(
    state: &mut SessionPartition,
    follower: BrokerId,
    bytes_max: usize,
) -> FollowerRead {
    let FetchPosition { leader_epoch, fetch_offset, .. } = state.position;
    let (high_watermark, log_start_offset, log_end_offset) =
        match state.partition.offsets_for_follower(leader_epoch) {
            Ok(view) => view,
            Err(code) => return FollowerRead::failed(code),
        };
    if fetch_offset < log_start_offset {
        return FollowerRead::last(FetchOutcome::OutOfRange { log_start_offset, log_end_offset });
    }
    let batches = match fetch_offset < log_end_offset {
        false => Vec::new(),
        true => match read(&state.partition, fetch_offset, bytes_max).await {
            Ok(batches) => batches,
            Err(error) => return FollowerRead::failed(error_codes::read(&error)),
        },
    };
    let min_replica_offset = match state.partition.check_tombstones(follower, fetch_offset) {
        Ok(offset) => offset,
        Err(outcome) => return FollowerRead::last(outcome),
    };
    let bytes = batches.iter().map(Bytes::len).sum();
    if let Some(next) = batches.iter().rev().find_map(end_of) {
        state.position.fetch_offset = next;
    }
    let offsets = (high_watermark, log_start_offset);
    let has_changed = bytes > 0 || state.sent_offsets != Some(offsets);
    state.sent_offsets = Some(offsets);
    let outcome = has_changed.then_some(FetchOutcome::Records {
        high_watermark,
        log_start_offset,
        min_replica_offset,
        batches,
    });
    let is_behind = bytes > 0 && state.position.fetch_offset < log_end_offset;
    let has_uncommitted = high_watermark < log_end_offset;
    FollowerRead { outcome, bytes, is_behind, has_uncommitted, leaves: false }
}

async fn read(
    partition: &Partition,
    from: Offset,
    bytes_max: usize,
) -> Result<Vec<Bytes>, ReadError> {
    match partition.read_for_follower(from, bytes_max)? {
        ReadOutcome::Entries(entries) => Ok(joined(&entries).into_iter().collect()),
        ReadOutcome::Cold(read) => read_cold(partition, read).await,
    }
}

async fn read_cold(partition: &Partition, read: ColdRead) -> Result<Vec<Bytes>, ReadError> {
    let (sender, receiver) = oneshot::channel();
    let done = move |outcome| {
        let _ = sender.send(outcome); // the follower may have disconnected meanwhile
    };
    partition.log().read_cold(read, Box::new(done))?;
    receiver.await.unwrap_or(Err(ReadError::Closed))
}

/// Concatenates the batches into one buffer.
fn joined(entries: &[Entry]) -> Option<Bytes> {
    let bytes = entries.iter().map(Entry::len).sum();
    let mut piece = BytesMut::with_capacity(bytes);
    for entry in entries {
        piece.extend_from_slice(&entry.header);
        piece.extend_from_slice(&entry.records);
    }
    (bytes > 0).then(|| piece.freeze())
}

/// Returns the offset after the last batch in a buffer.
fn end_of(piece: &Bytes) -> Option<Offset> {
    let (mut rest, mut end) = (&piece[..], None);
    while let Some(header) = rest.first_chunk::<BATCH_HEADER_LEN>() {
        let header = BatchHeader::decode(header);
        end = Some(header.next_offset());
        let bytes = usize::try_from(header.batch_bytes()).unwrap_or(usize::MAX);
        rest = rest.get(bytes.max(BATCH_HEADER_LEN)..).unwrap_or_default();
    }
    end
}
