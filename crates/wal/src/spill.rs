//! Moves what is durable from the WAL to segments, writes the checkpoint, recycles WAL files.
//!
//! [`plan`] says what a pass does and in which order; here it is carried out. What happens between
//! two effects (appends, truncations) is noticed by the partition's count of cuts. One thread does
//! all of it, so nobody else writes segments or checkpoints.

mod aside;
mod memory;
mod pick;
mod place;
pub(crate) mod plan;
mod release;
mod retain;
mod snapshots;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use tidelog_journal::{
    error::{DiskError, Fatal},
    lock,
};
use tidelog_types::{Entry, Offset, TopicIdPartition};

pub(crate) use self::aside::was_set_aside;
#[cfg(not(test))]
use self::plan::{from_checkpoint_on, select, settle};
use self::{
    memory::Evictable,
    pick::{Begun, Quiet, Reach},
    plan::{Again, Effect, Fate, Moved, NewEntry, Occasion, Settled, Standing, up_to_checkpoint},
    retain::Retaining,
};
// The same, but for the rule that a test switches off.
#[cfg(test)]
use crate::tests::lapses::{from_checkpoint_on, select, settle};
use crate::{
    checkpoint::Checkpoint,
    config::Durability,
    early::EarlyFile,
    files::file_cache::FileCache,
    log::Snapshot,
    partition::FileCut,
    read::cache::TailEntry,
    segment::{Adopted, LostEnd, SegmentError, Segments, SegmentsConfig},
    shard::{DiskUser, LogInner, Shard, partition_dir},
    threads::Step,
};

/// Logs that are measured between two looks at what else there is to do.
const LOGS_A_STEP: usize = 8;

/// The spill thread's body.
#[derive(Debug)]
pub(crate) struct Spill {
    shard: Arc<Shard>,
    files: Arc<FileCache>,
    segments: BTreeMap<TopicIdPartition, Segments>,
    /// Early files that no frame needs, and whose names could not be removed yet.
    unneeded: Vec<Arc<EarlyFile>>,
    /// Partitions with files that are longer than their segments.
    untrimmed: BTreeSet<TopicIdPartition>,
    /// The one that had its turn.
    last_trimmed: Option<TopicIdPartition>,
    /// The last step cut one of them, so the next comes soon.
    is_trimming: bool,
    pass: Option<Pass>,
    retaining: Option<Retaining>,
    /// Logs whose segments nobody has looked at since the start.
    unmeasured: Vec<TopicIdPartition>,
    /// Spilled batches still in memory for readers, in the order in which they may go.
    evictable: VecDeque<Evictable>,
    evictable_bytes: u64,
    /// Most of what the last pass moved was in its segment already.
    is_mostly_early: bool,
    /// The passes that began last.
    begun: Begun,
    /// Durable sequence of the last pass that was checkpointed.
    last_pass: u64,
    /// All frames up to here are in segments, and each partition's entry says so.
    settled_through: Option<u64>,
    quiet: Quiet,
    /// Number of the last checkpoint, be it that it could not be written.
    checkpoint_number: u64,
    /// The log is closing and everything is checkpointed.
    is_flushed: bool,
}

/// A pass under way.
#[derive(Debug)]
struct Pass {
    /// What is left to do.
    effects: VecDeque<Effect>,
    /// What was durable when the pass began.
    occasion: Occasion,
    /// The logs that it moves; afterwards, all that its checkpoint tells of.
    logs: BTreeMap<TopicIdPartition, Arc<LogInner>>,
    parts: BTreeMap<TopicIdPartition, Part>,
    started: Instant,
    /// Its checkpoint covers all frames.
    is_all_settled: bool,
    /// It moves nothing, for the disk is full: it lets go of what need not be kept.
    is_relief: bool,
}

/// What a pass does for one partition.
#[derive(Debug)]
struct Part {
    moved: Moved,
    evictable: Vec<Evictable>,
    /// Bytes of batches that were in their segment already.
    early_bytes: u64,
    /// Until it is written.
    snapshot: Option<Snapshot>,
}

