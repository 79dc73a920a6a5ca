//! Consumers read from a replica in their own rack, where one has what they want (KIP-392).
//!
//! They always ask the leader first. It names the replica, and they go there until it refuses them
//! or their metadata is old.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use tidelog_metadata::{MetadataImage, image::BrokerRegistration};
use tidelog_protocol::fetch::FetchRequest;
use tidelog_types::{BrokerId, LeaderEpoch, Offset};

use super::{broker::Broker, request_context::RequestContext};
use crate::{
    config::RACK_AWARE,
    partition::{
        LeaderError, Partition, View,
        replica_manager::{LookupError, Topic},
    },
};

/// The replica id with which Kafka's tools read any replica, in Fetch and in ListOffsets.
pub(crate) const DEBUGGING_REPLICA_ID: BrokerId = BrokerId(-2);
/// First version of Fetch that a follower serves.
const FOLLOWER_FETCH_FROM: i16 = 11;
/// A follower without a controller serves consumers for this long after its leader's last response.
const LEADER_SILENCE_MAX: Duration = Duration::from_millis(1500);

/// Where a consumer may read but from the leader.
#[derive(Debug)]
pub(crate) struct Nearby {
    follower_reads: FollowerReads,
    /// Brokers in its rack. None where this one is in it too.
    brokers: Vec<BrokerId>,
}

/// When a follower serves a fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FollowerReads {
    Never,
    /// While it is in sync, if the consumer names the leader epoch. Without an epoch, the consumer
    /// may have missed a change of leaders, and would get its records later here.
    WithLeaderEpoch,
    /// While it is in sync: the leader may have sent the consumer here.
    InSync,
    /// The client compares replicas.
    Always,
}

impl Nearby {
    /// Where the consumer that sent this request could be sent.
    pub fn of(broker: &Broker, context: &RequestContext, request: &FetchRequest) -> Nearby {
        let is_rack_aware = broker.settings.broker.replica_selector_class == RACK_AWARE
            && !request.rack_id.is_empty();
        let follower_reads = match request.replica_id {
            _ if context.version() < FOLLOWER_FETCH_FROM => FollowerReads::Never,
            FetchRequest::CONSUMER if is_rack_aware => FollowerReads::InSync,
            FetchRequest::CONSUMER => FollowerReads::WithLeaderEpoch,
            DEBUGGING_REPLICA_ID => FollowerReads::Always,
            _ => FollowerReads::Never,
        };
        let brokers = (follower_reads == FollowerReads::InSync).then(|| {
            let (image, me) = (broker.image.load(), broker.identity.node_id);
            in_rack(&image, me, context.listener(), &request.rack_id)
        });
        Nearby { follower_reads, brokers: brokers.unwrap_or_default() }
    }

    /// The replica that a consumer is to read from instead, if this broker leads the partition: in
    /// sync, whole, and with a log on disk that reaches `from`. Of several the one that has most.
    pub fn preferred(
        &self,
        broker: &Broker,
        partition: &Partition,
        from: Offset,
    ) -> Option<BrokerId> {
        if self.brokers.is_empty() {
            return None;
        }
        let is_near = |(follower, held): &(BrokerId, RangeInclusive<Offset>)| {
            self.brokers.contains(follower)
                && held.contains(&from)
                && is_in_sync(&broker.image.load(), partition, *follower)
        };
        let near = partition.whole_followers().into_iter().filter(is_near);
        near.max_by_key(|(_, held)| *held.end()).map(|(follower, _)| follower)
    }

    /// The offsets up to which a consumer may read here. A follower that is behind, or cut off,
    /// would let it wait for records that others have.
    ///
    /// # Errors
    /// As [`Partition::view_here`], and only from leaders as [`leader_view`].
    pub fn view(
        &self,
        broker: &Broker,
        partition: &Partition,
        client_epoch: LeaderEpoch,
    ) -> Result<View, LeaderError> {
        let may_follow = match self.follower_reads {
            FollowerReads::Always => return partition.view_here(client_epoch),
            FollowerReads::InSync => true,
            FollowerReads::WithLeaderEpoch => client_epoch != LeaderEpoch::NONE,
            FollowerReads::Never => false,
        };
        match leader_view(broker, partition, client_epoch) {
            Err(LeaderError::NotLeader) if may_follow && is_current_follower(broker, partition) => {
                partition.view_here(client_epoch)
            }
            view => view,
        }
    }
}

/// A partition's offsets, if this broker leads it and no other broker can have taken over.
///
/// # Errors
/// As [`Partition::view`]. As in Kafka, a follower reports a wrong leader epoch first.
pub(crate) fn leader_view(
    broker: &Broker,
    partition: &Partition,
    client_epoch: LeaderEpoch,
) -> Result<View, LeaderError> {
    if broker.may_be_deposed(partition.id()) {
        return Err(LeaderError::NotLeader);
    }
    partition.view(client_epoch).or_else(|error| partition.view_here(client_epoch).and(Err(error)))
}

/// Whether this broker follows the partition, is in sync, and is not cut off. While only the
/// metadata quorum is down, the leader still sends consumers here.
fn is_current_follower(broker: &Broker, partition: &Partition) -> bool {
    let (image, me) = (broker.image.load(), broker.identity.node_id);
    let state = image.topics().partition(partition.id()).filter(|state| state.isr.contains(&me));
    let Some(leader) = state.and_then(|state| state.leader).filter(|leader| *leader != me) else {
        return false;
    };
    broker.cluster.as_ref().is_some_and(|cluster| cluster.touch.lost_for().is_none())
        || broker.replicas.followed().at(leader).has_responded(LEADER_SILENCE_MAX)
}

fn in_rack(image: &MetadataImage, me: BrokerId, listener: &str, rack: &str) -> Vec<BrokerId> {
    let is_near = |broker: &BrokerRegistration| broker.rack.as_deref() == Some(rack);
    let cluster = image.cluster();
    if cluster.broker(me).is_some_and(|me| is_near(me)) {
        return Vec::new();
    }
    let can_go_there =
        |broker: &&Arc<BrokerRegistration>| is_near(broker) && broker.endpoint(listener).is_some();
    cluster.alive().filter(can_go_there).map(|broker| broker.broker_id).collect()
}

fn is_in_sync(image: &MetadataImage, partition: &Partition, broker: BrokerId) -> bool {
    let state = image.topics().partition(partition.id());
    state.is_some_and(|state| state.isr.contains(&broker))
}

/// A partition that a consumer may read from here: one that this broker leads or follows.
///
/// # Errors
/// As [`Topic::partition_for_client`].
pub(crate) fn readable(topic: &Topic, index: i32) -> Result<&Arc<Partition>, LookupError> {
    match topic.partition(index) {
        Err(LookupError::NotHere) => topic.log(index).ok_or(LookupError::NotHere),
        Ok(_) | Err(_) => topic.partition_for_client(index),
    }
}
