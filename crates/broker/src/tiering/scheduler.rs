//! Checks the tiered partitions twice a second, and runs their jobs with a bounded concurrency.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use tidelog_base::Backoff;
use tidelog_remote::{damage::first_damaged, retention::Retention};
use tidelog_types::{BrokerId, Offset, TopicIdPartition, TopicSettings, remote_log::RemoteLog};
use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep_until},
};

use super::{
    Tiering,
    jobs::{Job, JobError},
};
use crate::{
    config::{NodeSettings, dynamic_config},
    partition::{Partition, remote_log::TierStatus},
    remote_store::{Activity, recorded_damage},
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest time between two checks of all partitions.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
/// The most jobs that run at once in each lane.
const JOBS_MAX: usize = 32;
/// The age at which records are uploaded even if they fill no chunk.
const UPLOAD_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
/// The task intervals between two checks of damage that no replica has repaired.
const DAMAGE_CHECK_INTERVALS: u32 = 10;

/// A partition runs one job at a time in each lane, and lanes don't wait for each other. So a
/// hanging upload delays neither DeleteRecords nor a new replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lane {
    Start,
    Replica,
    Upload,
    Repair,
}

const LANES: [Lane; 4] = [Lane::Start, Lane::Replica, Lane::Upload, Lane::Repair];

struct Scheduler {
    tiering: Arc<Tiering>,
    partitions: BTreeMap<TopicIdPartition, Schedule>,
    permits: [Arc<Semaphore>; LANES.len()],
    jobs: JoinSet<(TopicIdPartition, Lane, bool)>,
}

/// What the scheduler remembers of one partition.
struct Schedule {
    lanes: [LaneState; LANES.len()],
    /// The remote end, and since when records above it wait.
    pending_since: Option<(Offset, Instant)>,
    /// Since when an upload is due, and the stable end at that time.
    due_since: Option<(Instant, Offset)>,
    next_retention_check: Instant,
    /// What retention by size last saw, so that a quiet partition causes no request.
    size_checked: Option<(RemoteLog, u64, i64)>,
    /// The recorded damage that this replica has to check, and when it does so next.
    damage: Vec<Range<Offset>>,
    next_repair: Option<Instant>,
    is_tiered: bool,
}

struct LaneState {
    is_running: bool,
    backoff: Backoff,
    retry_at: Instant,
}

/// Runs until it is aborted.
pub(super) async fn run(tiering: Arc<Tiering>, settings: &NodeSettings, me: BrokerId) {
    let permits = LANES.map(|_| Arc::new(Semaphore::new(JOBS_MAX)));
    let (partitions, jobs) = (BTreeMap::new(), JoinSet::new());
    let mut scheduler = Scheduler { tiering: Arc::clone(&tiering), partitions, permits, jobs };
    let link = tiering.node.replicas.tiering_link();
    loop {
        let effective = dynamic_config::effective(settings, &tiering.node.image.load(), me);
        let copy_rate = effective.broker.remote_log_manager_copy_max_bytes_per_second;
        tiering.store.transfers.upload_quota.set_rate(copy_rate);
        let fetch_rate = effective.broker.remote_log_manager_fetch_max_bytes_per_second;
        link.reader.iter().for_each(|reader| reader.quota.set_rate(fetch_rate));
        drop(effective);
        scheduler.check_all();
        let checked_at = Instant::now();
        let mut next_check =
            checked_at + tiering.task_interval.clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL);
        loop {
            tokio::select! {
                biased;
                () = sleep_until(next_check) => break,
                () = link.urgent.notified() => next_check = checked_at + CHECK_INTERVAL_MIN,
                Some(Ok(ended)) = scheduler.jobs.join_next() => scheduler.on_job_end(ended),
            }
        }
    }
}

impl Scheduler {
    fn check_all(&mut self) {
        let topics = Arc::clone(&self.tiering.node.replicas.topics());
        let (mut log_bytes, mut lag_bytes) = (0, 0);
        self.partitions.values_mut().for_each(|schedule| schedule.is_tiered = false);
        let mut tiered: Vec<_> =
            topics.iter().filter(|it| it.settings.remote_storage_enable).collect();
        tiered.sort_unstable_by_key(|topic| topic.id); // the simulator needs a fixed order
        for topic in tiered {
            for partition in topic.local_partitions() {
                let status = self.check(partition, &topic.settings);
                if let Some(status) = status.filter(|it| it.leader_epoch.is_some()) {
                    log_bytes += status.log.bytes();
                    lag_bytes += status.pending_bytes(status.log.end());
                }
            }
        }
        self.partitions.retain(|_, it| it.is_tiered || it.lanes.iter().any(|lane| lane.is_running));
        let Tiering { store, node, .. } = &*self.tiering;
        let due_since = self.partitions.values().filter_map(|it| it.due_since).min();
        let cached_bytes =
            node.replicas.tiering_link().reader.as_ref().map_or(0, |it| it.memory_bytes());
        let metrics = &store.metrics.remote;
        metrics.log_bytes.set(log_bytes.cast_signed());
        metrics.lag_bytes.set(lag_bytes.cast_signed());
        metrics
            .lag_seconds
            .set(due_since.map_or(0, |(since, _)| since.elapsed().as_secs().cast_signed()));
        metrics.memory_bytes.set((store.transfers.reserved_bytes() + cached_bytes).cast_signed());
    }

