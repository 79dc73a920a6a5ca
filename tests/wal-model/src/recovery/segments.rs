//! Opens segments and finds out what they lack.

use std::{collections::BTreeSet, ops::Range as Cells};

use crate::{
    disk::{FileId, Folder, Name, Outcome},
    node::Node,
    partition::{Placed, Segment},
    records::{Entry, IndexEntry, Offset, Range, Record},
    rules::Rule,
    world::World,
};

struct Opened {
    segment: Segment,
    /// Entries of its index, if all can be read.
    entries: Option<usize>,
}

impl World {
    /// Opens the segments that the checkpoint speaks of, and returns what they lack.
    pub(super) fn open_segments(
        &mut self,
        node: &mut Node,
        partition: usize,
    ) -> Outcome<Vec<Range>> {
        let entry = node.partitions[partition].entry.clone();
        // An empty log has no segments: what is there is of the log before a reset.
        let end = if entry.start < entry.recovery_point { entry.recovery_point } else { 0 };
        let is_cut = self.holds(Rule::CutToRecoveryPoint);
        let mut bases = BTreeSet::new();
        for (name, _) in self.disk.names_in(Folder::Partition(partition)) {
            if let Name::Segment(_, base) | Name::Index(_, base) | Name::Mark(_, base) = name {
                if base < end || !is_cut {
                    bases.insert(base);
                } else {
                    self.disk.remove(name)?;
                }
            }
        }
        let mut limit = if is_cut { end } else { Offset::MAX };
        let mut opened = Vec::new();
        for base in bases.into_iter().rev() {
            let Some(found) = self.open_segment(partition, &entry, base, limit) else { continue };
            limit = base;
            opened.push(found);
        }
        opened.reverse();
        let lost = if end > 0 { self.find_lost(&opened, &entry) } else { Vec::new() };
        let (segments, entries): (Vec<_>, Vec<_>) =
            opened.into_iter().map(|found| (found.segment, found.entries)).unzip();
        node.partitions[partition].segments = segments;
        self.remove_stray_marks(node, partition)?;
        self.find_ends(node, partition, end)?;
        for (segment, entries) in node.partitions[partition].segments.iter_mut().zip(entries) {
            self.mend_index(partition, segment, entries)?;
        }
        self.sync_segment_files(node, partition)?;
        Ok(lost)
    }

    /// Another segment may begin where a marked one is gone.
    fn remove_stray_marks(&mut self, node: &Node, partition: usize) -> Outcome<()> {
        let segments = &node.partitions[partition].segments;
        for (name, _) in self.disk.names_in(Folder::Partition(partition)) {
            if matches!(name, Name::Mark(_, base) if segments.iter().all(|s| s.base != base)) {
                self.disk.remove(name)?;
            }
        }
        Ok(())
    }

    /// Cuts the last segment's file, and leaves the other marked ones to the spill. A file stays as
    /// it is if its batches end before the next segment begins, or before the log's `end`.
    fn find_ends(&mut self, node: &mut Node, partition: usize, end: Offset) -> Outcome<()> {
        let segments = &mut node.partitions[partition].segments;
        let mut next = end;
        for segment in segments.iter_mut().rev() {
            segment.is_end_lost = self.end_of(segment) < next;
            segment.is_untrimmed = segment.is_marked && !segment.is_end_lost;
            next = segment.base;
        }
        let Some(last) = segments.last_mut() else { return Ok(()) };
        if last.is_end_lost {
            last.is_closed = true;
            last.may_be_long |= node.early.iter().any(|early| early.file == last.log);
            return Ok(());
        }
        let length = last.length;
        self.cut_last(node, partition, length)
    }

    /// What is not there, or not whole.
    fn find_lost(&self, opened: &[Opened], entry: &Entry) -> Vec<Range> {
        let mut lost = Vec::new();
        let mut offset = entry.start;
        for Opened { segment, .. } in opened {
            for placed in &segment.batches {
                let batch = self.records.batch(placed.batch);
                if placed.after > offset {
                    lost.push(Range { from: offset, to: placed.after });
                }
                if !self.is_batch_whole(segment.log, placed) {
                    lost.push(Range { from: batch.base, to: batch.end });
                }
                offset = offset.max(batch.end);
            }
        }
        if offset < entry.recovery_point {
            lost.push(Range { from: offset, to: entry.recovery_point });
        }
        lost
    }

    /// Opens a segment whose last batch ends at `limit` at the latest. `None` if there is no batch.
    fn open_segment(
        &mut self,
        partition: usize,
        entry: &Entry,
        base: Offset,
        limit: Offset,
    ) -> Option<Opened> {
        let (log_name, index_name) = (Name::Segment(partition, base), Name::Index(partition, base));
        let found = self.disk.find(log_name);
        let log = found.unwrap_or_else(|| self.disk.unreadable_file(0));
        let index = self.disk.find(index_name).unwrap_or_else(|| self.disk.unreadable_file(0));
        let entries = self.read_index(index, base);
        // Where it was not cut to its batches, the index alone says where they end.
        let is_marked = self.disk.find(Name::Mark(partition, base)).is_some();
        let has_end = is_marked && self.holds(Rule::LongEndsWithIndex) || self.is_backed_up(log);
        let mut batches = self.place_batches(&entries, has_end, log, base..limit);
        if is_marked && self.holds(Rule::LongSkipsDamage) {
            self.drop_known_lost(&mut batches, &entries, entry);
        }
        let last = batches.last()?;
        let length = last.at + self.records.batch(last.batch).cells;
        // What a backup has linked may have been longer.
        let is_closed = found.is_none() || self.is_backed_up(log);
        let is_index_whole = !entries.is_empty() && entries.iter().all(Option::is_some);
        let entries = is_index_whole.then_some(entries.len());
        let (empty, may_be_long) = (Segment::new(base, log, index), is_marked);
        let segment = Segment { batches, length, is_closed, may_be_long, is_marked, ..empty };
        Some(Opened { segment, entries })
    }

