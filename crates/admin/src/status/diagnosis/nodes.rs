//! Diagnoses the nodes: whether they run and can be reached, and their disks and clocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tidelog_protocol::extensions::{
    loss::ListedLoss, node_report::NodeProblem, problem_kinds::ProblemKind as Kind,
    problem_kinds::ReportList,
};
use tidelog_types::{deletion_settings::keeps_most, recorded_loss::LossKind};

use super::{
    Finding, StatusFacts,
    full_disks::{CANCEL_MOVES, NO_INODES_REMEDY, almost_full_disk, blocked_retention, make_room},
    usual_remedy,
};
use crate::{
    advice,
    advice::{Advice, SuggestedCommand, suggest},
    cluster_facts::{ClusterFacts, Contact, NodeFacts, NodeState, QuorumFacts, node_list},
    group::losses::reset_command,
    offset_argument::local_time,
    text::{abbreviated_list, shell_word},
    transaction::show_age,
};

/// The difference from which a clock is wrong, as in `operations/alerts.yml`.
const CLOCK_SKEW_MAX_MS: u64 = 30_000;

const FINAL_DAMAGE_REMEDY: &str = "check the node's disk. Then stop the node, and restore the \
     segments from a backup or accept the loss of the records";
const PRODUCE_AGAIN_REMEDY: &str = "tell the topic's owners, and produce the lost records again if \
     you need them";

/// Returns the findings about nodes. Those that can cause the others come first.
pub(super) fn findings(facts: &StatusFacts) -> Vec<Finding> {
    let cluster = &facts.cluster;
    let mut findings = Vec::from_iter(cluster.foreign_servers.iter().map(|(server, id)| {
        let text = format!("{server} belongs to another cluster ({id}) than {}", cluster.server);
        Finding::new(Kind::ForeignServer, text, "remove it from the bootstrap servers")
    }));
    let of_node = |id: i32, finding: Finding| Finding { node: Some(id), ..finding };
    for (id, node) in &cluster.nodes {
        findings.extend(contact(facts, *id, node).map(|it| of_node(*id, it)));
    }
    findings.extend(no_controller(cluster));
    for (id, node) in &cluster.nodes {
        findings.extend(almost_full_disk(facts, *id, node).map(|it| of_node(*id, it)));
        let own = node
            .problems()
            .filter(|it| !it.facts.is_recorded_loss && !it.facts.is_of_unnamed_groups);
        let own = own.filter_map(|it| reported(facts, *id, node, it));
        findings.extend(own.map(|it| of_node(*id, it)));
    }
    findings.extend(recorded_losses(facts));
    findings.extend(unnamed_groups_at_risk(cluster));
    findings.extend(facts.admin_problems.iter().map(|problem| {
        let verify = suggest("wal verify").without_flags();
        let remedy =
            advice!["the node's log has the details. For damage, ", verify, " checks all records"];
        Finding::new(Kind::AdminPort, problem, remedy)
    }));
    findings.extend(wrong_clocks(cluster));
    findings.extend(missing_authorizer(cluster));
    findings.extend(acls_not_enforced(cluster));
    findings.extend(stores_on_data_disks(cluster));
    findings.extend(differing_defaults(cluster));
    findings.extend(spared_records(cluster));
    findings
}

const ACKNOWLEDGE_REMEDY: &str = ". If the entry remains after that, end it with ";

/// Returns each recorded loss once, although every node reports it.
fn recorded_losses(facts: &StatusFacts) -> Vec<Finding> {
    let (mut findings, mut seen) = (Vec::<Finding>::new(), BTreeSet::new());
    for (id, node) in &facts.cluster.nodes {
        for loss in node.problems().filter(|problem| problem.facts.is_recorded_loss) {
            let listed = loss.facts.loss.as_deref();
            // While a group's loss grows, the nodes report different totals.
            let is_note = loss.kind == Kind::IdleGroupLoss;
            let group = listed.filter(|_| !is_note).and_then(group_key);
            if (is_note || group.is_some()) && !seen.insert(group) {
                continue;
            }
            let finding = reported(facts, *id, node, loss).map(|it| Finding {
                text: loss.detail.clone(),
                remedy: match is_note {
                    true => it.remedy,
                    false => advice![it.remedy, ACKNOWLEDGE_REMEDY, acknowledge_command(listed)],
                },
                command: listed.and_then(reset_command).or_else(|| Some(suggest("loss list"))),
                ..it
            });
            let new = finding.filter(|new| findings.iter().all(|old| old.text != new.text));
            findings.extend(new);
        }
    }
    findings
}

