//! What happens while a node runs: what is asked of it, and what its threads do.

use crate::{
    checkpoint::offsets_lost,
    disk::{Cell, Name, Outcome, Stop, Survival},
    node::{Node, Reader},
    partition::{Partition, PendingCut},
    promises::What,
    records::{Batch, Entry, Frame, Kind, Offset, PARTITIONS, PRODUCERS, Record, Sequence},
    rules::Rule,
    spill::Spill,
    world::{World, broken, say},
};

const STEPS_MAX: usize = 200;
const QUEUE_MAX: usize = 8;

#[derive(Debug, Clone, Copy)]
enum Step {
    EndLife,
    Append,
    Write,
    Spill,
    Truncate,
    Reset,
    AcceptLoss,
    RaiseHighWatermark,
    DeleteRecords,
    RemoveOrReturn,
    GoQuiet,
    BeginRead,
    FinishReads,
    BackUp,
    DieSoon,
    FailSyncSoon,
    FillDisk,
    MakeRoom,
    Stop,
    Trim,
}

const STEPS: [(usize, Step); 20] = [
    (5, Step::EndLife),
    (60, Step::Append),
    (60, Step::Write),
    (40, Step::Spill),
    (12, Step::Truncate),
    (3, Step::Reset),
    (6, Step::AcceptLoss),
    (6, Step::RaiseHighWatermark),
    (6, Step::DeleteRecords),
    (2, Step::RemoveOrReturn),
    (3, Step::GoQuiet),
    (3, Step::BeginRead),
    (2, Step::FinishReads),
    (1, Step::BackUp),
    (6, Step::DieSoon),
    (2, Step::FailSyncSoon),
    (5, Step::FillDisk),
    (5, Step::MakeRoom),
    (3, Step::Stop),
    (8, Step::Trim),
];

impl World {
    /// Lives until something ends it.
    pub fn act(&mut self, node: &mut Node) -> Outcome<()> {
        for _ in 0..STEPS_MAX {
            let step = self.choices.pick(&STEPS);
            let partition = match step {
                Step::EndLife => return Ok(()),
                Step::Write | Step::Spill | Step::GoQuiet | Step::FinishReads | Step::Stop => 0,
                _ => self.choices.below(PARTITIONS),
            };
            match self.take_step(node, step, partition) {
                Err(Stop::Full) => say!(self, "  the disk is full"),
                done => done?,
            }
            if self.promises.is_stopped {
                return Ok(());
            }
            if matches!(step, Step::Spill | Step::Truncate | Step::AcceptLoss) {
                self.check(node)?;
            }
        }
        Ok(())
    }

    fn take_step(&mut self, node: &mut Node, step: Step, partition: usize) -> Outcome<()> {
        match step {
            Step::EndLife => {}
            Step::Append => self.append(node, partition)?,
            Step::Write => self.write_some(node)?,
            Step::Spill => self.spill_some(node, false)?,
            Step::Truncate => self.truncate(node, partition),
            Step::Reset => self.reset(node, partition),
            Step::AcceptLoss => self.accept_loss(node, partition)?,
            Step::RaiseHighWatermark => self.raise_high_watermark(node, partition),
            Step::DeleteRecords => self.delete_records(node, partition),
            Step::RemoveOrReturn => self.remove_or_return(node, partition)?,
            Step::GoQuiet => self.go_quiet(node)?,
            Step::BeginRead => self.begin_read(node, partition),
            Step::FinishReads => self.finish_reads(node)?,
            Step::BackUp => self.back_up(node, partition),
            Step::DieSoon => {
                let soon = self.choices.below(12);
                self.disk.trouble.dies_in = Some(soon);
            }
            Step::FailSyncSoon => {
                let soon = self.choices.below(4);
                self.disk.trouble.survival = Survival::choose(&mut self.choices);
                self.disk.trouble.sync_fails_in = Some(soon);
            }
            Step::FillDisk => {
                let soon = self.choices.below(12);
                self.disk.trouble.full_in = Some(soon);
            }
            Step::MakeRoom => {
                (self.disk.trouble.is_full, self.disk.trouble.full_in) = (false, None);
            }
            Step::Stop => self.stop(node)?,
            Step::Trim if matches!(node.spill, Spill::Waiting) => {
                self.trim_piece(node, partition)?;
            }
            Step::Trim => {}
        }
        Ok(())
    }

