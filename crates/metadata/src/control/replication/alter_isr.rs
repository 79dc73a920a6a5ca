//! Validation and planning of ISR changes that partition leaders request (Kafka's AlterPartition).

use std::collections::BTreeSet;

use tidelog_types::{
    BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, PartitionEpoch,
    replication_messages::{IsrRequest, IsrResponse, IsrState},
};

use super::{
    isolated_leader::LeaderIsolation,
    partition_change::{diff_partition, update_leader_and_isr},
};
use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    record::{MetadataRecord, PartitionChange, PartitionRegistration},
};

impl Controller {
    /// Plans the ISR changes that a leader broker requests. Each partition succeeds or fails
    /// independently. Responses are in request order.
    ///
    /// A follower that fetches but lags leaves the ISR. If the followers have stopped fetching
    /// altogether, one of them may become leader instead: see [`LeaderIsolation`].
    pub fn alter_isr(
        &self,
        from: BrokerId,
        broker_epoch: BrokerEpoch,
        requests: &[IsrRequest],
        isolation: &LeaderIsolation,
    ) -> ControllerResult<Result<Vec<IsrResponse>, ControllerError>> {
        if let Err(error) = self.check_broker_epoch(from, broker_epoch) {
            return ControllerResult::unchanged(Err(error));
        }
        let mut seen = BTreeSet::new();
        let (mut records, mut responses) = (Vec::new(), Vec::new());
        for request in requests {
            let planned = match seen.insert((request.id.topic_id, request.id.partition)) {
                true => self.plan_isr(from, request, isolation),
                // A duplicate is stale: the first request for this partition has just changed its
                // epoch.
                false => Err(ErrorCode::InvalidUpdateVersion),
            };
            let result = planned.and_then(|(change, state)| {
                records.extend(change.map(MetadataRecord::PartitionChange));
                state
            });
            responses.push(IsrResponse { id: request.id, result });
        }
        ControllerResult { records, response: Ok(responses) }
    }

    /// Returns the partition change and the response for one request. The response is
    /// NEW_LEADER_ELECTED if the change moves the leadership.
    fn plan_isr(
        &self,
        from: BrokerId,
        request: &IsrRequest,
        isolation: &LeaderIsolation,
    ) -> Result<(Option<PartitionChange>, Result<IsrState, ErrorCode>), ErrorCode> {
        let topic = self.image.topics().get_by_id(request.id.topic_id);
        let topic = topic.ok_or(ErrorCode::UnknownTopicId)?;
        let before = topic.partition(request.id.partition);
        let before = before.ok_or(ErrorCode::UnknownTopicOrPartition)?;
        check_epochs(from, request, before)?;
        self.check_members(from, request, before)?;

        let rules = self.election_rules(topic.name());
        let mut after = before.as_ref().clone();
        after.elr = before.isr_and_elr().collect();
        after.isr = request.isr.iter().map(|(id, _)| *id).collect();
        if let Some((successor, isr)) = self.successor_of_isolated(before, rules, isolation) {
            (after.leader, after.isr) = (Some(successor), isr);
        }
        update_leader_and_isr(&mut after, self.image.cluster(), rules);
        let change = diff_partition(request.id.topic_id, request.id.partition, before, &after);
        let epoch = |change: &PartitionChange| (change.leader_epoch, change.partition_epoch);
        let (leader_epoch, partition_epoch) =
            change.as_ref().map_or((None, before.partition_epoch), epoch);
        let state = match after.leader == Some(from) {
            true => Ok(IsrState {
                leader_epoch: leader_epoch.unwrap_or(before.leader_epoch),
                partition_epoch,
                isr: after.isr,
            }),
            false => Err(ErrorCode::NewLeaderElected),
        };
        Ok((change, state))
    }

    /// Validates the members of a proposed ISR. A leader in controlled shutdown may still list
    /// itself; another in-sync replica then takes over.
    fn check_members(
        &self,
        from: BrokerId,
        request: &IsrRequest,
        state: &PartitionRegistration,
    ) -> Result<(), ErrorCode> {
        let mut seen = BTreeSet::new();
        let is_valid =
            request.isr.iter().all(|(id, _)| state.replicas.contains(id) && seen.insert(*id));
        if !is_valid || !seen.contains(&from) {
            return Err(ErrorCode::InvalidRequest);
        }
        let is_eligible = |(id, epoch): &(BrokerId, BrokerEpoch)| {
            let broker = self.image.cluster().broker(*id);
            // A new leader may not know every member's broker epoch yet, and sends -1. That is safe
            // for existing members, because a broker that lost records has already left the ISR.
            let stays = epoch.0 == -1 && state.isr.contains(id);
            broker.is_some_and(|broker| {
                (broker.broker_epoch == *epoch || stays)
                    && (broker.is_active() || *id == from && !broker.fenced)
            })
        };
        match request.isr.iter().all(is_eligible) {
            true => Ok(()),
            false => Err(ErrorCode::IneligibleReplica),
        }
    }
}

/// Checks that the sender is the leader, and that its leader epoch and partition epoch are current.
fn check_epochs(
    from: BrokerId,
    request: &IsrRequest,
    state: &PartitionRegistration,
) -> Result<(), ErrorCode> {
    let IsrRequest { leader_epoch, partition_epoch, .. } = *request;
    let current: (LeaderEpoch, PartitionEpoch) = (state.leader_epoch, state.partition_epoch);
    if leader_epoch > current.0 || partition_epoch > current.1 {
        return Err(ErrorCode::NotController); // a newer controller is active
    }
    if leader_epoch < current.0 {
        return Err(ErrorCode::FencedLeaderEpoch);
    }
    if state.leader != Some(from) {
        return Err(ErrorCode::InvalidRequest);
    }
    match partition_epoch < current.1 {
        true => Err(ErrorCode::InvalidUpdateVersion),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests;
