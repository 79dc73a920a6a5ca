//! `tidelog cluster can-stop`: whether stopping some nodes together would interrupt anything.
//!
//! One broker's metadata may still list a node as in sync that has just stopped or restarted. So
//! another node counts only if it responds and is ready, and the partitions must be safe in the
//! metadata of every node. A restarted node serves no metadata from before its restart.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use clap::Args;
use futures_util::future::try_join_all;
use kafka_protocol::messages::BrokerId;
use serde::Serialize;
use tidelog_admin::{
    advice::{SuggestedCommand, suggest},
    cluster_facts::{
        ClusterFacts, Contact, NodeState, PartitionCount, PartitionFacts, QuorumFacts,
        collect::partitions_of,
        node_list, partition_list,
        topic_configs::{TopicConfig, describe_topic_configs},
    },
    command_error::{Exit, Failure},
    log_dirs,
    status::diagnosis::more_replicas_command,
    text::{abbreviated_list, count, printable},
};
use tidelog_balancer::LossEffect;
use tidelog_client::{
    Cluster, MISSING_RIGHT_REMEDY,
    request_builders::{METADATA_VERSION, metadata_of},
};

use crate::{
    cluster_connection::collect,
    common_args::{BrokerArgs, Output},
    connection_flags, output,
    wait::WaitArgs,
};

const EXIT_CODES: &str = "Exits with 0 if the nodes can stop together, 5 if they can't, 3 if there \
                          is no such node or rack, and 4 if no broker responds.";
const FEWER_NODES: &str = "stop fewer nodes at a time";

