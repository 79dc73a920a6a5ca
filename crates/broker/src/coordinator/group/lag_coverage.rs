//! Bounds a group's lag in the assigned partitions in which it has not committed yet.
//!
//! Its client may have started anywhere there. But it has skipped no record that arrived after its
//! member got the partition, so these records are unread.
//!
//! Architecture invariant: pure.

use std::{collections::BTreeMap, sync::Arc};

use tidelog_peers::LogOffsets;
use tidelog_types::Offset;

use super::lag_selection::{GroupOffset, OffsetKind, Reader};
use crate::metrics::activity::lag_history::GroupTopic;

/// The groups and topics with such partitions.
pub(crate) type UncommittedByTopic = BTreeMap<GroupTopic, Uncommitted>;

/// A group's assigned partitions without an offset, in one topic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Uncommitted {
    /// The time of the assignment. `None` during a rebalance.
    pub assigned_ms: Option<i64>,
    /// Whether the group has an offset in another partition. Some consumers never commit.
    pub commits_in_topic: bool,
    /// Each partition, with its high watermark in the first measurement of this assignment.
    pub first_ends: BTreeMap<i32, Option<Offset>>,
}

impl Uncommitted {
    /// Keeps what an earlier measurement has found, unless a rebalance came in between. After one,
    /// a client may start at the end again.
    pub(super) fn inherit(&mut self, earlier: &Uncommitted) {
        if self.assigned_ms == earlier.assigned_ms {
            for (partition, end) in &mut self.first_ends {
                *end = earlier.first_ends.get(partition).copied().flatten();
            }
        }
    }

    /// Notes the high watermarks that are still missing. `logs` are those of the whole topic.
    pub(super) fn observe(&mut self, logs: &[Option<LogOffsets>]) {
        if self.assigned_ms.is_none() {
            return;
        }
        for (partition, end) in &mut self.first_ends {
            let log = usize::try_from(*partition).ok().and_then(|index| *logs.get(index)?);
            *end = end.or(log.map(|log| log.high_watermark));
        }
    }

    /// Returns the offsets at which the group began at the latest.
    pub(super) fn bounds<'a>(
        &'a self,
        (group_id, topic): &'a GroupTopic,
    ) -> impl Iterator<Item = GroupOffset> + 'a {
        let ends = self.first_ends.iter().filter(|_| self.commits_in_topic);
        ends.filter_map(|(partition, end)| {
            Some(GroupOffset {
                group_id: Arc::clone(group_id),
                topic: topic.clone(),
                partition: *partition,
                offset: (*end)?,
                kind: OffsetKind::NotAfter,
                reader: Reader::Member(None),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_needs_a_commit_in_the_topic_and_lasts_until_the_next_rebalance() {
        let mut earlier = Uncommitted::default();
        for (assigned_ms, commits_in_topic, end, expected) in [
            (None, true, 5, None),
            (Some(1), false, 10, None),
            (Some(1), true, 20, Some(10)),
            (Some(1), true, 30, Some(10)),
            (Some(2), true, 40, Some(40)),
        ] {
            let first_ends = [(0, None)].into();
            let mut uncommitted = Uncommitted { assigned_ms, commits_in_topic, first_ends };
            uncommitted.inherit(&earlier);
            uncommitted.observe(&[Some(LogOffsets {
                log_start_offset: Offset(0),
                high_watermark: Offset(end),
                next_record: None,
                size_bytes: 0,
            })]);
            let key = ("g".into(), "t".to_owned());
            let bound = uncommitted.bounds(&key).next().map(|bound| bound.offset.0);
            assert_eq!(bound, expected, "at offset {end}");
            earlier = uncommitted;
        }
    }
}
