//! One compaction pass over one log: builds the offset map, then rewrites the segments in small
//! steps.
//!
//! Segments are rewritten in offset order from the log start. So even if the pass ends early, a
//! tombstone gets its delete horizon only after all the older records that it deletes are gone.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use tidelog_journal::{env::FileSystem, error::DiskError};
use tidelog_types::{Entry, LeaderEpoch, Offset, transaction_messages::EndTxnMarker};

use super::{
    pass_outcome::{PassError, PassProgress},
    segment_rewrite::{RewriteStep, SegmentRewrite},
};
use crate::{
    common::{
        compaction::{
            BatchRewriter, CompactionConfig, CompactionTime, DecompressedBatch, DecompressedRecord,
        },
        error::ReadError,
        fs_ops::SegmentError,
        metrics::WalMetrics,
        observer::StableAborts,
        paths::partition_dir,
    },
    decisions::compaction::{
        offset_map::{KeyHash, OffsetMap},
        record_filter::{
            BatchAction, MarkerAction, RecordAction, RecordFilter, RecordInfo, TombstoneRules,
        },
        room::free_bytes_needed,
        schedule::KeptTombstones,
        segment_selection::{DirtyRange, SegmentGroup, groups},
        transactions::{AbortedRanges, UnendedTransactions},
    },
    files::segment::{
        CompactedSegment, CompactedWriter, SegmentInfo, SegmentReader, discard_output,
    },
    formats::batches::batches_in,
    shared::{
        directory_claim::DirectoryClaim,
        log::LogInner,
        mailbox::Sender,
        requests::{SpillRequests, SwapJob, SwapOutcome},
    },
    threads::cleaner::CleanerParts,
};

/// The most bytes read in one step.
const STEP_BYTES: u64 = 1 << 20;
/// An estimate of what even the smallest pass holds, besides its offset map and its records.
const PASS_OVERHEAD_BYTES: u64 = 8 << 10;
/// The number of keys hashed before the first lookup; a batch may have millions. Smaller in tests,
/// so that most batches need several chunks.
const KEYS_AT_ONCE: usize = if cfg!(test) { 2 } else { 1024 };

/// The cleaner's shared resources, borrowed for one step of a pass.
pub(super) struct PassContext<'a> {
    pub(super) shared: &'a CleanerParts,

    pub(super) rewriter: &'a dyn BatchRewriter,
}

/// A compaction pass in progress over one log. The log's directory is not deleted while the pass
/// exists.
pub(super) struct CleanerPass {
    pub(super) log: Arc<LogInner>,
    _claim: DirectoryClaim,
    reader: Arc<SegmentReader>,
    /// The partition's truncation count when the pass began.
    pub(super) truncation_count: u64,
    /// The delete horizon that this pass gives to tombstones without one.
    horizon_ms: i64,
    tombstones: TombstoneRules,
    pub(super) expired: ExpiredTombstones,
    /// The tombstones that a later pass can remove.
    pub(super) kept_tombstones: KeptTombstones,
    all_aborts: StableAborts,
    /// The aborted transactions that overlap the batches of the current step.
    aborts: AbortedRanges,
    transactions: UnendedTransactions,
    /// The end offset of the oldest producer snapshot. Commit markers from there on stay: their
    /// transactions may be open in that snapshot, and a replay from it would never end them.
    oldest_snapshot: Offset,
    /// Whether a commit marker needs a newer snapshot before it can be removed.
    wants_snapshot: bool,
    segments: Vec<SegmentInfo>,
    upper: Offset,
    keys: OffsetMap,
    /// The last offsets of the batches that must be kept to rebuild the producer state.
    producers: BTreeSet<Offset>,
    /// The leader epoch of the previous batch seen while rewriting.
    leader_epoch: Option<LeaderEpoch>,
    /// The offset up to which the offset map has been built.
    end: Offset,
    groups: VecDeque<SegmentGroup>,
    /// Whether the pass has skipped a batch whose keys it could not read.
    has_unreadable_batch: bool,
    stage: PassStage,
    decompressed: DecompressedBatch,
    /// Scratch space for the hashes of one chunk of the current batch's keys.
    hashes: Vec<Option<KeyHash>>,
    keeps: Vec<bool>,
}

