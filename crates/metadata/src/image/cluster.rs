//! The part of the metadata image that holds the cluster id and the broker registrations.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet, Vector};
use tidelog_types::{BrokerEpoch, BrokerId, Uuid};

use crate::record::{Endpoint, MetadataRecord, ProcessRole, RegisterBroker};

/// The number of decommissioned data directories that the image retains. An older one can register
/// again.
const DECOMMISSIONED_MAX: usize = 1000;

/// A broker's registration, including its current fencing and shutdown state.
pub type BrokerRegistration = RegisterBroker;

/// The cluster's id and its brokers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterImage {
    cluster_id: Option<Uuid>,
    brokers: OrdMap<BrokerId, Arc<BrokerRegistration>>,
    /// Greater than every broker epoch ever assigned, including those of unregistered brokers.
    next_broker_epoch: i64,
    /// Brokers whose nodes may not vote in the metadata's Raft group.
    barred_voters: OrdSet<BrokerId>,
    /// The data directories of the most recently decommissioned brokers, oldest first.
    decommissioned: Vector<Uuid>,
    tick_ms: Option<u32>,
}

/// A node that should be a member of the metadata quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuorumMember {
    /// The broker on this node.
    pub broker_id: BrokerId,
    /// The Raft id of the node's data directory.
    pub raft_id: u64,
    /// Whether the node may be a voter rather than only a learner.
    pub may_vote: bool,
    /// The Raft id of the lost data directory that this one replaces, if any.
    pub replaces: Option<u64>,
}

impl ClusterImage {
    /// The cluster's id; `None` before its first node has written the first records.
    #[must_use]
    pub fn cluster_id(&self) -> Option<Uuid> {
        self.cluster_id
    }

    /// Returns a broker's registration.
    #[must_use]
    pub fn broker(&self, id: BrokerId) -> Option<&Arc<BrokerRegistration>> {
        self.brokers.get(&id)
    }

    /// Returns the role of a registered node that has only one.
    #[must_use]
    pub fn only_role(&self, id: BrokerId) -> Option<ProcessRole> {
        self.broker(id)?.only_role
    }

    /// All nodes, by id. Those with only the controller role register as brokers too.
    pub fn brokers(&self) -> impl Iterator<Item = &Arc<BrokerRegistration>> {
        self.brokers.values()
    }

    /// Returns the unfenced brokers, which clients may be sent to, ordered by id.
    pub fn alive(&self) -> impl Iterator<Item = &Arc<BrokerRegistration>> {
        self.brokers().filter(|broker| !broker.fenced)
    }

    /// Whether a second node has ever joined. From then on, registrations carry their Raft ids.
    #[must_use]
    pub fn has_had_peers(&self) -> bool {
        self.brokers().any(|broker| broker.raft_id.is_some())
    }

    /// Returns whether a broker is unfenced and not in controlled shutdown, so that it may lead and
    /// be in the ISR.
    #[must_use]
    pub fn is_active(&self, id: BrokerId) -> bool {
        self.broker(id).is_some_and(|broker| broker.is_active())
    }

    /// Returns a broker's endpoint for a listener, or `None` if the broker is fenced, unknown or
    /// lacks that listener.
    #[must_use]
    pub fn endpoint(&self, id: BrokerId, listener: &str) -> Option<&Endpoint> {
        self.broker(id).filter(|broker| !broker.fenced)?.endpoint(listener)
    }

    /// Whether a broker's node may vote in the metadata's Raft group.
    #[must_use]
    pub fn may_vote(&self, id: BrokerId) -> bool {
        !self.barred_voters.contains(&id)
    }

    /// Returns whether a data directory belonged to a broker that was decommissioned.
    #[must_use]
    pub fn is_decommissioned(&self, directory_id: Uuid) -> bool {
        self.decommissioned.contains(&directory_id)
    }

    /// Returns the cluster-wide Raft tick length, or `None` if each node uses its own.
    #[must_use]
    pub fn tick_ms(&self) -> Option<u32> {
        self.tick_ms
    }