/// Returns the command that ends an entry, or all entries of its group.
fn acknowledge_command(loss: Option<&ListedLoss>) -> SuggestedCommand {
    let selection = match loss.and_then(ListedLoss::group) {
        Some(group) => format!("--group={}", shell_word(group)),
        None => loss.and_then(|loss| loss.id.clone()).unwrap_or_else(|| "ID".to_owned()),
    };
    suggest("loss acknowledge").words(selection)
}

/// Returns the kind, the group and the topic of a group's loss.
fn group_key(loss: &ListedLoss) -> Option<(&str, &str, Option<&str>)> {
    Some((&loss.kind, loss.group()?, loss.topic.as_deref()))
}

/// Joins the coordinators' warnings of the groups that no topic names.
fn unnamed_groups_at_risk(cluster: &ClusterFacts) -> Option<Finding> {
    let problems = cluster.nodes.values().flat_map(NodeFacts::problems);
    let texts =
        Vec::from_iter(problems.filter(|it| it.facts.is_of_unnamed_groups).map(|it| &*it.detail));
    (!texts.is_empty()).then(|| Finding::with_usual_remedy(Kind::UnreadAtRisk, texts.join("; ")))
}

fn cut_off_remedy() -> Advice {
    usual_remedy(Kind::SessionExpired)
}

fn contact(facts: &StatusFacts, id: i32, node: &NodeFacts) -> Option<Finding> {
    let cluster = &facts.cluster;
    let name = node_list([id]);
    let at = node.address.as_ref().map_or(String::new(), |address| format!(" at {address}"));
    let why = node.contact.failure().unwrap_or_else(|| "the controller has fenced it".to_owned());
    match cluster.state_of(id) {
        NodeState::Up => None,
        // The node's own report is more specific.
        NodeState::Fenced if node.unready_problem().is_some() => None,
        NodeState::Fenced => Some(Finding::new(
            Kind::NodeCutOff,
            format!("{name}{at} responds, but {why}"),
            cut_off_remedy(),
        )),
        NodeState::Unreachable if node.is_only_controller => Some(Finding::new(
            Kind::NodeCutOff,
            format!("{name}{at} runs, but {why}"),
            cut_off_remedy(),
        )),
        NodeState::Unreachable => Some(unreachable(cluster, id, node, &why)),
        NodeState::Down => {
            let start = match node.contact {
                Contact::ForeignCluster(_) => {
                    "stop the other cluster's broker, and start this node"
                }
                Contact::Silent => {
                    "the node hangs, is paused or is still starting: see its log, or restart it"
                }
                _ => "the node's log says why it stopped or can't join: start it again",
            };
            let start = format!("{start} with its previous settings and data directory");
            let remove = advice!["replace it, or run ", suggest("cluster remove").words(id)];
            let remedy = match &cluster.quorum {
                // A removal needs a controller.
                QuorumFacts::Leaderless { .. } => start.into(),
                _ if facts.leaving.contains(&id) => {
                    advice![
                        "the node is being removed: ",
                        suggest("cluster moves"),
                        " shows the progress"
                    ]
                }
                QuorumFacts::Led { voters, .. } if voters.len() == 1 => advice![
                    start,
                    ", unless ",
                    suggest("raft lead-alone").without_flags(),
                    " has excluded it from the metadata quorum. In that case, or if it is \
                     permanently lost, ",
                    remove
                ],
                _ => advice![start, ". If it is permanently lost, ", remove],
            };
            Some(Finding::new(Kind::NodeDown, format!("{name}{at} is down: {why}"), remedy))
        }
    }
}

