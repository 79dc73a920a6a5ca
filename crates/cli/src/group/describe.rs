//! `tidelog group describe`: a group's committed offset, lag and member for each partition.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use chrono::Utc;
use serde_json::{Value, json};
use tidelog_client::Cluster;

use super::{
    DescribeArgs,
    lag::{self, ReportedRange},
    oldest_unread::{self, OldestUnread},
    queries::{self, Group, Member},
};
use crate::{
    cluster_connection::connect,
    command_error::{Exit, Failure},
    common_args::Output,
    offset_lookup::{OffsetRange, Offsets, Partition},
    output::{self, Align, NONE, abbreviated_list, count, format_json, format_table, printable},
    transaction::{queries::partitions_json, show_age},
    watch,
};

/// The most assigned partitions that the console describes. A client may invent any number.
const CONSOLE_PARTITIONS_MAX: usize = 20_000;

/// A group with its committed offsets and the offset ranges of its partitions.
pub(crate) struct GroupProgress {
    group: Group,
    committed: Offsets,
    /// The unfinished records of a share group.
    share_lags: Offsets,
    ranges: BTreeMap<Partition, ReportedRange>,
    oldest_unread: OldestUnread,
    now_ms: i64,
}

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
        Output::Table => all.iter().map(GroupProgress::to_text).collect::<Vec<_>>().join("\n"),
    })
}

/// A group's state in one partition: one row of the output.
struct Row<'a> {
    partition: &'a Partition,
    committed: Option<i64>,
    share_lag: Option<i64>,
    range: ReportedRange,
    /// Only the members of a share group share a partition.
    members: Vec<&'a Member>,
    /// The age of the oldest unread record, if it was read.
    oldest_age_ms: Option<i64>,
}

