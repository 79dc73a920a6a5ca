//! Adds up the activity reports of all nodes.

use std::collections::{BTreeMap, BTreeSet};

use chrono::Utc;
use serde::Serialize;
use tidelog_admin::{activity::ClusterActivity, advice::Advice, figure::Figure, figure_keys};
use tidelog_protocol::extensions::activity::{Buckets, TopicRate, Traffic, Window};

use crate::{html::charts::Point, page::PageError, visit::Visit};

figure_keys!(produce_bytes, produce_records, fetch_bytes);

/// The cluster's rates and percentiles in one interval.
#[derive(Debug, Serialize)]
pub(crate) struct TrafficPoint {
    /// The interval's end.
    pub time_ms: i64,
    /// The nodes without a sample. The rates lack their share.
    pub missing_nodes: Vec<i32>,
    pub produce_bytes: f64,
    pub produce_records: f64,
    pub fetch_bytes: f64,
    pub raft_memory_reads: f64,
    pub raft_cache_reads: f64,
    pub raft_disk_reads: f64,
    pub produce_p50_ms: Option<f64>,
    pub produce_p99_ms: Option<f64>,
    pub sync_p50_ms: Option<f64>,
    pub sync_p99_ms: Option<f64>,
}

/// A topic's traffic per second.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Rates {
    #[serde(flatten, serialize_with = "produce_bytes")]
    pub produce_bytes: Figure<f64>,
    #[serde(flatten, serialize_with = "produce_records")]
    pub produce_records: Figure<f64>,
    #[serde(flatten, serialize_with = "fetch_bytes")]
    pub fetch_bytes: Figure<f64>,
}

impl Point for TrafficPoint {
    fn time_ms(&self) -> i64 {
        self.time_ms
    }

    fn missing_nodes(&self) -> &[i32] {
        &self.missing_nodes
    }
}

impl Rates {
    /// `rate` is the topic's entry in [`topic_rates`], which a topic without traffic lacks.
    pub fn of(activity: &ClusterActivity, rate: Option<TopicRate>) -> Rates {
        let rate = rate.unwrap_or_default();
        let figure = |value: f64| match activity.may_describe_cluster() {
            false => Figure::Hidden,
            true if activity.missing.is_empty() => Figure::Exact(value),
            true if value > 0.0 => Figure::AtLeast(value),
            true => Figure::Unknown,
        };
        Rates {
            produce_bytes: figure(rate.produce_bytes),
            produce_records: figure(rate.produce_records),
            fetch_bytes: figure(rate.fetch_bytes),
        }
    }
}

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
pub(crate) fn gaps(activity: &ClusterActivity) -> Vec<Advice> {
    let missing = activity.missing.iter().map(|id| format!("the metrics of node {id} are missing"));
    let cut_off = activity.reports.iter().find(|(_, report)| report.lacks_controller);
    let stale = cut_off.map(|(id, _)| {
        format!(
            "node {id} has no known controller, so this page may be out of date. See the overview"
        )
    });
    stale.into_iter().chain(missing).map(Advice::from).collect()
}

/// Returns the cluster's rates and percentiles in each interval, oldest first.
pub(crate) fn traffic(activity: &ClusterActivity, window: Window) -> Vec<TrafficPoint> {
    let mut all_nodes = BTreeSet::from_iter(activity.reports.keys());
    all_nodes.extend(activity.missing.iter().chain(&activity.fenced));
    let ends = activity.reports.values().flat_map(|report| report.traffic.keys());
    let points = BTreeSet::from_iter(ends).into_iter().map(|end_s| {
        let (mut nodes, mut missing_nodes) = (Vec::<&Traffic>::new(), Vec::new());
        for id in all_nodes.iter().copied() {
            match activity.reports.get(id).and_then(|report| report.traffic.get(end_s)) {
                Some(traffic) => nodes.push(traffic),
                None => missing_nodes.push(*id),
            }
        }
        let rate = |count: fn(&&Traffic) -> u64| {
            nodes.iter().map(count).sum::<u64>() as f64 / window.step_s as f64
        };
        let produce = |share| percentile_ms(nodes.iter().map(|it| &it.produce_times), share);
        let sync = |share| percentile_ms(nodes.iter().map(|it| &it.sync_times), share);
        TrafficPoint {
            time_ms: end_s * 1000,
            missing_nodes,
            produce_bytes: rate(|it| it.produce_bytes),
            produce_records: rate(|it| it.produce_records),
            fetch_bytes: rate(|it| it.fetch_bytes),
            raft_memory_reads: rate(|it| it.raft_memory_reads),
            raft_cache_reads: rate(|it| it.raft_cache_reads),
            raft_disk_reads: rate(|it| it.raft_disk_reads),
            produce_p50_ms: produce(0.5),
            produce_p99_ms: produce(0.99),
            sync_p50_ms: sync(0.5),
            sync_p99_ms: sync(0.99),
        }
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

#[cfg(test)]
mod tests {
    use tidelog_protocol::extensions::activity::ActivityReport;

    use super::*;

    #[test]
    fn a_point_names_the_nodes_whose_samples_it_lacks() {
        let report = |ends: &[i64]| ActivityReport {
            traffic: ends.iter().map(|end_s| (*end_s, Traffic::default())).collect(),
            ..ActivityReport::default()
        };
        let reports = [(1, report(&[5, 10])), (2, report(&[10]))].into();
        let activity = ClusterActivity { reports, missing: vec![3], fenced: [4].into() };
        let points = traffic(&activity, Window { end_s: 10, step_s: 5 });
        let missing = Vec::from_iter(points.into_iter().map(|point| point.missing_nodes));
        assert_eq!(missing, [vec![2, 3, 4], vec![3, 4]]);
    }

    #[test]
    fn a_percentile_weighs_each_node_by_its_requests() {
        let busy = vec![([0, 1000], 90)];
        let slow = vec![([0, 1000], 8), ([10_000, 20_000], 2)];
        let percentile = |share| percentile_ms([&busy, &slow].into_iter(), share);
        assert_eq!([0.49, 0.99].map(percentile), [Some(0.5), Some(15.0)]);
        assert_eq!(percentile_ms([&Buckets::new()].into_iter(), 0.5), None);
    }
}
