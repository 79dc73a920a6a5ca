//! Verifies the logs that this broker keeps while a reassignment removes other replicas.
//!
//! Heartbeats list the unverified ones, and the controller ends no reduction for those.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_types::{Offset, TopicIdPartition};
use tidelog_wal::Wal;
use tokio::{sync::Notify, time::sleep};

use super::Cluster;
use crate::{common::spawn_blocking::spawn_blocking, partition::replica_manager::ReplicaManager};

/// Backoff before another attempt at a log that is not open or can't be read.
const BACKOFF: Duration = Duration::from_secs(1);

/// The replicas that this broker keeps in a reduction.
#[derive(Debug, Default)]
pub(crate) struct KeptReplicas {
    is_verified: Mutex<BTreeMap<TopicIdPartition, bool>>,
    has_work: Notify,
}

impl KeptReplicas {
    /// Replaces the replicas with those of a new image, before a heartbeat can report its index.
    pub fn replace(&self, ids: Vec<TopicIdPartition>) {
        let mut is_verified = lock(&self.is_verified);
        let kept = ids.into_iter().map(|id| (id, is_verified.get(&id) == Some(&true))).collect();
        *is_verified = kept;
        if is_verified.values().any(|is_verified| !is_verified) {
            self.has_work.notify_one();
        }
    }

    pub fn unverified(&self) -> Vec<TopicIdPartition> {
        let is_verified = lock(&self.is_verified);
        is_verified.iter().filter(|(_, is_verified)| !**is_verified).map(|(id, _)| *id).collect()
    }

    fn is_unverified(&self, id: TopicIdPartition) -> bool {
        lock(&self.is_verified).get(&id) == Some(&false)
    }

    fn mark_verified(&self, id: TopicIdPartition) {
        lock(&self.is_verified).entry(id).and_modify(|is_verified| *is_verified = true);
    }
}

/// Verifies the kept replicas, one at a time, until the broker stops.
pub(crate) async fn run(cluster: Arc<Cluster>, replicas: Arc<ReplicaManager>, wal: Wal) {
    let kept = &cluster.kept_replicas;
    loop {
        kept.has_work.notified().await;
        let mut has_failed = false;
        for id in kept.unverified() {
            match verify(id, kept, &replicas, &wal).await {
                Some(()) => kept.mark_verified(id),
                None => has_failed = true,
            }
        }
        cluster.heartbeat_now.notify_one();
        if has_failed {
            sleep(BACKOFF).await;
            kept.has_work.notify_one();
        }
    }
}

/// Reads a log up to its present end. Returns `None` if a read fails, or the reduction has ended.
/// The WAL logs a disk's errors.
async fn verify(
    id: TopicIdPartition,
    kept: &KeptReplicas,
    replicas: &ReplicaManager,
    wal: &Wal,
) -> Option<()> {
    let end = replicas.local_replica(id)?.log().log_end_offset();
    let mut next = Offset::ZERO;
    while next < end {
        if !kept.is_unverified(id) {
            return None;
        }
        let wal = wal.clone();
        next = spawn_blocking(move || wal.verify_segments(id, next..end)).await.ok()?.ok()?;
    }
    Some(())
}