/// What a pass has done with the tombstones and commit markers that are past their delete horizons.
#[derive(Debug, Default)]
pub(super) struct ExpiredTombstones {
    /// One above the offset of the highest one that the pass has removed.
    removed_below: Offset,
    pub(super) waiting: Option<WaitingTombstones>,
}

impl ExpiredTombstones {
    fn record(&mut self, offset: Offset, action: RecordAction) {
        match action {
            RecordAction::RemoveTombstone => self.removed_below = offset.plus(1),
            RecordAction::KeepForReplica { horizon_ms } => {
                let first_horizon_ms =
                    self.waiting.map_or(horizon_ms, |it| it.first_horizon_ms.min(horizon_ms));
                self.waiting = Some(WaitingTombstones { last_offset: offset, first_horizon_ms });
            }
            RecordAction::Keep | RecordAction::Remove => {}
        }
    }
}

/// The tombstones that a pass kept only because a replica lacks them.
#[derive(Debug, Clone, Copy)]
pub(super) struct WaitingTombstones {
    pub(super) last_offset: Offset,
    pub(super) first_horizon_ms: i64,
}

enum PassStage {
    /// Reading the compacted part from this offset on, to see whether a pass is needed at all.
    FindingTombstones(Offset),
    BuildingOffsetMap,
    Writing(Box<SegmentRewrite>),
    /// Waiting for a checkpoint to record the holes and the removed tombstones of this segment.
    AwaitingCheckpoint(Box<CompactedSegment>),
    /// Waiting for the spill thread to swap in a compacted segment.
    AwaitingSwap,
}

/// A log that is due for a pass.
pub(super) struct DueLog {
    pub(super) limits: CompactionConfig,
    /// Whether the pass is needed only if the log has a removable tombstone, which is unknown.
    pub(super) looks_for_tombstones: bool,
    /// If false, the pass only removes expired tombstones from the compacted part.
    pub(super) compacts_dirty_range: bool,
    /// The log's truncation count, read before the other fields were computed.
    pub(super) truncation_count: u64,
    pub(super) dirty: DirtyRange,
    pub(super) segments: Vec<SegmentInfo>,
}

impl CleanerPass {
    /// Starts a pass over the log's dirty range. Returns `None` if the log is removed or under
    /// repair, or if the range is no longer stable.
    pub(super) fn begin(
        log: Arc<LogInner>,
        time: CompactionTime,
        replica_wait_ms: i64,
        due: DueLog,
        keys: OffsetMap,
        spill: &Sender<SpillRequests>,
    ) -> Option<CleanerPass> {
        let DueLog { limits, looks_for_tombstones, truncation_count, dirty, segments, .. } = due;
        let (reader, observer) = (log.reader()?, log.observer()?);
        let all_aborts = observer.stable_aborts();
        // A truncation since the scan may have removed an abort and reopened its transaction.
        if all_aborts.stable_offset < dirty.upper {
            return None;
        }
        let oldest_snapshot = log.state().oldest_snapshot().unwrap_or(Offset(i64::MAX));
        let stage = match looks_for_tombstones {
            true => PassStage::FindingTombstones(reader.start_offset()),
            false => PassStage::BuildingOffsetMap,
        };
        Some(CleanerPass {
            _claim: DirectoryClaim::new(&log, spill)?,
            truncation_count,
            producers: observer.producers_last_offsets(),
            log,
            reader,
            horizon_ms: time.wall_ms.saturating_add(limits.delete_retention_ms),
            tombstones: TombstoneRules {
                now_ms: time.expiry_ms,
                clean_below: dirty.from,
                replicas: observer.replica_progress(),
                replica_wait_ms,
            },
            expired: ExpiredTombstones::default(),
            kept_tombstones: KeptTombstones::Absent,
            all_aborts,
            aborts: AbortedRanges::default(),
            transactions: UnendedTransactions::default(),
            oldest_snapshot,
            wants_snapshot: false,
            segments,
            upper: if due.compacts_dirty_range { dirty.upper } else { dirty.from },
            keys,
            leader_epoch: None,
            end: dirty.from,
            groups: VecDeque::new(),
            has_unreadable_batch: false,
            stage,
            decompressed: DecompressedBatch::default(),
            hashes: Vec::new(),
            keeps: Vec::new(),
        })
    }

