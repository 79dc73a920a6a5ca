//! Finds the groups that have members and unread records, but commit no new offset.
//!
//! A consumer works through a backlog one partition after the other. So a partition is not stalled
//! while its member makes progress in the backlog of another one.
//!
//! Architecture invariant: pure.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use tidelog_protocol::extensions::{mirror::is_way_back_group, node_report::StalledGroup};
use tidelog_types::Offset;

use super::lag::Series;

/// The maximum number of stalls in a node's report. The longest ones are kept.
const STALLS_MAX: usize = 100;

/// The position of a group with members in one partition.
pub(super) struct MemberPosition {
    pub series: Series,
    /// The index of the member that owns the partition, if it is known.
    pub member: Option<usize>,
    pub committed: Offset,
    pub high_watermark: Offset,
    /// The first unread record, if there is one and no open transaction hides it.
    pub first_unread: Option<Offset>,
}

/// What the earlier measurements have shown of each partition.
#[derive(Default)]
pub(super) struct StallDetector(HashMap<Series, PartitionProgress>);

struct PartitionProgress {
    committed: Offset,
    /// The high watermark, or an earlier one that the group has not reached yet.
    target: Offset,
    /// Whether `target` is an earlier high watermark.
    has_backlog: bool,
    stalled_since: Option<Duration>,
}

impl StallDetector {
    /// Returns whether the previous measurement found a member at this offset.
    pub fn was_at(&self, series: &Series, committed: Offset) -> bool {
        self.0.get(series).is_some_and(|before| before.committed == committed)
    }

    /// Compares a measurement with the previous one. Returns the longest stall of each group in
    /// each topic, longest first.
    pub fn observe(&mut self, positions: Vec<MemberPosition>, now: Duration) -> Vec<StalledGroup> {
        let busy = self.busy_members(&positions);
        let previous = std::mem::replace(&mut self.0, HashMap::with_capacity(positions.len()));
        let mut stalls = Vec::new();
        for position in positions {
            let MemberPosition { series, member, committed, first_unread, .. } = position;
            let before = previous.get(&series);
            let is_busy = busy.contains(&(Arc::clone(&series.0), member));
            let unchanged = before.filter(|before| before.committed == committed && !is_busy);
            let since = unchanged.and_then(|before| before.stalled_since);
            stalls.extend(since.zip(first_unread).map(|(since, offset)| StalledGroup {
                group_id: series.0.to_string(),
                topic: series.1.clone(),
                partition: series.2,
                offset,
                duration: now.saturating_sub(since),
            }));
            let missed = before.map(|before| before.target).filter(|target| committed < *target);
            let progress = PartitionProgress {
                committed,
                target: missed.unwrap_or(position.high_watermark),
                has_backlog: missed.is_some(),
                stalled_since: first_unread.map(|_| since.unwrap_or(now)),
            };
            self.0.insert(series, progress);
        }
        stalls.retain(|stall| !is_way_back_group(&stall.group_id));
        stalls.sort_by_key(|stall| Reverse(stall.duration));
        let mut seen = BTreeSet::new();
        let is_longest =
            |stall: &StalledGroup| seen.insert((stall.group_id.clone(), stall.topic.clone()));
        stalls.into_iter().filter(is_longest).take(STALLS_MAX).collect()
    }

    /// Returns the members that have made progress in a backlog, each with its group id. Any of
    /// them may be its group's unknown member.
    fn busy_members(&self, positions: &[MemberPosition]) -> BTreeSet<(Arc<str>, Option<usize>)> {
        let busy = positions.iter().filter(|position| {
            self.0.get(&position.series).is_some_and(|before| {
                position.committed != before.committed
                    && (before.has_backlog || position.committed < before.target)
            })
        });
        busy.flat_map(|it| [it.member, None].map(|member| (Arc::clone(&it.series.0), member)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A measurement: its time, the committed offset of each partition that has a backlog, and the
    /// expected partition and duration of the stall.
    type Step<'a> = (u64, &'a [(i32, i64)], Option<(i32, u64)>);

    fn position(partition: i32, member: Option<usize>, committed: i64, end: i64) -> MemberPosition {
        MemberPosition {
            series: ("g".into(), "t".to_owned(), partition),
            member,
            committed: Offset(committed),
            high_watermark: Offset(end),
            first_unread: (committed < end).then_some(Offset(committed)),
        }
    }

    #[test]
    fn a_partition_is_not_stalled_while_its_member_works_through_another_backlog() {
        let backlog = [(0, 90), (10, 90), (20, 90)];
        // Partition 0 stands still. Member 1 has these offsets and high watermarks in partition 1.
        for (owner, steps, expected) in [
            (Some(1), backlog, None),
            (None, backlog, None),
            (Some(1), [(0, 9), (0, 9), (9, 9)], None),
            (Some(1), [(0, 90), (10, 90), (10, 90)], Some(5)),
            (Some(0), backlog, Some(10)),
            (Some(1), [(8, 10), (18, 20), (28, 30)], Some(10)),
        ] {
            let (mut detector, mut stalls) = (StallDetector::default(), Vec::new());
            for (now, (committed, end)) in [0, 5, 10].into_iter().zip(steps) {
                let positions =
                    vec![position(0, owner, 0, 90), position(1, Some(1), committed, end)];
                stalls = detector.observe(positions, Duration::from_secs(now));
            }
            let longest = stalls.first().map(|stall| stall.duration.as_secs());
            assert_eq!(longest, expected, "{owner:?} {steps:?}");
        }
    }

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
            let positions = offsets.iter().map(|&(partition, offset)| {
                position(partition, partition.try_into().ok(), offset, 90)
            });
            let stalls = detector.observe(positions.collect(), Duration::from_secs(now));
            let found = stalls.iter().map(|stall| (stall.partition, stall.duration.as_secs()));
            assert_eq!(Vec::from_iter(found), Vec::from_iter(expected), "at {now} s");
        }
    }
}
