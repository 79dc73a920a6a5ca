//! Finds the groups whose committed offsets cover only a part of a topic's records.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{lag::LogsByTopic, lag_selection::GroupOffset};
use crate::metrics::activity::lag_history::GroupTopic;

/// Returns each group and topic with a partition that may have records, but has no committed
/// offset. The lags in the other partitions don't add up to the total.
pub(super) fn partly_committed(logs: &LogsByTopic, offsets: &[GroupOffset]) -> Vec<GroupTopic> {
    let mut committed: BTreeMap<(&Arc<str>, &str), BTreeSet<i32>> = BTreeMap::new();
    for GroupOffset { group_id, topic, partition, .. } in offsets {
        committed.entry((group_id, topic)).or_default().insert(*partition);
    }
    let mut with_records: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
    for (name, topic) in logs {
        for (partition, log) in (0..).zip(&topic.partitions) {
            if log.is_none_or(|log| log.log_start_offset < log.high_watermark) {
                with_records.entry(name).or_default().insert(partition);
            }
        }
    }
    committed.retain(|(_, name), own| with_records.get(name).is_some_and(|it| !it.is_subset(own)));
    committed.into_keys().map(|(group, topic)| (Arc::clone(group), topic.to_owned())).collect()
}
