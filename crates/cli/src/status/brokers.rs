//! Lists a cluster's brokers and finds the missing or unresponsive ones.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    DescribeClusterRequest, describe_cluster_response::DescribeClusterBroker,
};
use tidelog_client::Cluster;
use tidelog_types::acl::AclOperation;

use crate::command_error::Failure;

/// The first DescribeCluster version that can include fenced brokers.
const DESCRIBE_CLUSTER_VERSION: i16 = 2;
/// The DescribeCluster endpoint type for brokers, as opposed to controllers.
const BROKERS: i8 = 1;

/// A broker of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Broker {
    pub id: i32,
    /// The broker's address, or `None` for a missing broker whose address is unknown.
    pub address: Option<String>,
    /// Whether clients can use it.
    pub is_responsive: bool,
}

/// Checks every broker in the metadata and finds those missing from it. Appends any problems to
/// `problems`.
pub(super) async fn find(cluster: &mut Cluster, problems: &mut Vec<String>) -> Vec<Broker> {
    let mut brokers = Vec::new();
    for broker in cluster.metadata.brokers.clone() {
        // Behind an operator socket, the other brokers count as alive because they are not fenced.
        let checked = match cluster.can_reach(broker.node_id) {
            true => cluster.check(broker.node_id).await.map_err(Failure::from),
            false => Ok(()),
        };
        if let Err(Failure::Message { message, .. }) = &checked {
            problems.push(message.clone());
        }
        let address = Some(format!("{}:{}", broker.host, broker.port));
        brokers.push(Broker { id: broker.node_id.0, address, is_responsive: checked.is_ok() });
    }
    let replicas = cluster.metadata.topics.iter().flat_map(|topic| &topic.partitions);
    let replicas = replicas.flat_map(|partition| &partition.replica_nodes).map(|id| id.0);
    let missing = missing(&brokers, registered(cluster).await, replicas);
    problems.extend(missing.iter().map(|Broker { id, address, .. }| {
        let at = address.as_ref().map_or(String::new(), |address| format!(" at {address}"));
        format!("broker {id}{at} is missing: the cluster doesn't hear from it")
    }));
    brokers.extend(missing);
    brokers.sort_by_key(|broker| broker.id);
    brokers
}

/// Returns the address of every registered broker, including fenced ones. Empty if the cluster
/// doesn't support this, like Apache Kafka before 4.0.
pub(super) async fn registered(cluster: &Cluster) -> BTreeMap<i32, String> {
    let version = DESCRIBE_CLUSTER_VERSION;
    if cluster.version::<DescribeClusterRequest>(version..=version).is_none() {
        return BTreeMap::new();
    }
    let request = DescribeClusterRequest::default()
        .with_endpoint_type(BROKERS)
        .with_include_fenced_brokers(true);
    let response = cluster.bootstrap.call(&request, version).await;
    let brokers = response.map(|response| response.brokers).unwrap_or_default();
    let address = |broker: &DescribeClusterBroker| {
        (broker.broker_id.0, format!("{}:{}", broker.host, broker.port))
    };
    brokers.iter().map(address).collect()
}

/// Returns whether the user may describe the cluster. True if the broker doesn't say.
pub(super) async fn may_describe_cluster(cluster: &Cluster) -> bool {
    let Some(version) = cluster.version::<DescribeClusterRequest>(0..=0) else { return true };
    let request =
        DescribeClusterRequest::default().with_include_cluster_authorized_operations(true);
    let Ok(response) = cluster.bootstrap.call(&request, version).await else { return true };
    let operations = response.cluster_authorized_operations;
    operations < 0 || operations & (1 << AclOperation::Describe.code()) != 0
}

/// Returns the brokers that are registered or host replicas but are not in `present`.
fn missing(
    present: &[Broker],
    registered: BTreeMap<i32, String>,
    replicas: impl Iterator<Item = i32>,
) -> Vec<Broker> {
    let mut known: BTreeMap<i32, Option<String>> = replicas.map(|id| (id, None)).collect();
    known.extend(registered.into_iter().map(|(id, address)| (id, Some(address))));
    known.retain(|id, _| present.iter().all(|broker| broker.id != *id));
    let missing = |(id, address)| Broker { id, address, is_responsive: false };
    known.into_iter().map(missing).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registered_or_assigned_broker_that_is_absent_is_missing() {
        let broker = |id, port: Option<u16>, is_responsive| Broker {
            id,
            address: port.map(|port| format!("b:{port}")),
            is_responsive,
        };
        let present = [broker(1, Some(1), true), broker(2, Some(2), false)];
        let registered = [(1, "b:1".to_owned()), (3, "b:3".to_owned())].into();
        let found = missing(&present, registered, [1, 2, 3, 4, 4].into_iter());
        assert_eq!(found, [broker(3, Some(3), false), broker(4, None, false)]);
    }
}
