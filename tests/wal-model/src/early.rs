//! Early files: segment files that the writer fills, so that a large batch is written once.
//!
//! The WAL has a frame that says where the batch lies. The spill gives the file the name of a
//! segment and adds to its index. Until a checkpoint covers the frames, they need what the file
//! holds.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    disk::{BLOCK, Cell, FileId, Folder, Name, Outcome, Stop},
    node::Node,
    partition::TailBatch,
    records::{Batch, EarlyPlace, Frame, Sequence},
    rules::Rule,
    segments::SEGMENT_CELLS,
    world::{World, parts, say},
};

/// A batch of so many cells is worth one.
const LARGE_CELLS: usize = 2;

/// An early file that frames need, or will.
#[derive(Debug, Clone, Copy)]
pub struct EarlyFile {
    pub number: u32,
    pub partition: usize,
    pub file: FileId,
    /// The cell behind the last batch that was placed in it.
    pub filled: usize,
    /// Of the newest frame that needs it.
    pub last_sequence: Sequence,
    /// No batch comes any more.
    pub is_done: bool,
}

impl Node {
    /// The partition's next batches go elsewhere.
    pub fn end_early_file(&mut self, partition: usize) {
        let own = self.early.iter_mut().filter(|early| early.partition == partition);
        own.for_each(|early| early.is_done = true);
    }

    /// The file in which a batch lies that is not in the WAL.
    pub fn early_file_of(&self, place: Option<EarlyPlace>) -> Option<(EarlyPlace, FileId)> {
        let place = place?;
        let early = self.early.iter().find(|early| early.number == place.number)?;
        Some((place, early.file))
    }

    fn open_early_file(&mut self, partition: usize) -> Option<&mut EarlyFile> {
        self.early.iter_mut().find(|early| early.partition == partition && !early.is_done)
    }
}

impl World {
    // ---- the writer

    /// Where a batch goes that is about to be appended; `None`: to the WAL.
    pub fn place_early(
        &mut self,
        node: &mut Node,
        partition: usize,
        batch: &Batch,
        sequence: Sequence,
    ) -> Outcome<Option<EarlyPlace>> {
        let state = &node.partitions[partition];
        let can_be_early = !self.rules.are_of_first_release()
            && batch.base == state.end
            && state.pending_cuts.is_empty()
            && state.file_cut.is_none()
            && state.damaged.is_empty();
        let is_worth_it = batch.cells >= LARGE_CELLS || !node.is_quiet();
        let open = node.open_early_file(partition).map(|early| early.filled);
        let has_room = open.is_none_or(|filled| filled + batch.cells <= SEGMENT_CELLS);
        if !can_be_early || !is_worth_it || !has_room {
            node.end_early_file(partition);
            return Ok(None);
        }
        if open.is_none() {
            if batch.cells < LARGE_CELLS {
                return Ok(None);
            }
            match self.begin_early_file(node, partition) {
                Err(Stop::Full) => return Ok(None),
                begun => begun?,
            }
        }
        Ok(node.open_early_file(partition).map(|early| {
            let place = EarlyPlace { number: early.number, at: early.filled };
            early.filled += batch.cells;
            early.last_sequence = sequence;
            place
        }))
    }

    /// Makes a file whose name is durable before any frame says it.
    fn begin_early_file(&mut self, node: &mut Node, partition: usize) -> Outcome<()> {
        let number = node.next_early;
        let name = Name::Early(number);
        let file = match node.spare.last().copied() {
            Some((spare, file)) => {
                self.disk.rename(Name::Spare(spare), name)?;
                node.spare.pop();
                file
            }
            None => self.disk.create(name)?,
        };
        node.next_early += 1;
        if self.holds(Rule::EarlyNameDurable) {
            self.disk.sync_folder(Folder::Early)?;
        }
        let (filled, last_sequence, is_done) = (0, 0, false);
        node.early.push(EarlyFile { number, partition, file, filled, last_sequence, is_done });
        Ok(())
    }

    /// Writes the batches of a group that go to early files, as whole blocks.
    pub fn write_early(&mut self, node: &Node, frames: &[Frame]) -> Outcome<()> {
        let mut runs: BTreeMap<FileId, (usize, Vec<Cell>)> = BTreeMap::new();
        for frame in frames {
            let Some((place, file)) = node.early_file_of(frame.early) else { continue };
            let (_, cells) = runs.entry(file).or_insert((place.at, Vec::new()));
            cells.extend(parts(frame.batch, self.records.batch(frame.batch).cells));
        }
        for (file, (at, mut cells)) in runs {
            let end = (at + cells.len()).next_multiple_of(BLOCK);
            cells.resize(end - at, Cell::Zero);
            self.disk.write(file, at, &cells)?;
        }
        Ok(())
    }

    /// Makes durable what a group wrote to early files.
    pub fn sync_early(&mut self, node: &Node, frames: &[Frame]) -> Outcome<()> {
        let files = frames.iter().filter_map(|frame| node.early_file_of(frame.early));
        let files: BTreeSet<FileId> = files.map(|(_, file)| file).collect();
        let is_synced = self.holds(Rule::EarlySynced);
        files.into_iter().filter(|_| is_synced).try_for_each(|file| self.sync(file))
    }

    // ---- the spill

    /// Makes a batch a part of the log where it lies; false where it has to be copied.
    pub fn adopt(&mut self, node: &mut Node, partition: usize, batch: &TailBatch) -> Outcome<bool> {
        let state = &node.partitions[partition];
        let place = node.early_file_of(batch.early).filter(|_| state.damaged.is_empty());
        let Some((EarlyPlace { number, at }, file)) = place else { return Ok(false) };
        let last = state.segments.last().filter(|last| last.log == file && !last.is_closed);
        if last.is_none_or(|last| last.length != at) {
            if at > 0 {
                return Ok(false);
            }
            self.begin_segment(node, partition, batch.end_before, Some(file))?;
            if !self.holds(Rule::EarlyNameStays) {
                self.disk.remove(Name::Early(number))?;
            }
        }
        match self.index_batch(node, partition, batch.batch) {
            Err(Stop::Unreadable) => Ok(false),
            indexed => indexed.map(|()| true),
        }
    }

    /// Whether frames may need what a file holds.
    pub fn is_held(&self, node: &Node, file: FileId) -> bool {
        node.early.iter().any(|early| early.file == file)
    }

    /// Lets go of early files that the durable checkpoint can do without.
    pub fn release_early(&mut self, node: &mut Node) -> Outcome<()> {
        let partitions = &node.partitions;
        let is_needed = |early: &EarlyFile| {
            !early.is_done
                || early.last_sequence > partitions[early.partition].entry.spilled_through
        };
        let (needed, released) = node.early.iter().partition(|early| is_needed(early));
        node.early = needed;
        let released: Vec<EarlyFile> = released;
        for EarlyFile { number, .. } in released {
            say!(self, "  nothing needs early file {number} any more");
            self.disk.remove(Name::Early(number))?;
        }
        Ok(())
    }
}
