//! The group coordinator: starts its thread and gives handlers access to it.

pub(crate) mod empty_partitions;
pub(crate) mod hold_reports;
pub(crate) mod lag;
mod lag_coverage;
pub(crate) mod lag_offset_lookup;
pub(crate) mod lag_selection;
mod runtime_adapter;
mod stall_detector;
pub(crate) mod unread;

use std::{io, sync::Arc, time::Duration};

use tidelog_base::lock;
use tidelog_coordinator::{GroupRequest, GroupResponse, GroupSettings, GroupShard, Rebalance};
use tidelog_types::Clock;
use tracing::info;

use super::{
    group::{
        empty_partitions::EmptyPartitionSearch, hold_reports::HoldReporter, lag::LagMeter,
        runtime_adapter::GroupNotice, unread::UnreadCheck,
    },
    runtime::{
        command_queue::{CoordinatorHandle, commands},
        coordinator_thread::CoordinatorThread,
        event_loop::{Coordinator, StatsReporter},
        memory_limit::MemoryBudget,
    },
};
use crate::{
    config::BrokerSettings, coordinator::runtime::shard_trait::Reporter,
    metadata::coordinator_mailbox::CoordinatorMailbox, metrics::groups::STATES,
    node_context::NodeContext,
};

/// The maximum length of a group id in a log line.
const LOGGED_ID_BYTES_MAX: usize = 255;
/// The interval between two measurements of the lag of dormant groups.
const DORMANT_INTERVAL: Duration = Duration::from_mins(5);

/// The coordinator of all groups that this broker manages.
pub(crate) type GroupCoordinator = CoordinatorThread<GroupShard>;

/// While this stays the same, so do the offsets whose lag is measured.
#[derive(Default, PartialEq, Eq)]
struct GroupsVersion {
    written_records: u64,
    /// One for each loaded shard.
    metadata_versions: Vec<u64>,
    state_counts: [i64; STATES.len()],
    members: usize,
    /// Groups become idle with time.
    minute: i64,
    with_dormant: bool,
}

/// The groups' clock. Offsets expire by its timestamps, so it takes the later time when in doubt.
struct GroupClock(Arc<dyn Clock>);

impl Clock for GroupClock {
    fn wall_ms(&self) -> i64 {
        self.0.latest_wall_ms()
    }

    fn expiry_ms(&self) -> i64 {
        self.0.expiry_ms()
    }

    fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }
}

/// Starts the coordinator thread, which receives metadata changes through `shared`.
///
/// # Errors
/// Fails if a thread can't be spawned.
pub(crate) fn start(
    node: &NodeContext,
    shared: &Arc<CoordinatorMailbox>,
    unread: &Arc<UnreadCheck>,
    search: &Arc<EmptyPartitionSearch>,
) -> io::Result<GroupCoordinator> {
    let meter = LagMeter {
        replicas: Arc::clone(&node.replicas),
        cluster: node.cluster.clone(),
        clock: Arc::clone(&node.clock),
        metrics: Arc::clone(&node.metrics.coordinator),
        series_max: usize::try_from(node.settings.broker.group_lag_metrics_max).unwrap_or(0),
    };
    let report = stats_reporter(meter, Arc::clone(search))?;
    let (handle, parts) = coordinator(node, shared, unread, report);
    CoordinatorThread::start("groups", handle, parts)
}

/// Builds the group coordinator loop and its handle, without running the loop.
pub(crate) fn coordinator(
    node: &NodeContext,
    shared: &Arc<CoordinatorMailbox>,
    unread: &Arc<UnreadCheck>,
    mut report: StatsReporter<GroupShard>,
) -> (CoordinatorHandle<GroupRequest, GroupResponse>, Coordinator<GroupShard>) {
    let NodeContext { replicas, wal, clock, metrics, .. } = node.clone();
    let settings = &node.settings.broker;
    let (handle, commands) = commands();
    let (check, mut next_group) = (Arc::clone(unread), 0);
    let holds = HoldReporter::of(node);
    let report_stats: StatsReporter<GroupShard> = Box::new(move |shards| {
        let shards = Vec::from_iter(shards);
        let groups = Vec::from_iter(shards.iter().flat_map(|shard| shard.groups()));
        holds.report_offsets(&groups);
        check.trigger(&groups, shards.len(), &mut next_group);
        report(&mut shards.into_iter());
    });
    let parts = Coordinator {
        settings: group_settings(settings),
        memory: MemoryBudget::new(settings.group_memory_max_bytes, settings.node_memory_bytes),
        replicas,
        wal,
        clock: Arc::new(GroupClock(clock)),
        metrics: Arc::clone(&metrics.coordinator.runtime),
        shared: Arc::clone(shared),
        commands,
        report_stats,
        stats_interval: Duration::from_millis(
            settings.group_check_interval_ms.unsigned_abs().into(),
        ),
        reporter: notice_reporter(node, Arc::clone(unread)),
        effects: Arc::new(|_, effect| match effect {}),
    };
    (handle, parts)
}