impl Spill {
    pub(crate) fn new(
        shard: Arc<Shard>,
        files: Arc<FileCache>,
        segments: BTreeMap<TopicIdPartition, Segments>,
        checkpoint_number: u64,
    ) -> Spill {
        let is_long = |(id, segments): (&TopicIdPartition, &Segments)| {
            segments.are_untrimmed().then_some(*id)
        };
        Spill {
            begun: Begun::default(),
            untrimmed: segments.iter().filter_map(is_long).collect(),
            last_trimmed: None,
            is_trimming: false,
            unmeasured: segments.keys().copied().collect(),
            last_pass: 0,
            settled_through: None,
            quiet: Quiet::default(),
            checkpoint_number,
            shard,
            files,
            segments,
            unneeded: Vec::new(),
            pass: None,
            retaining: None,
            evictable: VecDeque::new(),
            evictable_bytes: 0,
            is_mostly_early: false,
            is_flushed: false,
        }
    }

    /// Carries out the next effect of a pass, or begins one when it is time.
    pub(crate) fn step(&mut self) -> Result<Step, Fatal> {
        let mut pass = match self.pass.take() {
            Some(pass) => pass,
            None if self.place_compacted()? => return Ok(Step::Worked),
            None => {
                let is_searching =
                    !self.shard.is_writer_done() && (self.retain_some() | self.measure_some());
                self.evict_if_due();
                match self.wanted(is_searching) {
                    Ok(reach) => self.begin(reach),
                    Err(_) if is_searching => return Ok(Step::Worked),
                    Err(Step::Done) => return Ok(Step::Done),
                    Err(step) => return self.trim_meanwhile(step),
                }
            }
        };
        let effect = pass.effects.pop_front().expect("a pass that is under way has an effect left");
        match self.carry_out(effect, &mut pass) {
            Ok(()) => {
                self.pass = Some(pass).filter(|pass| !pass.effects.is_empty());
                Ok(Step::Worked)
            }
            Err(DiskError::Fatal(fatal)) => Err(fatal),
            Err(error) => self.on_refused(error, pass.is_relief),
        }
    }

    /// A full disk is waited for; while the log closes it is reported instead.
    fn on_refused(&mut self, error: DiskError, was_relief: bool) -> Result<Step, Fatal> {
        if matches!(error, DiskError::DiskFull { .. }) {
            self.take_back()?;
            self.trim_all()?;
            let (_, tail_bytes) = self.shard.budget.used();
            let unspilled = tail_bytes.saturating_sub(self.evictable_bytes);
            self.shard.set_disk_full(DiskUser::Spill, Some(unspilled));
            if !was_relief && self.has_relief() {
                let mut relief = self.new_pass(BTreeMap::new(), vec![Effect::Settle]);
                relief.is_relief = true;
                self.pass = Some(relief);
                return Ok(Step::Worked);
            }
        } else {
            tracing::warn!(%error, "cannot spill now; trying again");
        }
        if self.shard.is_writer_done.load(Ordering::Acquire) {
            *lock(&self.shard.close_error) = Some(error);
            self.is_flushed = true;
        }
        self.shard.spill_wanted.store(true, Ordering::Release);
        Ok(Step::Idle)
    }

    fn begin(&mut self, reach: Reach) -> Pass {
        if self.shard.config.durability == Durability::PageCache {
            // What is not synced cannot be spilled: the next pass finds more.
            self.shard.sync_wanted.store(true, Ordering::Release);
            self.shard.bells.writer.ring();
        }
        let logs = self.pick(self.shard.all_logs(), reach);
        let logs = logs.into_iter().map(|log| (log.id, log)).collect();
        let pass = self.new_pass(logs, up_to_checkpoint());
        if reach != Reach::Asking {
            self.begun.note(pass.occasion.durable_sequence);
        }
        pass
    }

