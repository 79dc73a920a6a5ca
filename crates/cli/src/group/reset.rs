//! `tidelog group reset`: shows the planned offsets, asks for confirmation, and commits them.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tidelog_client::{
    Cluster,
    request_builders::{CoordinatorType, OFFSET_COMMIT_VERSION, offset_commit, topic_name},
};
use tidelog_types::ErrorCode;

use super::{ResetArgs, queries, require_empty, share};
use crate::{
    cluster_connection::connect,
    command_error::{Exit, Failure},
    common_args::Output,
    consume::select_partitions,
    offset_argument::{Position, show_time},
    offset_lookup::{self, Isolation, Offsets, Partition},
    output::{self, Align, NONE, count, format_table, printable},
    prompt::confirm,
};

/// A group's offset in one partition, before and after the reset.
#[derive(Debug, Clone, PartialEq, Eq)]
struct OffsetChange {
    partition: Partition,
    from: Option<i64>,
    to: i64,
}

impl OffsetChange {
    fn change(&self) -> String {
        match self.from.map(|from| self.to - from) {
            None => "new".to_owned(),
            Some(0) => "stays".to_owned(),
            Some(skipped @ 1..) => format!("{} skipped", count(skipped, "record")),
            Some(again) => format!("{} read again", count(-again, "record")),
        }
    }
}

pub(super) async fn run(args: &ResetArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let kind = match queries::describe(&mut cluster, &args.group).await? {
        Some(group) => require_empty(&group, "reset the group's offsets").map(|()| group.kind)?,
        None if args.create => "classic",
        None => {
            let failure = queries::unknown_group(&mut cluster, &args.group).await;
            return Err(failure.append_tip("--create makes a new one"));
        }
    };
    let moves = plan(&mut cluster, args, kind).await?;
    if args.output == Output::Json {
        output::json(&to_json(args, &moves))?;
    } else {
        output::text(&to_text(args, &moves))?;
    }
    if args.dry_run {
        return Ok(());
    }
    if !args.yes {
        confirm(&format!("Move group {}?", args.group), "nothing is changed")?;
        cluster = connect(&args.brokers).await?;
    }
    let offsets = moves.into_iter().map(|moved| (moved.partition, moved.to)).collect();
    match kind {
        share::SHARE => share::reset(&mut cluster, &args.group, &offsets).await?,
        _ => commit_offsets(&mut cluster, &args.group, &offsets).await?,
    }
    if args.output == Output::Table {
        output::text(&format!("moved group {}\n", printable(&args.group)))?;
    }
    Ok(())
}

async fn plan(
    cluster: &mut Cluster,
    args: &ResetArgs,
    kind: &str,
) -> Result<Vec<OffsetChange>, Failure> {
    let (committed, _) = queries::progress(cluster, &args.group, kind).await?;
    cluster.find_topics(&args.topic).await?;
    let mut partitions = Vec::new();
    for topic in &args.topic {
        partitions.extend(select_partitions(cluster, topic, &args.partition)?);
    }
    let ranges =
        offset_lookup::offset_ranges(cluster, &partitions, Isolation::ReadUncommitted).await?;
    let targets = offset_lookup::resolve(cluster, &ranges, args.to).await?;
    Ok(targets
        .into_iter()
        .map(|(partition, to)| {
            let from = committed.get(&partition).copied();
            OffsetChange { partition, from, to }
        })
        .collect())
}

/// Commits offsets without a member id, which brokers accept only for an empty group.
pub(crate) async fn commit_offsets(
    cluster: &mut Cluster,
    group: &str,
    offsets: &Offsets,
) -> Result<(), Failure> {
    let mut topics: BTreeMap<&str, Vec<(i32, i64)>> = BTreeMap::new();
    for ((topic, partition), offset) in offsets {
        topics.entry(topic).or_default().push((*partition, *offset));
    }
    let client = cluster.coordinator(CoordinatorType::Group, group).await?;
    for (topic, offsets) in topics {
        let request = offset_commit(group, topic_name(topic), offsets);
        let what = format!("group {group} keeps its offsets in {topic}");
        let response = client.call(&request, OFFSET_COMMIT_VERSION).await;
        let response = response.map_err(|error| Failure::from(&error).context(&what))?;
        let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        let Some(rejected) = partitions.find(|partition| partition.error_code != 0) else {
            continue;
        };
        let code = rejected.error_code;
        let has_members = [ErrorCode::UnknownMemberId, ErrorCode::IllegalGeneration];
        if has_members.iter().any(|known| known.code() == code) {
            let what = format!("group {group} has members again and keeps its offsets in {topic}");
            return Err(Failure::new(Exit::Failed, what));
        }
        return Err(Failure::from_code(code, what, None));
    }
    Ok(())
}

fn to_json(args: &ResetArgs, moves: &[OffsetChange]) -> Value {
    let moved = |moved: &OffsetChange| {
        json!({
            "topic": moved.partition.0,
            "partition": moved.partition.1,
            "from": moved.from,
            "to": moved.to,
        })
    };
    let partitions: Vec<Value> = moves.iter().map(moved).collect();
    json!({ "group": args.group, "dry_run": args.dry_run, "partitions": partitions })
}

fn to_text(args: &ResetArgs, moves: &[OffsetChange]) -> String {
    let time = match args.to {
        Position::Time(time) => format!("To the first record from {} on:\n", show_time(&time)),
        _ => String::new(),
    };
    let columns = [
        ("topic", Align::Left),
        ("partition", Align::Right),
        ("from", Align::Right),
        ("to", Align::Right),
        ("change", Align::Left),
    ];
    let row = |moved: &OffsetChange| {
        vec![
            moved.partition.0.clone(),
            moved.partition.1.to_string(),
            moved.from.map_or(NONE.to_owned(), |from| from.to_string()),
            moved.to.to_string(),
            moved.change(),
        ]
    };
    time + &format_table(&columns, moves.iter().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_described_as_records_skipped_or_read_again() {
        for (from, to, expected) in [
            (None, 5, "new"),
            (Some(5), 5, "stays"),
            (Some(5), 6, "1 record skipped"),
            (Some(5), 0, "5 records read again"),
        ] {
            let moved = OffsetChange { partition: ("t".to_owned(), 0), from, to };
            assert_eq!(moved.change(), expected);
        }
    }
}
