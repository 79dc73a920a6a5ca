//! Injects bit flips into data that is provably synced, so that recovery must detect them as
//! damage.

use std::path::Path;

use tidelog_journal::{
    env::{Caching, OpenMode},
    recovery::{self, FrameLocation, ScanItem, ScanRange},
};

use super::*;
use crate::formats::frame::FRAME_HEADER_BYTES;

impl World {
    /// Flips a bit in a frame that a later frame or the checkpoint proves to be durable.
    pub(super) fn flip_frame(&mut self) {
        let fork = self.mem.fork();
        let fs: Arc<dyn FileSystem> = Arc::new(fork);
        let Some((files, frames, proven_through)) = frames_on_disk(&fs, &self.config) else {
            return;
        };
        let proven_through = proven_through.min(self.proven_after_power_loss());
        let candidates: Vec<&FrameOnDisk> = frames
            .iter()
            .filter(|frame| {
                // The frame that proves durability must be durable itself, or a power loss could
                // remove it.
                let is_witness = |other: &&FrameOnDisk| {
                    other.sequence != frame.sequence && other.sequence <= self.acknowledged_through
                };
                let others = frames.iter().filter(is_witness);
                let durable = others.map(|other| other.durable_through).max().unwrap_or(0);
                frame.sequence <= durable.max(proven_through)
            })
            .collect();
        if candidates.is_empty() {
            return;
        }
        let chosen = candidates[self.random.below(candidates.len() as u64) as usize];
        let payload = (chosen.bytes - 96) as u64;
        let in_header = payload == 0 || self.random.percent(50);
        let position = match in_header {
            true => self.random.below(92),
            false => 96 + self.random.below(payload),
        };
        let path = &files[chosen.file].path;
        let bit = self.random.below(8) as u8;
        if self.mem.flip(path, chosen.position + position, bit).is_err() {
            return;
        }
        trace!(
            self,
            "FLIP {} of seq {} p{}",
            if in_header { "header" } else { "payload" },
            chosen.sequence,
            chosen.id.partition
        );
        self.flipped += 1;
        if in_header {
            self.lost_headers.push(LostHeader { id: chosen.id, sequence: chosen.sequence });
        }
    }

    /// Returns the sequence that the checkpoint still proves durable after a power loss. A kill may
    /// have left a newer checkpoint that is readable, but not synced.
    fn proven_after_power_loss(&self) -> u64 {
        let proven = (0..16).map(|seed| {
            let fork = self.mem.fork();
            fork.crash(seed);
            let fs: Arc<dyn FileSystem> = Arc::new(fork);
            let checkpoint = Checkpoint::read(&fs, &self.config.dir.join("wal")).ok().flatten();
            checkpoint.map_or(0, |checkpoint| checkpoint.proven_durable_through())
        });
        proven.fold(u64::MAX, u64::min)
    }

    /// Corrupts or deletes one copy of the checkpoint.
    pub(super) fn damage_checkpoint_copy(&mut self) {
        let paths =
            ["checkpoint", "checkpoint.copy"].map(|name| self.config.dir.join("wal").join(name));
        let fs: Arc<dyn FileSystem> = Arc::new(self.mem.clone());
        let wal = self.config.dir.join("wal");
        // Skip the first checkpoint, whose second copy may not have been renamed into place yet.
        if !Checkpoint::read(&fs, &wal).is_ok_and(|found| found.is_some_and(|c| c.number > 1)) {
            return;
        }
        let copies = paths.each_ref().map(|path| self.mem.contents(path).unwrap_or_default());
        let copy = if copies[1].is_empty() { 0 } else { self.random.below(2) as usize };
        trace!(self, "SPOIL {}", paths[copy].display());
        if self.random.percent(20) {
            let wal = paths[copy].parent().expect("it lies in a directory");
            let removed = self.mem.remove_file(&paths[copy]).and_then(|()| self.mem.sync_dir(wal));
            return removed.expect("the machine is on");
        }
        let (position, bit) = (self.random.below(copies[copy].len() as u64), self.random.below(8));
        self.mem.flip(&paths[copy], position, bit as u8).expect("it is there");
    }