impl Row<'_> {
    fn lag(&self) -> Option<i64> {
        self.share_lag.or(lag::of_partition(self.committed, self.range))
    }

    /// Returns the age of the oldest unread record, or 0 if there is none.
    fn lag_seconds(&self) -> Option<i64> {
        match self.lag()? {
            0 => Some(0),
            // A producer's clock may be ahead of ours.
            _ => Some(self.oldest_age_ms?.max(0) / 1000),
        }
    }

    /// Returns whether the partition has unread records of unknown age.
    fn lacks_age(&self) -> bool {
        self.lag().is_some() && self.lag_seconds().is_none()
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
    pub async fn fetch(cluster: &mut Cluster, name: &str) -> Result<GroupProgress, Failure> {
        let Some(group) = queries::describe(cluster, name).await? else {
            return Err(queries::unknown_group(cluster, name).await);
        };
        let assigned: usize = group.members.iter().map(|member| member.partitions.len()).sum();
        if cluster.is_relayed() && assigned > CONSOLE_PARTITIONS_MAX {
            let why = format!("group {name} has {assigned} partitions, too many for a page");
            return Err(Failure::new(Exit::Failed, why).tip("`tidelog group describe` shows it"));
        }
        let (committed, share_lags) = queries::progress(cluster, name, group.kind).await?;
        let owned = group.members.iter().flat_map(|member| member.partitions.iter().cloned());
        let partitions: BTreeSet<Partition> = committed.keys().cloned().chain(owned).collect();
        let offsets = committed.iter().map(|(partition, offset)| (partition, *offset));
        let ranges = queries::offset_ranges(cluster, &partitions, offsets).await?;
        let oldest_unread = oldest_unread::find(cluster, &first_unread(&committed, &ranges)).await;
        let now_ms = Utc::now().timestamp_millis();
        Ok(GroupProgress { group, committed, share_lags, ranges, oldest_unread, now_ms })
    }

    fn rows(&self) -> Vec<Row<'_>> {
        let mut owners: BTreeMap<&Partition, Vec<&Member>> = BTreeMap::new();
        for member in &self.group.members {
            member.partitions.iter().for_each(|it| owners.entry(it).or_default().push(member));
        }
        let partitions: BTreeSet<&Partition> =
            self.committed.keys().chain(owners.keys().copied()).collect();
        let row = |partition| Row {
            partition,
            committed: self.committed.get(partition).copied(),
            share_lag: self.share_lags.get(partition).copied(),
            range: self.ranges[partition],
            members: owners.get(partition).cloned().unwrap_or_default(),
            oldest_age_ms: (self.oldest_unread.timestamps_ms.get(partition))
                .map(|timestamp_ms| self.now_ms - timestamp_ms),
        };
        partitions.into_iter().map(row).collect()
    }

    pub fn to_json(&self) -> Value {
        let rows = self.rows();
        let partition = |row: &Row<'_>| {
            json!({
                "topic": row.partition.0,
                "partition": row.partition.1,
                "committed": row.committed,
                "start": row.range.known().map(|range| range.start),
                "end": row.end(),
                "lag": row.lag(),
                "lag_seconds": row.lag_seconds(),
                "member": row.members.first().map(|member| &member.id),
            })
        };
        let member = |member: &Member| {
            json!({
                "id": member.id,
                "client_id": member.client_id,
                "host": member.host,
                "partitions": partitions_json(&Vec::from_iter(member.partitions.iter().cloned())),
            })
        };
        // Report no total if any lag is unknown: monitoring must not see the sum drop because
        // leaders are missing.
        let lag =
            (count_unknown(&rows) == 0).then(|| rows.iter().filter_map(Row::lag).sum::<i64>());
        let has_ages = lag.is_some() && !rows.iter().any(Row::lacks_age);
        json!({
            "group": self.group.name,
            "state": self.group.state,
            "type": self.group.kind,
            "lag": lag,
            "lag_seconds": rows.iter().filter_map(Row::lag_seconds).max().filter(|_| has_ages),
            "partitions_without_commit": rows.iter().filter(|row| row.lacks_commit()).count(),
            "members": self.group.members.iter().map(member).collect::<Vec<_>>(),
            "partitions": rows.iter().map(partition).collect::<Vec<_>>(),
        })
    }

    fn to_text(&self) -> String {
        let (group, rows) = (&self.group, self.rows());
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
        text += &self.age_text(&rows);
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
        text + &format_table(&columns, rows.iter().map(row))
    }

    /// Describes the age of the oldest unread record, and why it may be unknown.
    fn age_text(&self, rows: &[Row<'_>]) -> String {
        let mut text = String::new();
        let lagging = rows.iter().filter(|row| row.lag() > Some(0));
        if let Some(seconds) = lagging.filter_map(Row::lag_seconds).max() {
            let is_partial = count_unknown(rows) > 0 || rows.iter().any(Row::lacks_age);
            let bound = if is_partial { "at least " } else { "" };
            let age = show_age(Duration::from_secs(seconds.unsigned_abs()));
            text += &format!("the oldest unread record is {bound}{age} old\n");
        }
        let refused = Vec::from_iter(&self.oldest_unread.refused_topics);
        if !refused.is_empty() {
            let topics = printable(&abbreviated_list(&refused));
            text += &format!("the lag in seconds needs the right to read {topics}\n");
        }
        text
    }
}

/// Returns the offset of the first unread record in each partition that has one, largest lag first.
fn first_unread<'a>(
    committed: &'a Offsets,
    ranges: &BTreeMap<Partition, ReportedRange>,
) -> Vec<(&'a Partition, i64)> {
    let lagging = committed.iter().filter_map(|(partition, offset)| {
        let range = ranges[partition];
        let lag = lag::of_partition(Some(*offset), range).filter(|lag| *lag > 0)?;
        Some((Reverse(lag), partition, range.known()?.start.max(*offset)))
    });
    let lagging: BTreeSet<_> = lagging.collect();
    lagging.into_iter().map(|(_, partition, offset)| (partition, offset)).collect()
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
            share_lags: Offsets::new(),
            oldest_unread: OldestUnread::default(),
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
        assert!(progress.to_text().contains("record is at least 1m 30s old\n"));
        progress.oldest_unread.timestamps_ms.insert(partition(2), 200_000);
        assert_eq!(seconds(&progress), json!([90, [0, 90, 0]]));
        assert!(progress.to_text().contains("record is 1m 30s old\n"));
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
            "lag_seconds": null, "member": "m",
        });
        assert_eq!(json["partitions"][1], partition);
    }
}
