//! What a stopped node's WAL holds, and what damage to a place of it may cost.

use std::{
    collections::BTreeMap,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::{
    chain::FoundFiles,
    env::{FileSystem, mem::MemFileSystem},
    recovery::{self, Extent, Item},
};

use super::changes::{Place, is_wal};
use crate::{
    checkpoint::Checkpoint,
    recovery::OWNER,
    shard::wal_dir,
    tests::support::small_config,
    write::frame::{EarlyRecord, FRAME_HEADER_BYTES, FrameHeader, FrameKind},
};

pub(super) struct WalFrames {
    frames: Vec<Frame>,
    /// How far each partition's frames are in segments.
    positions: BTreeMap<usize, u64>,
    /// Something says that everything up to here was synced.
    vouched: u64,
    /// The file that was being written, if the node did not stop by itself.
    open: Option<PathBuf>,
}

struct Frame {
    path: PathBuf,
    bytes: Range<u64>,
    sequence: u64,
    /// Whose it is, unless it is nobody's.
    partition: Option<usize>,
    /// Where its batch begins; `None` for a truncation or a reset.
    base: Option<i64>,
    /// The number of the early file that has the batch.
    early_file: Option<u64>,
}

/// What a partition may have lost.
#[derive(Debug, Default)]
pub(super) struct MayLack {
    /// Base offsets of batches that may be refused.
    pub(super) refused: Vec<i64>,
    /// It may not know what it has lost.
    pub(super) is_suspect: bool,
}

impl WalFrames {
    pub(super) fn of(mem: &MemFileSystem) -> WalFrames {
        let fs: Arc<dyn FileSystem> = Arc::new(mem.fork());
        let dir = wal_dir(&small_config());
        let checkpoint = Checkpoint::read(&fs, &dir).expect("nothing is damaged");
        let checkpoint = checkpoint.expect("each start writes one");
        let found = FoundFiles::look(&*fs, &dir, OWNER, checkpoint.oldest_needed);
        let files = found.expect("nothing is damaged").chain;
        let scan = recovery::scan(&files, Extent::ALL, |header: &FrameHeader, payload| {
            let is_early = header.kind == FrameKind::Early;
            is_early.then(|| EarlyRecord::decode(payload)).flatten().map(|record| record.file)
        });
        let scan = scan.expect("nothing is damaged");
        let frames = scan.items.iter().filter_map(|(item, place)| {
            let Item::Whole(header, early_file) = item else { return None };
            let end = place.position + (FRAME_HEADER_BYTES + header.payload_bytes as usize) as u64;
            Some(Frame {
                path: files[place.file].path.clone(),
                bytes: place.position..end,
                sequence: header.sequence,
                partition: (header.kind != FrameKind::Idle).then_some(header.id.partition as usize),
                base: header.kind.is_append().then_some(header.base_offset.0),
                early_file: *early_file,
            })
        });
        let entries = checkpoint.partitions.iter();
        WalFrames {
            frames: frames.collect(),
            positions: entries.map(|(id, e)| (id.partition as usize, e.spilled_through)).collect(),
            vouched: scan.synced_through.max(checkpoint.vouches_through()),
            open: files.last().filter(|_| !checkpoint.is_closed).map(|file| file.path.clone()),
        }
    }

    /// Whether a start may take a file for one in which more was written than can be read. It does
    /// when the file is used again, has no more than the lost blocks behind its end, and the node
    /// is killed.
    pub(super) fn may_hide_frames(place: &Place) -> bool {
        is_wal(&place.path) && !place.is_small()
    }

    /// Whether more than a block is gone of the file that was being written. Then the last batches
    /// may be gone with all that vouches for them, without a trace.
    pub(super) fn may_miss_the_end(&self, place: &Place) -> bool {
        !place.is_small() && self.is_open(place)
    }

    fn is_open(&self, place: &Place) -> bool {
        self.open.as_ref().is_some_and(|open| same_file(open, &place.path))
    }

    /// What one damaged place may cost a partition. The headers that lay in one block have copies
    /// in another: it is known whose they were. Nobody knows for more than that, so whoever may
    /// have had something there is suspect.
    pub(super) fn may_lack(&self, place: &Place, partition: usize) -> MayLack {
        let position = self.positions.get(&partition).copied().unwrap_or(0);
        let in_file = self.frames.iter().filter(|frame| same_file(&frame.path, &place.path));
        let hit = in_file.filter(|frame| {
            frame.bytes.start < place.bytes.end && place.bytes.start < frame.bytes.end
        });
        let hit: Vec<&Frame> = hit.filter(|frame| frame.sequence > position).collect();
        let own = hit.iter().filter(|frame| frame.partition == Some(partition));
        // No group has followed that would have a copy of its header.
        let last = self.frames.last().map(|frame| frame.sequence);
        MayLack {
            refused: own.filter_map(|frame| frame.base).collect(),
            // Behind the end of what was being written, more may have been.
            is_suspect: hit.iter().any(|frame| Some(frame.sequence) == last)
                || !place.is_small() && (!hit.is_empty() || self.is_open(place)),
        }
    }

    /// Base offsets of the batches that a partition has in this early file only.
    pub(super) fn in_early_file(&self, path: &Path, partition: usize) -> Vec<i64> {
        let is_early = path.parent().is_some_and(|dir| dir.ends_with("early"));
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        let Some(number) = number.filter(|_: &u64| is_early) else { return Vec::new() };
        let position = self.positions.get(&partition).copied().unwrap_or(0);
        let own = self.frames.iter().filter(|frame| frame.partition == Some(partition));
        let needed = own.filter(|f| f.sequence > position && f.early_file == Some(number));
        needed.filter_map(|frame| frame.base).collect()
    }

    /// Whether a start may cut a batch off: nothing vouched for its sync.
    pub(super) fn may_be_cut(&self, partition: usize, base: i64) -> bool {
        let own = self.frames.iter().rev().filter(|frame| frame.partition == Some(partition));
        let last = own.into_iter().find(|frame| frame.base == Some(base));
        last.is_some_and(|frame| frame.sequence > self.vouched)
    }

    /// Whether it may forget a truncation in the same way, so that older batches come back.
    pub(super) fn may_forget_a_cut(&self, partition: usize) -> bool {
        let own = self.frames.iter().filter(|frame| frame.partition == Some(partition));
        own.into_iter().any(|frame| frame.base.is_none() && frame.sequence > self.vouched)
    }
}

/// The machine lists its files without the root.
fn same_file(path: &Path, other: &Path) -> bool {
    path.ends_with(other)
}
