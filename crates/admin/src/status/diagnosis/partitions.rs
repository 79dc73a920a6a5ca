//! Diagnoses the partitions: leaders, in-sync replicas, reassignments and lost records.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_protocol::extensions::problem_kinds::ProblemKind as Kind;

use super::{COMMAND_TOPICS_MAX, Finding, StatusFacts, alter_command, more_replicas_command};
use crate::{
    advice,
    advice::{Advice, suggest},
    cluster_facts::{
        ClusterFacts, PartitionCount, PartitionFacts, QuorumFacts, node_list, partition_list,
    },
    reassignment::throttle_settings::KAFKA_REPLICAS,
    text::{abbreviated_list, count},
    transaction::show_age,
};

/// Returns the findings about partitions, the worst first.
pub(super) fn findings(facts: &StatusFacts) -> Vec<Finding> {
    let cluster = &facts.cluster;
    let (offline, online): (Vec<_>, Vec<_>) =
        cluster.partitions.iter().partition(|partition| is_offline(cluster, partition));
    let (waiting, lost): (Vec<_>, Vec<_>) = offline
        .iter()
        .copied()
        .partition(|partition| partition.replicas.iter().any(|id| !cluster.is_serving(*id)));
    let in_sync = |it: &PartitionFacts| it.isr.iter().filter(|id| cluster.is_serving(**id)).count();
    let degraded = online.into_iter().filter(|it| in_sync(it) < it.replication_factor());
    let (unwritable, degraded): (Vec<_>, Vec<_>) =
        degraded.partition(|it| in_sync(it) < it.min_isr(&facts.configs));
    let mut findings = Vec::from_iter(offline_with_absent_replica(cluster, &waiting));
    findings.extend(summary(&lost, "without a leader").map(|text| {
        let remedy = "all replicas run, but none is known to have every acknowledged record. \
             Unless a restore from a backup is still running, review the loss and run an unclean \
             election";
        let command = suggest("cluster recover");
        Finding::new(Kind::PartitionsOffline, text, remedy).with_command(command)
    }));
    let what = "with too few in-sync replicas for writes with acks=all";
    findings.extend(out_of_sync(facts, Kind::UnderMinIsr, &unwritable, what));
    let what = "under-replicated";
    findings.extend(out_of_sync(facts, Kind::UnderReplicated, &degraded, what));
    findings.extend(stalled_reassignments(facts));
    findings.extend(lost_records(facts));
    findings.extend(single_copies(cluster));
    findings
}

/// Without a controller, the metadata keeps naming a leader that is down.
pub(in crate::status) fn is_offline(cluster: &ClusterFacts, partition: &PartitionFacts) -> bool {
    !partition.leader.is_some_and(|leader| cluster.is_serving(leader))
}

/// Returns the topics with a partition that has one replica. A single broker can hold no second.
pub(in crate::status) fn single_copy_topics(cluster: &ClusterFacts) -> BTreeSet<&str> {
    let single = cluster.partitions.iter().filter(|it| it.replicas.len() == 1);
    single.filter(|_| cluster.brokers().nth(1).is_some()).map(|it| it.topic.as_str()).collect()
}

/// Counts and names partitions. Returns `None` if there are none.
fn summary(partitions: &[&PartitionFacts], what: &str) -> Option<String> {
    let number = PartitionCount::of(partitions.iter().copied());
    (!partitions.is_empty()).then(|| format!("{number} {what}: {}", partition_list(partitions)))
}

fn offline_with_absent_replica(
    cluster: &ClusterFacts,
    partitions: &[&PartitionFacts],
) -> Option<Finding> {
    let text = summary(partitions, "without a leader")?;
    let replicas = partitions.iter().flat_map(|partition| &partition.replicas).copied();
    let absent = node_list(replicas.filter(|id| !cluster.is_serving(*id)));
    let has_running =
        partitions.iter().flat_map(|it| &it.replicas).any(|id| cluster.is_serving(*id));
    let finding = |remedy: Advice| Finding::new(Kind::PartitionsOffline, text, remedy);
    Some(match cluster.quorum {
        QuorumFacts::Leaderless { .. } => finding(advice!["bring back ", absent]),
        _ if !has_running => finding(advice![
            "bring back ",
            absent,
            ", and no records are lost. If the disk is lost, so are the records that are neither \
             tiered nor in a backup: start the node on an empty directory with --set \
             node.accept.loss=true, and then run ",
            suggest("cluster recover")
        ]),
        _ => finding(advice![
            "bring back ",
            absent,
            ", and no records are lost. If you can't, review what an unclean election of another \
             replica would lose"
        ])
        .with_command(suggest("cluster recover")),
    })
}

fn out_of_sync(
    facts: &StatusFacts,
    kind: Kind,
    partitions: &[&PartitionFacts],
    what: &str,
) -> Option<Finding> {
    let (cluster, text) = (&facts.cluster, summary(partitions, what)?);
    let missing = partitions.iter().flat_map(|partition| {
        let is_missing = |id: &i32| !partition.isr.contains(id) || !cluster.is_serving(*id);
        let established = partition.replicas.iter().filter(|id| !partition.adding.contains(id));
        established.copied().filter(is_missing)
    });
    let (running, absent): (BTreeSet<i32>, BTreeSet<i32>) =
        missing.partition(|id| cluster.is_serving(*id));
    let throttled = throttled_topics(facts, partitions);
    if absent.is_empty() && !throttled.is_empty() {
        let remedy = format!(
            "a replication throttle limits how fast {} can catch up on {}. Unless a reassignment \
             needs that throttle, remove it",
            node_list(running),
            abbreviated_list(&throttled)
        );
        let flags = KAFKA_REPLICAS.map(|key| format!("--unset {key}")).join(" ");
        return Some(
            Finding::new(kind, text, remedy).with_command(alter_command(&throttled, &flags)),
        );
    }
    let remedy = match absent.is_empty() {
        true if running.iter().all(|id| cluster.has_slow_disk(*id)) => {
            format!("repair the slow disk of {}", node_list(running))
        }
        true => format!(
            "wait for {} to catch up. If that doesn't happen, check the disk and the network there",
            node_list(running)
        ),
        false => format!("bring back {}; replicas catch up by themselves", node_list(absent)),
    };
    Some(Finding::new(kind, text, remedy))
}

