//! What clients are told of a partition's leader and replicas.

use kafka_protocol::messages::BrokerId as WireBrokerId;
use tidelog_metadata::{MetadataImage, record::PartitionRegistration};
use tidelog_types::{BrokerId, ErrorCode};

use super::reachable_brokers::ReachableBrokers;

/// A partition as a client on one listener can use it.
pub(crate) struct PartitionState {
    /// Whether the leader can be reached.
    pub code: ErrorCode,
    /// Who leads; -1 for nobody whom the client can reach.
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

/// Brokers as the codec names them.
pub(crate) fn wire_ids(ids: &[BrokerId]) -> Vec<WireBrokerId> {
    ids.iter().map(|id| WireBrokerId(id.0)).collect()
}
