//! Compares the groups' offsets here with those in a snapshot of the source. It is pure.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_protocol::extensions::mirror::GroupState;
use tidelog_types::{
    Offset, TopicId, TopicIdPartition,
    backup::{RestoredOffset, RestoredOffsets},
    mirror::{LocalOffset, LocalOffsets, OffsetOrigin},
};

use super::snapshot::Snapshot;

/// The partition whose state is the most serious one, for each group and topic.
pub(super) type Comparison = BTreeMap<(String, TopicId), ComparedOffset>;

/// One group's offsets in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ComparedOffset {
    pub state: GroupState,
    pub partition: i32,
    pub here: Option<Offset>,
    pub source: Option<Offset>,
}

/// Returns the copied offsets that the source no longer has.
pub(super) fn deleted_offsets(snapshot: &Snapshot, local: &[LocalOffsets]) -> Vec<RestoredOffsets> {
    let deleted = |local: &LocalOffsets| {
        let source = snapshot.group(&local.group_id)?;
        let offsets = local
            .offsets
            .iter()
            .filter(|it| snapshot.partitions.contains_key(&it.id) && is_deleted(local, it, source));
        let offsets = offsets.map(|&LocalOffset { id, offset, .. }| RestoredOffset {
            id,
            offset,
            metadata: String::new(),
        });
        let (group_id, is_share_group) = (local.group_id.clone(), local.is_share_group);
        Some(RestoredOffsets { group_id, is_share_group, offsets: offsets.collect() })
    };
    local.iter().filter_map(deleted).filter(|group| !group.offsets.is_empty()).collect()
}

/// `is_applied` says whether the snapshot's offsets in a topic were stored before `local` was read.
pub(super) fn compare(
    snapshot: &Snapshot,
    local: &[LocalOffsets],
    is_applied: impl Fn(TopicId) -> bool,
) -> Comparison {
    let (mut comparison, mut compared) = (Comparison::new(), BTreeSet::new());
    let mut add = |group: &str, id: TopicIdPartition, state, (here, source)| {
        let state = match state {
            GroupState::Behind if is_applied(id.topic_id) => GroupState::Conflict,
            state => state,
        };
        let new = ComparedOffset { state, partition: id.partition, here, source };
        let known = comparison.entry((group.to_owned(), id.topic_id)).or_insert(new);
        if state > known.state {
            *known = new;
        }
    };
    for group in local {
        let source = snapshot.group(&group.group_id);
        for here in &group.offsets {
            let Some(log) = snapshot.partitions.get(&here.id) else { continue };
            let there = source.and_then(|source| offset_in(source, group, here.id));
            let clamped = |offset: Offset| offset.clamp(log.start, log.end);
            let state = match (here.origin, there) {
                (_, Some(there)) if there == here.offset => GroupState::Equal,
                (OffsetOrigin::Mirror, Some(_)) => GroupState::Behind,
                (OffsetOrigin::Mirror, None) => match source {
                    Some(source) if is_deleted(group, here, source) => GroupState::Behind,
                    None if !group.has_moved => GroupState::Unknown,
                    _ => GroupState::Moved,
                },
                (_, None) => GroupState::Moved,
                // A share group doesn't store the offset at which it has moved.
                (_, Some(there)) if group.is_share_group && there < here.offset => {
                    GroupState::Moved
                }
                (OffsetOrigin::Client, _) if group.is_share_group => GroupState::Behind,
                (OffsetOrigin::EarlyClient { copied }, _) if copied.map(clamped) == there => {
                    GroupState::Moved
                }
                // No consumer has read up to there, and its copy has risen with the log end.
                _ if snapshot.beyond_end.contains(&(group.group_id.clone(), here.id)) => {
                    GroupState::Moved
                }
                (_, Some(_)) => GroupState::Conflict,
            };
            add(&group.group_id, here.id, state, (Some(here.offset), there));
            compared.extend(there.map(|_| (&group.group_id, here.id)));
        }
    }
    for group in &snapshot.groups {
        for there in group.offsets.iter().filter(|it| !compared.contains(&(&group.group_id, it.id)))
        {
            add(&group.group_id, there.id, GroupState::Behind, (None, Some(there.offset)));
        }
    }
    comparison
}

fn offset_in(
    source: &RestoredOffsets,
    local: &LocalOffsets,
    id: TopicIdPartition,
) -> Option<Offset> {
    let index = source.offsets.binary_search_by_key(&id, |it| it.id).ok()?;
    (source.is_share_group == local.is_share_group).then_some(source.offsets[index].offset)
}

