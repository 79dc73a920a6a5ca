//! Collects a group's committed offset, lag and members for each partition.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use tidelog_client::Cluster;
use tidelog_protocol::extensions::{
    group_reset::GroupReport,
    loss::{ListedLoss, totals},
};

use super::{
    batch::GroupBatch,
    lag::{GroupLag, Logs, Needed, Positions},
    losses,
    queries::{self, Group, GroupOffsets, Member},
    rebalances::Rebalance,
    running_reset::LastReset,
    share::SHARE,
    streams::{self, MemberTasks, StreamsState},
};
use crate::{
    advice,
    advice::{Advice, ConnectionFlags, SuggestedCommand, suggest},
    command_error::{Exit, Failure},
    offset_lookup::Partition,
    text::{abbreviated_list, count},
};

/// The most assigned partitions that the console describes. A client may invent any number.
const CONSOLE_PARTITIONS_MAX: usize = 20_000;
/// A coordinator omits the offsets in topics that the user may not describe.
const NO_COMMIT: &str = "nothing committed yet in a topic that this user may see";

/// The result of `tidelog group describe` for one group.
#[derive(Debug, Serialize)]
pub struct GroupProgress {
    pub group: String,
    pub state: String,
    #[serde(rename = "type")]
    pub kind: &'static str,
    #[serde(flatten)]
    pub lag: GroupLag,
    pub partitions_without_commit: usize,
    pub last_reset: Option<LastReset>,
    /// Whether the group only looks empty, because a reset has just removed its members.
    pub members_rejoining: bool,
    /// `None` if the broker has no list of losses.
    pub losses: Option<Vec<ListedLoss>>,
    /// What the group has missed, or is about to miss.
    pub warnings: Vec<Advice>,
    /// The commands that let the group read what it may have skipped.
    pub resets: Vec<SuggestedCommand>,
    pub rebalances: Vec<Rebalance>,
    pub members: Vec<MemberRow>,
    pub partitions: Vec<PartitionRow>,
    #[serde(flatten)]
    pub streams: Option<StreamsState>,
    /// Why the lag or its age is unknown, or only a lower bound.
    #[serde(skip)]
    pub lag_notes: Vec<String>,
}

/// A member, with its tasks if it belongs to a Streams group.
#[derive(Debug, Serialize)]
pub struct MemberRow {
    #[serde(flatten)]
    pub member: Member,
    #[serde(flatten)]
    pub tasks: Option<MemberTasks>,
}

/// A group's state in one partition.
#[derive(Debug, Serialize)]
pub struct PartitionRow {
    pub topic: String,
    pub partition: i32,
    pub committed: Option<i64>,
    pub start: Option<i64>,
    pub end: Option<i64>,
    #[serde(flatten)]
    pub lag: GroupLag,
    /// The member id of the first owner, and its client id and host.
    pub member: Option<String>,
    pub client_id: Option<String>,
    pub host: Option<String>,
    /// Only the members of a share group share a partition.
    pub owners: usize,
}

/// What a group's coordinator has reported.
struct GroupFacts {
    group: Group,
    offsets: GroupOffsets,
    positions: Positions,
    report: GroupReport,
}

impl GroupProgress {
    /// Describes the groups in the order of their names. Fails if one of them doesn't exist.
    pub async fn fetch(
        cluster: &mut Cluster,
        names: &[String],
    ) -> Result<Vec<GroupProgress>, Failure> {
        let mut facts = BTreeMap::new();
        for batch in GroupBatch::find(cluster, names.iter().map(String::as_str)).await? {
            let groups = queries::existing(cluster, &batch).await?;
            groups.values().try_for_each(|group| check_size(cluster, group))?;
            let is_share_group = |name: &str| groups[name].kind == SHARE;
            let offsets = batch.offsets(cluster, cluster.retry.start(), is_share_group).await;
            let reports = batch.reports(cluster).await?;
            let results = offsets.into_values().zip(reports);
            for ((name, group), (offsets, report)) in groups.into_iter().zip(results) {
                facts.insert(name, GroupFacts::new(group, offsets?, report));
            }
        }
        let positions = Vec::from_iter(facts.values().map(|facts| &facts.positions));
        let logs = Logs::fetch(cluster, &positions, Needed::RecordsAndAges).await?;
        Ok(names.iter().map(|name| GroupProgress::new(&facts[name.as_str()], &logs)).collect())
    }

    /// Makes the suggested commands reach the cluster.
    #[must_use]
    pub fn with_flags(mut self, flags: &ConnectionFlags) -> GroupProgress {
        self.warnings = self.warnings.into_iter().map(|it| it.with_flags(flags)).collect();
        self.resets = self.resets.into_iter().map(|it| it.with_flags(flags)).collect();
        if let Some(reset) = &mut self.last_reset {
            reset.undo = reset.undo.take().map(|undo| undo.with_flags(flags));
        }
        self
    }

