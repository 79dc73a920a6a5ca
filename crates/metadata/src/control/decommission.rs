//! The start and the end of a broker's removal from the cluster; the balancer moves its replicas in
//! between.
//!
//! The only durable state is the broker's `broker.decommission.enable`, so any controller can
//! continue a removal. The broker loses its vote with its last replica, see
//! [`MetadataImage::desired_quorum_members`](crate::MetadataImage::desired_quorum_members).

use std::{collections::BTreeMap, time::Duration};

use tidelog_balancer::Placement;
use tidelog_types::BrokerId;

use super::fencing::format_partitions;
use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    image::{BrokerRegistration, TopicImage},
    record::{ConfigResource, MetadataRecord, ProcessRole},
};

/// How long a broker stays registered after its last replica has left. It redirects its clients
/// meanwhile, and librdkafka discards new leaders if the same response omits the old one.
const REDIRECT_TIME: Duration = Duration::from_secs(3);

/// The active controller's progress with the brokers that have no replica left.
#[derive(Debug, Default)]
pub struct Decommissions {
    /// When this controller first saw each broker drained.
    drained_at: BTreeMap<BrokerId, Duration>,
}

impl Decommissions {
    /// Plans the removal of the drained brokers that no longer vote, and returns their ids.
    /// `voters` has the Raft ids of the metadata quorum's voters, of both sets during a change.
    pub fn plan(
        &mut self,
        controller: &Controller,
        voters: &[u64],
        now: Duration,
    ) -> ControllerResult<Vec<BrokerId>> {
        let image = controller.image();
        let earlier = std::mem::take(&mut self.drained_at);
        let mut planned = ControllerResult::unchanged(Vec::new());
        for broker in image.cluster().brokers().filter(|it| image.is_drained(it.broker_id)) {
            let drained_at = earlier.get(&broker.broker_id).copied().unwrap_or(now);
            self.drained_at.insert(broker.broker_id, drained_at);
            let has_no_vote = broker.raft_id.is_some_and(|raft_id| !voters.contains(&raft_id));
            if has_no_vote && now.saturating_sub(drained_at) >= REDIRECT_TIME {
                planned.records.extend(controller.decommission_records(broker));
                planned.response.push(broker.broker_id);
            }
        }
        planned
    }
}

impl Controller {
    /// Rejects a decommission that could never finish. The image must already have the setting.
    /// Brokers that are down count as remaining, because they may return.
    pub(super) fn check_decommission(&self, broker_id: BrokerId) -> Result<(), ControllerError> {
        let reject = |text| Err(ControllerError::InvalidRequest(text));
        if self.remaining_brokers().next().is_none() {
            return reject(format!(
                "Node {broker_id} can't be removed, because no other broker would remain."
            ));
        }
        if !self.remaining(ProcessRole::Controller).any(|id| self.image.cluster().may_vote(id)) {
            return reject(format!(
                "Node {broker_id} can't be removed, because no remaining broker may vote in the \
                 metadata quorum. Add another voter first."
            ));
        }
        let topics = self.topics_without_room();
        if !topics.is_empty() {
            return reject(format!(
                "Node {broker_id} can't be removed, because too few brokers would remain for the \
                 replicas of {}. Add or uncordon a node, or lower the replication factor with \
                 `tidelog topic alter TOPIC --replicas N`.",
                format_partitions(&topics)
            ));
        }
        Ok(())
    }

    /// Returns the registered brokers that are not being decommissioned.
    pub(super) fn remaining_brokers(&self) -> impl Iterator<Item = BrokerId> {
        self.remaining(ProcessRole::Broker)
    }

    fn remaining(&self, role: ProcessRole) -> impl Iterator<Item = BrokerId> {
        let nodes = self.image.cluster().brokers().filter(move |node| node.has_role(role));
        let ids = nodes.map(|node| node.broker_id);
        ids.filter(|id| self.image.placement(*id) != Placement::Draining)
    }

    /// Returns the topics that have a replica on any draining broker for which no other broker is
    /// left. A topic that shrinks with the cluster needs fewer brokers than it has replicas.
    fn topics_without_room(&self) -> Vec<String> {
        let draining: Vec<_> = self.image.draining_brokers().collect();
        let possible_holders = self.image.possible_holders();
        let lacks_room = |topic: &TopicImage| {
            let fewest = self.fewest_replicas(topic);
            topic.partitions().map(|(_, state)| state.target_replicas()).any(|replicas| {
                let needed = fewest.unwrap_or(replicas.len()).min(replicas.len());
                replicas.iter().any(|id| draining.contains(id))
                    && possible_holders(&replicas) < needed
            })
        };
        let topics = self.image.topics().iter().filter(|topic| lacks_room(topic));
        topics.map(|topic| topic.name().to_owned()).collect()
    }

    /// Returns how far a topic may shrink with the cluster, or `None` if it keeps its replicas.
    fn fewest_replicas(&self, topic: &TopicImage) -> Option<usize> {
        if self.image.follows_cluster_size(topic.name()) {
            return Some(1);
        }
        if !self.image.configs().is_growing(topic.topic_id()) {
            return None;
        }
        // Fewer replicas than an explicit `min.insync.replicas` would block all writes.
        let min_insync = self.election_rules(topic.name()).min_insync_replicas;
        Some(min_insync.for_replicas(1) as usize)
    }

    /// Returns the records that unregister a drained broker, bar its data directory, and delete its
    /// settings.
    pub(super) fn decommission_records(&self, broker: &BrokerRegistration) -> Vec<MetadataRecord> {
        let (broker_id, broker_epoch) = (broker.broker_id, broker.broker_epoch);
        assert!(
            self.image.is_drained(broker_id),
            "cannot remove broker {broker_id}: it still has replicas"
        );
        let resource = ConfigResource::Broker(Some(broker_id));
        let keys = self.image.configs().get(&resource).into_iter().flat_map(|set| set.keys());
        let deleted = keys.map(|key| MetadataRecord::Config {
            resource: resource.clone(),
            key: key.clone(),
            value: None,
        });
        let barred = |directory_id| MetadataRecord::DecommissionedDirectory { directory_id };
        let mut records: Vec<_> = broker.directories.iter().copied().map(barred).collect();
        records.push(MetadataRecord::UnregisterBroker { broker_id, broker_epoch });
        records.extend(deleted);
        records
    }
}

#[cfg(test)]
mod tests;
