//! `tidelog group describe`: a group's committed offset, lag and member for each partition.

use std::time::Duration;

use tidelog_admin::{
    command_error::Failure,
    figure::Figure,
    group::{
        lag::GroupLag,
        progress::{GroupProgress, MemberRow, PartitionRow},
    },
    offset_argument::local_time,
    text::{NONE, count, format_json, printable},
    transaction::show_age,
};
use tidelog_client::Cluster;

use super::DescribeArgs;
use crate::{
    cluster_connection::connect,
    common_args::Output,
    connection_flags,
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
    let flags = connection_flags::current();
    let groups = GroupProgress::fetch(cluster, &args.groups).await?;
    let groups = Vec::from_iter(groups.into_iter().map(|group| group.with_flags(&flags)));
    Ok(match args.output {
        Output::Json => format_json(&groups),
        Output::Table => Vec::from_iter(groups.iter().map(to_text)).join("\n"),
    })
}

fn to_text(group: &GroupProgress) -> String {
    let lines = summary(group).into_iter().map(|line| printable(&line) + "\n");
    String::from_iter(lines) + &partition_table(&group.partitions) + &task_table(&group.members)
}

/// Returns the lines above the tables.
fn summary(group: &GroupProgress) -> Vec<String> {
    let members = count(group.members.len() as u64, "member");
    let state = group.state.to_lowercase();
    let members = match group.members_rejoining {
        true => "its members are rejoining after a reset".to_owned(),
        false => format!("{members}, {state}"),
    };
    let mut lines = vec![format!("{}: {}, {members}", group.group, show_lag(group.lag))];
    if group.kind != "classic" {
        lines.push(format!("type: {}", group.kind));
    }
    if let Some(reason) = group.streams.as_ref().and_then(|streams| streams.not_ready.as_ref()) {
        lines.push(format!("no tasks are assigned: {reason}"));
    }
    lines.extend(show_oldest(group.lag));
    lines.extend(group.lag_notes.iter().cloned());
    if let Some(reset) = &group.last_reset {
        let partitions = count(reset.partitions as u64, "partition");
        lines.push(format!("last reset: {partitions}, at {}", local_time(reset.time_ms)));
        lines.extend(reset.problem.clone());
        lines.extend(reset.undo.as_ref().map(|undo| format!("to go back: {undo}")));
    }
    lines.extend(group.warnings.iter().map(ToString::to_string));
    lines.extend(group.resets.iter().map(|it| format!("to read what it may have skipped: {it}")));
    let idle = group.members.iter().filter(|row| row.member.partitions.is_empty());
    let idle = Vec::from_iter(idle.map(|row| row.member.show()));
    if !idle.is_empty() {
        lines.push(format!("members without a partition: {}", idle.join(", ")));
    }
    if !group.rebalances.is_empty() {
        lines.push("last rebalances:".to_owned());
        lines.extend(group.rebalances.iter().map(|rebalance| format!("  {rebalance}")));
    }
    lines
}

fn show_lag(lag: GroupLag) -> String {
    match lag.records {
        Figure::Exact(records) => format!("{} behind", count(records, "record")),
        Figure::AtLeast(records) => format!("at least {} behind", count(records, "record")),
        Figure::Hidden | Figure::Unknown => "lag unknown".to_owned(),
    }
}

fn show_oldest(lag: GroupLag) -> Option<String> {
    let seconds = lag.seconds.lower_bound().filter(|_| lag.is_behind())?;
    let bound = if lag.seconds.exact().is_some() { "" } else { "at least " };
    let age = show_age(Duration::from_secs(seconds.unsigned_abs()));
    Some(format!("the oldest unread record is {bound}{age} old"))
}

fn partition_table(partitions: &[PartitionRow]) -> String {
    if partitions.is_empty() {
        return String::new();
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
    let offset = |offset: Option<i64>| offset.map_or(NONE.to_owned(), |it| it.to_string());
    let rows = partitions.iter().map(|row| {
        vec![
            row.topic.clone(),
            row.partition.to_string(),
            offset(row.committed),
            offset(row.end),
            row.lag.records.cell(|records| records),
            row.lag.seconds.cell(|seconds| seconds),
            row.owner().unwrap_or_else(|| NONE.to_owned()),
        ]
    });
    format_table(&columns, rows)
}

/// Lists the tasks of each member of a Streams group.
fn task_table(members: &[MemberRow]) -> String {
    let list = |tasks: &[String]| if tasks.is_empty() { NONE.to_owned() } else { tasks.join(",") };
    let rows = Vec::from_iter(members.iter().filter_map(|MemberRow { member, tasks }| {
        let tasks = tasks.as_ref()?;
        Some(vec![list(&tasks.active_tasks), list(&tasks.standby_tasks), member.show()])
    }));
    if rows.is_empty() {
        return String::new();
    }
    let columns = ["active tasks", "standby tasks", "member"].map(|name| (name, Align::Left));
    format!("\n{}", format_table(&columns, rows))
}

#[cfg(test)]
mod tests {
    use super::{Figure::*, *};

    #[test]
    fn the_text_tells_a_lower_bound_from_an_exact_lag() {
        let old = |age| Some(format!("the oldest unread record is {age} old"));
        for (records, seconds, lag, oldest) in [
            (Exact(0), Exact(0), "0 records behind", None),
            (Exact(2), Exact(90), "2 records behind", old("1m 30s")),
            (Exact(2), Hidden, "2 records behind", None),
            (AtLeast(1), AtLeast(90), "at least 1 record behind", old("at least 1m 30s")),
            (Unknown, Unknown, "lag unknown", None),
        ] {
            let figures = GroupLag { records, seconds };
            assert_eq!((show_lag(figures), show_oldest(figures)), (lag.to_owned(), oldest));
        }
    }
}
