//! Finds out whether a log is due for a pass, and whether its active segment must be sealed first.

use std::io;

use tidelog_types::Offset;

use super::{Cleaner, pass::DueLog};
use crate::{
    common::{compaction::CompactionConfig, paths::partition_dir},
    decisions::compaction::{
        record_filter::TombstoneRules,
        room::is_urgent,
        schedule::KeptTombstones,
        segment_selection::{
            CleanableBounds, DirtyRange, cleanable_range, is_overdue, uncompacted_bytes,
        },
    },
    files::{
        file_cache::FileCache,
        segment::{SegmentInfo, roll_tracker},
    },
    shared::log::LogInner,
};

/// A compacted log's segments at one time.
pub(super) struct LogSurvey {
    /// The log's truncation count, read before the other fields were computed.
    truncation_count: u64,
    bounds: CleanableBounds,
    segments: Vec<SegmentInfo>,
    pub(super) cleanable: Option<DirtyRange>,
}

impl Cleaner {
    /// Returns what a pass over the log starts from, if one is due.
    pub(super) fn find_due(&self, log: &LogInner, now_ms: i64) -> Option<DueLog> {
        let limits = self.config_if_cleanable(log)?;
        let survey = self.survey(log, &limits, now_ms)?;
        self.if_due(log, survey, limits, now_ms)
    }

    pub(super) fn if_due(
        &self,
        log: &LogInner,
        survey: LogSurvey,
        limits: CompactionConfig,
        now_ms: i64,
    ) -> Option<DueLog> {
        let dirty = survey.cleanable?;
        let is_dirty_due =
            dirty.is_due(&limits) || is_urgent(dirty.bytes, log.size_bytes(), self.free_bytes);
        let mut looks_for_tombstones = false;
        if !is_dirty_due {
            let is_all_cleanable = dirty.upper >= survey.bounds.clean_below;
            if !is_all_cleanable || !self.are_tombstones_due(log, &survey, &limits, now_ms) {
                return None;
            }
            looks_for_tombstones = self.schedules[&log.id].tombstones == KeptTombstones::Unknown;
        }
        let compacts_dirty_range = is_dirty_due || dirty.joins_tombstone_pass(&limits);
        let LogSurvey { truncation_count, segments, .. } = survey;
        Some(DueLog {
            limits,
            looks_for_tombstones,
            compacts_dirty_range,
            truncation_count,
            dirty,
            segments,
        })
    }

    /// Returns `None` if nothing can be compacted now.
    pub(super) fn survey(
        &self,
        log: &LogInner,
        limits: &CompactionConfig,
        now_ms: i64,
    ) -> Option<LogSurvey> {
        survey(log, &self.shared.files, limits, now_ms).unwrap_or_else(|error| {
            self.shared.metrics.cleaner_failures.inc();
            tracing::warn!(
                partition = self.shared.config.names.partition(log.id),
                %error,
                "cannot compute the dirty ratio of a log"
            );
            None
        })
    }

    fn are_tombstones_due(
        &self,
        log: &LogInner,
        survey: &LogSurvey,
        limits: &CompactionConfig,
        now_ms: i64,
    ) -> bool {
        let CleanableBounds { log_start, clean_below, .. } = survey.bounds;
        let (Some(schedule), Some(observer)) = (self.schedules.get(&log.id), log.observer()) else {
            return false;
        };
        if clean_below <= log_start {
            return false;
        }
        let rules = TombstoneRules {
            now_ms,
            clean_below,
            replicas: observer.replica_progress(),
            replica_wait_ms: self.config.replica_wait_ms,
        };
        schedule.are_tombstones_due(limits, &rules)
    }

    pub(super) fn config_if_cleanable(&self, log: &LogInner) -> Option<CompactionConfig> {
        let is_excluded =
            log.is_removed() || !log.has_summaries() || self.uncleanable.contains_key(&log.id);
        log.settings().compaction.filter(|_| !is_excluded)
    }