    fn new_pass(
        &self,
        logs: BTreeMap<TopicIdPartition, Arc<LogInner>>,
        effects: Vec<Effect>,
    ) -> Pass {
        let occasion = Occasion {
            durable_sequence: self.shard.durable_sequence(),
            snapshot_interval: self.snapshot_interval(),
            is_closing: self.shard.is_writer_done(),
        };
        let (effects, parts, started) = (effects.into(), BTreeMap::new(), Instant::now());
        let (is_all_settled, is_relief) = (false, false);
        Pass { effects, occasion, logs, parts, started, is_all_settled, is_relief }
    }

    fn carry_out(&mut self, effect: Effect, pass: &mut Pass) -> Result<(), DiskError> {
        match effect {
            Effect::WriteSegments => self.write_segments(pass),
            Effect::WriteSnapshots => self.write_snapshots(pass),
            Effect::SyncSegments => self.sync_segments(pass),
            Effect::Settle => {
                self.settle_all(pass);
                Ok(())
            }
            Effect::WriteCheckpoint(checkpoint) => self.write_checkpoint(&checkpoint, pass),
            Effect::InstallEntries(entries) => self.install(entries, pass),
            Effect::CutSegments(cuts) => self.cut_segments(cuts, pass),
            Effect::DropSegments(log_starts) => self.drop_segments(log_starts, pass),
            Effect::RemovePartitions(ids, buried_through) => {
                self.remove_partitions(&ids, buried_through, pass)?;
                self.shard.bells.remover.ring();
                Ok(())
            }
            Effect::RecycleFiles { oldest_needed } => self.recycle(oldest_needed, pass),
            Effect::SetAside => self.set_aside(pass),
        }
    }

    // ---- up to the checkpoint

    fn write_segments(&mut self, pass: &mut Pass) -> Result<(), DiskError> {
        for log in pass.logs.values() {
            if let Some(part) = self.write_part(log, pass.occasion)? {
                pass.parts.insert(log.id, part);
            }
        }
        self.note_share_of_early(pass);
        Ok(())
    }

    fn write_part(
        &mut self,
        log: &Arc<LogInner>,
        occasion: Occasion,
    ) -> Result<Option<Part>, DiskError> {
        let selected = {
            let state = log.state();
            // The name under which a stray log is set aside tells its last checkpoint entry.
            let is_final = log.is_stray.load(Ordering::Acquire);
            let selected = select(&state, occasion, is_final).filter(|_| !log.is_removed());
            let Some(selected) = selected else { return Ok(None) };
            log.is_spill_wanted.store(false, Ordering::Release);
            selected
        };
        let observer = log.observer().filter(|_| selected.wants_snapshot);
        let snapshot = observer.and_then(|observer| observer.snapshot());
        let evictable = self.eviction_steps(log, &selected.entries);
        let batches = selected.entries;
        let early = batches.iter().filter(|batch| batch.early.is_some());
        let early_bytes = early.map(|batch| batch.entry.len() as u64).sum();
        if !batches.is_empty() {
            self.append(log, selected.spilled_end, &batches)?;
        }
        if let Some(segments) = self.segments.get_mut(&log.id)
            && selected.end > segments.end_offset()
        {
            segments.close_last()?;
            self.untrimmed.insert(log.id);
        }
        let moved = Moved {
            cuts: selected.cuts,
            end: selected.end,
            batch_bytes: batches.iter().map(|batch| batch.entry.len() as u64).sum(),
            log_start: selected.log_start,
            snapshot_tag: snapshot.as_ref().map(|snapshot| snapshot.tag),
            snapshot_name: None,
        };
        Ok(Some(Part { moved, evictable, early_bytes, snapshot }))
    }

