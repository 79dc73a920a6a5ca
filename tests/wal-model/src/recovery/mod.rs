//! What a start makes of whatever the disk holds.
//!
//! The order is what makes it safe: read, judge, write a checkpoint that covers everything kept,
//! and only then cut files and tell anybody. Before that, only what segments hold beyond their
//! recovery points goes.

mod chain;
mod early;
mod replay;
mod scan;
mod segments;

use crate::{
    disk::{Cell, Folder, Name, Outcome, Stop},
    node::Node,
    records::{Checkpoint, Range, Record},
    rules::Rule,
    segments::Unsynced,
    world::{World, broken, say},
};

impl World {
    /// Starts a node on what the disk holds.
    pub fn recover(&mut self) -> Outcome<Node> {
        self.starts += 1;
        say!(self, "start");
        if !self.holds(Rule::UnreadableIsDamage) && self.is_anything_unreadable() {
            return broken("the node does not start: a block cannot be read");
        }
        let checkpoint = self.newest_checkpoint();
        let has_any = (0..2).any(|copy| self.disk.find(Name::Checkpoint(copy)).is_some());
        if checkpoint.is_none() && has_any {
            return broken("the node does not start: it has no checkpoint that can be read");
        }
        if self.holds(Rule::FolderSyncedFirst) {
            self.disk.sync_folder(Folder::Wal)?;
        }
        let checkpoint = checkpoint.unwrap_or_default();
        let mut node = Node::default();
        let chain = self.read_chain(&mut node, &checkpoint)?;
        let mut scan = self.scan(&chain, &checkpoint);
        let early = self.read_early(&mut scan, &checkpoint)?;
        let judged = self.judge(scan, &checkpoint);
        say!(self, "  keep frames through {}", judged.kept_through);
        self.promises.on_recovered(judged.kept_through)?;
        node.next_sequence = judged.kept_through + 1;
        node.durable_sequence = judged.kept_through;
        node.checkpoint_number = checkpoint.number;
        self.replay(&mut node, &checkpoint, &judged);
        self.hold_early(&mut node, &early, judged.kept_through);
        node.wal.last_group = judged.last_group;
        node.wal.is_unvouched = node.partitions.iter().any(|state| !state.needed.is_empty());
        self.open_partitions(&mut node)?;
        node.is_closed = checkpoint.is_closed;
        self.settle(&mut node, &chain)?;
        self.promises.is_stopped = false;
        if std::mem::take(&mut node.is_closed) {
            self.write_checkpoint(&mut node)?;
        }
        Ok(node)
    }

    /// The newest copy that can be read.
    pub fn newest_checkpoint(&self) -> Option<Checkpoint> {
        let copies = (0..2).filter_map(|copy| {
            let file = self.disk.find(Name::Checkpoint(copy))?;
            match self.record_at(file, 0) {
                Some((_, Record::Checkpoint(checkpoint))) => Some(checkpoint),
                _ => None,
            }
        });
        copies.max_by_key(|checkpoint| checkpoint.number).map(|newest| (**newest).clone())
    }

    fn is_anything_unreadable(&self) -> bool {
        self.disk.names().any(|(_, file)| self.disk.read(file).contains(&Cell::Unreadable))
    }

    fn open_partitions(&mut self, node: &mut Node) -> Outcome<()> {
        for (name, file) in self.disk.names_in(Folder::Spare) {
            let Name::Spare(number) = name else { continue };
            if self.is_linked(file) {
                self.disk.remove(name)?;
            } else {
                node.spare.push((number, file));
            }
        }
        for partition in 0..node.partitions.len() {
            if node.partitions[partition].is_here {
                self.open_partition(node, partition)?;
            }
        }
        Ok(())
    }

    fn open_partition(&mut self, node: &mut Node, partition: usize) -> Outcome<()> {
        let lost = self.open_segments(node, partition)?;
        let state = &mut node.partitions[partition];
        let is_reset = state.file_cut.is_some_and(|cut| cut.all);
        if is_reset {
            return Ok(());
        }
        for Range { from, to } in lost {
            // As of the checkpoint: a cut at replay may have taken it, or an operator knows.
            let range = Range { from: from.max(state.start), to: to.min(state.spilled_end) };
            range.without(&state.given_up).into_iter().for_each(|range| state.damage(range));
        }
        let state = &node.partitions[partition];
        let producers = self.producers_at(partition, state, state.spilled_end);
        node.partitions[partition].producers = producers;
        Ok(())
    }

    /// Writes down what was found, and only then changes anything else.
    fn settle(&mut self, node: &mut Node, chain: &chain::Chain) -> Outcome<()> {
        let cuts = self.ready_cuts(node);
        for partition in 0..node.partitions.len() {
            self.disk.sync_folder(Folder::Partition(partition))?;
        }
        if self.holds(Rule::RecoveryCheckpoints) {
            self.write_checkpoint(node)?;
        }
        self.release_early(node)?;
        self.cut_files(node, &cuts)?;
        for partition in 0..node.partitions.len() {
            if !node.partitions[partition].is_here {
                self.remove_files(partition)?;
            }
        }
        self.clean_up(node)?;
        self.clean_up_early(node)?;
        self.go_on(node, chain)
    }

    /// Removes all files of a removed partition.
    pub fn remove_files(&mut self, partition: usize) -> Outcome<()> {
        let names = self.disk.names_in(Folder::Partition(partition));
        let mut unsynced = Unsynced::default();
        for (name, _) in names {
            unsynced.folders.insert(name.folder());
            self.disk.remove(name)?;
        }
        self.sync_those(&unsynced)
    }

    /// A start that fails for want of room changes nothing and is tried again.
    pub fn is_temporary(stop: &Stop) -> bool {
        matches!(stop, Stop::Died | Stop::SyncFailed | Stop::Full)
    }
}
