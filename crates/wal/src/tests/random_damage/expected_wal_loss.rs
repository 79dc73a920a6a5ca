//! Lists the frames in a stopped node's WAL, and predicts what damage to a part of it may lose.

use std::{
    collections::BTreeMap,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::{
    chain::FoundFiles,
    env::{FileSystem, mem::MemFileSystem},
    recovery::{self, ScanItem, ScanRange},
};

use super::inject::{DamageSite, is_wal};
use crate::{
    common::paths::{checkpoint_dir, wal_dir},
    formats::{
        checkpoint::Checkpoint,
        frame::{EarlyRecord, FRAME_HEADER_BYTES, FrameHeader, FrameKind},
    },
    interface::wal_files::OWNER,
    tests::support::config_for,
};

pub(super) struct WalFrames {
    frames: Vec<Frame>,
    /// Each partition's `spilled_through` sequence in the checkpoint.
    spilled_through: BTreeMap<usize, u64>,
    /// The sequence up to which a frame or the checkpoint proves that everything was synced.
    proven_through: u64,
    /// The WAL file that was being written, if the node did not shut down cleanly.
    open: Option<PathBuf>,
}

struct Frame {
    path: PathBuf,
    bytes: Range<u64>,
    sequence: u64,
    /// The frame's partition, or `None` for an idle frame.
    partition: Option<usize>,
    /// The base offset of the frame's batch, or `None` for a truncation or reset.
    base: Option<i64>,
    /// The number of the early file that holds the batch, if any.
    early_file: Option<u64>,
}

/// The loss that WAL damage may cause in one partition.
#[derive(Debug, Default)]
pub(super) struct PossibleLoss {
    /// The base offsets of the batches that may be reported as damaged.
    pub(super) damaged: Vec<i64>,
    /// Whether the partition may become suspect, because the extent of its loss is unknown.
    pub(super) is_suspect: bool,
}

impl WalFrames {
    pub(super) fn of(mem: &MemFileSystem) -> WalFrames {
        let fs: Arc<dyn FileSystem> = Arc::new(mem.fork());
        let config = config_for(mem);
        let dir = wal_dir(&config);
        let checkpoint = Checkpoint::read(&fs, &checkpoint_dir(&config.dir));
        let checkpoint = checkpoint.expect("nothing is damaged");
        let checkpoint = checkpoint.expect("each start writes one");
        let found = FoundFiles::inspect(&*fs, &dir, OWNER, checkpoint.oldest_needed);
        let files = found.expect("nothing is damaged").chain;
        let scan = recovery::scan(&files, ScanRange::ALL, |header: &FrameHeader, payload| {
            let is_early = header.kind == FrameKind::Early;
            is_early.then(|| EarlyRecord::decode(payload)).flatten().map(|record| record.file)
        });
        let scan = scan.expect("nothing is damaged");
        let frames = scan.items.iter().filter_map(|(item, location)| {
            let ScanItem::Intact(header, early_file) = item else { return None };
            let end =
                location.position + (FRAME_HEADER_BYTES + header.payload_bytes as usize) as u64;
            Some(Frame {
                path: files[location.file].path.clone(),
                bytes: location.position..end,
                sequence: header.sequence,
                partition: (header.kind != FrameKind::Idle).then_some(header.id.partition as usize),
                base: header.kind.is_append().then_some(header.base_offset.0),
                early_file: *early_file,
            })
        });
        let entries = checkpoint.partitions.iter();
        WalFrames {
            frames: frames.collect(),
            spilled_through: entries
                .map(|(id, e)| (id.partition as usize, e.spilled_through))
                .collect(),
            proven_through: scan.synced_through.max(checkpoint.proven_durable_through()),
            open: files.last().filter(|_| !checkpoint.is_closed).map(|file| file.path.clone()),
        }
    }

    /// Returns whether a later startup may conclude that this file held frames that it cannot read.
    /// That happens if the file is recycled, only lost blocks follow its last frame, and the node
    /// is killed.
    pub(super) fn may_hide_frames(site: &DamageSite) -> bool {
        is_wal(&site.path) && !site.is_small()
    }

    /// Returns whether more than one block of the WAL file being written is damaged. The last
    /// batches may then vanish undetectably, along with every frame that proves them durable.
    pub(super) fn may_miss_the_end(&self, site: &DamageSite) -> bool {
        !site.is_small() && self.is_open(site)
    }

    fn is_open(&self, site: &DamageSite) -> bool {
        self.open.as_ref().is_some_and(|open| same_file(open, &site.path))
    }

    /// Returns the loss that one damaged site may cause in a partition. The headers in a single
    /// block have copies in another, so their partitions are known. With more damage they are not,
    /// so every partition that may have had a frame there is suspect.
    pub(super) fn possible_loss(&self, site: &DamageSite, partition: usize) -> PossibleLoss {
        let position = self.spilled_through.get(&partition).copied().unwrap_or(0);
        let in_file = self.frames.iter().filter(|frame| same_file(&frame.path, &site.path));
        let hit = in_file.filter(|frame| {
            frame.bytes.start < site.bytes.end && site.bytes.start < frame.bytes.end
        });
        let hit: Vec<&Frame> = hit.filter(|frame| frame.sequence > position).collect();
        let own = hit.iter().filter(|frame| frame.partition == Some(partition));
        // The last frame's header has no copy, because no later group repeats it.
        let last = self.frames.last().map(|frame| frame.sequence);
        PossibleLoss {
            damaged: own.filter_map(|frame| frame.base).collect(),
            // In the file being written, the damaged blocks after the last frame could have held
            // more frames.
            is_suspect: hit.iter().any(|frame| Some(frame.sequence) == last)
                || !site.is_small() && (!hit.is_empty() || self.is_open(site)),
        }
    }

    /// Returns the base offsets of a partition's unspilled batches in this early file.
    pub(super) fn in_early_file(&self, path: &Path, partition: usize) -> Vec<i64> {
        let is_early = path.parent().is_some_and(|dir| dir.ends_with("early"));
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        let Some(number) = number.filter(|_: &u64| is_early) else { return Vec::new() };
        let position = self.spilled_through.get(&partition).copied().unwrap_or(0);
        let own = self.frames.iter().filter(|frame| frame.partition == Some(partition));
        let needed = own.filter(|f| f.sequence > position && f.early_file == Some(number));
        needed.filter_map(|frame| frame.base).collect()
    }

    /// Returns whether recovery may truncate a batch as a torn tail, because nothing proves that it
    /// was synced.
    pub(super) fn may_be_torn(&self, partition: usize, base: i64) -> bool {
        let own = self.frames.iter().rev().filter(|frame| frame.partition == Some(partition));
        let last = own.into_iter().find(|frame| frame.base == Some(base));
        last.is_some_and(|frame| frame.sequence > self.proven_through)
    }

    /// Returns whether recovery may drop a truncate frame as a torn tail, so that older batches
    /// reappear.
    pub(super) fn may_lose_a_truncation(&self, partition: usize) -> bool {
        let own = self.frames.iter().filter(|frame| frame.partition == Some(partition));
        own.into_iter().any(|frame| frame.base.is_none() && frame.sequence > self.proven_through)
    }
}

/// Compares paths by suffix, because the in-memory file system lists them without the root.
fn same_file(path: &Path, other: &Path) -> bool {
    path.ends_with(other)
}