    /// Runs one step of the current stage. `swap_outcome` is the spill thread's response, if it has
    /// arrived.
    pub(super) fn step(
        &mut self,
        context: &PassContext<'_>,
        swap_outcome: Option<SwapOutcome>,
    ) -> Result<PassProgress, PassError> {
        // The swap's outcome reports changes.
        if !self.is_swapping()
            && (self.log.is_removed() || self.log.state().truncation_count != self.truncation_count)
        {
            return Err(PassError::Changed);
        }
        match std::mem::replace(&mut self.stage, PassStage::BuildingOffsetMap) {
            PassStage::FindingTombstones(from) => self.find_tombstones(from, context),
            PassStage::BuildingOffsetMap => self.build_offset_map(context),
            PassStage::Writing(writing) => self.write(writing, context),
            PassStage::AwaitingCheckpoint(compacted) => Ok(self.request_swap(compacted, context)),
            PassStage::AwaitingSwap => self.await_swap(swap_outcome, context),
        }
    }

    /// Returns whether the pass occupies the spill thread's only slot for swaps.
    pub(super) fn is_swapping(&self) -> bool {
        matches!(self.stage, PassStage::AwaitingSwap)
    }

    pub(super) fn began_ms(&self) -> i64 {
        self.tombstones.now_ms
    }

    /// Returns whether the offset map had room for the whole dirty range.
    pub(super) fn covers_dirty_range(&self) -> bool {
        self.end >= self.upper
    }

    /// Returns a bound of the memory and the disk space that the pass holds between two groups.
    pub(super) fn held_bytes(&self) -> u64 {
        PASS_OVERHEAD_BYTES + self.keys.bytes() + self.log.size_bytes()
    }

    /// Deletes the segment that is not swapped in yet, if there is one.
    pub(super) fn abandon(&mut self, fs: &dyn FileSystem) -> Result<(), DiskError> {
        match std::mem::replace(&mut self.stage, PassStage::BuildingOffsetMap) {
            PassStage::Writing(writing) => Ok(writing.writer.discard()?),
            PassStage::AwaitingCheckpoint(compacted) => Ok(compacted.discard(fs)?),
            PassStage::FindingTombstones(_)
            | PassStage::BuildingOffsetMap
            | PassStage::AwaitingSwap => Ok(()),
        }
    }

    /// Reads the batches of one step, and loads the aborted transactions that overlap them.
    fn read_step(
        &mut self,
        from: Offset,
        upper: Offset,
        context: &PassContext<'_>,
    ) -> Result<(Vec<Entry>, u64), PassError> {
        let (batches, bytes) = read(&self.reader, from, upper, context)?;
        let end = batches.last().map_or(from, |last| last.batch_header().next_offset());
        let StableAborts { recent, files, .. } = &self.all_aborts;
        let mut aborts = context.shared.aborts.read(&self.log, files, &(from..end))?;
        aborts.extend(recent.iter().filter(|abort| abort.overlaps(&(from..end))));
        // A file that was rebuilt after retention deleted these batches lacks their transactions.
        if from < self.reader.start_offset() {
            return Err(PassError::Changed);
        }
        self.aborts = AbortedRanges::new(&aborts);
        Ok((batches, bytes))
    }

