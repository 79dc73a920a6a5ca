//! What one replica remembers of consumers' fetches and of deleted records.
//!
//! A fetch names no group, and a commit may come long after it. A group's coordinator needs this
//! history to tell a late commit from a loss (ADR 63). It is bounded, and a restart forgets it.

use std::ops::Range;

use crate::{LeaderEpoch, Offset};

/// The most entries in each list of a [`ReadHistory`].
const ENTRIES_MAX: usize = 16;

/// The recent fetches and log starts of one replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadHistory {
    /// Offsets that some consumer has received. The ranges don't touch.
    pub delivered: Vec<Range<Offset>>,
    /// For each fetch below the log start, the offsets from there to the log start.
    pub refused: Vec<Range<Offset>>,
    /// The log start offsets, in order.
    pub starts: Vec<LogStart>,
}

/// A log start offset, and since when the log has had it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogStart {
    /// The log start offset.
    pub offset: Offset,
    /// The time on the replica's monotonic clock, in microseconds.
    pub since_us: i64,
}

/// Counts the consecutive transaction markers among a replica's appends.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MarkerRuns {
    /// The offsets that the counts cover.
    pub offsets: Range<Offset>,
    /// The number of markers at their end.
    pub last: u32,
    /// The most consecutive markers among them.
    pub longest: u32,
}

/// A replica's response to a coordinator that suspects a loss.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaHistory {
    /// Its fetches and log starts.
    pub reads: ReadHistory,
    /// The time of the response, on the clock of [`LogStart::since_us`].
    pub now_us: i64,
    /// Its markers.
    pub markers: MarkerRuns,
    /// The log end offset, if it is the leader.
    pub leader_end: Option<Offset>,
    /// The start offsets of the leader epochs that may follow an unclean election, in order.
    pub cuts: Vec<(LeaderEpoch, Offset)>,
}

impl ReadHistory {
    /// Notes that a consumer receives these offsets.
    pub fn on_delivered(&mut self, mut offsets: Range<Offset>) {
        if offsets.is_empty() {
            return;
        }
        self.delivered.retain(|known| {
            let touches = known.start <= offsets.end && offsets.start <= known.end;
            if touches {
                offsets = known.start.min(offsets.start)..known.end.max(offsets.end);
            }
            !touches
        });
        push_bounded(&mut self.delivered, offsets);
    }

    /// Notes that a consumer has requested these deleted offsets.
    pub fn on_refused(&mut self, offsets: Range<Offset>) {
        self.refused.retain(|known| known.start != offsets.start);
        push_bounded(&mut self.refused, offsets);
    }

    /// Notes the current log start offset.
    pub fn on_log_start(&mut self, start: LogStart) {
        self.starts.retain(|known| known.offset <= start.offset);
        if self.starts.last().is_none_or(|last| last.offset < start.offset) {
            push_bounded(&mut self.starts, start);
        }
    }
}

impl MarkerRuns {
    /// Counts an appended batch.
    pub fn on_batch(&mut self, offsets: Range<Offset>, is_marker: bool) {
        if offsets.start != self.offsets.end {
            *self = MarkerRuns { offsets: offsets.clone(), last: 0, longest: 0 };
        }
        self.offsets.end = offsets.end;
        self.last = if is_marker { self.last.saturating_add(1) } else { 0 };
        self.longest = self.longest.max(self.last);
    }
}

fn push_bounded<T>(entries: &mut Vec<T>, entry: T) {
    if entries.len() == ENTRIES_MAX {
        entries.remove(0);
    }
    entries.reserve_exact(1); // most partitions have one entry
    entries.push(entry);
}
