//! Files that go on behind their segment's batches: those that were used before, and early files.
//!
//! What lies there looks like a part of the log. So when such a segment is closed, a mark beside it
//! says that the index tells where it ends. The file is cut later, a piece at a time.

use crate::{
    disk::{FileId, Folder, Name, Outcome, Stop},
    early::EarlyFile,
    node::Node,
    partition::Segment,
    records::PARTITIONS,
    rules::Rule,
    world::{World, say},
};

/// So much of a file is cut at a time.
const CUT_CELLS: usize = 2;

impl World {
    /// Nothing will be added to the last segment, or the recovery point rises above it: a start
    /// would look behind its batches. The mark is durable before the next checkpoint.
    pub fn close_last(&mut self, node: &mut Node, partition: usize) -> Outcome<()> {
        let last = node.partitions[partition].segments.last_mut();
        let Some(last) = last.filter(|last| last.may_be_long) else { return Ok(()) };
        if !last.is_marked && self.holds(Rule::LongSegmentMarked) {
            self.disk.create(Name::Mark(partition, last.base))?;
            say!(self, "  mark segment {} of p{partition}", last.base);
        }
        node.unsynced.folders.insert(Folder::Partition(partition));
        last.is_marked = true;
        last.is_untrimmed |= !last.is_end_lost;
        Ok(())
    }

    /// Ends the last segment's file at `length` right away, unless frames need it.
    pub fn cut_last(&mut self, node: &mut Node, partition: usize, length: usize) -> Outcome<()> {
        let Some(log) = node.partitions[partition].segments.last().map(|last| last.log) else {
            return Ok(());
        };
        let is_held = self.is_held(node, log) && self.holds(Rule::EarlyNotCut);
        let Some(last) = node.partitions[partition].segments.last_mut() else { return Ok(()) };
        if is_held {
            last.may_be_long = true;
            return Ok(());
        }
        let is_longer = self.disk.read(log).len() > length;
        if (is_longer || last.is_marked) && self.holds(Rule::CutToBatches) {
            self.shorten(partition, last, length)?;
            if last.is_marked {
                self.sync(last.log)?;
                self.forget_mark(partition, last)?;
                self.disk.sync_folder(Folder::Partition(partition))?;
            }
            node.unsynced.files.insert(last.log);
        }
        last.may_be_long = last.is_marked;
        Ok(())
    }

    /// Cuts a piece off one long file, at the end of a pass.
    pub fn trim_some(&mut self, node: &mut Node) -> Outcome<()> {
        for partition in 0..PARTITIONS {
            if self.trim_piece(node, partition)? {
                break;
            }
        }
        Ok(())
    }

    /// The same for one partition; whether there was such a file.
    pub fn trim_piece(&mut self, node: &mut Node, partition: usize) -> Outcome<bool> {
        self.trim(node, partition, CUT_CELLS)
    }

    /// The disk is full: no file is longer than it has to be, not even one that is written to.
    pub fn trim_all(&mut self, node: &mut Node) -> Outcome<()> {
        for partition in 0..PARTITIONS {
            if let Some(last) = node.partitions[partition].segments.last_mut() {
                last.is_untrimmed |= last.may_be_long && !last.is_end_lost;
            }
            while self.trim(node, partition, usize::MAX)? {}
        }
        Ok(())
    }

    fn trim(&mut self, node: &mut Node, partition: usize, cells_max: usize) -> Outcome<bool> {
        let is_kept = self.holds(Rule::EarlyNotCut);
        let found = node.partitions[partition].segments.iter_mut().find(|segment| {
            segment.is_untrimmed && !(is_kept && must_stay_long(&node.early, segment))
        });
        let Some(segment) = found else { return Ok(false) };
        let there = self.disk.read(segment.log).len();
        let kept = there.saturating_sub(cells_max).max(segment.length);
        if kept < there {
            match self.shorten(partition, segment, kept) {
                Err(Stop::Full) => return Ok(false),
                shortened => shortened?,
            }
            say!(
                self,
                "  cut the file of segment {} of p{partition} to {kept} cells",
                segment.base
            );
        }
        // After a kill or a failed sync, a file may only look as if it had been cut.
        if kept < there || self.holds(Rule::LongCutAgain) {
            self.sync(segment.log)?;
        }
        if kept == segment.length {
            if segment.is_marked {
                say!(self, "  remove the mark of segment {} of p{partition}", segment.base);
            }
            self.forget_mark(partition, segment)?;
            (segment.may_be_long, segment.is_untrimmed) = (false, false);
        }
        Ok(true)
    }

    /// What a backup has linked stays as it is: the segment goes on in a copy.
    fn shorten(&mut self, partition: usize, segment: &mut Segment, length: usize) -> Outcome<()> {
        if !self.is_backed_up(segment.log) {
            return self.disk.cut(segment.log, length);
        }
        segment.log = self.copy(segment.log, length, Name::Segment(partition, segment.base))?;
        Ok(())
    }

    fn copy(&mut self, log: FileId, length: usize, name: Name) -> Outcome<FileId> {
        let cells: Vec<_> = self.disk.read(log).iter().take(length).copied().collect();
        let is_free = |number: &u8| self.disk.find(Name::Spare(*number)).is_none();
        let number = (0..=u8::MAX).find(is_free).expect("there are few spare files");
        let copy = self.disk.create(Name::Spare(number))?;
        self.disk.write(copy, 0, &cells)?;
        self.sync(copy)?;
        self.disk.rename(Name::Spare(number), name)?;
        self.disk.sync_folder(name.folder())?;
        self.disk.sync_folder(Folder::Spare)?;
        Ok(copy)
    }

    /// Removes a segment's mark: its file was cut, or goes.
    pub fn forget_mark(&mut self, partition: usize, segment: &mut Segment) -> Outcome<()> {
        if segment.is_marked {
            self.disk.remove(Name::Mark(partition, segment.base))?;
            segment.is_marked = false;
        }
        Ok(())
    }
}

impl Node {
    /// Whether the last segment's file may be long and has no durable mark. The recovery point must
    /// not rise above its batches then.
    pub fn has_open_end(&self, partition: usize) -> bool {
        let is_synced = !self.unsynced.folders.contains(&Folder::Partition(partition));
        let last = self.partitions[partition].segments.last();
        last.is_some_and(|last| last.may_be_long && !(last.is_marked && is_synced))
    }
}

/// Whether frames may need what lies behind a segment's batches in its file.
fn must_stay_long(held: &[EarlyFile], segment: &Segment) -> bool {
    let mut own = held.iter().filter(|early| early.file == segment.log);
    own.any(|early| !early.is_done || early.filled > segment.length)
}
