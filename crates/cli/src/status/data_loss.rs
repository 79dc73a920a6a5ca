//! Asks every broker whether elections have lost records.

use kafka_protocol::messages::{BrokerId, DescribeLogDirsRequest};
use tidelog_client::Cluster;
use tidelog_protocol::lost_records_tagged_field::LossReport;

use super::brokers::Broker;
use crate::output::count;

/// The first version with tagged fields.
const DESCRIBE_LOG_DIRS_VERSION: i16 = 2;

/// Returns one message for each reported loss of records. A broker that does not respond is
/// reported elsewhere.
pub(super) async fn problems(cluster: &mut Cluster, brokers: &[Broker]) -> Vec<String> {
    let version = DESCRIBE_LOG_DIRS_VERSION;
    if cluster.version::<DescribeLogDirsRequest>(version..=version).is_none() {
        return Vec::new();
    }
    let request = DescribeLogDirsRequest::default().with_topics(Some(Vec::new()));
    let mut problems = Vec::new();
    for id in brokers.iter().filter(|broker| broker.is_responsive).map(|broker| broker.id) {
        let Ok(client) = cluster.broker(BrokerId(id)).await else { continue };
        let Ok(response) = client.call(&request, version).await else { continue };
        let report = LossReport::from_tagged_fields(&response.unknown_tagged_fields);
        if report.has_recent_election {
            problems.push(format!(
                "a restore or an election in the last hour may have lost acknowledged records; \
                 the log of broker {id} names the partitions"
            ));
        }
        if report.truncated_files > 0 {
            let files = count(report.truncated_files, "file");
            problems.push(format!(
                "broker {id} keeps {files} of records that an election lost; `tidelog wal \
                 truncated` reads or deletes them on that node"
            ));
        }
    }
    problems
}
