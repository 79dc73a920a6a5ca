//! Finds the commits that could erase a named group's loss, and encodes them for their reminders.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use tidelog_coordinator::shard::positions::{Activity, GroupPosition};
use tidelog_types::{LeaderEpoch, Offset, TopicIdPartition, Uuid};

use super::entries::elections;
use crate::node_context::NodeContext;

const VALUE_VERSION: i16 = 0;

/// A position that must be checked even if this node stops.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PendingCheck {
    pub position: GroupPosition,
    pub time_ms: i64,
    /// The uncommitted offsets that the coordinator's replica had deleted by then.
    pub missed: Option<Range<Offset>>,
}

impl PendingCheck {
    /// Screens a named group's position by what this node knows, without a request.
    pub(super) fn find(node: &NodeContext, position: &GroupPosition) -> Option<PendingCheck> {
        let GroupPosition { id, offset, activity, committed_ms, .. } = *position;
        let Activity::Commits(to) = activity else { return None };
        let topics = node.replicas.topics();
        let replica = topics.with_id(id.topic_id)?.log(id.partition);
        let log = replica.and_then(|it| it.local_offsets(LeaderEpoch::NONE).ok());
        let missed = log.as_ref().map(|it| offset..it.log_start_offset.min(to));
        let missed = missed.filter(|it| !it.is_empty());
        // No earlier record shows that the group began at the start of an added partition.
        let is_unscreened = log.is_none() && committed_ms.is_none() && offset == Offset::ZERO;
        let may_have_missed = missed.is_some()
            || is_unscreened
            || log.is_some_and(|it| to != offset && to > it.log_end_offset)
            || elections(&node.image.load(), id).any(|it| it.follows(position));
        let time_ms = node.clock.wall_ms();
        may_have_missed.then(|| PendingCheck { position: position.clone(), time_ms, missed })
    }

    /// Returns whether both positions belong to the same commit, and it moves the group forward.
    pub fn is_same_advance(&self, other: &GroupPosition) -> bool {
        let GroupPosition { group_id, id, offset, activity, .. } = &self.position;
        matches!(activity, Activity::Commits(to) if to > offset)
            && (*id, *offset, *activity) == (other.id, other.offset, other.activity)
            && *group_id == other.group_id
    }

    /// Omits the offsets that a share group has finished.
    pub fn encode(&self) -> Bytes {
        let PendingCheck { position, time_ms, missed } = self;
        let (activity, to) = match position.activity {
            Activity::Commits(to) => (1, to),
            Activity::Expires => (2, Offset::ZERO),
            _ => (0, Offset::ZERO),
        };
        let Range { start, end } = missed.clone().unwrap_or_default();
        let mut value = Vec::from(VALUE_VERSION.to_be_bytes());
        value.put_slice(&position.id.topic_id.0);
        value.put_i32(position.id.partition);
        value.put_i64(position.offset.0);
        value.put_i64(position.committed_ms.unwrap_or(-1));
        value.put_i32(position.leader_epoch.map_or(-1, |it| it.0));
        value.put_u8(activity);
        [to.0, *time_ms, start.0, end.0].into_iter().for_each(|number| value.put_i64(number));
        value.put_slice(position.group_id.as_bytes());
        value.into()
    }

    pub fn decode(value: &[u8]) -> Option<PendingCheck> {
        let mut value = value.strip_prefix(&VALUE_VERSION.to_be_bytes())?;
        let topic_id = Uuid(value.try_get_u128().ok()?.to_be_bytes());
        let id = TopicIdPartition { topic_id, partition: value.try_get_i32().ok()? };
        let offset = Offset(value.try_get_i64().ok()?);
        let committed_ms = Some(value.try_get_i64().ok()?).filter(|ms| *ms >= 0);
        let leader_epoch = Some(LeaderEpoch(value.try_get_i32().ok()?)).filter(|it| it.0 >= 0);
        let activity = match (value.try_get_u8().ok()?, value.try_get_i64().ok()?) {
            (1, to) => Activity::Commits(Offset(to)),
            (2, _) => Activity::Expires,
            _ => Activity::Stopped,
        };
        let time_ms = value.try_get_i64().ok()?;
        let missed = Offset(value.try_get_i64().ok()?)..Offset(value.try_get_i64().ok()?);
        let stopped = GroupPosition::stopped(&str::from_utf8(value).ok()?.into(), id, offset);
        let position = GroupPosition { committed_ms, leader_epoch, activity, ..stopped };
        Some(PendingCheck { position, time_ms, missed: (!missed.is_empty()).then_some(missed) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspect_is_decoded_as_it_was_encoded() {
        let id = TopicIdPartition { topic_id: Uuid(*b"0123456789abcdef"), partition: 1 };
        for (activity, committed_ms, leader_epoch, missed) in [
            (Activity::Commits(Offset(9)), Some(3), None, Some(Offset(4)..Offset(5))),
            (Activity::Expires, Some(3), Some(LeaderEpoch(6)), None),
            (Activity::Stopped, None, None, None),
        ] {
            let stopped = GroupPosition::stopped(&"g".into(), id, Offset(2));
            let position = GroupPosition { activity, committed_ms, leader_epoch, ..stopped };
            let pending = PendingCheck { position, time_ms: 7, missed };
            let value = pending.encode();
            assert_eq!(PendingCheck::decode(&value), Some(pending));
            assert!((0..value.len() - 1).all(|end| PendingCheck::decode(&value[..end]).is_none()));
        }
    }
}
