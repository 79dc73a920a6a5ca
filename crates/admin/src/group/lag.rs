//! A group's lag and its age, as every command and page shows them.
//!
//! [`tidelog_protocol::extensions::group_lag`] has the arithmetic, which the coordinators use too.
//! This file collects its facts through Kafka's protocol.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use chrono::Utc;
use serde::Serialize;
use tidelog_client::{Cluster, request_builders::OffsetSpec};
use tidelog_protocol::extensions::group_lag::{
    Backlog, GroupPosition, Lag, PartitionProgress, may_have_records,
};

use super::{
    first_unread::{self, FirstRecords, WantedOffsets},
    queries::{GroupOffsets, Member},
};
use crate::{
    activity::ClusterActivity,
    command_error::Failure,
    figure::Figure,
    offset_lookup::{self, Isolation, Partition},
    transaction::queries::STATE_TOPIC,
};

/// The most partitions of one group that are read for their age, the largest lags first.
const DATED_PARTITIONS_MAX: usize = 1_000;
/// The largest lag that is checked for having only markers and aborted records.
const MARKERS_MAX: i64 = 1_000;

crate::figure_keys!(lag, lag_seconds);

/// A group's lag in some partitions. By default, it is unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct GroupLag {
    #[serde(flatten, serialize_with = "lag")]
    pub records: Figure<i64>,
    /// The age of the oldest unread record, or 0 if there is none.
    #[serde(flatten, serialize_with = "lag_seconds")]
    pub seconds: Figure<i64>,
}

impl GroupLag {
    pub(super) const CAUGHT_UP: GroupLag =
        GroupLag { records: Figure::Exact(0), seconds: Figure::Exact(0) };

    /// Returns whether the group is known to have unread records.
    pub fn is_behind(self) -> bool {
        self.records.lower_bound() > Some(0)
    }

    /// Returns the higher of two groups' lags, and the higher of their ages.
    #[must_use]
    pub fn highest(self, other: GroupLag) -> GroupLag {
        GroupLag {
            records: self.records.combine(other.records, i64::max),
            seconds: self.seconds.combine(other.seconds, i64::max),
        }
    }
}

impl From<Lag> for GroupLag {
    fn from(lag: Lag) -> GroupLag {
        let figure = |exact: Option<i64>, bound: Option<i64>| {
            exact.map(Figure::Exact).or(bound.map(Figure::AtLeast))
        };
        let no_age = if lag.is_age_hidden { Figure::Hidden } else { Figure::Unknown };
        GroupLag {
            records: figure(lag.records, lag.records_at_least).unwrap_or(Figure::Unknown),
            seconds: figure(lag.seconds, lag.seconds_at_least).unwrap_or(no_age),
        }
    }
}

/// Returns the lags that the coordinators have measured, by group and topic.
pub fn measured(activity: &ClusterActivity) -> BTreeMap<&str, BTreeMap<&str, GroupLag>> {
    let groups = reported(activity).into_iter().map(|(group, topics)| {
        (group, topics.iter().map(|(topic, lag)| (topic.as_str(), (*lag).into())).collect())
    });
    groups.collect()
}

/// A group that has just moved is reported twice, and counts once.
pub(super) fn reported(activity: &ClusterActivity) -> BTreeMap<&str, &BTreeMap<String, Lag>> {
    let groups = activity.reports.values().flat_map(|report| &report.lags);
    groups.map(|(group, topics)| (group.as_str(), topics)).collect()
}

/// The partitions in which a group has an offset or a member, with its position if that is known.
#[derive(Debug, Default)]
pub(super) struct Positions {
    pub partitions: BTreeMap<Partition, Option<GroupPosition>>,
    is_share_group: bool,
}

impl Positions {
    pub fn new(offsets: &GroupOffsets, members: &[Member]) -> Positions {
        let committed = offsets.committed.iter().map(|(partition, &offset)| {
            let position = match offsets.unfinished.as_ref().and_then(|it| it.get(partition)) {
                Some(&count) => GroupPosition::Unfinished(offset, count),
                None => GroupPosition::Committed(offset),
            };
            (partition.clone(), Some(position))
        });
        let mut partitions = BTreeMap::from_iter(committed);
        for partition in members.iter().flat_map(|member| &member.partitions) {
            if !partitions.contains_key(partition) {
                partitions.insert(partition.clone(), None);
            }
        }
        Positions { partitions, is_share_group: offsets.unfinished.is_some() }
    }