/// Arguments of `tidelog cluster can-stop`.
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub struct CanStopArgs {
    /// The ids of the nodes that stop together
    #[arg(value_name = "NODE", required_unless_present = "rack")]
    #[arg(value_parser = clap::value_parser!(i32).range(0..))]
    pub nodes: Vec<i32>,
    /// Also all nodes with this broker.rack
    #[arg(long, value_name = "RACK")]
    pub rack: Option<String>,
    /// Whether to wait.
    #[command(flatten)]
    pub wait: WaitArgs,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// What the decision is based on.
struct StopFacts {
    /// The nodes that would stop.
    stopping: BTreeSet<i32>,
    /// Its partitions are theirs, once for each state in which some broker's metadata has them.
    cluster: ClusterFacts,
    configs: BTreeMap<String, TopicConfig>,
    /// The number of those nodes' replicas that are in no Metadata response.
    hidden_replicas: usize,
}

/// The nodes that were judged, and every reason not to stop them.
#[derive(Serialize)]
struct Verdict {
    /// The node, if there is only one.
    node: Option<i32>,
    nodes: Vec<i32>,
    can_stop: bool,
    objections: Vec<Objection>,
}

/// A reason not to stop the nodes.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Objection {
    text: String,
    /// What the operator must change. `None` if the objection can end by itself.
    remedy: Option<Remedy>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
enum Remedy {
    Command(SuggestedCommand),
    Advice(String),
}

impl Objection {
    fn remedy_text(&self) -> Option<String> {
        self.remedy.as_ref().map(|remedy| match remedy {
            Remedy::Command(command) => command.to_string(),
            Remedy::Advice(text) => text.clone(),
        })
    }
}

pub(crate) async fn run(args: &CanStopArgs) -> Result<(), Failure> {
    let check = async || {
        let facts = collect_stop_facts(args).await?;
        let mut objections = objections(&facts);
        for objection in &mut objections {
            if let Some(Remedy::Command(command)) = &mut objection.remedy {
                *command = command.clone().with_flags(&connection_flags::current());
            }
        }
        let nodes = Vec::from_iter(facts.stopping);
        let node = if let [node] = nodes[..] { Some(node) } else { None };
        Ok(Verdict { node, nodes, can_stop: objections.is_empty(), objections })
    };
    let verdict =
        args.wait.until(check, |found: &Verdict| reason_to_wait(&found.objections)).await?;
    let printed = match args.output {
        Output::Json => output::json(&verdict),
        Output::Table => output::text(&to_text(&verdict)),
    };
    // A closed pipe exits with 0, which a script would take for permission.
    if verdict.can_stop { printed } else { Err(Failure::Silent(Exit::Unhealthy)) }
}

/// Waiting is useless while any objection needs the operator.
fn reason_to_wait(objections: &[Objection]) -> Option<String> {
    let can_end = objections.iter().all(|objection| objection.remedy.is_none());
    objections.first().filter(|_| can_end).map(|objection| objection.text.clone())
}

fn to_text(Verdict { nodes, objections, can_stop, .. }: &Verdict) -> String {
    let subject = node_list(nodes.iter().copied());
    if *can_stop {
        return format!("{subject} can stop\n");
    }
    let mut text = format!("{subject} can't stop now:\n");
    for objection in objections {
        text += &format!("  {}\n", printable(&objection.text));
        text.extend(objection.remedy_text().map(|it| format!("    fix  {}\n", printable(&it))));
    }
    text
}

async fn collect_stop_facts(args: &CanStopArgs) -> Result<StopFacts, Failure> {
    let (mut cluster, mut facts) = collect(&args.brokers).await?;
    check_preconditions(&cluster, &facts)?;
    let stopping = select_nodes(&facts, &args.nodes, args.rack.as_deref())?;
    let mut views = partition_views(&mut cluster, &facts).await?;
    views.retain(|partition| partition.replicas.iter().any(|id| stopping.contains(id)));
    facts.partitions = views;
    let topics = facts.partitions.iter().map(|partition| partition.topic.as_str());
    let topics: BTreeSet<&str> = topics.collect();
    let log_dirs = log_dirs::describe(&mut cluster, None).await;
    let hosted = stopping.iter().filter_map(|id| log_dirs.brokers.get(id));
    let hosted = hosted.flat_map(|dirs| dirs.replicas.keys());
    let is_hidden = |topic: &str| !topics.contains(topic) && cluster.topic(topic).is_none();
    let hidden_replicas = hosted.filter(|(topic, _)| is_hidden(topic)).count();
    let configs = describe_topic_configs(&cluster, facts.is_tidelog(), topics).await?;
    Ok(StopFacts { stopping, cluster: facts, configs, hidden_replicas })
}

fn check_preconditions(cluster: &Cluster, facts: &ClusterFacts) -> Result<(), Failure> {
    if !facts.may_describe_cluster {
        let what = "cannot check the metadata quorum: this user lacks Describe on the cluster";
        return Err(Failure::new(Exit::Refused, what).tip(MISSING_RIGHT_REMEDY));
    }
    if cluster.is_operator() && facts.nodes.len() > 1 {
        let what = "this command must check all nodes, but the operator socket reaches only one \
                    node (the one in -b unix:DIR)";
        return Err(Failure::new(Exit::Usage, what).tip("use -b HOST:PORT"));
    }
    Ok(())
}

/// Returns the named nodes and those of the named rack.
fn select_nodes(
    facts: &ClusterFacts,
    named: &[i32],
    rack: Option<&str>,
) -> Result<BTreeSet<i32>, Failure> {
    let is_known = |id: &i32| facts.nodes.contains_key(id) || facts.quorum.voters().contains(id);
    if let Some(node) = named.iter().find(|id| !is_known(id)) {
        let ids = abbreviated_list(&Vec::from_iter(facts.nodes.keys()));
        let what = format!("there is no node {node}");
        return Err(Failure::new(Exit::NotFound, what).tip(format!("the nodes are {ids}")));
    }
    let mut selected = BTreeSet::from_iter(named.iter().copied());
    let Some(rack) = rack else { return Ok(selected) };
    let in_rack = facts.nodes.iter().filter(|(_, node)| node.rack.as_deref() == Some(rack));
    let in_rack = Vec::from_iter(in_rack.map(|(id, _)| *id));
    if in_rack.is_empty() {
        let racks = BTreeSet::from_iter(facts.nodes.values().filter_map(|it| it.rack.as_deref()));
        let tip = match racks.is_empty() {
            true => "no node has a broker.rack".to_owned(),
            false => format!("the racks are {}", abbreviated_list(&Vec::from_iter(racks))),
        };
        return Err(Failure::new(Exit::NotFound, format!("there is no rack {rack}")).tip(tip));
    }
    selected.extend(in_rack);
    Ok(selected)
}

/// Returns each distinct state in which a running broker's metadata has a partition, sorted.
async fn partition_views(
    cluster: &mut Cluster,
    facts: &ClusterFacts,
) -> Result<Vec<PartitionFacts>, Failure> {
    let mut requests = Vec::new();
    for id in facts.brokers().filter(|id| facts.state_of(*id) == NodeState::Up) {
        let client = cluster.broker(BrokerId(id)).await?;
        requests.push(async move {
            let response = client.call(&metadata_of(None), METADATA_VERSION).await;
            response.map_err(|error| Failure::from(&error).context(&format!("node {id}")))
        });
    }
    let adding = facts.partitions.iter().map(|it| ((it.topic.as_str(), it.index), &it.adding));
    let adding: BTreeMap<_, _> = adding.collect();
    let mut views = BTreeSet::from_iter(facts.partitions.iter().cloned());
    for mut view in try_join_all(requests).await?.iter().flat_map(partitions_of) {
        let listed = adding.get(&(view.topic.as_str(), view.index)).map(|ids| ids.to_vec());
        view.adding = listed.unwrap_or_default();
        view.adding.retain(|id| view.replicas.contains(id));
        views.insert(view);
    }
    Ok(Vec::from_iter(views))
}

/// Returns every reason not to stop the nodes together.
fn objections(facts: &StopFacts) -> Vec<Objection> {
    let mut objections = Vec::from_iter(quorum_objection(&facts.cluster, &facts.stopping));
    objections.extend(partition_objections(facts));
    objections.extend(replay_objection(&facts.cluster, &facts.stopping));
    if facts.hidden_replicas > 0 {
        let replicas = count(facts.hidden_replicas as u64, "replica");
        let owner = if facts.stopping.len() == 1 { "the node has" } else { "the nodes have" };
        let text = format!(
            "{owner} {replicas} of topics that this user may not describe, so the check is \
             incomplete"
        );
        // No remedy, because the replicas of a topic that was just deleted look the same.
        objections.push(Objection { text, remedy: None });
    }
    objections
}

/// Returns whether a broker is known to do its share of the work.
fn is_dependable(cluster: &ClusterFacts, id: i32) -> bool {
    cluster.nodes.get(&id).is_some_and(|node| {
        node.contact == Contact::Responds && !node.is_fenced && node.unready_problem().is_none()
    })
}

fn quorum_objection(cluster: &ClusterFacts, stopping: &BTreeSet<i32>) -> Option<Objection> {
    let QuorumFacts::Led { voters, active, .. } = &cluster.quorum else {
        let text = "no active controller responds, so partitions would get no new leaders";
        return Some(Objection { text: text.to_owned(), remedy: None });
    };
    // Apache Kafka can have voters that are no brokers.
    let is_working = |id: &i32| {
        active.contains(id) && (!cluster.nodes.contains_key(id) || is_dependable(cluster, *id))
    };
    let (working, absent): (BTreeSet<i32>, BTreeSet<i32>) =
        voters.iter().copied().filter(|id| !stopping.contains(id)).partition(is_working);
    let survives =
        |remaining| LossEffect::on_quorum(remaining, voters.len()) == LossEffect::Survives;
    let others = working.len() + absent.len();
    if others == voters.len() || survives(working.len()) {
        return None;
    }
    let nodes = if stopping.len() == 1 { "this node" } else { "these nodes" };
    let text = match absent.is_empty() {
        true => format!("the metadata quorum would have no majority without {nodes}"),
        false => format!("the metadata quorum would lose its majority{}", absence(cluster, absent)),
    };
    let (candidates, remedy) = match cluster.nodes.len() - cluster.brokers().count() {
        0 => (cluster.nodes.len(), "grow the cluster to three nodes"),
        controllers => (controllers, "run three controllers"),
    };
    let remedy = if voters.len() < 3 && candidates < 3 {
        Some(remedy)
    } else if voters.len() - others > 1 && !survives(others) {
        Some(FEWER_NODES)
    } else {
        None
    };
    Some(Objection { text, remedy: remedy.map(|advice| Remedy::Advice(advice.to_owned())) })
}

/// Objects while a node that could take over their groups or transactions is replaying.
fn replay_objection(cluster: &ClusterFacts, stopping: &BTreeSet<i32>) -> Option<Objection> {
    let internal = cluster.partitions.iter().filter(|it| it.is_internal);
    let shared = internal.filter(|it| it.isr.iter().any(|id| stopping.contains(id)));
    let mut ids = BTreeSet::from_iter(shared.flat_map(|partition| &partition.isr).copied());
    ids.retain(|id| !stopping.contains(id) && cluster.is_replaying(*id));
    ids.first()?;
    let names = node_list(ids);
    let text =
        format!("groups or transactions could stall until {names} can finish replaying them");
    Some(Objection { text, remedy: None })
}

/// Why a partition would have too few in-sync replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Shortage {
    /// Enough replicas stay, but some of them are down or behind.
    Temporary,
    /// The partition can't spare any replica.
    TooFewReplicas,
    /// The nodes have more of its replicas than it can spare.
    TooManyNodes,
}

