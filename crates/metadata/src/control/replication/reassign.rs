//! Partition reassignment, including changes of the replication factor (KIP-455, KIP-860).

use std::collections::BTreeSet;

use tidelog_types::{BrokerId, TopicId, TopicIdPartition, topic_policy::TopicFacts};

use super::{
    create_topics::invalid_request,
    partition_change::{diff_partition, update_leader_and_isr},
    topic_name::is_internal_topic,
};
use crate::{
    control::limits::{ClusterLimits, Usage},
    controller::{Controller, ControllerResult},
    error::ControllerError,
    record::{MetadataRecord, PartitionChange, PartitionRegistration},
};

/// A request to reassign one partition, or to cancel its reassignment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reassignment {
    /// The topic's name.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    /// The target replicas, with the preferred leader first. `None` cancels the reassignment in
    /// progress.
    pub replicas: Option<Vec<BrokerId>>,
}

impl Controller {
    /// Plans partition reassignments. Each succeeds or fails independently, and results are in
    /// request order.
    ///
    /// New replicas are added first. The old ones are removed once the new ones are in sync and
    /// enough in-sync replicas remain. Without new ones, see [`Controller::finish_reductions`].
    /// `allow_factor_change` permits a different replication factor.
    pub fn alter_reassignments(
        &self,
        requests: &[Reassignment],
        allow_factor_change: bool,
    ) -> ControllerResult<Vec<Result<(), ControllerError>>> {
        let mut planned =
            self.plan_reassignments(requests, allow_factor_change, self.config.limits);
        // The operator has chosen a lower factor, so the controller must not raise it again.
        let mut lowered = BTreeSet::new();
        for (request, result) in requests.iter().zip(&planned.response) {
            if result.is_ok() {
                lowered.extend(self.lowered_growing_topic(request));
            }
        }
        let end_growth = |topic_id| MetadataRecord::GrowTopic { topic_id, is_pending: false };
        planned.records.splice(..0, lowered.into_iter().map(end_growth));
        planned
    }

    /// Returns the request's topic if it is still growing, and the partition gets fewer replicas
    /// than it was to have.
    fn lowered_growing_topic(&self, request: &Reassignment) -> Option<TopicId> {
        let topic = self.image.topics().get(&request.topic)?;
        let state = topic.partition(request.partition)?;
        let factor = match &request.replicas {
            Some(replicas) => replicas.len(),
            None => state.replicas.len() - state.adding_replicas.len(),
        };
        let is_lowered = factor < state.target_replicas().len();
        let topic_id = topic.topic_id();
        (is_lowered && self.image.configs().is_growing(topic_id)).then_some(topic_id)
    }

    /// Plans the controller's own moves. No limit or policy applies, so that none blocks a repair.
    pub(crate) fn start_automatic_moves(
        &self,
        requests: &[Reassignment],
    ) -> ControllerResult<Vec<Result<(), ControllerError>>> {
        self.without_topic_policy().plan_reassignments(requests, true, ClusterLimits::NONE)
    }

    fn plan_reassignments(
        &self,
        requests: &[Reassignment],
        allow_factor_change: bool,
        limits: ClusterLimits,
    ) -> ControllerResult<Vec<Result<(), ControllerError>>> {
        let (mut seen, mut usage) = (BTreeSet::new(), self.usage(limits));
        let (mut records, mut response) = (Vec::new(), Vec::new());
        for request in requests {
            let planned = match seen.insert((&request.topic, request.partition)) {
                true => self.plan_reassignment(request, allow_factor_change, &mut usage),
                false => Err(invalid_request("The request names the partition twice.")),
            };
            response.push(planned.map(|change| {
                records.extend(change.map(MetadataRecord::PartitionChange));
            }));
        }
        ControllerResult { records, response }
    }

