//! `tidelog group describe`: a group's committed offset, lag and member for each partition.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    DescribeArgs,
    lag::{self, ReportedRange},
    queries::{self, Group, Member},
};
use crate::{
    cluster_connection::connect,
    command_error::Failure,
    common_args::Output,
    offset_lookup::{OffsetRange, Offsets, Partition},
    output::{self, Align, NONE, count, format_table, printable},
};

/// A group with its committed offsets and the offset ranges of its partitions.
struct GroupProgress {
    group: Group,
    committed: Offsets,
    ranges: BTreeMap<Partition, ReportedRange>,
}

pub(super) async fn run(args: &DescribeArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    let mut all = Vec::new();
    for name in &args.groups {
        let Some(group) = queries::describe(&mut cluster, name).await? else {
            return Err(queries::unknown_group(&mut cluster, name).await);
        };
        let committed = queries::committed(&mut cluster, name).await?;
        let owned = group.members.iter().flat_map(|member| member.partitions.iter().cloned());
        let partitions: BTreeSet<Partition> = committed.keys().cloned().chain(owned).collect();
        let offsets = committed.iter().map(|(partition, offset)| (partition, *offset));
        let ranges = queries::offset_ranges(&mut cluster, &partitions, offsets).await?;
        all.push(GroupProgress { group, committed, ranges });
    }
    match args.output {
        Output::Json => output::json(&all.iter().map(GroupProgress::to_json).collect()),
        Output::Table => {
            let texts: Vec<String> = all.iter().map(GroupProgress::to_text).collect();
            output::text(&texts.join("\n"))
        }
    }
}

/// A group's state in one partition: one row of the output.
struct Row<'a> {
    partition: &'a Partition,
    committed: Option<i64>,
    range: ReportedRange,
    member: Option<&'a Member>,
}

impl Row<'_> {
    fn lag(&self) -> Option<i64> {
        lag::of_partition(self.committed, self.range)
    }

    fn end(&self) -> Option<i64> {
        self.range.known().map(|range| range.end)
    }

    /// Returns whether the partition has records but the group has no committed offset for it.
    fn lacks_commit(&self) -> bool {
        self.committed.is_none() && self.range.known().is_some_and(OffsetRange::has_records)
    }

    /// Returns whether records were deleted before the group read them.
    fn has_missed_records(&self) -> bool {
        let start = self.range.known().map(|range| range.start);
        self.committed.is_some_and(|offset| start.is_some_and(|start| offset < start))
    }
}

impl GroupProgress {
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
            range: self.ranges[partition],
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
                "start": row.range.known().map(|range| range.start),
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
        // Report no total if any lag is unknown: monitoring must not see the sum drop because
        // leaders are missing.
        let lag =
            (count_unknown(&rows) == 0).then(|| rows.iter().filter_map(Row::lag).sum::<i64>());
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
        let lag = match lag::of_group(rows.iter().map(|row| (row.committed, row.range))) {
            Some(lag) => format!("{} behind", count(lag, "record")),
            None if known > 0 => format!("at least {} behind", count(known, "record")),
            None => "lag unknown".to_owned(),
        };
        let members = count(group.members.len() as u64, "member");
        let state = group.state.to_lowercase();
        let mut text = format!("{}: {lag}, {members}, {state}\n", printable(&group.name));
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
        let missed = rows.iter().filter(|row| row.has_missed_records()).count();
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

/// Counts the partitions whose offset range is unknown.
fn count_unknown(rows: &[Row<'_>]) -> usize {
    rows.iter().filter(|row| row.range == ReportedRange::Unknown).count()
}

#[cfg(test)]
mod tests {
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
            group: Group { name, state, kind: "classic", members: vec![member] },
            committed: numbered()
                .filter_map(|(key, (offset, ..))| Some((key, (*offset)?)))
                .collect(),
            ranges: numbered()
                .map(|(key, (_, start, end))| {
                    (key, ReportedRange::Known(OffsetRange { start: *start, end: *end }))
                })
                .collect(),
        }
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
            let text = progress(partitions).to_text();
            assert!(text.starts_with(&expected), "{expected}, but: {text}");
        }
    }

    #[test]
    fn a_lag_is_unknown_while_a_partition_cannot_be_reached() {
        let mut progress = progress(&[(Some(3), 0, 5), (Some(3), 0, 500)]);
        progress.ranges.insert(("t".to_owned(), 1), ReportedRange::Unknown);
        let text = progress.to_text();
        let expected = "g: at least 2 records behind, 1 member, stable\n\
                        lag unknown in 1 partition that cannot be reached\nTOPIC";
        assert!(text.starts_with(expected), "{text}");
        let json = progress.to_json();
        assert_eq!((&json["lag"], &json["partitions"][1]["lag"]), (&Value::Null, &Value::Null));
    }

    #[test]
    fn json_has_the_total_lag_and_the_number_of_partitions_it_omits() {
        let json = progress(&[(None, 0, 500), (Some(10), 60, 100)]).to_json();
        assert_eq!((&json["lag"], &json["partitions_without_commit"]), (&json!(40), &json!(1)));
        let partition = json!({
            "topic": "t", "partition": 1, "committed": 10, "start": 60, "end": 100, "lag": 40,
            "member": "m",
        });
        assert_eq!(json["partitions"][1], partition);
    }
}
