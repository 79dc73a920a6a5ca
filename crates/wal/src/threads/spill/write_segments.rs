//! Writes a pass's batches to their partitions' segments, and syncs them.
//!
//! A group commit waits behind whatever the spill has in flight. So the spill writes in *waves*: a
//! few partitions at once, with a bounded number of bytes, and at the pace of the
//! producers.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tidelog_journal::{
    env::concurrently,
    error::{DiskError, all_succeeded},
};
use tidelog_types::{Entry, Offset, TopicIdPartition};

use super::{PartitionSpill, Spill, SpillPass, tail_cache_eviction::EvictionPace};
use crate::{
    common::{fs_ops::SegmentError, observer::Snapshot, paths::partition_dir},
    decisions::{
        disk_cost::BACKGROUND_BYTES_MAX,
        spill_pace::{self, SpillPace, WalWrites},
        spill_plan::{PassStart, SpillSelection, SpilledBatches},
        tail_cache::TailEntry,
    },
    files::segment::{AdoptOutcome, Segments, SegmentsConfig, UnreadableEnd, dirty_bytes_of},
    shared::{lifecycle::Lifecycle, log::LogInner},
    sync,
    threads::spill::SpillParts,
};

#[cfg(not(test))]
use crate::decisions::spill_plan::select;
// Tests use a wrapper that can plant a bug by disabling one crash rule.
#[cfg(test)]
use crate::tests::planted_bugs::select;

/// The most partitions that are written at once.
const PARTITIONS_IN_FLIGHT_MAX: u64 = 8;
/// One partition is written at once for this many bytes of the tail cache's limit, because each
/// needs a buffer.
const TAIL_BYTES_PER_PARTITION: u64 = 16 << 20;
/// One partition is written at once for this many descriptors of the limit for writing.
const DESCRIPTORS_PER_PARTITION: u64 = 16;

/// How long a pass that is ahead of its pace waits for a wakeup before it checks again.
const PACE_WAIT: Duration = Duration::from_millis(2);

/// A partition's share of a wave.
struct PartitionWrite {
    log: Arc<LogInner>,
    selected: SpillSelection,
    snapshot: Option<Snapshot>,
    batch_bytes: u64,
    /// The part of `batch_bytes` that is in early files and needs no copy.
    early_bytes: u64,
}

impl Spill {
    pub(super) fn write_segments(&mut self, pass: &mut SpillPass) -> Result<(), DiskError> {
        let mut eviction = self.eviction_pace(pass);
        let mut logs = pass.logs.values().peekable();
        let (mut unsynced, mut dirty_bytes) = (Vec::new(), 0);
        while logs.peek().is_some() {
            let bytes_max = self.wave_bytes_max();
            let threads = self.threads() as u64;
            // The segment and its index each take an operation.
            let visit_bytes = 2 * self.shared.disk_load.cost().operation_bytes();
            let (mut wave, mut wave_bytes) = (Vec::new(), dirty_bytes);
            for write in logs.by_ref().filter_map(|log| select_batches(log, pass.pass_start)) {
                self.requests.logs.remove(&write.log.id);
                let copied_bytes = write.batch_bytes - write.early_bytes;
                dirty_bytes += dirty_bytes_of(&self.shared.files, copied_bytes) + visit_bytes;
                wave_bytes += copied_bytes + visit_bytes;
                wave.push(write);
                if (wave_bytes / threads).max(dirty_bytes) >= bytes_max {
                    break;
                }
            }
            self.write_wave(&wave, bytes_max, &mut pass.pace, &mut eviction)?;
            for write in wave {
                unsynced.push(write.log.id);
                pass.parts.insert(write.log.id, self.finish_partition(write)?);
            }
            if dirty_bytes >= bytes_max {
                self.sync_segments(unsynced.drain(..))?;
                dirty_bytes = 0;
            }
        }
        self.evict(0);
        self.update_early_share(pass);
        Ok(())
    }

    pub(super) fn sync_segments(
        &mut self,
        ids: impl Iterator<Item = TopicIdPartition>,
    ) -> Result<(), DiskError> {
        let ids: BTreeSet<_> = ids.collect();
        let (Some(first), Some(last)) = (ids.first(), ids.last()) else { return Ok(()) };
        let in_flight_max = self.partitions_in_flight_max();
        let unsynced = self.segments.range_mut(first..=last).filter(|(id, _)| ids.contains(id));
        Segments::sync_together(unsynced.map(|(_, segments)| segments).collect(), in_flight_max)
    }

