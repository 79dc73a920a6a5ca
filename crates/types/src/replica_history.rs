//! What one replica remembers of its deleted records.
//!
//! A group's coordinator needs this to tell whether a deletion preceded a commit, and whether it
//! took any record (ADR 73). It is bounded, and a restart forgets it.

use std::ops::Range;

use crate::{LeaderEpoch, Offset};

/// The most log starts that a replica remembers.
const STARTS_MAX: usize = 64;
/// How long it remembers a replaced one. That covers the commits that a new coordinator checks.
const START_LIFETIME_US: i64 = 120_000_000;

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
    /// The offsets that a coordinator of 0.4.0 is to take as read by running groups.
    pub delivered: Vec<Range<Offset>>,
    /// Only 0.4.0 fills and reads this.
    pub refused: Vec<Range<Offset>>,
    /// Its recent log start offsets, in order. Without any, the log starts at 0.
    pub starts: Vec<LogStart>,
    /// The time of the response, on the clock of [`LogStart::since_us`].
    pub now_us: i64,
    /// Its markers.
    pub markers: MarkerRuns,
    /// The log end offset, if it is the leader.
    pub leader_end: Option<Offset>,
    /// The start offsets of the leader epochs that may follow an unclean election, in order.
    pub cuts: Vec<(LeaderEpoch, Offset)>,
    /// Deleted offsets that had only markers and aborted records.
    pub without_records: Range<Offset>,
}

impl LogStart {
    /// Adds the current log start offset to the earlier ones.
    pub fn add_to(self, starts: &mut Vec<LogStart>) {
        starts.retain(|known| known.offset <= self.offset);
        if starts.last().map_or(Offset::ZERO, |last| last.offset) < self.offset {
            let old = starts.partition_point(|it| it.since_us < self.since_us - START_LIFETIME_US);
            starts.drain(..old.saturating_sub(1).max(usize::from(starts.len() == STARTS_MAX)));
            starts.reserve_exact(1); // most partitions have one or two
            starts.push(self);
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
