//! Summarizes a status by node, and converts it to JSON.

use std::{collections::BTreeSet, path::Path, time::Duration};

use serde_json::{Value, json};
use tidelog_protocol::extensions::{
    mirror::{MirrorProblemKind, MirrorReport},
    node_report::{BackupStatus, PeerAuthentication, PeerTlsState},
};

use super::{
    Status,
    diagnosis::{
        Finding, Severity,
        partitions::{is_offline, single_copy_topics},
    },
};
use crate::{
    cluster_facts::{NodeFacts, NodeState, QuorumFacts},
    group::queries::ListedGroupInfo,
    log_dirs::DiskSpace,
    metadata_level::Level,
    text::shell_word,
};

/// The bootstrap server of a command without `-b`.
pub const DEFAULT_SERVER: &str = "localhost:9092";

/// What the table and the JSON show of one node.
pub struct NodeRow<'a> {
    pub id: i32,
    pub node: &'a NodeFacts,
    pub state: &'static str,
    pub role: Option<&'static str>,
    pub version: Option<&'a str>,
    pub disk: Option<DiskSpace>,
    pub leaders: usize,
    pub replicas: usize,
}

impl Status {
    pub fn to_json(&self, servers: &[String], command_config: Option<&Path>) -> Value {
        let connected = |command: &String| add_flags(command, servers, command_config);
        let finding = |finding: &Finding| {
            json!({
                "kind": finding.name(),
                "severity": label(finding.severity),
                "text": finding.text,
                "remedy": finding.remedy,
                "command": finding.command.as_ref().map(connected),
            })
        };
        let group = |(group, lag): &(ListedGroupInfo, Option<i64>)| {
            json!({
                "group": group.name,
                "state": group.state,
                "lag": lag,
            })
        };
        let (topics, partitions) = self.topics_and_partitions();
        let transactions = self.facts.blocking_transactions.iter().map(|it| it.to_json());
        let controllers = self.node_rows().filter(|row| row.node.is_only_controller);
        json!({
            "well": self.problems().next().is_none(),
            "problems": Vec::from_iter(self.problems().map(|problem| &problem.text)),
            "findings": Vec::from_iter(self.findings.iter().map(finding)),
            "unchecked": self.unchecked,
            "brokers": Vec::from_iter(self.broker_rows().map(|row| row.to_json())),
            "controllers": Vec::from_iter(controllers.map(|row| row.to_json())),
            "level": self.level.map(Level::to_json),
            "topics": topics,
            "partitions": partitions,
            "without_leader": self.offline_json(),
            "single_copy": single_copy_topics(&self.facts.cluster),
            "admin": self.admin_json(),
            "backups": self.backups().map(|backups| json!({
                "age_seconds": backups.age.map(|age| age.as_secs()),
                "retention_seconds": backups.retention.as_secs(),
            })),
            "mirrors": Vec::from_iter(self.facts.mirrors.iter().map(mirror_json)),
            "ways_back": Vec::from_iter(self.facts.mirrors.iter().filter_map(way_back_json)),
            "blocking_transactions": Vec::from_iter(transactions),
            "groups": Vec::from_iter(self.groups.iter().map(group)),
        })
    }

    pub fn broker_rows(&self) -> impl Iterator<Item = NodeRow<'_>> {
        self.node_rows().filter(|row| !row.node.is_only_controller)
    }

    pub fn node_rows(&self) -> impl Iterator<Item = NodeRow<'_>> {
        let cluster = &self.facts.cluster;
        cluster.nodes.iter().map(|(&id, node)| {
            let state = match cluster.state_of(id) {
                NodeState::Up if node.unready_problem().is_some() => "unready",
                NodeState::Up if self.facts.leaving.contains(&id) => "leaving",
                NodeState::Up => "up",
                NodeState::Fenced => "fenced",
                NodeState::Unreachable => "unreachable",
                NodeState::Down => "down",
            };
            let role = match &cluster.quorum {
                QuorumFacts::Led { controller, .. } if *controller == id => Some("controller"),
                quorum if quorum.voters().contains(&id) => Some("voter"),
                quorum => quorum.voters().first().map(|_| "observer"),
            };
            let partitions = || cluster.partitions.iter();
            let led = partitions().filter(|it| it.leader == Some(id) && !is_offline(cluster, it));
            NodeRow {
                id,
                node,
                state,
                role,
                version: node.report.as_ref().map(|report| report.version.as_str()),
                disk: self.facts.storage.get(&id).and_then(|storage| storage.disk),
                leaders: led.count(),
                replicas: partitions().filter(|it| it.replicas.contains(&id)).count(),
            }
        })
    }

    /// Counts the topics and partitions that are not internal.
    pub fn topics_and_partitions(&self) -> (usize, usize) {
        let own = self.facts.cluster.partitions.iter().filter(|partition| !partition.is_internal);
        (BTreeSet::from_iter(own.clone().map(|partition| &partition.topic)).len(), own.count())
    }

    fn offline_json(&self) -> Vec<Value> {
        let cluster = &self.facts.cluster;
        let offline =
            Vec::from_iter(cluster.partitions.iter().filter(|it| is_offline(cluster, it)));
        let topics = offline.chunk_by(|a, b| a.topic == b.topic).map(|of_topic| {
            let partitions = Vec::from_iter(of_topic.iter().map(|partition| partition.index));
            json!({ "topic": of_topic[0].topic, "partitions": partitions })
        });
        topics.collect()
    }

    fn admin_json(&self) -> Option<Value> {
        let admin = self.admin.as_ref()?;
        Some(json!({
            "address": admin.address,
            "free_bytes": admin.free_bytes,
            "total_bytes": admin.total_bytes,
            "peers": self.peer_tls().map(peer_tls_json),
        }))
    }

    /// Returns the state of backups, unless they are off. A node whose metadata lags reports a
    /// higher age, so the lowest one counts.
    pub fn backups(&self) -> Option<BackupStatus> {
        let reported =
            self.facts.cluster.nodes.values().filter_map(|it| it.report.as_ref()?.backups);
        reported.min_by_key(|backups| backups.age.unwrap_or(Duration::MAX))
    }

    /// Returns the state of TLS between the bootstrap node and the others.
    pub fn peer_tls(&self) -> Option<&PeerTlsState> {
        self.facts.cluster.nodes.get(&self.bootstrap_node)?.report.as_ref()?.peer_tls.as_ref()
    }
}

