//! Which replicas are in sync, as their leaders ask for it (Kafka's AlterPartition).

use std::collections::BTreeSet;

use tidelog_types::{
    BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, PartitionEpoch,
    replication::{IsrAnswer, IsrRequest, IsrState},
};

use super::{
    isolation::LeaderIsolation,
    settle::{change, settle},
};
use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    record::{MetadataRecord, PartitionChange, PartitionRegistration},
};

impl Controller {
    /// Plans what a broker asks for the partitions that it leads, each for itself. Answers come in
    /// the order of the wishes.
    ///
    /// A follower that fetches but lags leaves the ISR. If the followers have stopped fetching
    /// altogether, one of them may become leader instead: see [`LeaderIsolation`].
    pub fn alter_isr(
        &self,
        from: BrokerId,
        broker_epoch: BrokerEpoch,
        wishes: &[IsrRequest],
        isolation: &LeaderIsolation,
    ) -> ControllerResult<Result<Vec<IsrAnswer>, ControllerError>> {
        if let Err(error) = self.check_broker_epoch(from, broker_epoch) {
            return ControllerResult::unchanged(Err(error));
        }
        let mut seen = BTreeSet::new();
        let (mut records, mut answers) = (Vec::new(), Vec::new());
        for wish in wishes {
            let planned = match seen.insert((wish.id.topic_id, wish.id.partition)) {
                true => self.plan_isr(from, wish, isolation),
                // What it builds on has just changed.
                false => Err(ErrorCode::InvalidUpdateVersion),
            };
            let result = planned.and_then(|(change, state)| {
                records.extend(change.map(MetadataRecord::PartitionChange));
                state
            });
            answers.push(IsrAnswer { id: wish.id, result });
        }
        ControllerResult { records, response: Ok(answers) }
    }

    /// The change, and the answer: it is an error where the change makes another one leader.
    fn plan_isr(
        &self,
        from: BrokerId,
        wish: &IsrRequest,
        isolation: &LeaderIsolation,
    ) -> Result<(Option<PartitionChange>, Result<IsrState, ErrorCode>), ErrorCode> {
        let topic = self.image.topics().get_by_id(wish.id.topic_id);
        let topic = topic.ok_or(ErrorCode::UnknownTopicId)?;
        let before = topic.partition(wish.id.partition);
        let before = before.ok_or(ErrorCode::UnknownTopicOrPartition)?;
        check_epochs(from, wish, before)?;
        self.check_members(from, wish, before)?;

        let rules = self.election_rules(topic.name());
        let mut after = before.as_ref().clone();
        after.elr = before.complete().collect();
        after.isr = wish.isr.iter().map(|(id, _)| *id).collect();
        if let Some((successor, isr)) = self.successor_of_isolated(before, rules, isolation) {
            (after.leader, after.isr) = (Some(successor), isr);
        }
        settle(&mut after, self.image.cluster(), rules);
        let change = change(wish.id.topic_id, wish.id.partition, before, &after);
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

    /// Whether these replicas can be in sync. A leader that is about to stop may still name itself:
    /// whoever is in sync beside it takes over.
    fn check_members(
        &self,
        from: BrokerId,
        wish: &IsrRequest,
        state: &PartitionRegistration,
    ) -> Result<(), ErrorCode> {
        let mut seen = BTreeSet::new();
        let is_lawful =
            wish.isr.iter().all(|(id, _)| state.replicas.contains(id) && seen.insert(*id));
        if !is_lawful || !seen.contains(&from) {
            return Err(ErrorCode::InvalidRequest);
        }
        let is_eligible = |(id, epoch): &(BrokerId, BrokerEpoch)| {
            let known = self.image.cluster().broker(*id);
            // A new leader hasn't heard of every member. Whoever lost its records has left before.
            let stays = epoch.0 == -1 && state.isr.contains(id);
            known.is_some_and(|known| {
                (known.broker_epoch == *epoch || stays)
                    && (known.is_active() || *id == from && !known.fenced)
            })
        };
        match wish.isr.iter().all(is_eligible) {
            true => Ok(()),
            false => Err(ErrorCode::IneligibleReplica),
        }
    }
}

/// Whether the sender leads in the epoch that it names, and knows the partition's present state.
fn check_epochs(
    from: BrokerId,
    wish: &IsrRequest,
    state: &PartitionRegistration,
) -> Result<(), ErrorCode> {
    let IsrRequest { leader_epoch, partition_epoch, .. } = *wish;
    let known: (LeaderEpoch, PartitionEpoch) = (state.leader_epoch, state.partition_epoch);
    if leader_epoch > known.0 || partition_epoch > known.1 {
        return Err(ErrorCode::NotController); // somebody else plans by now
    }
    if leader_epoch < known.0 {
        return Err(ErrorCode::FencedLeaderEpoch);
    }
    if state.leader != Some(from) {
        return Err(ErrorCode::InvalidRequest);
    }
    match partition_epoch < known.1 {
        true => Err(ErrorCode::InvalidUpdateVersion),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests;