fn partition_objections(facts: &StopFacts) -> Vec<Objection> {
    let StopFacts { cluster, stopping, .. } = facts;
    let remains = |partition: &PartitionFacts, id: &i32| {
        let is_intact = is_dependable(cluster, *id) && !cluster.has_damage(*id);
        !stopping.contains(id) && partition.isr.contains(id) && is_intact
    };
    let mut affected: BTreeMap<(LossEffect, Shortage), Vec<&PartitionFacts>> = BTreeMap::new();
    // Apache Kafka keeps a dead last leader in the ISR.
    let depends_on_nodes = |it: &&PartitionFacts| {
        let mut leaving = it.isr.iter().filter(|id| stopping.contains(id));
        leaving.any(|id| it.leader.is_some() || cluster.is_serving(*id))
    };
    for partition in cluster.partitions.iter().filter(depends_on_nodes) {
        let remaining = partition.isr.iter().filter(|id| remains(partition, id)).count();
        let min_isr = partition.min_isr(&facts.configs);
        let effect = LossEffect::on_partition(remaining, min_isr);
        if effect == LossEffect::Survives {
            continue;
        }
        let staying = partition.replicas.iter().filter(|id| !stopping.contains(id)).count();
        let shortage = if partition.replicas.len() <= min_isr {
            Shortage::TooFewReplicas
        } else if staying < min_isr {
            Shortage::TooManyNodes
        } else {
            Shortage::Temporary
        };
        affected.entry((effect, shortage)).or_default().push(partition);
    }
    let objection = |((effect, shortage), mut partitions): (_, Vec<&PartitionFacts>)| {
        let absent = partitions.iter().flat_map(|it| {
            it.replicas.iter().copied().filter(|id| !stopping.contains(id) && !remains(it, id))
        });
        let absence = absence(cluster, absent.collect());
        partitions.dedup_by_key(|it| (it.topic.clone(), it.index));
        let is_offline = effect == LossEffect::Offline;
        let effect = if is_offline { "go offline" } else { "refuse writes with acks=all" };
        let number = PartitionCount::of(partitions.iter().copied());
        let text = format!("{number} would {effect}{absence}: {}", partition_list(&partitions));
        let remedy = match shortage {
            Shortage::Temporary => None,
            Shortage::TooFewReplicas => more_replicas(facts, &partitions),
            Shortage::TooManyNodes => Some(fewer_nodes(facts, &partitions)),
        };
        Objection { text, remedy }
    };
    let mut affected = Vec::from_iter(affected);
    affected.sort_by_key(|((effect, _), _)| Reverse(*effect));
    affected.into_iter().map(objection).collect()
}