    /// The broker epoch of the next registration.
    #[must_use]
    pub fn next_broker_epoch(&self) -> BrokerEpoch {
        BrokerEpoch(self.next_broker_epoch)
    }

    pub(super) fn replay_cluster_id(&mut self, cluster_id: Uuid) {
        assert!(
            self.cluster_id.is_none_or(|existing| existing == cluster_id),
            "the cluster id changed from {:?} to {cluster_id}",
            self.cluster_id
        );
        self.cluster_id = Some(cluster_id);
    }

    pub(crate) fn replay_register(&mut self, broker: &RegisterBroker) {
        let existing = self.broker(broker.broker_id);
        assert!(
            existing.is_none_or(|existing| broker.broker_epoch >= existing.broker_epoch),
            "broker {} registered with an older broker epoch",
            broker.broker_id
        );
        self.next_broker_epoch = self.next_broker_epoch.max(broker.broker_epoch.0 + 1);
        self.brokers.insert(broker.broker_id, Arc::new(broker.clone()));
    }

    pub(super) fn replay_unregister(&mut self, id: BrokerId, epoch: BrokerEpoch) {
        let removed = self.brokers.remove(&id);
        assert!(
            removed.is_some_and(|broker| broker.broker_epoch == epoch),
            "broker {id} was unregistered without being registered"
        );
        self.barred_voters.remove(&id);
    }

    pub(crate) fn replay_change(
        &mut self,
        id: BrokerId,
        fenced: Option<bool>,
        in_controlled_shutdown: Option<bool>,
    ) {
        let broker =
            self.brokers.get_mut(&id).expect("a broker in a change record must be registered");
        let broker = Arc::make_mut(broker);
        broker.fenced = fenced.unwrap_or(broker.fenced);
        broker.in_controlled_shutdown =
            in_controlled_shutdown.unwrap_or(broker.in_controlled_shutdown);
    }

    pub(super) fn replay_voter_rule(&mut self, id: BrokerId, may_vote: bool) {
        assert!(
            self.brokers.contains_key(&id),
            "a voter setting names the unregistered broker {id}"
        );
        match may_vote {
            true => self.barred_voters.remove(&id),
            false => self.barred_voters.insert(id),
        };
    }

    pub(super) fn replay_decommissioned(&mut self, directory_id: Uuid) {
        self.decommissioned.push_back(directory_id);
        if self.decommissioned.len() > DECOMMISSIONED_MAX {
            self.decommissioned.pop_front();
        }
    }

    pub(super) fn replay_tick_length(&mut self, tick_ms: u32) {
        self.tick_ms = Some(tick_ms);
    }

    pub(super) fn restore_next_broker_epoch(&mut self, next: i64) {
        assert!(
            next >= self.next_broker_epoch,
            "the next broker epoch decreased from {:?} to {next:?}",
            self.next_broker_epoch
        );
        self.next_broker_epoch = next;
    }

    pub(super) fn to_records(&self, records: &mut Vec<MetadataRecord>) {
        records.extend(self.cluster_id.map(|cluster_id| MetadataRecord::Cluster { cluster_id }));
        let brokers = self.brokers.values();
        records.extend(brokers.map(|b| MetadataRecord::RegisterBroker(b.as_ref().clone())));
        let barred = self.barred_voters.iter();
        records
            .extend(barred.map(|id| MetadataRecord::VoterRule { broker_id: *id, may_vote: false }));
        let decommissioned =
            |directory_id| MetadataRecord::DecommissionedDirectory { directory_id };
        records.extend(self.decommissioned.iter().copied().map(decommissioned));
        records.extend(self.tick_ms.map(|tick_ms| MetadataRecord::TickLength { tick_ms }));
    }
}

impl RegisterBroker {
    /// Whether the broker may lead and be in sync.
    #[must_use]
    pub fn is_active(&self) -> bool {
        !self.fenced && !self.in_controlled_shutdown
    }
}
