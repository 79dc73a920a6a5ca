//! The only code that writes the WAL and syncs it: takes what waits, writes it as one group, syncs
//! once, and only then lets anybody know.

use std::{
    collections::VecDeque,
    io::IoSlice,
    ops::Range,
    sync::{
        Arc,
        atomic::{Ordering, fence},
    },
    time::Instant,
};

use tidelog_journal::{
    chain::{ChainWriter, header_to_copy},
    error::{DiskError, Fatal},
    lock,
};
use tidelog_types::{BATCH_HEADER_LEN, Entry, LeaderEpoch, Offset, TopicIdPartition};

use crate::{
    config::Durability,
    early::EarlyWrites,
    shard::{DiskUser, LogInner, Queued, Shard},
    threads::Step,
    write::{
        frame::{EarlyRecord, FRAME_HEADER_BYTES, FrameHeader, FrameKind},
        group_commit::{Gathered, PayloadBytes, gather},
    },
};

/// Records smaller than this are copied next to their header: cheaper than a slice of their own.
const COPY_BYTES_MAX: usize = 2048;

/// The writer thread's body.
#[derive(Debug)]
pub(crate) struct Writer {
    shard: Arc<Shard>,
    chain: ChainWriter,
    /// Taken from the queue, not yet written.
    pending: VecDeque<Queued>,
    /// When the first of what was taken had come.
    waiting_since: Option<Instant>,
    staging: Staging,
    /// Highest sequence written.
    written: u64,
    /// Something was written since the last idle frame.
    idle_due: bool,
    /// The queue was found empty once since.
    is_quiet: bool,
    /// Logs whose durable end rose in the group being published.
    touched: Vec<(Arc<LogInner>, Offset)>,
    /// Highest sequence whose log was told that there is no room.
    told_no_room: u64,
    /// Of an idle frame that found no room: nothing may be written before it.
    refused_idle: Option<u64>,
    /// The last write found no room.
    is_refused: bool,
    early: EarlyWrites,
}

/// Headers and small records of one group, and where the large ones go between them.
#[derive(Debug, Default)]
struct Staging {
    bytes: Vec<u8>,
    pieces: Vec<GroupSlice>,
    /// The headers once more, for the next group.
    headers: Vec<u8>,
}

#[derive(Debug)]
enum GroupSlice {
    Staged(Range<usize>),
    /// The records of the n-th frame of the group.
    Records(usize),
}

impl Writer {
    pub(crate) fn new(shard: Arc<Shard>, chain: ChainWriter) -> Writer {
        Writer {
            written: shard.durable_sequence(),
            shard,
            chain,
            pending: VecDeque::new(),
            waiting_since: None,
            staging: Staging::default(),
            idle_due: false,
            is_quiet: false,
            touched: Vec::new(),
            told_no_room: 0,
            refused_idle: None,
            is_refused: false,
            early: EarlyWrites::default(),
        }
    }

    /// Writes one group, or an idle frame when nothing has waited for a while.
    pub(crate) fn step(&mut self) -> Result<Step, Fatal> {
        let is_closing = self.take_queue();
        if self.refused_idle.is_some() {
            return self.write_idle();
        }
        let payloads = self.pending.iter().map(Queued::payload);
        match gather(payloads, self.chain.room(), self.shard.config.commit_bytes_max) {
            Gathered::Group { frames, bytes } => {
                self.is_quiet = false;
                lock(&self.shard.write_times).start(Instant::now());
                let step = self.write_group(frames, bytes);
                lock(&self.shard.write_times).complete(Instant::now());
                step
            }
            Gathered::NeedsFile { bytes } => self.next_file(bytes),
            Gathered::Nothing => self.on_nothing(is_closing),
        }
    }

    /// Takes the queued frames as a group whose sync is in flight. False if none are queued.
    #[cfg(any(test, feature = "test-fs"))]
    pub(crate) fn begin_sync(&mut self) -> bool {
        self.take_queue();
        let has_frames = !self.pending.is_empty();
        if has_frames {
            lock(&self.shard.write_times).start(Instant::now());
        }
        has_frames
    }

    /// Writes and syncs the frames that [`Writer::begin_sync`] took, and no later ones.
    #[cfg(any(test, feature = "test-fs"))]
    pub(crate) fn finish_sync(&mut self) -> Result<(), Fatal> {
        // The steps count as the one write that `begin_sync` started.
        let mut times = *lock(&self.shard.write_times);
        while !self.pending.is_empty() && self.step()? == Step::Worked {}
        times.complete(Instant::now());
        *lock(&self.shard.write_times) = times;
        Ok(())
    }

