//! Queries replica sizes and disk space from every broker, with DescribeLogDirs.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use kafka_protocol::messages::{
    BrokerId, DescribeLogDirsRequest, DescribeLogDirsResponse,
    describe_log_dirs_request::DescribableLogDirTopic,
    metadata_response::MetadataResponsePartition,
};
use tidelog_client::{Cluster, is_authorization_code, request_builders::topic_name};
use tidelog_protocol::extensions::remote_log::RemoteLogReport;
use tokio::time::timeout;

use crate::offset_lookup::Partition;

/// Version 2 adds tagged fields, version 3 the top-level error, and version 4 the disk's size.
const VERSIONS: RangeInclusive<i16> = 1..=4;
/// How long a broker may take before it is skipped.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What the brokers reported about their log directories.
#[derive(Debug, Default)]
pub struct LogDirs {
    /// The brokers that responded without an error, by id.
    pub brokers: BTreeMap<i32, BrokerLogDirs>,
    /// Whether a broker rejected the request because the user may not describe the cluster.
    pub is_refused: bool,
}

/// The sum of one broker's online log directories.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct BrokerLogDirs {
    /// The size of each replica on the broker's disk, in bytes.
    pub replicas: BTreeMap<Partition, u64>,
    /// The remote logs of the tiered replicas. Only Tidelog reports them.
    pub remote_logs: BTreeMap<Partition, RemoteLogReport>,
    /// `None` if the broker doesn't report it.
    pub disk: Option<DiskSpace>,
    /// The response's tagged fields, in which Tidelog reports lost records.
    pub tagged_fields: BTreeMap<i32, Bytes>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    pub total_bytes: u64,
    pub usable_bytes: u64,
}

/// Queries all brokers in the cached metadata, and skips those that don't respond. `None` requests
/// every replica, and an empty list only the disk space. Named topics must be in the metadata.
pub async fn describe(cluster: &mut Cluster, topics: Option<&[String]>) -> LogDirs {
    let mut log_dirs = LogDirs::default();
    let Some(version) = cluster.version::<DescribeLogDirsRequest>(VERSIONS) else {
        return log_dirs;
    };
    let request = &request(cluster, topics);
    let ids: Vec<BrokerId> = cluster.metadata.brokers.iter().map(|broker| broker.node_id).collect();
    let mut calls = Vec::new();
    for id in ids {
        let Ok(Ok(client)) = timeout(RESPONSE_TIMEOUT, cluster.broker(id)).await else { continue };
        calls.push(
            async move { (id, timeout(RESPONSE_TIMEOUT, client.call(request, version)).await) },
        );
    }
    for (id, response) in join_all(calls).await {
        match response {
            Ok(Ok(response)) if response.error_code == 0 && !response.results.is_empty() => {
                log_dirs.brokers.insert(id.0, BrokerLogDirs::from(response));
            }
            Ok(Ok(response)) => log_dirs.is_refused |= is_authorization_code(response.error_code),
            // Later requests must not queue behind the one that timed out.
            _ => cluster.disconnect(id),
        }
    }
    log_dirs
}

fn request(cluster: &Cluster, topics: Option<&[String]>) -> DescribeLogDirsRequest {
    let all_partitions = |name: &String| {
        DescribableLogDirTopic::default()
            .with_topic(topic_name(name))
            .with_partitions(cluster.partitions(name).into_iter().collect())
    };
    DescribeLogDirsRequest::default()
        .with_topics(topics.map(|topics| topics.iter().map(all_partitions).collect()))
}

impl LogDirs {
    /// Returns the size of one broker's replica.
    pub fn replica_bytes(&self, broker_id: i32, partition: &Partition) -> Option<u64> {
        self.brokers.get(&broker_id)?.replicas.get(partition).copied()
    }

    /// Returns the size of the leader's replica, or else of the largest one.
    pub fn leader_bytes(&self, topic: &str, partition: &MetadataResponsePartition) -> Option<u64> {
        let key = (topic.to_owned(), partition.partition_index);
        self.replica_bytes(partition.leader_id.0, &key).or_else(|| self.partition_bytes(&key))
    }

