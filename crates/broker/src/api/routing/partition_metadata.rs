//! A partition's leader and offline replicas, as Metadata responses report them.

use kafka_protocol::messages::BrokerId as WireBrokerId;
use tidelog_metadata::{MetadataImage, record::PartitionRegistration};
use tidelog_types::{BrokerId, ErrorCode};

use super::reachable_brokers::ReachableBrokers;

/// A partition's state as seen by a client on one listener.
pub(crate) struct PartitionState {
    /// The partition's error code, which is set if the leader is unreachable.
    pub code: ErrorCode,
    /// The leader, or -1 if there is none that the client can reach.
    pub leader: WireBrokerId,
    /// Replicas that the client cannot reach.
    pub offline: Vec<WireBrokerId>,
}

impl PartitionState {
    pub fn of(
        image: &MetadataImage,
        reachable: &ReachableBrokers<'_>,
        registration: &PartitionRegistration,
    ) -> PartitionState {
        let is_offline = |id: &&BrokerId| !reachable.has(**id);
        let offline: Vec<_> = registration.replicas.iter().filter(is_offline).copied().collect();
        let is_alive = |id| image.cluster().broker(id).is_some_and(|broker| !broker.fenced);
        let (code, leader) = match registration.leader {
            Some(id) if reachable.has(id) => (ErrorCode::None, id.0),
            Some(id) if is_alive(id) => (ErrorCode::ListenerNotFound, -1),
            Some(_) | None => (ErrorCode::LeaderNotAvailable, -1),
        };
        PartitionState { code, leader: WireBrokerId(leader), offline: wire_ids(&offline) }
    }
}

/// Converts broker ids to their wire type.
pub(crate) fn wire_ids(ids: &[BrokerId]) -> Vec<WireBrokerId> {
    ids.iter().map(|id| WireBrokerId(id.0)).collect()
}
