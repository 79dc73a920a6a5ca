//! Tiered storage: uploads, retention and new replicas, and the controller's care of the store.
//!
//! One task checks the tiered partitions, and starts a job for whatever is due. Only a partition's
//! leader extends its remote log: it writes chunks, then a manifest, and then commits. Any in-sync
//! replica may replace a damaged chunk.
//!
//! The state machines in [`tidelog_remote::tiering`] decide. This module gathers their facts,
//! performs their actions, and reports the results.

mod commit_queue;
mod controller_link;
mod jobs;
mod local_blocks;
mod maintenance;
mod repair;
pub(crate) mod reset;
mod scheduler;
mod upload;

use std::{sync::Arc, time::Duration};

use tidelog_remote::retention::Retention;
use tidelog_types::{TopicSettings, retention_hold::RetentionLimits};
use tokio::task::JoinSet;

use self::commit_queue::CommitQueue;
pub(crate) use self::maintenance::check_claim;
use crate::{
    metadata::metadata_loop::Subscriber,
    node_context::NodeContext,
    partition::Partition,
    remote_store::{RemoteStore, offsets_to_keep},
};

/// What the jobs of all partitions share.
struct Tiering {
    node: NodeContext,
    store: Arc<RemoteStore>,
    commits: CommitQueue,
    /// `remote.log.manager.task.interval.ms`
    task_interval: Duration,
}

impl Tiering {
    /// Stops a partition's local retention at the known damage of its remote log.
    fn keep_damaged(&self, partition: &Partition) {
        let NodeContext { losses, image, .. } = &self.node;
        partition.set_remote_damage(&offsets_to_keep(losses, &image.load(), partition.id()));
    }

    /// Returns a partition's retention at this time.
    fn retention(&self, partition: &Partition, settings: &TopicSettings) -> Retention {
        let RetentionLimits { retention_ms, retention_bytes } = settings.retention();
        let hold = partition.hold(settings);
        Retention { retention_ms, retention_bytes, now_ms: self.node.clock.expiry_ms(), hold }
    }
}

/// Runs the tiering task, which does nothing until the cluster first uses tiered storage.
/// `is_in_data_dir` says whether the store is the default one, inside this node's data directory.
pub(crate) async fn run(node: NodeContext, store: Arc<RemoteStore>, is_in_data_dir: bool) {
    while !node.image.load().uses_remote_store() {
        node.replicas.tiering_link().urgent.notified().await;
    }
    let (commits, committer) = CommitQueue::new(node.clone());
    let mut tasks = JoinSet::new();
    tasks.spawn(committer);
    tasks.spawn(maintenance::run(node.clone(), Arc::clone(&store), is_in_data_dir));
    let interval_ms = node.settings.broker.remote_log_manager_task_interval_ms.unsigned_abs();
    let task_interval = Duration::from_millis(interval_ms.min(u32::MAX.into()));
    scheduler::run(Arc::new(Tiering { node, store, commits, task_interval })).await;
}

/// Wakes the tiering task when the cluster may have begun to use tiered storage.
pub(crate) fn subscriber(node: &NodeContext) -> Subscriber {
    let replicas = Arc::clone(&node.replicas);
    Box::new(move |change| {
        if change.is_first || change.delta.features {
            replicas.tiering_link().urgent.notify_one();
        }
    })
}
