//! The result of `tidelog status`. Its text, its JSON and the console's overview are views of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::Serialize;
use tidelog_protocol::extensions::{
    mirror::{MirrorProblemKind, MirrorReport},
    node_report::{PeerAuthentication, PeerTlsState},
};

use super::{
    Status,
    blocking_transactions::BlockingTransactionRow,
    diagnosis::{
        Finding, Severity, StatusFacts,
        partitions::{is_offline, single_copy_topics},
    },
};
use crate::{
    advice::ConnectionFlags,
    cluster_facts::{ClusterFacts, NodeState, PartitionCount, QuorumFacts},
    figure::Figure,
    figure_keys,
    group::list::GroupRow,
    metadata_level::Level,
    mirror::{show_lag, show_way_back},
    text::count,
};

/// The bootstrap server of a command without `-b`.
pub const DEFAULT_SERVER: &str = "localhost:9092";

figure_keys!(leaders, replicas);

/// The health of a cluster.
#[derive(Debug, Serialize)]
pub struct StatusReport {
    /// The bootstrap server that responded first.
    pub server: String,
    #[serde(rename = "well")]
    pub is_healthy: bool,
    /// The texts of the findings that are problems.
    pub problems: Vec<String>,
    pub findings: Vec<Finding>,
    /// What was left out, because the user lacks a right or the connection doesn't reach it.
    pub unchecked: Vec<String>,
    /// The nodes that serve clients.
    pub brokers: Vec<NodeRow>,
    /// The nodes that are only controllers.
    pub controllers: Vec<NodeRow>,
    pub lacks_controller: bool,
    pub level: Option<Level>,
    /// Whether the counts may lack topics, because the user may not describe them.
    pub hides_topics: bool,
    /// The number of topics that are not internal, and of their partitions.
    pub topics: usize,
    pub partitions: usize,
    pub internal_partitions: usize,
    pub moving_partitions: PartitionCount,
    pub without_leader: Vec<OfflineTopic>,
    pub single_copy: Vec<String>,
    pub admin: Option<AdminPort>,
    /// The security of the connections between the bootstrap node and the others.
    pub peers: Option<Peers>,
    /// `None` if backups are off.
    pub backups: Option<Backups>,
    pub mirrors: Vec<MirrorRow>,
    pub ways_back: Vec<MirrorRow>,
    pub blocking_transactions: Vec<BlockingTransactionRow>,
    /// The group with the highest lag is first, and those with an unknown one are last.
    pub groups: Vec<GroupRow>,
}

/// One node.
#[derive(Debug, Clone, Serialize)]
pub struct NodeRow {
    pub id: i32,
    pub address: Option<String>,
    /// Behind an operator socket, the other nodes count as responding while they are up.
    #[serde(rename = "answers")]
    pub responds: bool,
    pub state: NodeCondition,
    /// Its role in the metadata quorum.
    pub role: Option<&'static str>,
    pub rack: Option<String>,
    pub version: Option<String>,
    pub used_bytes: Option<u64>,
    pub free_bytes: Option<u64>,
    pub total_bytes: Option<u64>,
    /// The partitions that it leads, internal ones included.
    #[serde(flatten, serialize_with = "leaders")]
    pub leaders: Figure<usize>,
    #[serde(flatten, serialize_with = "replicas")]
    pub replicas: Figure<usize>,
    pub clock_offset_ms: Option<i64>,
    pub peers: Option<Peers>,
}

/// A node's [`NodeState`], with the reasons why one that is up doesn't do its share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "&str")]
pub enum NodeCondition {
    Up,
    Unready,
    Leaving,
    Fenced,
    Unreachable,
    Down,
}

/// A topic's partitions that have no leader.
#[derive(Debug, Serialize)]
pub struct OfflineTopic {
    pub topic: String,
    pub partitions: Vec<i32>,
}

/// The admin port of the bootstrap node, or the one that the user named.
#[derive(Debug, Serialize)]
pub struct AdminPort {
    pub address: String,
    pub free_bytes: Option<u64>,
    pub total_bytes: Option<u64>,
    pub peers: Option<Peers>,
}