/// Passes changed positions to the holds and to the check, and records each rebalance.
fn notice_reporter(node: &NodeContext, unread: Arc<UnreadCheck>) -> Reporter<GroupShard> {
    let (holds, metrics) = (HoldReporter::of(node), Arc::clone(&node.metrics.coordinator));
    let clock = Arc::clone(&node.clock);
    Arc::new(move |notice: &GroupNotice| {
        holds.report_rewinds(notice);
        let rebalance = match notice {
            GroupNotice::Rebalance(rebalance) => rebalance,
            GroupNotice::Positions(positions) => return unread.on_changes(positions),
            GroupNotice::Rewinds(_) => return,
        };
        let Rebalance { group_id, generation_id, cause, reason, .. } = rebalance;
        lock(&metrics.rebalance_history).add(rebalance, clock.wall_ms());
        metrics.count_rebalance(*cause);
        let group = &group_id[..group_id.floor_char_boundary(LOGGED_ID_BYTES_MAX)];
        let (cause, reason) = (cause.name(), reason.as_deref());
        info!(group, generation = generation_id, cause, reason, "a group is rebalancing");
    })
}

/// Starts the lag thread. Returns the callback that updates the group, member and memory gauges,
/// and triggers a lag measurement and the search for empty partitions.
fn stats_reporter(
    meter: LagMeter,
    search: Arc<EmptyPartitionSearch>,
) -> io::Result<StatsReporter<GroupShard>> {
    let (metrics, clock) = (Arc::clone(&meter.metrics), Arc::clone(&meter.clock));
    let (series_max, measurements) = (meter.series_max, meter.start()?);
    let (mut dormant_at, mut measured) = (Duration::ZERO, GroupsVersion::default());
    let mut next_searched_group = 0;
    Ok(Box::new(move |shards| {
        let (mut counts, mut members, mut memory_bytes) = ([0; STATES.len()], 0, 0);
        let mut metadata_versions = Vec::new();
        let counted = shards
            .inspect(|shard| metadata_versions.push(shard.metadata_version()))
            .inspect(|shard| memory_bytes += shard.memory_bytes());
        let groups: Vec<_> = counted.flat_map(GroupShard::groups).collect();
        for group in &groups {
            let index = STATES.iter().position(|state| *state == group.state);
            counts[index.expect("the group's state must have a metric")] += 1;
            members += group.members;
        }
        search.queue_slice(&groups, &mut next_searched_group);
        metrics.set_groups(&counts);
        lock(&metrics.rebalance_history).update_oversized(&groups);
        metrics.members.set(i64::try_from(members).unwrap_or(i64::MAX));
        metrics.memory_bytes.set(i64::try_from(memory_bytes).unwrap_or(i64::MAX));
        let (now, now_ms) = (clock.elapsed(), clock.wall_ms());
        let version = GroupsVersion {
            written_records: metrics.runtime.records.get(),
            metadata_versions,
            state_counts: counts,
            members,
            minute: now_ms / 60_000,
            with_dormant: now >= dormant_at,
        };
        // If the previous measurement is still running, this one is skipped.
        if version == measured {
            let _ = measurements.try_send(None);
            return;
        }
        metrics.set_overwritten_resets(&groups, now_ms);
        let input = lag_selection::select(groups, now_ms, series_max, version.with_dormant);
        let has_dormant = input.dormant.as_ref().is_some_and(|offsets| !offsets.is_empty());
        if measurements.try_send(Some(input)).is_ok() {
            measured = version;
            if has_dormant {
                dormant_at = now + DORMANT_INTERVAL;
            }
        }
    }))
}

/// Converts the broker settings into the shards' settings.
fn group_settings(settings: &BrokerSettings) -> GroupSettings {
    let milliseconds = |ms: i64| Duration::from_millis(u64::try_from(ms).unwrap_or(0));
    let minutes = |count: i32| Duration::from_secs(60 * u64::try_from(count).unwrap_or(0));
    let count = |count: i32| usize::try_from(count).unwrap_or(0);
    GroupSettings {
        session_timeout_min: milliseconds(settings.group_min_session_timeout_ms.max(1).into()),
        session_timeout_max: milliseconds(settings.group_max_session_timeout_ms.into()),
        initial_rebalance_delay: milliseconds(settings.group_initial_rebalance_delay_ms.into()),
        group_size_max: count(settings.group_max_size),
        consumer_group_size_max: settings.group_consumer_max_size,
        share_group_size_max: settings.group_share_max_size,
        streams_group_size_max: settings.group_streams_max_size,
        migration_policy: settings.group_consumer_migration_policy,
        offset_metadata_chars_max: count(settings.offset_metadata_max_bytes),
        offsets_retention: minutes(settings.offsets_retention_minutes),
        offsets_retention_check_interval: milliseconds(
            settings.offsets_retention_check_interval_ms,
        ),
        // The record size limit comes from the offsets topic's settings.
        ..GroupSettings::default()
    }
}
