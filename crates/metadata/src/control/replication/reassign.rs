//! Partitions that move to other brokers, or get more or fewer replicas (KIP-455, KIP-860).

use std::collections::BTreeSet;

use tidelog_types::BrokerId;

use super::{
    create::invalid_request,
    settle::{change, settle},
};
use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    record::{MetadataRecord, PartitionChange, PartitionRegistration},
};

/// Where a partition is wanted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reassignment {
    /// The topic.
    pub topic: String,
    /// The partition's number.
    pub partition: i32,
    /// Its brokers, the preferred leader first. `None` cancels what is under way.
    pub replicas: Option<Vec<BrokerId>>,
}

impl Controller {
    /// Plans moves, each for itself. Answers come in the order of the request.
    ///
    /// New replicas are added first. Once they are in sync, and enough replicas with them, the
    /// removed ones go. `allow_factor_change` lets the number of replicas change.
    pub fn alter_reassignments(
        &self,
        wanted: &[Reassignment],
        allow_factor_change: bool,
    ) -> ControllerResult<Vec<Result<(), ControllerError>>> {
        let mut seen = BTreeSet::new();
        let (mut records, mut response) = (Vec::new(), Vec::new());
        for wish in wanted {
            let planned = match seen.insert((&wish.topic, wish.partition)) {
                true => self.plan_reassignment(wish, allow_factor_change),
                false => Err(invalid_request("The partition is named twice.")),
            };
            response.push(planned.map(|change| {
                records.extend(change.map(MetadataRecord::PartitionChange));
            }));
        }
        ControllerResult { records, response }
    }

    fn plan_reassignment(
        &self,
        wish: &Reassignment,
        allow_factor_change: bool,
    ) -> Result<Option<PartitionChange>, ControllerError> {
        let topic = self.image.topics().get(&wish.topic);
        let found = topic.and_then(|topic| Some((topic, topic.partition(wish.partition)?)));
        let unknown = || ControllerError::UnknownTopic { name: wish.topic.clone() };
        let (topic, before) = found.ok_or_else(unknown)?;
        let mut after = before.as_ref().clone();
        match &wish.replicas {
            None if !before.is_reassigned() => return Err(ControllerError::NoReassignment),
            None => after.replicas = settled_replicas(before, &[]),
            Some(replicas) => {
                self.check_brokers(wish.partition, replicas)?;
                if !allow_factor_change {
                    check_factor(before, replicas.len())?;
                }
                move_to(&mut after, replicas);
            }
        }
        if wish.replicas.is_none() {
            after.adding_replicas.clear();
            after.removing_replicas.clear();
        }
        settle(&mut after, self.image.cluster(), self.election_rules(&wish.topic));
        Ok(change(topic.topic_id(), wish.partition, before, &after))
    }
}

/// Adds the replicas that are new, and says which ones go once those are in sync.
fn move_to(state: &mut PartitionRegistration, wanted: &[BrokerId]) {
    let present = settled_replicas(state, wanted);
    let without = |ids: &[BrokerId], others: &[BrokerId]| -> Vec<BrokerId> {
        ids.iter().copied().filter(|id| !others.contains(id)).collect()
    };
    state.adding_replicas = without(wanted, &present);
    state.removing_replicas = without(&present, wanted);
    state.replicas = [wanted, &state.removing_replicas].concat();
}

/// A partition's replicas without those that are only being added.
///
/// One of these stays where nobody else, and none of the `wanted` ones, has every acknowledged
/// record: cancelling loses nothing, and never waits for a broker that is down.
fn settled_replicas(state: &PartitionRegistration, wanted: &[BrokerId]) -> Vec<BrokerId> {
    let is_new = |id: &BrokerId| state.adding_replicas.contains(id);
    let mut settled = state.replicas.clone();
    settled.retain(|id| !is_new(id));
    let stays = |id: BrokerId| settled.contains(&id) || wanted.contains(&id);
    if !state.complete().any(stays) {
        settled.extend(state.leader.or(state.complete().next()));
    }
    settled
}

fn check_factor(state: &PartitionRegistration, wanted: usize) -> Result<(), ControllerError> {
    let present = state.replicas.len() - state.removing_replicas.len();
    if present == wanted {
        return Ok(());
    }
    Err(ControllerError::InvalidReplicationFactor(format!(
        "The replication factor is changed from {present} to {wanted}"
    )))
}

#[cfg(test)]
mod tests;
