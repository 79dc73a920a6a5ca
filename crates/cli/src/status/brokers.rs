//! Which brokers there are, and which of them are missing or don't answer.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    DescribeClusterRequest, describe_cluster_response::DescribeClusterBroker,
};
use tidelog_client::Cluster;

use crate::failure::Failure;

/// The first that tells of brokers whom the cluster has lost touch with.
const DESCRIBE_CLUSTER_VERSION: i16 = 2;
/// What DescribeCluster calls brokers; controllers are the others.
const BROKERS: i8 = 1;

/// A broker of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Broker {
    pub id: i32,
    /// `None` for one that is missing where nobody tells its address.
    pub address: Option<String>,
    /// Whether clients can use it.
    pub answers: bool,
}

/// Asks every broker that metadata has, and finds those that it lacks. Adds what is wrong.
pub(super) async fn find(cluster: &mut Cluster, problems: &mut Vec<String>) -> Vec<Broker> {
    let mut brokers = Vec::new();
    for broker in cluster.metadata.brokers.clone() {
        let answered = cluster.check(broker.node_id).await.map_err(Failure::from);
        if let Err(Failure::Told { what, .. }) = &answered {
            problems.push(what.clone());
        }
        let address = Some(format!("{}:{}", broker.host, broker.port));
        brokers.push(Broker { id: broker.node_id.0, address, answers: answered.is_ok() });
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

/// The address of every broker that belongs to the cluster, also of those that are away. None where
/// the cluster doesn't tell, as Apache Kafka before 4.0.
pub(super) async fn registered(cluster: &Cluster) -> BTreeMap<i32, String> {
    let version = DESCRIBE_CLUSTER_VERSION;
    if cluster.version::<DescribeClusterRequest>(version..=version).is_none() {
        return BTreeMap::new();
    }
    let request = DescribeClusterRequest::default()
        .with_endpoint_type(BROKERS)
        .with_include_fenced_brokers(true);
    let answer = cluster.entry.call(&request, version).await;
    let brokers = answer.map(|answer| answer.brokers).unwrap_or_default();
    let address = |broker: &DescribeClusterBroker| {
        (broker.broker_id.0, format!("{}:{}", broker.host, broker.port))
    };
    brokers.iter().map(address).collect()
}

/// Brokers that are registered or have replicas, and aren't among those that clients can use.
fn missing(
    present: &[Broker],
    registered: BTreeMap<i32, String>,
    replicas: impl Iterator<Item = i32>,
) -> Vec<Broker> {
    let mut known: BTreeMap<i32, Option<String>> = replicas.map(|id| (id, None)).collect();
    known.extend(registered.into_iter().map(|(id, address)| (id, Some(address))));
    known.retain(|id, _| present.iter().all(|broker| broker.id != *id));
    let missing = |(id, address)| Broker { id, address, answers: false };
    known.into_iter().map(missing).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_is_missing_that_is_registered_or_has_replicas_and_is_not_there() {
        let broker = |id, port: Option<u16>, answers| Broker {
            id,
            address: port.map(|port| format!("b:{port}")),
            answers,
        };
        let present = [broker(1, Some(1), true), broker(2, Some(2), false)];
        let registered = [(1, "b:1".to_owned()), (3, "b:3".to_owned())].into();
        let found = missing(&present, registered, [1, 2, 3, 4, 4].into_iter());
        assert_eq!(found, [broker(3, Some(3), false), broker(4, None, false)]);
    }
}
