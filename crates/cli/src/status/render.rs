//! Formats the result of `tidelog status` as text.

use dialoguer::console::measure_text_width;
use tidelog_admin::{
    cluster_facts::QuorumFacts,
    group::queries::ListedGroupInfo,
    log_dirs::DiskSpace,
    mirror::{show_lag, show_way_back},
    reassignment::progress::format_duration,
    status::{
        Status,
        diagnosis::Finding,
        report::{NodeRow, add_flags, label},
    },
    text::{self, NONE, count, printable},
};
use tidelog_protocol::extensions::node_report::{PeerAuthentication, PeerTlsState};

use crate::{
    common_args::BrokerArgs,
    connection_flags::{add_to_commands, servers_to_name},
    output::{self, Align, format_table},
};

/// The maximum number of groups shown; those with the highest lag come first.
const GROUPS_MAX: usize = 10;
/// The width of the output. Only commands and long names exceed it, because users copy them.
const LINE_WIDTH_MAX: usize = 80;
/// The width of the labels in front of findings and summary lines.
const LABEL_WIDTH: usize = 9;

pub(super) fn to_text(status: &Status, brokers: &BrokerArgs) -> String {
    let server = printable(&status.facts.cluster.server);
    let headline = match status.problems().count() {
        0 => format!("{server} is healthy\n"),
        problems => format!("{server} is not healthy: {}\n", count(problems as u64, "problem")),
    };
    let findings = status.findings.iter().map(|finding| finding_text(finding, brokers));
    let sections =
        [headline, node_table(status), storage_table(status)].into_iter().chain(findings);
    Vec::from_iter(sections.chain([summary(status, brokers)]).chain(lag_table(status))).join("\n")
}

fn node_table(status: &Status) -> String {
    let has_controllers = status.facts.cluster.nodes.values().any(|it| it.is_only_controller);
    let columns = [
        (if has_controllers { "node" } else { "broker" }, Align::Right),
        ("address", Align::Left),
        ("state", Align::Left),
        ("role", Align::Left),
        ("rack", Align::Left),
        ("version", Align::Left),
    ];
    let cells = |row: NodeRow<'_>| {
        let (address, rack) = (row.node.address.as_deref(), row.node.rack.as_deref());
        let cells =
            [Some(&*row.id.to_string()), address, Some(row.state), row.role, rack, row.version]
                .map(|cell| cell.unwrap_or(NONE).to_owned());
        cells.to_vec()
    };
    format_table(&columns, status.node_rows().map(cells))
}

fn storage_table(status: &Status) -> String {
    let columns = [
        ("broker", Align::Right),
        ("disk", Align::Left),
        ("leaders", Align::Right),
        ("replicas", Align::Right),
    ];
    let cells = |row: NodeRow<'_>| {
        let disk = row.disk.map_or(NONE.to_owned(), |DiskSpace { total_bytes, usable_bytes }| {
            format!("{} of {} free", text::bytes(usable_bytes), text::bytes(total_bytes))
        });
        vec![row.id.to_string(), disk, row.leaders.to_string(), row.replicas.to_string()]
    };
    format_table(&columns, status.broker_rows().map(cells))
}