/// Diagnoses a broker that runs, but that a client on this machine can't use.
fn unreachable(cluster: &ClusterFacts, id: i32, node: &NodeFacts, why: &str) -> Finding {
    let address = node.address.as_deref().unwrap_or_default();
    let (kind, remedy) = match &node.contact {
        Contact::Rejected { remedy, .. } => (Kind::NodeRejectsClient, Advice::of_node(remedy)),
        Contact::NotRelayed(_) => (Kind::NodeCutOff, cut_off_remedy()),
        Contact::WrongProtocol(_) => (
            Kind::WrongProtocol,
            "give that listener the same security protocol as on the other nodes, and check that \
             advertised.listeners names its port. If both are right, the node may be at its \
             connection limit"
                .into(),
        ),
        // The only broker is the one that has responded at the bootstrap address.
        _ if cluster.brokers().count() == 1 => (
            Kind::WrongAdvertisedAddress,
            format!(
                "restart the node with an address that clients can reach: --advertise {} (in \
                 Apache Kafka, set advertised.listeners)",
                cluster.server
            )
            .into(),
        ),
        _ => (
            Kind::WrongAdvertisedAddress,
            "set its advertised.listeners to an address that clients can reach, and restart the \
             node. If the address is right, check DNS and the firewall"
                .into(),
        ),
    };
    let runs = if cluster.quorum == QuorumFacts::Unknown { "is in the metadata" } else { "runs" };
    let text = format!("node {id} {runs} and tells clients to connect to {address}, but {why}");
    Finding::new(kind, text, remedy)
}

fn no_controller(cluster: &ClusterFacts) -> Option<Finding> {
    let QuorumFacts::Leaderless { voters } = &cluster.quorum else { return None };
    let is_down = |id: &i32| cluster.state_of(*id) == NodeState::Down;
    let down = Vec::from_iter(voters.iter().copied().filter(is_down));
    let effect = "topics and settings can't change, and partitions get no new leaders";
    if down.is_empty() || voters.len() - down.len() > voters.len() / 2 {
        return Some(Finding::new(
            Kind::NoController,
            format!("the cluster has no active controller: {effect}"),
            "a majority of the voters must run, reach each other and have working disks",
        ));
    }
    let needed = voters.len() / 2 + 1 - (voters.len() - down.len());
    let (absent, all) = (down.len(), voters.len());
    let text =
        format!("the metadata quorum has lost its majority, {absent} of {all} voters are down");
    let remedy = advice![
        format!("start {needed} of {}", node_list(down)),
        ", without emptying a data directory. If their disks are lost, stop the surviving node and \
         run ",
        suggest("raft lead-alone").without_flags(),
        " there to make it the only voter"
    ];
    Some(Finding::new(Kind::MajorityLost, format!("{text}: {effect}"), remedy))
}

