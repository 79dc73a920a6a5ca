//! Collects the nodes' activity reports, and adds up the rates of their clients and partitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::join_all;
use kafka_protocol::messages::DescribeClusterRequest;
use serde::Serialize;
use tidelog_client::Cluster;
use tidelog_protocol::extensions::activity::{
    ActivityQuery, ActivityReport, ClientRate, PartitionRate, TopicRate, from_tagged_fields,
    to_tagged_fields,
};
use tokio::time::timeout;

use crate::{cluster_facts::collect::FENCED_BROKERS_VERSION, command_error::Failure};

/// The activity reports of a cluster's nodes.
#[derive(Debug, Default)]
pub struct ClusterActivity {
    /// The reports by node id. Only one of them has the events.
    pub reports: BTreeMap<i32, ActivityReport>,
    /// The unfenced nodes that have sent none.
    pub missing: Vec<i32>,
    /// The fenced nodes. Their earlier traffic is in no report.
    pub fenced: BTreeSet<i32>,
}

/// The rates of one client, or of one user, on all nodes together.
#[derive(Debug, Serialize)]
pub struct ClientLoad {
    /// `None` stands for all clients beyond a node's limit.
    pub principal: Option<String>,
    pub client_id: Option<String>,
    pub produce_bytes: f64,
    pub fetch_bytes: f64,
    pub requests: f64,
    /// The share of the time for which a quota has paused it, from 0 to 1.
    pub throttled: f64,
}

/// The rates of one partition.
#[derive(Debug, Serialize)]
pub struct PartitionLoad {
    pub topic: String,
    pub partition: i32,
    /// The nodes that serve it.
    pub nodes: Vec<i32>,
    #[serde(flatten)]
    pub rate: TopicRate,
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
        let version =
            cluster.version::<DescribeClusterRequest>(0..=FENCED_BROKERS_VERSION).unwrap_or(0);
        for id in Vec::from_iter(cluster.metadata.brokers.iter().map(|it| it.node_id)) {
            let events = query.events && id == cluster.metadata.controller_id;
            let fields = to_tagged_fields(&ActivityQuery { events, ..query.clone() });
            let request = DescribeClusterRequest::default()
                .with_include_fenced_brokers(version >= FENCED_BROKERS_VERSION)
                .with_unknown_tagged_fields(fields);
            match timeout(time_max, cluster.broker(id)).await {
                Ok(Ok(client)) => calls.push(async move {
                    (id, timeout(time_max, client.call(&request, version)).await)
                }),
                Ok(Err(error)) if error.is_refusal() => return Err(error.into()),
                _ => found.missing.push(id.0),
            }
        }
        for (id, response) in join_all(calls).await {
            let response = response.ok().and_then(Result::ok);
            let brokers = response.iter().flat_map(|response| &response.brokers);
            found.fenced.extend(brokers.filter(|it| it.is_fenced).map(|it| it.broker_id.0));
            let fields = response.map(|response| response.unknown_tagged_fields);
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

    /// Returns whether there may be topics that the user may not describe.
    pub fn hides_topics(&self) -> bool {
        self.reports.values().any(|report| report.hides_topics || !report.may_describe_cluster)
    }

    /// Returns each client's rates on all nodes together, highest load first. With `by_user`, the
    /// client ids of a user are added up too.
    pub fn client_rates(&self, by_user: bool) -> Vec<ClientLoad> {
        let mut totals: BTreeMap<_, ClientRate> = BTreeMap::new();
        for rate in self.reports.values().flat_map(|report| report.client_rates.iter().flatten()) {
            let (user, client_id) = rate.client.as_ref().map(|(user, id)| (user, id)).unzip();
            totals.entry((user, client_id.filter(|_| !by_user))).or_default().add(rate);
        }
        let mut totals = Vec::from_iter(totals);
        totals.sort_by(|a, b| ClientRate::by_load(&a.1, &b.1));
        let rows = totals.into_iter().map(|((principal, client_id), rate)| ClientLoad {
            principal: principal.cloned(),
            client_id: client_id.cloned(),
            produce_bytes: rate.produce_bytes,
            fetch_bytes: rate.fetch_bytes,
            requests: rate.requests,
            throttled: rate.throttled,
        });
        rows.collect()
    }

    /// Returns the rates of the busiest partitions, highest load first. Several nodes serve a
    /// partition if its leader has changed, or if consumers fetch from followers.
    pub fn partition_rates(&self) -> Vec<PartitionLoad> {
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
        let rows = totals.into_iter().map(|((topic, partition), (rate, nodes))| PartitionLoad {
            topic: topic.clone(),
            partition,
            nodes,
            rate,
        });
        rows.collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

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
        let activity = ClusterActivity { reports, ..ClusterActivity::default() };
        let keys = ["partition", "nodes", "produce_bytes", "fetch_bytes"];
        let rows = Vec::from_iter(activity.partition_rates().iter().map(|row| json!(row)));
        let rows = Value::from_iter(rows.iter().map(|row| json!(keys.map(|key| &row[key]))));
        assert_eq!(rows, json!([[1, [1, 2], 3.0, 4.0], [0, [1], 5.0, 0.0]]));
    }
}
