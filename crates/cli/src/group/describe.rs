//! `tidelog group describe`: a group's committed offset, lag and member for each partition.

use std::time::Duration;

use tidelog_admin::{
    command_error::Failure,
    group::{
        lag,
        progress::{GroupProgress, Row, count_unknown, is_complete},
        queries::{Group, Member},
        rebalances, running_reset,
        streams::{not_ready_reason, task_names},
    },
    text::{NONE, abbreviated_list, count, format_json, printable},
    transaction::show_age,
};
use tidelog_client::Cluster;

use super::DescribeArgs;
use crate::{
    cluster_connection::connect,
    common_args::Output,
    output::{self, Align, format_table},
    watch,
};

pub(super) async fn run(args: &DescribeArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    match args.watch {
        true => watch::repeat(async || screen(&mut cluster, args).await).await,
        false => output::text(&screen(&mut cluster, args).await?),
    }
}

async fn screen(cluster: &mut Cluster, args: &DescribeArgs) -> Result<String, Failure> {
    let mut all = Vec::new();
    for name in &args.groups {
        all.push(GroupProgress::fetch(cluster, name).await?);
    }
    Ok(match args.output {
        Output::Json => format_json(&all.iter().map(GroupProgress::to_json).collect()),
        Output::Table => all.iter().map(to_text).collect::<Vec<_>>().join("\n"),
    })
}

fn to_text(progress: &GroupProgress) -> String {
    let (group, rows) = (&progress.group, progress.rows());
    let known: i64 = rows.iter().filter_map(Row::lag).sum();
    let lag = match lag::of_group(rows.iter().map(|row| (row.committed, row.range))) {
        Some(_) => format!("{} behind", count(known, "record")),
        None if known > 0 => format!("at least {} behind", count(known, "record")),
        None => "lag unknown".to_owned(),
    };
    let members = count(group.members.len() as u64, "member");
    let state = group.state.to_lowercase();
    let mut text = format!("{}: {lag}, {members}, {state}\n", printable(&group.name));
    if group.kind != "classic" {
        text += &format!("type: {}\n", group.kind);
    }
    if let Some(reason) = not_ready_reason(group) {
        text += &format!("no tasks are assigned: {}\n", printable(reason));
    }
    text += &age_text(progress, &rows);
    text += &running_reset::to_text(&progress.last_reset);
    match rows.iter().filter(|row| row.lacks_commit()).count() {
        _ if rows.is_empty() => text += "nothing committed yet\n",
        0 => {}
        lack => {
            text += &format!("nothing committed yet in {}\n", count(lack as u64, "partition"));
        }
    }
    let unknown = count_unknown(&rows);
    if unknown > 0 {
        let partitions = count(unknown as u64, "partition");
        text += &format!("lag unknown in {partitions} that cannot be reached\n");
    }
    for warning in progress.warnings() {
        text += &format!("{}\n", printable(&warning));
    }
    for reset in progress.resets() {
        text += &format!("to read what it may have skipped: {}\n", printable(&reset));
    }
    let idle = group.members.iter().filter(|member| member.partitions.is_empty());
    let idle: Vec<String> = idle.map(Member::show).collect();
    if !idle.is_empty() {
        text += &format!("members without a partition: {}\n", idle.join(", "));
    }
    text += &rebalances::to_text(&progress.last_reset.rebalances);
    if rows.is_empty() {
        return text;
    }
    let columns = [
        ("topic", Align::Left),
        ("partition", Align::Right),
        ("committed", Align::Right),
        ("end", Align::Right),
        ("lag", Align::Right),
        ("seconds", Align::Right),
        ("member", Align::Left),
    ];
    let row = |row: &Row<'_>| {
        let shown = |number: Option<i64>| number.map_or(NONE.to_owned(), |n| n.to_string());
        vec![
            row.partition.0.clone(),
            row.partition.1.to_string(),
            shown(row.committed),
            shown(row.end()),
            shown(row.lag()),
            shown(row.lag_seconds()),
            match row.members[..] {
                [] => NONE.to_owned(),
                [only] => only.show(),
                _ => count(row.members.len() as u64, "member"),
            },
        ]
    };
    text + &format_table(&columns, rows.iter().map(row)) + &task_table(group)
}

/// Lists the tasks of each member of a Streams group.
fn task_table(group: &Group) -> String {
    let Some(streams) = group.streams.as_ref().filter(|it| !it.members.is_empty()) else {
        return String::new();
    };
    let rows = group.members.iter().zip(&streams.members).map(|(member, described)| {
        let tasks = [&described.assignment.active, &described.assignment.standby];
        let [active, standby] = tasks.map(|tasks| match tasks.is_empty() {
            true => NONE.to_owned(),
            false => printable(&task_names(tasks).join(",")),
        });
        vec![active, standby, member.show()]
    });
    let columns = ["active tasks", "standby tasks", "member"].map(|name| (name, Align::Left));
    format!("\n{}", format_table(&columns, rows))
}

