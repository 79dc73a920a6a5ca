//! One simulated file, with separate contents in the page cache and on disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
};

use super::{
    pages::{PAGE, Pages, parts},
    rng::Rng,
};

/// The sector size: the unit in which the simulated disk writes.
const SECTOR_BYTES: usize = 512;

/// A file's cached and on-disk contents, and the sectors that are not synced yet.
#[derive(Debug, Clone, Default)]
pub(super) struct Inode {
    cache: Pages,
    disk: Pages,
    /// Maps each page number to a bitmask of its dirty sectors.
    dirty: BTreeMap<u64, u8>,
    /// Pages that the disk cannot read, and the cache does not have.
    lost: BTreeSet<u64>,
    /// The modification time; `None` until it is set explicitly.
    pub(super) modified_ms: Option<i64>,
}

impl Inode {
    pub(super) fn len(&self) -> u64 {
        self.cache.len()
    }

    pub(super) fn read(&self, position: u64, buffer: &mut [u8]) -> usize {
        self.cache.read(position, buffer)
    }

    /// Reads with direct I/O: clean sectors come from the disk, regardless of the cache.
    pub(super) fn read_direct(&self, position: u64, buffer: &mut [u8]) -> usize {
        let available = self.cache.read(position, buffer);
        for (page, within, part) in parts(position, available) {
            let clean = !self.dirty.get(&page).copied().unwrap_or(0);
            for sector in within.start / SECTOR_BYTES..within.end.div_ceil(SECTOR_BYTES) {
                if clean & 1 << sector != 0 {
                    let start = (sector * SECTOR_BYTES).max(within.start);
                    let end = ((sector + 1) * SECTOR_BYTES).min(within.end);
                    let at = part.start + start - within.start;
                    let target = &mut buffer[at..at + end - start];
                    target.fill(0);
                    self.disk.read(page * PAGE as u64 + start as u64, target);
                }
            }
        }
        available
    }

    pub(super) fn write(&mut self, position: u64, bytes: &[u8]) {
        self.lost.retain(|page| !is_within(*page, position, bytes.len()));
        self.cache.write(position, bytes);
        self.mark(position, bytes.len());
    }

    /// Makes a page unreadable until it is completely overwritten.
    pub(super) fn lose(&mut self, page: u64) {
        assert!(
            page * (PAGE as u64) < self.len(),
            "cannot make page {page} unreadable: the file has only {} bytes",
            self.len()
        );
        self.lost.insert(page);
    }

    /// Returns how many of these bytes can be read before the first lost page.
    pub(super) fn readable(&self, position: u64, len: usize) -> io::Result<usize> {
        let pages = position / PAGE as u64..(position + len as u64).div_ceil(PAGE as u64);
        let lost = if len == 0 { None } else { self.lost.range(pages).next() };
        match lost.map(|page| (page * PAGE as u64).saturating_sub(position) as usize) {
            None => Ok(len),
            Some(0) => Err(io::Error::from_raw_os_error(libc::EIO)),
            Some(readable) => {
                assert!(
                    readable < len,
                    "the unreadable page starts at byte {readable}, outside a read of {len} bytes"
                );
                Ok(readable)
            }
        }
    }

    /// Fails if a write covers part of a lost page, because the kernel would have to read that page
    /// first.
    pub(super) fn check_write(&self, position: u64, len: usize) -> io::Result<()> {
        let is_missing = |(page, within, _): (u64, std::ops::Range<usize>, _)| {
            within.len() < PAGE && self.lost.contains(&page)
        };
        match parts(position, len).any(is_missing) {
            true => Err(io::Error::from_raw_os_error(libc::EIO)),
            false => Ok(()),
        }
    }

    /// Like `check_write`, for a length change, which zeroes the rest of the last page.
    pub(super) fn check_len(&self, len: u64) -> io::Result<()> {
        self.check_write(len, PAGE - (len % PAGE as u64) as usize)
    }

    pub(super) fn set_len(&mut self, len: u64) {
        self.lost.split_off(&len.div_ceil(PAGE as u64));
        let old = self.cache.len();
        self.cache.set_len(len);
        self.mark(len.min(old), old.saturating_sub(len) as usize);
    }

    /// Returns the pages that are currently on the simulated disk.
    pub(super) fn on_disk(&self) -> &Pages {
        &self.disk
    }

    /// Flips a bit both in the cache and on disk, to simulate media corruption.
    pub(super) fn flip(&mut self, position: u64, bit: u8) {
        for content in [&mut self.cache, &mut self.disk] {
            let mut byte = [0];
            if content.read(position, &mut byte) == 1 {
                content.write(position, &[byte[0] ^ 1 << (bit % 8)]);
            }
        }
    }