    fn take_queue(&mut self) -> bool {
        let mut queue = self.shard.queue();
        if self.pending.is_empty() {
            std::mem::swap(&mut self.pending, &mut queue.frames);
            self.waiting_since = queue.waiting_since.take();
        }
        queue.is_closing
    }

    fn next_file(&mut self, bytes: u64) -> Result<Step, Fatal> {
        let first = self.written + 1;
        let rolled = match self.chain.roll(first, bytes) {
            Err(error) => return self.on_refused(error, bytes),
            Ok(rolled) => rolled,
        };
        if !rolled {
            if self.shard.queue().is_closing && self.shard.is_disk_full() {
                return self.give_up();
            }
            if self.is_spill_held_up() {
                self.shard.pool.exceed();
            }
            if self.shard.is_disk_full() {
                self.tell_no_room();
            }
            self.shard.bells.filler.ring();
            self.shard.spill_wanted.store(true, Ordering::Release);
            self.shard.bells.spill.ring();
            return Ok(Step::Idle);
        }
        // Rolling synced the file before. Who waits for the next one is told anew.
        self.on_synced(self.written);
        self.told_no_room = 0;
        self.shard.metrics.wal_segments.set(self.shard.pool.live_files().len() as i64);
        self.shard.bells.filler.ring();
        self.shard.bells.spill.ring();
        Ok(Step::Worked)
    }

    /// A copy-on-write file system needs room to write over what is there already. What was to be
    /// written stays in the queue: a part of it may be on the disk.
    fn on_refused(&mut self, error: DiskError, bytes: u64) -> Result<Step, Fatal> {
        if let DiskError::Fatal(fatal) = error {
            return Err(fatal);
        }
        if self.shard.queue().is_closing {
            return self.give_up();
        }
        self.is_refused = true;
        self.shard.set_disk_full(DiskUser::Writer, Some(bytes));
        self.tell_no_room();
        Ok(Step::Idle)
    }

    fn on_written(&mut self) {
        if std::mem::take(&mut self.is_refused) {
            self.shard.set_disk_full(DiskUser::Writer, None);
        }
    }

    /// Tells the logs whose batches wait for a file, each batch's once. Whatever was written before
    /// is synced and told by now.
    fn tell_no_room(&mut self) {
        let queue = self.shard.queue();
        let waiting = self.pending.iter().chain(&queue.frames);
        let untold = waiting.filter(|queued| queued.header.sequence > self.told_no_room);
        let mut logs: Vec<Arc<LogInner>> = untold.map(|queued| Arc::clone(&queued.log)).collect();
        self.told_no_room = queue.next_sequence - 1;
        drop(queue);
        logs.sort_by_key(sort_key);
        logs.dedup_by(|log, other| Arc::ptr_eq(log, other));
        logs.iter().filter_map(|log| log.observer()).for_each(|observer| observer.on_no_room());
    }

    /// The log closes, and nobody knows when there will be room: what waits was promised to nobody.
    fn give_up(&mut self) -> Result<Step, Fatal> {
        self.chain.sync()?;
        self.on_synced(self.written);
        // Appends may have come since the queue was last looked at.
        if !self.pending.is_empty() || !self.shard.queue().frames.is_empty() {
            let path = self.shard.wal_dir();
            *lock(&self.shard.close_error) = Some(DiskError::DiskFull { path });
        }
        Ok(Step::Done)
    }

    /// A partition with a cut that is not durable is not spilled, nor is one that was removed with
    /// a frame in the queue: both keep their oldest file until that is written.
    fn is_spill_held_up(&self) -> bool {
        let queue = self.shard.queue();
        let holds_up = |queued: &Queued| queued.is_cut() || queued.log.is_removed();
        self.pending.iter().chain(&queue.frames).any(holds_up)
    }

    /// One idle frame says that the last group is durable; without it, recovery could not tell
    /// damage there from a torn tail. Not at once: the next request is often on its way.
    fn on_nothing(&mut self, is_closing: bool) -> Result<Step, Fatal> {
        if self.shard.sync_wanted.swap(false, Ordering::AcqRel) {
            self.sync()?;
            self.on_synced(self.written);
        }
        if self.idle_due && (self.is_quiet || is_closing) {
            return self.write_idle();
        }
        self.is_quiet = true;
        Ok(match (is_closing, self.idle_due) {
            (true, _) => Step::Done,
            (false, true) => Step::Pause,
            (false, false) => Step::Idle,
        })
    }

