//! Reads one partition's next records for a follower, from memory or else from disk.

use bytes::{Bytes, BytesMut};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, BrokerId, Entry, ErrorCode, Offset,
    replication_messages::{FetchOutcome, FetchPosition},
};
use tidelog_wal::{ReadError, ReadOutcome};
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

/// A read for a follower that may still be in flight. Dropping it leaves the follower's position
/// unchanged.
pub(crate) struct StartedRead {
    /// The high watermark, log start offset and log end offset from before the read.
    offsets: (Offset, Offset, Offset),
    batches: Batches,
}

enum Batches {
    InMemory(Option<Bytes>),
    OnDisk { expected_bytes: usize, receiver: oneshot::Receiver<Result<Vec<Bytes>, ReadError>> },
}

impl StartedRead {
    /// Returns the estimated size of a disk read, or `None` if the read is complete.
    pub fn disk_bytes(&self) -> Option<usize> {
        match self.batches {
            Batches::InMemory(_) => None,
            Batches::OnDisk { expected_bytes, .. } => Some(expected_bytes),
        }
    }
}

/// Starts to read whole batches from the follower's position, at least one however large.
/// `is_overlapping` means that other disk reads for this response are in flight.
///
/// # Errors
/// The result of a read that can't start.
pub(crate) fn start_read(
    state: &SessionPartition,
    bytes_max: usize,
    is_overlapping: bool,
) -> Result<StartedRead, FollowerRead> {
    let FetchPosition { leader_epoch, fetch_offset, .. } = state.position;
    let offsets =
        state.partition.offsets_for_follower(leader_epoch).map_err(FollowerRead::failed)?;
    let (log_start_offset, log_end_offset) = (state.partition.log().log_start_offset(), offsets.2);
    let log_start_offset = log_start_offset.max(offsets.1);
    if fetch_offset < log_start_offset {
        let outcome = FetchOutcome::OutOfRange { log_start_offset, log_end_offset };
        return Err(FollowerRead::last(outcome));
    }
    let batches = match fetch_offset < log_end_offset {
        false => Batches::InMemory(None),
        true => read(&state.partition, fetch_offset, bytes_max, is_overlapping)
            .map_err(|error| FollowerRead::failed(error_codes::read(&error)))?,
    };
    Ok(StartedRead { offsets, batches })
}

/// Waits for a read's batches, and advances the follower's position past them.
pub(crate) async fn finish_read(
    state: &mut SessionPartition,
    follower: BrokerId,
    read: StartedRead,
) -> FollowerRead {
    let fetch_offset = state.position.fetch_offset;
    let (high_watermark, log_start_offset, log_end_offset) = read.offsets;
    let batches = match read.batches {
        Batches::InMemory(batches) => batches.into_iter().collect(),
        Batches::OnDisk { receiver, .. } => {
            match receiver.await.unwrap_or(Err(ReadError::Closed)) {
                Ok(batches) => batches,
                Err(error) => return FollowerRead::failed(error_codes::read(&error)),
            }
        }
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

fn read(
    partition: &Partition,
    from: Offset,
    bytes_max: usize,
    is_overlapping: bool,
) -> Result<Batches, ReadError> {
    let read = match partition.read_for_follower(from, bytes_max)? {
        ReadOutcome::Entries(entries) => return Ok(Batches::InMemory(joined(&entries))),
        ReadOutcome::Cold(read) if is_overlapping => read.near_estimate(),
        ReadOutcome::Cold(read) => read,
    };
    let (sender, receiver) = oneshot::channel();
    let done = move |outcome| {
        let _ = sender.send(outcome); // the follower may have disconnected meanwhile
    };
    let expected_bytes = read.expected_bytes();
    partition.log().read_cold(read, Box::new(done))?;
    Ok(Batches::OnDisk { expected_bytes, receiver })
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
