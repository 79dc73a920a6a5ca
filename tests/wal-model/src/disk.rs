//! The model of the disk: files of blocks, the page cache, folders, and what may go wrong there.
//!
//! What we assume of a device: writing a block never damages bytes in it that are rewritten
//! unchanged. A block whose write was interrupted may hold the old bytes, the new ones, or neither.

use std::{collections::BTreeMap, fmt};

use crate::{
    choices::Choices,
    records::{Offset, RecordId},
};

/// Cells in one block: what is written, lost or damaged at once.
pub const BLOCK: usize = 4;

pub type FileId = usize;

/// The smallest piece of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Cell {
    /// Never written.
    #[default]
    Zero,
    /// Bytes that no checksum fits.
    Garbage,
    /// Reading it fails.
    Unreadable,
    /// A part of a record.
    Part(RecordId, u8),
}

/// A file's path. Names of one folder stand together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Name {
    FileList,
    Checkpoint(u8),
    NewCheckpoint(u8),
    Wal(u8),
    Segment(usize, Offset),
    Index(usize, Offset),
    NewIndex(usize, Offset),
    /// Partition, tag, number.
    Snapshot(usize, Offset, u32),
    /// A segment file that waits to be used again.
    Spare(u8),
    /// Somebody's hard link to a segment file.
    Backup(u8),
    /// A segment file that the writer fills.
    Early(u32),
    /// Says that a segment's file may go on behind its batches. There is nothing in it.
    Mark(usize, Offset),
}

/// What is synced to make names durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Folder {
    Wal,
    Partition(usize),
    Spare,
    Backup,
    Early,
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name::FileList => write!(f, "the list of files"),
            Name::Checkpoint(copy) | Name::NewCheckpoint(copy) => {
                write!(f, "copy {copy} of the checkpoint")
            }
            Name::Wal(slot) => write!(f, "the WAL file in slot {slot}"),
            Name::Segment(partition, base) => write!(f, "segment {base} of p{partition}"),
            Name::Index(partition, base) | Name::NewIndex(partition, base) => {
                write!(f, "the index of segment {base} of p{partition}")
            }
            Name::Snapshot(partition, tag, _) => write!(f, "snapshot {tag} of p{partition}"),
            Name::Spare(_) => write!(f, "a spare segment file"),
            Name::Backup(_) => write!(f, "a backup"),
            Name::Early(number) => write!(f, "early file {number}"),
            Name::Mark(partition, base) => {
                write!(f, "the mark of segment {base} of p{partition}")
            }
        }
    }
}

impl Name {
    pub fn folder(self) -> Folder {
        match self {
            Name::FileList | Name::Checkpoint(_) | Name::NewCheckpoint(_) | Name::Wal(_) => {
                Folder::Wal
            }
            Name::Segment(partition, _)
            | Name::Index(partition, _)
            | Name::NewIndex(partition, _)
            | Name::Snapshot(partition, ..)
            | Name::Mark(partition, _) => Folder::Partition(partition),
            Name::Spare(_) => Folder::Spare,
            Name::Backup(_) => Folder::Backup,
            Name::Early(_) => Folder::Early,
        }
    }
}

/// Why something was not done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stop {
    /// The process ended in the middle of it.
    Died,
    /// A sync failed: what was not on the disk may be gone, and the kernel has forgotten that.
    SyncFailed,
    /// There is no room.
    Full,
    /// A block that has to be read for it cannot be read.
    Unreadable,
    /// The log broke a promise.
    Broken(String),
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Stop::Died => "the process ends in the middle of it",
            Stop::SyncFailed => "a sync fails",
            Stop::Full => "the disk is full",
            Stop::Unreadable => "a block cannot be read",
            Stop::Broken(what) => what,
        })
    }
}

pub type Outcome<T> = Result<T, Stop>;

#[derive(Debug, Default)]
struct File {
    /// What a reader sees.
    cached: Vec<Cell>,
    /// What is there after a power loss.
    stored: Vec<Cell>,
    /// Blocks that differ as far as the kernel knows.
    dirty: Vec<bool>,
}

const ALL_KEPT: u32 = 0x5555_5555;

/// What becomes of blocks and names that were not synced.
#[derive(Debug, Clone, Copy, Default)]
pub struct Survival {
    /// Two bits each, used again and again.
    fates: u32,
    next: u32,
}

impl fmt::Display for Survival {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.fates {
            0 => "is lost",
            ALL_KEPT => "has reached the disk all the same",
            _ => "has reached the disk in part",
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Lost,
    Kept,
    /// Neither the old bytes nor the new ones.
    Torn,
}

impl Survival {
    pub fn choose(choices: &mut Choices) -> Survival {
        let fates = match choices.below(4) {
            0 => 0,
            1 => ALL_KEPT,
            _ => (choices.below(1 << 16) as u32) << 16 | choices.below(1 << 16) as u32,
        };
        Survival { fates, next: 0 }
    }