    /// Reads one step of the compacted part. Only a batch with a delete horizon has tombstones
    /// there.
    fn find_tombstones(
        &mut self,
        from: Offset,
        context: &PassContext<'_>,
    ) -> Result<PassProgress, PassError> {
        if self.kept_tombstones.may_be_removable(&self.tombstones) {
            self.kept_tombstones = KeptTombstones::Absent; // the rewrite finds them again
            return Ok(PassProgress::Worked(0));
        }
        if from >= self.end {
            return Ok(PassProgress::NothingToRemove);
        }
        let (batches, bytes) = self.read_step(from, self.end, context)?;
        metrics(context).cleaner_read_bytes.inc_by(bytes);
        for batch in batches {
            let header = batch.batch_header();
            self.stage = PassStage::FindingTombstones(header.next_offset());
            if let Some(horizon_ms) = header.delete_horizon_ms()
                && !header.is_control()
                && self.decompress(&batch, context)
                && let Some(first) = self.decompressed.records.iter().find(|it| !it.has_value)
            {
                let offset = header.base_offset.plus(i64::from(first.offset_delta));
                self.kept_tombstones.add(offset, horizon_ms);
            }
        }
        Ok(PassProgress::Worked(bytes))
    }

    // ---- stage 1: build the offset map

    fn build_offset_map(&mut self, context: &PassContext<'_>) -> Result<PassProgress, PassError> {
        if self.end >= self.upper {
            return self.begin_rewrite(context);
        }
        let (batches, bytes) = self.read_step(self.end, self.upper, context)?;
        metrics(context).cleaner_read_bytes.inc_by(bytes);
        for batch in batches {
            if !self.map_batch_keys(&batch, context) {
                return self.begin_rewrite(context);
            }
            self.end = batch.batch_header().next_offset();
        }
        Ok(PassProgress::Worked(bytes))
    }

    /// Adds a batch's keys to the offset map. Returns false if they do not fit.
    fn map_batch_keys(&mut self, batch: &Entry, context: &PassContext<'_>) -> bool {
        let batch_header = batch.batch_header();
        let action = self.retain(self.upper).batch_action(&batch_header, &self.aborts);
        if action != BatchAction::FilterRecords || !self.decompress(batch, context) {
            return true;
        }
        if self.decompressed.records.len() > self.keys.remaining_capacity() {
            return false;
        }
        let CleanerPass { decompressed, keys, hashes, .. } = self;
        for records in decompressed.records.chunks(KEYS_AT_ONCE) {
            hash_keys(keys, decompressed, records, hashes);
            for (record, key) in records.iter().zip(&*hashes) {
                if let Some(key) = key {
                    keys.put(*key, batch_header.base_offset.plus(i64::from(record.offset_delta)));
                }
            }
        }
        true
    }

    // ---- stage 2: rewrite the segments

    fn begin_rewrite(&mut self, context: &PassContext<'_>) -> Result<PassProgress, PassError> {
        self.groups = groups(&self.segments, self.end, self.segment_bytes()).into();
        let Some(last) = self.groups.back() else { return Ok(self.finish(context)) };
        {
            let mut state = self.log.state();
            if state.truncation_count != self.truncation_count {
                return Err(PassError::Changed);
            }
            state.expect_holes(last.end);
        }
        self.next_group(context)
    }