fn summary(status: &Status, brokers: &BrokerArgs) -> String {
    let responding = status.broker_rows().filter(NodeRow::responds).count();
    let (topics, partitions) = status.topics_and_partitions();
    let mut text =
        format!("brokers  {responding} of {} responding\n", status.facts.cluster.brokers().count());
    if let Some(level) = status.level.filter(|level| level.finalized < level.supported) {
        let advice = "once all nodes are upgraded, run `tidelog cluster finalize-upgrade`";
        let advice = add_to_commands(advice, brokers);
        text +=
            &labelled("level", &format!("{} of {}; {advice}", level.finalized, level.supported));
    }
    text += &format!("topics   {topics} with {}\n", count(partitions as u64, "partition"));
    let moving = status.facts.cluster.partitions.iter().filter(|it| !it.adding.is_empty());
    if let moving @ 1.. = moving.count() {
        let moving = count(moving as u64, "partition");
        text += &format!("moves    {moving}; `tidelog cluster moves` shows the progress\n");
    }
    text.extend(status.backups().map(|backups| match backups.age {
        Some(age) => {
            format!("backups  the last complete restore point is {} old\n", format_duration(age))
        }
        None => "backups  no complete restore point yet\n".to_owned(),
    }));
    text.extend(status.facts.mirrors.iter().map(|mirror| {
        let state = match mirror.is_promoted {
            true => "promoted".to_owned(),
            false => format!(
                "{} behind its source, with {}",
                show_lag(mirror),
                count(mirror.group_count as u64, "group")
            ),
        };
        let mut text = format!("{} is {state}", mirror.definition.name);
        text.extend(
            mirror.way_back.iter().map(|it| format!("; its way back {}", show_way_back(it))),
        );
        labelled("mirror", &text)
    }));
    text.extend(status.peer_tls().map(|tls| labelled("peers", &peer_tls_text(tls))));
    let lags = Vec::from_iter(status.groups.iter().map(|(_, lag)| *lag));
    text += &match status.facts.cluster.quorum {
        QuorumFacts::Leaderless { .. } if lags.is_empty() => "groups   unknown\n".to_owned(),
        _ if lags.is_empty() => String::new(),
        _ => format!("groups   {}\n", lag_summary(&lags)),
    };
    text.extend(status.unchecked.iter().map(|it| labelled("note", &format!("not checked: {it}"))));
    text
}

fn lag_table(status: &Status) -> Option<String> {
    let mut lagging = status.groups.iter().filter(|(_, lag)| *lag != Some(0)).peekable();
    lagging.peek()?;
    let columns = [("group", Align::Left), ("state", Align::Left), ("lag", Align::Right)];
    let row = |(group, lag): &(ListedGroupInfo, Option<i64>)| {
        let state = if group.state.is_empty() { NONE } else { &group.state };
        let lag = lag.map_or(NONE.to_owned(), |lag| lag.to_string());
        vec![output::name_cell(&group.name), state.to_owned(), lag]
    };
    Some(format_table(&columns, lagging.take(GROUPS_MAX).map(row)))
}

/// Makes a suggested command connect as this run did.
pub(crate) fn with_connection_flags(command: &str, brokers: &BrokerArgs) -> String {
    add_flags(command, servers_to_name(brokers), brokers.command_config.as_deref())
}

fn finding_text(finding: &Finding, brokers: &BrokerArgs) -> String {
    let command = finding.command.iter().map(|it| printable(&with_connection_flags(it, brokers)));
    let command = String::from_iter(command.map(|command| format!("    run  {command}\n")));
    labelled(label(finding.severity), &finding.text)
        + &labelled("    fix", &add_to_commands(&finding.remedy, brokers))
        + &command
}