/// Returns the first of these partitions' topics to which Kafka's replication throttle applies.
fn throttled_topics<'a>(facts: &StatusFacts, partitions: &[&'a PartitionFacts]) -> Vec<&'a str> {
    let is_throttled = |topic: &&str| {
        facts.has_replication_throttle
            && facts.configs.get(*topic).is_some_and(|config| config.has_throttled_replicas)
    };
    let topics = BTreeSet::from_iter(partitions.iter().map(|partition| partition.topic.as_str()));
    topics.into_iter().filter(is_throttled).take(COMMAND_TOPICS_MAX).collect()
}

/// Returns a finding for each broker that doesn't copy the replicas that it is to get.
fn stalled_reassignments(facts: &StatusFacts) -> Vec<Finding> {
    let mut by_target: BTreeMap<i32, Vec<&PartitionFacts>> = BTreeMap::new();
    for partition in &facts.cluster.partitions {
        for id in partition.adding.iter().filter(|id| !partition.isr.contains(id)) {
            by_target.entry(*id).or_default().push(partition);
        }
    }
    let stalled = by_target.into_iter().filter_map(|(id, partitions)| {
        let (why, remedy, flags) = stall_cause(facts, id, &partitions)?;
        let text = summary(&partitions, &format!("can't move to node {id}, because {why}"))?;
        let command = suggest("cluster moves").words(flags);
        Some(Finding::new(Kind::MoveStalled, text, remedy).with_command(command))
    });
    stalled.collect()
}

/// Returns why these partitions don't get to broker `id`, the remedy, and its flags for
/// `tidelog cluster moves`.
fn stall_cause(
    facts: &StatusFacts,
    id: i32,
    partitions: &[&PartitionFacts],
) -> Option<(String, &'static str, &'static str)> {
    let (cluster, cancel) = (&facts.cluster, "solve the problem above, or cancel all moves");
    if !cluster.is_serving(id) {
        return Some(("it is down".to_owned(), cancel, "--cancel"));
    }
    if partitions.iter().all(|partition| is_offline(cluster, partition)) {
        return Some(("there is no leader to copy from".to_owned(), cancel, "--cancel"));
    }
    let node = cluster.nodes.get(&id)?;
    if node.problems().any(|problem| problem.kind == Kind::MovePaused) {
        return None; // the node's own report is more specific
    }
    let idle = node.report.as_ref()?.reassignment_idle.filter(|it| *it >= facts.stalled_after)?;
    let why = format!("that node has received no records for {}", show_age(idle));
    Some(match (node.unready_problem(), facts.is_throttled) {
        (Some(_), _) => (why, cancel, "--cancel"),
        (None, true) => (why, "the throttle is too low: raise it, or remove it", "--throttle off"),
        (None, false) => (
            why,
            "check the node's log and its network to the leaders, or cancel all moves",
            "--cancel",
        ),
    })
}

fn lost_records(facts: &StatusFacts) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id, storage) in &facts.storage {
        if storage.loss.truncated_files > 0 {
            let files = count(storage.loss.truncated_files, "file");
            let text =
                format!("node {id} keeps {files} of acknowledged records that it has truncated");
            let report = facts.cluster.nodes.get(id).and_then(|node| node.report.as_ref());
            let data_dir = report.map_or("DIRECTORY", |report| &report.data_dir);
            let tool = suggest("wal truncated").flag("data-dir", data_dir).without_flags();
            let save = tool.clone().words("--records");
            let remedy =
                advice!["on that node, save what you need with ", save, ", then delete the files"];
            let command = report.map(|_| tool.words("--delete"));
            findings.push(Finding::new(Kind::RecordsTruncated, text, remedy).with_command(command));
        }
    }
    findings
}

fn single_copies(cluster: &ClusterFacts) -> Option<Finding> {
    let topics = Some(single_copy_topics(cluster)).filter(|topics| !topics.is_empty())?;
    let names = abbreviated_list(&Vec::from_iter(&topics));
    let text = format!("{} with a single copy: {names}", count(topics.len() as u64, "topic"));
    let remedy =
        "add replicas: a single copy is offline while its node is down, and lost if the disk fails";
    let absent = Vec::from_iter(cluster.brokers().filter(|id| !cluster.is_serving(*id)));
    let mut singles = cluster.partitions.iter().filter(|it| it.replicas.len() == 1);
    let serving_racks = cluster.brokers().filter(|id| !absent.contains(id));
    let serving_racks = BTreeSet::from_iter(serving_racks.map(|id| &cluster.nodes[&id].rack));
    let is_rack_down = absent.iter().any(|id| !serving_racks.contains(&cluster.nodes[id].rack));
    let must_wait = cluster.brokers().count() - absent.len() < cluster.brokers().count().min(3)
        || (is_rack_down && serving_racks.len() < 3)
        || singles.any(|partition| absent.contains(&partition.replicas[0]));
    if must_wait {
        let remedy = format!("bring back {}. Then {remedy}", node_list(absent));
        return Some(Finding::new(Kind::SingleCopy, text, remedy));
    }
    let command = more_replicas_command(topics, 2, cluster.brokers().count());
    Some(Finding::new(Kind::SingleCopy, text, remedy).with_command(command))
}
