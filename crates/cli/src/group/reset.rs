//! Moves a group: shows what would change, asks, and commits the new offsets.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tidelog_client::{
    Cluster,
    requests::{OFFSET_COMMIT_VERSION, offset_commit, topic_name},
};
use tidelog_types::ErrorCode;

use super::{ResetArgs, ask, refuse_members};
use crate::{
    args::Output,
    cluster::connect,
    consume::chosen,
    failure::{Exit, Failure},
    offsets::{self, Isolation, Offsets, Partition},
    output::{self, Align, NONE, count, format_table},
    position::{Position, show_time},
    prompt::confirm,
};

/// A group's offset in one partition, before and after.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Move {
    partition: Partition,
    from: Option<i64>,
    to: i64,
}

impl Move {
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
    match ask::describe(&mut cluster, &args.group).await? {
        Some(group) => refuse_members(&group, "moved")?,
        None if args.create => {}
        None => {
            let failure = ask::no_group(&mut cluster, &args.group).await;
            return Err(failure.or("--create makes a new one"));
        }
    }
    let moves = plan(&mut cluster, args).await?;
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
    commit(&mut cluster, &args.group, &moves).await?;
    if args.output == Output::Table {
        output::text(&format!("moved group {}\n", args.group))?;
    }
    Ok(())
}

async fn plan(cluster: &mut Cluster, args: &ResetArgs) -> Result<Vec<Move>, Failure> {
    let committed = ask::committed(cluster, &args.group).await?;
    cluster.find_topics(&args.topic).await?;
    let mut partitions = Vec::new();
    for topic in &args.topic {
        partitions.extend(chosen(cluster, topic, &args.partition)?);
    }
    let reaches = offsets::reaches(cluster, &partitions, Isolation::ReadUncommitted).await?;
    let found = offsets::find(cluster, &reaches, args.to).await?;
    Ok(found
        .into_iter()
        .map(|(partition, to)| {
            let from = committed.get(&partition).copied();
            Move { partition, from, to }
        })
        .collect())
}

/// Commits as nobody's member, which brokers take only of a group that is empty.
pub(crate) async fn commit_offsets(
    cluster: &mut Cluster,
    group: &str,
    offsets: &Offsets,
) -> Result<(), Failure> {
    let mut topics: BTreeMap<&str, Vec<(i32, i64)>> = BTreeMap::new();
    for ((topic, partition), offset) in offsets {
        topics.entry(topic).or_default().push((*partition, *offset));
    }
    let client = cluster.coordinator(group).await?;
    for (topic, offsets) in topics {
        let request = offset_commit(group, topic_name(topic), offsets);
        let what = format!("group {group} keeps its offsets in {topic}");
        let answer = client.call(&request, OFFSET_COMMIT_VERSION).await;
        let answer = answer.map_err(|error| Failure::from(&error).at(&what))?;
        let mut partitions = answer.topics.iter().flat_map(|topic| &topic.partitions);
        let Some(refused) = partitions.find(|partition| partition.error_code != 0) else {
            continue;
        };
        let code = refused.error_code;
        let has_members = [ErrorCode::UnknownMemberId, ErrorCode::IllegalGeneration];
        if has_members.iter().any(|known| known.code() == code) {
            let what = format!("group {group} has members again and keeps its offsets in {topic}");
            return Err(Failure::new(Exit::Failed, what));
        }
        return Err(Failure::of_code(code, what, None));
    }
    Ok(())
}

async fn commit(cluster: &mut Cluster, group: &str, moves: &[Move]) -> Result<(), Failure> {
    let offsets = moves.iter().map(|moved| (moved.partition.clone(), moved.to)).collect();
    commit_offsets(cluster, group, &offsets).await
}

fn to_json(args: &ResetArgs, moves: &[Move]) -> Value {
    let moved = |moved: &Move| {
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

fn to_text(args: &ResetArgs, moves: &[Move]) -> String {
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
    let row = |moved: &Move| {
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
    fn a_change_says_what_it_means_for_the_records() {
        for (from, to, expected) in [
            (None, 5, "new"),
            (Some(5), 5, "stays"),
            (Some(5), 6, "1 record skipped"),
            (Some(5), 0, "5 records read again"),
        ] {
            let moved = Move { partition: ("t".to_owned(), 0), from, to };
            assert_eq!(moved.change(), expected);
        }
    }
}
