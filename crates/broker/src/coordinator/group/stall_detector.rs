//! Finds the groups that have members and unread records, but commit no new offset.
//!
//! Architecture invariant: pure.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tidelog_protocol::node_report_tagged_field::StalledGroup;
use tidelog_types::Offset;

use super::lag::Series;

/// The maximum number of stalls in a node's report. The longest ones are kept.
const STALLS_MAX: usize = 100;

/// The unread records of a group with members, in one partition.
pub(super) struct Backlog {
    pub series: Series,
    pub committed: Offset,
    pub first_unread: Offset,
}

/// Each backlog's committed offset, and the time since which it is unchanged.
#[derive(Default)]
pub(super) struct StallDetector(BTreeMap<Series, (Offset, Duration)>);

impl StallDetector {
    /// Compares a measurement with the previous one. Returns the longest stall of each group in
    /// each topic, longest first.
    pub fn observe(
        &mut self,
        backlogs: impl Iterator<Item = Backlog>,
        now: Duration,
    ) -> Vec<StalledGroup> {
        let (previous, mut stalls) = (std::mem::take(&mut self.0), Vec::new());
        for Backlog { series, committed, first_unread } in backlogs {
            let unchanged = previous.get(&series).filter(|(offset, _)| *offset == committed);
            stalls.extend(unchanged.map(|(_, since)| StalledGroup {
                group_id: series.0.to_string(),
                topic: series.1.clone(),
                partition: series.2,
                offset: first_unread,
                duration: now.saturating_sub(*since),
            }));
            self.0.insert(series, unchanged.copied().unwrap_or((committed, now)));
        }
        stalls.sort_by_key(|stall| Reverse(stall.duration));
        let mut seen = BTreeSet::new();
        stalls.retain(|stall| seen.insert((stall.group_id.clone(), stall.topic.clone())));
        stalls.truncate(STALLS_MAX);
        stalls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A measurement: its time, the committed offset of each partition that has a backlog, and the
    /// expected partition and duration of the stall.
    type Step<'a> = (u64, &'a [(i32, i64)], Option<(i32, u64)>);

    #[test]
    fn a_stall_lasts_until_the_group_commits_or_has_no_backlog() {
        let steps: [Step<'_>; 7] = [
            (0, &[(0, 7)], None),
            (5, &[(1, 3), (0, 7)], Some((0, 5))),
            (10, &[(1, 3), (0, 7)], Some((0, 10))),
            (15, &[(1, 3), (0, 8)], Some((1, 10))),
            (20, &[], None),
            (25, &[(1, 3)], None),
            (30, &[(1, 3)], Some((1, 5))),
        ];
        let mut detector = StallDetector::default();
        for (now, offsets, expected) in steps {
            let backlogs = offsets.iter().map(|(partition, offset)| Backlog {
                series: ("g".into(), "t".to_owned(), *partition),
                committed: Offset(*offset),
                first_unread: Offset(*offset),
            });
            let stalls = detector.observe(backlogs, Duration::from_secs(now));
            let found = stalls.iter().map(|stall| (stall.partition, stall.duration.as_secs()));
            assert_eq!(Vec::from_iter(found), Vec::from_iter(expected), "at {now} s");
        }
    }
}
