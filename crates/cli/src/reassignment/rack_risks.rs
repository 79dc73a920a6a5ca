//! Warns of moves after which the loss of one rack would stop a partition.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_admin::{
    cluster_facts::topic_configs::{TopicConfig, describe_topic_configs},
    text::{count, printable},
};
use tidelog_balancer::{Move, RackMember, Racks};
use tidelog_client::Cluster;
use tidelog_types::BrokerId;

use super::proposal::{Proposal, partition_names};

/// Returns the preview's lines about racks. It reads the settings of only those topics that a move
/// leaves with several replicas in one rack.
pub(super) async fn warnings(cluster: &Cluster, proposal: &Proposal) -> Vec<String> {
    let racks = racks_of(proposal);
    let suspects = proposal.plan.moves.iter().filter(|it| racks.is_suspect(it.to.iter().copied()));
    let topics = BTreeSet::from_iter(suspects.map(|planned| planned.topic.as_str()));
    let is_tidelog = proposal.snapshot.configs.has_decommission();
    match describe_topic_configs(cluster, is_tidelog, topics).await {
        Ok(configs) => describe_new_risks(&racks, &proposal.plan.moves, &configs),
        // Moving a partition needs no right on its topic's settings.
        Err(_) => vec![
            "warning: some partitions will have several replicas in one rack. Its loss may stop \
             their writes, but their min.insync.replicas could not be read"
                .to_owned(),
        ],
    }
}

fn racks_of(proposal: &Proposal) -> Racks<'_> {
    let brokers = proposal.snapshot.layout.brokers.iter();
    Racks::new(brokers.map(|it| RackMember {
        id: it.id,
        rack: it.rack.as_deref(),
        is_broker: true,
    }))
}

/// Returns a line for each rack whose loss would harm partitions more than before their moves.
fn describe_new_risks(
    racks: &Racks,
    moves: &[Move],
    configs: &BTreeMap<String, TopicConfig>,
) -> Vec<String> {
    let mut by_rack: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for planned in moves {
        let Some(config) = configs.get(&planned.topic) else { continue };
        let risk_of = |replicas: &[BrokerId]| {
            racks.partition_risk(replicas.iter().copied(), config.min_isr(replicas.len()))
        };
        if let Some(after) = risk_of(&planned.to)
            && risk_of(&planned.from).is_none_or(|before| before.effect < after.effect)
        {
            by_rack.entry(after.rack).or_default().push((planned.topic.clone(), planned.partition));
        }
    }
    let lines = by_rack.into_iter().map(|(rack, partitions)| {
        format!(
            "warning: afterwards the loss of rack {} would stop the writes to {}: {}",
            printable(rack),
            count(partitions.len() as u64, "partition"),
            partition_names(&partitions)
        )
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use tidelog_admin::reassignment::test_snapshot::moved;

    use super::*;

    #[test]
    fn only_a_move_that_makes_the_loss_of_a_rack_worse_gets_a_warning() {
        let members = (1..).zip(["a", "a", "a", "b", "c"]);
        let racks = Racks::new(members.map(|(id, rack)| RackMember {
            id: BrokerId(id),
            rack: Some(rack),
            is_broker: true,
        }));
        let config = TopicConfig { has_default_minimum: true, ..TopicConfig::default() };
        let configs = [("t".to_owned(), config)].into();
        let warning =
            "warning: afterwards the loss of rack a would stop the writes to 1 partition: t-0";
        for (from, to, warns) in [
            (&[1, 4, 5][..], &[2, 4, 5][..], false),
            (&[1, 4, 5], &[1, 2, 5], true),
            (&[1, 2, 5], &[1, 3, 5], false),
            (&[1, 2, 5], &[1, 2, 3], true),
            (&[1, 4, 5], &[1, 2, 4, 5], false),
            (&[1, 4, 5], &[1], false),
            (&[1], &[1, 2], true),
        ] {
            let lines = describe_new_risks(&racks, &[moved(0, from, to)], &configs);
            assert_eq!(lines, Vec::from_iter(warns.then_some(warning)), "{from:?} to {to:?}");
        }
    }
}
