//! Frees a librdkafka producer that keeps sending to a former leader although it knows the new one.
//!
//! librdkafka moves a partition between its brokers' threads in the background. If the leadership
//! returns before such a move has ended, the partition still ends up on the other broker's thread,
//! and the client takes that broker for a preferred replica. It moves the partition again only when
//! the leader changes. So after [`STUCK_AFTER`] of rejections, one Metadata response on the same
//! connection names no leader for the partition.

use std::time::{Duration, Instant};

use tidelog_base::lock;
use tidelog_protocol::{TopicRef, metadata_responses::ClusterMetadata, produce::ProduceResponse};
use tidelog_types::{ErrorCode, LeaderEpoch, TopicIdPartition};

use super::{leader_hints::topic_of, silent_brokers::is_librdkafka};
use crate::api::{broker::Broker, request_context::RequestContext};

/// A client that follows a change of leader has sent its last batch to the old one by then.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// How long a partition is watched. A stuck client retries, and requests metadata, every second.
const WATCHED_FOR: Duration = Duration::from_secs(10);
/// The most partitions that are watched for one connection. Others get their turn afterwards.
const WATCHED_MAX: usize = 64;

/// The partitions that a connection has recently sent to this broker, although another leads them.
#[derive(Debug, Default)]
pub(crate) struct MisdirectedPartitions(Vec<Misdirected>);

#[derive(Debug)]
struct Misdirected {
    id: TopicIdPartition,
    leader_epoch: LeaderEpoch,
    first_rejected_at: Instant,
    is_stuck: bool,
}

impl MisdirectedPartitions {
    fn on_rejected(&mut self, id: TopicIdPartition, leader_epoch: LeaderEpoch, now: Instant) {
        self.0.retain(|watched| {
            let has_new_leader = watched.id == id && watched.leader_epoch != leader_epoch;
            !has_new_leader && now - watched.first_rejected_at < WATCHED_FOR
        });
        if let Some(watched) = self.0.iter_mut().find(|watched| watched.id == id) {
            watched.is_stuck = now - watched.first_rejected_at >= STUCK_AFTER;
        } else if self.0.len() < WATCHED_MAX {
            self.0.push(Misdirected { id, leader_epoch, first_rejected_at: now, is_stuck: false });
        }
    }

    fn take_stuck(&mut self) -> Vec<TopicIdPartition> {
        self.0.extract_if(.., |watched| watched.is_stuck).map(|watched| watched.id).collect()
    }
}

/// Notes the partitions that a Produce response rejects because another broker leads them.
pub(crate) fn on_produce(broker: &Broker, context: &RequestContext, response: &ProduceResponse) {
    for topic in &response.topics {
        for partition in &topic.partitions {
            if partition.error_code == ErrorCode::NotLeaderOrFollower
                && context.client_software().is_some_and(is_librdkafka)
                && let Some((id, epoch)) = led_elsewhere(broker, &topic.topic, partition.index)
            {
                let misdirected = &context.connection().state.misdirected;
                lock(misdirected).on_rejected(id, epoch, Instant::now());
            }
        }
    }
}

/// Reports no leader for the partitions in which the connection's producer is stuck.
pub(crate) fn hide_leaders(
    broker: &Broker,
    context: &RequestContext,
    response: &mut ClusterMetadata<'_>,
) {
    let stuck = lock(&context.connection().state.misdirected).take_stuck();
    let image = broker.image.load();
    for id in stuck {
        let Some(stuck_topic) = image.topics().get_by_id(id.topic_id) else { continue };
        for topic in &mut response.topics {
            if topic.name != Some(stuck_topic.name()) {
                continue;
            }
            let mut partitions = topic.partitions.iter_mut();
            if let Some(partition) = partitions.find(|each| each.index == id.partition) {
                partition.hide_leader();
            }
        }
    }
}

/// Returns a partition's id and leader epoch, if another broker leads it.
fn led_elsewhere(
    broker: &Broker,
    topic: &TopicRef,
    partition: i32,
) -> Option<(TopicIdPartition, LeaderEpoch)> {
    let image = broker.image.load();
    let topic = topic_of(&image, topic)?;
    let registration = topic.partition(partition)?;
    let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
    (registration.leader? != broker.identity.node_id).then_some((id, registration.leader_epoch))
}

#[cfg(test)]
mod tests {
    use tidelog_types::Uuid;

    use super::*;

    fn id(partition: i32) -> TopicIdPartition {
        TopicIdPartition { topic_id: Uuid([1; 16]), partition }
    }

    #[test]
    fn a_partition_is_stuck_after_two_seconds_of_rejections_in_one_leader_epoch() {
        let start = Instant::now();
        let cases: [(&[(u64, i32)], bool); 6] = [
            (&[(0, 1), (1999, 1)], false),
            (&[(0, 1), (2000, 1)], true),
            (&[(0, 1), (2000, 2)], false),
            (&[(0, 1), (2000, 1), (2100, 2)], false),
            (&[(0, 1), (10_000, 1)], false),
            (&[(0, 1), (10_000, 1), (12_000, 1)], true),
        ];
        for (rejections, is_stuck) in cases {
            let mut misdirected = MisdirectedPartitions::default();
            for (millis, epoch) in rejections {
                let now = start + Duration::from_millis(*millis);
                misdirected.on_rejected(id(0), LeaderEpoch(*epoch), now);
            }
            let expected = Vec::from_iter(is_stuck.then_some(id(0)));
            assert_eq!(misdirected.take_stuck(), expected, "{rejections:?}");
            assert_eq!(misdirected.take_stuck(), []);
        }
    }

    #[test]
    fn more_stuck_partitions_than_are_watched_are_freed_in_turns() {
        let (start, mut misdirected) = (Instant::now(), MisdirectedPartitions::default());
        let mut stuck = Vec::from_iter((0..150).map(id));
        let mut counts = Vec::new();
        for second in [0, 2, 3, 5, 6, 8] {
            for id in &stuck {
                misdirected.on_rejected(*id, LeaderEpoch(1), start + Duration::from_secs(second));
            }
            let freed = misdirected.take_stuck();
            stuck.retain(|id| !freed.contains(id));
            counts.push(freed.len());
        }
        assert_eq!(counts, [0, 64, 0, 64, 0, 22]);
    }
}