    fn next(&mut self) -> Fate {
        let fate = self.fates >> (self.next * 2 % 32) & 3;
        self.next += 1;
        match fate {
            0 => Fate::Lost,
            3 => Fate::Torn,
            _ => Fate::Kept,
        }
    }
}

/// What is about to go wrong, in operations from now.
#[derive(Debug, Clone, Copy, Default)]
pub struct Trouble {
    pub dies_in: Option<usize>,
    pub sync_fails_in: Option<usize>,
    /// What of that sync reaches the disk.
    pub survival: Survival,
    pub full_in: Option<usize>,
    pub is_full: bool,
}

#[derive(Debug, Default)]
pub struct Disk {
    files: Vec<File>,
    names: BTreeMap<Name, FileId>,
    stored_names: BTreeMap<Name, FileId>,
    pub trouble: Trouble,
    /// Overwriting takes new room, as on btrfs.
    pub copies_on_write: bool,
    /// `syncfs` reports success and does nothing, as on some file systems.
    pub sync_all_lies: bool,
}

fn blocks(cells: usize) -> usize {
    cells.div_ceil(BLOCK)
}

fn counts_down(left: &mut Option<usize>) -> bool {
    match left {
        Some(0) => true,
        Some(left) => {
            *left -= 1;
            false
        }
        None => false,
    }
}

// ---- what the log's code calls

impl Disk {
    pub fn find(&self, name: Name) -> Option<FileId> {
        self.names.get(&name).copied()
    }

    pub fn names(&self) -> impl Iterator<Item = (Name, FileId)> + '_ {
        self.names.iter().map(|(name, file)| (*name, *file))
    }

    pub fn names_in(&self, folder: Folder) -> Vec<(Name, FileId)> {
        self.names().filter(|(name, _)| name.folder() == folder).collect()
    }

    pub fn read(&self, file: FileId) -> &[Cell] {
        &self.files[file].cached
    }

    pub fn cell(&self, file: FileId, at: usize) -> Cell {
        self.files[file].cached.get(at).copied().unwrap_or_default()
    }

    /// Makes an empty file, in place of one that had its name.
    pub fn create(&mut self, name: Name) -> Outcome<FileId> {
        self.step(true)?;
        self.files.push(File::default());
        let file = self.files.len() - 1;
        self.names.insert(name, file);
        Ok(file)
    }

    pub fn write(&mut self, file: FileId, at: usize, cells: &[Cell]) -> Outcome<()> {
        let end = at + cells.len();
        let grows = end > self.files[file].cached.len();
        let room = self.step(grows || self.copies_on_write);
        let done = match &room {
            Err(Stop::Full) => cells.len() / 2,
            Err(_) => return room,
            Ok(()) => cells.len(),
        };
        let File { cached, dirty, .. } = &mut self.files[file];
        let is_partial = |block: usize| block * BLOCK < at || (block + 1) * BLOCK > end;
        let is_unreadable = |block: usize| {
            let mut old = cached.iter().skip(block * BLOCK).take(BLOCK);
            old.any(|cell| *cell == Cell::Unreadable)
        };
        if (at / BLOCK..blocks(end)).any(|block| is_partial(block) && is_unreadable(block)) {
            return Err(Stop::Unreadable);
        }
        let length = cached.len().max(at + done);
        cached.resize(length, Cell::Zero);
        dirty.resize(dirty.len().max(blocks(length)), true);
        cached[at..at + done].copy_from_slice(&cells[..done]);
        dirty[at / BLOCK..blocks(at + done)].fill(true);
        room
    }

    /// Shortens a file.
    pub fn cut(&mut self, file: FileId, length: usize) -> Outcome<()> {
        self.step(false)?;
        let File { cached, dirty, .. } = &mut self.files[file];
        if length < cached.len() {
            dirty.resize(dirty.len().max(blocks(cached.len())), true);
            dirty[length / BLOCK..].fill(true);
            cached.truncate(length);
        }
        Ok(())
    }

    pub fn sync(&mut self, file: FileId) -> Outcome<()> {
        self.step(false)?;
        if counts_down(&mut self.trouble.sync_fails_in) {
            self.trouble.sync_fails_in = None;
            let mut survival = self.trouble.survival;
            settle(&mut self.files[file], &mut survival);
            return Err(Stop::SyncFailed);
        }
        store(&mut self.files[file]);
        Ok(())
    }

    /// Syncs all files at once, with `syncfs`.
    pub fn sync_all(&mut self) -> Outcome<()> {
        self.step(false)?;
        if !self.sync_all_lies {
            self.files.iter_mut().for_each(store);
        }
        Ok(())
    }

    /// Forgets pages that are not dirty, so that the next read shows what is stored.
    pub fn drop_cache(&mut self, file: FileId) {
        let File { cached, stored, dirty } = &mut self.files[file];
        if !dirty.contains(&true) {
            cached.clone_from(stored);
        }
    }

    pub fn rename(&mut self, from: Name, to: Name) -> Outcome<()> {
        self.step(true)?;
        let file = self.names.remove(&from).expect("only files that are there are renamed");
        self.names.insert(to, file);
        Ok(())
    }