/// A group that has moved keeps all its offsets, because its operator may then delete it at the
/// source. A share group's offsets are deleted only by the topic.
fn is_deleted(group: &LocalOffsets, here: &LocalOffset, source: &RestoredOffsets) -> bool {
    let has_topic = || {
        source.is_share_group && source.offsets.iter().any(|it| it.id.topic_id == here.id.topic_id)
    };
    !group.has_moved
        && offset_in(source, group, here.id).is_none()
        && !(group.is_share_group && has_topic())
}

#[cfg(test)]
mod tests {
    use tidelog_types::LeaderEpoch;

    use super::*;
    use crate::mirror::snapshot::SourceLog;

    const ID: TopicIdPartition = TopicIdPartition { topic_id: TopicId::ZERO, partition: 0 };

    /// The source's log has the offsets 10 to 99, and the source may not know the group.
    fn snapshot(offset: Option<Option<i64>>, is_share_group: bool) -> Snapshot {
        let (start, end, leader_epoch) = (Offset(10), Offset(100), LeaderEpoch(0));
        let log = SourceLog { start, end, leader_epoch, has_open_transaction: false };
        let groups = offset.map(|offset| {
            let offsets = offset.map(|it| RestoredOffset {
                id: ID,
                offset: Offset(it),
                metadata: String::new(),
            });
            RestoredOffsets {
                group_id: "g".into(),
                is_share_group,
                offsets: Vec::from_iter(offsets),
            }
        });
        Snapshot {
            partitions: [(ID, log)].into(),
            groups: Vec::from_iter(groups),
            ..Snapshot::default()
        }
    }

    #[test]
    fn an_offset_is_deleted_only_on_the_word_of_the_source_and_conflicts_only_if_both_have_moved() {
        use {
            GroupState::*,
            OffsetOrigin::{Client, Mirror},
        };
        let early = |copied: i64| OffsetOrigin::EarlyClient { copied: Some(Offset(copied)) };
        for (origin, has_moved, is_share_group, source, state, deletes) in [
            (Mirror, false, false, Some(Some(20)), Equal, false),
            (Mirror, false, false, Some(Some(15)), Behind, false),
            (Mirror, false, false, Some(None), Behind, true),
            (Mirror, false, true, Some(None), Behind, true),
            (Mirror, true, false, Some(None), Moved, false),
            (Mirror, false, false, None, Unknown, false),
            (early(15), true, false, Some(Some(15)), Moved, false),
            (early(5), true, false, Some(Some(10)), Moved, false), // the log start has passed it
            (early(15), true, false, Some(Some(100)), Conflict, false),
            (early(15), true, false, Some(Some(12)), Conflict, false),
            (early(15), true, false, Some(Some(20)), Equal, false),
            (early(15), true, false, Some(None), Moved, false),
            (Client, true, false, Some(Some(15)), Conflict, false),
            (early(0), true, true, Some(Some(15)), Moved, false),
            (early(0), true, true, Some(Some(25)), Conflict, false),
        ] {
            let offsets = vec![LocalOffset { id: ID, offset: Offset(20), origin }];
            let local = [LocalOffsets { group_id: "g".into(), is_share_group, has_moved, offsets }];
            let (snapshot, case) =
                (snapshot(source, is_share_group), format!("{local:?} {source:?}"));
            let states =
                Vec::from_iter(compare(&snapshot, &local, |_| false).values().map(|it| it.state));
            assert_eq!(states, [state], "{case}");
            assert_eq!(deleted_offsets(&snapshot, &local).len(), usize::from(deletes), "{case}");
        }
    }

    #[test]
    fn an_offset_beyond_the_sources_log_is_no_progress() {
        let origin = OffsetOrigin::EarlyClient { copied: Some(Offset(50)) };
        let offsets = vec![LocalOffset { id: ID, offset: Offset(20), origin }];
        let local = [LocalOffsets {
            group_id: "g".into(),
            is_share_group: false,
            has_moved: true,
            offsets,
        }];
        let beyond_end = [("g".to_owned(), ID)].into();
        let snapshot = Snapshot { beyond_end, ..snapshot(Some(Some(100)), false) };
        let states = compare(&snapshot, &local, |_| true).into_values().map(|it| it.state);
        assert_eq!(Vec::from_iter(states), [GroupState::Moved]);
    }

    #[test]
    fn an_offset_that_a_round_has_not_stored_is_a_conflict() {
        let state =
            |is_applied| compare(&snapshot(Some(Some(20)), false), &[], |_| is_applied).pop_first();
        let states = [false, true].map(|it| state(it).map(|(_, compared)| compared.state));
        assert_eq!(states, [Some(GroupState::Behind), Some(GroupState::Conflict)]);
    }
}
