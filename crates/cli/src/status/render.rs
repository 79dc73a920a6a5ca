//! Formats the result of `tidelog status` as text.

use std::time::Duration;

use dialoguer::console::measure_text_width;
use tidelog_admin::{
    advice,
    advice::{ConnectionFlags, suggest},
    cluster_facts::{PartitionCount, node_list},
    figure::Figure,
    group::list::GroupRow,
    reassignment::progress::format_duration,
    status::{
        diagnosis::Finding,
        report::{NodeRow, Peers, StatusReport},
    },
    text::{NONE, bytes, count, printable},
};

use crate::output::{self, Align, format_table};

/// The maximum number of groups shown; those with the highest lag come first.
const GROUPS_MAX: usize = 10;
/// The width of the output. Only commands and long names exceed it, because users copy them.
const LINE_WIDTH_MAX: usize = 80;
/// The width of the labels in front of findings and summary lines.
const LABEL_WIDTH: usize = 9;

pub(super) fn to_text(status: &StatusReport, flags: &ConnectionFlags) -> String {
    let server = printable(&status.server);
    let headline = match status.problems.len() {
        0 => format!("{server} is healthy\n"),
        problems => format!("{server} is not healthy: {}\n", count(problems as u64, "problem")),
    };
    let findings = status.findings.iter().map(finding_text);
    let sections =
        [headline, node_table(status), storage_table(status)].into_iter().chain(findings);
    Vec::from_iter(sections.chain([summary(status, flags)]).chain(lag_table(status))).join("\n")
}

fn node_table(status: &StatusReport) -> String {
    let columns = [
        ("node", Align::Right),
        ("address", Align::Left),
        ("state", Align::Left),
        ("role", Align::Left),
        ("rack", Align::Left),
        ("version", Align::Left),
    ];
    let cells = |row: &NodeRow| {
        let id = row.id.to_string();
        let cells = [
            Some(id.as_str()),
            row.address.as_deref(),
            Some(row.state.into()),
            row.role,
            row.rack.as_deref(),
            row.version.as_deref(),
        ];
        cells.map(|cell| cell.unwrap_or(NONE).to_owned()).to_vec()
    };
    format_table(&columns, status.nodes().into_iter().map(cells))
}

fn storage_table(status: &StatusReport) -> String {
    let columns = [
        ("node", Align::Right),
        ("used", Align::Right),
        ("disk", Align::Left),
        ("leaders", Align::Right),
        ("replicas", Align::Right),
    ];
    let cells = |row: &NodeRow| {
        let disk = match row.free_bytes.zip(row.total_bytes) {
            Some((free, total)) => format!("{} of {} free", bytes(free), bytes(total)),
            None => NONE.to_owned(),
        };
        let used = row.used_bytes.map_or(NONE.to_owned(), bytes);
        vec![row.id.to_string(), used, disk, row.leaders.cell(|n| n), row.replicas.cell(|n| n)]
    };
    format_table(&columns, status.brokers.iter().map(cells))
}

fn summary(status: &StatusReport, flags: &ConnectionFlags) -> String {
    let nodes = status.nodes();
    let responding = nodes.iter().filter(|node| node.responds).count();
    let mut text = labelled("nodes", &format!("{responding} of {} responding", nodes.len()));
    if let Some(level) = status.level.filter(|level| level.finalized < level.supported) {
        let advice = advice![
            format!("{} of {}", level.finalized, level.supported),
            "; once all nodes are upgraded, run ",
            suggest("cluster finalize-upgrade")
        ];
        text += &labelled("level", &advice.with_flags(flags).to_string());
    }
    let scope =
        if status.hides_topics { "; counting only what this user may describe" } else { "" };
    let topics = format!("{} with {}{scope}", status.topics, status.partitions_text());
    text += &labelled("topics", &topics);
    if status.moving_partitions != PartitionCount::default() {
        let moving = status.moving_partitions.to_string();
        let advice = advice![moving, "; ", suggest("cluster moves"), " shows the progress"];
        text += &labelled("moves", &advice.with_flags(flags).to_string());
    }
    text.extend(status.backups.map(|backups| match backups.age_seconds {
        Some(seconds) => {
            let age = format_duration(Duration::from_secs(seconds));
            format!("backups  the last complete restore point is {age} old\n")
        }
        None => "backups  no complete restore point yet\n".to_owned(),
    }));
    for mirror in &status.mirrors {
        let mut line = format!("{} {}", mirror.mirror, mirror.summary);
        let way_back = status.ways_back.iter().find(|it| it.mirror == mirror.mirror);
        line.extend(way_back.map(|it| format!("; its way back {}", it.summary)));
        text += &labelled("mirror", &line);
    }
    text.extend(status.peers.iter().map(|peers| labelled("peers", &peers_text(peers))));
    let lags = Vec::from_iter(status.groups.iter().map(|group| group.lag));
    if !lags.is_empty() {
        text += &labelled("groups", &lag_summary(&lags));
    } else if status.lacks_controller {
        text += &labelled("groups", "unknown");
    }
    text.extend(status.unchecked.iter().map(|it| labelled("note", &format!("not checked: {it}"))));
    text
}