    /// Returns the bytes that the spill may have in flight or unsynced. On a remote disk, its share
    /// grows as the tail cache fills, so producers slow down gradually before they reach the limit.
    pub(super) fn wave_bytes_max(&self) -> u64 {
        let config = &self.shared.config;
        if self.shared.shutdown.is_writer_done() {
            return config.spill_dirty_bytes_max.max(BACKGROUND_BYTES_MAX);
        }
        if !self.shared.disk_load.cost().is_remote() {
            return config.spill_dirty_bytes_max;
        }
        let fill = self.unspilled_bytes() as f64 / config.tail_bytes_max as f64;
        let urgent_bytes = (fill * fill * BACKGROUND_BYTES_MAX as f64) as u64;
        self.shared.disk_load.background_bytes_max().max(urgent_bytes)
    }

    pub(super) fn partitions_in_flight_max(&self) -> usize {
        // A node that stops right after its start has not measured its disk.
        match self.shared.disk_load.cost().is_remote() || self.shared.shutdown.is_writer_done() {
            true => self.affordable_threads(),
            false => self.threads(),
        }
    }

    /// Returns how many threads share the copying and the eviction now. Writes in parallel delay
    /// group commits, so one thread works for as long as it keeps up.
    pub(crate) fn threads(&self) -> usize {
        let is_behind =
            self.unspilled_bytes() > self.shared.config.tail_base() && !self.may_pace(sync::now());
        if is_behind { self.threads_max() } else { 1 }
    }

    /// A remote disk's budget limits the spill before the processor does.
    fn threads_max(&self) -> usize {
        match self.shared.disk_load.cost().is_remote() {
            true => 1,
            false => self.shared.config.spill_threads.clamp(1, self.affordable_threads()),
        }
    }

    /// Returns how many threads the memory and the file descriptors allow.
    fn affordable_threads(&self) -> usize {
        let config = &self.shared.config;
        (config.tail_bytes_max / TAIL_BYTES_PER_PARTITION)
            .min(config.open_files_max.writing as u64 / DESCRIPTORS_PER_PARTITION)
            .clamp(1, PARTITIONS_IN_FLIGHT_MAX) as usize
    }

    /// Returns how many partitions have their turn in a second.
    pub(super) fn visits_per_second(&self) -> f64 {
        let logs = self.shared.logs.lock().len();
        spill_pace::visits_per_second(logs, self.threads_max())
    }

    pub(super) fn wal_writes(&self) -> WalWrites {
        WalWrites {
            groups: self.shared.disk_load.cost().written_bytes(),
            zeros: self.shared.pool.zeroed_bytes(),
        }
    }

    /// Waits while the pass is ahead of its pace.
    pub(super) fn keep_pace(&self, pace: &SpillPace) {
        let is_ahead = |now| pace.is_ahead(self.wal_writes(), now);
        while is_ahead(sync::now()) && self.may_pace(sync::now()) {
            self.shared.mailbox.waker().wait(PACE_WAIT);
        }
    }