    /// Returns whether the group's coordinator may have bounds for [`Positions::add_bounds`].
    /// `counts` has the topics' numbers of partitions.
    pub fn is_partly_committed(&self, counts: &BTreeMap<String, usize>) -> bool {
        let mut known: BTreeMap<&String, usize> = BTreeMap::new();
        self.known().for_each(|((topic, _), _)| *known.entry(topic).or_default() += 1);
        known.into_iter().any(|(topic, known)| counts.get(topic).is_some_and(|all| known < *all))
    }

    /// Adds the offsets at which the group began at the latest, where it has not committed since.
    pub fn add_bounds(&mut self, latest_starts: &[(String, i32, i64)]) {
        for (topic, index, offset) in latest_starts {
            let position = self.partitions.entry((topic.clone(), *index)).or_default();
            position.get_or_insert(GroupPosition::NotAfter(*offset));
        }
    }

    /// Returns the topics in the order of their names.
    pub fn topics(&self) -> Vec<&String> {
        let mut topics = Vec::from_iter(self.partitions.keys().map(|(topic, _)| topic));
        topics.dedup();
        topics
    }

    fn known(&self) -> impl Iterator<Item = (&Partition, GroupPosition)> {
        self.partitions.iter().filter_map(|(partition, position)| Some((partition, (*position)?)))
    }
}

/// Which figures a caller shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Needed {
    Records,
    RecordsAndAges,
}

/// What the leaders have reported of all partitions in the topics of some groups.
#[derive(Debug, Default)]
pub(super) struct Logs {
    /// Omits deleted partitions. `None` if the leader doesn't respond.
    ranges: BTreeMap<Partition, Option<Range<i64>>>,
    /// For each topic, the partitions that may have records.
    with_records: BTreeMap<String, Vec<i32>>,
    pub first: FirstRecords,
    pub now_ms: i64,
}

impl Logs {
    /// Queries each partition once for all groups, and doesn't wait for leaders.
    pub async fn fetch(
        cluster: &mut Cluster,
        groups: &[&Positions],
        needed: Needed,
    ) -> Result<Logs, Failure> {
        let topics = BTreeSet::from_iter(groups.iter().flat_map(|group| group.topics()));
        let mut requested = BTreeSet::from_iter(topics.iter().map(|topic| (*topic).clone()));
        requested.insert(STATE_TOPIC.to_owned());
        cluster.refresh(Some(&Vec::from_iter(requested))).await?;
        let mut existing = BTreeSet::new();
        for topic in topics {
            existing.extend(cluster.partitions(topic).into_iter().map(|it| (topic.clone(), it)));
        }
        // The metadata has no partitions of a topic whose lookup has failed.
        for partition in groups.iter().flat_map(|group| group.partitions.keys()) {
            if !existing.contains(partition) && !cluster.is_deleted(&partition.0, partition.1) {
                existing.insert(partition.clone());
            }
        }
        let (existing, isolation) = (Vec::from_iter(existing), Isolation::ReadUncommitted);
        let starts =
            offset_lookup::list_once(cluster, &existing, OffsetSpec::Start, isolation).await;
        let ends = offset_lookup::list_once(cluster, &existing, OffsetSpec::End, isolation).await;
        let ranges = existing.into_iter().map(|partition| {
            let range = starts.offsets.get(&partition).zip(ends.offsets.get(&partition));
            (partition, range.map(|(&start, &end)| start..start.max(end)))
        });
        let mut logs = Logs::new(ranges.collect());
        let wanted = logs.offsets_to_read(groups, needed, !cluster.is_deleted(STATE_TOPIC, 0));
        let repeated_bytes_max = match needed {
            Needed::Records => 0,
            Needed::RecordsAndAges => first_unread::BYTES_MAX.saturating_mul(groups.len()),
        };
        logs.first = FirstRecords::read(cluster, &wanted, repeated_bytes_max).await;
        logs.now_ms = Utc::now().timestamp_millis();
        Ok(logs)
    }

    pub fn new(ranges: BTreeMap<Partition, Option<Range<i64>>>) -> Logs {
        let mut with_records: BTreeMap<String, Vec<i32>> = BTreeMap::new();
        for ((topic, index), _) in ranges.iter().filter(|(_, it)| may_have_records(it.as_ref())) {
            with_records.entry(topic.clone()).or_default().push(*index);
        }
        Logs { ranges, with_records, ..Logs::default() }
    }