/// Diagnoses a problem in a node's own report.
fn reported(
    facts: &StatusFacts,
    id: i32,
    node: &NodeFacts,
    problem: &NodeProblem,
) -> Option<Finding> {
    let NodeProblem { kind, detail, facts: problem_facts } = problem;
    let text = match kind.row().list {
        ReportList::Notes => detail.clone(), // it is about a group
        _ if kind.makes_unready() => {
            format!("{} is not ready: {detail}", node_list([id]))
        }
        _ => format!("{}: {detail}", node_list([id])),
    };
    let usual = Finding::with_usual_remedy(*kind, text.clone());
    let with_remedy = |remedy: &str| Finding::new(*kind, text.clone(), remedy);
    let tool = |name: &str| {
        let data_dir = &node.report.as_ref()?.data_dir;
        Some(suggest("wal").words(name).flag("data-dir", data_dir).without_flags())
    };
    let loss_kind = problem_facts.loss.as_ref().map(|loss| loss.loss_kind());
    Some(match (kind, &problem_facts.accept_loss_operands) {
        (Kind::AclsNotEnforced, _) => return None, // one finding covers all nodes
        (Kind::DiskFull, _) if problem_facts.is_out_of_inodes => with_remedy(NO_INODES_REMEDY),
        // Deleting records frees no space in `wal.dir`.
        (Kind::DiskFull, _) if node.problems().all(|it| it.kind != Kind::WalDiskTooSmall) => {
            make_room(facts, id, *kind, text.clone())
        }
        // Without a controller, every node's session expires.
        (Kind::SessionExpired, _)
            if matches!(facts.cluster.quorum, QuorumFacts::Leaderless { .. }) =>
        {
            with_remedy("wait: the node recovers once there is an active controller")
        }
        (Kind::DamagedPartitions, Some(partitions)) => {
            let command = tool("accept-loss")
                .map(|tool| partitions.iter().fold(tool, |tool, name| tool.operand(name)));
            with_remedy(FINAL_DAMAGE_REMEDY).with_command(command)
        }
        (Kind::UnreadableRecords, _) => usual.with_command(tool("verify")),
        (Kind::RetentionBlocked, _) => {
            problem_facts.future_date.as_deref().map_or(usual, blocked_retention)
        }
        (Kind::MovePaused, _) => usual.with_command(suggest(CANCEL_MOVES)),
        (Kind::RemoteLogDamaged | Kind::RemoteSweepFailing, _)
            if has_lost_store(&facts.cluster) =>
        {
            let remedy = advice![
                "check remote.storage.url and the mount. If the store is gone for good, give it up \
                 with ",
                suggest("topic trim"),
                " as docs/operations/tiered-storage.md describes, and wait until the leaders have \
                 uploaded their records again"
            ];
            Finding { remedy, ..usual }
        }
        (Kind::RecordsLost, _) if loss_kind.is_some_and(|it| it != LossKind::UncleanElection) => {
            with_remedy(PRODUCE_AGAIN_REMEDY)
        }
        _ => usual,
    })
}

fn has_lost_store(cluster: &ClusterFacts) -> bool {
    cluster.nodes.values().flat_map(NodeFacts::problems).any(|problem| problem.facts.is_store_lost)
}

/// Compares each clock with the median of all, this machine's included.
fn wrong_clocks(cluster: &ClusterFacts) -> Vec<Finding> {
    let known = cluster.nodes.iter().filter_map(|(id, node)| Some((*id, node.clock_offset_ms?)));
    let known = Vec::from_iter(known);
    let mut offsets = Vec::from_iter(known.iter().map(|(_, offset)| *offset).chain([0]));
    offsets.sort_unstable();
    // Of two medians, take the one that agrees better with this machine.
    let (lower, upper) = (offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]);
    let median = if lower.unsigned_abs() < upper.unsigned_abs() { lower } else { upper };
    let wrong = |owner: String, offset: i64, others: &str| {
        let skew_ms = offset.abs_diff(median);
        let direction = if offset > median { "ahead of" } else { "behind" };
        let skew = show_age(Duration::from_millis(skew_ms.saturating_add(500)));
        let text = format!("the clock of {owner} is {skew} {direction} {others}");
        let remedy = "check the time synchronization (timedatectl, chronyc tracking), and correct \
                      the clock. No node needs a restart";
        (skew_ms > CLOCK_SKEW_MAX_MS).then(|| Finding::new(Kind::ClockWrong, text, remedy))
    };
    // Of only two clocks, either may be the wrong one.
    let is_ambiguous = known.len() == 1;
    let others = if is_ambiguous { "this machine's" } else { "the others" };
    let nodes = known.iter().filter_map(|(id, ms)| wrong(node_list([*id]), *ms, others));
    let own = wrong("this machine".to_owned(), 0, "the cluster's").map(|it| it.warning_if(true));
    nodes.map(|finding| finding.warning_if(is_ambiguous)).chain(own).collect()
}

