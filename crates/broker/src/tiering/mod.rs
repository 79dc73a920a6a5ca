//! Tiered storage: uploads, retention and new replicas, and the controller's care of the store.
//!
//! One task checks the tiered partitions, and starts a job for whatever is due. Only a partition's
//! leader changes its remote log: it writes chunks, then a manifest, and then commits.

mod adoption;
mod commit_queue;
mod controller_link;
mod jobs;
mod maintenance;
mod scheduler;
mod upload;

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use tidelog_metadata::{MetadataImage, control::features::REMOTE_FEATURE};
use tidelog_remote::retention::Retention;
use tidelog_types::{Clock, TopicSettings};
use tokio::{
    runtime::Handle,
    task::{AbortHandle, JoinSet},
};

pub(crate) use self::maintenance::{MaintenanceParts, check_claim};
use self::{commit_queue::CommitQueue, controller_link::ControllerLink};
use crate::{partition::replica_manager::ReplicaManager, remote_store::RemoteStore};

/// The tiering task and all that it has started. They end when this is dropped.
pub(crate) struct TieringTask(AbortHandle);

/// What the jobs of all partitions share.
struct Tiering {
    store: Arc<RemoteStore>,
    image: Arc<ArcSwap<MetadataImage>>,
    replicas: Arc<ReplicaManager>,
    clock: Arc<dyn Clock>,
    commits: CommitQueue,
    /// `remote.log.manager.task.interval.ms`
    task_interval: Duration,
}

impl Tiering {
    /// Returns a topic's retention at this time.
    fn retention(&self, settings: &TopicSettings) -> Retention {
        let (retention_ms, retention_bytes) = match settings.has_delete_policy() {
            true => (settings.retention_ms, settings.retention_bytes),
            false => (-1, -1),
        };
        Retention { retention_ms, retention_bytes, now_ms: self.clock.expiry_ms() }
    }
}

impl TieringTask {
    /// Spawns the task, which does nothing until the cluster first uses tiered storage.
    pub fn start(
        parts: MaintenanceParts,
        replicas: Arc<ReplicaManager>,
        runtime: &Handle,
    ) -> TieringTask {
        TieringTask(runtime.spawn(run(parts, replicas)).abort_handle())
    }

    /// Ends the task, because the log is about to close.
    pub fn stop(&self) {
        self.0.abort();
    }
}

impl Drop for TieringTask {
    fn drop(&mut self) {
        self.stop();
    }
}

async fn run(parts: MaintenanceParts, replicas: Arc<ReplicaManager>) {
    while parts.image.load().features().level(REMOTE_FEATURE) == 0 {
        replicas.tiering_link().urgent.notified().await;
    }
    let link = ControllerLink::new(parts.me, parts.controller.clone(), parts.cluster.clone());
    let (commits, committer) = CommitQueue::new(link);
    let (settings, me) = (Arc::clone(&parts.settings), parts.me);
    let interval_ms = settings.broker.remote_log_manager_task_interval_ms.unsigned_abs();
    let tiering = Arc::new(Tiering {
        store: Arc::clone(&parts.store),
        image: Arc::clone(&parts.image),
        replicas,
        clock: Arc::clone(&parts.clock),
        commits,
        task_interval: Duration::from_millis(interval_ms.min(u32::MAX.into())),
    });
    let mut tasks = JoinSet::new();
    tasks.spawn(committer);
    tasks.spawn(maintenance::run(parts));
    scheduler::run(tiering, &settings, me).await;
}