    /// Writes the wave in rounds of one chunk for each partition, and evicts after each round.
    fn write_wave(
        &mut self,
        wave: &[PartitionWrite],
        bytes_max: u64,
        pace: &mut SpillPace,
        eviction: &mut EvictionPace,
    ) -> Result<(), DiskError> {
        let chunk_bytes_max =
            if self.shared.disk_load.cost().is_remote() { bytes_max } else { u64::MAX };
        let chunked: Vec<_> = wave
            .iter()
            .map(|write| (write, eviction.chunks(&write.selected.entries, chunk_bytes_max)))
            .collect();
        let rounds = chunked.iter().map(|(_, chunks)| chunks.len()).max().unwrap_or(0);
        for round in 0..rounds {
            // A remote disk gets all writes through the page cache.
            if round > 0 && self.shared.files.is_remote() {
                self.sync_segments(wave.iter().map(|write| write.log.id))?;
            }
            self.keep_pace(pace);
            let mut appends = Vec::new();
            for (write, chunks) in chunked.iter().filter(|(_, chunks)| round < chunks.len()) {
                let previous = chunks[..round].last().and_then(|chunk| chunk.last());
                let end = previous.map_or(write.selected.spilled_end, |batch| batch.last.plus(1));
                let segments = self.segments.remove(&write.log.id);
                appends.push(Append { log: &write.log, segments, end, batches: chunks[round] });
            }
            let run = |append: &mut Append<'_>| append.run(&self.shared);
            let in_flight_max = self.partitions_in_flight_max();
            let results = concurrently(&*self.shared.fs, in_flight_max, &mut appends, run);
            let mut kept_bytes = 0;
            for Append { log, segments, batches, .. } in appends {
                if segments.as_ref().is_some_and(Segments::has_untrimmed) {
                    self.untrimmed.insert(log.id);
                }
                self.segments.extend(segments.map(|segments| (log.id, segments)));
                let copied = batches.iter().filter(|batch| batch.early.is_none());
                pace.on_visit(copied.map(|batch| batch.entry.len() as u64).sum());
                kept_bytes = eviction.on_written(batches);
            }
            all_succeeded(results)?;
            self.evict(kept_bytes);
        }
        Ok(())
    }

    fn finish_partition(&mut self, write: PartitionWrite) -> Result<PartitionSpill, DiskError> {
        let PartitionWrite { log, selected, snapshot, batch_bytes, early_bytes } = write;
        let end = selected.entries.last().map_or(selected.spilled_end, |batch| batch.last.plus(1));
        assert!(
            end <= selected.end,
            "a flush to segments reached offset {end}, beyond its planned end, {}",
            selected.end
        );
        if let Some(segments) = self.segments.get_mut(&log.id)
            && selected.end > segments.end_offset()
        {
            segments.close_last()?;
            self.untrimmed.insert(log.id);
        }
        self.seal_if_wanted(&log)?;
        let spilled = SpilledBatches {
            truncation_count: selected.truncation_count,
            end: selected.end,
            batch_bytes,
            log_start: selected.log_start,
            snapshot_end_offset: snapshot.as_ref().map(|snapshot| snapshot.end_offset),
            snapshot_name: None,
            snapshot_point: selected.snapshot,
        };
        let evictable = self.eviction_steps(&log, &selected.entries);
        Ok(PartitionSpill { spilled, evictable, early_bytes, snapshot })
    }

    /// Seals the log's active segment if that is requested. After an error, the request stays.
    pub(super) fn seal_if_wanted(&mut self, log: &LogInner) -> Result<(), DiskError> {
        if !log.state().is_seal_wanted {
            return Ok(());
        }
        if let Some(segments) = self.segments.get_mut(&log.id) {
            log.state().end_early_file();
            segments.seal()?;
            self.untrimmed.insert(log.id);
        }
        log.state().is_seal_wanted = false;
        Ok(())
    }
}

fn select_batches(log: &Arc<LogInner>, pass_start: PassStart) -> Option<PartitionWrite> {
    let selected = {
        let state = log.state();
        // A stray log's new directory name encodes its last checkpoint entry, so that entry must
        // not change any more.
        let is_final = log.life.stage() == Lifecycle::Stray;
        select(&state, pass_start, is_final).filter(|_| !log.is_removed())?
    };
    let snapshot = selected.snapshot.and_then(|point| log.snapshot(point));
    let bytes = |batch: &TailEntry| batch.entry.len() as u64;
    let batch_bytes = selected.entries.iter().map(bytes).sum();
    let early_bytes =
        selected.entries.iter().filter(|batch| batch.early.is_some()).map(bytes).sum();
    Some(PartitionWrite { log: Arc::clone(log), selected, snapshot, batch_bytes, early_bytes })
}

/// One chunk of a partition's batches, and the segments that it is appended to.
struct Append<'a> {
    log: &'a LogInner,
    /// `None` before the partition's first spill.
    segments: Option<Segments>,
    /// The offset at which the segments end before this chunk.
    end: Offset,
    batches: &'a [TailEntry],
}