    fn next_group(&mut self, context: &PassContext<'_>) -> Result<PassProgress, PassError> {
        let start = self.reader.start_offset();
        // Skip groups below the log start offset; they are about to be deleted.
        while self.groups.pop_front_if(|group| group.end <= start).is_some() {}
        let Some(group) = self.groups.pop_front() else { return Ok(self.finish(context)) };
        let dir = partition_dir(&context.shared.config, self.log.id);
        let interval_bytes = self.log.settings().index_interval();
        let (base, end) = (group.base, group.end);
        let writer =
            CompactedWriter::create(&context.shared.files, &dir, base, end, interval_bytes)?;
        let is_merge =
            self.segments.iter().all(|segment| segment.base != base || segment.end != end);
        let rewrite = SegmentRewrite::new(group, writer, base.max(start), is_merge);
        self.stage = PassStage::Writing(Box::new(rewrite));
        Ok(PassProgress::Worked(0))
    }

    /// Returns the maximum size of a rewritten segment.
    fn segment_bytes(&self) -> u64 {
        self.log.settings().segment_bytes.min(i32::MAX as u64)
    }

    fn write(
        &mut self,
        mut writing: Box<SegmentRewrite>,
        context: &PassContext<'_>,
    ) -> Result<PassProgress, PassError> {
        let step = writing.next_step();
        if step == RewriteStep::Finish {
            return self.finish_group(*writing, context);
        }
        let before = writing.writer.bytes();
        let is_write = !matches!(step, RewriteStep::Filter(_));
        if is_write && !writing.has_released_space && !has_room(before, STEP_BYTES, context) {
            writing.has_released_space = true;
            self.stage = PassStage::Writing(writing);
            return Ok(PassProgress::NeedsSpace);
        }
        let done = self.write_some(&mut writing, step, context);
        let written = writing.writer.bytes() - before;
        // Restore the stage before returning an error, so that `abandon` can delete the partial
        // segment.
        self.stage = PassStage::Writing(writing);
        let read = done?;
        metrics(context).cleaner_read_bytes.inc_by(read);
        metrics(context).cleaner_written_bytes.inc_by(written);
        Ok(PassProgress::Worked(read + written))
    }

    /// Returns the bytes read.
    fn write_some(
        &mut self,
        writing: &mut SegmentRewrite,
        step: RewriteStep,
        context: &PassContext<'_>,
    ) -> Result<u64, PassError> {
        let (output, read_bytes) = match step {
            RewriteStep::Filter(rest) => {
                let (batches, bytes) = self.read_step(rest.start, rest.end, context)?;
                for batch in batches {
                    let ends_segment = batch.batch_header().next_offset() == rest.end;
                    writing.on_filtered(&batch, self.filter_batch(&batch, ends_segment, context));
                }
                return Ok(bytes);
            }
            RewriteStep::Copy(unchanged) => {
                let (batches, bytes) = read(&self.reader, unchanged.start, unchanged.end, context)?;
                writing.on_copied(&batches);
                (batches, bytes)
            }
            RewriteStep::WriteRetained => (writing.take_retained(), 0),
            RewriteStep::Finish => unreachable!("a finished rewrite has nothing to write"),
        };
        let output_bytes = output.iter().map(|batch| batch.len() as u64).sum();
        if !has_room(writing.writer.bytes(), output_bytes, context) {
            let path = partition_dir(&context.shared.config, self.log.id);
            return Err(DiskError::DiskFull { path }.into());
        }
        writing.write(output, context.shared.disk_load.background_bytes_max())?;
        Ok(read_bytes)
    }

    /// Returns what compaction retains of a batch, or `None` if the whole batch is dropped.
    fn filter_batch(
        &mut self,
        batch: &Entry,
        ends_segment: bool,
        context: &PassContext<'_>,
    ) -> Option<Entry> {
        let batch_header = batch.batch_header();
        // Keep the first batch of each leader epoch: startup may have to rebuild the leader epoch
        // cache from the batches.
        let begins_epoch =
            self.leader_epoch.replace(batch_header.leader_epoch) != Some(batch_header.leader_epoch);
        let is_needed =
            ends_segment || begins_epoch || self.producers.contains(&batch_header.last_offset());
        let retained = match self.retain(self.end).batch_action(&batch_header, &self.aborts) {
            BatchAction::IsMarker => return self.filter_marker(batch, is_needed, context),
            BatchAction::Keep => Some(batch.clone()),
            BatchAction::IsEmpty => is_needed.then(|| batch.clone()),
            BatchAction::IsAborted => {
                let records = u64::try_from(batch_header.records_count).unwrap_or(0);
                metrics(context).cleaner_removed_records.inc_by(records);
                is_needed.then(|| context.rewriter.empty(batch))
            }
            BatchAction::FilterRecords => self.filter_records(batch, is_needed, context),
        };
        self.transactions.on_batch(&batch_header, retained.is_some());
        retained
    }

