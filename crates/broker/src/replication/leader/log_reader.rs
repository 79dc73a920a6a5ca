//! Reads one partition's next records for a follower, from memory or else from disk.

use bytes::{Bytes, BytesMut};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, BrokerId, Entry, ErrorCode, Offset,
    replication_messages::{FetchOutcome, FetchPosition},
};
use tidelog_wal::{ColdRead, ReadError, ReadOutcome};
use tokio::sync::oneshot;

use super::fetch_session::SessionPartition;
use crate::partition::{Partition, error_codes, purgatory::FetchWaiter};

/// A smaller disk read counts as this many bytes, which bounds the number of reads in flight.
const READ_BYTES_MIN: usize = 8 << 10;

/// The result of reading one partition for a follower.
pub(crate) struct FollowerRead {
    /// The outcome to send, or `None` if the follower is up to date.
    pub outcome: Option<FetchOutcome>,
    pub bytes: usize,
    /// Whether more records are available immediately.
    pub is_behind: bool,
    /// Whether the offsets that the follower needs may rise without an append.
    pub may_offsets_rise: bool,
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
        FollowerRead { outcome, bytes: 0, is_behind: false, may_offsets_rise: false, leaves: true }
    }
}

/// The high watermark, log start offset and log end offset from before a read.
type LogOffsets = (Offset, Offset, Offset);

/// The result of looking for a follower's records in memory.
pub(crate) enum MemoryRead {
    Done(FollowerRead),
    OnDisk(LogOffsets, ColdRead),
}

/// A disk read in flight. Dropping it leaves the follower's position unchanged.
pub(crate) struct DiskRead {
    pub expected_bytes: usize,
    pub is_catching_up: bool,
    offsets: LogOffsets,
    receiver: oneshot::Receiver<Result<Vec<Bytes>, ReadError>>,
}

/// Reads whole batches from the follower's position, at least one however large, and advances the
/// position past them.
pub(crate) fn read_from_memory(
    state: &mut SessionPartition,
    follower: BrokerId,
    bytes_max: usize,
) -> MemoryRead {
    let FetchPosition { leader_epoch, fetch_offset, .. } = state.position;
    let offsets = match state.partition.offsets_for_follower(leader_epoch) {
        Ok(offsets) => offsets,
        Err(code) => return MemoryRead::Done(FollowerRead::failed(code)),
    };
    let (log_start_offset, log_end_offset) = (state.partition.log().log_start_offset(), offsets.2);
    let log_start_offset = log_start_offset.max(offsets.1);
    if fetch_offset < log_start_offset {
        let outcome = FetchOutcome::OutOfRange { log_start_offset, log_end_offset };
        return MemoryRead::Done(FollowerRead::last(outcome));
    }
    if state.sent_offsets.is_none() && state.partition.must_confirm_position(follower, fetch_offset)
    {
        let read = advance(state, follower, offsets, Vec::new());
        return MemoryRead::Done(FollowerRead { is_behind: !read.leaves, ..read });
    }
    let read = match fetch_offset < log_end_offset {
        true => state.partition.read_for_follower(fetch_offset, bytes_max),
        false => Ok(ReadOutcome::Entries(Vec::new())),
    };
    MemoryRead::Done(match read {
        Ok(ReadOutcome::Cold(read)) => return MemoryRead::OnDisk(offsets, read),
        Ok(ReadOutcome::Entries(entries)) => {
            advance(state, follower, offsets, Vec::from_iter(joined(&entries)))
        }
        Err(error) => FollowerRead::failed(error_codes::read(&error)),
    })
}

impl DiskRead {
    /// Queues a read. Its end notifies `waiter`, like a change of the partition.
    ///
    /// # Errors
    /// The result of a read that can't start.
    pub fn start(
        partition: &Partition,
        (offsets, read): (LogOffsets, ColdRead),
        is_catching_up: bool,
        waiter: FetchWaiter,
    ) -> Result<DiskRead, FollowerRead> {
        let (sender, receiver) = oneshot::channel();
        let done = move |outcome| {
            let _ = sender.send(outcome); // the follower may have disconnected meanwhile
            waiter.on_change();
            waiter.wake();
        };
        let expected_bytes = read.expected_bytes().max(READ_BYTES_MIN);
        let queued = partition.log().read_cold(read.for_replica(), Box::new(done));
        queued.map_err(|error| FollowerRead::failed(error_codes::read(&error)))?;
        Ok(DiskRead { expected_bytes, is_catching_up, offsets, receiver })
    }

    pub fn is_done(&self) -> bool {
        !self.receiver.is_empty()
    }

    /// Takes the batches of a read that is done, and advances the follower's position past them.
    pub fn finish(mut self, state: &mut SessionPartition, follower: BrokerId) -> FollowerRead {
        // After a change of leader, the read may have found the new leader's records.
        let offsets = state.partition.offsets_for_follower(state.position.leader_epoch);
        match (offsets, self.receiver.try_recv().expect("the disk read must be done")) {
            (Err(code), _) => FollowerRead::failed(code),
            (_, Err(error)) => FollowerRead::failed(error_codes::read(&error)),
            (Ok(offsets), Ok(batches)) => {
                let read = advance(state, follower, self.offsets, batches);
                // The session has ignored the partition's changes during the read.
                FollowerRead { is_behind: read.is_behind || offsets != self.offsets, ..read }
            }
        }
    }
}

fn advance(
    state: &mut SessionPartition,
    follower: BrokerId,
    (high_watermark, log_start_offset, log_end_offset): LogOffsets,
    batches: Vec<Bytes>,
) -> FollowerRead {
    let from = state.position.fetch_offset;
    let next = batches.iter().rev().find_map(end_of).unwrap_or(from);
    let min_replica_offset = match state.partition.check_tombstones(follower, from..next) {
        Ok(offset) => offset,
        Err(outcome) => return FollowerRead::last(outcome),
    };
    let bytes = batches.iter().map(Bytes::len).sum();
    state.position.fetch_offset = next;
    let offsets = (high_watermark, log_start_offset, min_replica_offset);
    let has_changed = bytes > 0 || state.sent_offsets != Some(offsets);
    state.sent_offsets = Some(offsets);
    let is_at_start = has_changed && from == log_start_offset;
    let last_deleted_epoch = is_at_start.then(|| state.partition.epoch_before(from)).flatten();
    let outcome = has_changed.then_some(FetchOutcome::Records {
        high_watermark,
        log_start_offset,
        min_replica_offset,
        last_deleted_epoch,
        batches,
    });
    let is_behind = bytes > 0 && state.position.fetch_offset < log_end_offset;
    // A follower keeps its tombstones until it learns that every replica has them.
    let may_offsets_rise = high_watermark < log_end_offset
        || (min_replica_offset < log_end_offset && state.partition.log().is_compacted());
    FollowerRead { outcome, bytes, is_behind, may_offsets_rise, leaves: false }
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
