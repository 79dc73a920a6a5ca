//! The queue of log conflicts that this broker has yet to report to the controller.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

use tidelog_base::lock;
use tidelog_types::{LeaderEpoch, TopicIdPartition, replication_messages::LogConflict};
use tokio::sync::Notify;

/// The maximum number of partitions in one report.
const CONFLICTS_PER_REQUEST_MAX: usize = 1000;

/// The conflicts that the controller has not acknowledged; at most one for each partition.
#[derive(Default)]
pub(crate) struct LogConflicts {
    queued: Mutex<BTreeMap<TopicIdPartition, LeaderEpoch>>,
    pub added: Notify,
}

impl LogConflicts {
    /// Queues a report that the leader of this epoch may lack acknowledged records.
    pub fn report(&self, id: TopicIdPartition, leader_epoch: LeaderEpoch) {
        let mut queued = self.lock();
        let newest = queued.entry(id).or_insert(leader_epoch);
        *newest = leader_epoch.max(*newest);
        self.added.notify_one();
    }

    /// Removes as many reports as fit in one request.
    pub fn take(&self) -> Vec<LogConflict> {
        let mut queued = self.lock();
        let taken = std::iter::from_fn(|| queued.pop_first()).take(CONFLICTS_PER_REQUEST_MAX);
        taken.map(|(id, leader_epoch)| LogConflict { id, leader_epoch }).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<TopicIdPartition, LeaderEpoch>> {
        lock(&self.queued)
    }
}
