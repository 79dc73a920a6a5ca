//! Moves what is durable from the WAL to segments, writes the checkpoint, and frees files.
//!
//! A pass has three steps: write segments, sync them, write the checkpoint and do what it allows.
//! Appends and cuts happen between the steps.

use crate::{
    checkpoint::oldest_needed,
    disk::{Folder, Name, Outcome, Stop},
    node::Node,
    partition::{Partition, TailBatch},
    records::{Offset, PARTITIONS, Producers, Record, Sequence, SnapshotName},
    rules::Rule,
    segments::Unsynced,
    world::{World, say},
};

const SNAPSHOTS_KEPT: usize = 2;

#[derive(Debug, Default)]
pub enum Spill {
    #[default]
    Waiting,
    Written(Pass),
    Synced(Pass),
}

#[derive(Debug)]
pub struct Pass {
    /// Everything up to here was durable when the pass began.
    through: Sequence,
    parts: Vec<Part>,
}

/// What a pass does for one partition.
#[derive(Debug)]
struct Part {
    partition: usize,
    /// The partition's count of cuts when the pass looked at it.
    cuts: u32,
    batches: usize,
    end: Offset,
    producers: Producers,
    snapshot: Option<SnapshotName>,
}

impl World {
    /// Does one step of a pass. A full disk is waited for: the pass is given up.
    pub fn spill_some(&mut self, node: &mut Node, is_whole: bool) -> Outcome<()> {
        let done = match std::mem::take(&mut node.spill) {
            Spill::Waiting => self.write_segments(node, is_whole),
            Spill::Written(pass) => self.sync_segments(node, pass),
            Spill::Synced(pass) => self.finish_pass(node, pass),
        };
        if done == Err(Stop::Full) {
            say!(self, "  the disk is full: the pass is given up");
            return self.trim_all(node);
        }
        done
    }

    // ---- first step

    fn write_segments(&mut self, node: &mut Node, is_whole: bool) -> Outcome<()> {
        let through = node.durable_sequence;
        let mut pass = Pass { through, parts: Vec::new() };
        for partition in 0..PARTITIONS {
            let state = &node.partitions[partition];
            let is_cut = state.file_cut.is_some()
                || !state.pending_cuts.is_empty() && self.holds(Rule::SpillWaitsForCuts);
            if !state.is_here || is_cut || !is_whole && self.choices.percent(30) {
                continue;
            }
            self.write_part(node, partition, &mut pass)?;
        }
        node.spill = Spill::Written(pass);
        Ok(())
    }

    fn write_part(&mut self, node: &mut Node, partition: usize, pass: &mut Pass) -> Outcome<()> {
        self.remove_begun(node, partition)?;
        let state = &node.partitions[partition];
        let is_durable = |batch: &&TailBatch| {
            batch.sequence <= pass.through || !self.rules.hold(Rule::SpillDurableOnly)
        };
        let batches: Vec<TailBatch> = state.tail.iter().take_while(is_durable).copied().collect();
        let end = self.end_behind(state, &batches);
        let mut producers = state.producers;
        for batch in &batches {
            let batch = self.records.batch(batch.batch);
            producers[batch.producer] = Some((batch.end, batch.producer_sequence));
        }
        let spilled_end = state.spilled_end;
        let has_snapshot = state.snapshots.last().is_some_and(|snapshot| snapshot.tag == end);
        // Below the log start nothing is read back: a snapshot has to know who wrote there.
        let newest = state.snapshots.last().map_or(0, |snapshot| snapshot.tag);
        let forgets = newest < state.start && producers != Producers::default();
        let is_due = !batches.is_empty() && self.choices.percent(50);
        let wants_snapshot = is_due || forgets && self.rules.hold(Rule::ProducersBeforeLogStart);
        let cuts = state.cuts;
        // What a pass that was given up has written does not count.
        self.cut_segments(node, partition, spilled_end)?;
        self.add_to_segments(node, partition, &batches)?;
        let state = &node.partitions[partition];
        let last = state.segments.last().and_then(|segment| segment.batches.last());
        let rises_above = last.is_some_and(|last| self.records.batch(last.batch).end < end);
        if rises_above || state.accepts_loss_at.is_some() {
            self.close_last(node, partition)?;
        }
        let snapshot = (!has_snapshot && wants_snapshot).then(|| {
            node.snapshot_number += 1;
            SnapshotName { tag: end, number: node.snapshot_number }
        });
        if !batches.is_empty() {
            say!(self, "  write p{partition} through offset {end} to segments");
        }
        let batches = batches.len();
        pass.parts.push(Part { partition, cuts, batches, end, producers, snapshot });
        Ok(())
    }

    /// The log's end once these batches are in segments.
    fn end_behind(&self, state: &Partition, batches: &[TailBatch]) -> Offset {
        match self.holds(Rule::EndBeforeNextBatch) {
            true => state.tail.get(batches.len()).map_or(state.end, |next| next.end_before),
            false => batches.last().map_or(state.spilled_end, |last| last.end),
        }
    }

    // ---- second step