    /// Ends the node as an operator does.
    fn stop(&mut self, node: &mut Node) -> Outcome<()> {
        self.go_quiet(node)?;
        node.is_stopping = true;
        self.write_checkpoint(node)?;
        (0..PARTITIONS).for_each(|partition| node.end_early_file(partition));
        self.release_early(node)?;
        self.promises.is_stopped = true;
        say!(self, "the node stops");
        Ok(())
    }

    /// Everything is written, spilled and checkpointed.
    pub fn go_quiet(&mut self, node: &mut Node) -> Outcome<()> {
        (self.disk.trouble.is_full, self.disk.trouble.full_in) = (false, None);
        say!(self, "nothing more is asked for a while");
        while !node.is_quiet() {
            self.write_some(node)?;
        }
        for partition in 0..PARTITIONS {
            if node.partitions[partition].is_leaving {
                self.remove_or_return(node, partition)?;
            }
        }
        for _ in 0..2 {
            node.spill = Spill::Waiting;
            for _ in 0..3 {
                self.spill_some(node, true)?;
            }
        }
        if node.wal.live.len() > 1 {
            return broken("the WAL is not freed, though nothing is asked of the node");
        }
        Ok(())
    }

    // ---- what is asked of partitions

    fn enqueue(&mut self, node: &mut Node, partition: usize, kind: Kind, base: Offset) -> Sequence {
        let sequence = node.next_sequence;
        node.next_sequence += 1;
        let previous = node.partitions[partition].note_frame(sequence);
        let (epoch, batch, early, payload_cells, ends_group) = (0, 0, None, 0, false);
        let frame = Frame {
            kind,
            partition,
            epoch,
            sequence,
            previous,
            base,
            batch,
            early,
            payload_cells,
            ends_group,
        };
        node.queue.push_back(frame);
        sequence
    }

    fn append(&mut self, node: &mut Node, partition: usize) -> Outcome<()> {
        let state = &node.partitions[partition];
        // An accepted loss takes effect with the checkpoint.
        let is_suspect =
            state.is_suspect || state.entry.is_suspect && self.holds(Rule::LossInCheckpoint);
        if !state.is_here || is_suspect || node.queue.len() > QUEUE_MAX {
            return Ok(());
        }
        // Followers copy gaps of compacted logs.
        let may_have_gap = partition > 0 && !self.rules.are_of_first_release();
        let gap = if may_have_gap && self.choices.percent(15) { 2 } else { 0 };
        let base = state.end + gap;
        let end = base + 1 + self.choices.below(3) as Offset;
        let cells = self.choices.pick(&[(3, 1), (2, 2), (1, 3)]);
        let producer = self.choices.below(PRODUCERS);
        let producer_sequence = self.promises.requests.len() as u32;
        let batch = Batch { base, end, producer, producer_sequence, cells };
        let early = self.place_early(node, partition, &batch, node.next_sequence)?;
        let id = self.records.add(Record::Batch(batch));
        let sequence = self.enqueue(node, partition, Kind::Append, base);
        if let Some(frame) = node.queue.back_mut() {
            frame.payload_cells = if early.is_some() { 1 } else { cells };
            (frame.batch, frame.early) = (id, early);
            node.partitions[partition].append(frame, end);
        }
        self.promises.ask(partition, Some(sequence), What::Append(id));
        let place = early.map(|place| format!(", in early file {}", place.number));
        let place = place.unwrap_or_default();
        say!(self, "append offsets {base}..{end} to p{partition}, frame {sequence}{place}");
        Ok(())
    }