    /// Returns what the leader reports of a tiered partition, or else what another replica does,
    /// with the highest local start of all replicas.
    pub fn remote_log(
        &self,
        topic: &str,
        partition: &MetadataResponsePartition,
    ) -> Option<RemoteLogReport> {
        if self.brokers.values().all(|broker| broker.remote_logs.is_empty()) {
            return None;
        }
        let key = (topic.to_owned(), partition.partition_index);
        let ids = [&partition.leader_id].into_iter().chain(&partition.replica_nodes);
        let reports = ids.filter_map(|id| self.replica_remote_log(id.0, &key));
        reports.reduce(|first, next| RemoteLogReport {
            local_start: first.local_start.max(next.local_start),
            ..first
        })
    }

    /// Returns what one broker reports of a tiered partition.
    pub fn replica_remote_log(
        &self,
        broker: i32,
        partition: &Partition,
    ) -> Option<RemoteLogReport> {
        self.brokers.get(&broker)?.remote_logs.get(partition).copied()
    }

    /// Returns the size of a partition's largest replica.
    pub fn partition_bytes(&self, partition: &Partition) -> Option<u64> {
        self.brokers.keys().filter_map(|id| self.replica_bytes(*id, partition)).max()
    }
}

impl From<DescribeLogDirsResponse> for BrokerLogDirs {
    fn from(response: DescribeLogDirsResponse) -> BrokerLogDirs {
        let tagged_fields = response.unknown_tagged_fields;
        let mut broker = BrokerLogDirs { tagged_fields, ..BrokerLogDirs::default() };
        for dir in response.results.iter().filter(|dir| dir.error_code == 0) {
            if let (Ok(total), Ok(usable)) =
                (u64::try_from(dir.total_bytes), u64::try_from(dir.usable_bytes))
            {
                let disk = broker.disk.get_or_insert_default();
                disk.total_bytes = disk.total_bytes.saturating_add(total);
                disk.usable_bytes = disk.usable_bytes.saturating_add(usable);
            }
            for topic in &dir.topics {
                // A future replica is Kafka's copy on its way to another directory of the broker.
                for replica in topic.partitions.iter().filter(|replica| !replica.is_future_key) {
                    let bytes = u64::try_from(replica.partition_size).unwrap_or(0);
                    let partition = (topic.name.to_string(), replica.partition_index);
                    let log = RemoteLogReport::from_tagged_fields(&replica.unknown_tagged_fields);
                    broker.remote_logs.extend(log.map(|log| (partition.clone(), log)));
                    broker.replicas.insert(partition, bytes);
                }
            }
        }
        broker
    }
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::describe_log_dirs_response::{
        DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
    };

    use super::*;

    #[test]
    fn a_broker_is_the_sum_of_its_online_directories_without_future_replicas() {
        let dir = |error_code, partition, bytes, is_future| {
            let replica = DescribeLogDirsPartition::default()
                .with_partition_index(partition)
                .with_partition_size(bytes)
                .with_is_future_key(is_future);
            let topic = DescribeLogDirsTopic::default().with_name(topic_name("t"));
            DescribeLogDirsResult::default()
                .with_error_code(error_code)
                .with_topics(vec![topic.with_partitions(vec![replica])])
                .with_total_bytes(100)
                .with_usable_bytes(40)
        };
        let dirs = vec![dir(0, 0, 7, false), dir(0, 0, 3, true), dir(56, 1, 9, false)];
        let expected = BrokerLogDirs {
            replicas: [(("t".to_owned(), 0), 7)].into(),
            remote_logs: BTreeMap::new(),
            disk: Some(DiskSpace { total_bytes: 200, usable_bytes: 80 }),
            tagged_fields: BTreeMap::new(),
        };
        let response = DescribeLogDirsResponse::default().with_results(dirs);
        assert_eq!(BrokerLogDirs::from(response), expected);
    }
}
