//! Reports to partition leaders what `retention.groups` depends on: the named groups' offsets, and
//! disks that run low.
//!
//! Only rewinds are retried and confirmed. Other reports are repeated, and a leader that gets none
//! holds.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use tidelog_base::lock;
use tidelog_coordinator::{
    GroupSummary,
    shard::positions::{Activity, GroupPosition},
};
use tidelog_metadata::MetadataImage;
use tidelog_peers::{Request, Response};
use tidelog_replica::retention_hold::{REPORT_LIFETIME, holds_to_end};
use tidelog_types::{
    BrokerId, Offset, TopicId, TopicIdPartition,
    recorded_loss::LossReport,
    retention_hold::{HoldFact, HoldReport},
};
use tidelog_wal::Wal;
use tokio::time::{sleep, timeout};

use super::runtime_adapter::GroupNotice;
use crate::{
    common::{loss_queue::LossQueue, timer_thread::TimerThread},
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
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// After this time, the reports from before a rewind have expired, so it needs no confirmation.
const CONFIRMATION_TIMEOUT: Duration = REPORT_LIFETIME.saturating_add(REQUEST_TIMEOUT);
/// By how much of the disk the warning precedes the end of the holds.
const WARNING_PERCENT: u64 = 10;
/// The most reports in a request. Limited because heartbeats share the connection.
const REPORTS_MAX: usize = 2_000;

pub(super) struct HoldReporter {
    replicas: Arc<ReplicaManager>,
    /// `None` on a standalone node.
    cluster: Option<Arc<Cluster>>,
    image: Arc<ArcSwap<MetadataImage>>,
    losses: LossQueue,
    free_percent_min: u64,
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
    pub fn of(node: &NodeContext) -> HoldReporter {
        HoldReporter {
            replicas: Arc::clone(&node.replicas),
            cluster: node.cluster.clone(),
            image: Arc::clone(&node.image),
            losses: node.losses.clone(),
            free_percent_min: node.settings.broker.hold_free_percent_min.unsigned_abs().into(),
        }
    }

    /// Reports the offsets of the named groups among these.
    pub fn report_offsets(&self, groups: &[GroupSummary<'_>]) {
        let (topics, mut by_group) = (self.held_topics(), BTreeMap::<&str, Vec<&Topic>>::new());
        if topics.is_empty() {
            return;
        }
        for topic in &topics {
            for group_id in topic.settings.holding_groups() {
                by_group.entry(group_id).or_default().push(topic);
            }
        }
        let named =
            groups.iter().filter_map(|it| Some(offset_reports(it, by_group.get(it.group_id)?)));
        let mut reports = Vec::from_iter(named.flatten());
        let skipped = self.first_skipped();
        for HoldReport { id, fact } in &mut reports {
            let HoldFact::Group { group_id, offset } = fact else { continue };
            for partition in [Some(id.partition), None] {
                let first = skipped.get(&(id.topic_id, partition, group_id.clone()));
                *offset = first.map_or(*offset, |first| Some(*first).min(*offset));
            }
        }
        self.send(reports);
    }

    /// Reports the positions of named groups that move back. Those groups' commits and resets
    /// wait until the leaders have confirmed that.
    pub fn report_rewinds(&self, notice: &GroupNotice) {
        let positions: &[GroupPosition] = match notice {
            GroupNotice::Positions(positions) | GroupNotice::Rewinds(positions) => positions,
            GroupNotice::Rebalance(_) => return,
        };
        for of_group in positions.chunk_by(|a, b| a.group_id == b.group_id) {
            let mut reports = Vec::new();
            for of_topic in of_group.chunk_by(|a, b| a.id.topic_id == b.id.topic_id) {
                let rewinds = of_topic.iter().filter_map(|it| {
                    Some(HoldReport { id: it.id, fact: HoldFact::Rewind(rewound_to(it)?) })
                });
                let mut rewinds = rewinds.peekable();
                let GroupPosition { group_id, id, .. } = &of_topic[0];
                if rewinds.peek().is_some() && self.replicas.is_held_for(id.topic_id, group_id) {
                    reports.extend(rewinds);
                }
            }
            if reports.is_empty() {
                continue;
            }
            self.replicas.apply_hold_reports(&reports);
            let Some(cluster) = &self.cluster else { continue };
            for (leader, reports) in self.by_other_leader(cluster, reports) {
                let unconfirmed = self.replicas.rewinds.add(Arc::clone(&of_group[0].group_id));
                let send = send_until_confirmed(Arc::clone(cluster), leader, reports);
                cluster.peers.runtime().spawn(async move {
                    let _ = timeout(CONFIRMATION_TIMEOUT, send).await;
                    drop(unconfirmed);
                });
            }
        }
    }

    /// Checks the holds of this node's replicas. Returns the time until the next check.
    fn check(&self, wal: &Wal, expiry_ms: i64) -> Duration {
        let topics = self.held_topics();
        // Records that are held in the remote store take no space here.
        let on_disk = topics
            .iter()
            .filter(|it| it.settings.retention().is_limited() && !it.settings.is_uploaded());
        let partitions = Vec::from_iter(on_disk.clone().flat_map(|it| it.local_partitions()));
        let warned_percent = self.free_percent_min + self.free_percent_min.min(WARNING_PERCENT);
        let is_filling = !partitions.is_empty() && wal.has_less_free_than(warned_percent.min(100));
        let mut is_suspending = false;
        if is_filling && wal.has_less_free_than(self.free_percent_min) {
            let sizes = partitions.iter().map(|it| (it.log().size_bytes(), it.id())).collect();
            let ended = holds_to_end(sizes, wal.disk_bytes().0.unwrap_or(0));
            is_suspending = !ended.is_empty();
            self.send(
                ended.into_iter().map(|id| HoldReport { id, fact: HoldFact::DiskLow }).collect(),
            );
        }
        if !partitions.is_empty() {
            wal.run_retention_of_holds(expiry_ms);
        }
        let silent = topics.iter().flat_map(|topic| {
            let group_ids = topic.led_partitions().flat_map(|it| it.silent_groups());
            group_ids.map(|group_id| NamedGroup { group_id, topic: topic.name.to_string() })
        });
        let on_low_disk = on_disk.filter(|it| is_filling && it.local_partitions().next().is_some());
        let on_low_disk = on_low_disk.map(|it| Arc::clone(&it.name)).collect();
        let problems = HoldProblems { silent: silent.collect(), on_low_disk, is_suspending };
        *lock(&self.replicas.hold_problems) = problems;
        let count = u32::try_from(partitions.len()).unwrap_or(u32::MAX);
        (CHECK_INTERVAL_PER_PARTITION * count).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX)
    }

    fn held_topics(&self) -> Vec<Arc<Topic>> {
        let topics = self.replicas.topics();
        topics.iter().filter(|it| it.settings.hold_cap().is_some()).cloned().collect()
    }

    /// A group needs the records that it may have skipped, until that entry of the losses ends.
    fn first_skipped(&self) -> BTreeMap<(TopicId, Option<i32>, String), Offset> {
        let (pending, image) = (self.losses.pending(), self.image.load());
        let mut lowest = BTreeMap::new();
        for LossReport { key, offsets, .. } in image.losses().map(|it| &it.report).chain(&pending) {
            if key.kind.is_of_group() && !key.kind.is_note() {
                let first = offsets.first().map_or(Offset::ZERO, |it| it.start);
                let known = lowest.entry((key.topic_id, key.partition, key.subject.clone()));
                known.and_modify(|it| *it = first.min(*it)).or_insert(first);
            }
        }
        lowest
    }

    /// Sends each report to its leader. A follower here gets it too, in case its disk fills up.
    fn send(&self, reports: Vec<HoldReport>) {
        if reports.is_empty() {
            return;
        }
        self.replicas.apply_hold_reports(&reports);
        let Some(cluster) = &self.cluster else { return };
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        for (leader, reports) in self.by_other_leader(cluster, reports) {
            let peers = cluster.peers.clone();
            cluster.peers.runtime().spawn(async move {
                for chunk in reports.chunks(REPORTS_MAX) {
                    let _ = peers.send(leader, Request::ReportHolds(chunk.into()), deadline).await;
                }
            });
        }
    }

    fn by_other_leader(
        &self,
        cluster: &Cluster,
        reports: Vec<HoldReport>,
    ) -> BTreeMap<BrokerId, Vec<HoldReport>> {
        let mut by_leader = BTreeMap::<_, Vec<_>>::new();
        for report in reports {
            if let Some(leader) = leader_of(cluster, &report).filter(|it| *it != self.replicas.me) {
                by_leader.entry(leader).or_default().push(report);
            }
        }
        by_leader
    }
}

fn rewound_to(position: &GroupPosition) -> Option<Offset> {
    match position.activity {
        Activity::Commits(to) => position.is_rewind().then_some(to),
        Activity::Expires => Some(Offset::ZERO), // the group may return at any offset
        _ => None,
    }
}

/// Gives up when the leader changes, because a new one holds everything until its first report.
async fn send_until_confirmed(cluster: Arc<Cluster>, leader: BrokerId, reports: Vec<HoldReport>) {
    for chunk in reports.chunks(REPORTS_MAX) {
        while chunk.iter().any(|it| leader_of(&cluster, it) == Some(leader)) {
            let request = Request::ReportHolds(chunk.into());
            let response = cluster.peers.send(leader, request, Instant::now() + REQUEST_TIMEOUT);
            if matches!(response.await, Ok(Response::HoldsReported)) {
                break;
            }
            sleep(RETRY_BACKOFF).await;
        }
    }
}

fn leader_of(cluster: &Cluster, report: &HoldReport) -> Option<BrokerId> {
    cluster.next_image.load().topics().partition(report.id)?.leader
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
