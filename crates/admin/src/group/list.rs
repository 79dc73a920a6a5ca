//! The list of groups with their lags, for `group list`, `status` and the console.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use serde::Serialize;
use tidelog_client::{Cluster, RetryPolicy};
use tidelog_protocol::extensions::{group_lag::Lag, loss::ListedLoss};

use super::{
    batch::GroupBatch,
    lag::{self as lags, GroupLag, Logs, Needed, Positions},
    losses,
    queries::{self, ListedGroupInfo, Listing},
    share::SHARE,
};
use crate::{activity::ClusterActivity, command_error::Failure, figure::Figure};

crate::figure_keys!(lag, lag_seconds);

/// The groups of all brokers that responded.
#[derive(Debug)]
pub struct GroupList {
    pub groups: Vec<GroupRow>,
    /// The reasons why some groups may be missing.
    pub gaps: Vec<String>,
}

/// One group of a list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GroupRow {
    pub group: String,
    /// Empty if an older broker doesn't report it.
    pub state: String,
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(flatten, serialize_with = "lag")]
    pub lag: Figure<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss: Option<LossMark>,
    #[serde(flatten)]
    measured: Option<Measured>,
}

/// What the console adds from the coordinator's measurement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Measured {
    #[serde(flatten, serialize_with = "lag_seconds")]
    lag_seconds: Figure<i64>,
    topics: Vec<String>,
}

/// The gravest of a group's recorded losses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LossMark {
    Note,
    Problem,
}

impl GroupList {
    /// The console's rows have no lag before [`add_measured`].
    pub async fn fetch(cluster: &mut Cluster) -> Result<GroupList, Failure> {
        let Listing { groups, gaps } = queries::list(cluster).await?;
        let mut groups = rows(cluster, &groups).await?;
        let recorded = losses::list(cluster).await?;
        let marks = loss_marks(&recorded);
        groups.iter_mut().for_each(|row| row.loss = marks.get(row.group.as_str()).copied());
        let gaps = gaps.iter().map(|gap| format!("some groups may be missing: {gap}"));
        Ok(GroupList { groups, gaps: gaps.collect() })
    }
}

impl GroupRow {
    pub fn new(group: &str, state: &str, kind: &str, lag: Figure<i64>) -> GroupRow {
        let (group, state, kind) = (group.to_owned(), state.to_owned(), kind.to_owned());
        GroupRow { group, state, kind, lag, loss: None, measured: None }
    }

    /// Returns whether the group is known to have unread records.
    pub fn is_behind(&self) -> bool {
        self.lag.lower_bound() > Some(0)
    }

    pub fn lag_seconds(&self) -> Figure<i64> {
        self.measured.as_ref().map_or(Figure::Unknown, |measured| measured.lag_seconds)
    }

    pub fn topics(&self) -> &[String] {
        self.measured.as_ref().map_or(&[], |measured| &measured.topics)
    }
}

impl LossMark {
    pub fn name(self) -> &'static str {
        match self {
            LossMark::Note => "note",
            LossMark::Problem => "problem",
        }
    }
}

/// Returns a row for each group, with its lag unless the client is the console. That shows the
/// lags which the coordinators have measured already.
pub async fn rows(
    cluster: &mut Cluster,
    groups: &[ListedGroupInfo],
) -> Result<Vec<GroupRow>, Failure> {
    let (mut positions, mut logs) = (BTreeMap::new(), Logs::default());
    if !cluster.is_relayed() {
        positions = positions_of(cluster, groups).await;
        add_bounds(cluster, groups, &mut positions).await;
        logs = Logs::fetch(cluster, &Vec::from_iter(positions.values()), Needed::Records).await?;
    }
    let rows = groups.iter().map(|group| {
        let total = positions.get(group.name.as_str()).map(|positions| logs.total(positions));
        GroupRow::new(&group.name, &group.state, &group.kind, total.unwrap_or_default().records)
    });
    Ok(rows.collect())
}

/// Gives each row the lag and the topics that its coordinator has measured.
pub fn add_measured(rows: &mut [GroupRow], activity: &ClusterActivity) {
    let (reported, none) = (lags::reported(activity), BTreeMap::new());
    for row in rows {
        let topics = reported.get(row.group.as_str()).copied().unwrap_or(&none);
        let total = GroupLag::from(topics.values().copied().reduce(Lag::plus).unwrap_or_default());
        let topics = topics.keys().cloned().collect();
        row.lag = total.records;
        row.measured = Some(Measured { lag_seconds: total.seconds, topics });
    }
}

/// Puts the highest lags and lower bounds first, and the unknown ones last.
pub fn sort_by_lag(rows: &mut [GroupRow]) {
    rows.sort_by_key(|row| Reverse(row.lag.lower_bound()));
}

/// Omits the groups whose offsets the coordinator doesn't report at the first attempt.
pub(super) async fn positions_of<'a>(
    cluster: &mut Cluster,
    groups: &'a [ListedGroupInfo],
) -> BTreeMap<&'a str, Positions> {
    let listed = BTreeMap::from_iter(groups.iter().map(|group| (group.name.as_str(), group)));
    let mut positions = BTreeMap::new();
    for batch in GroupBatch::of_listed(cluster, groups).await {
        let once = RetryPolicy::NEVER.start();
        let offsets = batch.offsets(cluster, once, |name| listed[name].kind == SHARE).await;
        let running = batch.only(|name| listed[name].state != "Empty");
        let mut described = running.describe(cluster, once).await;
        for (name, offsets) in offsets {
            let Ok(offsets) = offsets else { continue };
            let group = described.remove(name).and_then(Result::ok).flatten();
            let members = group.map(|group| group.members).unwrap_or_default();
            positions.insert(name, Positions::new(&offsets, &members));
        }
    }
    positions
}

async fn add_bounds(
    cluster: &mut Cluster,
    groups: &[ListedGroupInfo],
    positions: &mut BTreeMap<&str, Positions>,
) {
    let topics = BTreeSet::from_iter(positions.values().flat_map(Positions::topics));
    let topics = Vec::from_iter(topics.into_iter().cloned());
    if topics.is_empty() || cluster.refresh(Some(&topics)).await.is_err() {
        return;
    }
    let counts = topics.into_iter().map(|topic| (cluster.partitions(&topic).len(), topic));
    let counts = BTreeMap::from_iter(counts.map(|(count, topic)| (topic, count)));
    let partly_committed = Vec::from_iter(groups.iter().filter(|group| {
        positions.get(group.name.as_str()).is_some_and(|it| it.is_partly_committed(&counts))
    }));
    for batch in GroupBatch::of_listed(cluster, partly_committed).await {
        let reports = batch.reports_at_once(cluster).await.unwrap_or_default();
        for (name, report) in batch.names.iter().zip(reports) {
            if let Some(positions) = positions.get_mut(*name) {
                positions.add_bounds(&report.latest_starts);
            }
        }
    }
}

fn loss_marks(recorded: &[ListedLoss]) -> BTreeMap<&str, LossMark> {
    let mut marks = BTreeMap::new();
    for loss in recorded {
        let Some(group) = loss.group() else { continue };
        let mark = if loss.loss_kind().is_note() { LossMark::Note } else { LossMark::Problem };
        let gravest = marks.entry(group).or_insert(mark);
        *gravest = mark.max(*gravest);
    }
    marks
}
