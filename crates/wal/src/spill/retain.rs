//! The spill thread's part of retention and removal: it alone opens, drops and removes segments.
//!
//! A log's start rises in memory, then in the checkpoint, and only then do segments go: whoever
//! recovers from any checkpoint finds everything from that checkpoint's log start on.

use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::{Ordering, fence},
    },
};

use tidelog_journal::{
    error::{DiskError, Fatal},
    lock,
};
use tidelog_types::{BatchHeader, Offset, TopicIdPartition};

use super::{Pass, Spill, observe_high_watermark};
use crate::{
    retention::{RetentionLimits, SegmentAge, removable_below},
    segment::{Filling, SegmentError, Segments, filling},
    shard::{LogInner, partition_dir},
};

/// Logs whose segments one pass drops: each costs a sync, and nothing is spilled meanwhile.
const DROPPING_LOGS_A_PASS: usize = 64;
/// Logs that are looked at between two looks for other work.
const LOGS_A_STEP: usize = 64;

/// A search through all logs for what need not be kept.
#[derive(Debug)]
pub(super) struct Retaining {
    now_ms: i64,
    left: VecDeque<Arc<LogInner>>,
}

/// A log's end at one moment.
struct LogTip {
    /// The partition's count of cuts then.
    cuts: u64,
    log_end: Offset,
    spilled_end: Offset,
    /// Nothing above is removed.
    bound: Offset,
    unspilled: Unspilled,
}

/// What is in memory only, in the segments that it will lie in.
#[derive(Debug, Default, PartialEq, Eq)]
struct Unspilled {
    /// The part that goes on with the last segment on disk.
    first: Option<SegmentAge>,
    rest: Vec<SegmentAge>,
}

impl Spill {
    /// Looks at some logs if a search is due; whether it goes on.
    pub(super) fn retain_some(&mut self) -> bool {
        if let Some(now_ms) = self.shard.take_retention() {
            // A search that still runs sees the rest with its own time; the next one starts over.
            let left = self.shard.all_logs().into();
            self.retaining.get_or_insert(Retaining { now_ms, left });
        }
        let Some(mut retaining) = self.retaining.take() else { return false };
        for _ in 0..LOGS_A_STEP {
            let Some(log) = retaining.left.pop_front() else {
                let seconds = retaining.now_ms / 1000;
                self.shard.metrics.retention_last_run.set(seconds);
                return false;
            };
            self.retain(&log, retaining.now_ms);
        }
        self.retaining = Some(retaining);
        true
    }