    fn append(
        &mut self,
        log: &LogInner,
        spilled_end: Offset,
        batches: &[TailEntry],
    ) -> Result<(), DiskError> {
        let config = SegmentsConfig::from(log.settings());
        let (holes_below, damaged) = {
            let state = log.state();
            (state.holes_below, state.damaged.clone())
        };
        let segments = self.segments_of(log)?;
        segments.set_config(config);
        if spilled_end < segments.start_offset() {
            // The log was cut in front of all that is here, before its start rose: only a start
            // that plays both again sees them in this order.
            segments.reset(spilled_end)?;
        } else if segments.end_offset() > spilled_end {
            // A pass that was given up, or overtaken by a cut, wrote what does not count.
            segments.cut(spilled_end)?;
        }
        segments.expect_holes(holes_below); // a reset or a truncation has lowered it
        let added = add_batches(segments, batches, &damaged);
        let is_untrimmed = segments.are_untrimmed();
        if let Some(lost) = segments.take_lost_end() {
            self.report_lost_end(log, &lost);
        }
        if is_untrimmed {
            self.untrimmed.insert(log.id);
        }
        if added? == Adopted::NoSecondName
            && let Some(early_files) = &self.shard.early_files
        {
            early_files.refuse(&self.shard.config.names.partition(log.id));
        }
        Ok(())
    }

    fn report_lost_end(&self, log: &LogInner, lost: &LostEnd) {
        let partition = self.shard.config.names.partition(log.id);
        let file = lost.file.display();
        match &lost.offsets {
            Some(offsets) => tracing::error!(
                partition,
                first_offset = offsets.start.0,
                last_offset = offsets.end.0 - 1,
                %file,
                "the end of a segment cannot be read: these offsets may be damaged, and the log \
                 goes on in a new segment"
            ),
            None => tracing::warn!(
                partition, %file,
                "the end of a segment's index cannot be read: the log goes on in a new segment"
            ),
        }
    }

    fn segments_of(&mut self, log: &LogInner) -> Result<&mut Segments, SegmentError> {
        if !self.segments.contains_key(&log.id) {
            let (start, end, holes) = {
                let state = log.state();
                (state.log_start.min(state.spilled_end), state.spilled_end, state.holes_below)
            };
            let dir = partition_dir(&self.shard.config, log.id);
            let config = log.settings().into();
            let (segments, _) =
                Segments::open_compacted(&self.files, &dir, end, start, holes, config)?;
            log.set_reader(Some(segments.reader()));
            self.segments.insert(log.id, segments);
        }
        Ok(self.segments.get_mut(&log.id).expect("it was put there above"))
    }

    fn sync_segments(&mut self, pass: &Pass) -> Result<(), DiskError> {
        for id in pass.parts.keys() {
            if let Some(segments) = self.segments.get_mut(id) {
                segments.sync()?;
            }
        }
        Ok(())
    }

    // ---- the checkpoint, and what it allows

    fn settle_all(&mut self, pass: &mut Pass) {
        // Before what is durable is looked at: then that is all there is.
        let is_closed = self.shard.is_writer_done();
        let standing = Standing {
            pass_sequence: pass.occasion.durable_sequence,
            durable_sequence: self.shard.durable_sequence(),
            durability: self.shard.config.durability,
            is_relief: pass.is_relief,
        };
        // Both before the logs are listed: a partition that is opened meanwhile is then in the
        // list or covered by these.
        let has_lost = self.shard.unknown_suspect.load(Ordering::Acquire);
        let tombstones = lock(&self.shard.tombstones).clone();
        pass.logs = self.shard.logs().clone();
        let mut parts = std::mem::take(&mut pass.parts);
        let settled: Vec<Settled> = pass
            .logs
            .values()
            .map(|log| self.settle(log, parts.remove(&log.id), standing))
            .collect();
        pass.is_all_settled =
            settled.iter().all(|settled| settled.is_removed || settled.oldest_needed.is_none());
        self.checkpoint_number += 1;
        let head = Checkpoint {
            number: self.checkpoint_number,
            durable_sequence: standing.durable_sequence,
            has_lost,
            is_closed,
            allows_version_4: self.shard.allows_checkpoint_version_4.load(Ordering::Acquire),
            ..Checkpoint::default()
        };
        pass.effects.extend(from_checkpoint_on(head, tombstones, &settled));
    }