    /// Starts the partition's jobs that are due.
    fn check(
        &mut self,
        partition: &Arc<Partition>,
        settings: &TopicSettings,
    ) -> Option<TierStatus> {
        let image = self.tiering.node.image.load();
        let damage = recorded_damage(&image, partition.id());
        self.tiering.keep_damaged(partition);
        let (status, now, id) = (partition.tier_status()?, Instant::now(), partition.id());
        let tiering = &self.tiering;
        let schedule = self.partitions.entry(id).or_insert_with(|| Schedule::new(tiering, now));
        schedule.is_tiered = true;
        let is_upload_due = schedule.is_upload_due(tiering, &status, settings, damage, now);
        for lane in LANES {
            let LaneState { is_running, retry_at, .. } = schedule.lanes[lane as usize];
            let job = match lane {
                _ if is_running || now < retry_at => None,
                Lane::Start => status.start_to_commit(settings).map(|_| Job::RaiseStart),
                Lane::Replica => status.needs_manifest.then_some(Job::ApplyManifest),
                Lane::Repair => {
                    schedule.is_repair_due(tiering, &status, damage, now).then_some(Job::Repair)
                }
                Lane::Upload => {
                    let retention = || tiering.retention(partition, settings);
                    let applies_retention =
                        schedule.is_retention_due(tiering, &status, retention, now);
                    let job = Job::Extend { applies_retention, uploads: is_upload_due };
                    (applies_retention || is_upload_due).then_some(job)
                }
            };
            let Some(job) = job else { continue };
            schedule.lanes[lane as usize].is_running = true;
            let (tiering, partition) = (Arc::clone(tiering), Arc::clone(partition));
            let permits = Arc::clone(&self.permits[lane as usize]);
            self.jobs.spawn(async move {
                let _permit = permits.acquire().await;
                let result = Box::pin(job.run(&tiering, &partition)).await;
                let activity = match lane {
                    Lane::Start | Lane::Upload => Activity::Upload,
                    Lane::Replica => Activity::Replicate,
                    Lane::Repair => Activity::Repair,
                };
                // A follower's metadata may be so old that the sweep has deleted its manifest.
                if let (Err(JobError::Failed(error)), Some(_)) = (&result, status.leader_epoch) {
                    tiering.store.record_damage(&tiering.node.image.load(), id, error);
                }
                let (health, name) = (&tiering.store.health, partition.log().name());
                match &result {
                    Ok(()) => health.record(activity, &name, None),
                    Err(JobError::Failed(error)) => health.record(activity, &name, Some(error)),
                    Err(JobError::Outdated) => {}
                }
                (id, lane, result.is_ok())
            });
        }
        Some(status)
    }

    /// Checks the partition again after a success, which may have made more work possible.
    fn on_job_end(&mut self, (id, lane, has_succeeded): (TopicIdPartition, Lane, bool)) {
        let schedule = self.partitions.get_mut(&id).expect("a running job must have a schedule");
        let (state, now) = (&mut schedule.lanes[lane as usize], Instant::now());
        state.is_running = false;
        if !has_succeeded {
            state.retry_at = now + state.backoff.delay();
            schedule.size_checked = None;
            if lane == Lane::Repair {
                schedule.next_repair = Some(now);
            }
            return;
        }
        state.backoff.reset();
        if lane != Lane::Upload {
            state.retry_at = now + CHECK_INTERVAL_MIN;
        }
        let topics = Arc::clone(&self.tiering.node.replicas.topics());
        if let Some(topic) = topics.with_id(id.topic_id)
            && let Some(partition) = topic.log(id.partition)
        {
            self.check(partition, &topic.settings);
        }
    }
}

impl Schedule {
    fn new(tiering: &Tiering, now: Instant) -> Schedule {
        let backoff = Backoff::new(FIRST_BACKOFF, tiering.task_interval.max(FIRST_BACKOFF));
        Schedule {
            lanes: LANES.map(|_| LaneState { is_running: false, backoff, retry_at: now }),
            pending_since: None,
            due_since: None,
            next_retention_check: now,
            size_checked: None,
            damage: Vec::new(),
            next_repair: None,
            is_tiered: true,
        }
    }

