//! Finds the offsets that groups have committed at the source after their topic's promotion.
//!
//! The controller compares the source's offsets with those that it saw before the promotion.
//! Nothing is stored, so a later controller takes the offsets that it first sees as that baseline,
//! unless they are ahead of the last ones that were copied.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use tidelog_metadata::MetadataImage;
use tidelog_types::{
    Offset, TopicId, TopicIdPartition,
    mirror::{LocalOffset, LocalOffsets, OffsetOrigin},
};

use crate::{lookup::copy_of, obstacle::PartitionName, snapshot::GroupTopic, source::SourceGroup};

/// The source's offsets before each topic's promotion.
#[derive(Debug, Default)]
pub struct LateCommits {
    /// The topics that this controller has seen in an earlier cycle.
    known_topics: BTreeSet<TopicId>,
    baseline: BTreeMap<GroupPartition, Offset>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct GroupPartition {
    group: String,
    id: TopicIdPartition,
}

/// An offset that a group has committed only at the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LateCommit {
    /// The group id.
    pub group: String,
    /// The partition.
    pub partition: PartitionName,
    /// The offset.
    pub offset: Offset,
}

impl LateCommits {
    /// Takes both sides' offsets in a new cycle. Returns one late commit for each group and topic.
    pub fn on_offsets(
        &mut self,
        image: &MetadataImage,
        mirror: &str,
        groups: &[SourceGroup],
        local: &[LocalOffsets],
    ) -> Vec<LateCommit> {
        let mirrors = image.mirrors();
        let is_promoted = |id| mirrors.topic(id).is_some_and(|topic| topic.promoted_ms.is_some());
        self.baseline.retain(|key, _| is_promoted(key.id.topic_id));
        let local = by_group_and_partition(local);
        let mut late = BTreeMap::new();
        for group in groups {
            for committed in &group.offsets {
                let Some(copy) = copy_of(image, mirror, &committed.topic) else { continue };
                let id = TopicIdPartition { topic_id: copy.id, partition: committed.partition };
                let key = GroupPartition { group: group.id.clone(), id };
                let here = local.get(&key).copied();
                if self.is_late(image, key, committed.offset, here) {
                    let topic = committed.topic.as_str().into();
                    let commit = LateCommit {
                        group: group.id.clone(),
                        partition: PartitionName { topic, partition: id.partition },
                        offset: committed.offset,
                    };
                    let key = GroupTopic { group: group.id.clone(), topic_id: copy.id };
                    late.entry(key).or_insert(commit);
                }
            }
        }
        self.known_topics = mirrors.topics_of(mirror).map(|(id, _)| id).collect();
        late.into_values().collect()
    }

    /// Judges one offset at the source, or takes it as the baseline.
    fn is_late(
        &mut self,
        image: &MetadataImage,
        key: GroupPartition,
        at_source: Offset,
        here: Option<LocalOffset>,
    ) -> bool {
        let topic = image.mirrors().topic(key.id.topic_id);
        if topic.is_none_or(|topic| topic.promoted_ms.is_none()) {
            self.baseline.insert(key, at_source);
            return false;
        }
        let cut_over = image.mirrors().partition(key.id).cut_over.map(|cut_over| cut_over.offset);
        let is_ahead = is_ahead_of_copy(at_source, here, cut_over);
        if !is_ahead && !self.known_topics.contains(&key.id.topic_id) {
            self.baseline.insert(key, at_source);
            return false;
        }
        if cut_over.is_none() {
            return false;
        }
        // The group would continue here from an offset that the source has left behind.
        let keeps_outdated_copy =
            is_ahead && here.is_some_and(|here| here.origin == OffsetOrigin::Mirror);
        keeps_outdated_copy || self.baseline.get(&key) != Some(&at_source)
    }
}