impl NodeRow<'_> {
    /// Behind an operator socket, the other brokers count as responding while they are up.
    pub fn responds(&self) -> bool {
        matches!(self.state, "up" | "unready" | "leaving")
    }

    fn to_json(&self) -> Value {
        let peer_tls = self.node.report.as_ref().and_then(|report| report.peer_tls.as_ref());
        json!({
            "id": self.id,
            "address": self.node.address,
            "answers": self.responds(),
            "state": self.state,
            "role": self.role,
            "rack": self.node.rack,
            "version": self.version,
            "free_bytes": self.disk.map(|disk| disk.usable_bytes),
            "total_bytes": self.disk.map(|disk| disk.total_bytes),
            "leaders": self.leaders,
            "replicas": self.replicas,
            "clock_offset_ms": self.node.clock_offset_ms,
            "peers": peer_tls.map(peer_tls_json),
        })
    }
}

pub fn label(severity: Severity) -> &'static str {
    match severity {
        Severity::Problem => "problem",
        Severity::Warning => "warning",
    }
}

/// Makes a suggested command reach the same cluster. Those for a data directory connect to none.
pub fn add_flags(command: &str, servers: &[String], command_config: Option<&Path>) -> String {
    let mut flags = String::new();
    if !servers.is_empty() {
        let servers = Vec::from_iter(servers.iter().map(|it| shell_word(it)));
        flags += &format!(" -b {}", servers.join(","));
    }
    if let Some(path) = command_config {
        flags += &format!(" --command-config {}", shell_word(&path.to_string_lossy()));
    }
    match separator_position(command) {
        _ if command.starts_with("tidelog wal ") => command.to_owned(),
        Some(operands) => format!("{}{flags}{}", &command[..operands], &command[operands..]),
        None => format!("{command}{flags}"),
    }
}

/// Finds the ` -- ` that ends a command's flags. A quoted name may contain that text too.
fn separator_position(command: &str) -> Option<usize> {
    let mut positions = command.match_indices(" -- ").map(|(position, _)| position);
    positions.find(|position| {
        let mut is_quoted = false;
        let mut is_escaped = false;
        for letter in command[..*position].chars() {
            is_quoted ^= letter == '\'' && !is_escaped;
            is_escaped = letter == '\\' && !is_quoted;
        }
        !is_quoted
    })
}

fn mirror_json(mirror: &MirrorReport) -> Value {
    let is_copying = !mirror.is_promoted;
    let has = |kind| mirror.problems.iter().any(|problem| problem.kind == kind);
    let state = match is_copying {
        false => "promoted",
        true if has(MirrorProblemKind::Stopped) || has(MirrorProblemKind::Missing) => "stopped",
        true if has(MirrorProblemKind::Failing) => "failing",
        true => "copying",
    };
    json!({
        "mirror": mirror.definition.name,
        "state": state,
        "topics": mirror.topics.len(),
        "groups": is_copying.then_some(mirror.group_count),
        "lag_records": is_copying.then_some(mirror.lag_records),
        "lag_seconds": is_copying.then_some(mirror.lag_ms / 1000),
        "round_age_seconds": mirror.round_age_ms.filter(|_| is_copying).map(|age| age / 1000),
    })
}

fn way_back_json(mirror: &MirrorReport) -> Option<Value> {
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
    Some(json!({
        "mirror": mirror.definition.name,
        "state": state,
        "topics": report.map(|report| report.topics),
        "lag_records": report.map(|report| report.lag_records),
        "lag_seconds": report.map(|report| report.lag_ms / 1000),
        "round_age_seconds": report.map(|report| report.round_age_ms / 1000),
    }))
}

fn peer_tls_json(tls: &PeerTlsState) -> Value {
    let plaintext = Vec::from_iter(tls.plaintext_peers.iter().map(|id| id.0));
    json!({
        "tls_required": tls.required.is_some_and(|it| it != PeerAuthentication::Login),
        "login_required": tls.required.is_some_and(|it| it != PeerAuthentication::MutualTls),
        "plaintext": plaintext,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster_facts::examples::{partition, three_nodes},
        status::{
            admin_port::AdminPages,
            diagnosis::{StatusFacts, diagnose},
        },
    };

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
        let json = status.to_json(&[], None);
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
