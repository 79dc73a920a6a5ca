//! Computes a consumer group's lag from committed offsets and partition offset ranges.

use crate::offset_lookup::OffsetRange;

/// The result of looking up the offset range of a partition that a group consumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportedRange {
    Known(OffsetRange),
    /// The partition has only transaction markers and aborted records from `caught_up` on.
    EndsEarly {
        range: OffsetRange,
        caught_up: i64,
    },
    /// The partition has no leader, or its leader is unreachable.
    Unknown,
    /// The partition's topic was deleted, so there is nothing left to read.
    Deleted,
}

/// A group's lag over all partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupLag {
    /// `None` if [`of_group`] is unknown.
    pub total: Option<i64>,
    /// The sum over the partitions whose lag is known.
    pub at_least: i64,
}

impl ReportedRange {
    pub fn known(self) -> Option<OffsetRange> {
        match self {
            ReportedRange::Known(range) | ReportedRange::EndsEarly { range, .. } => Some(range),
            ReportedRange::Unknown | ReportedRange::Deleted => None,
        }
    }
}

/// Returns the lag in one partition, or `None` before the first commit. Deleted records don't
/// count, because they can't be read. A group with no record left to read has no lag.
pub(super) fn of_partition(committed: Option<i64>, range: ReportedRange) -> Option<i64> {
    let OffsetRange { start, end } = range.known()?;
    let position = committed?.max(start);
    match range {
        ReportedRange::EndsEarly { caught_up, .. } if position >= caught_up => Some(0),
        _ => Some((end - position).max(0)),
    }
}

/// Returns a group's total lag from the committed offset and offset range of each partition.
/// Returns `None` if there are no partitions, a range is unknown, or a non-empty partition has no
/// committed offset.
pub fn of_group(partitions: impl IntoIterator<Item = (Option<i64>, ReportedRange)>) -> Option<i64> {
    let mut lag = None;
    for (committed, range) in partitions {
        let is_unknown = match range {
            ReportedRange::Known(range) | ReportedRange::EndsEarly { range, .. } => {
                committed.is_none() && range.has_records()
            }
            ReportedRange::Unknown => true,
            ReportedRange::Deleted => false,
        };
        if is_unknown {
            return None;
        }
        lag = Some(lag.unwrap_or(0) + of_partition(committed, range).unwrap_or(0));
    }
    lag
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_counts_readable_records_and_is_unknown_without_offsets() {
        let range = |start, end| ReportedRange::Known(OffsetRange { start, end });
        let two_markers =
            ReportedRange::EndsEarly { range: OffsetRange { start: 0, end: 10 }, caught_up: 8 };
        for (partitions, expected) in [
            (&[][..], None),
            (&[(Some(10), range(0, 100))], Some(90)),
            (&[(Some(10), range(60, 100))], Some(40)),
            (&[(Some(100), range(100, 100)), (Some(1), range(0, 2))], Some(1)),
            (&[(None, range(0, 500))], None),
            (&[(Some(1), range(0, 2)), (None, range(0, 500))], None),
            (&[(Some(8), two_markers), (Some(9), two_markers)], Some(0)),
            (&[(Some(7), two_markers)], Some(3)),
            // Empty partitions: nothing was written, or everything was deleted.
            (&[(None, range(0, 0)), (None, range(7, 7))], Some(0)),
            (&[(Some(3), ReportedRange::Deleted), (Some(1), range(0, 2))], Some(1)),
            (&[(Some(3), ReportedRange::Unknown), (Some(1), range(0, 2))], None),
            (&[(None, ReportedRange::Unknown)], None),
        ] {
            assert_eq!(of_group(partitions.iter().copied()), expected, "{partitions:?}");
        }
    }
}