    fn new(facts: &GroupFacts, logs: &Logs) -> GroupProgress {
        let GroupFacts { group, positions, report, .. } = facts;
        let partitions = partition_rows(facts, logs);
        let recorded = report.losses.as_ref().map(|losses| losses.recorded.clone());
        let entries = totals(recorded.as_deref().unwrap_or_default());
        let members = group.members.iter().enumerate().map(|(index, member)| MemberRow {
            member: member.clone(),
            tasks: MemberTasks::of(group, index),
        });
        GroupProgress {
            group: group.name.clone(),
            state: group.state.clone(),
            kind: group.kind,
            lag: logs.total(positions),
            partitions_without_commit: partitions.iter().filter(|it| it.lacks_commit()).count(),
            last_reset: LastReset::of(&group.name, &report.last_reset),
            members_rejoining: report.last_reset.awaits_members,
            losses: recorded,
            warnings: warnings(facts, &partitions),
            resets: entries.iter().filter_map(losses::reset_command).collect(),
            rebalances: report.last_reset.rebalances.iter().map(Rebalance::from).collect(),
            members: members.collect(),
            streams: StreamsState::of(group),
            lag_notes: lag_notes(facts, &partitions, logs),
            partitions,
        }
    }
}

impl GroupFacts {
    fn new(group: Group, offsets: GroupOffsets, report: GroupReport) -> GroupFacts {
        let mut positions = Positions::new(&offsets, &group.members);
        positions.add_bounds(&report.latest_starts);
        GroupFacts { group, offsets, positions, report }
    }
}

impl PartitionRow {
    /// Returns the owner's client id and host, or the number of owners if there are several.
    pub fn owner(&self) -> Option<String> {
        match (self.owners, &self.client_id, &self.host) {
            (1, Some(client_id), Some(host)) => Some(format!("{client_id} at {host}")),
            (0 | 1, ..) => None,
            (owners, ..) => Some(count(owners as u64, "member")),
        }
    }

    fn name(&self) -> String {
        format!("{}-{}", self.topic, self.partition)
    }

    /// Returns whether the partition has records but the group has no committed offset for it.
    fn lacks_commit(&self) -> bool {
        self.committed.is_none() && self.start < self.end
    }
}

fn check_size(cluster: &Cluster, group: &Group) -> Result<(), Failure> {
    let assigned: usize = group.members.iter().map(|member| member.partitions.len()).sum();
    if !cluster.is_relayed() || assigned <= CONSOLE_PARTITIONS_MAX {
        return Ok(());
    }
    let name = &group.name;
    let why =
        format!("group {name} has {assigned} partitions, too many for the web console to show");
    let tip = advice![suggest("group describe").operand(name), " shows the group"];
    Err(Failure::new(Exit::Failed, why).tip(tip))
}

/// Returns the group's partitions, and the others of its topics that may have records.
fn partition_rows(facts: &GroupFacts, logs: &Logs) -> Vec<PartitionRow> {
    let GroupFacts { group, offsets, positions, .. } = facts;
    let mut owners: BTreeMap<&Partition, Vec<&Member>> = BTreeMap::new();
    for member in &group.members {
        member.partitions.iter().for_each(|it| owners.entry(it).or_default().push(member));
    }
    let mut partitions = BTreeSet::from_iter(positions.partitions.keys().cloned());
    for topic in positions.topics() {
        partitions.extend(logs.with_records(topic).iter().map(|index| (topic.clone(), *index)));
    }
    let row = |partition: Partition| {
        let owners = owners.get(&partition).map_or(&[][..], Vec::as_slice);
        let range = logs.range(&partition);
        PartitionRow {
            committed: offsets.committed.get(&partition).copied(),
            start: range.map(|range| range.start),
            end: range.map(|range| range.end),
            lag: logs.lag(&partition, positions.partitions.get(&partition).copied().flatten()),
            member: owners.first().map(|member| member.id.clone()),
            client_id: owners.first().map(|member| member.client_id.clone()),
            host: owners.first().map(|member| member.host.clone()),
            owners: owners.len(),
            topic: partition.0,
            partition: partition.1,
        }
    };
    partitions.into_iter().map(row).collect()
}

fn lag_notes(facts: &GroupFacts, rows: &[PartitionRow], logs: &Logs) -> Vec<String> {
    let mut notes = Vec::new();
    if rows.is_empty() {
        notes.push(NO_COMMIT.to_owned());
    }
    let names = Vec::from_iter(rows.iter().filter(|it| it.lacks_commit()).map(PartitionRow::name));
    if !names.is_empty() {
        let partitions = count(names.len() as u64, "partition");
        notes.push(format!("nothing committed yet in {partitions}: {}", abbreviated_list(&names)));
    }
    let unreachable = rows.iter().filter(|row| {
        row.end.is_none() && logs.is_unreachable(&(row.topic.clone(), row.partition))
    });
    let names = Vec::from_iter(unreachable.map(PartitionRow::name));
    if !names.is_empty() {
        let (partitions, names) =
            (count(names.len() as u64, "partition"), abbreviated_list(&names));
        notes.push(format!("lag unknown in {partitions} that cannot be reached: {names}"));
    }
    let mut refused = facts.positions.topics();
    refused.retain(|topic| logs.first.refused_topics.contains(*topic));
    if !refused.is_empty() {
        let topics = abbreviated_list(&refused);
        notes.push(format!("showing the lag in seconds needs the right to read {topics}"));
    }
    notes
}