    /// Returns whether the log's unspilled batches would roll the active segment. After a spill,
    /// this run can then compact that segment.
    pub(super) fn would_spill_roll(&self, log: &LogInner) -> bool {
        if log.state().tail.unspilled().next().is_none() {
            return false;
        }
        let dir = partition_dir(&self.shared.config, log.id);
        let settings = log.settings().into();
        // A read error is ignored here; the next run tries again.
        let Ok(mut roll_tracker) =
            roll_tracker(log.reader().as_deref(), &self.shared.files, &dir, &settings)
        else {
            return false;
        };
        let state = log.state();
        roll_tracker.would_roll(state.tail.unspilled().map(|entry| entry.entry.batch_header()))
    }

    /// Returns whether the active segment must be compacted before it rolls by itself: for
    /// `max.compaction.lag.ms`, for lack of space, or for its tombstones.
    pub(super) fn needs_seal(
        &mut self,
        log: &LogInner,
        survey: Option<&LogSurvey>,
        limits: &CompactionConfig,
        now_ms: i64,
    ) -> bool {
        if self.has_overdue_record(log, limits, now_ms)
            && let Some(schedule) = self.schedules.get_mut(&log.id)
            && schedule.take_lag_seal(limits, now_ms)
        {
            return true;
        }
        let Some(survey) = survey else { return false };
        let Some(active) = survey.segments.last().filter(|last| last.is_active) else {
            return false;
        };
        let clean_below = survey.bounds.clean_below;
        // A restart makes a compacted segment active again if no other follows it.
        let is_reopened = active.base < clean_below;
        is_urgent(uncompacted_bytes(&[*active], clean_below), log.size_bytes(), self.free_bytes)
            || (is_reopened && self.are_tombstones_due(log, survey, limits, now_ms))
    }

    /// Returns whether a record in the active segment or in the tail cache has exceeded
    /// `max.compaction.lag.ms`.
    fn has_overdue_record(&self, log: &LogInner, limits: &CompactionConfig, now_ms: i64) -> bool {
        if limits.max_lag_ms == i64::MAX {
            return false;
        }
        // The survey reports a read error.
        let active_ms =
            log.reader().and_then(|reader| reader.active_since_ms(&self.shared.files).ok()?);
        let state = log.state();
        let active_ms = active_ms.filter(|_| state.clean_below < state.spilled_end);
        let unspilled = state.tail.unspilled().next().map(|first| first.entry.batch_header());
        let unspilled_ms = unspilled.map(|batch| batch.latest_timestamp());
        let mut times = active_ms.into_iter().chain(unspilled_ms);
        times.any(|ms| is_overdue(ms, limits, now_ms))
    }
}

pub(super) fn sealed_end(log: &LogInner) -> Offset {
    log.reader().map_or_else(|| log.state().spilled_end, |reader| reader.sealed_end())
}

fn survey(
    log: &LogInner,
    files: &FileCache,
    limits: &CompactionConfig,
    now_ms: i64,
) -> io::Result<Option<LogSurvey>> {
    let (Some(reader), Some(observer)) = (log.reader(), log.observer()) else { return Ok(None) };
    let stable = observer.stable_offset();
    let (truncation_count, bounds) = {
        let state = log.state();
        if state.is_suspect || state.segment_truncation.is_some() || state.has_pending_truncation()
        {
            return Ok(None);
        }
        let damage = state.damage_above_start().next().map(|range| range.start);
        let damage = damage.unwrap_or(state.spilled_end);
        let stable = stable.min(state.durable_end).min(state.spilled_end).min(damage);
        let (log_start, clean_below) = (state.log_start, state.clean_below);
        (state.truncation_count, CleanableBounds { log_start, clean_below, stable })
    };
    let first_dirty = bounds.clean_below.max(bounds.log_start);
    let wants_times = (
        (limits.max_lag_ms < i64::MAX).then_some(first_dirty),
        (limits.min_lag_ms > 0).then_some(now_ms),
    );
    let segments: Vec<SegmentInfo> = reader.segment_infos(files, wants_times)?;
    let cleanable = cleanable_range(&segments, &bounds, limits, now_ms);
    Ok(Some(LogSurvey { truncation_count, bounds, segments, cleanable }))
}