    fn write_idle(&mut self) -> Result<Step, Fatal> {
        if self.chain.room() < tidelog_journal::chain::BLOCK_BYTES {
            return self.next_file(tidelog_journal::chain::BLOCK_BYTES);
        }
        let sequence = match self.refused_idle.take() {
            Some(sequence) => sequence,
            None => {
                let mut queue = self.shard.queue();
                if !queue.frames.is_empty() {
                    return Ok(Step::Worked);
                }
                queue.next_sequence += 1;
                queue.next_sequence - 1
            }
        };
        let frame =
            idle_frame(self.chain.epoch(), sequence, self.shard.durable_sequence()).encode(None);
        let bytes = frame.len() as u64;
        let copy = header_to_copy(&frame);
        if let Err(error) = self.chain.append(vec![IoSlice::new(&frame)], bytes, copy) {
            self.refused_idle = Some(sequence);
            return self.on_refused(error, bytes);
        }
        self.on_written();
        self.chain.sync()?;
        self.written = sequence;
        self.on_synced(sequence);
        self.idle_due = false;
        Ok(Step::Worked)
    }

    fn write_group(&mut self, frames: usize, bytes: u64) -> Result<Step, Fatal> {
        self.stage(frames);
        let last = self.pending[frames - 1].header.sequence;
        let started = Instant::now();
        let slices = self.staging.slices(&self.pending);
        let staged: usize = slices.iter().map(|slice| slice.len()).sum();
        assert!(staged as u64 == bytes, "a group is as long as it was planned");
        let written = self.early.write(self.pending.iter().take(frames));
        let written =
            written.and_then(|()| self.chain.append(slices, bytes, &self.staging.headers));
        if let Err(error) = written {
            let early = self.pending.iter().take(frames).map(|queued| queued.payload().1);
            return self.on_refused(error, bytes + early.sum::<u64>());
        }
        let early_bytes = self.early.go_on();
        self.on_written();
        let metrics = &self.shard.metrics;
        metrics.wal_write_duration.observe(started.elapsed().as_secs_f64());
        metrics.wal_append_bytes.inc_by(tidelog_journal::chain::block_align(bytes));
        metrics.wal_early_bytes.inc_by(early_bytes);
        metrics.wal_groups.inc();
        metrics.wal_group_bytes.observe(bytes as f64);
        if let Some(since) = self.waiting_since {
            metrics.wal_queue_wait.observe((started - since).as_secs_f64());
        }
        metrics.wal_group_frames.observe(frames as f64);
        self.written = last;
        let sync_wanted = self.shard.sync_wanted.swap(false, Ordering::AcqRel);
        // A cut that counted as durable before it is could reach a checkpoint and not the WAL.
        let has_cut = self.pending.iter().take(frames).any(Queued::is_cut);
        if sync_wanted || has_cut || self.shard.config.durability == Durability::Synced {
            self.sync()?;
            self.publish_durable(frames, last);
        } else {
            self.publish(frames);
        }
        self.idle_due = true;
        Ok(Step::Worked)
    }

    /// Encodes the first `frames` that wait.
    fn stage(&mut self, frames: usize) {
        self.staging.clear();
        let (epoch, durable_through) = (self.chain.epoch(), self.shard.durable_sequence());
        for (index, queued) in self.pending.iter().take(frames).enumerate() {
            let header = FrameHeader {
                epoch,
                durable_through,
                is_group_end: index + 1 == frames,
                ..queued.header
            };
            let expected = self.written + 1 + index as u64;
            assert!(header.sequence == expected, "sequences have no gaps");
            self.staging.add(index, &header, queued);
        }
        self.staging.finish();
    }

    fn sync(&mut self) -> Result<(), Fatal> {
        let started = Instant::now();
        self.early.sync()?;
        self.chain.sync()?;
        self.shard.metrics.wal_fsync_duration.observe(started.elapsed().as_secs_f64());
        Ok(())
    }

    /// The durable ends first, then the durable sequence, then those who wait.
    fn publish_durable(&mut self, frames: usize, last: u64) {
        let (bytes, touched) = self.settle(frames);
        self.on_synced(last);
        self.tell(bytes, touched);
    }