/// Describes the age of the oldest unread record, and why it may be unknown.
fn age_text(progress: &GroupProgress, rows: &[Row<'_>]) -> String {
    let mut text = String::new();
    let lagging = rows.iter().filter(|row| row.lag() > Some(0));
    if let Some(seconds) = lagging.filter_map(Row::lag_seconds).max() {
        let is_partial = !is_complete(rows) || rows.iter().any(Row::lacks_age);
        let bound = if is_partial { "at least " } else { "" };
        let age = show_age(Duration::from_secs(seconds.unsigned_abs()));
        text += &format!("the oldest unread record is {bound}{age} old\n");
    }
    let refused = Vec::from_iter(&progress.oldest_unread.refused_topics);
    if !refused.is_empty() {
        let topics = printable(&abbreviated_list(&refused));
        text += &format!("showing the lag in seconds needs the right to read {topics}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tidelog_admin::{
        group::{lag::ReportedRange, oldest_unread::OldestUnread, progress::first_unread},
        offset_lookup::{OffsetRange, Offsets},
    };

    use super::*;

    /// Builds a group from (committed offset, start offset, end offset) for each partition of one
    /// topic.
    fn progress(partitions: &[(Option<i64>, i64, i64)]) -> GroupProgress {
        let numbered = || (0..).map(|number| ("t".to_owned(), number)).zip(partitions);
        let member = Member {
            id: "m".to_owned(),
            client_id: "c".to_owned(),
            host: "h".to_owned(),
            partitions: numbered().map(|(partition, _)| partition).collect(),
        };
        let (name, state) = ("g".to_owned(), "Stable".to_owned());
        GroupProgress {
            last_reset: Default::default(),
            group: Group { name, state, kind: "classic", members: vec![member], streams: None },
            committed: numbered()
                .filter_map(|(key, (offset, ..))| Some((key, (*offset)?)))
                .collect(),
            ranges: numbered()
                .map(|(key, (_, start, end))| {
                    (key, ReportedRange::Known(OffsetRange { start: *start, end: *end }))
                })
                .collect(),
            share_lags: Offsets::new(),
            oldest_unread: OldestUnread::default(),
            losses: None,
            now_ms: 100_000,
        }
    }

    #[test]
    fn the_lag_in_seconds_is_the_age_of_the_oldest_unread_record() {
        let partition = |number| ("t".to_owned(), number);
        let mut progress = progress(&[(Some(5), 0, 5), (Some(1), 3, 5), (Some(1), 0, 9)]);
        let unread = first_unread(&progress.committed, &progress.ranges);
        assert_eq!(unread, [(&partition(2), 1), (&partition(1), 3)]);
        let seconds = |progress: &GroupProgress| {
            let json = progress.to_json();
            let of = |number: usize| &json["partitions"][number]["lag_seconds"];
            json!([json["lag_seconds"], [of(0), of(1), of(2)]])
        };
        progress.oldest_unread.timestamps_ms.insert(partition(1), 9_500);
        assert_eq!(seconds(&progress), json!([null, [0, 90, null]]));
        assert!(to_text(&progress).contains("record is at least 1m 30s old\n"));
        progress.oldest_unread.timestamps_ms.insert(partition(2), 200_000);
        assert_eq!(seconds(&progress), json!([90, [0, 90, 0]]));
        assert!(to_text(&progress).contains("record is 1m 30s old\n"));
    }

    #[test]
    fn the_text_reports_missing_commits_and_missed_records() {
        let no_commit = "nothing committed yet in 1 partition\n";
        for (partitions, expected) in [
            (&[(Some(3), 0, 5)][..], "g: 2 records behind, 1 member, stable\nTOPIC".to_owned()),
            (&[(None, 0, 500)], format!("g: lag unknown, 1 member, stable\n{no_commit}TOPIC")),
            (
                &[(None, 0, 500), (Some(1), 0, 2)],
                format!("g: at least 1 record behind, 1 member, stable\n{no_commit}TOPIC"),
            ),
            (
                &[(Some(10), 60, 100)],
                "g: 40 records behind, 1 member, stable\n\
                 records deleted before the group read them: in 1 partition\nTOPIC"
                    .to_owned(),
            ),
            (&[], "g: lag unknown, 1 member, stable\nnothing committed yet\n".to_owned()),
        ] {
            let text = to_text(&progress(partitions));
            assert!(text.starts_with(&expected), "{expected}, but: {text}");
        }
    }

    #[test]
    fn a_lag_is_unknown_while_a_partition_cannot_be_reached() {
        let mut progress = progress(&[(Some(3), 0, 5), (Some(3), 0, 500)]);
        progress.ranges.insert(("t".to_owned(), 1), ReportedRange::Unknown);
        let text = to_text(&progress);
        let expected = "g: at least 2 records behind, 1 member, stable\n\
                        lag unknown in 1 partition that cannot be reached\nTOPIC";
        assert!(text.starts_with(expected), "{text}");
        let json = progress.to_json();
        assert_eq!((&json["lag"], &json["partitions"][1]["lag"]), (&Value::Null, &Value::Null));
    }

    #[test]
    fn json_has_only_a_lower_bound_if_a_partition_lacks_a_commit() {
        let json = progress(&[(None, 0, 500), (Some(10), 60, 100)]).to_json();
        let figures = ["lag", "lag_at_least", "partitions_without_commit"].map(|key| &json[key]);
        assert_eq!(json!(figures), json!([null, 40, 1]));
        let partition = json!({
            "topic": "t", "partition": 1, "committed": 10, "start": 60, "end": 100, "lag": 40,
            "lag_seconds": null, "member": "m",
        });
        assert_eq!(json["partitions"][1], partition);
    }
}