    pub fn remove(&mut self, name: Name) -> Outcome<()> {
        self.step(false)?;
        self.names.remove(&name);
        Ok(())
    }

    pub fn link(&mut self, file: FileId, name: Name) {
        self.names.insert(name, file);
        self.stored_names.insert(name, file);
    }

    /// Gives a file one more name.
    pub fn add_name(&mut self, file: FileId, name: Name) -> Outcome<()> {
        self.step(true)?;
        self.names.insert(name, file);
        Ok(())
    }

    /// The names that a file has.
    pub fn names_of(&self, file: FileId) -> impl Iterator<Item = Name> + '_ {
        self.names().filter(move |(_, named)| *named == file).map(|(name, _)| name)
    }

    pub fn sync_folder(&mut self, folder: Folder) -> Outcome<()> {
        self.step(false)?;
        self.stored_names.retain(|name, _| name.folder() != folder);
        let names = self.names.iter().filter(|(name, _)| name.folder() == folder);
        self.stored_names.extend(names.map(|(name, file)| (*name, *file)));
        Ok(())
    }

    fn step(&mut self, needs_room: bool) -> Outcome<()> {
        if counts_down(&mut self.trouble.dies_in) {
            return Err(Stop::Died);
        }
        if counts_down(&mut self.trouble.full_in) {
            self.trouble.full_in = None;
            self.trouble.is_full = true;
        }
        if needs_room && self.trouble.is_full { Err(Stop::Full) } else { Ok(()) }
    }
}

fn store(file: &mut File) {
    file.stored.clone_from(&file.cached);
    file.dirty.clear();
    file.dirty.resize(blocks(file.cached.len()), false);
}

/// Decides for each dirty block whether it reaches the disk. All are clean afterwards.
fn settle(file: &mut File, survival: &mut Survival) {
    let File { cached, stored, dirty } = file;
    if dirty.contains(&true) {
        if cached.len() < stored.len() && survival.next() == Fate::Kept {
            stored.truncate(cached.len());
        }
        for block in (0..dirty.len()).filter(|block| dirty[*block]) {
            let fate = survival.next();
            let end = ((block + 1) * BLOCK).min(cached.len());
            if fate == Fate::Lost || block * BLOCK >= end {
                continue;
            }
            stored.resize(stored.len().max(end), Cell::Zero);
            for at in block * BLOCK..end {
                if stored[at] != cached[at] {
                    stored[at] = if fate == Fate::Torn { Cell::Garbage } else { cached[at] };
                }
            }
        }
    }
    dirty.clear();
    dirty.resize(blocks(cached.len().max(stored.len())), false);
}

// ---- what happens to it

impl Disk {
    /// What was not synced may be gone, and nothing is cached any more.
    pub fn lose_power(&mut self, mut survival: Survival) {
        for file in &mut self.files {
            settle(file, &mut survival);
            file.cached.clone_from(&file.stored);
        }
        let changed: Vec<Name> = (self.names.iter())
            .filter(|(name, file)| self.stored_names.get(name) != Some(file))
            .chain(self.stored_names.iter().filter(|(name, _)| !self.names.contains_key(name)))
            .map(|(name, _)| *name)
            .collect();
        for name in changed {
            if survival.next() == Fate::Lost {
                continue;
            }
            match self.names.get(&name) {
                Some(file) => self.stored_names.insert(name, *file),
                None => self.stored_names.remove(&name),
            };
        }
        self.names.clone_from(&self.stored_names);
    }

    /// The kernel needs memory and forgets pages that it takes for stored.
    pub fn evict(&mut self) {
        for file in &mut self.files {
            if !file.dirty.contains(&true) {
                file.cached.clone_from(&file.stored);
            }
        }
    }

    /// The kernel has written everything that it takes for unwritten.
    pub fn write_back(&mut self) {
        for file in &mut self.files {
            if file.dirty.contains(&true) {
                store(file);
            }
        }
        self.evict();
        self.stored_names.clone_from(&self.names);
    }

    /// Puts something else in the place of what a block holds.
    pub fn damage(&mut self, file: FileId, block: usize, with: Cell) {
        let File { cached, stored, .. } = &mut self.files[file];
        for cells in [cached, stored] {
            for cell in cells.iter_mut().skip(block * BLOCK).take(BLOCK) {
                *cell = with;
            }
        }
    }

    /// Takes a file away.
    pub fn lose(&mut self, name: Name) {
        self.names.remove(&name);
        self.stored_names.remove(&name);
    }

    /// Stands for a file that is gone.
    pub fn unreadable_file(&mut self, length: usize) -> FileId {
        let cached = vec![Cell::Unreadable; length];
        let dirty = vec![false; blocks(length)];
        self.files.push(File { stored: cached.clone(), cached, dirty });
        self.files.len() - 1
    }

    /// Flips a bit in one cell.
    pub fn flip(&mut self, file: FileId, at: usize) {
        let File { cached, stored, .. } = &mut self.files[file];
        for cell in [cached, stored].into_iter().filter_map(|cells| cells.get_mut(at)) {
            *cell = Cell::Garbage;
        }
    }
}
