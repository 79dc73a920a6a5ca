//! Segments: batches in files of a partition's own, each with an index that says where they lie.
//!
//! Segment files are used again, so anything may stand behind the last batch. Such a file is marked
//! or cut before anybody could take that for a part of the log: see `long.rs`.

use std::collections::BTreeSet;

use crate::{
    disk::{FileId, Folder, Name, Outcome, Stop},
    node::Node,
    partition::{Partition, Placed, Segment, TailBatch},
    records::{IndexEntry, Newest, Offset, Producers, Record, RecordId},
    rules::Rule,
    world::{World, broken, parts},
};

pub const SEGMENT_CELLS: usize = 7;
const SPARE_MAX: usize = 2;

/// What has to be synced before the checkpoint may count on it.
#[derive(Debug, Clone, Default)]
pub struct Unsynced {
    pub files: BTreeSet<FileId>,
    pub folders: BTreeSet<Folder>,
}

impl World {
    pub fn sync_those(&mut self, unsynced: &Unsynced) -> Outcome<()> {
        let is_known = self.holds(Rule::SyncAllWhereItWorks);
        if unsynced.files.len() > 2 && !(self.disk.sync_all_lies && is_known) {
            self.disk.sync_all()?;
        } else {
            for file in &unsynced.files {
                self.sync(*file)?;
            }
        }
        unsynced.folders.iter().try_for_each(|folder| self.disk.sync_folder(*folder))
    }

    /// Syncs what was written to a partition's segments, ahead of the pass's own sync.
    pub fn sync_segment_files(&mut self, node: &mut Node, partition: usize) -> Outcome<()> {
        for segment in &node.partitions[partition].segments {
            for file in [segment.log, segment.index] {
                if node.unsynced.files.remove(&file) {
                    self.sync(file)?;
                }
            }
        }
        Ok(())
    }

    // ---- adding

    pub fn add_to_segments(
        &mut self,
        node: &mut Node,
        partition: usize,
        batches: &[TailBatch],
    ) -> Outcome<()> {
        for batch in batches {
            if self.adopt(node, partition, batch)? {
                continue;
            }
            let cells = self.records.batch(batch.batch).cells;
            let last = node.partitions[partition].segments.last();
            let is_held = last.is_some_and(|last| self.is_held(node, last.log));
            let must_begin = is_held && self.holds(Rule::EarlyNotOverwritten);
            if must_begin || last.is_none_or(|s| s.is_closed || s.length + cells > SEGMENT_CELLS) {
                self.begin_segment(node, partition, batch.end_before, None)?;
            }
            loop {
                match self.add_batch(node, partition, batch.batch) {
                    Err(Stop::Unreadable) if self.holds(Rule::NewSegmentBehindDamage) => {
                        self.begin_segment(node, partition, batch.end_before, None)?;
                    }
                    Err(Stop::Unreadable) => {
                        let what = "cannot be spilled: its last block is lost";
                        return broken(format!("p{partition} {what}"));
                    }
                    added => break added?,
                }
            }
        }
        Ok(())
    }

    /// Its name says where the log ended before: a hole in front of its first batch is part of it.
    /// Its file is an early one, one that was used before, or new.
    pub fn begin_segment(
        &mut self,
        node: &mut Node,
        partition: usize,
        base: Offset,
        early: Option<FileId>,
    ) -> Outcome<()> {
        self.close_last(node, partition)?;
        self.sync_segment_files(node, partition)?;
        let state = &mut node.partitions[partition];
        if let Some(mut empty) = state.segments.pop_if(|last| last.base == base) {
            self.forget_mark(partition, &mut empty)?;
        }
        state.begun = Some(base);
        let (name, index_name) = (Name::Segment(partition, base), Name::Index(partition, base));
        node.unsynced.folders.extend([name.folder(), Folder::Spare]);
        let is_reused = !node.spare.is_empty() && self.holds(Rule::ReusedFileMarked);
        let may_be_long = early.is_some() || is_reused;
        let log = match (early, node.spare.last().copied()) {
            (Some(file), _) => {
                self.disk.add_name(file, name)?;
                file
            }
            (None, Some((number, file))) => {
                self.disk.rename(Name::Spare(number), name)?;
                node.spare.pop();
                file
            }
            (None, None) => self.disk.create(name)?,
        };
        let index = self.disk.create(index_name)?;
        let segment = Segment { may_be_long, ..Segment::new(base, log, index) };
        let state = &mut node.partitions[partition];
        state.segments.push(segment);
        state.begun = None;
        Ok(())
    }