    /// Raises one log's start above what need not be kept.
    fn retain(&self, log: &Arc<LogInner>, now_ms: i64) {
        let settings = log.settings();
        let is_leader = log.observer().is_some_and(|observer| observer.is_leader());
        // A follower on a full disk doesn't fetch, so it never learns the leader's log start.
        let deletes_by_time = is_leader || self.shard.is_disk_full();
        let limits = RetentionLimits {
            retention_ms: if deletes_by_time { settings.retention_ms } else { -1 },
            retention_bytes: settings.retention_bytes,
        };
        if !limits.are_any() || log.is_removed() {
            return;
        }
        let found = self.filling(log).and_then(|filling| {
            let Some(tip) = look_at(log, filling) else { return Ok(None) };
            let segments = self.segments.get(&log.id);
            if segments.is_some_and(|segments| segments.end_offset() > tip.spilled_end) {
                return Ok(None); // of a failed pass
            }
            Ok(removable(segments, &tip, limits, now_ms)?.map(|to| (tip, to)))
        });
        match found {
            Ok(Some((tip, to))) => self.raise_log_start(log, &tip, to),
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(partition = %log.id, %error, "cannot tell how old segments are");
            }
        }
    }

    /// Where the next batch that is spilled goes. Where none waits, no disk is asked.
    fn filling(&self, log: &LogInner) -> io::Result<Filling> {
        let is_needed = log.state().tail.unspilled().next().is_some();
        let reader = log.reader().filter(|_| is_needed);
        let dir = partition_dir(&self.shard.config, log.id);
        filling(reader.as_deref(), &self.files, &dir, &log.settings().into())
    }

    fn raise_log_start(&self, log: &Arc<LogInner>, tip: &LogTip, to: Offset) {
        {
            let mut state = log.state();
            let is_as_it_was = state.cuts == tip.cuts && !log.is_removed();
            if !is_as_it_was || to <= state.log_start {
                return;
            }
            assert!(to <= state.durable_end, "retention stays below what is durable");
            state.log_start = to;
        }
        tracing::debug!(partition = %log.id, log_start = to.0, "old records are removed");
        self.shard.wait_for_log_start(log, to, Box::new(|| {}));
        self.shard.want_spill_of(log);
    }

    /// Whether a checkpoint alone would let something go.
    pub(super) fn has_relief(&self) -> bool {
        let frees_files = |log: &Arc<LogInner>| match log.is_removed() {
            true => !log.is_leaving(),
            false => {
                let state = log.state();
                state.file_cut.is_some() && !state.has_pending_cut()
            }
        };
        !self.shard.is_writer_done()
            && (self.shard.has_log_start_waits() || self.shard.all_logs().iter().any(frees_files))
    }

    /// Removes what a pass wrote before the disk was full: it counts for nothing and is written
    /// again, and meanwhile takes the room that a checkpoint needs for others to go.
    pub(super) fn take_back(&mut self) -> Result<(), Fatal> {
        for log in self.shard.all_logs() {
            let Some(segments) = self.segments.get_mut(&log.id) else { continue };
            let (spilled_end, is_cut) = {
                let state = log.state();
                (state.spilled_end, state.file_cut.is_some())
            };
            // What a cut leaves over goes once the checkpoint does not count on it any more.
            let has_more = (segments.start_offset()..segments.end_offset()).contains(&spilled_end);
            if is_cut || !has_more {
                continue;
            }
            match segments.cut(spilled_end) {
                Err(SegmentError::Fatal(fatal)) => return Err(fatal),
                Err(error) => tracing::warn!(partition = %log.id, %error, "cannot make room now"),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Drops the segments that lie below these offsets, as far as they are still those of the log.
    pub(super) fn drop_segments(
        &mut self,
        log_starts: Vec<(TopicIdPartition, Offset)>,
        pass: &Pass,
    ) -> Result<(), DiskError> {
        let mut logs = 0;
        for (id, log_start) in log_starts {
            let Some(segments) = self.segments.get_mut(&id) else { continue };
            let log = &pass.logs[&id];
            let log_start = {
                let state = log.state();
                if state.file_cut.is_some() {
                    continue;
                }
                log_start.min(state.spilled_end).min(segments.end_offset())
            };
            if log_start <= segments.start_offset() {
                continue;
            }
            if log_start == segments.end_offset() {
                // The file that is being filled goes too: what was placed behind is copied.
                log.state().end_early_file();
            }
            if logs == DROPPING_LOGS_A_PASS {
                self.shard.want_log_spills(); // the next pass finds the others
                return Ok(());
            }
            logs += 1;
            let before = segments.bytes();
            let dropped = segments.drop_below(log_start, log.settings().file_delete_delay)?;
            if !dropped.is_empty() {
                let bytes = segments.bytes();
                log.segment_bytes.store(bytes, Ordering::Release);
                let metrics = &self.shard.metrics;
                metrics.dropped_segments.inc_by(dropped.len() as u64);
                metrics.dropped_bytes.inc_by(before.saturating_sub(bytes));
            }
        }
        Ok(())
    }

    /// Has the files of removed partitions deleted; once they are gone, the ids may come back.
    pub(super) fn remove_partitions(
        &mut self,
        ids: &[TopicIdPartition],
        buried_through: u64,
        pass: &Pass,
    ) -> Result<(), DiskError> {
        fence(Ordering::SeqCst);
        let is_ahead = self.shard.removal_ahead.load(Ordering::SeqCst);
        if is_ahead && self.shard.durable_sequence() > buried_through {
            self.shard.want_log_spills(); // the writer may have looked before it was told
        }
        for id in ids {
            let log = &pass.logs[id];
            if log.is_cleaning.load(Ordering::SeqCst) {
                continue; // whoever cleans it asks for another checkpoint when he has gone
            }
            if !log.begin_leaving() {
                if log.is_gone() {
                    lock(&self.shard.tombstones).insert(*id, buried_through);
                    self.shard.logs().remove(id);
                }
                continue;
            }
            let (bytes, early_files) = {
                let mut state = log.state();
                state.end_early_file();
                (state.tail.clear(), std::mem::take(&mut state.early_files))
            };
            self.shard.budget.release(0, bytes);
            let segments = self.segments.remove(id);
            self.unneeded.extend(early_files);
            self.release_early_files()?;
            self.evictable.retain(|evictable| {
                let stays = evictable.log.id != *id;
                self.evictable_bytes -= if stays { 0 } else { evictable.bytes };
                stays
            });
            let reusable = segments.map(Segments::abandon);
            self.files.removals().add_partition(Arc::clone(log), reusable.unwrap_or_default());
        }
        Ok(())
    }
}

/// `None` for a log of which nothing may be removed now.
fn look_at(log: &LogInner, filling: Filling) -> Option<LogTip> {
    let (cuts, high_watermark) = observe_high_watermark(log)?;
    let state = log.state();
    let is_moving = state.cuts != cuts || state.file_cut.is_some() || state.has_pending_cut();
    if is_moving || state.is_suspect {
        return None;
    }
    Some(LogTip {
        cuts,
        log_end: state.log_end,
        spilled_end: state.spilled_end,
        bound: high_watermark.min(state.durable_end),
        unspilled: Unspilled::of(state.tail.unspilled().map(|entry| entry.entry.facts()), filling),
    })
}

impl Unspilled {
    fn of(batches: impl Iterator<Item = BatchHeader>, mut filling: Filling) -> Unspilled {
        let mut unspilled = Unspilled::default();
        for batch in batches {
            let piece = SegmentAge {
                end: batch.next_offset(),
                bytes: batch.batch_bytes() as u64,
                // Nobody knows when a batch without a time came.
                newest_ms: Some(batch.latest_timestamp()).filter(|newest_ms| *newest_ms >= 0),
            };
            let begins = filling.add(&batch).is_some();
            match unspilled.rest.last_mut() {
                Some(last) if !begins => *last = last.with(piece),
                None if !begins => {
                    let first = unspilled.first.map_or(piece, |first| first.with(piece));
                    unspilled.first = Some(first);
                }
                _ => unspilled.rest.push(piece),
            }
        }
        unspilled
    }

    fn bytes(&self) -> u64 {
        self.first.iter().chain(&self.rest).map(|piece| piece.bytes).sum()
    }
}

fn removable(
    segments: Option<&Segments>,
    tip: &LogTip,
    limits: RetentionLimits,
    now_ms: i64,
) -> io::Result<Option<Offset>> {
    // Asked for only where it counts: it may take a look at every file.
    let is_limited = limits.retention_bytes >= 0;
    let total_bytes = match is_limited {
        true => segments.map_or(0, Segments::bytes) + tip.unspilled.bytes(),
        false => 0,
    };
    let ages = segments.map(|segments| segments.ages(limits.retention_ms >= 0));
    let on_disk = ages.as_ref().map_or(0, ExactSizeIterator::len);
    let pieces = (1..).zip(ages.into_iter().flatten()).map(|(number, age)| {
        let piece = age?;
        let goes_on = tip.unspilled.first.filter(|_| number == on_disk);
        Ok(goes_on.map_or(piece, |more| piece.with(more)))
    });
    let count = on_disk + tip.unspilled.rest.len();
    let pieces = pieces.chain(tip.unspilled.rest.iter().copied().map(Ok));
    // Damage behind the last batch belongs to the last segment.
    let pieces = (1..).zip(pieces).map(|(number, piece)| match piece {
        Ok(piece) if number == count => Ok(SegmentAge { end: tip.log_end, ..piece }),
        piece => piece,
    });
    removable_below(pieces, total_bytes, tip.bound, limits, now_ms)
}