    /// Ends the batches at the first that no index entry names and whose offsets the checkpoint
    /// knows to be lost: it only looks like the one that was there.
    fn drop_known_lost(
        &self,
        batches: &mut Vec<Placed>,
        entries: &[Option<IndexEntry>],
        entry: &Entry,
    ) {
        let is_indexed = |placed: &Placed| entries.iter().flatten().any(|e| e.at == placed.at);
        let indexed = batches.iter().rposition(is_indexed).map_or(0, |last| last + 1);
        let is_lost = |placed: &Placed| {
            let batch = self.records.batch(placed.batch);
            let mut lost = entry.damaged.iter().chain(&entry.given_up);
            lost.any(|range| range.from < batch.end && batch.base < range.to)
        };
        if let Some(first) = batches[indexed..].iter().position(is_lost) {
            batches.truncate(indexed + first);
        }
    }

    /// Makes an index say what was found.
    fn mend_index(
        &mut self,
        partition: usize,
        segment: &mut Segment,
        entries: Option<usize>,
    ) -> Outcome<()> {
        let batches = segment.batches.len();
        match entries {
            None => self.write_index(partition, segment),
            Some(entries) if entries > batches => {
                self.disk.cut(segment.index, batches)?;
                self.sync(segment.index)
            }
            Some(_) => Ok(()),
        }
    }

    fn read_index(&self, index: FileId, base: Offset) -> Vec<Option<IndexEntry>> {
        let entry = |number| match self.record_at(index, number) {
            Some((_, Record::IndexEntry(entry)))
                if entry.segment_base == base && entry.number == number =>
            {
                Some(*entry)
            }
            _ => None,
        };
        (0..self.disk.read(index).len()).map(entry).collect()
    }

    /// Makes an index again. It gets its name when it is whole.
    fn write_index(&mut self, partition: usize, segment: &mut Segment) -> Outcome<()> {
        let name = Name::Index(partition, segment.base);
        let new_name = Name::NewIndex(partition, segment.base);
        segment.index = self.disk.create(new_name)?;
        for (number, placed) in segment.batches.iter().enumerate() {
            let Placed { batch, at, after } = *placed;
            let entry = IndexEntry { segment_base: segment.base, number, batch, at, after };
            let entry = self.cells_of(Record::IndexEntry(entry), 1);
            self.disk.write(segment.index, number, &entry)?;
        }
        self.sync(segment.index)?;
        self.disk.rename(new_name, name)?;
        self.disk.sync_folder(Folder::Partition(partition))
    }

    /// The batches below `limit`: as the index says, and where it does not, as the log looks. That
    /// goes for what lies behind the last entry, too, unless the index `has_end`.
    fn place_batches(
        &self,
        entries: &[Option<IndexEntry>],
        has_end: bool,
        log: FileId,
        Cells { start: base, end: limit }: Cells<Offset>,
    ) -> Vec<Placed> {
        let mut batches = Vec::new();
        let is_trusted = self.holds(Rule::IndexTellsBatches);
        let mut is_gap = entries.is_empty() || !is_trusted;
        let (mut at, mut offset) = (0, base);
        for entry in entries.iter().filter(|_| is_trusted) {
            let Some(IndexEntry { batch: id, at: place, after, .. }) = *entry else {
                is_gap = true;
                continue;
            };
            let batch = self.records.batch(id);
            if std::mem::take(&mut is_gap) {
                self.scan_log(log, at..place, offset..batch.base.min(limit), &mut batches);
            }
            if batch.base >= limit {
                break;
            }
            batches.push(Placed { batch: id, at: place, after });
            (at, offset) = (place + batch.cells, batch.end);
        }
        if is_gap && self.holds(Rule::LostIndexEndsNothing) || !has_end {
            if let Some(last) = batches.last() {
                let batch = self.records.batch(last.batch);
                (at, offset) = (last.at + batch.cells, batch.end);
            }
            let end = self.disk.read(log).len();
            self.scan_log(log, at..end, offset..limit, &mut batches);
        }
        batches
    }

    /// Adds the batches that stand one behind the other from the first cell on.
    fn scan_log(
        &self,
        log: FileId,
        cells: Cells<usize>,
        offsets: Cells<Offset>,
        batches: &mut Vec<Placed>,
    ) {
        let (mut at, mut offset) = (cells.start, offsets.start);
        while at < cells.end {
            let Some((id, Record::Batch(batch))) = self.record_at(log, at) else { return };
            let placed = Placed { batch: id, at, after: offset };
            let is_in_order = batch.base >= offset && batch.end <= offsets.end;
            if !is_in_order || !self.is_batch_whole(log, &placed) {
                return;
            }
            batches.push(placed);
            (at, offset) = (at + batch.cells, batch.end);
        }
    }
}