    /// Tells everybody without a sync: `wal.durability=page-cache`.
    fn publish(&mut self, frames: usize) {
        let (bytes, touched) = self.settle(frames);
        self.tell(bytes, touched);
    }

    fn on_synced(&self, sequence: u64) {
        assert!(sequence <= self.written, "only what is written can be durable");
        self.shard.set_durable_sequence(sequence.max(self.shard.durable_sequence()));
        // The spill thread says first that it waits, and then looks once more what is durable.
        fence(Ordering::SeqCst);
        if self.shard.removal_ahead.swap(false, Ordering::SeqCst) {
            self.shard.want_log_spills();
        }
    }

    /// Stores the durable end of every log that the group touched.
    fn settle(&mut self, frames: usize) -> (u64, Vec<(Arc<LogInner>, Offset)>) {
        let mut touched = std::mem::take(&mut self.touched);
        let mut bytes = 0;
        for queued in self.pending.drain(..frames) {
            bytes += queued.entry.as_ref().map_or(0, Entry::memory_bytes);
            let mut state = queued.log.state();
            let header = &queued.header;
            let rises = match &queued.entry {
                Some(entry) => {
                    state.on_append_durable(header.sequence, header.last_offset, entry.len())
                }
                None => state.on_cut_durable(header.sequence),
            };
            let durable_end = state.durable_end;
            queued.log.publish(durable_end);
            drop(state);
            match touched.last_mut() {
                _ if !rises => {}
                Some((log, end)) if Arc::ptr_eq(log, &queued.log) => *end = durable_end,
                _ => touched.push((queued.log, durable_end)),
            }
        }
        (bytes, touched)
    }

    fn tell(&mut self, bytes: u64, mut touched: Vec<(Arc<LogInner>, Offset)>) {
        self.shard.budget.release(bytes, 0);
        // Many partitions interleave in one group: each is told once, of its newest end.
        touched.sort_by_key(|(log, end)| (sort_key(log), *end));
        for index in 0..touched.len() {
            let (log, end) = &touched[index];
            let is_newest = touched.get(index + 1).is_none_or(|(next, _)| !Arc::ptr_eq(next, log));
            if is_newest && let Some(observer) = log.observer() {
                observer.on_durable(*end);
            }
        }
        touched.clear();
        self.touched = touched;
        if self.shard.snapshot_ahead.swap(false, Ordering::AcqRel) {
            self.shard.want_log_spills();
        }
        let (queue, tail) = self.shard.budget.used();
        self.shard.metrics.wal_queue_depth_bytes.set(queue as i64);
        self.shard.metrics.wal_tail_bytes.set(tail as i64);
        let is_tail_long = tail >= self.shard.spill_due_bytes.load(Ordering::SeqCst);
        if is_tail_long || self.shard.budget.pressure().waits_for_tail {
            self.shard.bells.spill.ring();
        }
    }
}

impl Queued {
    fn is_cut(&self) -> bool {
        !self.header.kind.is_append()
    }

    fn payload(&self) -> PayloadBytes {
        let early = self.entry.as_ref().filter(|_| self.early.is_some());
        (self.header.payload_bytes as usize, early.map_or(0, |entry| entry.len() as u64))
    }

    /// What an early frame says of its batch.
    fn early_record(&self) -> Option<EarlyRecord> {
        let (place, entry) = self.early.as_ref().zip(self.entry.as_ref())?;
        let base = place.file.base().expect("a batch was placed in it");
        let (file, position, header) = (place.file.number, place.position, entry.header);
        Some(EarlyRecord { file, position, base, header })
    }
}

impl Staging {
    fn clear(&mut self) {
        self.bytes.clear();
        self.pieces.clear();
        self.headers.clear();
    }

    fn add(&mut self, index: usize, header: &FrameHeader, queued: &Queued) {
        if let Some(record) = queued.early_record() {
            let (header, payload) = header.encode_early(&record);
            self.bytes.extend_from_slice(&header);
            self.headers.extend_from_slice(header_to_copy(&header));
            self.bytes.extend_from_slice(&payload);
            return self.pad(payload.len());
        }
        let header = header.encode(queued.entry.as_ref());
        self.bytes.extend_from_slice(&header);
        self.headers.extend_from_slice(header_to_copy(&header));
        let Some(entry) = &queued.entry else { return self.pad(0) };
        self.bytes.extend_from_slice(&entry.header);
        if entry.records.len() < COPY_BYTES_MAX {
            self.bytes.extend_from_slice(&entry.records);
        } else {
            self.finish();
            self.pieces.push(GroupSlice::Records(index));
        }
        self.pad(BATCH_HEADER_LEN + entry.records.len());
    }