    /// Only followers truncate: nobody else has a replica of p0. The log ends behind a batch then,
    /// or behind a damaged range, never in a hole.
    fn truncate(&mut self, node: &mut Node, partition: usize) {
        let state = &node.partitions[partition];
        if partition == 0 || !state.is_here || state.is_suspect {
            return;
        }
        let batches = self.read_log(state);
        if batches.is_empty() {
            return;
        }
        let first = self.choices.below(batches.len());
        let base = self.records.batch(batches[first]).base;
        let damaged = state.damaged.iter().map(|range| range.to).filter(|end| *end <= base);
        let before = batches[..first].last().map(|before| self.records.batch(*before).end);
        // What leaves nothing is a reset.
        let is_cut = |to: &Offset| *to > state.start && *to <= base;
        let Some(to) = damaged.chain(before).max().filter(is_cut) else {
            return;
        };
        let spilled_end = state.spilled_end;
        let sequence = self.enqueue(node, partition, Kind::Truncate, to);
        node.end_early_file(partition);
        let state = &mut node.partitions[partition];
        state.truncate(to, sequence, self.rules);
        state.pending_cuts.push_back(PendingCut { sequence, offset: to });
        if to < spilled_end {
            let state = &node.partitions[partition];
            node.partitions[partition].producers = self.producers_at(partition, state, to);
        }
        self.promises.ask(partition, Some(sequence), What::Truncate(to));
        say!(self, "truncate p{partition} to {to}, frame {sequence}");
    }

    /// A follower begins anew: because the leader's log starts later, or to repair damage.
    fn reset(&mut self, node: &mut Node, partition: usize) {
        let state = &node.partitions[partition];
        if partition == 0 || !state.is_here {
            return;
        }
        let to = self.choices.below(state.end as usize + 4) as Offset;
        let is_frame = self.holds(Rule::ResetIsAFrame);
        let kind = if is_frame { Kind::Reset } else { Kind::Truncate };
        let sequence = self.enqueue(node, partition, kind, to);
        node.end_early_file(partition);
        let state = &mut node.partitions[partition];
        state.reset(to, sequence);
        state.pending_cuts.push_back(PendingCut { sequence, offset: to });
        self.promises.ask(partition, Some(sequence), What::Reset(to));
        say!(self, "reset p{partition} to {to}, frame {sequence}");
    }

    /// An operator gives up what is lost of a partition that nobody else has.
    fn accept_loss(&mut self, node: &mut Node, partition: usize) -> Outcome<()> {
        let state = &mut node.partitions[partition];
        if partition != 0 || !state.is_here || !state.is_suspect && state.damaged.is_empty() {
            return Ok(());
        }
        say!(self, "accept what is lost of p{partition}");
        if self.rules.hold(Rule::LossInCheckpoint) {
            state.accepts_loss_at = Some(state.last_sequence);
            return Ok(());
        }
        if !state.is_suspect {
            return Ok(());
        }
        let end = state.end + offsets_lost(state, self.rules);
        state.accept_loss(end);
        let sequence = self.enqueue(node, partition, Kind::AcceptLoss, end);
        let cut = PendingCut { sequence, offset: Offset::MAX };
        node.partitions[partition].pending_cuts.push_back(cut);
        self.promises.ask(partition, Some(sequence), What::AcceptLoss(end));
        say!(self, "  p{partition} goes on at {end}, frame {sequence}");
        Ok(())
    }

    fn raise_high_watermark(&mut self, node: &mut Node, partition: usize) {
        let state = &mut node.partitions[partition];
        let end = state.durable_end.min(state.end);
        if !state.is_here || state.is_suspect || !state.pending_cuts.is_empty() {
            return;
        }
        if end > state.high_watermark {
            state.high_watermark = end;
            self.promises.ask(partition, None, What::HighWatermark(end));
            say!(self, "the high watermark of p{partition} is {end}");
        }
    }

