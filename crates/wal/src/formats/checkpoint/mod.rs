//! The checkpoint file: the WAL sequence at which recovery starts, and each partition's state at
//! that point.
//!
//! Only one thread writes it. `docs/internals/formats.md` documents the layout.

pub(crate) mod pairing;
pub(crate) mod redundant_copies;

use std::{
    ffi::OsStr,
    ops::Range,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::{checksum::crc32c, env::FileSystem, error::DiskError};
use tidelog_types::{Offset, TopicIdPartition, Uuid};

use crate::formats::{checkpoint::pairing::Pairing, frame::SEQUENCE_END};

pub(crate) use self::redundant_copies::{CheckpointCopies, read_and_repair};

const MAGIC: [u8; 8] = *b"TIDECKP1";
/// The format version that is written without `wal.dir`. Those before it lack
/// [`PartitionEntry::tombstones_removed_below`].
const VERSION: u16 = 4;
/// The format version that adds [`Checkpoint::pairing`].
const PAIRED_VERSION: u16 = 5;
/// The oldest format version, which has a single copy and no checkpoint number.
const FIRST_VERSION: u16 = 2;

const FLAG_LOST: u16 = 1;
const FLAG_CLOSED: u16 = 2;
// Stored checkpoints may have the flag 4 too, which is ignored.

const FLAG_REMOVED: u32 = 1;
const FLAG_SUSPECT: u32 = 2;

/// A bit that no WAL sequence has.
const COMBINED: u64 = 1 << 63;

/// Identifies a producer snapshot file by the two parts of its file name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SnapshotName {
    /// The log end offset at which the snapshot was taken.
    pub(crate) end_offset: Offset,
    /// The WAL's durable sequence when the snapshot was written. After a truncation, the same end
    /// offset can recur with a different state. For an entry of a combined snapshot, this is
    /// [`COMBINED`] and the file's number instead.
    pub(crate) sequence: u64,
}

impl SnapshotName {
    /// Returns the name of an entry in the combined snapshot with this number.
    pub(crate) fn combined(end_offset: Offset, file: u64) -> SnapshotName {
        assert!(end_offset >= Offset::ZERO, "a snapshot has the negative end offset {end_offset}");
        assert!(file < COMBINED, "the checkpoint number {file} is too large");
        SnapshotName { end_offset, sequence: COMBINED | file }
    }

    /// Returns the number of the combined snapshot, or `None` for a partition's own file.
    pub(crate) fn combined_file(self) -> Option<u64> {
        self.sequence.checked_sub(COMBINED)
    }

    /// Returns the two stored fields. An entry of a combined snapshot has its file's number in the
    /// first, counted down from the highest offset, and its end offset in the second.
    fn to_stored(self) -> (Offset, u64) {
        match self.combined_file() {
            Some(file) => (Offset(i64::MAX - file as i64), COMBINED | self.end_offset.0 as u64),
            None => (self.end_offset, self.sequence),
        }
    }

    fn from_stored(offset: Offset, number: u64) -> Option<SnapshotName> {
        let Some(end_offset) = number.checked_sub(COMBINED) else {
            return Some(SnapshotName { end_offset: offset, sequence: number });
        };
        let file = i64::MAX.checked_sub(offset.0)?;
        Some(SnapshotName::combined(Offset(end_offset as i64), file as u64))
    }
}

/// A partition's checkpointed state, exactly as it was when all its frames up to `spilled_through`
/// were in segments.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct PartitionEntry {
    pub(crate) spilled_through: u64,
    pub(crate) recovery_point: Offset,
    pub(crate) log_start: Offset,
    pub(crate) high_watermark: Offset,
    /// The entry in a combined snapshot, if any, and then the partition's own files, oldest first.
    pub(crate) snapshots: Vec<SnapshotName>,
    pub(crate) damaged: Vec<Range<Offset>>,
    /// Segments that start below this offset may have been compacted, so they may have offset gaps
    /// (holes).
    pub(crate) holes_below: Offset,
    /// The first dirty offset: everything below it has been compacted.
    pub(crate) clean_below: Offset,
    /// No tombstone at or above this offset has been removed by compaction, either here or on a
    /// leader that this log was replicated from. Never above `holes_below`, which stands in for it
    /// in format versions 2 and 3.
    pub(crate) tombstones_removed_below: Offset,
    pub(crate) is_suspect: bool,
    /// Whether this entry is the removal entry of a deleted partition. Frames up to
    /// `spilled_through` then belong to the deleted log.
    pub(crate) is_removed: bool,
}

