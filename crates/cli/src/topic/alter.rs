//! `tidelog topic alter`: changes the settings, partition count and replication factor of topics.

use tidelog_admin::{
    cluster_facts::{ClusterFacts, broker_list},
    command_error::Failure,
    config::{
        requests::Mode,
        settings::{Change, check_distinct},
    },
    text::count,
    topic::{
        alter::{TargetCounts, plan},
        schemas_topic::require_force,
    },
};
use tidelog_client::Cluster;

use super::AlterArgs;
use crate::{
    cluster_connection::{collect, connect},
    config::preview::print_preview,
    output,
    reassignment::{change_replication_factor, execute::ExitNote},
};

const STILL_PENDING: &str =
    "the topic settings and partitions are unchanged; repeat the command to change them";

pub(super) async fn run(args: &AlterArgs) -> Result<(), Failure> {
    let set = args.config.iter().map(|(key, value)| Change::set(key, value));
    let changes: Vec<Change> = set.chain(args.unset.iter().map(|key| Change::unset(key))).collect();
    check_distinct(&changes)?;
    let mut cluster = connect(&args.brokers).await?;
    let topics = select_topics(&mut cluster, args).await?;
    let counts =
        TargetCounts { partitions: args.partitions, replicas: args.replicas, is_for_all: args.all };
    let mut plan = plan(&mut cluster, counts, &topics, &changes).await?;
    require_force(plan.schemas_risk.take(), args.force)?;
    let mut partitions = cluster.metadata.topics.iter().flat_map(|topic| &topic.partitions);
    if let Some(factor) = args.replicas.map(usize::from)
        && partitions.any(|partition| partition.replica_nodes.len() > factor)
    {
        let (_, facts) = Box::pin(collect(&args.brokers)).await?;
        for topic in &topics {
            if let Some(warning) = damage_warning(&facts, topic, factor) {
                plan.preview.warn(topic, warning);
            }
        }
    }
    plan.send(&mut cluster, Mode::ValidateOnly).await?;
    print_preview(&plan.preview)?;
    let what = count(plan.topics, "topic");
    let is_confirmed = match args.replicas {
        None if plan.topics == 0 => return output::text("nothing to change\n"),
        None => args.change.should_apply(&format!("Change {what}?"))?,
        Some(factor) => {
            let question = format!("Change {what} once the new replication factor is reached?");
            let is_confirmed =
                plan.topics > 0 && !args.change.dry_run && args.change.should_apply(&question)?;
            // Replicas come first: writes would fail if min.insync.replicas rose while the new
            // replicas are still copying.
            let (factor, reassign) = (factor.into(), &args.reassign);
            let pending = is_confirmed.then(|| ExitNote::new(STILL_PENDING));
            change_replication_factor(&mut cluster, &topics, factor, reassign, args.change).await?;
            pending.into_iter().for_each(ExitNote::dismiss);
            is_confirmed
        }
    };
    if is_confirmed {
        plan.send(&mut cluster, Mode::Apply).await?;
        output::text(&format!("changed {what}\n"))?;
    }
    Ok(())
}

/// Refreshes the metadata, and returns the sorted names of the selected topics.
async fn select_topics(cluster: &mut Cluster, args: &AlterArgs) -> Result<Vec<String>, Failure> {
    match args.all {
        true => cluster.refresh(None).await?,
        false => cluster.find_topics(&args.topics).await?,
    }
    let names = cluster.metadata.topics.iter().filter_map(|topic| topic.name.as_ref());
    let mut names: Vec<String> = names.map(|name| name.to_string()).collect();
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

/// Warns if a partition loses replicas while one of its nodes reports damage.
fn damage_warning(facts: &ClusterFacts, topic: &str, factor: usize) -> Option<String> {
    let shrinking =
        facts.partitions.iter().filter(|it| it.topic == topic && it.replicas.len() > factor);
    let replicas = shrinking.flat_map(|partition| &partition.replicas).copied();
    let damaged = Vec::from_iter(replicas.filter(|id| facts.has_damage(*id)));
    damaged.first()?;
    Some(format!(
        "there are damaged replicas on {}, so this may delete the only intact copy. Repair them \
         first: see `tidelog status`",
        broker_list(damaged)
    ))
}

#[cfg(test)]
mod tests {
    use tidelog_admin::cluster_facts::examples::three_nodes;
    use tidelog_protocol::extensions::problem_kinds::ProblemKind;

    use super::*;

    #[test]
    fn fewer_replicas_have_a_warning_while_a_node_reports_damage() {
        let mut facts = three_nodes();
        assert_eq!(damage_warning(&facts, "t", 1), None);
        facts.add_problem(2, ProblemKind::DamagedPartitions);
        assert_eq!(damage_warning(&facts, "t", 3), None);
        assert!(damage_warning(&facts, "t", 1).is_some_and(|it| it.contains("on broker 2,")));
    }
}
