//! The lag of each group in each topic, now and over the last hours.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidelog_protocol::extensions::{
    activity::Window,
    group_lag::{Backlog, Lag},
};

use super::timeline::Timeline;

/// The maximum number of pairs of group and topic with a history. Each takes up to 20 KiB.
const TIMELINES_MAX: usize = 1_000;
/// A sample that is older than this was measured again, without a change.
const UNCHANGED_AFTER_S: i64 = 2 * Window::FINE_STEP_S;

/// A group id and a topic name.
pub(crate) type GroupTopic = (Arc<str>, String);

/// The lags of the groups that this node coordinates.
#[derive(Debug, Default)]
pub(crate) struct LagHistory {
    /// The latest measurement.
    pub current: Arc<Vec<(GroupTopic, Lag)>>,
    /// The latest of the rare measurements of long unused groups. `current` takes precedence.
    pub dormant: Arc<Vec<(GroupTopic, Lag)>>,
    timelines: BTreeMap<GroupTopic, Timeline<Backlog>>,
}

impl LagHistory {
    /// Adds a measurement of all but the dormant groups, and forgets those that it lacks. The
    /// groups that are `in_use` get a history first.
    pub fn record(
        &mut self,
        now_s: i64,
        samples: BTreeMap<GroupTopic, Backlog>,
        in_use: &BTreeSet<&str>,
    ) {
        let mut previous = std::mem::take(&mut self.timelines);
        let mut ranked = Vec::from_iter(&samples);
        ranked.sort_by_cached_key(|(key, _)| {
            (!in_use.contains(&*key.0), !previous.contains_key(*key))
        });
        for (key, sample) in ranked.into_iter().take(TIMELINES_MAX) {
            let mut timeline = previous.remove(key).unwrap_or_default();
            timeline.record(now_s, *sample);
            self.timelines.insert(key.clone(), timeline);
        }
        self.current = lags_at(now_s, samples);
    }

    /// Replaces the measurement of the dormant groups.
    pub fn record_dormant(&mut self, now_s: i64, samples: BTreeMap<GroupTopic, Backlog>) {
        self.dormant = lags_at(now_s, samples);
    }

    /// Returns a group's lag in a topic at the end of each interval, if it has a history.
    pub fn series(&self, key: &GroupTopic, window: Window) -> Option<Vec<(i64, Lag)>> {
        let timeline = self.timelines.get(key)?;
        let point = |end_s| {
            let &(changed_s, sample) = timeline.at(end_s)?;
            let measured_s = if end_s - changed_s > UNCHANGED_AFTER_S { end_s } else { changed_s };
            Some((end_s, sample.at(measured_s * 1000)))
        };
        Some(window.ends().filter_map(point).collect())
    }
}

fn lags_at(now_s: i64, samples: BTreeMap<GroupTopic, Backlog>) -> Arc<Vec<(GroupTopic, Lag)>> {
    Arc::new(samples.into_iter().map(|(key, backlog)| (key, backlog.at(now_s * 1000))).collect())
}

#[cfg(test)]
mod tests {
    use tidelog_protocol::extensions::group_lag::{FirstUnread, GroupPosition, PartitionProgress};

    use super::*;

    #[test]
    fn the_records_of_a_stopped_group_age_and_a_deleted_group_is_forgotten() {
        let (key, mut history): (GroupTopic, _) = (("g".into(), "t".into()), LagHistory::default());
        let behind = PartitionProgress {
            position: GroupPosition::Committed(0),
            log: Some(0..3),
            first_unread: FirstUnread::Timestamp(237_000),
        }
        .backlog();
        for (now_s, sample) in [(118, Backlog::CAUGHT_UP), (238, behind), (358, behind)] {
            history.record(now_s, [(key.clone(), sample)].into(), &BTreeSet::new());
        }
        let lag = |records, seconds| Lag {
            records: Some(records),
            seconds: Some(seconds),
            ..Lag::default()
        };
        let window = Window::before(361, Window::COARSE_STEP_S);
        let expected = vec![(120, lag(0, 0)), (240, lag(3, 1)), (360, lag(3, 123))];
        assert_eq!(history.series(&key, window), Some(expected));
        history.record(363, BTreeMap::new(), &BTreeSet::new());
        assert_eq!(history.series(&key, window), None);
    }

    #[test]
    fn groups_over_the_limit_have_a_lag_but_no_history() {
        let sample = |id: usize| ((id.to_string().into(), "t".to_owned()), Backlog::CAUGHT_UP);
        let mut history = LagHistory::default();
        history.record(5, (0..=TIMELINES_MAX).map(sample).collect(), &BTreeSet::new());
        let sizes = (history.current.len(), history.timelines.len());
        assert_eq!(sizes, (TIMELINES_MAX + 1, TIMELINES_MAX));
        assert!(!history.timelines.contains_key(&sample(999).0));
        history.record(10, (0..=TIMELINES_MAX).map(sample).collect(), &["999"].into());
        assert!(history.timelines.contains_key(&sample(999).0), "a group in use comes first");
    }
}
