//! The checks of the moves that the controller starts by itself.

use std::collections::BTreeSet;

use tidelog_metadata::{MetadataImage, record::PartitionRegistration};
use tidelog_types::BrokerId;

use crate::{
    node::Node,
    scenario_config::Scenario,
    situation_coverage::{Situation, has_reached, reach},
    violation::{Check, ensure},
};

/// Checks a change of a clients' partition that no operator has ever reassigned: it keeps its
/// replication factor, and moves only if the scenario lets the controller move it.
pub fn check_change(
    scenario: &Scenario,
    image: &MetadataImage,
    [old, new]: [&PartitionRegistration; 2],
) {
    let factor = new.replicas.len() - new.removing_replicas.len();
    ensure!(Check::Balance, factor == scenario.replicas as usize, "{old:?} became {new:?}");
    let may_move = scenario.has_automatic_moves();
    ensure!(Check::Balance, may_move || old.replicas == new.replicas, "{old:?} became {new:?}");
    for id in old.removing_replicas.iter().filter(|id| !new.replicas.contains(id)) {
        if image.draining_brokers().all(|draining| draining != *id) {
            let is_up = image.cluster().is_active(*id);
            reach(if is_up { Situation::ReplicaBalanced } else { Situation::ReplicaRebuilt });
        }
    }
}

/// Whether the controller has finished its moves in a cluster without faults.
///
/// # Errors
/// Names what it has yet to do.
pub fn is_done(scenario: &Scenario, image: &MetadataImage, nodes: &[Node]) -> Result<(), String> {
    let brokers: Vec<BrokerId> = nodes.iter().filter(|it| !it.is_removed).map(|it| it.id).collect();
    let is_settled = |id: &&BrokerId| image.cluster().is_active(**id) && image.is_open(**id);
    if let Some(id) = brokers.iter().find(|id| !is_settled(id)) {
        return Err(format!("node {id} is down, or is still being decommissioned"));
    }
    let states = image.topics().iter().flat_map(|topic| topic.partitions());
    let states: Vec<&PartitionRegistration> = states.map(|(_, state)| &**state).collect();
    // A damaged replica doesn't lead, and one of two is never repaired.
    let is_led_well = |state: &PartitionRegistration| {
        state.leader == Some(state.replicas[0]) || has_reached(Situation::DamageFound)
    };
    if let Some(state) = states.iter().find(|state| state.is_reassigning() || !is_led_well(state)) {
        return Err(format!("a partition has {state:?}"));
    }
    if scenario.auto_balances { is_even(scenario, &brokers, &states) } else { Ok(()) }
}

/// Racks come before counts, so only a cluster without racks must have even counts.
fn is_even(
    scenario: &Scenario,
    brokers: &[BrokerId],
    states: &[&PartitionRegistration],
) -> Result<(), String> {
    let racks = |ids: &[BrokerId]| {
        BTreeSet::from_iter(ids.iter().map(|id| scenario.rack(id.0 as usize - 1))).len()
    };
    let is_spread = |replicas: &[BrokerId]| racks(replicas) == racks(brokers).min(replicas.len());
    if let Some(state) = states.iter().find(|state| !is_spread(&state.replicas)) {
        return Err(format!("too few racks have {state:?}"));
    }
    let count = |id| states.iter().filter(|state| state.replicas.contains(id)).count();
    let counts: Vec<usize> = brokers.iter().map(count).collect();
    match scenario.has_racks || counts.iter().all(|one| counts.iter().all(|it| *one <= it + 1)) {
        true => Ok(()),
        false => Err(format!("the nodes {brokers:?} have {counts:?} replicas")),
    }
}
