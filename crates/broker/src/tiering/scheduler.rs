//! Checks the tiered partitions twice a second, and runs their jobs with a bounded concurrency.
//!
//! Each partition's [`PartitionSchedule`] decides which jobs are due.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tidelog_remote::tiering::{
    TierStatus,
    schedule::{CHECK_INTERVAL_MIN, Job, JobOutcome, Lane, PartitionFacts, PartitionSchedule},
};
use tidelog_types::{TopicIdPartition, TopicSettings};
use tokio::{
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep_until},
};

use super::{
    Tiering,
    jobs::{self, JobError},
};
use crate::{
    config::dynamic_config,
    partition::Partition,
    remote_store::{Activity, recorded_damage},
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The most jobs that run at once in each lane.
const JOBS_MAX: usize = 32;

struct Scheduler {
    tiering: Arc<Tiering>,
    /// The time from which the schedules count.
    started_at: Instant,
    partitions: BTreeMap<TopicIdPartition, ScheduledPartition>,
    permits: [Arc<Semaphore>; Lane::ALL.len()],
    jobs: JoinSet<EndedJob>,
}

struct ScheduledPartition {
    schedule: PartitionSchedule,
    /// Whether the last check of all partitions has found this one.
    is_tiered: bool,
}

struct EndedJob {
    id: TopicIdPartition,
    lane: Lane,
    outcome: JobOutcome,
}

/// Runs until it is aborted.
pub(super) async fn run(tiering: Arc<Tiering>) {
    let mut scheduler = Scheduler {
        tiering: Arc::clone(&tiering),
        started_at: Instant::now(),
        partitions: BTreeMap::new(),
        permits: Lane::ALL.map(|_| Arc::new(Semaphore::new(JOBS_MAX))),
        jobs: JoinSet::new(),
    };
    let link = tiering.node.replicas.tiering_link();
    let interval = tiering.task_interval.clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL);
    loop {
        scheduler.apply_quotas();
        scheduler.check_all();
        let checked_at = Instant::now();
        let mut next_check = checked_at + interval;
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
    fn apply_quotas(&self) {
        let Tiering { node, store, .. } = &*self.tiering;
        let effective = dynamic_config::effective(&node.settings, &node.image.load(), node.me);
        let settings = &effective.broker;
        store
            .transfers
            .upload_quota
            .set_rate(settings.remote_log_manager_copy_max_bytes_per_second);
        if let Some(reader) = &node.replicas.tiering_link().reader {
            reader.quota.set_rate(settings.remote_log_manager_fetch_max_bytes_per_second);
        }
    }

    fn check_all(&mut self) {
        for partition in self.partitions.values_mut() {
            partition.is_tiered = false;
        }
        let topics = Arc::clone(&self.tiering.node.replicas.topics());
        let mut tiered: Vec<_> =
            topics.iter().filter(|topic| topic.settings.remote_storage_enable).collect();
        tiered.sort_unstable_by_key(|topic| topic.id); // the simulator needs a fixed order
        let mut log_bytes = 0;
        let mut lag_bytes = 0;
        for topic in tiered {
            for partition in topic.local_partitions() {
                if let Some(status) = self.check(partition, &topic.settings)
                    && status.is_leader()
                {
                    log_bytes += status.log.bytes();
                    lag_bytes += status.pending_bytes(status.log.end());
                }
            }
        }
        self.partitions
            .retain(|_, partition| partition.is_tiered || partition.schedule.has_running_job());
        self.publish_metrics(log_bytes, lag_bytes);
    }

    fn publish_metrics(&self, log_bytes: u64, lag_bytes: u64) {
        let Tiering { store, node, .. } = &*self.tiering;
        let schedules = self.partitions.values().map(|partition| &partition.schedule);
        let lag = match schedules.filter_map(PartitionSchedule::upload_due_since).min() {
            Some(since) => self.started_at.elapsed().saturating_sub(since),
            None => Duration::ZERO,
        };
        let mut memory_bytes = store.transfers.reserved_bytes();
        if let Some(reader) = &node.replicas.tiering_link().reader {
            memory_bytes += reader.memory_bytes();
        }
        let metrics = &store.metrics.remote;
        metrics.log_bytes.set(log_bytes.cast_signed());
        metrics.lag_bytes.set(lag_bytes.cast_signed());
        metrics.lag_seconds.set(lag.as_secs().cast_signed());
        metrics.memory_bytes.set(memory_bytes.cast_signed());
    }

    /// Starts the partition's jobs that are due. Returns its status, unless it isn't tiered.
    fn check(
        &mut self,
        partition: &Arc<Partition>,
        settings: &TopicSettings,
    ) -> Option<TierStatus> {
        let tiering = &self.tiering;
        let image = tiering.node.image.load();
        tiering.keep_damaged(partition);
        let status = partition.tier_status()?;
        let facts = PartitionFacts {
            status,
            is_copy_disabled: settings.remote_log_copy_disable,
            retention: tiering.retention(partition, settings),
            damage: recorded_damage(&image, partition.id()),
        };
        let scheduled = self.partitions.entry(partition.id()).or_insert_with(|| {
            let chunk_bytes = tiering.store.sizes.chunk_bytes as u64;
            let schedule = PartitionSchedule::new(tiering.task_interval, chunk_bytes);
            ScheduledPartition { schedule, is_tiered: true }
        });
        scheduled.is_tiered = true;
        for job in scheduled.schedule.on_check(&facts, self.started_at.elapsed()) {
            self.start(job, partition, status);
        }
        Some(status)
    }

    fn start(&mut self, job: Job, partition: &Arc<Partition>, status: TierStatus) {
        let tiering = Arc::clone(&self.tiering);
        let partition = Arc::clone(partition);
        let lane = job.lane();
        let permits = Arc::clone(&self.permits[lane as usize]);
        self.jobs.spawn(async move {
            let _permit = permits.acquire().await;
            let result = Box::pin(jobs::run(job, &tiering, &partition)).await;
            // A follower's metadata may be so old that the sweep has deleted its manifest.
            if let Err(JobError::Failed(error)) = &result
                && status.is_leader()
            {
                tiering.store.record_damage(&tiering.node.image.load(), partition.id(), error);
            }
            let outcome = report(&tiering, &partition, lane, result);
            EndedJob { id: partition.id(), lane, outcome }
        });
    }

    /// Checks the partition again after a success, which may have made more work possible.
    fn on_job_end(&mut self, EndedJob { id, lane, outcome }: EndedJob) {
        let scheduled = self.partitions.get_mut(&id).expect("a running job must have a schedule");
        scheduled.schedule.on_job_end(lane, outcome, self.started_at.elapsed());
        if outcome == JobOutcome::Failed {
            return;
        }
        let topics = Arc::clone(&self.tiering.node.replicas.topics());
        if let Some(topic) = topics.with_id(id.topic_id)
            && let Some(partition) = topic.log(id.partition)
        {
            self.check(partition, &topic.settings);
        }
    }
}

/// Records a job's result for `status`, the log and the metrics.
fn report(
    tiering: &Tiering,
    partition: &Partition,
    lane: Lane,
    result: Result<(), JobError>,
) -> JobOutcome {
    let activity = match lane {
        Lane::Start | Lane::Upload => Activity::Upload,
        Lane::Replica => Activity::Replicate,
        Lane::Repair => Activity::Repair,
    };
    let name = partition.log().name();
    match result {
        Ok(()) => {
            tiering.store.health.record(activity, &name, None);
            JobOutcome::Succeeded
        }
        Err(JobError::Failed(error)) => {
            tiering.store.health.record(activity, &name, Some(&error));
            JobOutcome::Failed
        }
        Err(JobError::Outdated) => JobOutcome::Failed,
    }
}
