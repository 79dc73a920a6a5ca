//! How far a group is in each partition, and who reads it.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    DescribeArgs,
    ask::{self, Group, Member},
    lag::{self, ToldReach},
};
use crate::{
    args::Output,
    cluster::connect,
    failure::Failure,
    offsets::{Offsets, Partition, Reach},
    output::{self, Align, NONE, count, format_table},
};

/// What is known of a group.
struct Progress {
    group: Group,
    committed: Offsets,
    reaches: BTreeMap<Partition, ToldReach>,
}

pub(super) async fn run(args: &DescribeArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let mut all = Vec::new();
    for name in &args.groups {
        let Some(group) = ask::describe(&mut cluster, name).await? else {
            return Err(ask::no_group(&mut cluster, name).await);
        };
        let committed = ask::committed(&mut cluster, name).await?;
        let owned = group.members.iter().flat_map(|member| member.partitions.iter().cloned());
        let partitions: BTreeSet<Partition> = committed.keys().cloned().chain(owned).collect();
        let reaches = ask::reaches(&mut cluster, &partitions).await?;
        all.push(Progress { group, committed, reaches });
    }
    match args.output {
        Output::Json => output::json(&all.iter().map(Progress::to_json).collect()),
        Output::Table => {
            let texts: Vec<String> = all.iter().map(Progress::to_text).collect();
            output::text(&texts.join("\n"))
        }
    }
}

/// A group in one partition.
struct Row<'a> {
    partition: &'a Partition,
    committed: Option<i64>,
    reach: ToldReach,
    member: Option<&'a Member>,
}

impl Row<'_> {
    fn lag(&self) -> Option<i64> {
        lag::of_partition(self.committed, self.reach)
    }

    fn end(&self) -> Option<i64> {
        self.reach.known().map(|reach| reach.end)
    }

    /// Whether there are records, and nobody knows which of them the group has read.
    fn lacks_commit(&self) -> bool {
        self.committed.is_none() && self.reach.known().is_some_and(Reach::has_records)
    }

    /// Whether records were deleted that the group had not read.
    fn has_missed_some(&self) -> bool {
        let start = self.reach.known().map(|reach| reach.start);
        self.committed.is_some_and(|offset| start.is_some_and(|start| offset < start))
    }
}

impl Progress {
    fn rows(&self) -> Vec<Row<'_>> {
        let members = self.group.members.iter();
        let owners: BTreeMap<&Partition, &Member> = members
            .flat_map(|member| member.partitions.iter().map(move |partition| (partition, member)))
            .collect();
        let partitions: BTreeSet<&Partition> =
            self.committed.keys().chain(owners.keys().copied()).collect();
        let row = |partition| Row {
            partition,
            committed: self.committed.get(partition).copied(),
            reach: self.reaches[partition],
            member: owners.get(partition).copied(),
        };
        partitions.into_iter().map(row).collect()
    }

    fn to_json(&self) -> Value {
        let rows = self.rows();
        let partition = |row: &Row<'_>| {
            json!({
                "topic": row.partition.0,
                "partition": row.partition.1,
                "committed": row.committed,
                "start": row.reach.known().map(|reach| reach.start),
                "end": row.end(),
                "lag": row.lag(),
                "member": row.member.map(|member| &member.id),
            })
        };
        let member = |member: &Member| {
            json!({
                "id": member.id,
                "client_id": member.client_id,
                "host": member.host,
            })
        };
        // Programs that watch the sum must not see it fall because leaders are missing.
        let lag =
            (how_many_unknown(&rows) == 0).then(|| rows.iter().filter_map(Row::lag).sum::<i64>());
        json!({
            "group": self.group.name,
            "state": self.group.state,
            "type": self.group.kind,
            "lag": lag,
            "partitions_without_commit": rows.iter().filter(|row| row.lacks_commit()).count(),
            "members": self.group.members.iter().map(member).collect::<Vec<_>>(),
            "partitions": rows.iter().map(partition).collect::<Vec<_>>(),
        })
    }

    fn to_text(&self) -> String {
        let (group, rows) = (&self.group, self.rows());
        let known: i64 = rows.iter().filter_map(Row::lag).sum();
        let lag = match lag::of_group(rows.iter().map(|row| (row.committed, row.reach))) {
            Some(lag) => format!("{} behind", count(lag, "record")),
            None if known > 0 => format!("at least {} behind", count(known, "record")),
            None => "lag unknown".to_owned(),
        };
        let members = count(group.members.len() as u64, "member");
        let state = group.state.to_lowercase();
        let mut text = format!("{}: {lag}, {members}, {state}\n", group.name);
        match rows.iter().filter(|row| row.lacks_commit()).count() {
            _ if rows.is_empty() => text += "nothing committed yet\n",
            0 => {}
            lack => {
                text += &format!("nothing committed yet in {}\n", count(lack as u64, "partition"));
            }
        }
        let unknown = how_many_unknown(&rows);
        if unknown > 0 {
            let partitions = count(unknown as u64, "partition");
            text += &format!("lag unknown in {partitions} that cannot be reached\n");
        }
        let missed = rows.iter().filter(|row| row.has_missed_some()).count();
        if missed > 0 {
            let partitions = count(missed as u64, "partition");
            text += &format!("records deleted before the group read them: in {partitions}\n");
        }
        let idle = group.members.iter().filter(|member| member.partitions.is_empty());
        let idle: Vec<String> = idle.map(Member::show).collect();
        if !idle.is_empty() {
            text += &format!("without a partition: {}\n", idle.join(", "));
        }
        if rows.is_empty() {
            return text;
        }
        let columns = [
            ("topic", Align::Left),
            ("partition", Align::Right),
            ("committed", Align::Right),
            ("end", Align::Right),
            ("lag", Align::Right),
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
                row.member.map_or(NONE.to_owned(), Member::show),
            ]
        };
        text + &format_table(&columns, rows.iter().map(row))
    }
}

