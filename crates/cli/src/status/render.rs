//! Formats the result of `tidelog status` as text.

use tidelog_admin::{
    cluster_facts::QuorumFacts,
    group::queries::ListedGroupInfo,
    log_dirs::DiskSpace,
    status::{
        Status,
        diagnosis::Finding,
        report::{NodeRow, add_flags, label},
    },
    text::{self, NONE, count, printable},
};
use tidelog_protocol::node_report_tagged_field::PeerTlsState;

use crate::{
    common_args::BrokerArgs,
    output::{self, Align, format_table},
};

/// The maximum number of groups shown; those with the highest lag come first.
const GROUPS_MAX: usize = 10;

fn finding_text(finding: &Finding, brokers: &BrokerArgs) -> String {
    let (text, remedy) = (printable(&finding.text), printable(&finding.remedy));
    let command = finding.command.iter().map(|it| printable(&with_connection_flags(it, brokers)));
    let command = String::from_iter(command.map(|command| format!("    run  {command}\n")));
    format!("{}  {text}\n    fix  {remedy}\n{command}", label(finding.severity))
}

fn peer_tls_text(tls: &PeerTlsState) -> String {
    let peers = Vec::from_iter(tls.plaintext_peers.iter().map(|id| id.0.to_string()));
    match (tls.is_required, peers.is_empty()) {
        (_, false) => format!("plaintext with node.id {}", peers.join(", ")),
        (false, true) => "no plaintext peer, but cluster.plaintext.allowed is true".to_owned(),
        (true, true) => "mutual TLS required".to_owned(),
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

pub(super) fn to_text(status: &Status, brokers: &BrokerArgs) -> String {
    let server = printable(&status.facts.cluster.server);
    let headline = match status.problems().count() {
        0 => format!("{server} is healthy\n"),
        problems => format!("{server} is not healthy: {}\n", count(problems as u64, "problem")),
    };
    let findings = status.findings.iter().map(|finding| finding_text(finding, brokers));
    let sections = [headline, node_table(status)].into_iter().chain(findings);
    Vec::from_iter(sections.chain([summary(status)]).chain(lag_table(status))).join("\n")
}

fn node_table(status: &Status) -> String {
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
    format_table(&columns, status.node_rows().map(|row| to_cells(&row)))
}

fn summary(status: &Status) -> String {
    let responding = status.node_rows().filter(NodeRow::responds).count();
    let (topics, partitions) = status.topics_and_partitions();
    let mut text =
        format!("brokers  {responding} of {} responding\n", status.facts.cluster.nodes.len());
    text.extend(status.level.map(|level| format!("level    {}\n", level.to_text())));
    text += &format!("topics   {topics} with {}\n", count(partitions as u64, "partition"));
    let moving = status.facts.cluster.partitions.iter().filter(|it| !it.adding.is_empty());
    if let moving @ 1.. = moving.count() {
        let moving = count(moving as u64, "partition");
        text += &format!("moves    {moving}; `tidelog cluster moves` shows the progress\n");
    }
    text.extend(status.peer_tls().map(|tls| format!("peers    {}\n", peer_tls_text(tls))));
    let lags = Vec::from_iter(status.groups.iter().map(|(_, lag)| *lag));
    text += &match status.facts.cluster.quorum {
        QuorumFacts::Leaderless { .. } if lags.is_empty() => "groups   unknown\n".to_owned(),
        _ => format!("groups   {}\n", lag_summary(&lags)),
    };
    let notes = status.unchecked.iter().map(|what| printable(what));
    text + &String::from_iter(notes.map(|what| format!("note     not checked: {what}\n")))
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

fn to_cells(row: &NodeRow<'_>) -> Vec<String> {
    let known = |text: Option<&str>| text.unwrap_or(NONE).to_owned();
    let disk = row.disk.map(|DiskSpace { total_bytes, usable_bytes }| {
        format!("{} of {} free", text::bytes(usable_bytes), text::bytes(total_bytes))
    });
    vec![
        row.id.to_string(),
        known(row.node.address.as_deref()),
        row.state.to_owned(),
        known(row.role),
        known(row.node.rack.as_deref()),
        known(row.version),
        known(disk.as_deref()),
        row.leaders.to_string(),
        row.replicas.to_string(),
    ]
}

/// Makes a suggested command connect as this run did.
pub(crate) fn with_connection_flags(command: &str, brokers: &BrokerArgs) -> String {
    add_flags(command, &brokers.bootstrap_servers, brokers.command_config.as_deref())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tidelog_admin::status::report::DEFAULT_SERVER;

    use super::*;

    fn brokers(servers: &[&str], command_config: Option<&str>) -> BrokerArgs {
        BrokerArgs {
            bootstrap_servers: servers.iter().map(|server| (*server).to_owned()).collect(),
            command_config: command_config.map(Into::into),
            timeout: Duration::ZERO,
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
