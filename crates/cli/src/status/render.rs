//! Formats the result of `tidelog status` as text and as JSON.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tidelog_protocol::node_report_tagged_field::PeerTlsState;

use super::{
    Status,
    diagnosis::{Finding, Severity, is_offline, single_copy_topics},
};
use crate::{
    cluster::finalize_upgrade::Level,
    cluster_facts::{NodeFacts, NodeState, QuorumFacts},
    common_args::BrokerArgs,
    group::queries::ListedGroupInfo,
    log_dirs::DiskSpace,
    output::{self, Align, NONE, count, format_table, printable, shell_word},
};

/// The maximum number of groups shown; those with the highest lag come first.
const GROUPS_MAX: usize = 10;
/// The bootstrap server of a command without `-b`.
pub(crate) const DEFAULT_SERVER: &str = "localhost:9092";

/// What the table and the JSON show of one node.
struct NodeRow<'a> {
    id: i32,
    node: &'a NodeFacts,
    state: &'static str,
    role: Option<&'static str>,
    version: Option<&'a str>,
    disk: Option<DiskSpace>,
    leaders: usize,
    replicas: usize,
}

impl Status {
    pub(super) fn to_text(&self, brokers: &BrokerArgs) -> String {
        let server = printable(&self.facts.cluster.server);
        let headline = match self.problems().count() {
            0 => format!("{server} is healthy\n"),
            problems => format!("{server} is not healthy: {}\n", count(problems as u64, "problem")),
        };
        let findings = self.findings.iter().map(|finding| finding_text(finding, brokers));
        let sections = [headline, self.node_table()].into_iter().chain(findings);
        Vec::from_iter(sections.chain([self.summary()]).chain(self.lag_table())).join("\n")
    }