    fn settle(&mut self, log: &Arc<LogInner>, part: Option<Part>, standing: Standing) -> Settled {
        let observed = observe_high_watermark(log);
        let mut state = log.state();
        if let Some((cuts, high_watermark)) = observed
            && state.cuts == cuts
        {
            state.high_watermark = high_watermark.min(state.durable_end);
        }
        let moved = part.as_ref().map(|part| part.moved);
        let fate = match (log.is_removed(), log.is_stray.load(Ordering::Acquire)) {
            (true, _) => Fate::Removed,
            (false, true) => Fate::SetAside,
            (false, false) => Fate::Stays,
        };
        let settled = settle(log.id, &mut state, moved, fate, standing);
        // Told under the lock: the writer looks here after what he made durable is noted.
        match settled.again {
            Again::No => {}
            Again::Now => self.shard.want_spill_of(log),
            Again::OnceDurable => {
                log.is_spill_wanted.store(true, Ordering::Release);
                self.shard.snapshot_ahead.store(true, Ordering::Release);
            }
        }
        if fate == Fate::Removed && !settled.is_removed {
            self.shard.removal_ahead.store(true, Ordering::SeqCst);
        }
        drop(state);
        if let Some(part) = part.filter(|_| settled.is_moved) {
            self.note_spilled(log, part);
        }
        settled
    }

    fn note_spilled(&mut self, log: &Arc<LogInner>, part: Part) {
        self.shard.metrics.spill_bytes.inc_by(part.moved.batch_bytes);
        if let Some(segments) = self.segments.get(&log.id) {
            log.segment_bytes.store(segments.bytes(), Ordering::Release);
        }
        self.evictable_bytes += part.evictable.iter().map(|step| step.bytes).sum::<u64>();
        self.evictable.extend(part.evictable);
    }

    fn write_checkpoint(&mut self, checkpoint: &Checkpoint, pass: &Pass) -> Result<(), DiskError> {
        let sequence = checkpoint.durable_sequence;
        assert!(
            sequence >= self.last_pass,
            "one thread writes checkpoints, each newer than the one before"
        );
        checkpoint.write(&self.shard.fs, &self.shard.wal_dir())?;
        self.shard.metrics.checkpoints.inc();
        self.settled_through = pass.is_all_settled.then_some(sequence);
        if !pass.is_relief {
            self.last_pass = sequence;
        }
        Ok(())
    }

    fn install(&mut self, entries: Vec<NewEntry>, pass: &Pass) -> Result<(), DiskError> {
        for NewEntry { id, entry, oldest_needed } in entries {
            let mut state = pass.logs[&id].state();
            let is_quiet = state.last_sequence <= state.entry.spilled_through;
            if is_quiet || pass.occasion.is_closing {
                state.rest_from_early_files();
            }
            state.install_entry(entry, oldest_needed);
            self.unneeded.extend(state.take_early_files());
        }
        for wait in self.shard.finished_log_start_waits() {
            (wait.done)();
            if let Some(observer) = wait.log.observer() {
                observer.on_log_start(wait.to);
            }
        }
        Ok(self.release_early_files()?)
    }

    fn cut_segments(
        &mut self,
        cuts: Vec<(TopicIdPartition, FileCut)>,
        pass: &Pass,
    ) -> Result<(), DiskError> {
        for (id, cut) in cuts {
            let log = &pass.logs[&id];
            if let Some(segments) = self.segments.get_mut(&id) {
                if cut.all {
                    segments.reset(cut.to)?;
                } else if cut.to < segments.end_offset() {
                    segments.cut(cut.to.max(segments.start_offset()))?;
                }
                log.segment_bytes.store(segments.bytes(), Ordering::Release);
            }
            let mut state = log.state();
            // A cut that was enqueued meanwhile has widened it and waits for the next checkpoint.
            if state.file_cut == Some(cut) {
                state.file_cut = None;
            }
        }
        Ok(())
    }