    /// Returns what compaction retains of a control batch: all of it or nothing, because an empty
    /// one would not tell the outcome.
    fn filter_marker(
        &mut self,
        batch: &Entry,
        is_needed: bool,
        context: &PassContext<'_>,
    ) -> Option<Entry> {
        let batch_header = batch.batch_header();
        let offset = batch_header.base_offset;
        let Some(marker) = EndTxnMarker::in_batch(batch).filter(|_| offset < self.end) else {
            return Some(batch.clone());
        };
        let batches = self.transactions.on_marker(batch_header.producer_id);
        let action = MarkerAction::of(marker.result, batches, batch_header.delete_horizon_ms());
        let is_replayed = offset >= self.oldest_snapshot;
        self.wants_snapshot |= is_replayed && action != MarkerAction::Keep;
        match action {
            MarkerAction::StartHorizon if self.decompress(batch, context) => {
                let (keeps, horizon_ms) = (&[true], Some(self.horizon_ms));
                Some(context.rewriter.rewrite(batch, &self.decompressed, keeps, horizon_ms))
            }
            MarkerAction::Expire { horizon_ms } if !is_needed && !is_replayed => {
                let action = self.tombstones.action(offset, horizon_ms);
                self.expired.record(offset, action);
                metrics(context).cleaner_removed_records.inc_by(u64::from(!action.keeps()));
                action.keeps().then(|| batch.clone())
            }
            MarkerAction::Keep | MarkerAction::StartHorizon | MarkerAction::Expire { .. } => {
                Some(batch.clone())
            }
        }
    }

    /// Returns the batch with only the records that compaction retains. Returns `None` if there are
    /// none, unless the batch itself is needed.
    fn filter_records(
        &mut self,
        batch: &Entry,
        is_needed: bool,
        context: &PassContext<'_>,
    ) -> Option<Entry> {
        let batch_header = batch.batch_header();
        if !self.decompress(batch, context) {
            if !self.has_unreadable_batch {
                let partition = context.shared.config.names.partition(self.log.id);
                let offset = batch_header.base_offset.0;
                tracing::warn!(
                    partition,
                    offset,
                    "compaction keeps a batch that it can't decode; follow the LogDamaged runbook"
                );
            }
            self.has_unreadable_batch = true;
            metrics(context).cleaner_unread_batches.inc();
            return Some(batch.clone());
        }
        let (kept, starts_horizon) =
            self.select_records(batch_header.base_offset, batch_header.delete_horizon_ms());
        metrics(context).cleaner_removed_records.inc_by((self.keeps.len() - kept) as u64);
        let horizon_ms = starts_horizon.then_some(self.horizon_ms);
        match kept {
            0 => is_needed.then(|| context.rewriter.empty(batch)),
            kept if kept == self.keeps.len() && horizon_ms.is_none() => Some(batch.clone()),
            _ => Some(context.rewriter.rewrite(batch, &self.decompressed, &self.keeps, horizon_ms)),
        }
    }

    /// Decompresses a batch. A batch with more records than the offset map can hold counts as
    /// unreadable, as it did when the map was built, because the keys that its tombstones delete
    /// are unknown.
    fn decompress(&mut self, batch: &Entry, context: &PassContext<'_>) -> bool {
        context.rewriter.decompress(batch, &mut self.decompressed)
            && self.decompressed.records.len() <= self.keys.capacity()
    }