    fn sync_segments(&mut self, node: &mut Node, pass: Pass) -> Outcome<()> {
        for part in &pass.parts {
            let Some(SnapshotName { tag, number }) = part.snapshot else { continue };
            let name = Name::Snapshot(part.partition, tag, number);
            let file = self.disk.create(name)?;
            let snapshot = self.cells_of(Record::Snapshot(part.producers), 1);
            self.disk.write(file, 0, &snapshot)?;
            node.unsynced.files.insert(file);
            node.unsynced.folders.insert(name.folder());
        }
        self.sync_those(&node.unsynced)?;
        node.unsynced = Unsynced::default();
        node.spill = Spill::Synced(pass);
        Ok(())
    }

    // ---- third step

    fn finish_pass(&mut self, node: &mut Node, pass: Pass) -> Outcome<()> {
        for part in pass.parts {
            let state = &mut node.partitions[part.partition];
            if state.cuts != part.cuts && self.rules.hold(Rule::SpillWaitsForCuts) {
                continue;
            }
            state.tail.drain(..part.batches.min(state.tail.len()));
            state.spilled_end = part.end;
            state.spilled_through = state.spilled_through.max(pass.through);
            state.producers = part.producers;
            state.snapshots.extend(part.snapshot);
            let old = state.snapshots.len().saturating_sub(SNAPSHOTS_KEPT);
            state.snapshots.drain(..old);
        }
        let cuts = self.ready_cuts(node);
        if !self.holds(Rule::CheckpointBeforeCut) {
            self.cut_files(node, &cuts)?;
        }
        if !self.holds(Rule::RecycleAfterCheckpoint) {
            let positions = node.partitions.each_ref().map(|state| state.spilled_through);
            self.recycle(node, positions)?;
        }
        if !self.holds(Rule::LogStartFirst) {
            for partition in 0..PARTITIONS {
                let start = node.partitions[partition].start;
                self.drop_segments_below(node, partition, start)?;
            }
        }
        for partition in 0..PARTITIONS {
            let state = &node.partitions[partition];
            if state.last_sequence <= state.entry.spilled_through {
                node.end_early_file(partition);
            }
        }
        self.write_checkpoint(node)?;
        self.release_early(node)?;
        self.cut_files(node, &cuts)?;
        self.clean_up(node)?;
        let positions = node.partitions.each_ref().map(|state| state.entry.spilled_through);
        self.recycle(node, positions)?;
        self.trim_some(node)
    }

    /// Cuts of files whose frame is durable: the next checkpoint covers them.
    pub fn ready_cuts(&mut self, node: &mut Node) -> Vec<usize> {
        let durable = node.durable_sequence;
        let mut ready = Vec::new();
        for (partition, state) in node.partitions.iter_mut().enumerate() {
            let cut = state.file_cut.filter(|cut| cut.sequence <= durable);
            if let Some(cut) = cut.filter(|_| state.pending_cuts.is_empty()) {
                state.spilled_through = state.spilled_through.max(cut.sequence);
                ready.push(partition);
            }
        }
        ready
    }

    pub fn cut_files(&mut self, node: &mut Node, ready: &[usize]) -> Outcome<()> {
        for partition in ready.iter().copied() {
            let Some(cut) = node.partitions[partition].file_cut else { continue };
            let to = if cut.all { 0 } else { cut.to };
            self.cut_segments(node, partition, to)?;
            node.partitions[partition].file_cut = None;
            say!(self, "  cut the segments of p{partition} to {to}");
        }
        Ok(())
    }

    /// Removes segments and snapshots that the durable checkpoint does not need.
    pub fn clean_up(&mut self, node: &mut Node) -> Outcome<()> {
        for partition in 0..PARTITIONS {
            let start = node.partitions[partition].entry.start;
            self.drop_segments_below(node, partition, start)?;
            for (name, _) in self.disk.names_in(Folder::Partition(partition)) {
                let Name::Snapshot(_, tag, number) = name else { continue };
                let named = &node.partitions[partition].entry.snapshots;
                if !named.contains(&SnapshotName { tag, number }) {
                    self.disk.remove(name)?;
                }
            }
        }
        Ok(())
    }

    /// Frees WAL files that hold nothing above the partitions' positions, oldest first.
    fn recycle(&mut self, node: &mut Node, positions: [Sequence; PARTITIONS]) -> Outcome<()> {
        let needed = oldest_needed(node, |partition| positions[partition]);
        let mut place = 0;
        while let Some(next) = node.wal.live.get(place + 1) {
            let (first, end) =
                (node.wal.live[place].header.first_sequence, next.header.first_sequence);
            let is_in = |sequence: &Sequence| (first..end).contains(sequence);
            let is_needed = node.partitions.iter().any(|state| state.needed.iter().any(is_in));
            if end <= needed || !self.holds(Rule::RecycleOldestFirst) && !is_needed {
                if let Some(freed) = node.wal.live.remove(place) {
                    say!(self, "  WAL file {} is free", freed.header.number);
                    let slot = freed.header.slot;
                    if self.is_spoilt(freed.file) {
                        self.disk.remove(Name::Wal(slot))?;
                    } else {
                        node.wal.blank.push((slot, freed.file));
                    }
                }
            } else if self.holds(Rule::RecycleOldestFirst) {
                return Ok(());
            } else {
                place += 1;
            }
        }
        Ok(())
    }
}
