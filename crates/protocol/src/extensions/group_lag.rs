//! Computes a group's lag and its age, for the broker's metrics and reports and for the commands.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Where a group is in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupPosition {
    /// The group has committed this offset.
    Committed(i64),
    /// A share group's first unfinished offset, and the number of its unfinished records.
    Unfinished(i64, i64),
    /// The group commits in the topic, but not yet in this partition. The partition ended at this
    /// offset when a member owned it already, so the member began here at the latest.
    NotAfter(i64),
}

/// What a read from a group's position has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstUnread {
    /// The partition was not read.
    Unknown,
    /// A record with this timestamp, which is negative if it has none.
    Timestamp(i64),
    /// Only transaction markers and aborted records.
    Absent,
}

/// What is known of a group in one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionProgress {
    /// Where the group is.
    pub position: GroupPosition,
    /// From the log start offset to the high watermark. `None` if the leader doesn't respond.
    pub log: Option<Range<i64>>,
    /// The record at the position.
    pub first_unread: FirstUnread,
}

/// A group's unread records in some partitions. It has a timestamp and no age, so that it stays the
/// same for a stopped group. By default, nothing is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backlog {
    records: i64,
    /// `i64::MAX` if no timestamp is known.
    oldest_ms: i64,
    counted: Coverage,
    dated: Coverage,
}

/// How many of the unread records a figure covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Coverage {
    All,
    Part,
    Nothing,
}

/// A group's lag in some partitions at one time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lag {
    /// The unread records, if all of them are known.
    pub records: Option<i64>,
    /// Otherwise their lower bound, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub records_at_least: Option<i64>,
    /// The age of the oldest unread record, if it is known.
    pub seconds: Option<i64>,
    /// Otherwise its lower bound, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds_at_least: Option<i64>,
    /// Whether the user lacks the right to read the records, and so to see their age.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_age_hidden: bool,
}

/// Returns whether a group's lag in a topic is incomplete without a position in this log.
#[must_use]
pub fn may_have_records(log: Option<&Range<i64>>) -> bool {
    log.is_none_or(|log| !log.is_empty())
}

impl GroupPosition {
    /// Returns the offset from which the first unread record is searched.
    #[must_use]
    pub fn next_offset(self, log_start_offset: i64) -> i64 {
        let (Self::Committed(offset) | Self::Unfinished(offset, _) | Self::NotAfter(offset)) = self;
        offset.max(log_start_offset)
    }
}

impl PartitionProgress {
    /// Deleted records don't count, because they can't be read. Markers and aborted records count,
    /// unless nothing else is left: many consumers commit the offset after their last record.
    #[must_use]
    pub fn backlog(&self) -> Backlog {
        let Some(log) = &self.log else { return Backlog::UNKNOWN };
        let records = match (self.first_unread, self.position) {
            (FirstUnread::Absent, _) => 0,
            (_, GroupPosition::Unfinished(_, count)) => count,
            (_, position) => log.end.saturating_sub(position.next_offset(log.start)),
        };
        let is_bound = matches!(self.position, GroupPosition::NotAfter(_)) && !log.is_empty();
        if records <= 0 {
            return if is_bound { Backlog::UNKNOWN } else { Backlog::CAUGHT_UP };
        }
        let counted = if is_bound { Coverage::Part } else { Coverage::All };
        match self.first_unread {
            FirstUnread::Timestamp(oldest_ms @ 0..) => {
                Backlog { records, oldest_ms, counted, dated: counted }
            }
            _ => Backlog { records, counted, ..Backlog::UNKNOWN },
        }
    }
}

impl Backlog {
    /// Nothing is left to read.
    pub const CAUGHT_UP: Backlog =
        Backlog { counted: Coverage::All, dated: Coverage::All, ..Backlog::UNKNOWN };
    /// Nothing is known.
    pub const UNKNOWN: Backlog = Backlog {
        records: 0,
        oldest_ms: i64::MAX,
        counted: Coverage::Nothing,
        dated: Coverage::Nothing,
    };

    /// Sums up the partitions of a topic in which the group has a position. The sum is a lower
    /// bound unless they include all `logs_with_records`, which [`may_have_records`] counts.
    #[must_use]
    pub fn of_topic(
        partitions: impl IntoIterator<Item = PartitionProgress>,
        logs_with_records: usize,
    ) -> Backlog {
        let mut covered = 0;
        let backlogs = partitions.into_iter().map(|partition| {
            covered += usize::from(may_have_records(partition.log.as_ref()));
            partition.backlog()
        });
        let sum = backlogs.reduce(Backlog::plus);
        if covered < logs_with_records {
            sum.map_or(Backlog::UNKNOWN, |sum| sum.plus(Backlog::UNKNOWN))
        } else {
            sum.unwrap_or(Backlog::CAUGHT_UP)
        }
    }

    /// Returns the number of unread records, or its lower bound.
    #[must_use]
    pub fn records(self) -> Option<i64> {
        (self.counted != Coverage::Nothing).then_some(self.records)
    }

    /// Returns the age of the oldest unread record, or its lower bound. It is 0 if there is none,
    /// or if a producer's clock is ahead.
    #[must_use]
    pub fn age_ms(self, now_ms: i64) -> Option<i64> {
        (self.dated != Coverage::Nothing).then(|| now_ms.saturating_sub(self.oldest_ms).max(0))
    }