/// What a node requires of the others.
#[derive(Debug, Clone, Serialize)]
pub struct Peers {
    pub tls_required: bool,
    pub login_required: bool,
    /// The nodes that connect in plaintext.
    pub plaintext: Vec<i32>,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub struct Backups {
    /// The age of the last complete restore point, if there is one.
    pub age_seconds: Option<u64>,
    pub retention_seconds: u64,
}

/// A mirror, or its way back.
#[derive(Debug, Serialize)]
pub struct MirrorRow {
    pub mirror: String,
    pub state: &'static str,
    pub topics: Option<usize>,
    pub groups: Option<usize>,
    pub lag_records: Option<u64>,
    pub lag_seconds: Option<u64>,
    pub round_age_seconds: Option<u64>,
    /// The state in words, to follow the mirror's name or "its way back".
    pub summary: String,
}

impl Status {
    /// Builds the report, whose commands get these flags.
    pub fn into_report(self, flags: &ConnectionFlags) -> StatusReport {
        let Status { facts, findings, level, bootstrap_node, admin, groups, unchecked } = self;
        let cluster = &facts.cluster;
        let findings = Vec::from_iter(findings.into_iter().map(|it| it.with_flags(flags)));
        let problems = findings.iter().filter(|finding| finding.severity == Severity::Problem);
        let problems = Vec::from_iter(problems.map(|problem| problem.text.clone()));
        let nodes = node_rows(&facts);
        let peers = nodes.iter().find(|it| it.id == bootstrap_node).and_then(|it| it.peers.clone());
        let (controllers, brokers) =
            nodes.into_iter().partition(|row| cluster.nodes[&row.id].is_only_controller);
        let regular = cluster.partitions.iter().filter(|partition| !partition.is_internal);
        let partitions = PartitionCount::of(&cluster.partitions);
        let moving = cluster.partitions.iter().filter(|partition| !partition.adding.is_empty());
        let transactions = facts.blocking_transactions.iter().map(|it| it.to_row(flags));
        StatusReport {
            server: cluster.server.clone(),
            is_healthy: problems.is_empty(),
            problems,
            findings,
            unchecked,
            brokers,
            controllers,
            lacks_controller: matches!(cluster.quorum, QuorumFacts::Leaderless { .. }),
            level,
            hides_topics: cluster.hides_topics,
            topics: BTreeSet::from_iter(regular.map(|partition| &partition.topic)).len(),
            partitions: partitions.regular,
            internal_partitions: partitions.internal,
            moving_partitions: PartitionCount::of(moving),
            without_leader: offline_topics(cluster),
            single_copy: single_copy_topics(cluster).into_iter().map(str::to_owned).collect(),
            admin: admin.map(|admin| AdminPort {
                address: admin.address,
                free_bytes: admin.free_bytes,
                total_bytes: admin.total_bytes,
                peers: peers.clone(),
            }),
            peers,
            backups: backups(cluster),
            mirrors: facts.mirrors.iter().map(mirror_row).collect(),
            ways_back: facts.mirrors.iter().filter_map(way_back_row).collect(),
            blocking_transactions: transactions.collect(),
            groups,
        }
    }
}

impl StatusReport {
    /// Returns all nodes, in the order of their ids.
    pub fn nodes(&self) -> Vec<&NodeRow> {
        let mut nodes = Vec::from_iter(self.brokers.iter().chain(&self.controllers));
        nodes.sort_by_key(|node| node.id);
        nodes
    }