impl PartitionEntry {
    /// Creates the entry that is kept for a deleted partition while the WAL still has frames of
    /// it.
    pub(crate) fn removal(spilled_through: u64) -> PartitionEntry {
        PartitionEntry { spilled_through, is_removed: true, ..PartitionEntry::default() }
    }

    /// Creates the entry for a new partition, or for one that is re-created after a deletion.
    pub(crate) fn fresh(spilled_through: u64) -> PartitionEntry {
        PartitionEntry { spilled_through, ..PartitionEntry::default() }
    }

    /// Clamps the high watermark and log start offset to the recovery point. With page-cache
    /// durability, a power loss can drop acknowledged records, and recovery must not treat that as
    /// damage.
    pub(crate) fn clamp_to_recovery_point(&mut self) {
        self.high_watermark = self.high_watermark.min(self.recovery_point);
        self.log_start = self.log_start.min(self.recovery_point);
    }
}

/// The checkpointed state of a whole data directory.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Checkpoint {
    /// A counter that increases with each checkpoint and identifies the newer of the two copies.
    /// Always 0 in format version 2.
    pub(crate) number: u64,
    /// The sequence up to which all WAL frames were durable when the checkpoint was written.
    pub(crate) durable_sequence: u64,
    /// The lowest WAL sequence that any partition still needs for recovery.
    pub(crate) oldest_needed: u64,
    /// Whether WAL frames were lost that may have belonged to partitions not listed in this
    /// checkpoint.
    pub(crate) has_lost_frames: bool,
    /// Whether a clean shutdown wrote this checkpoint. If so, nothing was appended after
    /// `durable_sequence`, so recovery knows that no later frame is missing.
    pub(crate) is_closed: bool,
    /// The location of the WAL files, if they are not beside the checkpoint.
    pub(crate) pairing: Option<Pairing>,
    /// The partitions' entries, sorted by id.
    pub(crate) partitions: Vec<(TopicIdPartition, PartitionEntry)>,
}

impl Checkpoint {
    /// Returns the highest WAL sequence that this checkpoint proves to have been durable.
    pub(crate) fn proven_durable_through(&self) -> u64 {
        let spilled = self.partitions.iter().map(|(_, entry)| entry.spilled_through);
        spilled.fold(self.durable_sequence, u64::max)
    }

    /// Returns whether the segments hold all records, and no frame was appended afterwards.
    pub(crate) fn needs_no_wal(&self) -> bool {
        self.is_closed && self.oldest_needed > self.proven_durable_through()
    }

    /// Durably replaces the previous checkpoint with this one.
    ///
    /// # Errors
    /// [`DiskError::DiskFull`] leaves the previous checkpoint usable; a failed sync is fatal.
    pub(crate) fn write(&self, fs: &Arc<dyn FileSystem>, dir: &Path) -> Result<(), DiskError> {
        let write = || redundant_copies::write(&**fs, dir, &self.encode());
        match &self.pairing {
            Some(pairing) => pairing.with_marker(&**fs, self.number, write),
            None => write(),
        }
    }

    /// Reads the newest checkpoint in `dir`, or returns `None` if there is none.
    ///
    /// # Errors
    /// [`DiskError::Corrupt`] if a checkpoint exists but no copy of it is valid.
    pub(crate) fn read(
        fs: &Arc<dyn FileSystem>,
        dir: &Path,
    ) -> Result<Option<Checkpoint>, DiskError> {
        CheckpointCopies::read(&**fs, dir)?.newest()
    }