    pub(super) fn to_json(&self, brokers: &BrokerArgs) -> Value {
        let finding = |finding: &Finding| {
            json!({
                "kind": finding.kind,
                "severity": label(finding.severity),
                "text": finding.text,
                "remedy": finding.remedy,
                "command": finding.command.as_ref().map(|it| with_connection_flags(it, brokers)),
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
        json!({
            "well": self.problems().next().is_none(),
            "problems": Vec::from_iter(self.problems().map(|problem| &problem.text)),
            "findings": Vec::from_iter(self.findings.iter().map(finding)),
            "unchecked": self.unchecked,
            "brokers": Vec::from_iter(self.node_rows().map(|row| row.to_json())),
            "level": self.level.map(Level::to_json),
            "topics": topics,
            "partitions": partitions,
            "without_leader": self.offline_json(),
            "single_copy": single_copy_topics(&self.facts.cluster),
            "admin": self.admin_json(),
            "blocking_transactions": Vec::from_iter(transactions),
            "groups": Vec::from_iter(self.groups.iter().map(group)),
        })
    }

    fn node_table(&self) -> String {
        let columns = [
            ("broker", Align::Right),
            ("address", Align::Left),
            ("state", Align::Left),
            ("role", Align::Left),
            ("rack", Align::Left),
            ("version", Align::Left),
            ("disk", Align::Left),
            ("leaders", Align::Right),
            ("replicas", Align::Right),
        ];
        format_table(&columns, self.node_rows().map(|row| row.to_cells()))
    }

    fn node_rows(&self) -> impl Iterator<Item = NodeRow<'_>> {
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

    fn summary(&self) -> String {
        let responding = self.node_rows().filter(NodeRow::responds).count();
        let (topics, partitions) = self.topics_and_partitions();
        let mut text =
            format!("brokers  {responding} of {} responding\n", self.facts.cluster.nodes.len());
        text.extend(self.level.map(|level| format!("level    {}\n", level.to_text())));
        text += &format!("topics   {topics} with {}\n", count(partitions as u64, "partition"));
        let moving = self.facts.cluster.partitions.iter().filter(|it| !it.adding.is_empty());
        if let moving @ 1.. = moving.count() {
            let moving = count(moving as u64, "partition");
            text += &format!("moves    {moving}; `tidelog cluster moves` shows the progress\n");
        }
        text.extend(self.peer_tls().map(|tls| format!("peers    {}\n", peer_tls_text(tls))));
        let lags = Vec::from_iter(self.groups.iter().map(|(_, lag)| *lag));
        text += &match self.facts.cluster.quorum {
            QuorumFacts::Leaderless { .. } if lags.is_empty() => "groups   unknown\n".to_owned(),
            _ => format!("groups   {}\n", lag_summary(&lags)),
        };
        let notes = self.unchecked.iter().map(|what| printable(what));
        text + &String::from_iter(notes.map(|what| format!("note     not checked: {what}\n")))
    }

    fn lag_table(&self) -> Option<String> {
        let mut lagging = self.groups.iter().filter(|(_, lag)| *lag != Some(0)).peekable();
        lagging.peek()?;
        let columns = [("group", Align::Left), ("state", Align::Left), ("lag", Align::Right)];
        let row = |(group, lag): &(ListedGroupInfo, Option<i64>)| {
            let state = if group.state.is_empty() { NONE } else { &group.state };
            let lag = lag.map_or(NONE.to_owned(), |lag| lag.to_string());
            vec![output::name_cell(&group.name), state.to_owned(), lag]
        };
        Some(format_table(&columns, lagging.take(GROUPS_MAX).map(row)))
    }

    /// Counts the topics and partitions that are not internal.
    fn topics_and_partitions(&self) -> (usize, usize) {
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

    /// Returns the state of TLS between the bootstrap node and the others.
    fn peer_tls(&self) -> Option<&PeerTlsState> {
        self.facts.cluster.nodes.get(&self.bootstrap_node)?.report.as_ref()?.peer_tls.as_ref()
    }
}

impl NodeRow<'_> {
    /// Behind an operator socket, the other brokers count as responding while they are up.
    fn responds(&self) -> bool {
        matches!(self.state, "up" | "unready" | "leaving")
    }

    fn to_cells(&self) -> Vec<String> {
        let known = |text: Option<&str>| text.unwrap_or(NONE).to_owned();
        let disk = self.disk.map(|DiskSpace { total_bytes, usable_bytes }| {
            format!("{} of {} free", output::bytes(usable_bytes), output::bytes(total_bytes))
        });
        vec![
            self.id.to_string(),
            known(self.node.address.as_deref()),
            self.state.to_owned(),
            known(self.role),
            known(self.node.rack.as_deref()),
            known(self.version),
            known(disk.as_deref()),
            self.leaders.to_string(),
            self.replicas.to_string(),
        ]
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

fn label(severity: Severity) -> &'static str {
    match severity {
        Severity::Problem => "problem",
        Severity::Warning => "warning",
    }
}

fn finding_text(finding: &Finding, brokers: &BrokerArgs) -> String {
    let (text, remedy) = (printable(&finding.text), printable(&finding.remedy));
    let command = finding.command.iter().map(|it| printable(&with_connection_flags(it, brokers)));
    let command = String::from_iter(command.map(|command| format!("    run  {command}\n")));
    format!("{}  {text}\n    fix  {remedy}\n{command}", label(finding.severity))
}

/// Makes a suggested command reach the same cluster. Those for a data directory connect to none.
pub(crate) fn with_connection_flags(command: &str, brokers: &BrokerArgs) -> String {
    let mut flags = String::new();
    if brokers.bootstrap_servers != [DEFAULT_SERVER] {
        let servers = Vec::from_iter(brokers.bootstrap_servers.iter().map(|it| shell_word(it)));
        flags += &format!(" -b {}", servers.join(","));
    }
    if let Some(path) = &brokers.command_config {
        flags += &format!(" --command-config {}", shell_word(&path.to_string_lossy()));
    }
    // A quoted name may contain ` -- ` too, but only after the first quote.
    let unquoted = command.split('\'').next().unwrap_or(command);
    match unquoted.find(" -- ") {
        _ if command.starts_with("tidelog wal ") => command.to_owned(),
        Some(operands) => format!("{}{flags}{}", &command[..operands], &command[operands..]),
        None => format!("{command}{flags}"),
    }
}

fn peer_tls_text(tls: &PeerTlsState) -> String {
    let peers = Vec::from_iter(tls.plaintext_peers.iter().map(|id| id.0.to_string()));
    match (tls.is_required, peers.is_empty()) {
        (_, false) => format!("plaintext with node.id {}", peers.join(", ")),
        (false, true) => "no plaintext peer, but cluster.plaintext.allowed is true".to_owned(),
        (true, true) => "mutual TLS required".to_owned(),
    }
}

fn peer_tls_json(tls: &PeerTlsState) -> Value {
    let plaintext = Vec::from_iter(tls.plaintext_peers.iter().map(|id| id.0));
    json!({ "tls_required": tls.is_required, "plaintext": plaintext })
}

/// Formats how many groups are lagging. Counts groups, not records.
fn lag_summary(lags: &[Option<i64>]) -> String {
    let behind = lags.iter().filter(|lag| lag.is_some_and(|lag| lag > 0)).count();
    let text = format!("{behind} of {} behind", lags.len());
    match lags.iter().filter(|lag| lag.is_none()).count() {
        0 => text,
        unknown => format!("{text}, {unknown} unknown"),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        cluster_facts::examples::{partition, three_nodes},
        status::{
            admin_port::AdminPages,
            diagnosis::{StatusFacts, diagnose},
        },
    };

    fn brokers(servers: &[&str], command_config: Option<&str>) -> BrokerArgs {
        BrokerArgs {
            bootstrap_servers: servers.iter().map(|server| (*server).to_owned()).collect(),
            command_config: command_config.map(Into::into),
            timeout: Duration::ZERO,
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
        let json = status.to_json(&brokers(&[DEFAULT_SERVER], None));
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

    #[test]
    fn groups_are_counted_and_not_their_records() {
        for (lags, expected) in [
            (&[][..], "0 of 0 behind"),
            (&[Some(1001)], "1 of 1 behind"),
            (&[Some(7), Some(0), None], "1 of 3 behind, 1 unknown"),
        ] {
            assert_eq!(lag_summary(lags), expected);
        }
    }

    #[test]
    fn a_suggested_command_connects_as_status_did() {
        let (local, remote) =
            (brokers(&[DEFAULT_SERVER], None), brokers(&["a:1", "b:2"], Some("c d")));
        let flags = "-b a:1,b:2 --command-config 'c d'";
        for (command, brokers, expected) in [
            ("tidelog a b", &local, "tidelog a b".to_owned()),
            ("tidelog a b", &remote, format!("tidelog a b {flags}")),
            ("tidelog a b -- -c", &remote, format!("tidelog a b {flags} -- -c")),
            ("tidelog a b 'c -- d'", &remote, format!("tidelog a b 'c -- d' {flags}")),
            ("tidelog wal verify", &remote, "tidelog wal verify".to_owned()),
        ] {
            assert_eq!(with_connection_flags(command, brokers), expected);
        }
    }

    #[test]
    fn a_name_in_a_finding_stays_on_its_line() {
        let finding = Finding::problem("kind", "a\n\x1b", "b\r");
        let text = finding_text(&finding, &brokers(&[DEFAULT_SERVER], None));
        assert_eq!(text, "problem  a\\n\\u{1b}\n    fix  b\\r\n");
    }
}