    /// Removes a segment that a full disk did not let become one: a start would search its file for
    /// batches, which may be full of another log's.
    pub fn remove_begun(&mut self, node: &mut Node, partition: usize) -> Outcome<()> {
        let begun = node.partitions[partition].begun.take();
        if let Some(base) = begun.filter(|_| self.holds(Rule::BegunRemoved)) {
            self.disk.remove(Name::Segment(partition, base))?;
            self.disk.remove(Name::Index(partition, base))?;
            node.unsynced.folders.insert(Folder::Partition(partition));
        }
        Ok(())
    }

    fn add_batch(&mut self, node: &mut Node, partition: usize, batch: RecordId) -> Outcome<()> {
        let cells = parts(batch, self.records.batch(batch).cells);
        let Some(segment) = node.partitions[partition].segments.last_mut() else {
            unreachable!("a segment was begun")
        };
        node.unsynced.files.insert(segment.log);
        if let Err(error) = self.disk.write(segment.log, segment.length, &cells) {
            segment.is_closed = error == Stop::Unreadable;
            return Err(error);
        }
        let indexed = self.index_batch(node, partition, batch);
        if let Some(segment) = node.partitions[partition].segments.last_mut() {
            segment.may_be_long |= indexed.is_err() && self.holds(Rule::UnindexedBatchMarked);
        }
        indexed
    }

    /// Makes a batch a part of the last segment that lies behind the others in its file.
    pub fn index_batch(
        &mut self,
        node: &mut Node,
        partition: usize,
        batch: RecordId,
    ) -> Outcome<()> {
        let mut segments = node.partitions[partition].segments.iter().rev();
        let last = segments.find_map(|segment| segment.batches.last());
        let after = match self.holds(Rule::BatchesLinked) {
            true => last.map_or(0, |last| self.records.batch(last.batch).end),
            false => self.records.batch(batch).base,
        };
        let Some(segment) = node.partitions[partition].segments.last_mut() else {
            unreachable!("a segment was begun")
        };
        let (at, number) = (segment.length, segment.batches.len());
        let length = at + self.records.batch(batch).cells;
        let entry = IndexEntry { segment_base: segment.base, number, batch, at, after };
        let entry = self.cells_of(Record::IndexEntry(entry), 1);
        node.unsynced.files.insert(segment.index);
        if let Err(error) = self.disk.write(segment.index, number, &entry) {
            segment.is_closed = error == Stop::Unreadable;
            return Err(error);
        }
        segment.batches.push(Placed { batch, at, after });
        segment.length = length;
        Ok(())
    }

    // ---- taking away

    /// Takes away what segments hold at or above an offset, durably: first whole segments, then the
    /// end of the last one's file, then that of its index.
    pub fn cut_segments(&mut self, node: &mut Node, partition: usize, to: Offset) -> Outcome<()> {
        let goes = |placed: &Placed| self.records.batch(placed.batch).base >= to;
        let last = node.partitions[partition].segments.last();
        if !last.is_some_and(|last| last.base >= to || last.batches.last().is_some_and(goes)) {
            return Ok(());
        }
        let is_synced = self.holds(Rule::CutsSynced);
        self.sync_segment_files(node, partition)?;
        while let Some(last) = node.partitions[partition].segments.pop_if(|last| last.base >= to) {
            self.drop_segment(node, partition, last)?;
        }
        if is_synced {
            self.disk.sync_folder(Folder::Partition(partition))?;
        }
        let Some(last) = node.partitions[partition].segments.last() else { return Ok(()) };
        let stays = |placed: &&Placed| self.records.batch(placed.batch).base < to;
        let count = last.batches.iter().take_while(stays).count();
        let length = last.batches.get(count).map_or(last.length, |first| first.at);
        // What somebody else uses is not written over.
        let is_used = length < last.length && self.is_used(node, last.log);
        let is_end_lost = last.is_end_lost && self.end_of(last) < to;
        if !is_end_lost {
            self.cut_last(node, partition, length)?;
        }
        let Some(last) = node.partitions[partition].segments.last_mut() else { return Ok(()) };
        last.batches.truncate(count);
        (last.length, last.is_end_lost) = (length, is_end_lost);
        last.is_closed |= is_used || is_end_lost;
        self.disk.cut(last.index, count)?;
        if !is_synced {
            node.unsynced.files.remove(&last.log);
            return Ok(());
        }
        node.unsynced.files.insert(last.index);
        self.sync_segment_files(node, partition)
    }

    /// Takes away segments that are wholly below an offset.
    pub fn drop_segments_below(
        &mut self,
        node: &mut Node,
        partition: usize,
        start: Offset,
    ) -> Outcome<()> {
        while node.partitions[partition].segments.get(1).is_some_and(|next| next.base <= start) {
            let segment = node.partitions[partition].segments.remove(0);
            self.drop_segment(node, partition, segment)?;
        }
        Ok(())
    }

