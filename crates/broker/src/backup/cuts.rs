//! Performs the pause of [`tidelog_remote::backup::pause`], on the controller and on each node.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use tidelog_base::lock;
use tidelog_remote::{
    backup::{
        pause::{self, Action, ClusterPause, Event, NodePause, VoidAttempt},
        point_attempt::SharedPause,
    },
    restore_point::CopyFailure,
};
use tidelog_types::{
    BrokerId, ErrorCode, LeaderEpoch, TopicIdPartition, TopicSettings, backup::PeerBackupRequest,
};
use tokio::{
    task::yield_now,
    time::{Instant, sleep},
};

use super::{Backups, Rejection};
use crate::{
    common::random_u64,
    partition::backup_cut::{Cut, Pause},
};

/// How long cuts wait for the request to copy them.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);
/// How many cuts a node takes before it lets its thread serve clients.
const CUTS_PER_TURN: usize = 1024;

/// One node's cuts for a point.
pub(super) struct NodeCuts {
    pause: EndOnDrop,
    began_at: Instant,
    partitions: Vec<LedPartition>,
}

/// A partition that the node led during the pause.
pub(super) struct LedPartition {
    pub id: TopicIdPartition,
    pub leader_epoch: LeaderEpoch,
    /// `max.compaction.lag.ms`, if the topic is compacted.
    pub compaction_lag_max_ms: Option<i64>,
    pub cut: Result<Cut, CopyFailure>,
}

struct EndOnDrop(Arc<Pause>);

impl Backups {
    /// Makes these nodes take their cuts. `timeout` is that of the first try, and is adapted for
    /// the next point.
    pub(super) async fn pause_all(
        self: &Arc<Backups>,
        leaders: BTreeSet<BrokerId>,
        timeout: &mut Duration,
    ) -> SharedPause {
        let mut pause = ClusterPause::new(leaders.clone(), *timeout);
        // The id and the time of the latest try.
        let mut attempt = 0;
        let mut time_ms = 0;
        let mut event = Event::Started;
        loop {
            event = match pause.on_event(event) {
                Action::Pause { timeout, response_timeout } => {
                    attempt = random_u64();
                    time_ms = self.node.clock.wall_ms();
                    let began_at = Instant::now();
                    let timeout_ms = timeout.as_millis() as u64;
                    let request = PeerBackupRequest::Pause { attempt, timeout_ms };
                    let nodes = self.send_to_all(&leaders, &request, response_timeout).await;
                    Event::Paused { nodes, took: began_at.elapsed() }
                }
                Action::Resume(nodes) => {
                    let request = PeerBackupRequest::Resume { attempt };
                    Event::Resumed(self.send_to_all(&nodes, &request, COPY_TIMEOUT / 2).await)
                }
                Action::Finish { nodes, next_timeout } => {
                    *timeout = next_timeout;
                    return SharedPause { attempt, time_ms, leaders, nodes };
                }
            };
        }
    }

    /// Takes the cuts of this node's leaders, which stay paused for at most `timeout`.
    pub(super) async fn pause(self: &Arc<Backups>, attempt: u64, timeout: Duration) {
        *lock(&self.pause) = NodePause::Idle;
        let mut cuts = NodeCuts {
            pause: EndOnDrop(Pause::begin()),
            began_at: Instant::now(),
            partitions: Vec::new(),
        };
        let mut topics = Vec::from_iter(self.node.replicas.topics().iter().cloned());
        topics.sort_unstable_by_key(|topic| topic.id); // the simulator needs a fixed order
        let image = self.node.image.load_full();
        for topic in topics {
            let is_loading = image.backup().loading_topic(topic.id).is_some();
            let compaction_lag_max_ms = compaction_lag_max_ms(&topic.settings);
            let led = topic.leaderships().map(|(partition, epoch)| (Arc::clone(partition), epoch));
            let led = Vec::from_iter(led);
            for (partition, leader_epoch) in led {
                let cut = if is_loading {
                    Err(CopyFailure::Loading)
                } else {
                    partition.cut(leader_epoch, &cuts.pause.0)
                };
                let id = partition.id();
                cuts.partitions.push(LedPartition { id, leader_epoch, compaction_lag_max_ms, cut });
                if cuts.partitions.len().is_multiple_of(CUTS_PER_TURN) {
                    yield_now().await;
                }
            }
        }
        *lock(&self.pause) = NodePause::Paused { attempt, cuts };
        tokio::spawn(expire(Arc::downgrade(self), attempt, timeout.min(pause::TIMEOUT_MAX)));
    }

    /// Ends the pause of an attempt, unless that is void.
    pub(super) fn resume(&self, attempt: u64) -> Result<(), Rejection> {
        let mut pause = lock(&self.pause);
        self.end_pause(pause.resume(attempt).map_err(to_rejection)?);
        Ok(())
    }

    /// Takes the cuts of an attempt, to copy them.
    pub(super) fn take_cuts(&self, attempt: u64) -> Result<Vec<LedPartition>, Rejection> {
        let cuts = lock(&self.pause).take_for_copy(attempt).map_err(to_rejection)?;
        Ok(cuts.partitions)
    }

    fn end_pause(&self, cuts: &NodeCuts) {
        if cuts.pause.0.end() {
            let metrics = &self.store.metrics.remote;
            metrics.backup_pause_seconds.observe(cuts.began_at.elapsed().as_secs_f64());
        }
    }

    /// Returns the nodes on which the request has succeeded in time.
    async fn send_to_all(
        self: &Arc<Backups>,
        nodes: &BTreeSet<BrokerId>,
        request: &PeerBackupRequest,
        limit: Duration,
    ) -> BTreeSet<BrokerId> {
        // This node comes last, so that its own work delays no other.
        let mut nodes = Vec::from_iter(nodes.iter().copied());
        nodes.sort_by_key(|node| *node == self.node.me);
        let sent =
            Vec::from_iter(nodes.iter().map(|node| self.send(*node, request.clone(), limit)));
        let results = nodes.iter().zip(join_all(sent).await);
        results.filter(|(_, result)| result.is_ok()).map(|(node, _)| *node).collect()
    }
}

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// Voids an attempt whose controller doesn't resume it, or doesn't have it copied.
async fn expire(backups: Weak<Backups>, attempt: u64, pause_timeout: Duration) {
    sleep(pause_timeout).await;
    if let Some(backups) = backups.upgrade() {
        let void = lock(&backups.pause).on_pause_timeout(attempt);
        if let Some(cuts) = void {
            backups.end_pause(&cuts);
        }
    }
    sleep(COPY_TIMEOUT).await;
    if let Some(backups) = backups.upgrade() {
        let void = lock(&backups.pause).on_copy_timeout(attempt);
        if let Some(cuts) = void {
            backups.end_pause(&cuts);
        }
    }
}

fn compaction_lag_max_ms(settings: &TopicSettings) -> Option<i64> {
    settings.is_compacted().then_some(settings.max_compaction_lag_ms)
}

fn to_rejection(error: VoidAttempt) -> Rejection {
    Rejection::new(ErrorCode::RequestTimedOut, error.to_string())
}