fn missing_authorizer(cluster: &ClusterFacts) -> Option<Finding> {
    let nodes = cluster.nodes.iter();
    let known = nodes.filter_map(|(id, node)| Some((*id, node.report.as_ref()?.has_authorizer)));
    let (closed, open): (Vec<_>, Vec<_>) = known.partition(|(_, has_authorizer)| *has_authorizer);
    if closed.is_empty() || open.is_empty() {
        return None;
    }
    let open = node_list(open.into_iter().map(|(id, _)| id));
    let text = format!("every request is allowed on {open}, while the other nodes check ACLs");
    let remedy =
        "set the same authorizer.class.name on all nodes, and restart those that you change";
    Some(Finding::new(Kind::AuthorizerMissing, text, remedy))
}

fn acls_not_enforced(cluster: &ClusterFacts) -> Option<Finding> {
    let observes = |node: &NodeFacts| node.problems().any(|it| it.kind == Kind::AclsNotEnforced);
    let ids = Vec::from_iter(cluster.nodes.iter().filter(|it| observes(it.1)).map(|it| *it.0));
    ids.first()?;
    let text = format!("ACLs are not enforced on {}: authorizer.mode is observe", node_list(ids));
    let command = suggest("config set authorizer.mode=enforce");
    Some(Finding::with_usual_remedy(Kind::AclsNotEnforced, text).with_command(command))
}

/// Reports each default that deletes records and is not the same on all brokers.
fn differing_defaults(cluster: &ClusterFacts) -> Vec<Finding> {
    let mut by_key: BTreeMap<&str, BTreeMap<&str, Vec<i32>>> = BTreeMap::new();
    for (id, node) in cluster.nodes.iter().filter(|(_, node)| !node.is_only_controller) {
        for (key, value) in node.report.iter().flat_map(|report| &report.deletion_defaults) {
            by_key.entry(key).or_default().entry(value).or_default().push(*id);
        }
    }
    by_key.retain(|_, values| values.len() > 1);
    let findings = by_key.into_iter().map(|(key, values)| {
        let most = values.keys().map(ToString::to_string).reduce(|a, b| keeps_most(&a, &b));
        let each = values.into_iter().map(|(it, ids)| format!("{it} on {}", node_list(ids)));
        let text = format!(
            "the brokers' {key} differs, so a change of leader can delete records: {}",
            Vec::from_iter(each).join("; ")
        );
        let remedy = "give all brokers the same value, and remove any that was set with --node. \
                      This command sets the value that keeps the most records";
        let command = suggest("config set").words(format!("{key}={}", most.unwrap_or_default()));
        Finding::new(Kind::DefaultsDiffer, text, remedy).with_command(command)
    });
    findings.collect()
}

fn spared_records(cluster: &ClusterFacts) -> Option<Finding> {
    let reports = cluster.nodes.values().filter_map(|node| node.report.as_ref());
    let spared = BTreeMap::from_iter(reports.flat_map(|it| it.spared_topics.iter().cloned()));
    let until = local_time(*spared.values().max()?);
    let topics = abbreviated_list(&Vec::from_iter(spared.keys()));
    let text = format!(
        "retention.ms deletes no promoted or restored records of {topics} until {until}, or until \
         a record that was produced since then expires"
    );
    let remedy = advice![
        "if you need those records for longer, raise retention.ms with ",
        suggest("topic alter"),
        ". Any value that you set applies to them at once"
    ];
    Some(Finding::new(Kind::RestoredRecordsSpared, text, remedy))
}

fn stores_on_data_disks(cluster: &ClusterFacts) -> Option<Finding> {
    let has_one =
        |node: &NodeFacts| node.report.as_ref().is_some_and(|it| it.is_store_on_data_disk);
    let ids = Vec::from_iter(cluster.nodes.iter().filter(|it| has_one(it.1)).map(|it| *it.0));
    ids.first()?;
    let text = format!(
        "the remote store is in the data directory of {}: tiering frees no space there, and the \
         store and its backups are lost with that disk",
        node_list(ids)
    );
    let remedy = "move the store to a bucket or another volume, and set remote.storage.url \
                  (docs/operations/tiered-storage.md)";
    Some(Finding::new(Kind::RemoteStoreOnDataDisk, text, remedy))
}
