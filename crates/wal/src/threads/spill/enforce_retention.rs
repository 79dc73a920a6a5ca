//! Applies retention and deletes removed partitions. Only the spill thread opens and deletes
//! segments.
//!
//! A log start offset advances first in memory, then in the checkpoint, and only then are segments
//! deleted. So recovery from any checkpoint finds all records from that checkpoint's log start
//! offset on.

use std::{
    cell::Cell,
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
    retention_hold::{FUTURE_DATE_MIN_MS, Hold, RetentionLimits},
};

use super::{Spill, SpillPass, observe_high_watermark};
use crate::{
    common::{config::LogSettings, paths::partition_dir},
    decisions::retention::{Grace, RetentionCheck, removable_below},
    files::segment::{RollTracker, SegmentAge, Segments, roll_tracker},
    shared::{
        cleanup_reports::BlockedRetention,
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

/// A log as one retention check sees it.
#[derive(Clone, Copy)]
struct RetentionView<'a> {
    segments: Option<&'a Segments>,
    log_end: &'a LogEndSnapshot,
    hold: Option<Hold>,
    grace: Option<Grace>,
    now_ms: i64,
}

/// The result of a retention check.
#[derive(Clone, Copy)]
struct Removable {
    /// The end of the last segment that may be deleted.
    below: Option<Offset>,
    first_kept: Option<SegmentAge>,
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
        let checks_dates =
            limits.retention_ms >= 0 && !settings.is_uploaded && settings.restored_ms.is_none();
        if !checks_dates {
            self.report_blocked(log, None);
        }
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
            // As in Kafka, a future date doesn't keep uploaded records on the disk (KAFKA-20609).
            let timestamp_max_ms = if settings.is_uploaded { now_ms } else { i64::MAX };
            let view = RetentionView { segments, log_end: &log_end, hold, grace: None, now_ms };
            let check = |limits| view.removable(limits, timestamp_max_ms);
            let spared = settings.restored_ms.map(|restored_ms| {
                let end_offset = log.observer().and_then(|it| it.restored_end_offset());
                SparedRecords { restored_ms, end_offset }
            });
            let mut removable = check(limits)?;
            if checks_dates {
                self.check_future_date(log, &view, limits, removable)?;
            }
            if removable.below.is_some()
                && let Some(grace) = self.grace_of(log, &settings)
            {
                let expired_below = removable.below;
                let view = RetentionView { grace: Some(grace), ..view };
                removable = view.removable(limits, timestamp_max_ms)?;
                if removable.below < expired_below {
                    // Further late batches would renew the grace of the whole segment.
                    self.seal_if_active(log, removable.first_kept);
                }
            }
            let to = match removable.below {
                Some(to)
                    if spared.is_some_and(|it| it.must_stay(to, limits.retention_ms, now_ms)) =>
                {
                    check(RetentionLimits { retention_ms: -1, ..limits })?.below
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

    /// Returns the grace of a log's late records, unless it has ended or the disk is short.
    fn grace_of(&self, log: &LogInner, settings: &LogSettings) -> Option<Grace> {
        let late = log.observer()?.late_records()?;
        let free_percent_min = self.shared.config.grace_free_percent_min;
        let applies = late.last_arrival_age_ms < settings.grace_ms
            && !self.shared.disk_space.has_less_free_than(free_percent_min);
        applies.then_some(Grace { late, grace_ms: settings.grace_ms })
    }

    /// Ends the appends to a segment, so that its file ages.
    fn seal_if_active(&self, log: &LogInner, segment: Option<SegmentAge>) {
        let sealed_end = log.reader().map(|reader| reader.sealed_end());
        if segment.map(|segment| segment.end) > sealed_end {
            log.state().is_seal_wanted = true;
            self.shared.mailbox.request_spill_of(log);
        }
    }

    /// Reports a future date at which retention has stopped, once the records around it have
    /// expired by the age of their files.
    fn check_future_date(
        &self,
        log: &LogInner,
        view: &RetentionView<'_>,
        limits: RetentionLimits,
        removable: Removable,
    ) -> io::Result<()> {
        let future_ms = view.now_ms.saturating_add(FUTURE_DATE_MIN_MS);
        let date_ms = removable.first_kept.and_then(|segment| segment.newest_ms);
        let Some(date_ms) = date_ms.filter(|date_ms| *date_ms > future_ms) else {
            self.report_blocked(log, None);
            return Ok(());
        };
        // No later record exceeds `segment.ms` in such a segment, so its file would never age.
        self.seal_if_active(log, removable.first_kept);
        let by_files = view.removable(limits, future_ms)?.below;
        let expired_below = by_files.filter(|below| Some(*below) > removable.below);
        let blocked =
            expired_below.map(|expired_below| BlockedRetention { date_ms, expired_below });
        self.report_blocked(log, blocked);
        Ok(())
    }

    fn report_blocked(&self, log: &LogInner, blocked: Option<BlockedRetention>) {
        let mut all = lock(&self.shared.reports.blocked_retention);
        let Some(blocked) = blocked else {
            all.remove(&log.id);
            return;
        };
        let is_new = all.insert(log.id, blocked).is_none();
        drop(all);
        if is_new {
            tracing::warn!(
                partition = self.shared.config.names.partition(log.id),
                timestamp_ms = blocked.date_ms,
                "retention has stopped at a record with a future date; see `tidelog status`"
            );
        }
    }

    /// Returns the limits that a replica applies itself. A follower leaves the others to its
    /// leader, unless its disk is full: the leader may be down, or have room to wait.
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
        if let Some(segments) = segments {
            segments.abandon();
        }
        self.report_blocked(log, None);
        let log = Arc::clone(log);
        let partitions = VecDeque::from([DeletedPartition { log, names: Vec::new() }]);
        self.shared.remover.send(RemoverRequests { partitions, ..Default::default() });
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

impl RetentionView<'_> {
    /// A segment with a timestamp above `timestamp_max_ms` has the age of its file.
    fn removable(&self, limits: RetentionLimits, timestamp_max_ms: i64) -> io::Result<Removable> {
        let RetentionView { segments, log_end: snapshot, hold, grace, now_ms } = *self;
        let total_bytes = segments.map_or(0, Segments::bytes) + snapshot.unspilled.bytes();
        let held_from = hold.map(|hold| hold.from);
        let arrivals_from = held_from.into_iter().chain(grace.map(|grace| grace.late.from)).min();
        let ages =
            segments.map(|it| it.ages(limits.retention_ms >= 0, arrivals_from, timestamp_max_ms));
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
        // A segment without an age doesn't expire, but still counts for `retention.bytes`.
        let candidates = candidates.map(|segment: io::Result<SegmentAge>| match segment {
            Ok(segment) if grace.is_some_and(|grace| segment.is_in_grace(grace, now_ms)) => {
                Ok(SegmentAge { newest_ms: None, ..segment })
            }
            segment => segment,
        });
        let last_seen = Cell::new(None);
        let candidates = candidates.inspect(|segment: &io::Result<SegmentAge>| {
            last_seen.set(segment.as_ref().ok().copied())
        });
        let below = removable_below(candidates, total_bytes, snapshot.bound, limits, hold, now_ms)?;
        let first_kept = last_seen.get().filter(|segment| Some(segment.end) > below);
        Ok(Removable { below, first_kept })
    }
}
