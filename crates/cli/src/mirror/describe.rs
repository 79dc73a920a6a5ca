//! `tidelog mirror describe`.

use std::{cmp::Reverse, collections::BTreeSet};

use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::{Advice, suggest},
    command_error::Failure,
    mirror::{show_lag, show_ms, show_way_back, state_name},
    text::{NONE, count},
};
use tidelog_protocol::extensions::mirror::{
    GroupReport, GroupState, MirrorDefinition, MirrorReport, MirrorRequest, PartitionReport,
    TopicReport, TopicState,
};

use super::{DescribeArgs, call, connect, excluded_topics, line, node_line};
use crate::{
    common_args::Output,
    connection_flags::for_this_cluster,
    output::{self, Align, format_table},
};

/// The most rows in a table of partitions or groups.
const ROWS_MAX: usize = 30;

const EXCLUDED_NOTE: &str = "The way back doesn't copy the topics that are `excluded`: they have \
    gone back to the source, or --exclude has ended their way back.";

#[derive(Serialize)]
struct Mirrors<'a> {
    mirrors: Vec<Mirror<'a>>,
}

#[derive(Serialize)]
struct Mirror<'a> {
    #[serde(flatten)]
    report: &'a MirrorReport,
    /// The promoted topics that the way back no longer copies.
    excluded_topics: BTreeSet<&'a str>,
}

pub(super) async fn run(args: &DescribeArgs) -> Result<(), Failure> {
    let (name, with_partitions) = (args.name.clone(), args.name.is_some());
    let request = MirrorRequest::Describe { name, with_partitions };
    let reports = call(&mut connect(&args.brokers).await?, &request).await?.mirrors;
    let mirrors =
        reports.iter().map(|it| Mirror { report: it, excluded_topics: excluded_topics::of(it) });
    let mirrors = Vec::from_iter(mirrors);
    if args.output == Output::Json {
        return output::json(&Mirrors { mirrors });
    }
    if mirrors.is_empty() {
        let help = suggest("mirror create --help").without_flags();
        output::note(
            &advice!["this cluster has no mirror; ", help, " shows how to begin"].to_string(),
        );
    }
    output::text(&Vec::from_iter(mirrors.iter().map(to_text)).join("\n"))
}

/// Formats what a mirror copies.
pub(super) fn definition_text(definition: &MirrorDefinition, source_cluster_id: &str) -> String {
    let MirrorDefinition { name, pattern, exclude, copies_acls, configs } = definition;
    let acls = if *copies_acls { ", and ACLs and quotas" } else { ", but no ACLs" };
    let mut text = line("mirror", name) + &line("source", format!("cluster {source_cluster_id}"));
    text += &line("copies", format!("topics that match {pattern} with their group offsets{acls}"));
    text.extend(exclude.iter().map(|it| line("excludes", format!("topics that match {it}"))));
    text.extend(configs.iter().map(|(key, value)| line("sets", format!("{key}={value}"))));
    text
}

/// Formats the age of the group offsets that a mirror has copied.
pub(super) fn round_text(mirror: &MirrorReport) -> String {
    match mirror.round_age_ms {
        Some(age_ms) => format!("the copied group offsets are {} old", show_ms(age_ms)),
        None => "no group offsets have been copied yet".to_owned(),
    }
}

/// Formats one line for each topic that has cut-over offsets.
pub(super) fn cut_over_table(topics: &[TopicReport]) -> Option<String> {
    let row = |topic: &TopicReport| {
        let offsets = topic.partitions.iter().filter_map(|partition| {
            Some(format!("{}:{}", partition.partition, partition.cut_over_offset?))
        });
        let offsets = Vec::from_iter(offsets);
        (!offsets.is_empty()).then(|| vec![topic.name.clone(), offsets.join(" ")])
    };
    let rows = Vec::from_iter(topics.iter().filter_map(row));
    let columns = [("topic", Align::Left), ("partition:cut-over-offset", Align::Left)];
    (!rows.is_empty()).then(|| format_table(&columns, rows))
}

fn to_text(Mirror { report: mirror, excluded_topics }: &Mirror<'_>) -> String {
    let mut text = definition_text(&mirror.definition, &mirror.source_cluster_id);
    if mirror.is_promoted && mirror.way_back.is_some() {
        text += &line("state", "promoted; it copies nothing into this cluster");
    } else if mirror.is_promoted {
        text += &line(
            "state",
            "promoted; it copies nothing, and only reports writes that still arrive at the source",
        );
    } else {
        text += &(line("lag", show_lag(mirror)) + &line("offsets", round_text(mirror)));
        let groups = count(mirror.group_count as u64, "group");
        text.extend(
            mirror
                .groups_age_ms
                .map(|_| line("groups", format!("{groups} with offsets in these topics"))),
        );
        text.extend(mirror.round_waits_for.iter().map(|reason| node_line("delayed", reason)));
    }
    text.extend(mirror.problems.iter().map(|problem| node_line("problem", &problem.detail)));
    text.extend(mirror.differences.iter().map(|it| node_line("differs", it)));
    text += &way_back_text(mirror);
    if !excluded_topics.is_empty() {
        text += &line("note", EXCLUDED_NOTE);
    }
    let (topics, groups) = (&mirror.topics, group_table(&mirror.groups));
    let tables = [
        topic_table(topics, excluded_topics),
        partition_table(topics),
        groups,
        cut_over_table(topics),
    ];
    text.extend(tables.iter().flatten().map(|table| format!("\n{table}")));
    text
}

