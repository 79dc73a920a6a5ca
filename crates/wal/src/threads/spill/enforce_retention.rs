//! Applies retention and deletes removed partitions. Only the spill thread opens and deletes
//! segments.
//!
//! A log start offset advances first in memory, then in the checkpoint, and only then are segments
//! deleted. So recovery from any checkpoint finds all records from that checkpoint's log start
//! offset on.

use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::{Ordering, fence},
    },
};

use tidelog_journal::error::{DiskError, Fatal};
use tidelog_types::{
    BatchHeader, Offset, TopicIdPartition,
    backup::SparedRecords,
    retention_hold::{Hold, RetentionLimits},
};

use super::{Spill, SpillPass, observe_high_watermark};
use crate::{
    common::{config::LogSettings, fs_ops::SegmentError, paths::partition_dir},
    decisions::retention::{RetentionCheck, removable_below},
    files::segment::{RollTracker, SegmentAge, Segments, roll_tracker},
    shared::{
        lifecycle::Lifecycle,
        log::LogInner,
        requests::{DeletedPartition, RemoverRequests},
    },
    sync::lock,
};

/// The maximum number of segments that one pass deletes. Each costs two renames and up to one sync,
/// and nothing is spilled meanwhile.
const DROPPED_SEGMENTS_PER_PASS: usize = 64;
/// The number of logs checked for retention per step, between checks for other work.
const LOGS_PER_STEP: usize = 64;

/// A retention scan in progress.
#[derive(Debug)]
pub(super) struct RetentionScan {
    check: RetentionCheck,
    remaining: VecDeque<Arc<LogInner>>,
}

/// A consistent snapshot of a log's end, for one retention check.
struct LogEndSnapshot {
    /// The partition's truncation count when the snapshot was taken.
    truncation_count: u64,
    log_end: Offset,
    spilled_end: Offset,
    /// The offset above which nothing may be deleted: the lower of the high watermark and the
    /// durable end offset.
    bound: Offset,
    unspilled: UnspilledSegments,
}

/// A log's unspilled batches, grouped by the segments that they will be written to.
#[derive(Debug, Default, PartialEq, Eq)]
struct UnspilledSegments {
    /// The batches that will extend the last segment on disk.
    first: Option<SegmentAge>,
    rest: Vec<SegmentAge>,
}

impl Spill {
    /// Checks a few logs if a retention scan is requested or in progress. Returns whether the scan
    /// is still unfinished.
    pub(super) fn step_retention(&mut self) -> bool {
        // A scan in progress finishes with its own time, and the request is dropped, unless it
        // covers more logs.
        if let Some(check) = self.requests.retention.take()
            && self
                .retention_scan
                .as_ref()
                .is_none_or(|it| it.check.is_for_holds && !check.is_for_holds)
        {
            let mut remaining = VecDeque::from(self.shared.logs.all());
            remaining.retain(|log| !check.is_for_holds || log.settings().hold_cap.is_some());
            let (remaining, deferred) = remaining.into_iter().partition(|log| log.has_summaries());
            self.retention_scan = Some(RetentionScan { check, remaining });
            if !check.is_for_holds {
                self.deferred_retention = Some(RetentionScan { check, remaining: deferred });
            }
        }
        let scan = self.retention_scan.take().or_else(|| self.resume_retention());
        let Some(mut scan) = scan else { return false };
        for _ in 0..LOGS_PER_STEP {
            let Some(log) = scan.remaining.pop_front() else {
                if !scan.check.is_for_holds {
                    self.shared.metrics.retention_last_run.set(scan.check.now_ms / 1000);
                }
                return false;
            };
            self.apply_retention(&log, scan.check);
        }
        self.retention_scan = Some(scan);
        true
    }

    /// Returns a scan of the skipped logs whose summaries have been loaded since.
    fn resume_retention(&mut self) -> Option<RetentionScan> {
        let deferred = self.deferred_retention.as_mut()?;
        let (remaining, lacking): (VecDeque<_>, _) =
            deferred.remaining.drain(..).partition(|log| log.has_summaries());
        deferred.remaining = lacking;
        (!remaining.is_empty()).then_some(RetentionScan { check: deferred.check, remaining })
    }