/// Returns the remedy for partitions that have too many replicas on the nodes. If those are in one
/// rack, a rebalance may move some away.
fn fewer_nodes(facts: &StopFacts, partitions: &[&PartitionFacts]) -> Remedy {
    let racks = facts.cluster.racks();
    let is_repairable = |partition: &&PartitionFacts| {
        let replicas = partition.replicas.iter().copied().map(tidelog_types::BrokerId);
        let risk = racks.partition_risk(replicas, partition.min_isr(&facts.configs));
        risk.is_some_and(|risk| {
            let rack_of = |id: &i32| facts.cluster.nodes.get(id)?.rack.as_deref();
            risk.is_avoidable && facts.stopping.iter().all(|id| rack_of(id) == Some(risk.rack))
        })
    };
    match racks.are_enough() && partitions.iter().all(is_repairable) {
        true => Remedy::Command(suggest("cluster rebalance")),
        false => Remedy::Advice(FEWER_NODES.to_owned()),
    }
}

/// Says why these nodes can't take over, as a parenthesis.
fn absence(cluster: &ClusterFacts, ids: BTreeSet<i32>) -> String {
    let mut by_reason: BTreeMap<&str, Vec<i32>> = BTreeMap::new();
    for id in ids {
        let reason = match cluster.state_of(id) {
            NodeState::Down => "down",
            NodeState::Fenced => "fenced",
            NodeState::Unreachable => "unreachable",
            NodeState::Up if cluster.has_damage(id) => "damaged",
            NodeState::Up if cluster.has_slow_disk(id) => "out of the ISR for a slow disk",
            NodeState::Up if is_dependable(cluster, id) => "not in sync",
            NodeState::Up => "not ready",
        };
        by_reason.entry(reason).or_default().push(id);
    }
    let parts = by_reason.into_iter().map(|(why, ids)| format!("{} {why}", node_list(ids)));
    let parts: Vec<String> = parts.collect();
    if parts.is_empty() { String::new() } else { format!(" ({})", parts.join("; ")) }
}