    pub(super) fn sync(&mut self) {
        for (page, sectors) in std::mem::take(&mut self.dirty) {
            assert!(sectors != 0, "a dirty page has no dirty sector");
            if sectors == u8::MAX {
                self.disk.share_page(page, &self.cache);
            } else {
                each_sector(page, sectors, |at| {
                    copy(&self.cache, &mut self.disk, at, SECTOR_BYTES)
                });
            }
        }
        self.disk.set_len(self.cache.len());
    }

    /// Syncs the whole pages in `bytes` that lie within the file's on-disk length.
    pub(super) fn sync_part(&mut self, bytes: Range<u64>) {
        let pages = bytes.start / PAGE as u64..bytes.end.min(self.disk.len()) / PAGE as u64;
        for page in pages {
            if let Some(sectors) = self.dirty.remove(&page) {
                each_sector(page, sectors, |at| {
                    copy(&self.cache, &mut self.disk, at, SECTOR_BYTES)
                });
            }
        }
    }

    /// Simulates a failed sync: only some data reaches the disk, but all cached pages are marked
    /// clean.
    pub(super) fn fail_sync(&mut self, rng: &mut Rng) -> io::Result<()> {
        self.persist_randomly(rng);
        Err(io::Error::from_raw_os_error(libc::EIO))
    }

    /// Simulates a power failure: each unsynced sector, and the new length, may or may not reach
    /// the disk.
    pub(super) fn lose_power(&mut self, rng: &mut Rng) {
        self.persist_randomly(rng);
        self.cache = self.disk.clone();
    }

    /// Evicts the clean pages that `which` selects, so that they read as they are on disk.
    pub(super) fn evict(&mut self, mut which: impl FnMut() -> bool) {
        let numbers: std::collections::BTreeSet<u64> =
            self.cache.numbers().chain(self.disk.numbers()).collect();
        let len = self.cache.len();
        for page in numbers.into_iter().filter(|page| page * (PAGE as u64) < len) {
            if !self.dirty.contains_key(&page) && which() {
                self.cache.share_page(page, &self.disk);
            }
        }
        self.cache.set_len(len);
    }

    fn persist_randomly(&mut self, rng: &mut Rng) {
        let (old, new) = (self.disk.len(), self.cache.len());
        if self.dirty.is_empty() && old == new {
            return;
        }
        let mode = rng.below(6);
        for (page, sectors) in std::mem::take(&mut self.dirty) {
            each_sector(page, sectors, |at| self.persist_sector_randomly(at, mode, rng));
        }
        self.disk.set_len(match (mode, rng.below(4)) {
            (0, _) | (_, 0) => old,
            (1, _) | (_, 1 | 2) => new,
            _ => old.min(new) + rng.below(old.abs_diff(new) + 1),
        });
    }

    fn persist_sector_randomly(&mut self, at: u64, mode: u64, rng: &mut Rng) {
        let fate = match mode {
            0 => 0,
            1 => 4,
            _ => rng.below(10),
        };
        match fate {
            0..4 => {}
            4..8 => copy(&self.cache, &mut self.disk, at, SECTOR_BYTES),
            8 => copy(&self.cache, &mut self.disk, at, rng.below(SECTOR_BYTES as u64) as usize),
            _ => self.garble(at, rng),
        }
    }

    /// Randomizes the bytes of a sector that were being changed. Bytes rewritten with the same
    /// value stay intact, which is an assumption that the logs make about disks.
    fn garble(&mut self, at: u64, rng: &mut Rng) {
        let (mut old, mut new) = ([0; SECTOR_BYTES], [0; SECTOR_BYTES]);
        self.disk.read(at, &mut old);
        self.cache.read(at, &mut new);
        for (old, new) in old.iter_mut().zip(new).filter(|(old, new)| *old != new) {
            *old = new ^ rng.next() as u8;
        }
        self.disk.write(at, &old);
    }

    fn mark(&mut self, position: u64, len: usize) {
        for (page, within, _) in parts(position, len) {
            let sectors = self.dirty.entry(page).or_default();
            for sector in within.start / SECTOR_BYTES..within.end.div_ceil(SECTOR_BYTES) {
                *sectors |= 1 << sector;
            }
        }
    }
}

/// Returns whether a page lies entirely within the byte range.
fn is_within(page: u64, position: u64, len: usize) -> bool {
    let start = page * PAGE as u64;
    position <= start && start + PAGE as u64 <= position + len as u64
}

fn each_sector(page: u64, sectors: u8, mut act: impl FnMut(u64)) {
    for sector in (0..8).filter(|sector| sectors & 1 << sector != 0) {
        act(page * PAGE as u64 + sector * SECTOR_BYTES as u64);
    }
}

fn copy(from: &Pages, to: &mut Pages, at: u64, len: usize) {
    let mut bytes = [0; SECTOR_BYTES];
    from.read(at, &mut bytes);
    to.write(at, &bytes[..len]);
}