/// Escapes a text and wraps it beside its label. A command in backticks stays on one line.
fn labelled(label: &str, text: &str) -> String {
    let (mut lines, mut is_command) = (Vec::<String>::new(), false);
    let is_break = |letter| {
        is_command ^= letter == '`';
        letter == ' ' && !is_command
    };
    for word in printable(text).split(is_break) {
        let fits = |line: &str| {
            LABEL_WIDTH + measure_text_width(line) + 1 + measure_text_width(word) <= LINE_WIDTH_MAX
        };
        match lines.last_mut() {
            Some(line) if fits(line) => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    let line_break = format!("\n{:LABEL_WIDTH$}", "");
    format!("{label:LABEL_WIDTH$}{}\n", lines.join(&line_break))
}

fn peer_tls_text(tls: &PeerTlsState) -> String {
    let peers = Vec::from_iter(tls.plaintext_peers.iter().map(|id| id.0.to_string()));
    match (tls.required, peers.is_empty()) {
        (_, false) => format!("plaintext with node.id {}", peers.join(", ")),
        (None, true) => "no plaintext peer, but cluster.plaintext.allowed is true".to_owned(),
        (Some(PeerAuthentication::MutualTls), true) => "mutual TLS required".to_owned(),
        (Some(PeerAuthentication::LoginWithTls), true) => "login and TLS required".to_owned(),
        (Some(PeerAuthentication::Login), true) => "login required, without TLS".to_owned(),
    }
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
    use tidelog_protocol::extensions::problem_kinds::ProblemKind;

    use std::time::Duration;

    use tidelog_admin::status::report::DEFAULT_SERVER;

    use tidelog_admin::{
        cluster_facts::{
            PartitionFacts,
            examples::{partition, three_nodes},
        },
        metadata_level::Level,
        status::diagnosis::{StatusFacts, diagnose},
    };

    use super::*;

    fn brokers(servers: &[&str], command_config: Option<&str>) -> BrokerArgs {
        BrokerArgs {
            bootstrap_servers: servers.iter().map(|server| (*server).to_owned()).collect(),
            command_config: command_config.map(Into::into),
            timeout: Duration::ZERO,
        }
    }

    fn text_of(facts: StatusFacts, finalized: i16, unchecked: Vec<String>) -> String {
        let (findings, level) = (diagnose(&facts), Some(Level { finalized, supported: 3 }));
        let status = Status {
            facts,
            findings,
            level,
            bootstrap_node: 1,
            admin: None,
            groups: Vec::new(),
            unchecked,
        };
        to_text(&status, &brokers(&[DEFAULT_SERVER], None))
    }

    #[test]
    fn an_unhealthy_cluster_fits_80_columns() {
        let mut facts = StatusFacts { cluster: three_nodes(), ..StatusFacts::default() };
        let offsets = partition("__consumer_offsets", &[1, 2, 3], &[1, 2, 3]);
        facts
            .cluster
            .partitions
            .extend((0..50).map(|index| PartitionFacts { index, ..offsets.clone() }));
        for (id, node) in &mut facts.cluster.nodes {
            node.address = Some(format!("kafka-{id}.example.com:9092"));
            node.rack = Some("eu-central-1a".to_owned());
            let disk = DiskSpace { total_bytes: 1000 << 30, usable_bytes: 1000 << 20 };
            facts.storage.entry(*id).or_default().disk = Some(disk);
        }
        facts.cluster.kill_and_fence(3);
        let text = text_of(facts, 2, vec!["日本 ".repeat(40)]);
        assert!(text.lines().all(|line| measure_text_width(line) <= 80), "{text}");
        for part in ["t-0; __consumer_offsets (50)\n", "`tidelog cluster finalize-upgrade`"] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn the_summary_omits_a_finalized_level_and_an_empty_list_of_groups() {
        let facts = StatusFacts { cluster: three_nodes(), ..StatusFacts::default() };
        let text = text_of(facts, 3, Vec::new());
        let summary = "\nbrokers  3 of 3 responding\ntopics   1 with 1 partition\n";
        assert!(text.ends_with(summary), "{text}");
    }

    #[test]
    fn commands_and_long_names_are_not_broken() {
        let name = "n".repeat(90);
        let command = format!("tidelog topic describe {name}");
        let finding = Finding::new(
            ProblemKind::NodeDown,
            format!("topic {name}"),
            format!("see `{command}`"),
        );
        let text = finding_text(&finding.with_command(command), &brokers(&[DEFAULT_SERVER], None));
        let expected = [
            "problem  topic",
            "         N",
            "    fix  see",
            "         `tidelog topic describe N`",
            "    run  tidelog topic describe N",
        ];
        assert_eq!(Vec::from_iter(text.replace(&name, "N").lines()), expected);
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
    fn a_command_in_a_remedy_names_the_cluster() {
        let finding =
            Finding::new(ProblemKind::NodeDown, String::new(), "`tidelog cluster remove 3`");
        let text = finding_text(&finding, &brokers(&["a:1"], None));
        assert!(text.contains("`tidelog cluster remove 3 -b a:1`"), "{text}");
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
            (r"tidelog 'a'\'' -- ' -- -c", &remote, format!(r"tidelog 'a'\'' -- ' {flags} -- -c")),
            ("tidelog wal verify", &remote, "tidelog wal verify".to_owned()),
        ] {
            assert_eq!(with_connection_flags(command, brokers), expected);
        }
    }

    #[test]
    fn a_name_in_a_finding_stays_on_its_line() {
        let finding = Finding::new(ProblemKind::NodeDown, "a\n\x1b", "b\r");
        let text = finding_text(&finding, &brokers(&[DEFAULT_SERVER], None));
        assert_eq!(text, "problem  a\\n\\u{1b}\n    fix  b\\r\n");
    }
}
