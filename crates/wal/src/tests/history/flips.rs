//! Flips bits that somebody vouches for, so that they must be missed.

use std::path::Path;

use tidelog_journal::{
    env::{Caching, Open},
    recovery::{self, Extent, Item, Place},
};

use super::*;
use crate::write::frame::FRAME_HEADER_BYTES;

impl World {
    /// Flips a bit of a frame that another frame or the checkpoint vouches for.
    pub(super) fn flip_frame(&mut self) {
        let fork = self.mem.fork();
        let fs: Arc<dyn FileSystem> = Arc::new(fork);
        let Some((files, frames, vouched)) = frames_on_disk(&fs, &self.config) else { return };
        let candidates: Vec<&Found> = frames
            .iter()
            .filter(|frame| {
                // What vouches must be durable itself, or a power loss takes it.
                let is_witness = |other: &&Found| {
                    other.sequence != frame.sequence && other.sequence <= self.floor
                };
                let others = frames.iter().filter(is_witness);
                let durable = others.map(|other| other.durable_through).max().unwrap_or(0);
                frame.sequence <= durable.max(vouched)
            })
            .collect();
        if candidates.is_empty() {
            return;
        }
        let chosen = candidates[self.random.below(candidates.len() as u64) as usize];
        let payload = (chosen.bytes - 96) as u64;
        let in_header = payload == 0 || self.random.percent(50);
        let at = match in_header {
            true => self.random.below(92),
            false => 96 + self.random.below(payload),
        };
        let path = &files[chosen.file].path;
        let bit = self.random.below(8) as u8;
        if self.mem.flip(path, chosen.position + at, bit).is_err() {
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

    /// Damages or removes a copy of the checkpoint, if both are there.
    pub(super) fn spoil_checkpoint(&mut self) {
        let paths =
            ["checkpoint", "checkpoint.copy"].map(|name| self.config.dir.join("wal").join(name));
        let fs: Arc<dyn FileSystem> = Arc::new(self.mem.clone());
        let wal = self.config.dir.join("wal");
        // The first one may be on its way to its second name.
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
        let (at, bit) = (self.random.below(copies[copy].len() as u64), self.random.below(8));
        self.mem.flip(&paths[copy], at, bit as u8).expect("it is there");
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
            self.flipped += 1;
        }
    }

    /// Rule 21: a segment that is still an early file may hold the newest group. If nothing vouches
    /// for that yet, damage there is cut off as a torn tail.
    fn may_look_torn(&self, segment: &Path) -> bool {
        let fs: Arc<dyn FileSystem> = Arc::new(self.mem.fork());
        let opened = fs.open(segment, Open::Read, Caching::Buffered);
        if !opened.is_ok_and(|file| file.has_other_names()) {
            return false;
        }
        let Some((_, frames, vouched)) = frames_on_disk(&fs, &self.config) else { return true };
        let witnesses = frames.iter().filter(|frame| frame.sequence <= self.floor);
        let vouched = witnesses.map(|frame| frame.durable_through).fold(vouched, u64::max);
        self.models.iter().any(|model| model.has_frame_between(vouched, self.floor))
    }
}

/// A frame that may be damaged.
struct Found {
    file: usize,
    position: u64,
    bytes: usize,
    id: TopicIdPartition,
    sequence: u64,
    durable_through: u64,
}

/// Every whole frame, and the highest sequence that the checkpoint vouches for.
fn frames_on_disk(
    fs: &Arc<dyn FileSystem>,
    config: &WalConfig,
) -> Option<(Vec<Arc<ChainFile>>, Vec<Found>, u64)> {
    let dir = config.dir.join("wal");
    let checkpoint = Checkpoint::read(fs, &dir).ok()??;
    let chain_config = ChainConfig {
        dir,
        owner: OWNER,
        file_bytes: config.file_bytes,
        first_file_bytes: config.first_file_bytes,
        files_max: 8,
        files_ready: 0,
        files_recycled_max: 0,
        writes: Caching::Direct,
    };
    let chain = chain::recover(Arc::clone(fs), chain_config, checkpoint.oldest_needed).ok()?;
    let scan = recovery::scan::<FrameHeader, _>(&chain.files, Extent::ALL, |_, _| ()).ok()?;
    let found = |(item, place): &(Item<FrameHeader, ()>, Place)| match item {
        Item::Whole(header, ()) => Some(Found {
            file: place.file,
            position: place.position,
            bytes: FRAME_HEADER_BYTES + header.payload_bytes as usize,
            id: header.id,
            sequence: header.sequence,
            durable_through: header.durable_through,
        }),
        Item::Damaged(_) | Item::Lost { .. } => None,
    };
    let frames = scan.items.iter().filter_map(found).collect();
    Some((chain.files, frames, checkpoint.vouches_through()))
}
