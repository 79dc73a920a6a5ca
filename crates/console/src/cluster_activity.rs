//! Adds up the activity reports of all nodes.

use std::collections::BTreeMap;

use chrono::Utc;
use serde_json::{Value, json};
use tidelog_admin::session::ClusterActivity;
use tidelog_protocol::extensions::activity::{Buckets, Lag, TopicRate, Traffic, Window};

use crate::{page::PageError, visit::Visit};

/// Returns the window that the query's `range` selects.
pub(crate) fn window(visit: &Visit) -> Result<Window, PageError> {
    let step_s = match visit.query.get("range") {
        "" | "15m" => Window::FINE_STEP_S,
        "6h" => Window::COARSE_STEP_S,
        _ => return Err(PageError::invalid("range", "expected 15m or 6h")),
    };
    Ok(Window::before(Utc::now().timestamp(), step_s))
}

/// Returns the reasons why a page may be incomplete or stale.
pub(crate) fn gaps(activity: &ClusterActivity) -> Vec<String> {
    let missing = activity.missing.iter().map(|id| format!("the metrics of node {id} are missing"));
    let cut_off = activity.reports.iter().find(|(_, report)| report.lacks_controller);
    let stale = cut_off.map(|(id, _)| {
        format!(
            "node {id} has no known controller, so this page may be out of date. See the overview"
        )
    });
    stale.into_iter().chain(missing).collect()
}

/// Returns the cluster's rates and percentiles in each interval, oldest first.
pub(crate) fn traffic(activity: &ClusterActivity, window: Window) -> Value {
    let mut intervals: BTreeMap<i64, Vec<&Traffic>> = BTreeMap::new();
    for (end_s, traffic) in activity.reports.values().flat_map(|report| &report.traffic) {
        intervals.entry(*end_s).or_default().push(traffic);
    }
    let points = intervals.into_iter().map(|(end_s, nodes)| {
        let rate = |count: fn(&&Traffic) -> u64| {
            nodes.iter().map(count).sum::<u64>() as f64 / window.step_s as f64
        };
        let produce = |share| percentile_ms(nodes.iter().map(|it| &it.produce_times), share);
        let sync = |share| percentile_ms(nodes.iter().map(|it| &it.sync_times), share);
        json!({
            "time_ms": end_s * 1000,
            "produce_bytes": rate(|it| it.produce_bytes),
            "produce_records": rate(|it| it.produce_records),
            "fetch_bytes": rate(|it| it.fetch_bytes),
            "raft_memory_reads": rate(|it| it.raft_memory_reads),
            "raft_cache_reads": rate(|it| it.raft_cache_reads),
            "raft_disk_reads": rate(|it| it.raft_disk_reads),
            "produce_p50_ms": produce(0.5),
            "produce_p99_ms": produce(0.99),
            "sync_p50_ms": sync(0.5),
            "sync_p99_ms": sync(0.99),
        })
    });
    points.collect()
}

/// Merges histograms, and interpolates within a bucket as Prometheus does.
fn percentile_ms<'a>(histograms: impl Iterator<Item = &'a Buckets>, share: f64) -> Option<f64> {
    let mut merged: BTreeMap<[u32; 2], f64> = BTreeMap::new();
    for (bounds, count) in histograms.flatten() {
        *merged.entry(*bounds).or_default() += *count as f64;
    }
    let mut rank = share * merged.values().sum::<f64>();
    for (bounds, count) in merged {
        let [lower_us, upper_us] = bounds.map(f64::from);
        if rank <= count {
            return Some((lower_us + (upper_us - lower_us) * rank / count).round() / 1000.0);
        }
        rank -= count;
    }
    None
}

/// Returns the rates of the topics that have traffic.
pub(crate) fn topic_rates(activity: &ClusterActivity) -> BTreeMap<&str, TopicRate> {
    let mut totals: BTreeMap<&str, TopicRate> = BTreeMap::new();
    for (topic, rate) in activity.reports.values().flat_map(|report| &report.topic_rates) {
        let total = totals.entry(topic).or_default();
        total.produce_bytes += rate.produce_bytes;
        total.produce_records += rate.produce_records;
        total.fetch_bytes += rate.fetch_bytes;
    }
    totals
}

/// Returns the lags by group and topic. A group that has just moved is reported twice, and counts
/// once.
pub(crate) fn lags(activity: &ClusterActivity) -> BTreeMap<&str, &BTreeMap<String, Lag>> {
    let groups = activity.reports.values().flat_map(|report| &report.lags);
    groups.map(|(group, topics)| (group.as_str(), topics)).collect()
}

/// Sets a row's `produce_bytes`, `produce_records` and `fetch_bytes` per second.
pub(crate) fn set_rate(row: &mut Value, rate: Option<TopicRate>) {
    row["produce_bytes"] = rate.map(|rate| rate.produce_bytes).into();
    row["produce_records"] = rate.map(|rate| rate.produce_records).into();
    row["fetch_bytes"] = rate.map(|rate| rate.fetch_bytes).into();
}

/// Sets a row's `lag` and `lag_seconds`.
pub(crate) fn set_lag(row: &mut Value, lag: Option<Lag>) {
    row["lag"] = lag.and_then(|lag| lag.records).into();
    row["lag_seconds"] = lag.and_then(|lag| lag.seconds).into();
}

/// Adds the `topics` and the total lag to each row that has a `group`.
pub(crate) fn add_group_lags(groups: &mut Value, activity: &ClusterActivity) {
    let lags = lags(activity);
    for row in groups.as_array_mut().into_iter().flatten() {
        let topics = row["group"].as_str().and_then(|group| lags.get(group).copied());
        set_lag(row, topics.and_then(|topics| topics.values().copied().reduce(Lag::plus)));
        row["topics"] = topics.into_iter().flat_map(BTreeMap::keys).cloned().collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_weighs_each_node_by_its_requests() {
        let busy = vec![([0, 1000], 90)];
        let slow = vec![([0, 1000], 8), ([10_000, 20_000], 2)];
        let percentile = |share| percentile_ms([&busy, &slow].into_iter(), share);
        assert_eq!([0.49, 0.99].map(percentile), [Some(0.5), Some(15.0)]);
        assert_eq!(percentile_ms([&Buckets::new()].into_iter(), 0.5), None);
    }
}