    /// Removes a segment, or keeps its file to be used again.
    fn drop_segment(
        &mut self,
        node: &mut Node,
        partition: usize,
        mut segment: Segment,
    ) -> Outcome<()> {
        self.drop_log(node, partition, &segment)?;
        self.forget_mark(partition, &mut segment)?;
        self.disk.remove(Name::Index(partition, segment.base))
    }

    fn drop_log(&mut self, node: &mut Node, partition: usize, segment: &Segment) -> Outcome<()> {
        let name = Name::Segment(partition, segment.base);
        let is_full = node.spare.len() >= SPARE_MAX;
        let is_used = self.is_used(node, segment.log) || self.is_linked(segment.log);
        let is_kept = is_full || segment.is_closed || is_used;
        let is_free = |number: &u8| self.disk.find(Name::Spare(*number)).is_none();
        let number = (0..=u8::MAX).find(is_free).expect("there are few spare files");
        if is_kept {
            return self.disk.remove(name);
        }
        match self.disk.rename(name, Name::Spare(number)) {
            Err(Stop::Full) => return self.disk.remove(name),
            renamed => renamed?,
        }
        // Else a power loss may bring its old name back, with what it holds by then.
        self.disk.sync_folder(name.folder())?;
        node.spare.push((number, segment.log));
        Ok(())
    }

    /// Whether somebody else reads a segment file, now or later.
    fn is_used(&self, node: &Node, log: FileId) -> bool {
        let is_read = node.readers.iter().any(|reader| reader.log == log);
        is_read && self.holds(Rule::ReadersKeepFile) || self.is_backed_up(log)
    }

    /// Whether a segment file has a second name.
    pub fn is_linked(&self, log: FileId) -> bool {
        self.disk.names_of(log).count() > 1 && self.holds(Rule::LinksKeepFile)
    }

    /// Whether a segment file has a second name that is not an early file's.
    pub fn is_backed_up(&self, log: FileId) -> bool {
        let others = self.disk.names_of(log).filter(|name| !matches!(name, Name::Early(_)));
        others.count() > 1 && self.holds(Rule::LinksKeepFile)
    }

    // ---- reading

    /// Batches that the log serves, in order.
    pub fn read_log(&self, partition: &Partition) -> Vec<RecordId> {
        let placed = partition.segments.iter().flat_map(|segment| {
            let whole = segment.batches.iter().filter(|p| self.is_batch_whole(segment.log, p));
            whole.map(|placed| placed.batch)
        });
        let is_below = |id: &RecordId| {
            let is_any = partition.start < partition.spilled_end;
            is_any && self.records.batch(*id).base < partition.spilled_end
        };
        let tail = partition.tail.iter().map(|batch| batch.batch);
        let is_visible = |id: &RecordId| self.records.batch(*id).end > partition.start;
        placed.filter(is_below).chain(tail).filter(is_visible).collect()
    }

    /// The offset behind a segment's last batch.
    pub fn end_of(&self, segment: &Segment) -> Offset {
        segment.batches.last().map_or(segment.base, |last| self.records.batch(last.batch).end)
    }

    pub fn is_batch_whole(&self, log: FileId, placed: &Placed) -> bool {
        let cells = self.records.batch(placed.batch).cells;
        self.is_whole(log, placed.at, placed.batch, 0, cells)
    }

    /// Producers as of `end`: the newest snapshot, then the batches behind it.
    pub fn producers_at(&self, partition: usize, state: &Partition, end: Offset) -> Producers {
        let mut known = (Producers::default(), 0);
        for name in state.snapshots.iter().filter(|name| name.tag <= end) {
            let file = self.disk.find(Name::Snapshot(partition, name.tag, name.number));
            if let Some((_, Record::Snapshot(found))) = file.and_then(|f| self.record_at(f, 0)) {
                known = (*found, name.tag);
            }
        }
        let (mut producers, tag) = known;
        let start = state.entry.start;
        if tag < start && self.holds(Rule::ProducersBelowStartDropped) {
            // Their later batches may lie below the log start, where nothing is read back.
            let is_below = |producer: &Newest| producer.is_some_and(|p| p.0 <= start);
            producers.iter_mut().filter(|p| is_below(p)).for_each(|producer| *producer = None);
        }
        for segment in &state.segments {
            for placed in segment.batches.iter().filter(|p| self.is_batch_whole(segment.log, p)) {
                let batch = self.records.batch(placed.batch);
                if batch.base >= tag && batch.base < end && batch.end > start {
                    producers[batch.producer] = Some((batch.end, batch.producer_sequence));
                }
            }
        }
        producers
    }
}