    /// Advances one log's start offset past the segments that retention may delete.
    fn apply_retention(&self, log: &Arc<LogInner>, check: RetentionCheck) {
        let (settings, now_ms) = (log.settings(), check.now_ms);
        let limits = self.limits_of(log, &settings);
        if !limits.is_limited() || log.is_removed() {
            return;
        }
        let found = self.roll_tracker(log).and_then(|roll_tracker| {
            let Some(log_end) = snapshot_log_end(log, roll_tracker) else { return Ok(None) };
            let segments = self.segments.get(&log.id);
            if segments.is_some_and(|segments| segments.end_offset() > log_end.spilled_end) {
                return Ok(None); // left over from a failed pass
            }
            let hold = settings
                .hold_cap
                .and_then(|cap| Some(Hold { from: log.observer()?.held_from()?, cap }));
            if hold.is_some_and(|hold| log_end.unspilled.has_expired(hold.from, limits, now_ms)) {
                // The cap counts from the time of their file.
                self.shared.mailbox.request_spill_of(log);
            }
            let check = |limits| removable(segments, &log_end, limits, hold, &settings, now_ms);
            let spared = settings.restored_ms.map(|restored_ms| {
                let end_offset = log.observer().and_then(|it| it.restored_end_offset());
                SparedRecords { restored_ms, end_offset }
            });
            let to = match check(limits)? {
                Some(to)
                    if spared.is_some_and(|it| it.must_stay(to, limits.retention_ms, now_ms)) =>
                {
                    check(RetentionLimits { retention_ms: -1, ..limits })?
                }
                to => to,
            };
            Ok(to.map(|to| (log_end, to)))
        });
        match found {
            Ok(Some((_, to))) if settings.is_tiered => {
                log.observer().iter().for_each(|observer| observer.on_deletable(to, &settings));
            }
            Ok(Some((_, to))) if log.observer().is_some_and(|it| it.defers_log_start(to)) => {}
            Ok(Some((log_end, to))) => self.raise_log_start(log, &log_end, to),
            // A group may need records again that an earlier check has found deletable.
            Ok(None) if settings.is_tiered && settings.hold_cap.is_some() => {
                log.observer().iter().for_each(|it| it.on_deletable(Offset::ZERO, &settings));
            }
            Ok(None) => {}
            Err(_) if check.is_for_holds => {} // the next check of all logs warns
            Err(error) => {
                tracing::warn!(
                    partition = self.shared.config.names.partition(log.id),
                    %error,
                    "cannot determine the age of segments, so this retention check skips the \
                     partition"
                );
            }
        }
    }

    /// Returns the limits that a replica applies itself. A follower leaves the others to its
    /// leader, but on a full disk it doesn't fetch, so it never learns the leader's log start.
    fn limits_of(&self, log: &LogInner, settings: &LogSettings) -> RetentionLimits {
        let is_leader = log.observer().is_some_and(|observer| observer.is_leader());
        let applies = is_leader
            || settings.hold_cap.is_none()
            || self.shared.disk_space.is_data_volume_full();
        let applies_time = is_leader || settings.is_tiered || self.shared.disk_space.is_full();
        RetentionLimits {
            retention_ms: if applies && applies_time { settings.retention_ms } else { -1 },
            retention_bytes: if applies { settings.retention_bytes } else { -1 },
        }
    }

    /// Returns a tracker that predicts the segments of the log's unspilled batches. Reads the disk
    /// only if there are any.
    fn roll_tracker(&self, log: &LogInner) -> io::Result<RollTracker> {
        let is_needed = log.state().tail.unspilled().next().is_some();
        let reader = log.reader().filter(|_| is_needed);
        let dir = partition_dir(&self.shared.config, log.id);
        roll_tracker(reader.as_deref(), &self.shared.files, &dir, &log.settings().into())
    }

    fn raise_log_start(&self, log: &Arc<LogInner>, snapshot: &LogEndSnapshot, to: Offset) {
        {
            let mut state = log.state();
            let is_unchanged =
                state.truncation_count == snapshot.truncation_count && !log.is_removed();
            if !is_unchanged || to <= state.log_start {
                return;
            }
            assert!(
                to <= state.durable_end,
                "retention would delete up to offset {to}, beyond durable offset {}",
                state.durable_end
            );
            state.log_start = to;
        }
        tracing::debug!(
            partition = self.shared.config.names.partition(log.id),
            log_start = to.0,
            "retention advanced the log start offset"
        );
        self.shared.logs.wait_for_log_start(log, to, Box::new(|| {}));
        self.shared.mailbox.request_spill_of(log);
    }

    /// Returns whether a checkpoint alone, without a spill, would allow files to be deleted.
    pub(super) fn can_reclaim_space(&self) -> bool {
        let frees_files = |log: &Arc<LogInner>| match log.life.stage() {
            Lifecycle::Removed => true,
            Lifecycle::Deleting | Lifecycle::Deleted => false,
            Lifecycle::Open | Lifecycle::Stray => {
                let state = log.state();
                state.segment_truncation.is_some() && !state.has_pending_truncation()
            }
        };
        !self.shared.shutdown.is_writer_done()
            && (self.has_undropped
                || self.shared.logs.has_log_start_waits()
                || self.shared.logs.all().iter().any(frees_files))
    }

