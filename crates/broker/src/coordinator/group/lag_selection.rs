//! Selects the offsets of each lag measurement, so that abandoned groups neither displace the
//! groups in use nor keep an idle node busy.
//!
//! Architecture invariant: pure.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidelog_coordinator::GroupSummary;
use tidelog_types::Offset;

use super::lag_coverage::{NotedEnds, Uncommitted, UncommittedByTopic};
use crate::metrics::activity::lag_history::GroupTopic;

/// The maximum number of committed offsets in one measurement, over all groups.
pub(super) const OFFSETS_MAX: usize = 100_000;
/// Every measurement covers this many offsets of idle groups, the latest commits first. The other
/// idle groups are *dormant*.
const IDLE_OFFSETS_MIN: usize = 2_000;
/// The time without a commit after which a group without members is idle.
const IDLE_AFTER_MS: i64 = 3_600_000;
/// The type of a share group.
const SHARE: &str = "share";

/// A group's committed offset in one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GroupOffset {
    /// The group id.
    pub group_id: Arc<str>,
    /// The topic name.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    /// The offset of the next record to consume.
    pub offset: Offset,
    /// What the offset stands for.
    pub kind: OffsetKind,
    /// Who consumes the partition.
    pub reader: Reader,
}

/// What the offset of a [`GroupOffset`] stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OffsetKind {
    Committed,
    /// A share group's first unfinished offset, which is this one, plus its finished records.
    Shared(Offset),
    /// The group has not committed in the partition, and began there at the latest.
    NotAfter,
}

/// Who consumes a partition for a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reader {
    /// The member with this index in this measurement, or an unknown one during a rebalance.
    Member(Option<usize>),
    /// The group has no members, but recent commits. Its consumers assign partitions themselves, or
    /// have just stopped.
    Committer,
    /// The group is idle, or no longer subscribes to the topic.
    Absent,
}

/// The coordinator's state for one measurement.
pub(crate) struct LagInput {
    pub offsets: Vec<GroupOffset>,
    pub uncommitted: UncommittedByTopic,
    /// The topics in which a stable group has offsets, but which it no longer reads.
    pub left: BTreeSet<GroupTopic>,
    /// The offsets of dormant groups, unless their earlier measurement stays. They get no series.
    pub dormant: Option<Vec<GroupOffset>>,
    /// The number of committed offsets that are not in `offsets`.
    pub omitted: usize,
}

/// Selects the offsets to measure. The dormant ones are included on request, or if there are none.
pub(super) fn select(
    mut groups: Vec<GroupSummary<'_>>,
    now_ms: i64,
    series_max: usize,
    with_dormant: bool,
) -> LagInput {
    let is_idle = |group: &GroupSummary<'_>| {
        let is_recent = now_ms.saturating_sub(group.last_commit_ms()) < IDLE_AFTER_MS;
        group.members == 0 && !(is_recent && group.has_recommitted())
    };
    // Commits don't reorder the groups in use, so the same ones fit into each measurement.
    groups.sort_by_cached_key(|group| {
        (group.members == 0, is_idle(group).then_some(Reverse(group.last_commit_ms())))
    });
    let (mut offsets, mut dormant, mut omitted) = (Vec::new(), Vec::new(), 0);
    let mut idle_left = IDLE_OFFSETS_MIN.max(series_max);
    for group in &groups {
        let (before, is_idle) = (offsets.len(), is_idle(group));
        let room = OFFSETS_MAX - before - dormant.len();
        if room > 0 && (!is_idle || idle_left > 0) {
            offsets.extend(offsets_of(group, is_idle).take(room));
        } else if room > 0 && with_dormant {
            dormant.extend(offsets_of(group, is_idle).take(room));
        }
        let added = offsets.len() - before;
        idle_left = idle_left.saturating_sub(if is_idle { added } else { 0 });
        omitted += group.offsets_len().saturating_sub(added);
    }
    let dormant = (with_dormant || idle_left > 0).then_some(dormant);
    let (uncommitted, left) = uncommitted(&groups);
    LagInput { offsets, uncommitted, left, dormant, omitted }
}