impl Append<'_> {
    fn run(&mut self, shared: &SpillParts) -> Result<(), DiskError> {
        let log = self.log;
        let (holes_below, damaged) = {
            let state = log.state();
            (state.holes_below, state.damaged.clone())
        };
        let segments = match &mut self.segments {
            Some(segments) => segments,
            None => self.segments.insert(open_segments(shared, log)?),
        };
        segments.set_config(SegmentsConfig::from(log.settings()));
        if self.end < segments.start_offset() {
            // The log was truncated below all its segments before its start offset advanced. Only a
            // recovery that replays both sees them in this order.
            segments.reset(self.end)?;
        } else if segments.end_offset() > self.end {
            // Remove the batches written by a pass that failed or was overtaken by a truncation.
            segments.truncate(self.end)?;
        }
        segments.expect_holes(holes_below); // a reset or truncation may have lowered it
        let added = add_batches(segments, self.batches, &damaged);
        if let Some(lost) = segments.take_unreadable_end() {
            report_unreadable_end(shared, log, &lost);
        }
        if added? == AdoptOutcome::NoHardLinks
            && let Some(early_files) = &shared.early_files
        {
            early_files.disable(&shared.config.names.partition(log.id));
        }
        let (end, last) = (segments.end_offset(), self.batches[self.batches.len() - 1].last);
        assert!(last < end, "offset {last} was appended, but the segments end at {end}");
        shared.spill_status.writes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

fn open_segments(shared: &SpillParts, log: &LogInner) -> Result<Segments, SegmentError> {
    let (start, end, holes) = {
        let state = log.state();
        (state.log_start.min(state.spilled_end), state.spilled_end, state.holes_below)
    };
    let (dir, config) = (partition_dir(&shared.config, log.id), log.settings().into());
    let (segments, _) = Segments::open_compacted(&shared.files, &dir, end, start, holes, config)?;
    log.set_reader(Some(segments.reader()));
    Ok(segments)
}

fn report_unreadable_end(shared: &SpillParts, log: &LogInner, lost: &UnreadableEnd) {
    let partition = shared.config.names.partition(log.id);
    let file = lost.file.display();
    match &lost.offsets {
        Some(offsets) => tracing::error!(
            partition,
            first_offset = offsets.start.0,
            last_offset = offsets.end.0 - 1,
            %file,
            "the end of a segment cannot be read: these offsets may be damaged; rolling a new \
             segment. Follow the LogDamaged runbook"
        ),
        None => tracing::warn!(
            partition, %file,
            "the end of a segment's index cannot be read; rolling a new segment"
        ),
    }
}

/// Adds batches to the segments, by copying them or by adopting their early files in place.
fn add_batches(
    segments: &mut Segments,
    batches: &[TailEntry],
    damaged: &[Range<Offset>],
) -> Result<AdoptOutcome, SegmentError> {
    let entries = |batches: &[TailEntry]| -> Vec<Entry> {
        batches.iter().map(|batch| batch.entry.clone()).collect()
    };
    if !damaged.is_empty() {
        return append_around_damage(segments, &entries(batches), damaged)
            .map(|()| AdoptOutcome::Added);
    }
    for run in batches.chunk_by(is_same_run) {
        let Some(location) = &run[0].early else {
            segments.append(&entries(run))?;
            continue;
        };
        if segments.adopt(location, &entries(run))? == AdoptOutcome::NoHardLinks {
            return segments.append(&entries(batches)).map(|()| AdoptOutcome::NoHardLinks);
        }
    }
    Ok(AdoptOutcome::Added)
}

/// Returns whether `next` directly follows `batch` in the same early file, or neither is in an
/// early file.
fn is_same_run(batch: &TailEntry, next: &TailEntry) -> bool {
    match (&batch.early, &next.early) {
        (Some(location), Some(next)) => {
            Arc::ptr_eq(&location.file, &next.file)
                && location.position + batch.entry.len() as u64 == next.position
        }
        (None, None) => true,
        _ => false,
    }
}

/// Appends batches that may have damaged ranges between them.
fn append_around_damage(
    segments: &mut Segments,
    entries: &[Entry],
    damaged: &[Range<Offset>],
) -> Result<(), SegmentError> {
    let (mut rest, mut damaged_below) = (entries, Offset::ZERO);
    for range in damaged {
        let before = rest.partition_point(|entry| entry.batch_header().base_offset < range.end);
        let (before, after) = rest.split_at(before);
        segments.append_after_damage(before, damaged_below)?;
        (rest, damaged_below) = (after, range.end);
    }
    segments.append_after_damage(rest, damaged_below)
}