fn lag_table(status: &StatusReport) -> Option<String> {
    let mut lagging = status.groups.iter().filter(|it| it.lag != Figure::Exact(0)).peekable();
    lagging.peek()?;
    let columns = [("group", Align::Left), ("state", Align::Left), ("lag", Align::Right)];
    let row = |group: &GroupRow| {
        let state = if group.state.is_empty() { NONE } else { &group.state };
        vec![output::name_cell(&group.group), state.to_owned(), group.lag.cell(|lag| lag)]
    };
    Some(format_table(&columns, lagging.take(GROUPS_MAX).map(row)))
}

fn finding_text(finding: &Finding) -> String {
    let mut text = labelled(finding.severity.into(), &finding.text);
    text += &labelled("    fix", &finding.remedy.to_string());
    text.extend(finding.command.iter().map(|command| format!("    run  {command}\n")));
    text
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

fn peers_text(peers: &Peers) -> String {
    if !peers.plaintext.is_empty() {
        return format!("plaintext with {}", node_list(peers.plaintext.iter().copied()));
    }
    let text = match (peers.tls_required, peers.login_required) {
        (false, false) => "no plaintext peer, but cluster.plaintext.allowed is true",
        (true, false) => "mutual TLS required",
        (true, true) => "login and TLS required",
        (false, true) => "login required, without TLS",
    };
    text.to_owned()
}

/// Formats how many groups are lagging. Counts groups, not records.
fn lag_summary(lags: &[Figure<i64>]) -> String {
    let behind = lags.iter().filter(|lag| lag.lower_bound() > Some(0)).count();
    let caught_up = lags.iter().filter(|lag| **lag == Figure::Exact(0)).count();
    let text = format!("{behind} of {} behind", lags.len());
    match lags.len() - behind - caught_up {
        0 => text,
        unknown => format!("{text}, {unknown} unknown"),
    }
}

#[cfg(test)]
mod tests {
    use tidelog_protocol::extensions::problem_kinds::ProblemKind;

    use tidelog_admin::{
        cluster_facts::{
            PartitionFacts,
            examples::{partition, three_nodes},
        },
        log_dirs::DiskSpace,
        metadata_level::Level,
        status::{
            Status,
            diagnosis::{StatusFacts, diagnose},
        },
    };

    use super::*;

    fn text_of(facts: StatusFacts, finalized: i16, unchecked: Vec<String>) -> String {
        let (findings, level) = (diagnose(&facts), Some(Level { finalized, supported: 3 }));
        let status = Status { facts, findings, level, unchecked, ..Status::default() };
        let flags = ConnectionFlags::default();
        to_text(&status.into_report(&flags), &flags)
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
        for part in [
            "1 partition and 50 internal partitions under-replicated",
            "1 with 1 partition, plus 50 internal partitions\n",
            "__consumer_offsets (50)\n",
            "`tidelog cluster finalize-upgrade`",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn the_summary_omits_a_finalized_level_and_an_empty_list_of_groups() {
        let facts = StatusFacts { cluster: three_nodes(), ..StatusFacts::default() };
        let text = text_of(facts, 3, Vec::new());
        let summary = "\nnodes    3 of 3 responding\ntopics   1 with 1 partition\n";
        assert!(text.ends_with(summary), "{text}");
    }

    #[test]
    fn commands_and_long_names_are_not_broken() {
        let name = "n".repeat(90);
        let command = suggest("topic describe").operand(&name);
        let finding = Finding::new(
            ProblemKind::NodeDown,
            format!("topic {name}"),
            advice!["see ", command.clone()],
        );
        let text = finding_text(&finding.with_command(command));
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
            (&[Figure::AtLeast(1001)], "1 of 1 behind"),
            (&[Figure::Exact(7), Figure::Exact(0), Figure::AtLeast(0)], "1 of 3 behind, 1 unknown"),
        ] {
            assert_eq!(lag_summary(lags), expected);
        }
    }

    #[test]
    fn the_commands_of_a_finding_name_the_cluster() {
        let remove = suggest("cluster remove 3");
        let finding = Finding::new(ProblemKind::NodeDown, "`tidelog top`", remove.clone());
        let flags = ConnectionFlags { servers: vec!["a:1".to_owned()], command_config: None };
        let text = finding_text(&finding.with_command(remove).with_flags(&flags));
        assert_eq!(text.matches(" -b a:1").count(), 3, "{text}");
    }

    #[test]
    fn a_name_in_a_finding_stays_on_its_line() {
        let finding = Finding::new(ProblemKind::NodeDown, "a\n\x1b", "b\r");
        let text = finding_text(&finding);
        assert_eq!(text, "problem  a\\n\\u{1b}\n    fix  b\\r\n");
    }
}
