//! Diagnoses what the loss of one rack would stop: the metadata quorum, or partitions.

use std::collections::BTreeSet;

use tidelog_balancer::{LossEffect, RackMember, RackRisk, Racks};
use tidelog_protocol::extensions::problem_kinds::ProblemKind as Kind;
use tidelog_types::BrokerId;

use super::{Finding, StatusFacts};
use crate::{
    advice,
    advice::suggest,
    cluster_facts::{ClusterFacts, PartitionCount, PartitionFacts, node_list, partition_list},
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
    findings.extend(summary(&avoidable).map(|text| spread_replicas(facts, &avoidable, text)));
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
    let mut text = format!(
        "{} of {} are in rack {}: if it fails, the metadata quorum loses its majority",
        share.nodes,
        count(voters.len() as u64, "voter"),
        share.rack
    );
    // No finding lists these partitions, because no move helps them.
    let names = BTreeSet::from_iter(cluster.nodes.values().filter_map(|node| node.rack.as_deref()));
    if let [first, second] = Vec::from_iter(names)[..] {
        text += &format!(
            ". The loss of rack {first} or of rack {second} also stops the writes to each \
             partition that has fewer than min.insync.replicas in the other"
        );
    }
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
        PartitionCount::of(partitions.iter().copied())
    );
    let offline = risks.iter().filter(|(_, risk)| risk.effect == LossEffect::Offline).count();
    if offline > 0 {
        text += &format!(", and take {offline} of them offline");
    }
    Some(format!("{text}: {}", partition_list(&partitions)))
}

fn spread_replicas(
    facts: &StatusFacts,
    risks: &[(&PartitionFacts, RackRisk)],
    text: String,
) -> Finding {
    let cluster = &facts.cluster;
    let cordoned = Vec::from_iter(cluster.brokers().filter(|id| facts.cordoned.contains(id)));
    if !cordoned.is_empty() && risks.iter().any(|(partition, _)| needs_cordoned(facts, partition)) {
        let remedy = advice![
            "a rebalance needs a node that is not cordoned in each rack. Add one, or clear \
             cordoned.log.dirs on ",
            node_list(cordoned),
            ". Then run ",
            suggest("cluster rebalance")
        ];
        return Finding::new(Kind::ReplicasInOneRack, text, remedy);
    }
    let remedy = "spread their replicas over the racks. Each rack needs a node that is not \
                  cordoned and has room";
    let absent = Vec::from_iter(cluster.brokers().filter(|id| !cluster.is_serving(*id)));
    if !absent.is_empty() {
        let remedy = format!("bring back {}. Then {remedy}", node_list(absent));
        return Finding::new(Kind::ReplicasInOneRack, text, remedy);
    }
    let command = suggest("cluster rebalance");
    Finding::new(Kind::ReplicasInOneRack, text, remedy).with_command(command)
}

/// Returns whether only a new replica on a cordoned broker would lower a partition's risk.
fn needs_cordoned(facts: &StatusFacts, partition: &PartitionFacts) -> bool {
    let may_hold = |id: &i32| !facts.cordoned.contains(id) || partition.replicas.contains(id);
    let racks = Racks::new(facts.cluster.nodes.iter().map(|(id, node)| RackMember {
        id: BrokerId(*id),
        rack: node.rack.as_deref(),
        is_broker: !node.is_only_controller && may_hold(id),
    }));
    let min_isr = partition.min_isr(&facts.configs);
    let risk = racks.partition_risk(broker_ids(&partition.replicas), min_isr);
    !risk.is_some_and(|risk| risk.is_avoidable)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_facts::{
        examples::{node, partition, three_nodes},
        topic_configs::TopicConfig,
    };

    #[test]
    fn with_two_racks_the_warning_about_the_voters_names_both() {
        let mut facts = StatusFacts { cluster: three_nodes(), ..StatusFacts::default() };
        for (id, rack) in (1..).zip(["a", "b", "a"]) {
            facts.cluster.node_mut(id).rack = Some(rack.to_owned());
        }
        let found = findings(&facts);
        let [finding] = &found[..] else { panic!("one finding, not {found:?}") };
        assert!(finding.text.contains("The loss of rack a or of rack b also"), "{finding:?}");
    }

    #[test]
    fn a_rebalance_is_the_command_unless_a_cordon_makes_it_useless() {
        for (cordoned, blocking) in [
            (&[][..], None),
            (&[2], None), // it has a replica already
            (&[3], None), // node 5 is in the same rack
            (&[3, 5], Some("on nodes 3, 5.")),
        ] {
            let mut facts = StatusFacts { cluster: three_nodes(), ..StatusFacts::default() };
            for (id, rack) in (1..).zip(["a", "b", "c", "a", "c"]) {
                facts.cluster.nodes.insert(id, node(id));
                facts.cluster.node_mut(id).rack = Some(rack.to_owned());
            }
            facts.cluster.partitions = vec![partition("t", &[1, 4, 2], &[1, 4, 2])];
            let config = TopicConfig { min_insync_replicas: 2, ..TopicConfig::default() };
            facts.configs.insert("t".to_owned(), config);
            facts.cordoned.extend(cordoned);
            let found = findings(&facts);
            let [finding] = &found[..] else { panic!("one finding, not {found:?}") };
            assert_eq!(finding.command.is_none(), blocking.is_some(), "{cordoned:?}");
            assert!(
                finding.remedy.to_string().contains(blocking.unwrap_or("spread")),
                "{finding:?}"
            );
        }
    }
}
