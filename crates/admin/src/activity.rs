//! Collects the nodes' activity reports, and adds up the rates of their clients and partitions.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use kafka_protocol::messages::DescribeClusterRequest;
use serde_json::{Value, json};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::activity::{
    ActivityQuery, ActivityReport, ClientRate, PartitionRate, TopicRate, from_tagged_fields,
    to_tagged_fields,
};
use tokio::time::timeout;

use crate::command_error::Failure;

/// The activity reports of a cluster's nodes.
#[derive(Debug, Default)]
pub struct ClusterActivity {
    /// The reports by node id. Only one of them has the events.
    pub reports: BTreeMap<i32, ActivityReport>,
    /// The unfenced nodes that have sent none.
    pub missing: Vec<i32>,
}

impl ClusterActivity {
    /// Queries all nodes concurrently, and gives each of them `time_max`.
    pub async fn collect(
        cluster: &mut Cluster,
        query: &ActivityQuery,
        time_max: Duration,
    ) -> Result<ClusterActivity, Failure> {
        cluster.refresh(Some(&[])).await?;
        let (mut found, mut calls) = (ClusterActivity::default(), Vec::new());
        for id in Vec::from_iter(cluster.metadata.brokers.iter().map(|it| it.node_id)) {
            let events = query.events && id == cluster.metadata.controller_id;
            let fields = to_tagged_fields(&ActivityQuery { events, ..query.clone() });
            let request = DescribeClusterRequest::default().with_unknown_tagged_fields(fields);
            match timeout(time_max, cluster.broker(id)).await {
                Ok(Ok(client)) => calls
                    .push(async move { (id, timeout(time_max, client.call(&request, 0)).await) }),
                Ok(Err(error)) if error.is_refusal() => return Err(error.into()),
                _ => found.missing.push(id.0),
            }
        }
        for (id, response) in join_all(calls).await {
            let fields = response.ok().and_then(Result::ok).map(|it| it.unknown_tagged_fields);
            if fields.is_none() {
                // Later requests must not queue behind the one that timed out.
                cluster.disconnect(id);
            }
            match fields.as_ref().and_then(from_tagged_fields) {
                Some(report) => drop(found.reports.insert(id.0, report)),
                None => found.missing.push(id.0),
            }
        }
        Ok(found)
    }

    /// Returns whether the user sees the whole cluster's traffic, and all users' clients.
    pub fn may_describe_cluster(&self) -> bool {
        self.reports.values().all(|report| report.may_describe_cluster)
    }

    /// Returns each client's rates on all nodes together, highest load first. With `by_user`, the
    /// client ids of a user are added up too.
    pub fn client_rates(&self, by_user: bool) -> Vec<Value> {
        let mut totals: BTreeMap<_, ClientRate> = BTreeMap::new();
        for rate in self.reports.values().flat_map(|report| report.client_rates.iter().flatten()) {
            let (user, client_id) = rate.client.as_ref().map(|(user, id)| (user, id)).unzip();
            totals.entry((user, client_id.filter(|_| !by_user))).or_default().add(rate);
        }
        let mut totals = Vec::from_iter(totals);
        totals.sort_by(|a, b| ClientRate::by_load(&a.1, &b.1));
        let rows = totals.into_iter().map(|((principal, client_id), rate)| {
            json!({
                "principal": principal,
                "client_id": client_id,
                "produce_bytes": rate.produce_bytes,
                "fetch_bytes": rate.fetch_bytes,
                "requests": rate.requests,
                "throttled": rate.throttled,
            })
        });
        rows.collect()
    }

    /// Returns the rates of the busiest partitions, highest load first. Several nodes serve a
    /// partition if its leader has changed, or if consumers fetch from followers.
    pub fn partition_rates(&self) -> Vec<Value> {
        let mut totals: BTreeMap<_, (TopicRate, Vec<i32>)> = BTreeMap::new();
        for (id, report) in &self.reports {
            for it in report.partition_rates.iter().flatten() {
                let (total, nodes) = totals.entry((&it.topic, it.partition)).or_default();
                total.produce_bytes += it.rate.produce_bytes;
                total.produce_records += it.rate.produce_records;
                total.fetch_bytes += it.rate.fetch_bytes;
                nodes.push(*id);
            }
        }
        let mut totals = Vec::from_iter(totals);
        totals.sort_by(|(_, a), (_, b)| TopicRate::by_load(&a.0, &b.0));
        totals.truncate(PartitionRate::REPORTED_MAX);
        let rows = totals.into_iter().map(|((topic, partition), (rate, nodes))| {
            json!({
                "topic": topic,
                "partition": partition,
                "nodes": nodes,
                "produce_bytes": rate.produce_bytes,
                "produce_records": rate.produce_records,
                "fetch_bytes": rate.fetch_bytes,
            })
        });
        rows.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partitions_rates_are_added_up_over_the_nodes_that_report_them() {
        let rate = |partition, produce_bytes: f64, fetch_bytes: f64| {
            let rate = json!({ "produce_bytes": produce_bytes, "fetch_bytes": fetch_bytes });
            json!({ "topic": "t", "partition": partition, "rate": rate })
        };
        let reports = json!({
            "1": { "partition_rates": [rate(0, 5.0, 0.0), rate(1, 3.0, 0.0)] },
            "2": { "partition_rates": [rate(1, 0.0, 4.0)] },
        });
        let reports = serde_json::from_value(reports).expect("valid reports");
        let activity = ClusterActivity { reports, missing: Vec::new() };
        let keys = ["partition", "nodes", "produce_bytes", "fetch_bytes"];
        let rows = activity.partition_rates();
        let rows = Value::from_iter(rows.iter().map(|row| json!(keys.map(|key| &row[key]))));
        assert_eq!(rows, json!([[1, [1, 2], 3.0, 4.0], [0, [1], 5.0, 0.0]]));
    }
}
