//! Rack-aware replica selection, which lets consumers fetch from a follower in their rack
//! (KIP-392).
//!
//! A consumer always fetches from the leader first, which names the preferred replica. The consumer
//! then uses that replica until it gets an error or its metadata expires.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use tidelog_metadata::{MetadataImage, image::BrokerRegistration};
use tidelog_protocol::fetch::FetchRequest;
use tidelog_types::{BrokerId, LeaderEpoch, Offset};

use crate::{
    api::{broker::Broker, request_context::RequestContext},
    config::RACK_AWARE,
    partition::{
        LeaderError, OffsetSnapshot, Partition,
        replica_manager::{LookupError, Topic},
    },
};

/// The replica id with which Kafka's tools read any replica, in Fetch and in ListOffsets.
pub(crate) const DEBUGGING_REPLICA_ID: BrokerId = BrokerId(-2);
/// The first Fetch version that a follower serves.
const FOLLOWER_FETCH_FROM: i16 = 11;
/// A follower without a controller serves consumers for this long after its leader's last response.
const LEADER_SILENCE_MAX: Duration = Duration::from_millis(1500);

/// The replicas other than the leader that one consumer's fetch may use.
#[derive(Debug)]
pub(crate) struct ReplicaSelector {
    follower_reads: FollowerReads,
    /// The brokers in the consumer's rack. Empty if this broker is in that rack too.
    brokers: Vec<BrokerId>,
}

/// The condition under which a follower serves a consumer's fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FollowerReads {
    Never,
    /// Only while in sync, and if the consumer sends the leader epoch. Without an epoch, the
    /// consumer may have missed a leader change, and would get its records later from a follower.
    WithLeaderEpoch,
    /// Only while in sync. The leader may have redirected the consumer here.
    InSync,
    /// Always, for a debugging client that compares replicas.
    Always,
}

impl ReplicaSelector {
    /// Creates the selector for the consumer that sent this request.
    pub fn of(
        broker: &Broker,
        context: &RequestContext,
        request: &FetchRequest,
    ) -> ReplicaSelector {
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
        ReplicaSelector { follower_reads, brokers: brokers.unwrap_or_default() }
    }

    /// Returns whether the client compares replicas, and so wants each one's own offsets.
    pub fn is_debugging(&self) -> bool {
        self.follower_reads == FollowerReads::Always
    }

    /// Returns the consumer's preferred read replica, if this broker leads the partition. It must
    /// be in the consumer's rack, in sync and undamaged, and have `from` on disk. Of several, the
    /// one with the longest log wins.
    pub fn preferred(
        &self,
        broker: &Broker,
        partition: &Partition,
        from: Offset,
    ) -> Option<BrokerId> {
        if self.brokers.is_empty() {
            return None;
        }
        let is_near = |(follower, range): &(BrokerId, RangeInclusive<Offset>)| {
            self.brokers.contains(follower)
                && range.contains(&from)
                && is_in_sync(&broker.image.load(), partition, *follower)
        };
        let near = partition.readable_followers().into_iter().filter(is_near);
        near.max_by_key(|(_, range)| *range.end()).map(|(follower, _)| follower)
    }

    /// Returns the offsets up to which a consumer may read from this broker. A lagging or isolated
    /// follower doesn't serve, because the consumer would wait for records that other replicas
    /// have.
    ///
    /// # Errors
    /// As [`Partition::local_offsets`] if a follower may serve the fetch, else as
    /// [`leader_offsets`].
    pub fn readable_offsets(
        &self,
        broker: &Broker,
        partition: &Partition,
        client_epoch: LeaderEpoch,
    ) -> Result<OffsetSnapshot, LeaderError> {
        let may_follow = match self.follower_reads {
            FollowerReads::Always => return partition.local_offsets(client_epoch),
            FollowerReads::InSync => true,
            FollowerReads::WithLeaderEpoch => client_epoch != LeaderEpoch::NONE,
            FollowerReads::Never => false,
        };
        match leader_offsets(broker, partition, client_epoch) {
            Err(LeaderError::NotLeader) if may_follow && is_current_follower(broker, partition) => {
                partition.local_offsets(client_epoch)
            }
            view => view,
        }
    }
}

/// Returns a partition's offsets, if this broker leads it and no other broker can have taken over.
///
/// # Errors
/// As [`Partition::offsets`]. As in Kafka, a follower reports a wrong leader epoch first.
pub(crate) fn leader_offsets(
    broker: &Broker,
    partition: &Partition,
    client_epoch: LeaderEpoch,
) -> Result<OffsetSnapshot, LeaderError> {
    if broker.may_be_deposed(partition.id()) {
        return Err(LeaderError::NotLeader);
    }
    partition
        .offsets(client_epoch)
        .or_else(|error| partition.local_offsets(client_epoch).and(Err(error)))
}

/// Returns whether this broker is an in-sync follower of the partition and is not isolated. If only
/// the metadata quorum is down, the leader still redirects consumers here.
fn is_current_follower(broker: &Broker, partition: &Partition) -> bool {
    let (image, me) = (broker.image.load(), broker.identity.node_id);
    let state = image.topics().partition(partition.id()).filter(|state| state.isr.contains(&me));
    let Some(leader) = state.and_then(|state| state.leader).filter(|leader| *leader != me) else {
        return false;
    };
    broker.cluster.as_ref().is_some_and(|cluster| cluster.lease.session_expired_for().is_none())
        || broker
            .replicas
            .fetcher_assignments()
            .for_leader(leader)
            .has_responded(LEADER_SILENCE_MAX)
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

/// Looks up a partition that a consumer may read from: one that this broker leads or follows.
///
/// # Errors
/// As [`Topic::partition_for_client`].
pub(crate) fn readable(topic: &Topic, index: i32) -> Result<&Arc<Partition>, LookupError> {
    match topic.partition(index) {
        Err(LookupError::NotLeader) => topic.log(index).ok_or(LookupError::NotLeader),
        Ok(_) | Err(_) => topic.partition_for_client(index),
    }
}
