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
pub(crate) struct OffsetChange {
    partition: Partition,
    from: Option<i64>,
    to: i64,
}

impl OffsetChange {
    pub fn to_json(&self) -> Value {
        json!({
            "topic": self.partition.0,
            "partition": self.partition.1,
            "from": self.from,
            "to": self.to,
            "change": self.change(),
        })
    }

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
    let found = EmptyGroup::find(&mut cluster, &args.group, args.create).await;
    let group = found.map_err(|failure| match failure {
        Failure::Message { exit: Exit::NotFound, .. } => {
            failure.append_tip("--create makes a new one")
        }
        _ => failure,
    })?;
    let moves = group.plan(&mut cluster, &args.topic, &args.partition, args.to).await?;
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
    group.commit(&mut cluster, &offsets).await?;
    if args.output == Output::Table {
        output::text(&format!("moved group {}\n", printable(&args.group)))?;
    }
    Ok(())
}

/// A group that had no members when it was described.
pub(crate) struct EmptyGroup<'a> {
    name: &'a str,
    kind: &'static str,
}

impl<'a> EmptyGroup<'a> {
    /// Fails if the group has members, or if it doesn't exist and may not be created.
    pub async fn find(
        cluster: &mut Cluster,
        name: &'a str,
        may_create: bool,
    ) -> Result<Self, Failure> {
        let kind = match queries::describe(cluster, name).await? {
            Some(group) => {
                require_empty(&group, "reset the group's offsets").map(|()| group.kind)?
            }
            None if may_create => "classic",
            None => return Err(queries::unknown_group(cluster, name).await),
        };
        Ok(EmptyGroup { name, kind })
    }

    /// Resolves `to` in the `requested` partitions of each topic, or in all of them.
    pub async fn plan(
        &self,
        cluster: &mut Cluster,
        topics: &[String],
        requested: &[i32],
        to: Position,
    ) -> Result<Vec<OffsetChange>, Failure> {
        let (committed, _) = queries::progress(cluster, self.name, self.kind).await?;
        cluster.find_topics(topics).await?;
        let mut partitions = Vec::new();
        for topic in topics {
            partitions.extend(select_partitions(cluster, topic, requested)?);
        }
        let ranges =
            offset_lookup::offset_ranges(cluster, &partitions, Isolation::ReadUncommitted).await?;
        let targets = offset_lookup::resolve(cluster, &ranges, to).await?;
        Ok(targets
            .into_iter()
            .map(|(partition, to)| {
                let from = committed.get(&partition).copied();
                OffsetChange { partition, from, to }
            })
            .collect())
    }

    pub async fn commit(&self, cluster: &mut Cluster, offsets: &Offsets) -> Result<(), Failure> {
        match self.kind {
            share::SHARE => share::reset(cluster, self.name, offsets).await,
            _ => commit_offsets(cluster, self.name, offsets).await,
        }
    }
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
    let partitions: Vec<Value> = moves.iter().map(OffsetChange::to_json).collect();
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