    /// Decides which records of the decompressed batch to keep. Returns how many are kept, and
    /// whether the batch needs a delete horizon for a tombstone.
    fn select_records(&mut self, base: Offset, delete_horizon_ms: Option<i64>) -> (usize, bool) {
        let CleanerPass { decompressed, keys, hashes, keeps, expired, kept_tombstones, .. } = self;
        let horizon_ms = delete_horizon_ms.unwrap_or(self.horizon_ms);
        let (end, tombstones, keeps_tombstones) =
            (self.end, self.tombstones, self.has_unreadable_batch);
        let retain = RecordFilter { keys, end, tombstones, keeps_tombstones };
        keeps.clear();
        let mut starts_horizon = false;
        for records in decompressed.records.chunks(KEYS_AT_ONCE) {
            hash_keys(keys, decompressed, records, hashes);
            for (record, key) in records.iter().zip(&*hashes) {
                let candidate = RecordInfo {
                    offset: base.plus(i64::from(record.offset_delta)),
                    key: *key,
                    has_value: record.has_value,
                };
                let action = retain.action(&candidate, delete_horizon_ms);
                expired.record(candidate.offset, action);
                let is_kept = action.keeps();
                starts_horizon |= is_kept && retain.starts_horizon(&candidate, delete_horizon_ms);
                if is_kept && !record.has_value && candidate.offset < end && !keeps_tombstones {
                    kept_tombstones.add(candidate.offset, horizon_ms);
                }
                keeps.push(is_kept);
            }
        }
        (keeps.iter().filter(|is_kept| **is_kept).count(), starts_horizon)
    }

    fn retain(&self, end: Offset) -> RecordFilter<'_> {
        let keeps_tombstones = self.has_unreadable_batch;
        RecordFilter { keys: &self.keys, end, tombstones: self.tombstones, keeps_tombstones }
    }

    // ---- stage 3: swap in a rewritten segment, once a checkpoint allows that

    fn finish_group(
        &mut self,
        writing: SegmentRewrite,
        context: &PassContext<'_>,
    ) -> Result<PassProgress, PassError> {
        if !writing.has_changed {
            writing.writer.discard()?;
            return self.next_group(context);
        }
        let SegmentGroup { base, end } = writing.group;
        let compacted = match writing.writer.finish() {
            Ok(compacted) => compacted,
            Err(error @ SegmentError::Fatal(_)) => return Err(error.into()),
            Err(error) => {
                let dir = partition_dir(&context.shared.config, self.log.id);
                discard_output(&*context.shared.fs, &dir, base..end)?;
                return Err(error.into());
            }
        };
        self.stage = PassStage::AwaitingCheckpoint(Box::new(compacted));
        self.record_removed_tombstones()?;
        if self.is_checkpointed(end) {
            return Ok(PassProgress::Worked(0));
        }
        // The cleaner may postpone the pass, and `held_bytes` doesn't count these.
        self.decompressed = DecompressedBatch::default();
        self.hashes = Vec::new();
        self.keeps = Vec::new();
        Ok(PassProgress::NeedsCheckpoint)
    }

    /// Makes the next checkpoint cover the tombstones that the pass has left out so far.
    fn record_removed_tombstones(&self) -> Result<(), PassError> {
        let removed_below = self.expired.removed_below;
        assert!(
            removed_below <= self.end,
            "compaction removed tombstones up to offset {removed_below}, but its offset map ends \
             at {}",
            self.end
        );
        let mut state = self.log.state();
        if state.truncation_count != self.truncation_count {
            return Err(PassError::Changed);
        }
        state.on_tombstones_removed(removed_below);
        Ok(())
    }

    /// Returns whether the durable checkpoint allows holes below `end`, and covers the removed
    /// tombstones.
    fn is_checkpointed(&self, end: Offset) -> bool {
        let entry = &self.log.state().entry;
        entry.holes_below >= end && entry.tombstones_removed_below >= self.expired.removed_below
    }

    fn request_swap(
        &mut self,
        compacted: Box<CompactedSegment>,
        context: &PassContext<'_>,
    ) -> PassProgress {
        if !self.is_checkpointed(compacted.end()) {
            self.stage = PassStage::AwaitingCheckpoint(compacted);
            return PassProgress::Waiting;
        }
        let (log, truncation_count) = (Arc::clone(&self.log), self.truncation_count);
        let swap = Some(SwapJob { log, truncation_count, compacted: *compacted });
        context.shared.spill.send(SpillRequests { swap, ..Default::default() });
        self.stage = PassStage::AwaitingSwap;
        PassProgress::Worked(0)
    }

    fn await_swap(
        &mut self,
        outcome: Option<SwapOutcome>,
        context: &PassContext<'_>,
    ) -> Result<PassProgress, PassError> {
        match outcome {
            None => {
                self.stage = PassStage::AwaitingSwap;
                Ok(PassProgress::Waiting)
            }
            Some(SwapOutcome::Swapped) => self.next_group(context),
            Some(SwapOutcome::Stale) => Err(PassError::Changed),
            Some(SwapOutcome::Failed(error)) => Err(PassError::Disk(error)),
        }
    }

    /// The cleaner requests the checkpoint that records this, at the latest when the run ends.
    fn finish(&mut self, context: &PassContext<'_>) -> PassProgress {
        let mut state = self.log.state();
        if state.truncation_count == self.truncation_count && self.end <= state.holes_below {
            state.on_cleaned(self.end);
            state.is_snapshot_wanted |= self.wants_snapshot;
            let logs = BTreeSet::from([self.log.id]);
            context.shared.spill.send(SpillRequests { logs, ..Default::default() });
        }
        PassProgress::Done
    }
}

