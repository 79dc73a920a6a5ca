//! Diagnoses what the loss of one rack would stop: the metadata quorum, or partitions.

use std::collections::BTreeSet;

use tidelog_balancer::{LossEffect, RackRisk, Racks};
use tidelog_protocol::extensions::problem_kinds::ProblemKind as Kind;
use tidelog_types::BrokerId;

use super::{Finding, StatusFacts};
use crate::{
    cluster_facts::{ClusterFacts, PartitionFacts, broker_list, partition_list},
    text::{abbreviated_list, count},
};

/// Returns the finding about the voters, then those about the partitions.
pub(super) fn findings(facts: &StatusFacts) -> Vec<Finding> {
    let cluster = &facts.cluster;
    let racks = cluster.racks();
    let risks = suspects(cluster, &racks).filter_map(|partition| {
        let min_isr = partition.min_isr(&facts.configs);
        Some((partition, racks.partition_risk(broker_ids(&partition.replicas), min_isr)?))
    });
    let (avoidable, unavoidable): (Vec<_>, Vec<_>) = risks.partition(|(_, risk)| risk.is_avoidable);

    let mut findings = Vec::from_iter(voters_in_one_rack(cluster, &racks));
    findings.extend(summary(&avoidable).map(|text| spread_replicas(cluster, text)));
    findings.extend(summary(&unavoidable).map(|text| {
        let remedy = "no placement on these brokers avoids that. Add brokers in another rack, or \
                      give the topics more replicas (docs/operations/zones.md)";
        Finding::new(Kind::ReplicasInOneRack, text, remedy)
    }));
    findings
}

/// Returns the partitions whose `min.insync.replicas` decides whether they are at risk. One that is
/// moving lists its old and its new replicas, so it is judged afterwards.
pub(in crate::status) fn suspects<'a>(
    cluster: &'a ClusterFacts,
    racks: &Racks,
) -> impl Iterator<Item = &'a PartitionFacts> {
    let settled = cluster.partitions.iter().filter(|partition| partition.adding.is_empty());
    settled.filter(move |partition| racks.is_suspect(broker_ids(&partition.replicas)))
}

fn broker_ids(ids: &[i32]) -> impl ExactSizeIterator<Item = BrokerId> + Clone {
    ids.iter().copied().map(BrokerId)
}

fn voters_in_one_rack(cluster: &ClusterFacts, racks: &Racks) -> Option<Finding> {
    let voters = cluster.quorum.voters();
    let share = racks.quorum_risk(broker_ids(voters))?;
    let text = format!(
        "{} of {} are in rack {}: if it fails, the metadata quorum loses its majority",
        share.nodes,
        count(voters.len() as u64, "voter"),
        share.rack
    );
    let remedy = match racks.are_enough() {
        true => {
            "start or add nodes that may vote in the other racks. The controller then spreads the \
             voters over the racks"
        }
        false => {
            "run nodes in three racks, each with its broker.rack. The controller then spreads the \
             voters over the racks"
        }
    };
    Some(Finding::new(Kind::VotersInOneRack, text, remedy))
}

/// Names the racks and the partitions. Returns `None` if there are none.
fn summary(risks: &[(&PartitionFacts, RackRisk)]) -> Option<String> {
    let racks = Vec::from_iter(BTreeSet::from_iter(risks.iter().map(|(_, risk)| risk.rack)));
    let cause = match racks[..] {
        [] => return None,
        [rack] => format!("rack {rack}"),
        _ => format!("one of the racks {}", abbreviated_list(&racks)),
    };
    let partitions = Vec::from_iter(risks.iter().map(|(partition, _)| *partition));
    let mut text = format!(
        "the loss of {cause} would stop the writes to {}",
        count(partitions.len() as u64, "partition")
    );
    let offline = risks.iter().filter(|(_, risk)| risk.effect == LossEffect::Offline).count();
    if offline > 0 {
        text += &format!(", and take {offline} of them offline");
    }
    Some(format!("{text}: {}", partition_list(&partitions)))
}

fn spread_replicas(cluster: &ClusterFacts, text: String) -> Finding {
    let remedy = "spread their replicas over the racks. Each rack needs a node that is not \
                  cordoned and has room";
    let absent = Vec::from_iter(cluster.brokers().filter(|id| !cluster.is_serving(*id)));
    if !absent.is_empty() {
        let remedy = format!("bring back {}. Then {remedy}", broker_list(absent));
        return Finding::new(Kind::ReplicasInOneRack, text, remedy);
    }
    let command = "tidelog cluster rebalance".to_owned();
    Finding::new(Kind::ReplicasInOneRack, text, remedy).with_command(command)
}
