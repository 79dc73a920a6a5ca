//! How records come from a partition's leader to its followers.
//!
//! Architecture invariants:
//! * A node that is alone runs none of this.
//! * No rule of replication is decided here: partitions decide, this carries.
//! * A task waits for a disk or another node, and never blocks.

mod backoff;
mod conflict_reports;
mod follower;
mod leader;
#[cfg(test)]
mod tests;

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use arc_swap::ArcSwap;
use tidelog_metadata::MetadataImage;
use tidelog_peers::FETCH_BYTES_MAX;
use tidelog_types::{BrokerEpoch, BrokerId, Clock};
use tidelog_wal::Wal;
use tokio::{runtime::Handle, task::JoinSet};

pub(crate) use self::leader::fetch_handler::Followers;
use self::{
    follower::{durable_offsets, fetcher},
    leader::alter_isr::{self, Candidates},
};
use crate::{
    lifecycle::Cluster, metrics::BrokerMetrics, partition::replica_manager::ReplicaManager,
};

/// Memory for the fetch responses from all leaders, and as much for those to all followers.
const FETCH_MEMORY_MAX: usize = 64 << 20;
/// Fetch requests in flight between one follower and one leader.
const FETCHES_IN_FLIGHT_MAX: usize = 2;

/// What replication works with.
pub(crate) struct Surroundings {
    pub me: BrokerId,
    pub cluster: Arc<Cluster>,
    pub replicas: Arc<ReplicaManager>,
    /// What this broker knows of the cluster.
    pub image: Arc<ArcSwap<MetadataImage>>,
    pub wal: Wal,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<BrokerMetrics>,
    /// `wal.queue.max.bytes`
    pub queue_bytes_max: usize,
    /// How long a follower may lag and stay in sync. `replica.lag.time.max.ms`
    pub lag_max: Duration,
}

/// Carries records between this broker and the others, until it is stopped.
pub(crate) struct Replication {
    /// What others fetch here.
    pub followers: Followers,
    around: Arc<Surroundings>,
    tasks: Mutex<JoinSet<()>>,
}

impl Replication {
    /// Begins to fetch whatever is followed.
    pub fn start(around: Surroundings, runtime: &Handle) -> Arc<Replication> {
        let around = Arc::new(around);
        let candidates = Arc::new(Candidates::default());
        let followers = Followers::new(
            Arc::clone(&around.replicas),
            Arc::clone(&candidates),
            Arc::clone(&around.metrics),
            Arc::clone(&around.image),
            Arc::clone(&around.clock),
        );
        let mut tasks = JoinSet::new();
        tasks.spawn_on(alter_isr::keep_in_sync(Arc::clone(&around), candidates), runtime);
        tasks.spawn_on(conflict_reports::keep_reporting(Arc::clone(&around)), runtime);
        tasks.spawn_on(follow(Arc::clone(&around)), runtime);
        Arc::new(Replication { followers, around, tasks: Mutex::new(tasks) })
    }

    /// Ends all fetches: the log is about to close.
    pub fn stop(&self) {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).abort_all();
    }
}

/// Has everything fetched that this broker follows. The fetchers end with this task.
async fn follow(around: Arc<Surroundings>) {
    let followed = Arc::clone(around.replicas.followed());
    let (mut fetchers, mut known) = (JoinSet::new(), 0);
    loop {
        let leaders = followed.all();
        for at in leaders.iter().skip(known) {
            fetchers.spawn(fetcher::keep_fetching(Arc::clone(&around), Arc::clone(at)));
            fetchers.spawn(durable_offsets::keep_telling(Arc::clone(&around), Arc::clone(at)));
        }
        known = leaders.len();
        followed.bell.notified().await;
    }
}

impl Surroundings {
    /// This broker's registration.
    fn broker_epoch(&self) -> Option<BrokerEpoch> {
        self.image.load().cluster().broker(self.me).map(|broker| broker.broker_epoch)
    }
}

/// The largest fetch response between this broker and one of `peers` others. The last batch may
/// exceed it.
fn response_bytes_max(peers: usize) -> usize {
    (FETCH_MEMORY_MAX / (FETCHES_IN_FLIGHT_MAX * peers.max(1))).min(FETCH_BYTES_MAX)
}