/// Returns whether the source's offset is above the last one that was copied, or none was.
fn is_ahead_of_copy(
    at_source: Offset,
    here: Option<LocalOffset>,
    cut_over: Option<Offset>,
) -> bool {
    let Some(here) = here else { return true };
    if here.offset == at_source {
        return false;
    }
    match (here.origin.last_copied(here.offset), cut_over) {
        // A forced promotion lowers the offsets that lie beyond the cut-over offset.
        (Some(copied), Some(cut_over)) => copied < at_source.min(cut_over),
        (None, _) | (_, None) => false,
    }
}

fn by_group_and_partition(local: &[LocalOffsets]) -> BTreeMap<GroupPartition, LocalOffset> {
    let mut offsets = BTreeMap::new();
    for group in local {
        for offset in &group.offsets {
            let key = GroupPartition { group: group.group_id.clone(), id: offset.id };
            offsets.insert(key, *offset);
        }
    }
    offsets
}

impl fmt::Display for LateCommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LateCommit { group, partition, offset } = self;
        write!(
            f,
            "the group {group} has committed offset {offset} of {partition} only at the source"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{Cluster, IN, MIRROR, group, local};

    fn is_late(
        commits: &mut LateCommits,
        cluster: &Cluster,
        at: i64,
        here: &[LocalOffsets],
    ) -> bool {
        let late = commits.on_offsets(&cluster.image, MIRROR, &[group(&[("in", at)])], here);
        for commit in &late {
            let text = format!("the group g has committed offset {at} of in-0 only at the source");
            assert_eq!(commit.to_string(), text);
        }
        !late.is_empty()
    }

    #[test]
    fn any_change_since_the_promotion_is_late_once_the_partition_is_cut_over() {
        let mut cluster = Cluster::new();
        let mut commits = LateCommits::default();
        let here = [local(IN, 70, OffsetOrigin::LateClient { copied: Offset(40) })];
        assert!(!is_late(&mut commits, &cluster, 45, &here));
        assert!(!is_late(&mut commits, &cluster, 50, &here));
        cluster.promote(IN);
        assert!(!is_late(&mut commits, &cluster, 51, &here));
        cluster.cut_over(IN, 100);
        let late = [30, 50, 51].map(|offset| is_late(&mut commits, &cluster, offset, &here));
        assert_eq!(late, [true, false, true]);
    }

    #[test]
    fn a_copied_offset_that_the_source_had_left_before_the_promotion_is_reported() {
        let mut cluster = Cluster::new();
        let mut commits = LateCommits::default();
        let here = [local(IN, 40, OffsetOrigin::Mirror)];
        assert!(!is_late(&mut commits, &cluster, 50, &here));
        cluster.cut_over(IN, 100);
        assert!(is_late(&mut commits, &cluster, 50, &here));
    }

    #[test]
    fn a_new_controller_reports_only_offsets_that_are_ahead_of_their_last_copy() {
        let mut cluster = Cluster::new();
        cluster.cut_over(IN, 100);
        let moved = |copied| OffsetOrigin::LateClient { copied: Offset(copied) };
        for (at_source, here, expected) in [
            (50, None, true),
            (50, Some(local(IN, 49, OffsetOrigin::Mirror)), true),
            (50, Some(local(IN, 50, OffsetOrigin::Mirror)), false),
            (50, Some(local(IN, 51, OffsetOrigin::Mirror)), false),
            (120, Some(local(IN, 100, OffsetOrigin::Mirror)), false),
            (50, Some(local(IN, 70, moved(49))), true),
            (50, Some(local(IN, 70, moved(50))), false),
            (50, Some(local(IN, 50, moved(40))), false),
            (50, Some(local(IN, 40, OffsetOrigin::Client)), false),
        ] {
            let here = Vec::from_iter(here);
            let mut commits = LateCommits::default();
            for _cycle in 0..2 {
                assert_eq!(is_late(&mut commits, &cluster, at_source, &here), expected, "{here:?}");
            }
            assert!(is_late(&mut commits, &cluster, at_source + 5, &here), "{here:?}");
        }
    }
}
