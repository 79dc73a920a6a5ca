//! The checkpoint: where a start begins, and what each partition was at that point.

use crate::{
    disk::{Folder, Name, Outcome},
    node::Node,
    partition::Partition,
    promises::What,
    records::{Checkpoint, Entry, Offset, PARTITIONS, Record, Sequence},
    rules::{Rule, Rules},
    world::{World, say},
};

/// More offsets than all WAL files have room for.
const OFFSETS_LOST_MAX: Offset = 1000;

impl World {
    /// Writes both copies of a checkpoint. Afterwards what it says may be relied on.
    pub fn write_checkpoint(&mut self, node: &mut Node) -> Outcome<()> {
        let idle = self.raise_idle(node);
        self.accept_losses(node);
        node.checkpoint_number += 1;
        let entries = node.partitions.each_ref().map(|state| self.make_entry(state));
        let checkpoint = Checkpoint {
            number: node.checkpoint_number,
            durable_sequence: node.durable_sequence,
            oldest_needed: oldest_needed(node, |place| entries[place].spilled_through),
            is_closed: (node.is_stopping || node.is_closed) && self.holds(Rule::StopCloses),
            entries,
        };
        say!(self, "  {}", describe(&checkpoint));
        self.write_copies(&checkpoint)?;
        self.install(node, checkpoint);
        self.promises.on_idle(&idle, node.durable_sequence);
        Ok(())
    }

    /// Partitions with nothing in flight need no frame so far. Returns which these are.
    fn raise_idle(&mut self, node: &mut Node) -> [bool; PARTITIONS] {
        let through = node.durable_sequence;
        let mut idle = [false; PARTITIONS];
        for (partition, is_idle) in idle.iter_mut().enumerate() {
            let has_open_end = node.has_open_end(partition);
            let state = &mut node.partitions[partition];
            let last = state.segments.last().and_then(|segment| segment.batches.last());
            // Of a pass that was overtaken by a cut: the next one takes it away first.
            let has_left_over =
                last.is_some_and(|last| self.records.batch(last.batch).end > state.spilled_end);
            // It has to be marked first: a start would look for batches up to the recovery point.
            let end = last.map_or(state.end, |last| self.records.batch(last.batch).end);
            let is_long = has_open_end && end < state.end;
            *is_idle = state.is_idle_through(through) && !has_left_over && !is_long;
            if *is_idle && self.rules.hold(Rule::IdlePositionsRise) {
                let next = state.tail.front();
                state.spilled_end = next.map_or(state.end, |next| next.end_before);
                state.spilled_through = state.spilled_through.max(through);
            }
        }
        idle
    }

    /// Gives up what is lost of partitions whose operator said so, once all else is in segments.
    fn accept_losses(&mut self, node: &mut Node) {
        for partition in 0..PARTITIONS {
            let has_open_end = node.has_open_end(partition);
            let state = &mut node.partitions[partition];
            let position = state.spilled_through;
            let is_spilled = state.accepts_loss_at.is_some_and(|at| at <= position);
            if !is_spilled || !state.is_exact() || has_open_end {
                continue;
            }
            state.accepts_loss_at = None;
            let was_suspect = state.is_suspect;
            state.accept_loss(state.end + offsets_lost(state, self.rules));
            if was_suspect {
                state.spilled_end = state.end;
                state.durable_end = state.end;
                self.promises.ask(partition, None, What::AcceptLoss(state.end));
                say!(self, "  p{partition} goes on at {}", state.end);
            }
        }
    }

    fn make_entry(&self, state: &Partition) -> Entry {
        if self.is_carried_over(state) {
            return state.entry.clone();
        }
        let entry = state.make_entry(self.rules);
        match entry.is_removed && !self.holds(Rule::Tombstone) {
            true => Entry { is_removed: true, ..Entry::default() },
            false => entry,
        }
    }

    /// Whether a state cannot be told now, so that the checkpoint repeats what the last one said.
    fn is_carried_over(&self, state: &Partition) -> bool {
        !state.is_exact() && self.holds(Rule::EntryCarriedOver)
    }

    fn write_copies(&mut self, checkpoint: &Checkpoint) -> Outcome<()> {
        let copies = match (self.holds(Rule::TwoCheckpoints), self.holds(Rule::BothBeforeUse)) {
            (false, _) => 0..1,
            (true, true) => 0..2,
            (true, false) => {
                let copy = (checkpoint.number % 2) as u8;
                copy..copy + 1
            }
        };
        let content = self.cells_of(Record::Checkpoint(Box::new(checkpoint.clone())), 1);
        for copy in copies {
            let file = self.disk.create(Name::NewCheckpoint(copy))?;
            self.disk.write(file, 0, &content)?;
            if self.holds(Rule::CheckpointSynced) {
                self.sync(file)?;
            }
            self.disk.rename(Name::NewCheckpoint(copy), Name::Checkpoint(copy))?;
        }
        self.disk.sync_folder(Folder::Wal)
    }

    fn install(&mut self, node: &mut Node, checkpoint: Checkpoint) {
        for (partition, entry) in checkpoint.entries.into_iter().enumerate() {
            let state = &mut node.partitions[partition];
            state.needed.retain(|sequence| *sequence > entry.spilled_through);
            state.known_start = state.known_start.max(entry.start.min(state.start));
            if !self.is_carried_over(state) {
                self.promises.ask(partition, None, What::Start(entry.start));
            }
            node.partitions[partition].entry = entry;
        }
    }
}

/// How many offsets may have been told of a partition beyond what is left.
pub fn offsets_lost(state: &Partition, rules: Rules) -> Offset {
    let is_raised = state.is_suspect && rules.hold(Rule::LossRaisesEnd);
    if is_raised { OFFSETS_LOST_MAX } else { 0 }
}

/// The first frame that any partition needs, given their positions.
pub fn oldest_needed(node: &Node, position: impl Fn(usize) -> Sequence) -> Sequence {
    let needed = node.partitions.iter().enumerate().filter_map(|(partition, state)| {
        state.needed.iter().find(|sequence| **sequence > position(partition)).copied()
    });
    needed.min().unwrap_or(node.durable_sequence + 1)
}

fn describe(checkpoint: &Checkpoint) -> String {
    let entries = checkpoint.entries.iter().map(|entry| match entry.is_removed {
        true => format!("removed at {}", entry.spilled_through),
        false => format!("{}..{} at {}", entry.start, entry.recovery_point, entry.spilled_through),
    });
    let entries: Vec<String> = entries.collect();
    format!("checkpoint {}: {}", checkpoint.number, entries.join(", "))
}
