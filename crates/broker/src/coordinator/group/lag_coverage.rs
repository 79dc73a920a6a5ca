//! Bounds a group's lag in the partitions in which it has not committed yet.
//!
//! Its client may have started anywhere there. But the records that arrived after a member first
//! got the partition are uncommitted, even if another member owns the partition later.
//!
//! Architecture invariant: pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidelog_peers::LogOffsets;
use tidelog_types::{Offset, TopicId};

use super::lag_selection::{GroupOffset, OFFSETS_MAX, OffsetKind, Reader};
use crate::metrics::activity::lag_history::GroupTopic;

/// The groups and topics with such partitions.
pub(crate) type UncommittedByTopic = BTreeMap<GroupTopic, Uncommitted>;

/// A group's partitions without an offset that are or were assigned, in one topic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Uncommitted {
    /// The time of the assignment. `None` during a rebalance, and without members.
    pub assigned_ms: Option<i64>,
    /// Whether the group has an offset in another partition. Some consumers never commit.
    pub commits_in_topic: bool,
    /// Whether the group has neither members nor recent commits.
    pub is_idle: bool,
    /// The topic in which the ends were noted.
    pub topic_id: Option<TopicId>,
    pub ends: BTreeMap<i32, NotedEnds>,
}

/// A partition's high watermarks in earlier measurements.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct NotedEnds {
    /// In the first measurement of any assignment.
    first: Option<Offset>,
    /// In the first measurement of this assignment. Its member may have started there.
    assigned: Option<Offset>,
    /// Whether records have arrived since, which that member must read.
    has_grown: bool,
}

/// Adds the ends that the `earlier` measurement has noted to the `next` one. They outlast their
/// assignment while the group has `offsets` elsewhere in the topic, and has not `left` it.
pub(super) fn inherit(
    next: &mut UncommittedByTopic,
    earlier: UncommittedByTopic,
    offsets: &[GroupOffset],
    left: &BTreeSet<GroupTopic>,
) {
    let groups = BTreeSet::from_iter(earlier.keys().map(|(group_id, _)| Arc::clone(group_id)));
    let mut by_topic: BTreeMap<(&str, &str), BTreeMap<i32, Reader>> = BTreeMap::new();
    for it in offsets.iter().filter(|it| groups.contains(&it.group_id)) {
        by_topic.entry((&it.group_id, &it.topic)).or_default().insert(it.partition, it.reader);
    }
    let mut room = OFFSETS_MAX;
    for (key, earlier) in earlier {
        if let Some(now) = next.get_mut(&key).filter(|it| it.assigned_ms == earlier.assigned_ms) {
            now.topic_id = earlier.topic_id;
            for (partition, ends) in &mut now.ends {
                *ends = earlier.ends.get(partition).copied().unwrap_or_default();
            }
        }
        let committed = by_topic.get(&(&*key.0, key.1.as_str()));
        let Some(committed) = committed.filter(|_| !left.contains(&key)) else { continue };
        let is_idle = committed.values().all(|reader| *reader == Reader::Absent);
        let noted = earlier.ends.iter().filter(|(_, ends)| ends.first.is_some());
        for (partition, ends) in noted.filter(|(it, _)| !committed.contains_key(it)).take(room) {
            let unassigned = || Uncommitted { is_idle, ..Uncommitted::default() };
            let now = next.entry(key.clone()).or_insert_with(unassigned);
            (now.commits_in_topic, now.topic_id) = (true, earlier.topic_id);
            now.ends.entry(*partition).or_default().first = ends.first;
            room -= 1;
        }
    }
}

impl Uncommitted {
    /// Notes the high watermarks that are still missing. `logs` are those of the whole topic.
    pub(super) fn observe(&mut self, topic_id: TopicId, logs: &[Option<LogOffsets>]) {
        if self.topic_id.replace(topic_id).is_some_and(|earlier| earlier != topic_id) {
            self.ends.values_mut().for_each(|ends| *ends = NotedEnds::default());
        }
        if self.assigned_ms.is_none() {
            return;
        }
        for (partition, ends) in &mut self.ends {
            let log = usize::try_from(*partition).ok().and_then(|index| *logs.get(index)?);
            let Some(end) = log.map(|log| log.high_watermark) else { continue };
            ends.first.get_or_insert(end);
            ends.has_grown = end > *ends.assigned.get_or_insert(end);
        }
    }

    /// Returns the offsets at which the group began at the latest.
    pub(super) fn bounds<'a>(
        &'a self,
        (group_id, topic): &'a GroupTopic,
    ) -> impl Iterator<Item = GroupOffset> + 'a {
        let ends = self.ends.iter().filter(|_| self.commits_in_topic);
        ends.filter_map(|(partition, ends)| {
            Some(GroupOffset {
                group_id: Arc::clone(group_id),
                topic: topic.clone(),
                partition: *partition,
                offset: ends.first?,
                kind: OffsetKind::NotAfter,
                // A member that may have started at the end is not stuck before it.
                reader: match (ends.has_grown, self.is_idle) {
                    (true, _) => Reader::Member(None),
                    (false, false) => Reader::Committer,
                    (false, true) => Reader::Absent,
                },
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_needs_a_commit_in_the_topic_and_lasts_until_one_in_its_partition() {
        let key: GroupTopic = ("g".into(), "t".to_owned());
        let (member, other) = (Reader::Member(None), Reader::Committer);
        let mut earlier = UncommittedByTopic::new();
        for (assigned_ms, committed, has_left, end, expected) in [
            (None, &[1][..], false, 5, None),
            (Some(1), &[], false, 10, None),
            (Some(1), &[1], false, 20, Some((10, member))),
            (None, &[1], false, 30, Some((10, other))),
            (Some(2), &[1], false, 40, Some((10, other))),
            (Some(2), &[1], false, 50, Some((10, member))),
            (None, &[1], true, 60, None),
            (Some(3), &[1], false, 70, Some((70, other))),
            (None, &[0, 1], false, 80, None),
        ] {
            let offsets = Vec::from_iter(committed.iter().map(|&partition| GroupOffset {
                group_id: Arc::clone(&key.0),
                topic: key.1.clone(),
                partition,
                offset: Offset(0),
                kind: OffsetKind::Committed,
                reader: other,
            }));
            let assigned = Uncommitted {
                assigned_ms,
                commits_in_topic: !committed.is_empty(),
                ends: [(0, NotedEnds::default())].into(),
                ..Uncommitted::default()
            };
            let mut next = BTreeMap::from_iter(assigned_ms.map(|_| (key.clone(), assigned)));
            let left = BTreeSet::from_iter(has_left.then(|| key.clone()));
            inherit(&mut next, earlier, &offsets, &left);
            let log = LogOffsets {
                log_start_offset: Offset(0),
                high_watermark: Offset(end),
                next_record: None,
                size_bytes: 0,
            };
            next.values_mut().for_each(|it| it.observe(TopicId::ZERO, &[Some(log)]));
            let bound = next.get(&key).and_then(|it| it.bounds(&key).next());
            assert_eq!(bound.map(|it| (it.offset.0, it.reader)), expected, "at offset {end}");
            earlier = next;
        }
    }
}
