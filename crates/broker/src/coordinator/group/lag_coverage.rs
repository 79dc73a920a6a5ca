//! Finds the groups whose committed offsets cover only a part of a topic's records.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidelog_peers::OffsetsQuery;
use tidelog_types::TopicIdPartition;

use super::{lag::LagMeter, lag_offset_lookup, lag_selection::GroupOffset};
use crate::metrics::activity::lag_history::GroupTopic;

/// Returns each group and topic with a partition that may have records, but has no committed
/// offset. The lags in the other partitions don't add up to the total.
pub(super) async fn partly_committed(meter: &LagMeter, offsets: &[GroupOffset]) -> Vec<GroupTopic> {
    let mut committed: BTreeMap<(&Arc<str>, &str), BTreeSet<i32>> = BTreeMap::new();
    for GroupOffset { group_id, topic, partition, .. } in offsets {
        committed.entry((group_id, topic)).or_default().insert(*partition);
    }
    let topics = Arc::clone(&meter.replicas.topics());
    let incomplete = committed.iter().filter_map(|((_, name), partitions)| {
        let topic = topics.named(name).ok()?;
        let count = usize::try_from(topic.partition_count()).ok()?;
        (partitions.len() < count).then_some((*name, (topic.id, count)))
    });
    let (mut names, mut queries) = (Vec::new(), Vec::new());
    for (name, (topic_id, count)) in BTreeMap::from_iter(incomplete) {
        for partition in (0..).take(count) {
            let id = TopicIdPartition { topic_id, partition };
            names.push((name, partition));
            queries.push(OffsetsQuery { id, search_from: None });
        }
    }
    let logs = lag_offset_lookup::query(&meter.replicas, meter.cluster.as_ref(), &queries).await;
    let mut with_records: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
    for ((name, partition), log) in names.into_iter().zip(logs) {
        if log.is_none_or(|log| log.log_start_offset < log.high_watermark) {
            with_records.entry(name).or_default().insert(partition);
        }
    }
    committed.retain(|(_, name), own| with_records.get(name).is_some_and(|it| !it.is_subset(own)));
    committed.into_keys().map(|(group, topic)| (Arc::clone(group), topic.to_owned())).collect()
}
