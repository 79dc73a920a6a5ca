//! Reports to partition leaders what `retention.groups` depends on: the named groups' offsets, and
//! disks that run low.
//!
//! No report is retried or confirmed. Each is repeated, and a leader that gets none holds.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_coordinator::{GroupShard, GroupSummary};
use tidelog_peers::Request;
use tidelog_types::{
    BrokerId, TopicIdPartition,
    retention_hold::{FREE_PERCENT_MIN, HoldFact, HoldReport},
};
use tidelog_wal::Wal;

use crate::{
    common::timer_thread::TimerThread,
    coordinator::runtime::event_loop::StatsReporter,
    lifecycle::Cluster,
    node_context::NodeContext,
    partition::{
        replica_manager::{ReplicaManager, Topic},
        retention_hold::{HoldProblems, NamedGroup},
    },
};

/// The bounds of the time between two checks of the holds, which grows with their number.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(5);
const CHECK_INTERVAL_PER_PARTITION: Duration = Duration::from_millis(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The most reports in a request. Limited because heartbeats share the connection.
const REPORTS_MAX: usize = 2_000;

struct HoldReporter {
    replicas: Arc<ReplicaManager>,
    /// `None` on a standalone node.
    cluster: Option<Arc<Cluster>>,
}

/// Makes a coordinator report the offsets of its named groups whenever it calls `next`.
pub(super) fn with_offset_reports(
    node: &NodeContext,
    mut next: StatsReporter<GroupShard>,
) -> StatsReporter<GroupShard> {
    let reporter = HoldReporter::of(node);
    Box::new(move |shards| {
        let shards = Vec::from_iter(shards);
        reporter.report_offsets(&shards);
        next(&mut shards.into_iter());
    })
}

/// Starts the thread that ends holds at their caps and on a low disk, without waiting for
/// `log.retention.check.interval.ms`.
///
/// # Errors
/// Fails if the thread can't be spawned.
pub(crate) fn start_checks(node: &NodeContext) -> io::Result<TimerThread> {
    let (reporter, NodeContext { wal, clock, .. }) = (HoldReporter::of(node), node.clone());
    TimerThread::start("holds", CHECK_INTERVAL_MIN, move || reporter.check(&wal, clock.expiry_ms()))
}

impl HoldReporter {
    fn of(node: &NodeContext) -> HoldReporter {
        HoldReporter { replicas: Arc::clone(&node.replicas), cluster: node.cluster.clone() }
    }

    fn report_offsets(&self, shards: &[&GroupShard]) {
        let (topics, mut by_group) = (self.held_topics(), BTreeMap::<&str, Vec<&Topic>>::new());
        if topics.is_empty() {
            return;
        }
        for topic in &topics {
            for group_id in topic.settings.holding_groups() {
                by_group.entry(group_id).or_default().push(topic);
            }
        }
        let groups = shards.iter().flat_map(|shard| shard.groups());
        let reports = groups.filter_map(|it| Some(offset_reports(&it, by_group.get(it.group_id)?)));
        self.send(reports.flatten().collect());
    }

    /// Checks the holds of this node's replicas. Returns the time until the next check.
    fn check(&self, wal: &Wal, expiry_ms: i64) -> Duration {
        let topics = self.held_topics();
        // Records that are held in the remote store take no space here.
        let on_disk = topics
            .iter()
            .filter(|it| it.settings.retention().is_limited() && !it.settings.is_uploaded());
        let ids = Vec::from_iter(on_disk.flat_map(|it| it.local_partitions()).map(|it| it.id()));
        let is_suspending = !ids.is_empty() && wal.has_less_free_than(FREE_PERCENT_MIN);
        if is_suspending {
            self.send(ids.iter().map(|&id| HoldReport { id, fact: HoldFact::DiskLow }).collect());
        }
        if !ids.is_empty() {
            wal.run_retention_of_holds(expiry_ms);
        }
        let silent = topics.iter().flat_map(|topic| {
            let group_ids = topic.led_partitions().flat_map(|it| it.silent_groups());
            group_ids.map(|group_id| NamedGroup { group_id, topic: topic.name.to_string() })
        });
        let problems = HoldProblems { silent: silent.collect(), is_suspending };
        *lock(&self.replicas.hold_problems) = problems;
        let count = u32::try_from(ids.len()).unwrap_or(u32::MAX);
        (CHECK_INTERVAL_PER_PARTITION * count).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX)
    }

    fn held_topics(&self) -> Vec<Arc<Topic>> {
        let topics = self.replicas.topics();
        topics.iter().filter(|it| it.settings.hold_cap().is_some()).cloned().collect()
    }

    /// Sends each report to its leader. A follower here gets it too, in case its disk fills up.
    fn send(&self, reports: Vec<HoldReport>) {
        self.replicas.apply_hold_reports(&reports);
        let Some(cluster) = &self.cluster else { return };
        let (image, deadline) = (cluster.next_image.load(), Instant::now() + REQUEST_TIMEOUT);
        let mut by_leader: BTreeMap<BrokerId, Vec<HoldReport>> = BTreeMap::new();
        for report in reports {
            let leader = image.topics().partition(report.id).and_then(|state| state.leader);
            if let Some(leader) = leader.filter(|leader| *leader != self.replicas.me) {
                by_leader.entry(leader).or_default().push(report);
            }
        }
        for (leader, reports) in by_leader {
            let peers = cluster.peers.clone();
            cluster.peers.runtime().spawn(async move {
                for chunk in reports.chunks(REPORTS_MAX) {
                    let _ = peers.send(leader, Request::ReportHolds(chunk.into()), deadline).await;
                }
            });
        }
    }
}

/// Returns a report for every partition of those `topics` in which the group has any offset.
fn offset_reports(group: &GroupSummary<'_>, topics: &[&Topic]) -> Vec<HoldReport> {
    let mut by_topic: BTreeMap<&str, BTreeMap<i32, _>> = BTreeMap::new();
    for (topic, partition, offset) in group.first_needed_offsets() {
        by_topic.entry(topic).or_default().insert(partition, offset);
    }
    let mut reports = Vec::new();
    for topic in topics {
        let Some(offsets) = by_topic.get(&*topic.name) else { continue };
        reports.extend((0..topic.partition_count()).map(|partition| {
            let (group_id, offset) = (group.group_id.to_owned(), offsets.get(&partition).copied());
            let id = TopicIdPartition { topic_id: topic.id, partition };
            HoldReport { id, fact: HoldFact::Group { group_id, offset } }
        }));
    }
    reports
}
