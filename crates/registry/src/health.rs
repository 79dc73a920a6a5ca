//! What the registry reports to `tidelog status` and to the metrics.

use std::time::{Duration, SystemTime};

use prometheus::{IntCounter, IntCounterVec, IntGauge};
use tidelog_base::{
    lock,
    metrics::{counter, counters, gauge},
    metrics_table,
};
use tidelog_protocol::extensions::{node_report::NodeProblem, problem_kinds::ProblemKind as Kind};

use crate::{
    log::{Log, MisplacedBatch, Obstacle, Replayed},
    state::UnreadableRecord,
};

/// A shorter outage is a change of the leader.
const OUTAGE_MIN: Duration = Duration::from_secs(3);
/// How long a write of another client is reported.
const FOREIGN_WRITE_REPORTED_MS: i64 = 3_600_000;
/// How much of a key a problem quotes.
const QUOTED_BYTES_MAX: usize = 200;

metrics_table! {
    /// The registry's metrics.
    pub(crate) struct Metrics {
        /// Requests to the schema registry, by their HTTP status.
        pub requests: IntCounterVec = counters("tidelog_registry_requests_total", &["status"]);
        /// Versions of all subjects, including soft-deleted ones.
        pub versions: IntGauge = gauge("tidelog_registry_versions");
        /// Changes that were planned again, because another node wrote first.
        pub lost_races: IntCounter = counter("tidelog_registry_write_conflicts_total");
        /// Schemas that crashed the parser's process or exceeded its time limit.
        pub parser_failures: IntCounter = counter("tidelog_registry_parser_failures_total");
    }
}

/// The registry's condition on one node.
#[derive(Debug, Default)]
pub struct Health {
    /// What stops reads or writes, or may have damaged ids.
    pub problems: Vec<NodeProblem>,
    /// The memory that counts towards `registry.memory.max.bytes`.
    pub memory_bytes: usize,
}

pub(crate) fn of(log: &Log, metrics: &Metrics) -> Health {
    let mut problems = Vec::new();
    let outage = log.last_round.borrow().outage.clone();
    if let Some(outage) = outage
        && outage.since.elapsed() >= OUTAGE_MIN
    {
        problems.push(Kind::RegistryUnavailable.with_detail(log.unreadable(&outage.reason)));
    }
    let obstacle = lock(&log.obstacle).clone();
    match obstacle {
        Some(Obstacle::OtherOwner(why)) => problems.push(Kind::RegistryReadOnly.with_detail(why)),
        Some(Obstacle::WrongSettings(why)) => problems.push(Kind::RegistryDamaged.with_detail(why)),
        None => {}
    }
    let Some(replayed) = &*log.replayed() else { return Health { problems, memory_bytes: 0 } };
    let topic = &log.topic.config.topic;
    for check in [unreadable, conflict, misplaced] {
        if let Some(damage) = check(replayed, topic) {
            problems.push(Kind::RegistryDamaged.with_detail(damage));
        }
    }
    let memory_bytes = replayed.state.memory_bytes;
    let free = log.topic.config.memory_bytes_max.saturating_sub(memory_bytes);
    if let Some(refusal) = replayed.state.shares.exhausted(free) {
        problems.push(Kind::LimitReached.with_detail(refusal));
    }
    metrics.versions.set(replayed.state.versions.len() as i64);
    Health { problems, memory_bytes }
}

/// Returns why the registry refuses writes, if it has skipped a record, which may hold an id.
pub(crate) fn unreadable(replayed: &Replayed, topic: &str) -> Option<String> {
    let (key, UnreadableRecord { offset, why }) = replayed.state.unreadable.first_key_value()?;
    let key = String::from_utf8_lossy(&key[..key.len().min(QUOTED_BYTES_MAX)]);
    let why = &why[..why.floor_char_boundary(QUOTED_BYTES_MAX)];
    Some(format!(
        "the schema registry refuses writes, because it can't read {} of the records in {topic}, \
         such as that at offset {offset} ({why}); correct it, or write a tombstone for its \
         key {key}",
        replayed.state.unreadable.len()
    ))
}

fn conflict(Replayed { state, .. }: &Replayed, topic: &str) -> Option<String> {
    let (context, id) = state.conflicts.first()?;
    let mut versions = state.with_id(context, *id);
    let last = versions.next()?;
    let other = versions.find(|version| version.schema != last.schema)?;
    Some(format!(
        "{topic} gives the id {id} to different schemas, at the offsets {} and {} (ids with \
         several schemas: {})",
        other.offset,
        last.offset,
        state.conflicts.len()
    ))
}

fn misplaced(replayed: &Replayed, topic: &str) -> Option<String> {
    let MisplacedBatch { planned_offset, offset, timestamp_ms } = replayed.misplaced.as_ref()?;
    if wall_ms().saturating_sub(*timestamp_ms) >= FOREIGN_WRITE_REPORTED_MS {
        return None;
    }
    Some(format!(
        "another client has written to {topic} at offset {planned_offset}, so the schema \
         registry's change at offset {offset} was made without knowing that record"
    ))
}

pub(crate) fn wall_ms() -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64)
}
