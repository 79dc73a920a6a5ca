//! Finds the positions whose change could erase a loss, and encodes them for their reminders.

use std::{
    ops::Range,
    sync::{Arc, Mutex, Weak},
};

use arc_swap::ArcSwap;
use bytes::{Buf, BufMut, Bytes};
use tidelog_base::lock;
use tidelog_coordinator::shard::positions::{Activity, GroupPosition};
use tidelog_metadata::MetadataImage;
use tidelog_types::{LeaderEpoch, Offset, TopicIdPartition, Uuid};

use super::{
    checker::{Elections, elections},
    histories::PartitionHistory,
    verdict::Evidence,
};
use crate::partition::{Partition, replica_manager::ReplicaManager};

const VALUE_VERSION: i16 = 0;

/// A position that must be checked even if this node stops.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Suspect {
    pub position: GroupPosition,
    pub time_ms: i64,
    /// The offsets that the group had missed by then, according to the coordinator's replica.
    pub missed: Option<Range<Offset>>,
}

/// Judges each changed position by what this node knows, without a request.
pub(super) struct SuspectFinder {
    replicas: Arc<ReplicaManager>,
    image: Arc<ArcSwap<MetadataImage>>,
    /// An image and its elections.
    elections: Mutex<(Weak<MetadataImage>, Elections)>,
}

impl SuspectFinder {
    pub fn new(replicas: Arc<ReplicaManager>, image: Arc<ArcSwap<MetadataImage>>) -> SuspectFinder {
        SuspectFinder { replicas, image, elections: Mutex::default() }
    }

    pub fn find(&self, position: &GroupPosition, time_ms: i64) -> Option<Suspect> {
        let topics = self.replicas.topics();
        let replica = topics.with_id(position.id.topic_id)?.log(position.id.partition);
        let offsets = replica.and_then(|it| it.local_offsets(LeaderEpoch::NONE).ok());
        let readable = offsets.map(|it| it.log_start_offset..it.high_watermark);
        let needs_check = match position.activity {
            Activity::Expires => readable.as_ref().is_none_or(|it| position.offset < it.end),
            // No earlier record shows that the group began at the start of an added partition.
            Activity::Commits(_) if position.committed_ms.is_none() => {
                readable.is_none() && position.offset == Offset::ZERO
            }
            Activity::Commits(_) => self.precedes_election(position),
            _ => false,
        };
        // Without a finished reminder, the next coordinator may take such a commit for a loss.
        let crosses_log_start = readable.as_ref().is_some_and(|it| {
            (Offset::ZERO..it.start).contains(&position.offset)
                && matches!(position.activity, Activity::Commits(to) if to > it.start)
        });
        let missed = replica.zip(readable).and_then(|(it, range)| missed_at(it, range, position));
        let is_suspect = needs_check || crosses_log_start || missed.is_some();
        is_suspect.then(|| Suspect { position: position.clone(), time_ms, missed })
    }

    fn precedes_election(&self, position: &GroupPosition) -> bool {
        let (image, mut cached) = (self.image.load(), lock(&self.elections));
        if cached.0.as_ptr() != Arc::as_ptr(&image) {
            *cached = (Arc::downgrade(&image), elections(&image));
        }
        cached.1.get(&position.id).into_iter().flatten().any(|it| it.follows(position))
    }
}

fn missed_at(
    replica: &Partition,
    readable: Range<Offset>,
    position: &GroupPosition,
) -> Option<Range<Offset>> {
    if !(Offset::ZERO..readable.start).contains(&position.offset) {
        return None;
    }
    let replicas = Vec::from_iter(replica.history());
    let history = PartitionHistory { replicas, has_old_replica: false };
    let missed = Evidence::current(position, readable, &history).deleted_unread();
    Some(missed.first()?.start..missed.last()?.end)
}

impl Suspect {
    /// Returns whether both positions belong to the same commit, and it moves the group forward.
    pub fn is_same_advance(&self, other: &GroupPosition) -> bool {
        let GroupPosition { group_id, id, offset, activity, .. } = &self.position;
        matches!(activity, Activity::Commits(to) if to > offset)
            && (*id, *offset, *activity) == (other.id, other.offset, other.activity)
            && *group_id == other.group_id
    }

    /// Omits the offsets that a share group has finished.
    pub fn encode(&self) -> Bytes {
        let Suspect { position, time_ms, missed } = self;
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

    pub fn decode(value: &[u8]) -> Option<Suspect> {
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
        Some(Suspect { position, time_ms, missed: (!missed.is_empty()).then_some(missed) })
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
            let suspect = Suspect { position, time_ms: 7, missed };
            let value = suspect.encode();
            assert_eq!(Suspect::decode(&value), Some(suspect));
            assert!((0..value.len() - 1).all(|end| Suspect::decode(&value[..end]).is_none()));
        }
    }
}