    fn plan_reassignment(
        &self,
        request: &Reassignment,
        allow_factor_change: bool,
        usage: &mut Usage,
    ) -> Result<Option<PartitionChange>, ControllerError> {
        let topic = self.image.topics().get(&request.topic);
        let found = topic.and_then(|topic| Some((topic, topic.partition(request.partition)?)));
        let unknown = || ControllerError::UnknownTopic { name: request.topic.clone() };
        let (topic, before) = found.ok_or_else(unknown)?;
        let mut after = before.as_ref().clone();
        match &request.replicas {
            None if !before.is_reassigning() => return Err(ControllerError::NoReassignment),
            None => {
                after.replicas = original_replicas(before, &[]);
                after.adding_replicas.clear();
                after.removing_replicas.clear();
            }
            Some(replicas) => {
                self.check_brokers(request.partition, replicas, &before.replicas)?;
                if !allow_factor_change {
                    check_factor(before, replicas.len())?;
                }
                start_reassignment(&mut after, replicas);
            }
        }
        let id = TopicIdPartition { topic_id: topic.topic_id(), partition: request.partition };
        self.check_keeps_intact_replica(id, before, &after)?;
        if let Some(replicas) = &request.replicas
            && !is_internal_topic(&request.topic)
        {
            let facts = self.topic_facts(topic, before.target_replicas().len());
            if facts.replicas != replicas.len() {
                self.check_policy(Some(facts), TopicFacts { replicas: replicas.len(), ..facts })?;
            }
            usage.add_reassignment(before, replicas)?;
        }
        update_leader_and_isr(
            &mut after,
            self.image.cluster(),
            self.election_rules(&request.topic),
        );
        Ok(diff_partition(topic.topic_id(), request.partition, before, &after))
    }

    /// Rejects a reassignment that would delete the last intact replica without copying it. A
    /// damaged replica stays in a small ISR, so being in sync doesn't prove that it is complete.
    fn check_keeps_intact_replica(
        &self,
        id: TopicIdPartition,
        before: &PartitionRegistration,
        after: &PartitionRegistration,
    ) -> Result<(), ControllerError> {
        let is_damaged = |broker_id: &BrokerId| self.damaged.is_damaged(*broker_id, id);
        let awaits_copy = after.replicas.iter().any(|broker_id| after.is_copying_to(*broker_id));
        let staying = if awaits_copy { after.replicas.clone() } else { after.target_replicas() };
        let (kept, removed): (Vec<_>, Vec<_>) =
            before.isr_and_elr().partition(|broker_id| staying.contains(broker_id));
        if !kept.iter().all(is_damaged) {
            return Ok(());
        }
        // A repair also uses a replica that is damaged at other offsets.
        let is_repairing = kept.iter().any(|broker_id| self.damaged.is_repairing(*broker_id, id));
        let needed = removed.iter().find(|broker_id| is_repairing || !is_damaged(broker_id));
        let Some((damaged, needed)) = kept.first().zip(needed) else { return Ok(()) };
        let remedy = match is_repairing {
            true => "Try again once `tidelog status` shows that its repair has ended.",
            false => "Give the partition three replicas first, which repairs the damage.",
        };
        Err(ControllerError::InvalidReplicaAssignment(format!(
            "The replica on node {damaged} is damaged, so the one on node {needed} can't be \
             removed. {remedy}"
        )))
    }
}

/// Starts a reassignment: adds the new replicas, and marks the ones to remove once those are in
/// sync.
fn start_reassignment(state: &mut PartitionRegistration, target: &[BrokerId]) {
    let current = original_replicas(state, target);
    let without = |ids: &[BrokerId], others: &[BrokerId]| -> Vec<BrokerId> {
        ids.iter().copied().filter(|id| !others.contains(id)).collect()
    };
    state.adding_replicas = without(target, &current);
    state.removing_replicas = without(&current, target);
    state.replicas = [target, &state.removing_replicas].concat();
}

/// Returns a partition's replicas without those that a reassignment is adding.
///
/// One adding replica is kept if no remaining or `target` replica is in the ISR or ELR. A
/// cancellation therefore loses no records, and never waits for a broker that is down.
fn original_replicas(state: &PartitionRegistration, target: &[BrokerId]) -> Vec<BrokerId> {
    let is_new = |id: &BrokerId| state.adding_replicas.contains(id);
    let mut original = state.replicas.clone();
    original.retain(|id| !is_new(id));
    let stays = |id: BrokerId| original.contains(&id) || target.contains(&id);
    if !state.isr_and_elr().any(stays) {
        original.extend(state.leader.or(state.isr_and_elr().next()));
    }
    original
}

fn check_factor(state: &PartitionRegistration, target: usize) -> Result<(), ControllerError> {
    let current = state.replicas.len() - state.removing_replicas.len();
    if current == target {
        return Ok(());
    }
    Err(ControllerError::InvalidReplicationFactor(format!(
        "The replication factor is changed from {current} to {target}, which this request does not \
         allow"
    )))
}

#[cfg(test)]
mod tests;
