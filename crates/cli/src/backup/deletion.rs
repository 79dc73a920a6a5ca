//! What `tidelog topic delete` says about the backup of its topics.

use std::{collections::BTreeMap, time::Duration};

use chrono::Utc;
use kafka_protocol::messages::DescribeClusterRequest;
use tidelog_admin::{
    advice,
    advice::{Advice, suggest},
    command_error::{Exit, Failure},
    offset_argument::local_time,
    text::printable,
};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::{
    backup::{BackupRequest, PointQuery, PointSummary},
    node_report::NodeReport,
};

use super::{call, choose, partial};

/// What a restore point that was just taken has of some topics.
pub(crate) struct Coverage {
    /// `backup.retention.ms`
    retention: Duration,
    /// The topics that may lack records in the point, each with the reason.
    doubts: BTreeMap<String, Failure>,
}

/// Returns the report of the broker that gets the requests about backups, if it sends one.
async fn node_report(cluster: &Cluster) -> Option<NodeReport> {
    let fields = NodeReport::request_fields();
    let request = DescribeClusterRequest::default().with_unknown_tagged_fields(fields);
    NodeReport::from_tagged_fields(&cluster.send(&request, 0).await.ok()?.unknown_tagged_fields)
}

impl Coverage {
    /// Takes a restore point, unless the broker reports no backups.
    pub async fn check(cluster: &Cluster, topics: &[String]) -> Option<Coverage> {
        let backups = node_report(cluster).await?.backups?;
        let taken = call(cluster, &BackupRequest::Create { after: None }).await;
        let mut doubts = BTreeMap::new();
        for topic in topics {
            let checked = match taken.as_ref().map(|report| &report.point) {
                Ok(Some(point)) => check_topic(cluster, point, topic).await,
                Ok(None) => Err(Failure::new(Exit::Failed, "the restore point is not stored yet")),
                Err(Failure::Message { exit, message, .. }) => Err(Failure::new(*exit, message)),
                Err(_) => Err(Failure::new(Exit::Failed, "cannot take a restore point")),
            };
            doubts.extend(checked.err().map(|failure| (topic.clone(), failure)));
        }
        Some(Coverage { retention: backups.retention, doubts })
    }

    /// Returns a warning for each topic whose records may not be restorable, unless `known` has
    /// one. A user who may not take a point has learned nothing about the backup.
    pub fn warnings(&self, known: Option<&Coverage>) -> Vec<String> {
        let is_new = |topic| known.is_none_or(|known| !known.doubts.contains_key(topic));
        let doubts = self.doubts.iter().filter(|(topic, why)| is_new(*topic) && !why.is_refusal());
        let warning = |(topic, why): (&String, &Failure)| {
            let why = match why {
                Failure::Message { message, .. } => message.lines().next().unwrap_or_default(),
                Failure::BrokenPipe | Failure::Silent(_) => "the backup could not be checked",
            };
            format!("warning: the backup may lack records of {}: {why}", printable(topic))
        };
        doubts.map(warning).collect()
    }

    /// Says until when a topic that is deleted now can be restored.
    pub fn note(&self, topic: &str) -> Advice {
        let retention_ms = self.retention.as_millis().min(1 << 50) as i64;
        let until = local_time(Utc::now().timestamp_millis() / 1000 * 1000 + retention_ms);
        let outlook = match self.doubts.contains_key(topic) {
            true => " may fail, or restore the topic without its newest records; try it before ",
            false => " brings it back until ",
        };
        advice![suggest("topic restore").operand(topic), outlook, until]
    }
}

async fn check_topic(cluster: &Cluster, point: &PointSummary, topic: &str) -> Result<(), Failure> {
    let (at_ms, topic) = (Some(point.time_ms), Some((topic.to_owned(), topic.to_owned())));
    let found = choose(cluster, PointQuery { prefix: None, at_ms, topic }).await?;
    if found.failed_count == 0 { Ok(()) } else { Err(partial(&found)) }
}