/// In how many partitions nobody tells how many records there are.
fn how_many_unknown(rows: &[Row<'_>]) -> usize {
    rows.iter().filter(|row| row.reach == ToldReach::Unknown).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a group has committed in each partition of a topic, and how far that one reaches.
    fn progress(partitions: &[(Option<i64>, i64, i64)]) -> Progress {
        let numbered = || (0..).map(|number| ("t".to_owned(), number)).zip(partitions);
        let member = Member {
            id: "m".to_owned(),
            client_id: "c".to_owned(),
            host: "h".to_owned(),
            partitions: numbered().map(|(partition, _)| partition).collect(),
        };
        let (name, state) = ("g".to_owned(), "Stable".to_owned());
        Progress {
            group: Group { name, state, kind: "classic", members: vec![member] },
            committed: numbered().filter_map(|(at, (offset, ..))| Some((at, (*offset)?))).collect(),
            reaches: numbered()
                .map(|(at, (_, start, end))| {
                    (at, ToldReach::Known(Reach { start: *start, end: *end }))
                })
                .collect(),
        }
    }

    #[test]
    fn a_group_says_what_it_has_not_committed_and_what_it_has_missed() {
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
            let said = progress(partitions).to_text();
            assert!(said.starts_with(&expected), "{expected}, but: {said}");
        }
    }

    #[test]
    fn a_lag_is_unknown_while_a_partition_cannot_be_reached() {
        let mut progress = progress(&[(Some(3), 0, 5), (Some(3), 0, 500)]);
        progress.reaches.insert(("t".to_owned(), 1), ToldReach::Unknown);
        let said = progress.to_text();
        let expected = "g: at least 2 records behind, 1 member, stable\n\
                        lag unknown in 1 partition that cannot be reached\nTOPIC";
        assert!(said.starts_with(expected), "{said}");
        let told = progress.to_json();
        assert_eq!((&told["lag"], &told["partitions"][1]["lag"]), (&Value::Null, &Value::Null));
    }

    #[test]
    fn programs_get_a_number_and_how_many_partitions_it_leaves_out() {
        let told = progress(&[(None, 0, 500), (Some(10), 60, 100)]).to_json();
        assert_eq!((&told["lag"], &told["partitions_without_commit"]), (&json!(40), &json!(1)));
        let partition = json!({
            "topic": "t", "partition": 1, "committed": 10, "start": 60, "end": 100, "lag": 40,
            "member": "m",
        });
        assert_eq!(told["partitions"][1], partition);
    }
}