    /// Describes the number of partitions, with the internal ones apart.
    pub fn partitions_text(&self) -> String {
        let text = count(self.partitions as u64, "partition");
        match self.internal_partitions {
            0 => text,
            internal => format!("{text}, plus {}", count(internal as u64, "internal partition")),
        }
    }
}

impl From<NodeCondition> for &str {
    fn from(condition: NodeCondition) -> Self {
        match condition {
            NodeCondition::Up => "up",
            NodeCondition::Unready => "unready",
            NodeCondition::Leaving => "leaving",
            NodeCondition::Fenced => "fenced",
            NodeCondition::Unreachable => "unreachable",
            NodeCondition::Down => "down",
        }
    }
}

fn node_rows(facts: &StatusFacts) -> Vec<NodeRow> {
    let cluster = &facts.cluster;
    let mut leaders: BTreeMap<i32, usize> = BTreeMap::new();
    let mut replicas: BTreeMap<i32, usize> = BTreeMap::new();
    for partition in &cluster.partitions {
        if let Some(leader) = partition.leader.filter(|_| !is_offline(cluster, partition)) {
            *leaders.entry(leader).or_default() += 1;
        }
        for id in &partition.replicas {
            *replicas.entry(*id).or_default() += 1;
        }
    }
    let figure = |visible: Option<&usize>| match (visible, cluster.hides_topics) {
        (_, false) => Figure::Exact(visible.copied().unwrap_or(0)),
        (Some(visible), true) => Figure::AtLeast(*visible),
        (None, true) => Figure::Hidden,
    };
    let rows = cluster.nodes.iter().map(|(&id, node)| {
        let state = match cluster.state_of(id) {
            NodeState::Up if node.unready_problem().is_some() => NodeCondition::Unready,
            NodeState::Up if facts.leaving.contains(&id) => NodeCondition::Leaving,
            NodeState::Up => NodeCondition::Up,
            NodeState::Fenced => NodeCondition::Fenced,
            NodeState::Unreachable => NodeCondition::Unreachable,
            NodeState::Down => NodeCondition::Down,
        };
        let role = match &cluster.quorum {
            QuorumFacts::Led { controller, .. } if *controller == id => Some("controller"),
            quorum if quorum.voters().contains(&id) => Some("voter"),
            quorum => quorum.voters().first().map(|_| "observer"),
        };
        let disk = facts.storage.get(&id).and_then(|storage| storage.disk);
        let report = node.report.as_ref();
        NodeRow {
            id,
            address: node.address.clone(),
            responds: cluster.state_of(id) == NodeState::Up,
            state,
            role,
            rack: node.rack.clone(),
            version: report.map(|report| report.version.clone()),
            used_bytes: disk.map(|disk| disk.total_bytes.saturating_sub(disk.usable_bytes)),
            free_bytes: disk.map(|disk| disk.usable_bytes),
            total_bytes: disk.map(|disk| disk.total_bytes),
            leaders: figure(leaders.get(&id)),
            replicas: figure(replicas.get(&id)),
            clock_offset_ms: node.clock_offset_ms,
            peers: report.and_then(|report| report.peer_tls.as_ref()).map(peers_of),
        }
    });
    rows.collect()
}

fn offline_topics(cluster: &ClusterFacts) -> Vec<OfflineTopic> {
    let offline = Vec::from_iter(cluster.partitions.iter().filter(|it| is_offline(cluster, it)));
    let topics = offline.chunk_by(|a, b| a.topic == b.topic).map(|of_topic| OfflineTopic {
        topic: of_topic[0].topic.clone(),
        partitions: of_topic.iter().map(|partition| partition.index).collect(),
    });
    topics.collect()
}

/// A node whose metadata lags reports a higher age, so the lowest one counts.
fn backups(cluster: &ClusterFacts) -> Option<Backups> {
    let reported = cluster.nodes.values().filter_map(|node| node.report.as_ref()?.backups);
    let newest = reported.min_by_key(|backups| backups.age.unwrap_or(Duration::MAX))?;
    Some(Backups {
        age_seconds: newest.age.map(|age| age.as_secs()),
        retention_seconds: newest.retention.as_secs(),
    })
}

fn mirror_row(mirror: &MirrorReport) -> MirrorRow {
    let is_copying = !mirror.is_promoted;
    let has = |kind| mirror.problems.iter().any(|problem| problem.kind == kind);
    let state = match is_copying {
        false => "promoted",
        true if has(MirrorProblemKind::Stopped) || has(MirrorProblemKind::Missing) => "stopped",
        true if has(MirrorProblemKind::Failing) => "failing",
        true => "copying",
    };
    let groups = count(mirror.group_count as u64, "group");
    MirrorRow {
        mirror: mirror.definition.name.clone(),
        state,
        topics: Some(mirror.topics.len()),
        groups: is_copying.then_some(mirror.group_count),
        lag_records: is_copying.then_some(mirror.lag_records),
        lag_seconds: is_copying.then_some(mirror.lag_ms / 1000),
        round_age_seconds: mirror.round_age_ms.filter(|_| is_copying).map(|age| age / 1000),
        summary: match is_copying {
            true => format!("is {} behind its source, with {groups}", show_lag(mirror)),
            false => "is promoted".to_owned(),
        },
    }
}

fn way_back_row(mirror: &MirrorReport) -> Option<MirrorRow> {
    let way_back = mirror.way_back.as_ref()?;
    let problems = way_back.problems(&mirror.definition.name);
    let report = way_back.current_report();
    let state = match (report, problems.iter().map(|problem| problem.kind).min()) {
        (None, Some(_)) => "down",
        (Some(_), Some(MirrorProblemKind::Stopped)) => "stopped",
        (Some(_), Some(_)) => "failing",
        (Some(_), None) => "copying",
        (None, None) if way_back.needs_copier => "unknown",
        (None, None) => "idle",
    };
    Some(MirrorRow {
        mirror: mirror.definition.name.clone(),
        state,
        topics: report.map(|report| report.topics),
        groups: None,
        lag_records: report.map(|report| report.lag_records),
        lag_seconds: report.map(|report| report.lag_ms / 1000),
        round_age_seconds: report.map(|report| report.round_age_ms / 1000),
        summary: show_way_back(way_back),
    })
}

fn peers_of(tls: &PeerTlsState) -> Peers {
    Peers {
        tls_required: tls.required.is_some_and(|it| it != PeerAuthentication::Login),
        login_required: tls.required.is_some_and(|it| it != PeerAuthentication::MutualTls),
        plaintext: tls.plaintext_peers.iter().map(|id| id.0).collect(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        cluster_facts::examples::{partition, three_nodes},
        log_dirs::DiskSpace,
        status::{admin_port::AdminPages, diagnosis::diagnose},
    };

    #[test]
    fn a_count_that_may_lack_hidden_topics_is_not_exact() {
        for (hides_topics, expected) in [
            (false, [Figure::Exact(1), Figure::Exact(0), Figure::Exact(0)]),
            (true, [Figure::AtLeast(1), Figure::Hidden, Figure::Hidden]),
        ] {
            let partitions = vec![partition("t", &[1], &[1])];
            let cluster = ClusterFacts { hides_topics, partitions, ..three_nodes() };
            let rows = node_rows(&StatusFacts { cluster, ..StatusFacts::default() });
            assert_eq!(Vec::from_iter(rows.iter().map(|row| row.replicas)), expected);
        }
    }

    #[test]
    fn json_keeps_the_released_fields() {
        let mut facts = StatusFacts { cluster: three_nodes(), ..StatusFacts::default() };
        facts.cluster.partitions = vec![partition("t", &[2, 3], &[])];
        let disk = DiskSpace { total_bytes: 9, usable_bytes: 4 };
        let status = Status {
            findings: diagnose(&facts),
            facts,
            level: None,
            bootstrap_node: 1,
            admin: Some(AdminPages::of_disk("a:1".to_owned(), Some(disk))),
            groups: Vec::new(),
            unchecked: Vec::new(),
        };
        let json = json!(status.into_report(&ConnectionFlags::default()));
        for (pointer, expected) in [
            ("/well", json!(false)),
            ("/problems", json!(["1 partition without a leader: t-0"])),
            ("/brokers/0/id", json!(1)),
            ("/brokers/0/address", json!("b1:9092")),
            ("/brokers/0/answers", json!(true)),
            ("/topics", json!(1)),
            ("/partitions", json!(1)),
            ("/without_leader", json!([{ "topic": "t", "partitions": [0] }])),
            ("/admin/address", json!("a:1")),
            ("/admin/free_bytes", json!(4)),
            ("/admin/total_bytes", json!(9)),
            ("/groups", json!([])),
        ] {
            assert_eq!(json.pointer(pointer), Some(&expected), "{pointer}");
        }
    }
}
