//! Replication of records from partition leaders to their followers.
//!
//! Architecture invariants:
//! * A standalone node runs none of this.
//! * This module decides no replication rule. The partitions decide, and this module moves the
//!   data.
//! * A task may await the disk or another node, but never blocks.

mod follower;
mod leader;
mod log_conflict_reporter;
#[cfg(test)]
mod tests;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use arc_swap::ArcSwap;
use tidelog_base::lock;
use tidelog_metadata::MetadataImage;
use tidelog_peers::{FETCH_BYTES_MAX, Response};
use tidelog_types::{
    BrokerEpoch, BrokerId, Clock, ErrorCode, TopicIdPartition, replication_messages::RepairRequest,
};
use tidelog_wal::Wal;
use tokio::{runtime::Handle, task::JoinSet};

pub(crate) use self::leader::fetch_handler::FollowerService;
use self::{
    follower::{durable_offsets, fetcher},
    leader::alter_isr::{self, ExpansionCandidates},
};
use crate::{
    lifecycle::Cluster,
    metrics::BrokerMetrics,
    partition::{error_codes, replica_manager::ReplicaManager},
};

/// The memory limit for fetch responses from all leaders. Responses to all followers have the same
/// limit.
const FETCH_MEMORY_MAX: usize = 64 << 20;
/// The responses in flight from one leader to one follower have at most the bytes of this many full
/// ones: the leader sends records only while the earlier responses together fit into one.
const FULL_RESPONSES_MAX: usize = 2;
/// The maximum number of replicas in a report of the disk usage, so that it fits into one frame.
const REPORTED_REPLICAS_MAX: usize = 500_000;

/// The broker components that the replication tasks share.
pub(crate) struct ReplicationContext {
    pub me: BrokerId,
    pub cluster: Arc<Cluster>,
    pub replicas: Arc<ReplicaManager>,
    /// The published metadata image.
    pub image: Arc<ArcSwap<MetadataImage>>,
    pub wal: Wal,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<BrokerMetrics>,
    /// `wal.queue.max.bytes`
    pub queue_bytes_max: usize,
    /// How long a follower may lag and stay in sync. `replica.lag.time.max.ms`
    pub lag_max: Duration,
}

/// The running replication tasks of this broker.
pub(crate) struct Replication {
    /// The service that handles followers' requests.
    pub followers: FollowerService,
    context: Arc<ReplicationContext>,
    tasks: Mutex<JoinSet<()>>,
}

impl Replication {
    /// Starts the tasks that fetch from leaders, maintain ISRs and report conflicts.
    pub fn start(context: ReplicationContext, runtime: &Handle) -> Arc<Replication> {
        let context = Arc::new(context);
        let candidates = Arc::new(ExpansionCandidates::default());
        let followers = FollowerService::new(
            Arc::clone(&context.replicas),
            Arc::clone(&candidates),
            Arc::clone(&context.metrics),
            Arc::clone(&context.image),
            Arc::clone(&context.clock),
        );
        let mut tasks = JoinSet::new();
        tasks.spawn_on(alter_isr::run_isr_manager(Arc::clone(&context), candidates), runtime);
        tasks.spawn_on(log_conflict_reporter::run_conflict_reporter(Arc::clone(&context)), runtime);
        tasks.spawn_on(run_fetcher_manager(Arc::clone(&context)), runtime);
        Arc::new(Replication { followers, context, tasks: Mutex::new(tasks) })
    }

    /// Returns the partitions on this broker.
    pub fn replicas(&self) -> &Arc<ReplicaManager> {
        &self.context.replicas
    }

    /// Reports the sizes of this broker's replicas and its free disk space to the controller.
    pub fn disk_usage(&self) -> Response {
        let topics = self.context.replicas.topics();
        let replicas = topics.iter().flat_map(|topic| topic.local_partitions());
        let sizes = replicas.map(|replica| (replica.id(), replica.log().size_bytes()));
        let (_, free_bytes) = self.context.wal.disk_bytes();
        Response::DiskUsage {
            free_bytes,
            replica_bytes: sizes.take(REPORTED_REPLICAS_MAX).collect(),
        }
    }

    /// Serves a damaged replica's request for batches.
    pub async fn serve_repair(&self, request: RepairRequest) -> Response {
        let RepairRequest { id, from, end } = request;
        let Some(partition) = self.context.replicas.local_replica(id) else {
            let message = format!("this broker has no replica of partition {id}");
            return Response::Rejected { code: ErrorCode::NotLeaderOrFollower, message };
        };
        if request.is_for_state() {
            let Some(response) = partition.read_state_below(end) else {
                let message = format!("this broker doesn't lead partition {id}");
                return Response::Rejected { code: ErrorCode::NotLeaderOrFollower, message };
            };
            return Response::Repair(response);
        }
        match partition.read_for_repair(from..end).await {
            Ok(response) => {
                self.context.metrics.replication.bytes_out.inc_by(response.batch_bytes());
                Response::Repair(response)
            }
            Err(error) => {
                Response::Rejected { code: error_codes::read(&error), message: error.to_string() }
            }
        }
    }

    /// Aborts all replication tasks, because the log is about to close.
    pub fn stop(&self) {
        lock(&self.tasks).abort_all();
    }
}

/// Spawns a fetcher and an offset reporter for each new leader. They are aborted along with this
/// task.
async fn run_fetcher_manager(context: Arc<ReplicationContext>) {
    let assignments = Arc::clone(context.replicas.fetcher_assignments());
    let (mut fetchers, mut known) = (JoinSet::new(), 0);
    loop {
        let leaders = assignments.all();
        for assignment in leaders.iter().skip(known) {
            fetchers.spawn(fetcher::run_fetcher(Arc::clone(&context), Arc::clone(assignment)));
            fetchers.spawn(durable_offsets::run_offset_reporter(
                Arc::clone(&context),
                Arc::clone(assignment),
            ));
        }
        known = leaders.len();
        assignments.leader_added.notified().await;
    }
}

impl ReplicationContext {
    /// Returns a name such as `orders-3` for log lines, or the id if the topic was deleted.
    fn partition_name(&self, id: TopicIdPartition) -> String {
        match self.image.load().topics().get_by_id(id.topic_id) {
            Some(topic) => format!("{}-{}", topic.name(), id.partition),
            None => id.to_string(),
        }
    }

    /// Returns this broker's epoch, if it is registered.
    fn broker_epoch(&self) -> Option<BrokerEpoch> {
        self.image.load().cluster().broker(self.me).map(|broker| broker.broker_epoch)
    }
}

/// Returns the size limit of a fetch response, when this broker replicates with `peers` others. The
/// last batch may exceed it.
fn response_bytes_max(peers: usize) -> usize {
    (FETCH_MEMORY_MAX / (FULL_RESPONSES_MAX * peers.max(1))).min(FETCH_BYTES_MAX)
}