    /// A full chunk goes at once; a smaller one when local retention waits for it, or after a day.
    fn is_upload_due(
        &mut self,
        tiering: &Tiering,
        status: &TierStatus,
        settings: &TopicSettings,
        damage: &[Range<Offset>],
        now: Instant,
    ) -> bool {
        let end = status.log.end();
        let has_gap = end < status.local_start;
        let is_pending = end < status.stable_end && !settings.remote_log_copy_disable;
        let may_upload = status.leader_epoch.is_some() && (is_pending || has_gap);
        if !may_upload || self.pending_since.is_some_and(|(before, _)| before != end) {
            self.pending_since = None;
        }
        let is_due = may_upload && {
            let (_, since) = *self.pending_since.get_or_insert((end, now));
            let was_lost = first_damaged(damage, end).is_some();
            has_gap
                || was_lost
                || status.wants_chunk_at(end, tiering)
                || now - since >= UPLOAD_AFTER
        };
        let unfinished = self.due_since.filter(|(_, stable_end)| end < *stable_end);
        self.due_since = is_due.then(|| unfinished.unwrap_or((now, status.stable_end)));
        is_due
    }

    /// The leader checks damage whenever it changes. A follower checks it only if it has some of
    /// those records, and gives the leader time to be first.
    fn is_repair_due(
        &mut self,
        tiering: &Tiering,
        status: &TierStatus,
        damage: &[Range<Offset>],
        now: Instant,
    ) -> bool {
        let (start, delay) = match status.leader_epoch {
            Some(_) => (status.log.start, Duration::ZERO),
            None => (status.log.start.max(status.local_start), tiering.task_interval),
        };
        let clamped = damage.iter().map(|it| it.start.max(start)..it.end.min(status.log.end()));
        let damage = Vec::from_iter(clamped.filter(|range| !range.is_empty()));
        if damage != self.damage {
            self.damage = damage;
            self.next_repair = Some(now + delay);
        }
        let is_due = self.next_repair.take_if(|at| *at <= now).is_some();
        if is_due && !self.damage.is_empty() {
            self.next_repair = Some(now + tiering.task_interval * DAMAGE_CHECK_INTERVALS);
        }
        is_due
    }

    /// Returns whether retention may delete remote records or be blocked, or DeleteRecords has
    /// deleted some.
    fn is_retention_due(
        &mut self,
        tiering: &Tiering,
        status: &TierStatus,
        retention: impl FnOnce() -> Retention,
        now: Instant,
    ) -> bool {
        let records = status.leader_epoch.and(status.log.records);
        let Some(records) = records.filter(|_| now >= self.next_retention_check) else {
            return false;
        };
        self.next_retention_check = now + tiering.task_interval;
        let retention = retention();
        let is_held = retention.hold.is_some(); // a hold moves while the sizes stay the same
        let retention = retention.up_to(records.first_chunk_end);
        let sizes = (status.log, status.local_bytes, retention.retention_bytes);
        let may_be_too_large = retention.is_exceeded_by(records.bytes + status.local_bytes)
            && (is_held || self.size_checked.replace(sizes) != Some(sizes));
        may_be_too_large
            || retention.is_expired(records.first_chunk_ms)
            || retention.is_future(records.first_chunk_ms)
            || records.first_chunk_end <= status.log.start
    }
}

impl TierStatus {
    /// Estimates the size of the decided batches from `from` on, by the log's mean record size.
    pub(super) fn pending_bytes(&self, from: Offset) -> u64 {
        let records = |from: Offset, to: Offset| u128::try_from(to.0 - from.0).unwrap_or(0);
        let pending = records(from.max(self.local_start), self.stable_end);
        let bytes = (u128::from(self.local_bytes) * pending)
            .checked_div(records(self.local_start, self.log_end));
        bytes.map_or(0, |bytes| bytes as u64)
    }

    /// Returns whether the records from `from` on fill a chunk, or local retention waits for them.
    pub(super) fn wants_chunk_at(&self, from: Offset, tiering: &Tiering) -> bool {
        from < self.deletable_below
            || self.pending_bytes(from) >= tiering.store.sizes.chunk_bytes as u64
    }

    /// Returns the start that DeleteRecords waits for. Without uploads, local retention is the
    /// topic's retention, and applies once the remote records have gone.
    pub(super) fn start_to_commit(&self, settings: &TopicSettings) -> Option<Offset> {
        let expires_locally = settings.remote_log_copy_disable && self.log.records.is_none();
        let expired_below = if expires_locally { self.deletable_below } else { Offset::ZERO };
        let start = self.requested_start.max(expired_below);
        (self.leader_epoch.is_some() && start > self.log.start).then_some(start)
    }
}