/// Formats the state of a mirror's way back, if it has one.
pub(super) fn way_back_text(mirror: &MirrorReport) -> String {
    let Some(way_back) = &mirror.way_back else { return String::new() };
    let mut text = line("way back", show_way_back(way_back));
    if let Some(report) = way_back.current_report() {
        let age = show_ms(report.round_age_ms);
        text += &line("", format!("the group offsets at the source are {age} old"));
        text.extend(report.round_waits_for.iter().map(|reason| node_line("delayed", reason)));
        text.extend(report.differences.iter().map(|it| node_line("differs", it)));
    }
    for problem in way_back.problems(&mirror.definition.name) {
        text +=
            &line("problem", advice!["the way back is broken: ", Advice::of_node(&problem.detail)]);
    }
    text
}

fn topic_table(topics: &[TopicReport], excluded: &BTreeSet<&str>) -> Option<String> {
    let columns = [
        ("topic", Align::Left),
        ("state", Align::Left),
        ("partitions", Align::Right),
        ("lag", Align::Right),
        ("behind", Align::Right),
    ];
    let row = |topic: &TopicReport| {
        let lag = [topic.lag_records.to_string(), show_ms(topic.lag_ms)];
        let no_lag = [NONE, NONE].map(str::to_owned);
        let [records, time] = match topic.state {
            TopicState::Copying | TopicState::Unverified | TopicState::Stopped => lag,
            TopicState::Promoting | TopicState::Promoted => no_lag,
        };
        let is_excluded = excluded.contains(topic.name.as_str());
        let state = if is_excluded { "excluded" } else { state_name(topic.state) };
        vec![topic.name.clone(), state.to_owned(), topic.partition_count.to_string(), records, time]
    };
    (!topics.is_empty()).then(|| format_table(&columns, topics.iter().map(row)))
}

/// Lists the groups, the most serious states first.
fn group_table(groups: &[GroupReport]) -> Option<String> {
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|group| Reverse(group.state));
    let columns =
        ["group", "topic", "offsets", "at-the-source", "difference"].map(|it| (it, Align::Left));
    let rows = groups.iter().take(ROWS_MAX).map(|it| {
        let state = match it.state {
            GroupState::Equal => "equal",
            GroupState::Moved => "moved",
            GroupState::Behind => "behind",
            GroupState::Unknown => "unknown",
            GroupState::Conflict => "conflict",
        };
        let members = if it.is_running { "running" } else { "stopped" };
        [&it.group, &it.topic, state, members, it.detail.as_deref().unwrap_or(NONE)]
            .map(str::to_owned)
            .to_vec()
    });
    (!groups.is_empty())
        .then(|| format_table(&columns, rows) + &more_rows(groups.len(), "more row"))
}

fn more_rows(rows: usize, what: &str) -> String {
    match rows.saturating_sub(ROWS_MAX) {
        0 => String::new(),
        more => format!("and {}; -o json has all\n", count(more as u64, what)),
    }
}

/// Lists the partitions that have a problem, no leader, lag or open transactions, in that order.
fn partition_table(topics: &[TopicReport]) -> Option<String> {
    let urgency = |it: &PartitionReport| {
        let lag = it.source_end_offset.zip(it.end_offset).map(|(end, own)| end.saturating_sub(own));
        (
            it.problem.is_some(),
            it.end_offset.is_none(),
            lag.unwrap_or(0).max(0),
            it.open_transactions,
        )
    };
    let copied = topics.iter().filter(|it| it.state != TopicState::Promoting);
    let all = copied.flat_map(|topic| topic.partitions.iter().map(move |it| (&topic.name, it)));
    let mut notable = Vec::from_iter(
        all.filter(|(_, it)| it.cut_over_offset.is_none() && urgency(it) != (false, false, 0, 0)),
    );
    notable.sort_by_key(|(_, partition)| Reverse(urgency(partition)));
    let columns = [
        ("topic", Align::Left),
        ("partition", Align::Right),
        ("end", Align::Right),
        ("source-end", Align::Right),
        ("open-transactions", Align::Right),
        ("problem", Align::Left),
    ];
    let offset = |offset: Option<i64>| offset.map_or(NONE.to_owned(), |it| it.to_string());
    let rows = notable.iter().take(ROWS_MAX).map(|(topic, it)| {
        let no_problem =
            if it.end_offset.is_some() { NONE } else { "no leader reports this partition" };
        vec![
            (*topic).clone(),
            it.partition.to_string(),
            offset(it.end_offset),
            offset(it.source_end_offset),
            it.open_transactions.to_string(),
            for_this_cluster(Advice::of_node(it.problem.as_deref().unwrap_or(no_problem))),
        ]
    });
    let more = more_rows(notable.len(), "more partition");
    (!notable.is_empty()).then(|| format_table(&columns, rows) + &more)
}