/// Returns the remedy for partitions with too few replicas. Tidelog's controller adds replicas to
/// internal topics by itself.
fn more_replicas(facts: &StopFacts, partitions: &[&PartitionFacts]) -> Option<Remedy> {
    let nodes = Vec::from_iter(facts.cluster.brokers());
    // The minimum depends on the number of replicas.
    let min_isr = |factor: usize| {
        let configs = partitions.iter().filter_map(|it| facts.configs.get(&it.topic));
        configs.map(|config| config.min_isr(factor)).max().unwrap_or(1)
    };
    let needed = min_isr(nodes.len()) + 1;
    if needed > nodes.len() {
        let advice = format!("these partitions need {needed} replicas, so add a node first");
        return Some(Remedy::Advice(advice));
    }
    let is_tidelog = facts.cluster.is_tidelog();
    let fixed = partitions.iter().filter(|it| !(it.is_internal && is_tidelog && nodes.len() >= 3));
    let topics = BTreeSet::from_iter(fixed.map(|it| it.topic.as_str()));
    if topics.is_empty() {
        return None;
    }
    let racks = facts.cluster.racks();
    let stopping = nodes.iter().copied().filter(|id| facts.stopping.contains(id));
    let stopping = Vec::from_iter(stopping.map(tidelog_types::BrokerId));
    let is_enough =
        |factor: &usize| factor - racks.most_replicas_on(&stopping, *factor) >= min_isr(*factor);
    Some(match (nodes.len().min(3)..=nodes.len()).find(is_enough) {
        Some(factor) => Remedy::Command(more_replicas_command(topics, factor, nodes.len())),
        None => Remedy::Advice(FEWER_NODES.to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use tidelog_admin::cluster_facts::examples::{node, partition, three_nodes};
    use tidelog_protocol::extensions::problem_kinds::ProblemKind;

    use super::*;

    const NO_MAJORITY: &str = "the metadata quorum would lose its majority";
    const NO_WRITES: &str = "1 partition would refuse writes with acks=all";

    /// A test case: its name, its change to a healthy cluster, and the objections to stopping 1.
    type Case = (&'static str, fn(&mut StopFacts), Vec<String>);

    fn verdict(change: fn(&mut StopFacts)) -> Vec<Objection> {
        let config = TopicConfig { min_insync_replicas: 2, ..TopicConfig::default() };
        let configs = [("t".to_owned(), config)].into();
        let mut facts =
            StopFacts { stopping: [1].into(), cluster: three_nodes(), configs, hidden_replicas: 0 };
        change(&mut facts);
        objections(&facts)
    }

    #[test]
    fn a_node_can_stop_only_if_the_others_are_known_to_take_over() {
        let both =
            |why| vec![format!("{NO_MAJORITY} ({why})"), format!("{NO_WRITES} ({why}): t-0")];
        let behind = || vec![format!("{NO_WRITES} (node 3 not in sync): t-0")];
        let cases: [Case; 12] = [
            ("all is well", |_| {}, vec![]),
            ("it is down already", |it| it.cluster.kill_and_fence(1), vec![]),
            ("another is down", |it| it.cluster.kill_and_fence(3), both("node 3 down")),
            ("the metadata still lists a dead node", |it| it.cluster.kill(3), both("node 3 down")),
            (
                "another is shutting down",
                |it| it.cluster.add_problem(2, ProblemKind::Stopping),
                both("node 2 not ready"),
            ),
            (
                "only one broker's metadata shows the restart of 3",
                |it| it.cluster.partitions.push(partition("t", &[1, 2, 3], &[1, 2])),
                behind(),
            ),
            (
                "it is the one that is behind",
                |it| it.cluster.partitions = vec![partition("t", &[1, 2, 3], &[2])],
                vec![],
            ),
            (
                "an internal topic depends on it",
                |it| it.cluster.partitions.push(partition("__offsets", &[1, 2], &[1])),
                vec![
                    "1 internal partition would go offline (node 2 not in sync): __offsets-0"
                        .to_owned(),
                ],
            ),
            (
                "another reports damage",
                |it| it.cluster.add_problem(2, ProblemKind::DamagedPartitions),
                vec![format!("{NO_WRITES} (node 2 damaged): t-0")],
            ),
            (
                "it reports damage itself",
                |it| it.cluster.add_problem(1, ProblemKind::DamagedPartitions),
                vec![],
            ),
            (
                "it has no vote",
                |it| {
                    it.cluster.nodes.insert(4, node(4));
                    let (voters, active) = (vec![2, 3, 4], [1, 2, 3].into());
                    it.cluster.quorum = QuorumFacts::Led { controller: 2, voters, active };
                },
                vec![],
            ),
            (
                "the user can't see all of its replicas",
                |it| it.hidden_replicas = 2,
                vec![
                    "the node has 2 replicas of topics that this user may not describe, so the \
                     check is incomplete"
                        .to_owned(),
                ],
            ),
        ];
        for (name, change, expected) in cases {
            let objections = verdict(change);
            assert_eq!(reason_to_wait(&objections).as_ref(), expected.first(), "{name}");
            assert_eq!(
                Vec::from_iter(objections.into_iter().map(|it| it.text)),
                expected,
                "{name}"
            );
        }
        let leaderless = verdict(|it| it.cluster.quorum = QuorumFacts::Unknown);
        assert!(leaderless[0].text.starts_with("no active controller"), "{leaderless:?}");
    }

    #[test]
    fn too_few_replicas_or_voters_are_not_waited_for() {
        let cases: [Case; 3] = [
            (
                "a single copy",
                |it| it.cluster.partitions = vec![partition("single", &[1], &[1])],
                vec!["tidelog topic alter single --replicas 3".to_owned()],
            ),
            (
                "as many replicas as the minimum",
                |it| it.cluster.partitions = vec![partition("t", &[1, 2], &[1, 2])],
                vec!["tidelog topic alter t --replicas 3".to_owned()],
            ),
            (
                "a single node",
                |it| {
                    it.cluster.nodes.retain(|id, _| *id == 1);
                    it.cluster.partitions.clear();
                    let (voters, active) = (vec![1], [1].into());
                    it.cluster.quorum = QuorumFacts::Led { controller: 1, voters, active };
                },
                vec!["grow the cluster to three nodes".to_owned()],
            ),
        ];
        for (name, change, expected) in cases {
            let objections = verdict(change);
            assert_eq!(reason_to_wait(&objections), None, "{name}");
            let remedies = objections.iter().filter_map(Objection::remedy_text);
            assert_eq!(Vec::from_iter(remedies), expected, "{name}");
        }
    }

    /// Makes the cluster nodes 1 to 6 in the racks a, b, c, a, b, c. The first three vote.
    fn stop_of_six(facts: &mut StopFacts, replicas: &[i32], stopping: &[i32]) {
        for (id, rack) in (1..).zip(["a", "b", "c", "a", "b", "c"]) {
            facts.cluster.nodes.insert(id, node(id));
            facts.cluster.node_mut(id).rack = Some(rack.to_owned());
        }
        facts.cluster.partitions = vec![partition("t", replicas, replicas)];
        facts.stopping = stopping.iter().copied().collect();
    }

    #[test]
    fn several_nodes_are_judged_together() {
        let no_majority = "the metadata quorum would have no majority without these nodes";
        let cases: [Case; 5] = [
            ("a rack", |it| stop_of_six(it, &[1, 2, 3], &[1, 4]), vec![]),
            (
                "two replicas",
                |it| stop_of_six(it, &[4, 5, 6], &[4, 5]),
                vec![format!("{NO_WRITES}: t-0 [{FEWER_NODES}]")],
            ),
            (
                "two voters",
                |it| stop_of_six(it, &[4, 5, 6], &[1, 2]),
                vec![format!("{no_majority} [{FEWER_NODES}]")],
            ),
            (
                "a rack with two replicas",
                |it| stop_of_six(it, &[1, 4, 2], &[1, 4]),
                vec![format!("{NO_WRITES}: t-0 [tidelog cluster rebalance]")],
            ),
            (
                "a rack, while another replica is down",
                |it| {
                    stop_of_six(it, &[4, 5, 6], &[1, 4]);
                    it.cluster.kill_and_fence(5);
                },
                vec![format!("{NO_WRITES} (node 5 down): t-0 []")],
            ),
        ];
        for (name, change, expected) in cases {
            let describe =
                |it: &Objection| format!("{} [{}]", it.text, it.remedy_text().unwrap_or_default());
            assert_eq!(Vec::from_iter(verdict(change).iter().map(describe)), expected, "{name}");
        }
    }

    #[test]
    fn the_advised_replicas_are_enough_for_all_nodes_that_stop() {
        for (min_insync_replicas, stopping, expected) in [
            (3, &[4][..], "tidelog topic alter t --replicas 4"),
            (3, &[1, 4], "tidelog topic alter t --replicas 5"),
            (3, &[4, 5, 6], "tidelog topic alter t --replicas 6"),
            (4, &[4], "tidelog topic alter t --replicas 5"),
            (5, &[1, 4], FEWER_NODES),
            (6, &[4], "these partitions need 7 replicas, so add a node first"),
        ] {
            let config = TopicConfig { min_insync_replicas, ..TopicConfig::default() };
            let mut facts = StopFacts {
                stopping: BTreeSet::new(),
                cluster: three_nodes(),
                configs: [("t".to_owned(), config)].into(),
                hidden_replicas: 0,
            };
            stop_of_six(&mut facts, &[4, 5, 6], stopping);
            let objections = objections(&facts);
            let remedies = Vec::from_iter(objections.iter().filter_map(Objection::remedy_text));
            assert_eq!(remedies, [expected], "{min_insync_replicas}, {stopping:?}");
        }
    }

    #[test]
    fn a_node_waits_for_the_replay_of_those_that_share_an_internal_partition_with_it() {
        let mut cluster = three_nodes();
        cluster.partitions.push(partition("__offsets", &[1, 2], &[1, 2]));
        cluster.add_problem(2, ProblemKind::CoordinatorReplaying);
        let remedies = [&[1][..], &[2], &[3], &[1, 2]].map(|nodes| {
            replay_objection(&cluster, &nodes.iter().copied().collect()).map(|it| it.remedy)
        });
        assert_eq!(remedies, [Some(None), None, None, None]);
    }
}
