//! Compares the groups' offsets here with those in a snapshot of the source.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::{
    Offset, TopicId, TopicIdPartition,
    backup::{RestoredOffset, RestoredOffsets},
    mirror::{LocalOffset, LocalOffsets, OffsetOrigin},
};

use crate::snapshot::{GroupTopic, Snapshot};

/// The partition whose state is the most serious one, for each group and topic.
pub type Comparison = BTreeMap<GroupTopic, ComparedOffset>;

/// One group's offsets in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ComparedOffset {
    /// How they relate.
    pub state: OffsetState,
    /// The partition's index.
    pub partition: i32,
    /// The offset in this cluster.
    pub here: Option<Offset>,
    /// The offset at the source.
    pub source: Option<Offset>,
}

/// How a group's offset relates to the source's, from the least to the most serious.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OffsetState {
    /// It is the source's.
    Equal,
    /// The group has continued here, and not at the source.
    Moved,
    /// The source's offset has yet to be copied.
    Behind,
    /// The source doesn't say whether it still has the group.
    Unknown,
    /// The group has continued in both clusters, or the source's offset can't be stored.
    Conflict,
}

/// Returns the copied offsets that the group's coordinator at the source no longer has.
pub(crate) fn deleted_offsets(snapshot: &Snapshot, local: &[LocalOffsets]) -> Vec<RestoredOffsets> {
    let mut deleted = Vec::new();
    for group in local {
        // A listing silently lacks the groups of a dead broker, so absence deletes nothing.
        let Some(source) = snapshot.group(&group.group_id) else { continue };
        let mut offsets = Vec::new();
        for here in &group.offsets {
            if snapshot.partitions.contains_key(&here.id) && is_deleted(group, here, source) {
                let metadata = String::new();
                offsets.push(RestoredOffset { id: here.id, offset: here.offset, metadata });
            }
        }
        if !offsets.is_empty() {
            let group_id = group.group_id.clone();
            let is_share_group = group.is_share_group;
            deleted.push(RestoredOffsets { group_id, is_share_group, offsets });
        }
    }
    deleted
}

/// `is_stored` says whether the snapshot's offsets in a topic were stored before `local` was read.
pub(crate) fn compare(
    snapshot: &Snapshot,
    local: &[LocalOffsets],
    is_stored: impl Fn(TopicId) -> bool,
) -> Comparison {
    let mut comparison = Comparison::new();
    let mut add = |group: &str, topic_id: TopicId, mut compared: ComparedOffset| {
        // The coordinator has refused the source's offset.
        if compared.state == OffsetState::Behind && is_stored(topic_id) {
            compared.state = OffsetState::Conflict;
        }
        let key = GroupTopic { group: group.to_owned(), topic_id };
        let worst = comparison.entry(key).or_insert(compared);
        if compared.state > worst.state {
            *worst = compared;
        }
    };
    let mut on_both_sides = BTreeSet::new();
    for group in local {
        for here in &group.offsets {
            let Some(compared) = compare_offset(snapshot, group, here) else { continue };
            add(&group.group_id, here.id.topic_id, compared);
            if compared.source.is_some() {
                on_both_sides.insert((&group.group_id, here.id));
            }
        }
    }
    for group in &snapshot.groups {
        for &RestoredOffset { id, offset, .. } in &group.offsets {
            if !on_both_sides.contains(&(&group.group_id, id)) {
                let only_at_source = ComparedOffset {
                    state: OffsetState::Behind,
                    partition: id.partition,
                    here: None,
                    source: Some(offset),
                };
                add(&group.group_id, id.topic_id, only_at_source);
            }
        }
    }
    comparison
}

/// Returns `None` if the offset's partition is not being copied.
fn compare_offset(
    snapshot: &Snapshot,
    group: &LocalOffsets,
    here: &LocalOffset,
) -> Option<ComparedOffset> {
    let log = snapshot.partitions.get(&here.id)?;
    let source_group = snapshot.group(&group.group_id);
    let source = source_group.and_then(|source| offset_in(source, group, here.id));
    let beyond_end = snapshot.beyond_end.get(&group.group_id);
    let is_beyond_end = beyond_end.is_some_and(|partitions| partitions.contains(&here.id));
    let state = match (here.origin, source) {
        (_, Some(source)) if source == here.offset => OffsetState::Equal,
        (OffsetOrigin::Mirror, Some(_)) => OffsetState::Behind,
        (OffsetOrigin::Mirror, None) => match source_group {
            Some(source) if is_deleted(group, here, source) => OffsetState::Behind,
            None if !group.has_moved => OffsetState::Unknown,
            Some(_) | None => OffsetState::Moved,
        },
        // From here on, a client has committed the offset in this cluster.
        (_, None) => OffsetState::Moved,
        // A share group doesn't store the offset at which it has moved.
        (_, Some(source)) if group.is_share_group && source < here.offset => OffsetState::Moved,
        (OffsetOrigin::Client, Some(_)) if group.is_share_group => OffsetState::Behind,
        // The source still has the offset that was copied last.
        (OffsetOrigin::EarlyClient { copied: Some(copied) }, Some(source))
            if copied.clamp(log.start, log.end) == source =>
        {
            OffsetState::Moved
        }
        // No consumer has read up to there, and its copy has risen with the log end.
        (_, Some(_)) if is_beyond_end => OffsetState::Moved,
        (_, Some(_)) => OffsetState::Conflict,
    };
    Some(ComparedOffset { state, partition: here.id.partition, here: Some(here.offset), source })
}