    pub fn range(&self, partition: &Partition) -> Option<&Range<i64>> {
        self.ranges.get(partition)?.as_ref()
    }

    pub fn is_unreachable(&self, partition: &Partition) -> bool {
        self.ranges.get(partition) == Some(&None)
    }

    /// Returns a topic's partitions that have records, or whose leaders don't respond.
    pub fn with_records(&self, topic: &str) -> &[i32] {
        self.with_records.get(topic).map_or(&[], Vec::as_slice)
    }

    /// Returns a group's lag in all its topics.
    pub fn total(&self, group: &Positions) -> GroupLag {
        let topics = group.topics().into_iter().map(|topic| {
            let all = (topic.clone(), i32::MIN)..=(topic.clone(), i32::MAX);
            let partitions = group.partitions.range(all);
            let known = partitions.filter_map(|(it, position)| self.progress(it, (*position)?));
            self.visible(topic, Backlog::of_topic(known, self.with_records(topic).len()))
        });
        match topics.reduce(Lag::plus) {
            Some(total) => total.into(),
            None if group.is_share_group => GroupLag::CAUGHT_UP,
            None => GroupLag::default(),
        }
    }

    /// Returns a group's lag in one partition.
    pub fn lag(&self, partition: &Partition, position: Option<GroupPosition>) -> GroupLag {
        match position.and_then(|position| self.progress(partition, position)) {
            Some(progress) => self.visible(&partition.0, progress.backlog()).into(),
            None => GroupLag::default(),
        }
    }

    /// Returns `None` for a deleted partition.
    fn progress(
        &self,
        partition: &Partition,
        position: GroupPosition,
    ) -> Option<PartitionProgress> {
        let log = self.ranges.get(partition)?.clone();
        let next = position.next_offset(log.as_ref().map_or(0, |log| log.start));
        Some(PartitionProgress { position, log, first_unread: self.first.at(partition, next) })
    }

    fn visible(&self, topic: &str, backlog: Backlog) -> Lag {
        let lag = backlog.at(self.now_ms);
        let is_hidden = lag.seconds.is_none() && self.first.refused_topics.contains(topic);
        if is_hidden { lag.with_hidden_age() } else { lag }
    }

    fn offsets_to_read<'a>(
        &self,
        groups: &[&'a Positions],
        needed: Needed,
        has_transactions: bool,
    ) -> BTreeMap<&'a Partition, WantedOffsets> {
        let dated_max = if needed == Needed::RecordsAndAges { DATED_PARTITIONS_MAX } else { 0 };
        let mut wanted: BTreeMap<&Partition, WantedOffsets> = BTreeMap::new();
        for group in groups {
            let mut unread = Vec::from_iter(group.known().filter_map(|(partition, position)| {
                let log = self.range(partition)?;
                let offsets = position.next_offset(log.start)..log.end;
                (!offsets.is_empty()).then_some((partition, offsets))
            }));
            unread.sort_by_key(|(_, offsets)| Reverse(offsets.end - offsets.start));
            for (rank, (partition, Range { start, end })) in unread.into_iter().enumerate() {
                if rank < dated_max || (has_transactions && end - start <= MARKERS_MAX) {
                    let wanted = wanted.entry(partition).or_default();
                    wanted.offsets.insert(start);
                    wanted.end = end;
                }
            }
        }
        wanted
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kafka_protocol::messages::ApiKey;
    use tidelog_client::request_builders::METADATA_VERSION;

    use super::*;
    use crate::scripted_broker::{ScriptedBroker, bind, connect_to, encoded, metadata};

    #[tokio::test]
    async fn a_leaderless_partition_makes_the_lag_unknown_and_a_deleted_one_has_none() {
        let (listener, port) = bind().await;
        let metadata_bytes = encoded(&metadata(&[port], &[-1]), METADATA_VERSION);
        let script = move |key| (key == ApiKey::Metadata).then(|| metadata_bytes.clone()).flatten();
        let _broker = ScriptedBroker::start(listener, Arc::new(script));
        let mut cluster = connect_to(port).await;
        for (topic, expected) in [("t", GroupLag::default()), ("gone", GroupLag::CAUGHT_UP)] {
            let committed = [((topic.to_owned(), 0), 3)].into();
            let group = Positions::new(&GroupOffsets { committed, unfinished: None }, &[]);
            let logs = Logs::fetch(&mut cluster, &[&group], Needed::RecordsAndAges).await;
            assert_eq!(logs.expect("a response").total(&group), expected, "{topic}");
        }
    }
}