    /// Truncates the batches that a pass wrote before the disk filled up. They will be written
    /// again anyway, and they occupy space needed for the checkpoint that lets other files be
    /// deleted.
    pub(super) fn undo_partial_spill(&mut self) -> Result<(), Fatal> {
        for log in self.shared.logs.all() {
            let Some(segments) = self.segments.get_mut(&log.id) else { continue };
            let (spilled_end, is_truncating) = {
                let state = log.state();
                (state.spilled_end, state.segment_truncation.is_some())
            };
            // Skip logs with a pending segment truncation: their extra batches can go only once the
            // checkpoint no longer relies on them.
            let has_more = (segments.start_offset()..segments.end_offset()).contains(&spilled_end);
            if is_truncating || !has_more {
                continue;
            }
            match segments.truncate(spilled_end) {
                Err(SegmentError::Fatal(fatal)) => return Err(fatal),
                Err(error) => tracing::warn!(
                    partition = self.shared.config.names.partition(log.id),
                    %error,
                    "cannot free disk space now: truncating the partition's segments failed"
                ),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Deletes the segments below these log start offsets. Skips logs that have been truncated
    /// since.
    pub(super) fn drop_segments(
        &mut self,
        log_starts: Vec<(TopicIdPartition, Offset)>,
        pass: &SpillPass,
    ) -> Result<(), DiskError> {
        // On a full disk, no write is waiting for the spill.
        let mut segments_left =
            if pass.is_reclaim { usize::MAX } else { DROPPED_SEGMENTS_PER_PASS };
        self.has_undropped = false;
        for (id, log_start) in log_starts {
            let Some(segments) = self.segments.get_mut(&id) else { continue };
            let log = &pass.logs[&id];
            let log_start = {
                let state = log.state();
                if state.segment_truncation.is_some() {
                    continue;
                }
                log_start.min(state.spilled_end).min(segments.end_offset())
            };
            if log_start <= segments.start_offset() {
                continue;
            }
            if log_start == segments.end_offset() {
                // The active early file is deleted too, so end it. Batches already assigned to it
                // are copied at the next spill.
                log.state().end_early_file();
            }
            let reader = segments.reader();
            let (to, bytes) = reader.oldest_below(log_start, segments_left);
            let dropped = segments.drop_below(to, log.settings().file_delete_delay)?.len();
            segments_left -= dropped;
            log.update_segment_bytes();
            self.shared.metrics.dropped_segments.inc_by(dropped as u64);
            self.shared.metrics.dropped_bytes.inc_by(bytes);
            if to < log_start {
                self.has_undropped = true;
                self.shared.mailbox.request_checkpoint();
                break;
            }
        }
        Ok(())
    }

    /// Schedules the files of removed partitions for deletion. Once they are deleted, drops the
    /// logs so that their ids can be reused.
    pub(super) fn remove_partitions(
        &mut self,
        ids: &[TopicIdPartition],
        removal_sequence: u64,
        pass: &SpillPass,
    ) -> Result<(), DiskError> {
        fence(Ordering::SeqCst);
        let is_ahead = self.shared.queue.removal_ahead.load(Ordering::SeqCst);
        if is_ahead && self.shared.queue.durable_sequence() > removal_sequence {
            self.shared.mailbox.request_checkpoint(); // the writer may have missed the flag
        }
        for id in ids {
            let log = &pass.logs[id];
            match log.life.stage() {
                Lifecycle::Open | Lifecycle::Stray => {
                    unreachable!("a checkpoint has recorded the removal of {id}, which is in use")
                }
                Lifecycle::Removed => {
                    // If the directory is claimed, the end of the claim requests another
                    // checkpoint.
                    if log.life.begin_deleting() {
                        self.release_removed_log(log)?;
                    }
                }
                Lifecycle::Deleting => {}
                Lifecycle::Deleted => {
                    lock(&self.shared.logs.removal_entries).insert(*id, removal_sequence);
                    self.shared.logs.lock().remove(id);
                }
            }
        }
        Ok(())
    }

    /// Frees a removed log's memory, and hands its directory to the remover.
    fn release_removed_log(&mut self, log: &Arc<LogInner>) -> Result<(), Fatal> {
        let (bytes, early_files) = {
            let mut state = log.state();
            state.end_early_file();
            (state.tail.clear(), std::mem::take(&mut state.early_files))
        };
        self.shared.budget.release(0, bytes);
        let segments = self.segments.remove(&log.id);
        self.unneeded_early_files.extend(early_files);
        self.release_early_files()?;
        self.evictable.retain(|evictable| {
            let stays = evictable.log.id != log.id;
            assert!(
                stays || evictable.bytes <= self.evictable_bytes,
                "cannot release {} cached bytes: only {} are evictable",
                evictable.bytes,
                self.evictable_bytes
            );
            self.evictable_bytes -= if stays { 0 } else { evictable.bytes };
            stays
        });
        let reusable = segments.map(Segments::abandon).unwrap_or_default();
        let log = Arc::clone(log);
        let partitions = VecDeque::from([DeletedPartition { log, reusable, names: Vec::new() }]);
        self.shared.remover.send(RemoverRequests { partitions });
        Ok(())
    }
}

/// Takes a snapshot of a log's end, or returns `None` if retention must not delete anything from it
/// now.
fn snapshot_log_end(log: &LogInner, roll_tracker: RollTracker) -> Option<LogEndSnapshot> {
    let (truncation_count, high_watermark) = observe_high_watermark(log)?;
    let state = log.state();
    let is_truncating = state.truncation_count != truncation_count
        || state.segment_truncation.is_some()
        || state.has_pending_truncation();
    if is_truncating || state.is_suspect {
        return None;
    }
    Some(LogEndSnapshot {
        truncation_count,
        log_end: state.log_end,
        spilled_end: state.spilled_end,
        bound: high_watermark.min(state.durable_end),
        unspilled: UnspilledSegments::of(
            state.tail.unspilled().map(|entry| entry.entry.batch_header()),
            roll_tracker,
        ),
    })
}

impl UnspilledSegments {
    fn of(
        batches: impl Iterator<Item = BatchHeader>,
        mut roll_tracker: RollTracker,
    ) -> UnspilledSegments {
        let mut unspilled = UnspilledSegments::default();
        for batch in batches {
            let segment = SegmentAge {
                end: batch.next_offset(),
                bytes: batch.batch_bytes() as u64,
                // The age of an unspilled batch without a timestamp is unknown.
                newest_ms: Some(batch.latest_timestamp()).filter(|newest_ms| *newest_ms >= 0),
                // Only a file has an arrival time.
                arrived_ms: Some(i64::MAX),
            };
            let rolls = roll_tracker.add(&batch).is_some();
            match unspilled.rest.last_mut() {
                Some(last) if !rolls => *last = last.merge(segment),
                None if !rolls => {
                    let first = unspilled.first.map_or(segment, |first| first.merge(segment));
                    unspilled.first = Some(first);
                }
                _ => unspilled.rest.push(segment),
            }
        }
        unspilled
    }

    /// Returns whether a segment with offsets from `from` on has expired.
    fn has_expired(&self, from: Offset, limits: RetentionLimits, now_ms: i64) -> bool {
        self.first.iter().chain(&self.rest).any(|it| it.end > from && it.is_expired(limits, now_ms))
    }

    fn bytes(&self) -> u64 {
        self.first.iter().chain(&self.rest).map(|segment| segment.bytes).sum()
    }
}

fn removable(
    segments: Option<&Segments>,
    snapshot: &LogEndSnapshot,
    limits: RetentionLimits,
    hold: Option<Hold>,
    settings: &LogSettings,
    now_ms: i64,
) -> io::Result<Option<Offset>> {
    let total_bytes = segments.map_or(0, Segments::bytes) + snapshot.unspilled.bytes();
    // As in Kafka, a future timestamp doesn't keep uploaded records on the disk (KAFKA-20609).
    let timestamp_max_ms = if settings.is_uploaded { now_ms } else { i64::MAX };
    let ages = segments
        .map(|it| it.ages(limits.retention_ms >= 0, hold.map(|it| it.from), timestamp_max_ms));
    let on_disk = ages.as_ref().map_or(0, ExactSizeIterator::len);
    let candidates = (1..).zip(ages.into_iter().flatten()).map(|(number, age)| {
        let segment = age?;
        let extension = snapshot.unspilled.first.filter(|_| number == on_disk);
        Ok(extension.map_or(segment, |more| segment.merge(more)))
    });
    let count = on_disk + snapshot.unspilled.rest.len();
    let candidates = candidates.chain(snapshot.unspilled.rest.iter().copied().map(Ok));
    // A damaged range after the last batch counts as part of the last segment.
    let candidates = (1..).zip(candidates).map(|(number, segment)| match segment {
        Ok(segment) if number == count => Ok(SegmentAge { end: snapshot.log_end, ..segment }),
        segment => segment,
    });
    removable_below(candidates, total_bytes, snapshot.bound, limits, hold, now_ms)
}
