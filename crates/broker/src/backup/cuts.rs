//! The pause in which all leaders take their cuts.
//!
//! No leader resumes before every leader has its cut. So if a record in some cut was written after
//! another one was acknowledged or read, that one is in its cut too.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use tidelog_base::lock;
use tidelog_remote::restore_point::CopyFailure;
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

/// The first timeout of a pause. Each retry doubles it.
pub(super) const PAUSE_TIMEOUT_MIN: Duration = Duration::from_millis(50);
/// The timeout at which the point does without the slow nodes.
const PAUSE_TIMEOUT_MAX: Duration = Duration::from_millis(400);
/// How long cuts wait for the request to copy them.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);
/// How many cuts a node takes before it lets its thread serve clients.
const CUTS_PER_TURN: usize = 1024;

/// One node's cuts for a point.
pub(super) struct Attempt {
    id: u64,
    pause: EndOnDrop,
    began_at: Instant,
    is_resumed: bool,
    cuts: Vec<LedPartition>,
}

/// A partition that the node led during the pause.
pub(super) struct LedPartition {
    pub id: TopicIdPartition,
    pub leader_epoch: LeaderEpoch,
    /// `max.compaction.lag.ms`, if the topic is compacted.
    pub compaction_lag_max_ms: Option<i64>,
    pub cut: Result<Cut, CopyFailure>,
}

/// A pause that has ended on all of `nodes` after it had begun on all of them.
pub(super) struct SharedPause {
    pub attempt: u64,
    pub time_ms: i64,
    pub nodes: BTreeSet<BrokerId>,
}

struct EndOnDrop(Arc<Pause>);

impl Backups {
    /// Makes these nodes take their cuts. `timeout` is that of the first try, and is adapted for
    /// the next point.
    pub(super) async fn pause_all(
        self: &Arc<Backups>,
        nodes: &BTreeSet<BrokerId>,
        timeout: &mut Duration,
    ) -> SharedPause {
        loop {
            let (attempt, timeout_ms) = (random_u64(), timeout.as_millis() as u64);
            let (time_ms, began_at) = (self.node.clock.wall_ms(), Instant::now());
            let pause = PeerBackupRequest::Pause { attempt, timeout_ms };
            let paused = self.send_to_all(nodes, &pause, *timeout * 3 / 4).await;
            let took = began_at.elapsed();
            let resume = PeerBackupRequest::Resume { attempt };
            let resumed = self.send_to_all(&paused, &resume, COPY_TIMEOUT / 2).await;
            let has_all = resumed.len() == nodes.len();
            if has_all || *timeout >= PAUSE_TIMEOUT_MAX {
                let next = if has_all { took * 4 } else { Duration::ZERO };
                *timeout = next.clamp(PAUSE_TIMEOUT_MIN, PAUSE_TIMEOUT_MAX);
                return SharedPause { attempt, time_ms, nodes: resumed };
            }
            *timeout = (*timeout * 2).min(PAUSE_TIMEOUT_MAX);
        }
    }

    /// Takes the cuts of this node's leaders, which stay paused for at most `timeout`.
    pub(super) async fn pause(self: &Arc<Backups>, id: u64, timeout: Duration) {
        drop(lock(&self.attempt).take());
        let (pause, began_at) = (EndOnDrop(Pause::begin()), Instant::now());
        let mut topics = Vec::from_iter(self.node.replicas.topics().iter().cloned());
        topics.sort_unstable_by_key(|topic| topic.id); // the simulator needs a fixed order
        let (image, mut cuts) = (self.node.image.load_full(), Vec::new());
        for topic in topics {
            let is_loading = image.backup().loading_topic(topic.id).is_some();
            let compaction_lag_max_ms = compaction_lag_max_ms(&topic.settings);
            let led =
                Vec::from_iter(topic.leaderships().map(|(it, epoch)| (Arc::clone(it), epoch)));
            for (partition, leader_epoch) in led {
                let cut = match is_loading {
                    true => Err(CopyFailure::Loading),
                    false => partition.cut(leader_epoch, &pause.0),
                };
                let id = partition.id();
                cuts.push(LedPartition { id, leader_epoch, compaction_lag_max_ms, cut });
                if cuts.len().is_multiple_of(CUTS_PER_TURN) {
                    yield_now().await;
                }
            }
        }
        let attempt = Attempt { id, pause, began_at, is_resumed: false, cuts };
        drop(lock(&self.attempt).replace(attempt));
        tokio::spawn(expire(Arc::downgrade(self), id, timeout.min(PAUSE_TIMEOUT_MAX)));
    }

    /// Ends the pause of an attempt, unless that is void.
    pub(super) fn resume(&self, id: u64) -> Result<(), Rejection> {
        let mut attempt = lock(&self.attempt);
        let attempt = attempt.as_mut().filter(|it| it.id == id).ok_or_else(void)?;
        attempt.is_resumed = true;
        self.end_pause(attempt);
        Ok(())
    }

    /// Takes the cuts of an attempt, to copy them.
    pub(super) fn take_cuts(&self, id: u64) -> Result<Vec<LedPartition>, Rejection> {
        let attempt = lock(&self.attempt).take_if(|it| it.id == id && it.is_resumed);
        attempt.map(|attempt| attempt.cuts).ok_or_else(void)
    }

    fn end_pause(&self, attempt: &Attempt) {
        if attempt.pause.0.end() {
            let metrics = &self.store.metrics.remote;
            metrics.backup_pause_seconds.observe(attempt.began_at.elapsed().as_secs_f64());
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
async fn expire(backups: Weak<Backups>, id: u64, pause_timeout: Duration) {
    for (timeout, must_be_copied) in [(pause_timeout, false), (COPY_TIMEOUT, true)] {
        sleep(timeout).await;
        let Some(backups) = backups.upgrade() else { return };
        let is_late = |it: &mut Attempt| it.id == id && (must_be_copied || !it.is_resumed);
        let late = lock(&backups.attempt).take_if(is_late);
        late.iter().for_each(|attempt| backups.end_pause(attempt));
    }
}

fn compaction_lag_max_ms(settings: &TopicSettings) -> Option<i64> {
    settings.is_compacted().then_some(settings.max_compaction_lag_ms)
}

fn void() -> Rejection {
    Rejection::new(ErrorCode::RequestTimedOut, "the node has abandoned this restore point")
}
