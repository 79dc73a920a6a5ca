//! Turns the groups' offsets in a restore point into offsets in the restored topics.

use std::collections::BTreeMap;

use tidelog_types::{
    Offset, TopicId, TopicIdPartition,
    backup::{RestoredOffset, RestoredOffsets},
};

use super::restored_topics::LoadingTopic;
use crate::{log_copy::LogCopy, restore_point::RestorePoint};

/// The most offsets in one request. Each may have 32 KiB of metadata.
const OFFSETS_PER_REQUEST: usize = 256;

/// A group's offset, as a replay of the point's `__consumer_offsets` has found it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupOffset {
    /// The group id.
    pub group_id: String,
    /// Whether the group is a share group.
    pub is_share_group: bool,
    /// The partition in the point. The topic id is zero if the stored offset has none.
    pub id: TopicIdPartition,
    /// The topic's name, which a share group doesn't store.
    pub topic: String,
    /// The offset of the next record to consume, or `None` for the partition's log start.
    pub offset: Option<Offset>,
    /// The string that the client committed with it.
    pub metadata: String,
}

/// Returns the requests that store the offsets in the `loading` topics, and ignores the others.
pub(super) fn plan_requests(
    offsets: Vec<GroupOffset>,
    point: &RestorePoint,
    loading: &[LoadingTopic],
) -> Vec<RestoredOffsets> {
    let new_ids = BTreeMap::from_iter(loading.iter().map(|topic| (topic.source_id, topic.id)));
    let mut requests: Vec<RestoredOffsets> = Vec::new();
    for stored in offsets {
        let source = stored.partition_in(point);
        let Some(&topic_id) = new_ids.get(&source.topic_id) else { continue };
        let Some(backup) = point.partition(source) else { continue };
        let restored = RestoredOffset {
            id: TopicIdPartition { topic_id, ..source },
            offset: stored.offset_in(&backup.copy),
            metadata: stored.metadata.clone(),
        };
        match requests.last_mut() {
            Some(request) if stored.fits_into(request) => request.offsets.push(restored),
            _ => requests.push(RestoredOffsets {
                group_id: stored.group_id,
                is_share_group: stored.is_share_group,
                offsets: vec![restored],
            }),
        }
    }
    requests
}

/// Asserts that the requests change no offset in a live topic, and that no group starts beyond the
/// restored end.
pub(super) fn assert_within_restored_logs(
    requests: &[RestoredOffsets],
    point: &RestorePoint,
    loading: &[LoadingTopic],
) {
    let source_ids = BTreeMap::from_iter(loading.iter().map(|topic| (topic.id, topic.source_id)));
    for RestoredOffsets { group_id, offsets, .. } in requests {
        for &RestoredOffset { id, offset, .. } in offsets {
            let Some(&topic_id) = source_ids.get(&id.topic_id) else {
                panic!("a restore would overwrite the offset of {group_id} in the live {id}");
            };
            let backup = point.partition(TopicIdPartition { topic_id, ..id });
            let end = backup.expect("a restored partition must be in the point").copy.end;
            assert!(offset <= end, "{group_id} would start at {offset}, but {id} ends at {end}");
        }
    }
}

impl GroupOffset {
    fn partition_in(&self, point: &RestorePoint) -> TopicIdPartition {
        if !self.id.topic_id.is_zero() {
            return self.id;
        }
        let topic_id = match point.topic_named(&self.topic) {
            Some((topic_id, _)) => topic_id,
            None => TopicId::ZERO,
        };
        TopicIdPartition { topic_id, ..self.id }
    }

    fn offset_in(&self, copy: &LogCopy) -> Offset {
        let log_start = match copy.remote {
            Some(remote) => remote.start,
            None => copy.start,
        };
        // A group above the end would skip the records that are written after the restore.
        self.offset.unwrap_or(log_start).min(copy.end)
    }

    fn fits_into(&self, request: &RestoredOffsets) -> bool {
        request.group_id == self.group_id
            && request.is_share_group == self.is_share_group
            && request.offsets.len() < OFFSETS_PER_REQUEST
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::examples::{
        backup, group_offset, partition, point, restored_offsets, tiered_backup, topic_id,
    };

    const LOADING: [LoadingTopic; 1] = [LoadingTopic { id: topic_id(5), source_id: topic_id(0) }];

    fn example() -> RestorePoint {
        point(&[("a", &[backup(3..10), tiered_backup(2, 6..10)]), ("b", &[backup(0..10)])])
    }

    #[test]
    fn no_group_starts_beyond_the_restored_end() {
        for (stored, expected) in [(0, 0), (9, 9), (10, 10), (11, 10), (i64::MAX, 10)] {
            let offsets = vec![group_offset(partition(0, 0), stored)];
            let requests = plan_requests(offsets, &example(), &LOADING);
            assert_eq!(requests, [restored_offsets(partition(5, 0), expected)]);
            assert_within_restored_logs(&requests, &example(), &LOADING);
        }
    }

    #[test]
    fn an_added_partition_without_a_commit_starts_at_the_log_start_of_both_tiers() {
        for (index, expected) in [(0, 3), (1, 2)] {
            let stored = GroupOffset { offset: None, ..group_offset(partition(0, index), 0) };
            let requests = plan_requests(vec![stored], &example(), &LOADING);
            assert_eq!(requests, [restored_offsets(partition(5, index), expected)]);
        }
    }

    #[test]
    fn only_the_offsets_in_restored_partitions_return() {
        let without_id = TopicIdPartition { topic_id: TopicId::ZERO, partition: 1 };
        for (id, topic, is_restored) in [
            (partition(0, 1), "b", true),
            (without_id, "a", true),
            (without_id, "b", false),
            (without_id, "deleted", false),
            (partition(1, 0), "a", false),
            (partition(0, 2), "a", false),
        ] {
            let stored = GroupOffset { topic: topic.to_owned(), ..group_offset(id, 7) };
            let expected =
                Vec::from_iter(is_restored.then(|| restored_offsets(partition(5, 1), 7)));
            assert_eq!(plan_requests(vec![stored], &example(), &LOADING), expected, "{id} {topic}");
        }
    }

    #[test]
    fn a_request_has_at_most_256_offsets_of_one_group() {
        let first = group_offset(partition(0, 0), 4);
        let mut offsets = vec![first.clone(); 257];
        offsets.push(GroupOffset { is_share_group: true, ..first.clone() });
        offsets.push(GroupOffset { is_share_group: true, group_id: "other".into(), ..first });
        let requests = plan_requests(offsets, &example(), &LOADING);
        let found = Vec::from_iter(requests.iter().map(|request| {
            (request.group_id.as_str(), request.is_share_group, request.offsets.len())
        }));
        let expected =
            [("group", false, 256), ("group", false, 1), ("group", true, 1), ("other", true, 1)];
        assert_eq!(found, expected);
    }

    #[test]
    #[should_panic(expected = "group would start at 11")]
    fn an_offset_beyond_the_restored_end_fails_the_assertion() {
        assert_within_restored_logs(&[restored_offsets(partition(5, 0), 11)], &example(), &LOADING);
    }

    #[test]
    #[should_panic(expected = "would overwrite the offset of group")]
    fn an_offset_in_a_live_topic_fails_the_assertion() {
        assert_within_restored_logs(&[restored_offsets(partition(0, 0), 4)], &example(), &LOADING);
    }
}