/// Returns the source's offset in a partition, unless its group is of another type.
fn offset_in(
    source: &RestoredOffsets,
    local: &LocalOffsets,
    id: TopicIdPartition,
) -> Option<Offset> {
    if source.is_share_group != local.is_share_group {
        return None;
    }
    let index = source.offsets.binary_search_by_key(&id, |offset| offset.id).ok()?;
    Some(source.offsets[index].offset)
}

fn is_deleted(group: &LocalOffsets, here: &LocalOffset, source: &RestoredOffsets) -> bool {
    // A group that has moved keeps its offsets, because its operator may delete it at the source.
    if group.has_moved || offset_in(source, group, here.id).is_some() {
        return false;
    }
    // A share group's offsets are deleted only by the topic.
    if group.is_share_group && source.is_share_group {
        return source.offsets.iter().all(|offset| offset.id.topic_id != here.id.topic_id);
    }
    true
}

#[cfg(test)]
mod tests {
    use tidelog_types::LeaderEpoch;

    use super::*;
    use crate::{
        fixtures::{Cluster, IN, OUT, local, offsets, source},
        source::SourceLog,
    };

    const ID: TopicIdPartition = TopicIdPartition { topic_id: TopicId::ZERO, partition: 0 };

    /// The source's log has the offsets 10 to 99, and the source may not know the group.
    fn snapshot(offset: Option<Option<i64>>, is_share_group: bool) -> Snapshot {
        let (start, end, leader_epoch) = (Offset(10), Offset(100), LeaderEpoch(0));
        let log = SourceLog { start, end, leader_epoch, has_open_transaction: false };
        let groups = offset.map(|offset| {
            let offsets = offset.map(|offset| RestoredOffset {
                id: ID,
                offset: Offset(offset),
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
            OffsetOrigin::{Client, Mirror},
            OffsetState::*,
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
            (Mirror, true, false, None, Moved, false),
            (Client, true, true, Some(Some(25)), Behind, false),
        ] {
            let offsets = vec![LocalOffset { id: ID, offset: Offset(20), origin }];
            let local = [LocalOffsets { group_id: "g".into(), is_share_group, has_moved, offsets }];
            let (snapshot, case) =
                (snapshot(source, is_share_group), format!("{local:?} {source:?}"));
            let states = Vec::from_iter(
                compare(&snapshot, &local, |_| false).values().map(|compared| compared.state),
            );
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
        let beyond_end = [("g".to_owned(), [ID].into())].into();
        let snapshot = Snapshot { beyond_end, ..snapshot(Some(Some(100)), false) };
        let states =
            compare(&snapshot, &local, |_| true).into_values().map(|compared| compared.state);
        assert_eq!(Vec::from_iter(states), [OffsetState::Moved]);
    }

    #[test]
    fn an_offset_that_a_round_has_not_stored_is_a_conflict() {
        let state =
            |is_applied| compare(&snapshot(Some(Some(20)), false), &[], |_| is_applied).pop_first();
        let states =
            [false, true].map(|is_applied| state(is_applied).map(|(_, compared)| compared.state));
        assert_eq!(states, [Some(OffsetState::Behind), Some(OffsetState::Conflict)]);
    }

    #[test]
    fn a_share_group_loses_its_offsets_only_with_the_whole_topic_or_its_type() {
        let sibling = TopicIdPartition { partition: 1, ..IN };
        for (is_share_here, is_share_at_source, at_source, is_deleted) in [
            (true, true, sibling, false),
            (true, true, OUT, true),
            (true, false, IN, true),
            (false, true, IN, true),
            (false, false, sibling, true),
        ] {
            let mut snapshot = Cluster::new().snapshot(&source());
            snapshot.groups = vec![offsets(&[(at_source, 30)])];
            snapshot.groups[0].is_share_group = is_share_at_source;
            let mut local = local(IN, 20, OffsetOrigin::Mirror);
            local.is_share_group = is_share_here;
            let deleted = RestoredOffsets { is_share_group: is_share_here, ..offsets(&[(IN, 20)]) };
            let expected = Vec::from_iter(is_deleted.then_some(deleted));
            assert_eq!(deleted_offsets(&snapshot, &[local]), expected);
        }
    }

    #[test]
    fn an_offset_in_a_partition_that_is_not_being_copied_is_neither_deleted_nor_compared() {
        let snapshot = snapshot(Some(None), false);
        let local = [local(IN, 20, OffsetOrigin::Mirror)];
        assert_eq!(deleted_offsets(&snapshot, &local), []);
        assert_eq!(compare(&snapshot, &local, |_| true), Comparison::new());
    }

    #[test]
    fn a_topic_shows_its_first_partition_in_the_most_serious_state() {
        let mut snapshot = Cluster::new().snapshot(&source());
        let [second, third] = [1, 2].map(|partition| TopicIdPartition { partition, ..IN });
        snapshot.groups = vec![offsets(&[(IN, 20), (second, 30), (third, 40)])];
        let comparison = compare(&snapshot, &[local(IN, 20, OffsetOrigin::Mirror)], |_| false);
        let key = GroupTopic { group: "g".into(), topic_id: IN.topic_id };
        let source = Some(Offset(30));
        let behind =
            ComparedOffset { state: OffsetState::Behind, partition: 1, here: None, source };
        assert_eq!(comparison, [(key, behind)].into());
    }
}
