//! A broker's part in best-log elections: it reports conflicting logs and describes its own.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_metadata::BEST_LOG_TIMEOUT;
use tidelog_peers::{Request, Response};
use tidelog_types::{ErrorCode, LeaderEpoch, TopicIdPartition, replication_messages::LogConflict};
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::{Replication, ReplicationContext};
use crate::common::RETRY_BACKOFF;
use crate::partition::Partition;

/// How long the controller may take to commit a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends the queued reports to the controller until the node stops.
pub(super) async fn run_conflict_reporter(context: Arc<ReplicationContext>) {
    let (queue, mut backoff) = (context.replicas.conflicts(), RETRY_BACKOFF);
    loop {
        let conflicts = queue.take();
        if conflicts.is_empty() {
            queue.added.notified().await;
        } else if context.send_report(&conflicts).await {
            backoff.reset();
        } else {
            conflicts.iter().for_each(|conflict| queue.report(conflict.id, conflict.leader_epoch));
            sleep(backoff.delay()).await;
        }
    }
}

impl Replication {
    /// Describes logs for the controller, once this broker has applied the metadata in which their
    /// partitions have no leader. From then on the logs do not change.
    pub async fn describe_logs(&self, metadata_index: u64, ids: &[TopicIdPartition]) -> Response {
        let mut published = self.context.cluster.published.subscribe();
        let applied = published.wait_for(|index| *index >= metadata_index);
        if timeout(BEST_LOG_TIMEOUT, applied).await.is_err() {
            let message = format!("this broker's metadata has not reached index {metadata_index}");
            return Response::Rejected { code: ErrorCode::RequestTimedOut, message };
        }
        Response::Logs(self.context.replicas.describe_logs(ids))
    }
}

impl ReplicationContext {
    /// Lets a follower truncate below its high watermark if an election with loss chose the leader
    /// of `leader_epoch`. Returns false if that epoch has ended.
    pub(super) fn prepare_truncation(
        &self,
        partition: &Partition,
        leader_epoch: LeaderEpoch,
    ) -> bool {
        // The published image can be older than the partition's role.
        let image = self.cluster.next_image.load();
        let Some(state) = image.topics().partition(partition.id()) else { return true };
        if state.leader_epoch == leader_epoch && state.may_lose_records_of(self.me) {
            partition.accept_loss(leader_epoch);
        }
        state.leader_epoch <= leader_epoch
    }

    /// Sends one report to the controller. Returns false if it must be retried.
    async fn send_report(&self, conflicts: &[LogConflict]) -> bool {
        let Some(broker_epoch) = self.broker_epoch() else { return false };
        let (broker_id, reported) = (self.me, conflicts.to_vec());
        let request = Request::ReportLogConflicts { broker_id, broker_epoch, conflicts: reported };
        match self.cluster.peers.send_to_controller(request, Instant::now() + REPORT_TIMEOUT).await
        {
            Ok(Response::LogConflictsReported) => true,
            other => {
                debug!(?other, "the controller did not accept a report of conflicting logs");
                false
            }
        }
    }
}