    fn encode(&self) -> Vec<u8> {
        assert!(
            self.oldest_needed <= self.durable_sequence + 1,
            "a checkpoint starts replay at WAL sequence {}, but the WAL is synced only through {}",
            self.oldest_needed,
            self.durable_sequence
        );
        assert!(
            self.partitions.is_sorted_by(|(before, _), (after, _)| before < after),
            "the checkpoint's {} partitions are not sorted, or have duplicates",
            self.partitions.len()
        );
        let mut out = Vec::with_capacity(64 + 96 * self.partitions.len());
        out.extend_from_slice(&MAGIC);
        let version = if self.pairing.is_some() { PAIRED_VERSION } else { VERSION };
        out.extend_from_slice(&version.to_le_bytes());
        let lost = if self.has_lost_frames { FLAG_LOST } else { 0 };
        let closed = if self.is_closed { FLAG_CLOSED } else { 0 };
        out.extend_from_slice(&(lost | closed).to_le_bytes());
        out.extend_from_slice(&(self.partitions.len() as u32).to_le_bytes());
        out.extend_from_slice(&self.number.to_le_bytes());
        out.extend_from_slice(&self.durable_sequence.to_le_bytes());
        out.extend_from_slice(&self.oldest_needed.to_le_bytes());
        for (id, entry) in &self.partitions {
            encode_entry(&mut out, *id, entry);
        }
        if let Some(Pairing { id, wal_dir, data_dir }) = &self.pairing {
            out.extend_from_slice(&id.to_le_bytes());
            for path in [wal_dir, data_dir].map(|path| path.as_os_str().as_bytes()) {
                out.extend_from_slice(&(path.len() as u32).to_le_bytes());
                out.extend_from_slice(path);
            }
        }
        let sum = crc32c(&[&out]);
        out.extend_from_slice(&sum.to_le_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Option<Checkpoint> {
        let (body, sum) = bytes.split_last_chunk::<4>()?;
        if crc32c(&[body]) != u32::from_le_bytes(*sum) {
            return None;
        }
        let mut input = Decoder(body);
        let is_magic = input.take::<8>()? == MAGIC;
        let version = u16::from_le_bytes(input.take()?);
        if !is_magic || !(FIRST_VERSION..=PAIRED_VERSION).contains(&version) {
            return None;
        }
        let flags = u16::from_le_bytes(input.take()?);
        let count = input.u32()?;
        let number = if version == FIRST_VERSION { 0 } else { input.u64()? };
        let (durable_sequence, oldest_needed) = (input.u64()?, input.u64()?);
        let mut partitions = Vec::new();
        for _ in 0..count {
            partitions.push(decode_entry(&mut input, version)?);
        }
        let pairing = match version {
            PAIRED_VERSION => {
                Some(Pairing { id: input.u64()?, wal_dir: input.path()?, data_dir: input.path()? })
            }
            _ => None,
        };
        let is_fully_read = input.0.is_empty();
        let checkpoint = Checkpoint {
            number,
            durable_sequence,
            oldest_needed,
            has_lost_frames: flags & FLAG_LOST != 0,
            is_closed: flags & FLAG_CLOSED != 0,
            pairing,
            partitions,
        };
        (is_fully_read && checkpoint.proven_durable_through() < SEQUENCE_END).then_some(checkpoint)
    }
}

fn encode_entry(out: &mut Vec<u8>, id: TopicIdPartition, entry: &PartitionEntry) {
    let removed = if entry.is_removed { FLAG_REMOVED } else { 0 };
    let suspect = if entry.is_suspect { FLAG_SUSPECT } else { 0 };
    out.extend_from_slice(&id.topic_id.0);
    out.extend_from_slice(&id.partition.to_le_bytes());
    out.extend_from_slice(&(removed | suspect).to_le_bytes());
    out.extend_from_slice(&entry.spilled_through.to_le_bytes());
    out.extend_from_slice(&entry.recovery_point.0.to_le_bytes());
    out.extend_from_slice(&entry.log_start.0.to_le_bytes());
    out.extend_from_slice(&entry.high_watermark.0.to_le_bytes());
    out.extend_from_slice(&entry.holes_below.0.to_le_bytes());
    out.extend_from_slice(&entry.clean_below.0.to_le_bytes());
    out.extend_from_slice(&entry.tombstones_removed_below.0.to_le_bytes());
    out.extend_from_slice(&(entry.snapshots.len() as u32).to_le_bytes());
    out.extend_from_slice(&(entry.damaged.len() as u32).to_le_bytes());
    for snapshot in &entry.snapshots {
        let (offset, number) = snapshot.to_stored();
        out.extend_from_slice(&offset.0.to_le_bytes());
        out.extend_from_slice(&number.to_le_bytes());
    }
    for range in &entry.damaged {
        out.extend_from_slice(&range.start.0.to_le_bytes());
        out.extend_from_slice(&range.end.0.to_le_bytes());
    }
}

fn decode_entry(
    input: &mut Decoder<'_>,
    version: u16,
) -> Option<(TopicIdPartition, PartitionEntry)> {
    let topic_id = Uuid(input.take()?);
    let partition = i32::from_le_bytes(input.take()?);
    let flags = input.u32()?;
    let mut entry = PartitionEntry {
        spilled_through: input.u64()?,
        recovery_point: input.offset()?,
        log_start: input.offset()?,
        high_watermark: input.offset()?,
        holes_below: input.offset()?,
        clean_below: input.offset()?,
        is_suspect: flags & FLAG_SUSPECT != 0,
        is_removed: flags & FLAG_REMOVED != 0,
        ..PartitionEntry::default()
    };
    entry.tombstones_removed_below =
        if version >= VERSION { input.offset()? } else { entry.holes_below };
    let (snapshots, damaged) = (input.u32()?, input.u32()?);
    for _ in 0..snapshots {
        entry.snapshots.push(SnapshotName::from_stored(input.offset()?, input.u64()?)?);
    }
    for _ in 0..damaged {
        entry.damaged.push(input.offset()?..input.offset()?);
    }
    Some((TopicIdPartition { topic_id, partition }, entry))
}

struct Decoder<'a>(&'a [u8]);

impl Decoder<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*first)
    }

    fn u32(&mut self) -> Option<u32> {
        Some(u32::from_le_bytes(self.take()?))
    }

    fn u64(&mut self) -> Option<u64> {
        Some(u64::from_le_bytes(self.take()?))
    }

    fn path(&mut self) -> Option<PathBuf> {
        let len = self.u32()? as usize;
        let (path, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(OsStr::from_bytes(path).into())
    }

    fn offset(&mut self) -> Option<Offset> {
        Some(Offset(i64::from_le_bytes(self.take()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_round_trips_and_every_flipped_bit_is_detected() {
        let entry = PartitionEntry {
            spilled_through: 7,
            recovery_point: Offset(20),
            log_start: Offset(3),
            high_watermark: Offset(19),
            snapshots: vec![
                SnapshotName::combined(Offset(12), 3),
                SnapshotName { end_offset: Offset(10), sequence: 5 },
            ],
            damaged: vec![Offset(4)..Offset(6)],
            holes_below: Offset(15),
            clean_below: Offset(12),
            tombstones_removed_below: Offset(9),
            is_suspect: true,
            is_removed: false,
        };
        let id = TopicIdPartition { topic_id: Uuid([3; 16]), partition: 2 };
        let checkpoint = Checkpoint {
            number: 6,
            durable_sequence: 9,
            oldest_needed: 4,
            has_lost_frames: true,
            is_closed: true,
            pairing: None,
            partitions: vec![(TopicIdPartition::default(), PartitionEntry::default()), (id, entry)],
        };
        assert_eq!(Checkpoint::decode(&checkpoint.encode()).as_ref(), Some(&checkpoint));
        let pairing = Some(Pairing { id: 8, wal_dir: "/fast".into(), data_dir: "/data".into() });
        let checkpoint = Checkpoint { pairing, ..checkpoint };
        let bytes = checkpoint.encode();
        assert_eq!(Checkpoint::decode(&bytes), Some(checkpoint));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Checkpoint::decode(&flipped), None, "bit {bit}");
        }
    }

    #[test]
    fn versions_2_to_4_are_read_and_unknown_versions_are_rejected() {
        let with_tombstones_removed_below = |offset| {
            let entry = PartitionEntry {
                holes_below: Offset(15),
                tombstones_removed_below: Offset(offset),
                ..PartitionEntry::default()
            };
            let partitions = vec![(TopicIdPartition::default(), entry)];
            Checkpoint {
                durable_sequence: 9,
                has_lost_frames: true,
                partitions,
                ..Checkpoint::default()
            }
        };
        for (version, offset) in [(1, None), (2, Some(15)), (3, Some(15)), (4, Some(9)), (6, None)]
        {
            let mut bytes = with_tombstones_removed_below(9).encode();
            bytes[8] = version;
            if version < 4 {
                bytes.drain(112..120); // the offset
            }
            if version < 3 {
                bytes.drain(16..24); // the checkpoint number
            }
            bytes.truncate(bytes.len() - 4);
            bytes.extend_from_slice(&crc32c(&[&bytes]).to_le_bytes());
            let expected = offset.map(with_tombstones_removed_below);
            assert_eq!(Checkpoint::decode(&bytes), expected, "version {version}");
        }
    }

    #[test]
    fn an_entry_of_a_combined_snapshot_is_stored_as_its_file_and_its_end_offset() {
        let stored = SnapshotName::combined(Offset(12), 3).to_stored();
        assert_eq!(stored, (Offset(i64::MAX - 3), (1 << 63) + 12));
    }

    #[test]
    fn a_checkpoint_with_impossible_sequences_is_rejected() {
        let spilled = PartitionEntry { spilled_through: SEQUENCE_END, ..PartitionEntry::default() };
        let id = TopicIdPartition::default();
        for (durable_sequence, partitions) in [(SEQUENCE_END, vec![]), (9, vec![(id, spilled)])] {
            let invalid = Checkpoint { durable_sequence, partitions, ..Checkpoint::default() };
            assert_eq!(Checkpoint::decode(&invalid.encode()), None, "{invalid:?}");
        }
    }
}
