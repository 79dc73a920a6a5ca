//! The group coordinator of this broker: its thread, and how handlers reach it.

pub(crate) mod lag;
pub(crate) mod log_offsets;
mod shard;

use std::{
    io, process,
    sync::{Arc, Mutex, PoisonError},
    thread::{self, JoinHandle},
    time::Duration,
};

use tidelog_coordinator::{GroupRequest, GroupResponse, GroupSettings, GroupShard, Rebalance};
use tidelog_types::Clock;
use tidelog_wal::Wal;
use tokio::runtime::Builder;
use tracing::{info, warn};

use super::{
    group::lag::{LagMeter, Measurements, OFFSETS_MAX, Progress},
    runtime::{
        commands::{CoordinatorHandle, commands},
        event_loop::{Coordinator, Survey, run_coordinator},
    },
};
use crate::{
    config::BrokerSettings,
    coordinator::runtime::shard::Reporter,
    lifecycle::Cluster,
    metadata::coordinator_mailbox::CoordinatorMailbox,
    metrics::{
        BrokerMetrics,
        groups::{GroupMetrics, STATES},
    },
    partition::replica_manager::ReplicaManager,
};

/// Bytes of a group's id that a log line takes.
const TOLD_BYTES_MAX: usize = 255;

/// The way to all groups that this broker looks after.
pub(crate) struct GroupCoordinator {
    pub handle: CoordinatorHandle<GroupRequest, GroupResponse>,
    shared: Arc<CoordinatorMailbox>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl GroupCoordinator {
    /// Starts the thread, which follows what `shared` is told of.
    ///
    /// # Errors
    /// When the system gives no thread.
    pub fn start(
        settings: &BrokerSettings,
        shared: Arc<CoordinatorMailbox>,
        replicas: Arc<ReplicaManager>,
        wal: Wal,
        clock: Arc<dyn Clock>,
        metrics: &BrokerMetrics,
        cluster: Option<Arc<Cluster>>,
    ) -> io::Result<GroupCoordinator> {
        let meter = LagMeter {
            replicas: Arc::clone(&replicas),
            cluster,
            clock: Arc::clone(&clock),
            metrics: Arc::clone(&metrics.coordinator),
            series_max: usize::try_from(settings.group_lag_metrics_max).unwrap_or(0),
        };
        let survey = survey(Arc::clone(&metrics.coordinator), meter.start()?);
        let runtime = Builder::new_current_thread().enable_time().build()?;
        let hosted = (replicas, wal, clock);
        let (handle, given) = coordinator(settings, &shared, hosted, metrics, survey);
        let run = move || runtime.block_on(run_coordinator(given));
        let thread = thread::Builder::new().name("groups".to_owned()).spawn(run)?;
        Ok(GroupCoordinator { handle, shared, thread: Mutex::new(Some(thread)) })
    }

    /// Stops: whoever waits is told to look for another coordinator.
    pub fn stop(&self) {
        self.shared.stop();
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        if thread.is_some_and(|thread| thread.join().is_err()) {
            process::abort(); // it panicked: what it knew is lost
        }
    }
}

/// The loop over all groups, for whoever runs it, and the way to it.
pub(crate) fn coordinator(
    settings: &BrokerSettings,
    shared: &Arc<CoordinatorMailbox>,
    (replicas, wal, clock): (Arc<ReplicaManager>, Wal, Arc<dyn Clock>),
    metrics: &BrokerMetrics,
    survey: Survey<GroupShard>,
) -> (CoordinatorHandle<GroupRequest, GroupResponse>, Coordinator<GroupShard>) {
    let (handle, commands) = commands();
    let given = Coordinator {
        settings: group_settings(settings),
        memory_bytes_max: usize::try_from(settings.group_memory_max_bytes).unwrap_or(0),
        replicas,
        wal,
        clock,
        metrics: Arc::clone(&metrics.coordinator.runtime),
        shared: Arc::clone(shared),
        commands,
        survey,
        reporter: rebalance_reporter(Arc::clone(&metrics.coordinator)),
    };
    (handle, given)
}

/// Counts and logs each rebalance that begins.
fn rebalance_reporter(metrics: Arc<GroupMetrics>) -> Reporter<GroupShard> {
    Arc::new(move |begun: &Rebalance| {
        let Rebalance { group_id, generation_id, cause, reason } = begun;
        metrics.count_rebalance(*cause);
        let group = &group_id[..group_id.floor_char_boundary(TOLD_BYTES_MAX)];
        let (cause, reason) = (cause.name(), reason.as_deref());
        info!(group, generation = generation_id, cause, reason, "a group rebalances");
    })
}

/// Counts groups, members and what they take, and has lags measured.
fn survey(metrics: Arc<GroupMetrics>, measurements: Measurements) -> Survey<GroupShard> {
    let mut refused = Refused::default();
    Box::new(move |shards| {
        let (mut groups, mut members, mut progress) = ([0; STATES.len()], 0, Vec::new());
        let mut memory_bytes = 0;
        let weighed = shards.inspect(|shard| memory_bytes += shard.memory_bytes());
        for group in weighed.flat_map(GroupShard::groups) {
            let place = STATES.iter().position(|state| *state == group.state);
            groups[place.expect("a group is in one of the states")] += 1;
            members += group.members;
            let left = OFFSETS_MAX - progress.len();
            let group_id: Arc<str> = group.group_id.into();
            progress.extend(group.offsets().take(left).map(|(topic, partition, offset)| {
                let group_id = Arc::clone(&group_id);
                Progress { group_id, topic: topic.to_owned(), partition, offset }
            }));
        }
        metrics.set_groups(&groups);
        metrics.members.set(i64::try_from(members).unwrap_or(i64::MAX));
        metrics.memory_bytes.set(i64::try_from(memory_bytes).unwrap_or(i64::MAX));
        refused.tell(metrics.runtime.memory_refusals.get(), memory_bytes);
        // Where the last measurement is not over yet, the next one will do.
        let _ = measurements.try_send(progress);
    })
}

/// Requests that there was no room for, the last time that somebody looked.
#[derive(Debug, Default)]
struct Refused {
    count: u64,
    is_told: bool,
}

impl Refused {
    /// Says so when it begins, not for every client that asks again.
    fn tell(&mut self, count: u64, memory_bytes: usize) {
        let is_refusing = count > self.count;
        if is_refusing && !self.is_told {
            warn!(
                memory_bytes,
                "groups use up their memory: new members and offsets are refused; \
                 delete groups that nobody needs, or raise group.memory.max.bytes"
            );
        }
        *self = Refused { count, is_told: is_refusing };
    }
}

/// What an operator set, as shards take it.
fn group_settings(settings: &BrokerSettings) -> GroupSettings {
    let milliseconds = |ms: i64| Duration::from_millis(u64::try_from(ms).unwrap_or(0));
    let minutes = |count: i32| Duration::from_secs(60 * u64::try_from(count).unwrap_or(0));
    let count = |count: i32| usize::try_from(count).unwrap_or(0);
    GroupSettings {
        session_timeout_min: milliseconds(settings.group_min_session_timeout_ms.into()),
        session_timeout_max: milliseconds(settings.group_max_session_timeout_ms.into()),
        initial_rebalance_delay: milliseconds(settings.group_initial_rebalance_delay_ms.into()),
        group_size_max: count(settings.group_max_size),
        offset_metadata_chars_max: count(settings.offset_metadata_max_bytes),
        offsets_retention: minutes(settings.offsets_retention_minutes),
        offsets_retention_check_interval: milliseconds(
            settings.offsets_retention_check_interval_ms,
        ),
        // The offsets topic says how large a record may be.
        ..GroupSettings::default()
    }
}