/// Returns whether the disk has room for `next_bytes` of output after `written_bytes`.
fn has_room(written_bytes: u64, next_bytes: u64, context: &PassContext<'_>) -> bool {
    let wal_bytes = 2 * context.shared.config.file_bytes;
    context.shared.disk_space.free_bytes()
        >= free_bytes_needed(written_bytes, next_bytes, wal_bytes)
}

/// Hashes the keys of one chunk of a batch's records into `hashes`.
fn hash_keys(
    keys: &OffsetMap,
    decompressed: &DecompressedBatch,
    records: &[DecompressedRecord],
    hashes: &mut Vec<Option<KeyHash>>,
) {
    assert!(
        records.len() <= KEYS_AT_ONCE,
        "the log cleaner took {} records at once; the limit is {KEYS_AT_ONCE}",
        records.len()
    );
    hashes.clear();
    hashes.extend(records.iter().map(|record| decompressed.key(record).map(|key| keys.hash(key))));
}

fn metrics<'a>(context: &PassContext<'a>) -> &'a WalMetrics {
    &context.shared.metrics
}

/// Reads whole batches from `from` on, at least one and none beyond `upper`. Returns the batches
/// and their total size.
fn read(
    reader: &SegmentReader,
    from: Offset,
    upper: Offset,
    context: &PassContext<'_>,
) -> Result<(Vec<Entry>, u64), PassError> {
    let max_bytes = context.shared.disk_load.background_bytes_max().min(STEP_BYTES) as usize;
    let chunks = reader.read(from, upper, max_bytes, true)?;
    let mut batches = Vec::new();
    let mut bytes = 0;
    for chunk in &chunks {
        bytes += chunk.len() as u64;
        batches.extend(batches_in(chunk));
    }
    match batches.is_empty() {
        true => Err(PassError::Unreadable(ReadError::Damaged { range: from..upper })),
        false => Ok((batches, bytes)),
    }
}
