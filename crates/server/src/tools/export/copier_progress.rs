//! Decides from the way back's group whether Kafka's end offset is the end of an equal copy.

use std::collections::BTreeMap;

use tidelog_admin::group::queries::OFFSETS_TOPIC;
use tidelog_coordinator::{GroupRecord, partition_for, record::OffsetCommitValue};
use tidelog_protocol::{batch::record_iterator::KeyedRecord, extensions::mirror::way_back_group};
use tidelog_types::{Offset, TopicId, TopicIdPartition};

use super::{
    partition_export::replay_log,
    report::{Cause, Report},
    stopped_cluster::StoppedCluster,
};

/// The word in the copier's offset metadata while a partition differs or was never compared.
const UNVERIFIED: &str = "unverified";

/// The offsets of the copiers' groups.
pub struct CopierProgress<'a> {
    cluster: &'a StoppedCluster,
    positions: BTreeMap<TopicIdPartition, CopierPosition>,
}

/// How Kafka's records below its end offset relate to this cluster's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyState {
    /// They are equal.
    Equal,
    /// The logs were equal at the copier's last commit, at this offset. It commits once a second,
    /// so it has normally written the rest too.
    UnconfirmedFrom(Offset),
    /// From this offset on they differ, or no copier has compared them.
    ForeignFrom(Offset),
}

/// Ordered so that the lesser of two claims less.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CopierPosition {
    is_verified: bool,
    offset: Offset,
}

impl<'a> CopierProgress<'a> {
    /// Returns `None` if the cluster has no mirror, or if a group's offsets are unreadable.
    pub fn read(cluster: &'a StoppedCluster, report: &mut Report) -> Option<CopierProgress<'a>> {
        let mirrors = cluster.image.mirrors().iter();
        let groups = Vec::from_iter(mirrors.map(|(name, _)| way_back_group(name)));
        if groups.is_empty() {
            return None;
        }
        let mut positions = BTreeMap::new();
        for group in groups {
            let Some(offsets) = group_offsets(cluster, &group) else {
                let text = format!(
                    "cannot tell whether the copier had stopped a partition, because no in-sync \
                     replica of {OFFSETS_TOPIC} with the group {group} is readable"
                );
                report.problem(Cause::MissingDirectory, &text);
                return None;
            };
            for (id, committed) in offsets {
                let is_verified = !committed.metadata.contains(UNVERIFIED);
                let position = CopierPosition { is_verified, offset: committed.offset };
                let least = positions.entry(id).or_insert(position);
                *least = position.min(*least);
            }
        }
        Some(CopierProgress { cluster, positions })
    }

    /// Judges a partition that ends at `kafka_end` in Kafka.
    pub fn state(&self, id: TopicIdPartition, kafka_end: Offset) -> CopyState {
        let mirrors = self.cluster.image.mirrors();
        if mirrors.is_read_only(id) {
            return CopyState::Equal;
        }
        let cut_over = mirrors.partition(id).cut_over.map_or(Offset::ZERO, |at| at.offset);
        judge(self.positions.get(&id).copied(), cut_over, kafka_end)
    }
}

/// The records below `cut_over` came from Kafka.
fn judge(position: Option<CopierPosition>, cut_over: Offset, kafka_end: Offset) -> CopyState {
    let equal_below = position.map_or(cut_over, |position| position.offset.max(cut_over));
    if kafka_end <= equal_below {
        CopyState::Equal
    } else if position.is_some_and(|position| position.is_verified) {
        CopyState::UnconfirmedFrom(equal_below)
    } else {
        CopyState::ForeignFrom(equal_below)
    }
}

/// Returns a group's offsets in the topics that exist now, or `None` if they are unreadable.
fn group_offsets(
    cluster: &StoppedCluster,
    group: &str,
) -> Option<BTreeMap<TopicIdPartition, OffsetCommitValue>> {
    let topics = cluster.image.topics();
    let Some(offsets_topic) = topics.get(OFFSETS_TOPIC) else { return Some(BTreeMap::new()) };
    let partition = partition_for(group, offsets_topic.partitions().count() as i32);
    let id = TopicIdPartition { topic_id: offsets_topic.topic_id(), partition };
    replay_log(cluster, id, |offsets: &mut BTreeMap<_, _>, KeyedRecord { key, value, .. }| {
        let record = GroupRecord::decode(&key?, value.as_ref()).ok()?;
        if let GroupRecord::OffsetCommit { group_id, topic, partition, value } = record
            && *group_id == *group
            && let Some(topic) = topics.get(&topic)
        {
            let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
            match value {
                Some(value) if [id.topic_id, TopicId::ZERO].contains(&value.topic_id) => {
                    offsets.insert(id, value)
                }
                // A tombstone, or an offset in an earlier topic with this name.
                _ => offsets.remove(&id),
            };
        }
        Some(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kafkas_end_counts_only_while_the_copier_has_found_the_logs_equal() {
        use CopyState::{Equal, ForeignFrom, UnconfirmedFrom};
        // Kafka ends at 10.
        for (position, cut_over, expected) in [
            (Some((true, 10)), 5, Equal),
            (Some((true, 12)), 5, Equal),
            (Some((true, 8)), 5, UnconfirmedFrom(Offset(8))),
            (Some((false, 8)), 5, ForeignFrom(Offset(8))),
            (Some((false, 0)), 5, ForeignFrom(Offset(5))),
            (Some((false, 0)), 10, Equal),
            (None, 10, Equal),
            (None, 5, ForeignFrom(Offset(5))),
            (None, 0, ForeignFrom(Offset(0))),
        ] {
            let position = position.map(|(is_verified, offset)| CopierPosition {
                is_verified,
                offset: Offset(offset),
            });
            let state = judge(position, Offset(cut_over), Offset(10));
            assert_eq!(state, expected, "{position:?} {cut_over}");
        }
    }
}