    /// Returns the lag at a time.
    #[must_use]
    pub fn at(self, now_ms: i64) -> Lag {
        let seconds = self.age_ms(now_ms).map(|age_ms| age_ms / 1000);
        Lag {
            records: self.records().filter(|_| self.counted == Coverage::All),
            records_at_least: self.records().filter(|_| self.counted == Coverage::Part),
            seconds: seconds.filter(|_| self.dated == Coverage::All),
            // The partitions that are caught up say nothing of the others' age.
            seconds_at_least: seconds
                .filter(|_| self.dated == Coverage::Part && self.oldest_ms < i64::MAX),
            is_age_hidden: false,
        }
    }

    fn plus(self, other: Backlog) -> Backlog {
        let both = |a, b| if a == b { a } else { Coverage::Part };
        Backlog {
            records: self.records.saturating_add(other.records),
            oldest_ms: self.oldest_ms.min(other.oldest_ms),
            counted: both(self.counted, other.counted),
            dated: both(self.dated, other.dated),
        }
    }
}

impl Default for Backlog {
    fn default() -> Backlog {
        Backlog::UNKNOWN
    }
}

impl Lag {
    /// Combines the lags in different topics. An unknown part makes the total a lower bound.
    #[must_use]
    pub fn plus(self, other: Lag) -> Lag {
        let records = self.records.zip(other.records).map(|(a, b)| a.saturating_add(b));
        let seconds = self.seconds.zip(other.seconds).map(|(a, b)| a.max(b));
        let counts = [self, other].map(|lag| lag.records.or(lag.records_at_least));
        let ages = [self, other].map(|lag| lag.seconds.or(lag.seconds_at_least));
        let counted = counts.into_iter().flatten().reduce(i64::saturating_add);
        let oldest = ages.into_iter().flatten().max();
        Lag {
            records,
            records_at_least: counted.filter(|_| records.is_none()),
            seconds,
            seconds_at_least: oldest.filter(|age| seconds.is_none() && *age > 0),
            is_age_hidden: self.is_age_hidden || other.is_age_hidden,
        }
    }

    /// Removes the age, for a user that may not read the records.
    #[must_use]
    pub fn with_hidden_age(self) -> Lag {
        Lag { seconds: None, seconds_at_least: None, is_age_hidden: true, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::{FirstUnread::*, GroupPosition::*, *};

    /// Shows the records and the seconds, each as `12`, `>=12` or `-`.
    fn show(lag: Lag) -> String {
        let figure = |exact: Option<i64>, bound: Option<i64>| match (exact, bound) {
            (Some(exact), None) => exact.to_string(),
            (None, Some(bound)) => format!(">={bound}"),
            (None, None) => "-".to_owned(),
            (Some(_), Some(_)) => panic!("{lag:?}"),
        };
        let seconds = figure(lag.seconds, lag.seconds_at_least);
        format!("{} {seconds}", figure(lag.records, lag.records_at_least))
    }

    #[test]
    fn a_topics_lag_is_exact_only_with_a_commit_in_each_partition_that_has_records() {
        let at = |position, log, first_unread| PartitionProgress { position, log, first_unread };
        let behind = at(Committed(10), Some(0..100), Timestamp(40_000));
        let caught_up = at(Committed(5), Some(0..5), Unknown);
        for (partitions, logs_with_records, expected) in [
            (vec![], 0, "0 0"),
            (vec![], 1, "- -"),
            (vec![behind.clone()], 1, "90 60"),
            (vec![behind.clone()], 2, ">=90 >=60"),
            (vec![caught_up.clone()], 2, ">=0 -"),
            (vec![behind.clone(), at(Committed(3), None, Unknown)], 2, ">=90 >=60"),
            (vec![behind.clone(), at(Committed(10), Some(60..100), Unknown)], 2, "130 >=60"),
            (vec![behind, at(Committed(0), Some(7..7), Unknown)], 2, ">=90 >=60"),
            (vec![at(Committed(8), Some(0..10), Absent)], 1, "0 0"),
            (vec![at(Committed(20), Some(0..10), Unknown)], 1, "0 0"),
            (vec![at(Committed(0), Some(0..1), Timestamp(-1))], 1, "1 -"),
            (vec![at(Committed(0), Some(0..1), Timestamp(200_000))], 1, "1 0"),
            (vec![at(Unfinished(2, 3), Some(0..10), Timestamp(0))], 1, "3 100"),
            (vec![caught_up.clone(), at(NotAfter(9), Some(0..9), Unknown)], 2, ">=0 -"),
            (vec![caught_up.clone(), at(NotAfter(9), Some(0..12), Timestamp(0))], 2, ">=3 >=100"),
            (vec![caught_up, at(NotAfter(0), Some(0..0), Unknown)], 1, "0 0"),
        ] {
            let lag = Backlog::of_topic(partitions.clone(), logs_with_records).at(100_000);
            assert_eq!(show(lag), expected, "{partitions:?} of {logs_with_records}");
        }
    }

    #[test]
    fn an_unknown_or_hidden_part_makes_a_groups_lag_a_lower_bound() {
        let exact = Lag { records: Some(3), seconds: Some(7), ..Lag::default() };
        for (other, expected) in [
            (exact, "6 7"),
            (Lag::default(), ">=3 >=7"),
            (exact.plus(Lag::default()), ">=6 >=7"),
            (exact.with_hidden_age(), "6 >=7"),
        ] {
            assert_eq!(show(exact.plus(other)), expected, "{other:?}");
        }
        assert_eq!(show(Lag::default().plus(Lag::default())), "- -");
    }
}
