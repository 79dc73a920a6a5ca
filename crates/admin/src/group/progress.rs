//! Collects a group's committed offset, lag and members for each partition.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use chrono::Utc;
use serde_json::{Value, json};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::loss::{GroupLosses, totals};

use super::{
    lag::{self, ReportedRange},
    losses,
    oldest_unread::{self, OldestUnread},
    queries::{self, Group, Member},
    rebalances,
    running_reset::{self, ResetReport},
    streams,
};
use crate::{
    command_error::{Exit, Failure},
    offset_lookup::{OffsetRange, Offsets, Partition},
    text::count,
    transaction::queries::partitions_json,
};

/// The most assigned partitions that the console describes. A client may invent any number.
const CONSOLE_PARTITIONS_MAX: usize = 20_000;

/// A group with its committed offsets and the offset ranges of its partitions.
pub struct GroupProgress {
    pub group: Group,
    pub committed: Offsets,
    /// The unfinished records of a share group.
    pub share_lags: Offsets,
    pub ranges: BTreeMap<Partition, ReportedRange>,
    pub oldest_unread: OldestUnread,
    /// `None` if the broker has no list of losses.
    pub losses: Option<GroupLosses>,
    pub now_ms: i64,
    pub last_reset: ResetReport,
}

/// A group's state in one partition: one row of the output.
pub struct Row<'a> {
    pub partition: &'a Partition,
    pub committed: Option<i64>,
    pub share_lag: Option<i64>,
    pub range: ReportedRange,
    /// Only the members of a share group share a partition.
    pub members: Vec<&'a Member>,
    /// The age of the oldest unread record, if it was read.
    pub oldest_age_ms: Option<i64>,
}

impl Row<'_> {
    pub fn lag(&self) -> Option<i64> {
        self.share_lag.or(lag::of_partition(self.committed, self.range))
    }

    /// Returns the age of the oldest unread record, or 0 if there is none.
    pub fn lag_seconds(&self) -> Option<i64> {
        match self.lag()? {
            0 => Some(0),
            // A producer's clock may be ahead of ours.
            _ => Some(self.oldest_age_ms?.max(0) / 1000),
        }
    }

    /// Returns whether the partition has unread records of unknown age.
    pub fn lacks_age(&self) -> bool {
        self.lag().is_some() && self.lag_seconds().is_none()
    }

    pub fn end(&self) -> Option<i64> {
        self.range.known().map(|range| range.end)
    }

    /// Returns whether the partition has records but the group has no committed offset for it.
    pub fn lacks_commit(&self) -> bool {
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
            let why = format!(
                "group {name} has {assigned} partitions, too many for the web console to show"
            );
            return Err(
                Failure::new(Exit::Failed, why).tip("`tidelog group describe` shows the group")
            );
        }
        let (committed, share_lags) = queries::progress(cluster, name, group.kind).await?;
        let owned = group.members.iter().flat_map(|member| member.partitions.iter().cloned());
        let partitions: BTreeSet<Partition> = committed.keys().cloned().chain(owned).collect();
        let offsets = committed.iter().map(|(partition, offset)| (partition, *offset));
        let ranges = queries::offset_ranges(cluster, &partitions, offsets).await?;
        let oldest_unread = oldest_unread::find(cluster, &first_unread(&committed, &ranges)).await;
        let last_reset = running_reset::last_reset(cluster, name).await?.unwrap_or_default();
        let losses = losses::of_group(cluster, name).await?;
        let now_ms = Utc::now().timestamp_millis();
        Ok(GroupProgress {
            losses,
            last_reset,
            group,
            committed,
            share_lags,
            ranges,
            oldest_unread,
            now_ms,
        })
    }

    pub fn rows(&self) -> Vec<Row<'_>> {
        let mut owners: BTreeMap<&Partition, Vec<&Member>> = BTreeMap::new();
        for member in &self.group.members {
            member.partitions.iter().for_each(|it| owners.entry(it).or_default().push(member));
        }
        let row = |partition| Row {
            partition,
            committed: self.committed.get(partition).copied(),
            share_lag: self.share_lags.get(partition).copied(),
            range: self.ranges[partition],
            members: owners.get(partition).cloned().unwrap_or_default(),
            oldest_age_ms: (self.oldest_unread.timestamps_ms.get(partition))
                .map(|timestamp_ms| self.now_ms - timestamp_ms),
        };
        let is_relevant = |row: &Row<'_>| {
            let may_have_records = row.lacks_commit() || row.range == ReportedRange::Unknown;
            row.committed.is_some() || !row.members.is_empty() || may_have_records
        };
        self.ranges.keys().map(row).filter(is_relevant).collect()
    }

    /// Describes what the group has missed, or is about to miss.
    pub fn warnings(&self) -> Vec<String> {
        if let Some(losses) = &self.losses {
            let shutdown = streams::shutdown_reason(&self.group);
            let shutdown =
                shutdown.map(|it| format!("{it}. To end it, {}", streams::SHUTDOWN_REMEDY));
            return shutdown.into_iter().chain(losses::sentences(losses)).collect();
        }
        let missed = self.rows().iter().filter(|row| row.has_missed_records()).count();
        let partitions = count(missed as u64, "partition");
        let text = format!("records deleted before the group read them: in {partitions}");
        Vec::from_iter((missed > 0).then_some(text))
    }

    /// Returns the commands that let the group read what it may have skipped.
    pub fn resets(&self) -> Vec<String> {
        let entries = self.losses.iter().flat_map(|it| totals(&it.recorded));
        entries.filter_map(|it| losses::reset_command(&it)).collect()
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
        // leaders or commits are missing.
        let known: i64 = rows.iter().filter_map(Row::lag).sum();
        let lag = is_complete(&rows).then_some(known);
        let has_ages = lag.is_some() && !rows.iter().any(Row::lacks_age);
        let json = json!({
            "group": self.group.name,
            "state": self.group.state,
            "type": self.group.kind,
            "lag": lag,
            "lag_at_least": known,
            "last_reset": running_reset::to_json(&self.group.name, &self.last_reset),
            "lag_seconds": rows.iter().filter_map(Row::lag_seconds).max().filter(|_| has_ages),
            "partitions_without_commit": rows.iter().filter(|row| row.lacks_commit()).count(),
            "losses": self.losses.as_ref().map(|it| &it.recorded),
            "warnings": self.warnings(),
            "rebalances": rebalances::to_json(&self.last_reset.rebalances),
            "resets": self.resets(),
            "members": self.group.members.iter().map(member).collect::<Vec<_>>(),
            "partitions": rows.iter().map(partition).collect::<Vec<_>>(),
        });
        streams::with_tasks(&self.group, json)
    }
}

/// Returns the offset of the first unread record in each partition that has one, largest lag first.
pub fn first_unread<'a>(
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

/// Returns whether the lags of the rows add up to the group's whole lag.
pub fn is_complete(rows: &[Row<'_>]) -> bool {
    count_unknown(rows) == 0 && !rows.iter().any(Row::lacks_commit)
}

/// Counts the partitions whose offset range is unknown.
pub fn count_unknown(rows: &[Row<'_>]) -> usize {
    rows.iter().filter(|row| row.range == ReportedRange::Unknown).count()
}