    fn pad(&mut self, payload_bytes: usize) {
        let padding =
            crate::write::frame::frame_bytes(payload_bytes) - FRAME_HEADER_BYTES - payload_bytes;
        self.bytes.resize(self.bytes.len() + padding, 0);
    }

    /// Closes the piece being staged.
    fn finish(&mut self) {
        let staged = |piece: &GroupSlice| match piece {
            GroupSlice::Staged(range) => Some(range.end),
            GroupSlice::Records(_) => None,
        };
        let start = self.pieces.iter().rev().find_map(staged).unwrap_or_default();
        if start < self.bytes.len() {
            self.pieces.push(GroupSlice::Staged(start..self.bytes.len()));
        }
    }

    fn slices<'a>(&'a self, frames: &'a VecDeque<Queued>) -> Vec<IoSlice<'a>> {
        let mut slices = Vec::with_capacity(self.pieces.len() + 1);
        for piece in &self.pieces {
            slices.push(match piece {
                GroupSlice::Staged(range) => IoSlice::new(&self.bytes[range.clone()]),
                GroupSlice::Records(index) => match &frames[*index].entry {
                    Some(entry) => IoSlice::new(&entry.records),
                    None => unreachable!("only a batch has records"),
                },
            });
        }
        slices
    }
}

/// Brings the entries of one log together. Addresses are the quickest to compare, but the order of
/// a simulation must not depend on the allocator.
fn sort_key(log: &Arc<LogInner>) -> (Option<TopicIdPartition>, *const LogInner) {
    (cfg!(feature = "test-fs").then_some(log.id), Arc::as_ptr(log))
}

/// A frame that only says what is durable.
pub(crate) fn idle_frame(epoch: u64, sequence: u64, durable_through: u64) -> FrameHeader {
    FrameHeader {
        kind: FrameKind::Idle,
        is_group_end: true,
        epoch,
        sequence,
        id: TopicIdPartition::default(),
        leader_epoch: LeaderEpoch::NONE,
        base_offset: Offset::ZERO,
        last_offset: Offset::ZERO,
        durable_through,
        previous_sequence: 0,
        payload_bytes: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::{Node, small_config};
    use tidelog_journal::env::{FileSystem, mem::MemFileSystem};

    /// A node on a full disk whose last WAL file has no room for an idle frame.
    fn full_node(mem: &MemFileSystem) -> Node {
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let mut node = Node::open(&fs, small_config()).unwrap();
        mem.set_capacity(0);
        let (log, _) = node.log(0);
        while node.steppers.writer.chain.room() > 0 {
            node.append(&log, 1, 3000, 1); // a block
            node.write().unwrap();
        }
        assert_eq!(log.durable_end_offset(), log.log_end_offset());
        node
    }

    #[test]
    fn what_comes_while_the_log_closes_on_a_full_disk_is_told_to_be_lost() {
        let mem = MemFileSystem::new();
        let mut node = full_node(&mem);
        let (log, observer) = node.log(0);
        let promised = log.durable_end_offset();
        // The writer finds nothing; before it looks again, a batch comes and the log closes.
        assert!(!node.steppers.writer.take_queue());
        node.append(&log, 1, 100, 2);
        node.steppers.filler.step().unwrap();
        let shard = Arc::clone(node.wal.shard());
        assert!(shard.is_disk_full());
        shard.close();
        assert_eq!(node.steppers.writer.on_nothing(false).unwrap(), Step::Done);
        // Room that comes now is for what was promised.
        mem.set_capacity(u64::MAX);
        shard.set_writer_done();
        let spill = &mut node.steppers.spill;
        assert!((0..100).any(|_| spill.step().unwrap() == Step::Done), "it waits for ever");
        let closed = node.wal.end_close();
        assert!(matches!(closed, Err(DiskError::DiskFull { .. })), "{closed:?}");
        assert_eq!(*lock(&observer.told), Offset::ZERO, "it was promised to nobody");
        assert_eq!(log.durable_end_offset(), promised);
        drop((node, log, shard));
        mem.kill();
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let node = Node::open(&fs, small_config()).unwrap();
        assert_eq!(node.log(0).0.log_end_offset(), promised);
    }
}