    pub(super) fn flip_segment(&mut self) {
        let files = self.mem.files();
        let below_topics: Vec<_> = files
            .iter()
            .filter(|path| path.components().any(|c| c.as_os_str() == "topics"))
            .collect();
        if below_topics.is_empty() {
            return;
        }
        let path = below_topics[self.random.below(below_topics.len() as u64) as usize].clone();
        let bytes = self.mem.contents(&path).map_or(0, |bytes| bytes.len() as u64);
        if bytes == 0 {
            return;
        }
        let (at, bit) = (self.random.below(bytes), self.random.below(8) as u8);
        if !self.may_look_torn(&path) && self.mem.flip(&path, at, bit).is_ok() {
            trace!(self, "FLIP {} at {at}", path.display());
            self.has_flipped_index |= path.extension().is_some_and(|extension| extension == "seek");
            self.flipped += 1;
        }
    }

    /// Returns whether damage in this segment could look like a torn tail. A segment that is still
    /// an early file may hold the newest group, and recovery truncates damage there unless a later
    /// frame proves it durable (crash rule 21).
    fn may_look_torn(&self, segment: &Path) -> bool {
        let fs: Arc<dyn FileSystem> = Arc::new(self.mem.fork());
        let opened = fs.open(segment, OpenMode::Read, Caching::Buffered);
        if !opened.is_ok_and(|file| file.has_other_links()) {
            return false;
        }
        let Some((_, frames, proven_through)) = frames_on_disk(&fs, &self.config) else {
            return true;
        };
        let witnesses = frames.iter().filter(|frame| frame.sequence <= self.acknowledged_through);
        let proven_through =
            witnesses.map(|frame| frame.durable_through).fold(proven_through, u64::max);
        self.models
            .iter()
            .any(|model| model.has_frame_between(proven_through, self.acknowledged_through))
    }
}

/// The location of a frame on disk, as a candidate for a bit flip.
struct FrameOnDisk {
    file: usize,
    position: u64,
    bytes: usize,
    id: TopicIdPartition,
    sequence: u64,
    durable_through: u64,
}

/// Returns the WAL files, all intact frames, and the highest sequence that the checkpoint proves
/// durable.
fn frames_on_disk(
    fs: &Arc<dyn FileSystem>,
    config: &WalConfig,
) -> Option<(Vec<Arc<ChainFile>>, Vec<FrameOnDisk>, u64)> {
    let checkpoint = Checkpoint::read(fs, &config.dir.join("wal")).ok()??;
    let chain_config = ChainConfig {
        dir: wal_dir(config),
        owner: OWNER,
        file_bytes: config.file_bytes,
        first_file_bytes: config.first_file_bytes,
        files_max: 8,
        files_ready: 0,
        files_recycled_max: 0,
        writes: Caching::Direct,
    };
    let chain = chain::recover(Arc::clone(fs), chain_config, checkpoint.oldest_needed).ok()?;
    let scan = recovery::scan::<FrameHeader, _>(&chain.files, ScanRange::ALL, |_, _| ()).ok()?;
    let found = |(item, location): &(ScanItem<FrameHeader, ()>, FrameLocation)| match item {
        ScanItem::Intact(header, ()) => Some(FrameOnDisk {
            file: location.file,
            position: location.position,
            bytes: FRAME_HEADER_BYTES + header.payload_bytes as usize,
            id: header.id,
            sequence: header.sequence,
            durable_through: header.durable_through,
        }),
        ScanItem::Damaged(_) | ScanItem::Lost { .. } => None,
    };
    let frames = scan.items.iter().filter_map(found).collect();
    Some((chain.files, frames, checkpoint.proven_durable_through()))
}