    fn delete_records(&mut self, node: &mut Node, partition: usize) {
        let state = &mut node.partitions[partition];
        let end = state.high_watermark.min(state.durable_end).min(state.end);
        if !state.is_here || state.is_suspect || !state.is_exact() || end <= state.start {
            return;
        }
        state.start += 1 + self.choices.below((end - state.start) as usize) as Offset;
        say!(self, "delete records of p{partition} below {}", state.start);
    }

    fn remove_or_return(&mut self, node: &mut Node, partition: usize) -> Outcome<()> {
        if self.promises.exists[partition] {
            say!(self, "remove p{partition} from this directory");
            self.promises.exists[partition] = false;
            self.promises.ask(partition, None, What::Remove);
            (node.partitions[partition].is_here, node.partitions[partition].is_leaving) =
                (false, true);
        }
        if node.partitions[partition].is_leaving {
            while !node.is_quiet() {
                self.write_some(node)?;
            }
            node.spill = Spill::Waiting;
            let spilled_through = node.durable_sequence;
            let entry = Entry { spilled_through, is_removed: true, ..Entry::default() };
            node.partitions[partition] = Partition::from_entry(&entry);
            node.partitions[partition].entry.is_removed = false;
            // A tombstone counts once it is durable.
            self.write_checkpoint(node)?;
            node.end_early_file(partition);
            self.release_early(node)?;
            return self.remove_files(partition);
        }
        if node.partitions[partition].entry.is_removed {
            self.remove_files(partition)?;
            let spilled_through = node.partitions[partition].entry.spilled_through;
            let entry = Entry { spilled_through, ..Entry::default() };
            node.partitions[partition] = Partition::from_entry(&entry);
            self.promises.exists[partition] = true;
            say!(self, "p{partition} comes back");
        }
        Ok(())
    }

    // ---- who else uses segment files

    fn begin_read(&mut self, node: &mut Node, partition: usize) {
        let segments = &node.partitions[partition].segments;
        let Some(segment) = segments.first() else { return };
        let Some(placed) = segment.batches.first() else { return };
        if self.is_batch_whole(segment.log, placed) {
            let (log, at, batch) = (segment.log, placed.at, placed.batch);
            node.readers.push(Reader { log, at, batch });
            say!(self, "begin to send the first batch of p{partition}'s first segment");
        }
    }

    fn finish_reads(&mut self, node: &mut Node) -> Outcome<()> {
        for Reader { log, at, batch } in std::mem::take(&mut node.readers) {
            // A file that is shortened meanwhile ends the connection.
            let is_foreign = |part: usize| match self.disk.cell(log, at + part) {
                Cell::Part(id, found) => (id, usize::from(found)) != (batch, part),
                _ => false,
            };
            if (0..self.records.batch(batch).cells).any(is_foreign) {
                return broken("somebody is sent bytes of another partition");
            }
        }
        Ok(())
    }

    /// Links a segment that is synced and not written any more.
    fn back_up(&mut self, node: &mut Node, partition: usize) {
        let state = &node.partitions[partition];
        if state.segments.len() < 2 || state.segments[1].base > state.entry.recovery_point {
            return;
        }
        let segment = &state.segments[0];
        let is_free = |number: &u8| self.disk.find(Name::Backup(*number)).is_none();
        let Some(number) = (0..=u8::MAX).find(is_free) else { return };
        let whole = segment.batches.iter().filter(|placed| {
            let is_in_log = self.records.batch(placed.batch).base < state.spilled_end;
            is_in_log && self.is_batch_whole(segment.log, placed)
        });
        let whole: Vec<_> = whole.map(|placed| (segment.log, *placed)).collect();
        self.promises.backups.extend(whole);
        self.disk.link(segment.log, Name::Backup(number));
        say!(self, "a backup links the first segment of p{partition}");
    }
}