/// Returns the assigned partitions without an offset, up to the limit of a measurement, and the
/// topics that their groups have left.
fn uncommitted(groups: &[GroupSummary<'_>]) -> (UncommittedByTopic, BTreeSet<GroupTopic>) {
    let mut left = BTreeSet::new();
    let (mut found, mut room) = (UncommittedByTopic::new(), OFFSETS_MAX);
    for group in groups.iter().filter(|group| group.members > 0) {
        let committed =
            BTreeSet::from_iter(group.offsets().map(|(topic, index, _)| (topic, index)));
        let mut by_topic: BTreeMap<&str, BTreeMap<i32, NotedEnds>> = BTreeMap::new();
        let assigned = Vec::from_iter(group.assigned_partitions());
        let missing = assigned.iter().copied().filter(|it| !committed.contains(it));
        for (topic, partition) in missing.take(room) {
            by_topic.entry(topic).or_default().insert(partition, NotedEnds::default());
            room -= 1;
        }
        // A share group starts in a partition only when a member first fetches from it.
        let has_started = group.state == "Stable" && group.group_type != SHARE;
        let mut unread = BTreeSet::from_iter(committed.iter().map(|(topic, _)| *topic));
        for (topic, _) in &assigned {
            unread.remove(topic);
        }
        // Between the rounds of a cooperative rebalance, a topic may have no owner.
        if has_started && !unread.is_empty() {
            let subscribed = group.subscribed_topics();
            unread.retain(|topic| !subscribed.contains(*topic));
            left.extend(unread.into_iter().map(|it| (Arc::from(group.group_id), it.to_owned())));
        }
        for (topic, ends) in by_topic {
            let uncommitted = Uncommitted {
                assigned_ms: group.assigned_ms().filter(|_| has_started),
                commits_in_topic: committed.range((topic, 0)..(topic, i32::MAX)).next().is_some(),
                ends,
                ..Uncommitted::default()
            };
            found.insert((group.group_id.into(), topic.to_owned()), uncommitted);
        }
    }
    (found, left)
}

fn offsets_of(group: &GroupSummary<'_>, is_idle: bool) -> impl Iterator<Item = GroupOffset> {
    let group_id: Arc<str> = group.group_id.into();
    let owners = (group.members > 0).then(|| group.owners());
    let mut share_starts = BTreeMap::new();
    if group.group_type == SHARE {
        share_starts.extend(group.first_needed_offsets().map(|it| ((it.0, it.1), it.2)));
    }
    group.offsets().map(move |(topic, partition, offset)| {
        let reader = match owners.as_ref().map(|owner_of| owner_of(topic, partition)) {
            Some(owner) if owner.is_some() || group.state != "Stable" => Reader::Member(owner),
            None if !is_idle => Reader::Committer,
            _ => Reader::Absent,
        };
        let start = share_starts.get(&(topic, partition)).copied();
        let kind = start.map_or(OffsetKind::Committed, OffsetKind::Shared);
        let (group_id, topic) = (Arc::clone(&group_id), topic.to_owned());
        GroupOffset { group_id, topic, partition, offset, kind, reader }
    })
}

#[cfg(test)]
mod tests {
    use tidelog_coordinator::{GroupRecord, GroupSettings, GroupShard, record::OffsetCommitValue};
    use tidelog_types::{LeaderEpoch, TopicId};

    use super::*;

    #[test]
    fn a_measurement_covers_the_groups_in_use_and_a_bounded_number_of_idle_ones() {
        let mut shard = GroupShard::new(GroupSettings::default());
        // Each group commits at the time of its number. Only group 0 commits twice.
        for commit_timestamp_ms in (0..=5_000).chain([0]) {
            let value = Some(OffsetCommitValue {
                notes: None,
                origin: Default::default(),
                offset: Offset(0),
                leader_epoch: LeaderEpoch::NONE,
                metadata: String::new(),
                commit_timestamp_ms,
                expire_timestamp_ms: None,
                topic_id: TopicId::ZERO,
            });
            let (group_id, topic) = (commit_timestamp_ms.to_string().into(), "t".into());
            shard.load(&GroupRecord::OffsetCommit { group_id, topic, partition: 0, value });
        }
        for (now_ms, series_max, with_dormant, expected) in [
            (5_000, 10, false, ("0", 2_001, None, 3_000)),
            (5_000, 10, true, ("0", 2_001, Some(3_000), 3_000)),
            (5_000, 9_000, false, ("0", 5_001, Some(0), 0)),
            (IDLE_AFTER_MS, 10, false, ("5000", 2_000, None, 3_001)),
        ] {
            let LagInput { offsets, dormant, omitted, .. } =
                select(shard.groups().collect(), now_ms, series_max, with_dormant);
            let dormant = dormant.as_ref().map(Vec::len);
            assert_eq!((&*offsets[0].group_id, offsets.len(), dormant, omitted), expected);
        }
    }
}