fn warnings(GroupFacts { group, report, .. }: &GroupFacts, rows: &[PartitionRow]) -> Vec<Advice> {
    if let Some(losses) = &report.losses {
        let shutdown = streams::shutdown_reason(group);
        let shutdown = shutdown.map(|it| advice![it, ". To end it, ", streams::SHUTDOWN_REMEDY]);
        return shutdown.into_iter().chain(losses::sentences(losses)).collect();
    }
    let missed = rows.iter().filter(|row| row.committed.is_some() && row.committed < row.start);
    match missed.count() {
        0 => Vec::new(),
        missed => {
            let partitions = count(missed as u64, "partition");
            vec![format!("records deleted before the group read them: in {partitions}").into()]
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use serde_json::json;
    use tidelog_protocol::extensions::group_lag::FirstUnread;

    use super::*;
    use crate::figure::Figure::{AtLeast, Exact, Unknown};

    /// Describes a group with one member, from the committed offset and the log of each partition.
    /// The first unread record of partition 0 is 90 s old.
    fn describe(partitions: &[(Option<i64>, Option<Range<i64>>)]) -> GroupProgress {
        let numbered = || (0..).map(|number| ("t".to_owned(), number)).zip(partitions);
        let member = Member {
            id: "m".to_owned(),
            client_id: "c".to_owned(),
            host: "h".to_owned(),
            partitions: numbered().map(|(partition, _)| partition).collect(),
        };
        let (name, state) = ("g".to_owned(), "Stable".to_owned());
        let group = Group { name, state, kind: "classic", members: vec![member], streams: None };
        let committed = numbered().filter_map(|(key, (offset, _))| Some((key, (*offset)?)));
        let offsets = GroupOffsets { committed: committed.collect(), unfinished: None };
        let mut logs = Logs::new(numbered().map(|(key, (_, log))| (key, log.clone())).collect());
        logs.first.found.insert(("t".to_owned(), 0), [(3, FirstUnread::Timestamp(10_000))].into());
        logs.now_ms = 100_000;
        GroupProgress::new(&GroupFacts::new(group, offsets, GroupReport::default()), &logs)
    }

    #[test]
    fn a_lag_that_is_not_exact_names_its_partitions() {
        let behind = (Some(3), Some(0..5));
        let no_commit = |name| format!("nothing committed yet in 1 partition: {name}");
        let no_leader = "lag unknown in 1 partition that cannot be reached: t-1".to_owned();
        for (partitions, records, seconds, note) in [
            (vec![behind.clone(), (None, Some(7..7))], Exact(2), Exact(90), None),
            (vec![behind.clone(), (Some(1), Some(0..9))], Exact(10), AtLeast(90), None),
            (
                vec![behind.clone(), (None, Some(0..9))],
                AtLeast(2),
                AtLeast(90),
                Some(no_commit("t-1")),
            ),
            (vec![behind, (Some(3), None)], AtLeast(2), AtLeast(90), Some(no_leader)),
            (vec![(None, Some(0..9))], Unknown, Unknown, Some(no_commit("t-0"))),
            (vec![], Unknown, Unknown, Some(NO_COMMIT.to_owned())),
        ] {
            let progress = describe(&partitions);
            assert_eq!(progress.lag, GroupLag { records, seconds }, "{partitions:?}");
            assert_eq!(progress.lag_notes, Vec::from_iter(note));
        }
    }

    #[test]
    fn json_has_only_a_lower_bound_if_a_partition_lacks_a_commit() {
        let json = json!(describe(&[(None, Some(0..500)), (Some(10), Some(60..100))]));
        let figures = ["lag", "lag_at_least", "partitions_without_commit"].map(|key| &json[key]);
        assert_eq!(json!(figures), json!([null, 40, 1]));
        let partition = json!({
            "topic": "t", "partition": 1, "committed": 10, "start": 60, "end": 100, "lag": 40,
            "lag_at_least": 40, "lag_seconds": null, "lag_seconds_at_least": null, "member": "m",
            "client_id": "c", "host": "h", "owners": 1,
        });
        assert_eq!(json["partitions"][1], partition);
        let missed = "records deleted before the group read them: in 1 partition";
        assert_eq!(json["warnings"], json!([missed]));
    }
}