    fn recycle(&mut self, oldest_needed: u64, pass: &Pass) -> Result<(), DiskError> {
        lock(&self.shard.tombstones).retain(|_, sequence| *sequence >= oldest_needed);
        self.shard.pool.recycle_below(oldest_needed)?;
        self.shard.bells.writer.ring();
        self.shard.bells.filler.ring();
        self.evict();
        self.trim_some()?; // be it that the spill is never idle
        if pass.is_relief {
            // Whether there is room now, the next pass finds out.
            self.shard.spill_wanted.store(true, Ordering::Release);
        } else {
            self.shard.set_disk_full(DiskUser::Spill, None);
        }
        let metrics = &self.shard.metrics;
        metrics.wal_segments.set(self.shard.pool.live_files().len() as i64);
        metrics.spill_duration.observe(pass.started.elapsed().as_secs_f64());
        if self.shard.has_log_start_waits() && self.shard.config.durability == Durability::PageCache
        {
            // Synced by now, or after the next group; the next checkpoint may say so.
            self.shard.checkpoint_wanted.store(true, Ordering::Release);
        }
        if self.shard.is_writer_done.load(Ordering::Acquire) {
            let is_clean =
                |log: &Arc<LogInner>| log.is_leaving() || log.state().oldest_needed.is_none();
            // What the writer had no room for, nobody can spill.
            let has_given_up = lock(&self.shard.close_error).is_some();
            self.is_flushed = has_given_up || self.shard.all_logs().iter().all(is_clean);
        }
        Ok(())
    }

    /// Measures some of the logs that nobody has looked at since the start; whether there were any.
    fn measure_some(&mut self) -> bool {
        let rest = self.unmeasured.len().saturating_sub(LOGS_A_STEP);
        let some = self.unmeasured.split_off(rest);
        for id in &some {
            // Removed meanwhile, or not.
            let log = self.shard.logs().get(id).cloned();
            if let (Some(log), Some(segments)) = (log, self.segments.get(id)) {
                log.segment_bytes.store(segments.bytes(), Ordering::Release);
            }
        }
        !some.is_empty()
    }
}

/// The count of cuts first: a high watermark from before a cut must not be used after it.
fn observe_high_watermark(log: &LogInner) -> Option<(u64, Offset)> {
    let cuts = log.state().cuts;
    Some((cuts, log.observer()?.high_watermark()))
}

/// Makes batches a part of the segments: copies them, or lets them lie where they are.
fn add_batches(
    segments: &mut Segments,
    batches: &[TailEntry],
    damaged: &[Range<Offset>],
) -> Result<Adopted, SegmentError> {
    let entries = |batches: &[TailEntry]| -> Vec<Entry> {
        batches.iter().map(|batch| batch.entry.clone()).collect()
    };
    if !damaged.is_empty() {
        return append_around(segments, &entries(batches), damaged).map(|()| Adopted::Yes);
    }
    for run in batches.chunk_by(goes_on) {
        let Some(place) = &run[0].early else {
            segments.append(&entries(run))?;
            continue;
        };
        if segments.adopt(place, &entries(run))? == Adopted::NoSecondName {
            return segments.append(&entries(batches)).map(|()| Adopted::NoSecondName);
        }
    }
    Ok(Adopted::Yes)
}

/// Whether a batch lies behind another, or both are to be copied.
fn goes_on(batch: &TailEntry, next: &TailEntry) -> bool {
    match (&batch.early, &next.early) {
        (Some(place), Some(next)) => {
            Arc::ptr_eq(&place.file, &next.file)
                && place.position + batch.entry.len() as u64 == next.position
        }
        (None, None) => true,
        _ => false,
    }
}

/// Appends batches that damaged ranges may lie between.
fn append_around(
    segments: &mut Segments,
    entries: &[Entry],
    damaged: &[Range<Offset>],
) -> Result<(), SegmentError> {
    let (mut rest, mut damaged_below) = (entries, Offset::ZERO);
    for range in damaged {
        let before = rest.partition_point(|entry| entry.facts().base_offset < range.end);
        let (before, behind) = rest.split_at(before);
        segments.append_after_damage(before, damaged_below)?;
        (rest, damaged_below) = (behind, range.end);
    }
    segments.append_after_damage(rest, damaged_below)
}
