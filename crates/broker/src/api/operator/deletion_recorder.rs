//! Records what named groups lose before a leader deletes it (ADR 78).
//!
//! For each deletion at a partition's gate, it queries the groups' coordinators, searches the
//! uncommitted offsets for a record, stores the entries, and only then raises the log start. A full
//! disk can't wait for other nodes, so its entries are only queued.

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tidelog_base::lock;
use tidelog_coordinator::{GroupRequest, GroupResponse};
use tidelog_peers::{Request, Response};
use tidelog_protocol::extensions::mirror::is_way_back_group;
use tidelog_types::{
    ErrorCode, LeaderEpoch, Offset, TopicIdPartition,
    offset_ranges::{offset_count, subtract, unite},
    recorded_loss::{LossChange, LossKey, LossKind, LossReport},
    retention_hold::GroupProgress,
};
use tidelog_wal::StorageError;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};
use tracing::debug;

use super::loss_recorder::LossRecorder;
use crate::{
    common::{RETRY_BACKOFF, service_tasks::ServiceTasks},
    coordinator::{internal_topics::group_shard_of, runtime::command_queue::CoordinatorHandle},
    node_context::NodeContext,
    partition::{
        Partition,
        pending_deletion::{Awaited, DueDeletion},
    },
};

/// The most partitions that are checked at a time.
const CHECKS_MAX: usize = 64;
/// How long one attempt waits for a coordinator or for the controller.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a full disk gives a coordinator, whose response may prevent a false entry.
const FULL_DISK_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a deletion waits for a transaction with offsets. EndTxn returns before its marker
/// reaches the coordinator. After this time, the offsets count as uncommitted.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a deletion waits for a coordinator or for the controller before `status` shows it.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a deletion that waits for a backup's cut checks whether it is still due.
const CUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Ends the entry of a group with members.
const JUMP: &str =
    "; a running consumer may have jumped to the end, and skipped intact records too";

/// Both ends of the leaders' queries for named groups.
pub(crate) struct DeletionRecorder {
    node: NodeContext,
    losses: Arc<LossRecorder>,
    groups: CoordinatorHandle<GroupRequest, GroupResponse>,
    checks: Semaphore,
}

/// The attempts at one deletion, which belong to one leader epoch.
struct Attempts<'a> {
    recorder: &'a DeletionRecorder,
    partition: &'a Partition,
    leader_epoch: LeaderEpoch,
    started: Instant,
    /// The new losses that were sent to the controller, and whose records still exist.
    sent: Vec<LossReport>,
}

/// The reason why an attempt must be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    NoCoordinator,
    OpenTransaction,
    NoController,
    /// A group has gone back, the topic's settings or the leader have changed, or a backup's cut
    /// pins the log.
    Outdated,
}

impl DeletionRecorder {
    pub fn start(
        losses: Arc<LossRecorder>,
        groups: CoordinatorHandle<GroupRequest, GroupResponse>,
        tasks: &mut ServiceTasks,
    ) -> Arc<DeletionRecorder> {
        let node = losses.node.clone();
        let checks = Semaphore::new(CHECKS_MAX);
        let recorder = Arc::new(DeletionRecorder { node, losses, groups, checks });
        tasks.spawn(Arc::clone(&recorder).run());
        recorder
    }

    /// Queries this node's coordinator. It responds once all that it has seen is replicated.
    pub async fn local_progress(
        &self,
        group_id: &str,
        id: TopicIdPartition,
    ) -> Result<GroupProgress, ErrorCode> {
        let image = self.node.image.load_full();
        let shard = group_shard_of(&image, group_id).ok_or(ErrorCode::NotCoordinator)?;
        // A successor may have later commits, and an outdated image hides the group's offsets.
        if self.node.replicas.may_be_deposed() || image.topics().partition(id).is_none() {
            return Err(ErrorCode::CoordinatorNotAvailable);
        }
        let request = GroupRequest::Progress(group_id.to_owned(), id);
        match self.groups.call(shard.partition, request).await? {
            GroupResponse::Progress(progress) => Ok(progress),
            other => unreachable!("a query for a group's progress got {other:?}"),
        }
    }

    async fn run(self: Arc<Self>) {
        let queue = &self.node.replicas.deletions;
        let mut busy = BTreeSet::new();
        let mut running = FuturesUnordered::new();
        loop {
            for id in queue.take(&busy) {
                busy.insert(id);
                running.push(self.finish_deletions(id));
            }
            tokio::select! {
                biased;
                Some(id) = running.next() => {
                    busy.remove(&id);
                }
                () = queue.pushed.notified() => {}
            }
        }
    }

    /// Returns the id once nothing waits at the partition's gate.
    async fn finish_deletions(&self, id: TopicIdPartition) -> TopicIdPartition {
        let topic = self.node.replicas.topics().with_id(id.topic_id).cloned();
        let Some(partition) = topic.as_ref().and_then(|it| it.log(id.partition)) else { return id };
        while let Some(DueDeletion { leader_epoch, .. }) = partition.due_deletion() {
            let started = Instant::now();
            Attempts { recorder: self, partition, leader_epoch, started, sent: Vec::new() }
                .run()
                .await;
            partition.end_deletion_attempts();
            lock(&self.node.replicas.deletions.stalled).remove(&id);
        }
        id
    }

    /// Queries a group's coordinator, wherever it runs.
    async fn progress(
        &self,
        group_id: &str,
        id: TopicIdPartition,
    ) -> Result<GroupProgress, Obstacle> {
        let NodeContext { me, image, cluster, .. } = &self.node;
        let limit = if self.is_disk_full() { FULL_DISK_TIMEOUT } else { REQUEST_TIMEOUT };
        let deadline = std::time::Instant::now() + limit;
        if let Some(cluster) = cluster
            && group_shard_of(&image.load(), group_id).is_none()
            && !cluster.catch_up(deadline).await
        {
            return Err(Obstacle::NoController);
        }
        let image = image.load_full();
        if image.backup().awaits_offsets(id.topic_id) {
            return Err(Obstacle::NoCoordinator);
        }
        let Some(shard) = group_shard_of(&image, group_id) else {
            return Ok(GroupProgress::default()); // no group has ever committed
        };
        let leader = image.topics().partition(shard).and_then(|it| it.leader);
        let coordinator = leader.ok_or(Obstacle::NoCoordinator)?;
        let Some(cluster) = cluster.as_ref().filter(|_| coordinator != *me) else {
            return match timeout(limit, self.local_progress(group_id, id)).await {
                Ok(Ok(progress)) => Ok(progress),
                Ok(Err(_)) | Err(_) => Err(Obstacle::NoCoordinator),
            };
        };
        let request = Request::ReadProgress { group_id: group_id.to_owned(), id };
        match cluster.peers.send(coordinator, request, deadline).await {
            Ok(Response::Progress(progress)) => Ok(progress),
            Ok(_) | Err(_) => Err(Obstacle::NoCoordinator),
        }
    }

    fn is_disk_full(&self) -> bool {
        matches!(self.node.wal.append_error(), Some(StorageError::DiskFull { .. }))
    }
}

impl Attempts<'_> {
    /// Returns when the log start has risen, or the deletion is no longer due.
    async fn run(mut self) {
        let mut backoff = RETRY_BACKOFF;
        let mut stalled_since = self.started;
        loop {
            let permit = self.recorder.checks.acquire().await;
            let Some(due) = self.partition.due_deletion() else { return };
            if due.leader_epoch != self.leader_epoch {
                return;
            }
            let Err(obstacle) = self.attempt(&due).await else { return };
            drop(permit);
            debug!(partition = self.partition.log().name(), ?obstacle, "a deletion waits");
            self.report_stall(obstacle, &mut stalled_since);
            match self.partition.queue_behind_cut() {
                Some(dropped) => drop(timeout(CUT_CHECK_INTERVAL, dropped.notified()).await),
                None => sleep(backoff.delay()).await,
            }
        }
    }

    /// Shows in `status` that the deletion waits for another node. Other waits end by themselves.
    fn report_stall(&self, obstacle: Obstacle, stalled_since: &mut Instant) {
        let mut stalled = lock(&self.recorder.node.replicas.deletions.stalled);
        let awaited = match obstacle {
            Obstacle::NoCoordinator => Awaited::Coordinator,
            Obstacle::NoController => Awaited::Controller,
            Obstacle::OpenTransaction | Obstacle::Outdated => {
                *stalled_since = Instant::now();
                stalled.remove(&self.partition.id());
                return;
            }
        };
        if stalled_since.elapsed() >= STALL_TIMEOUT {
            stalled.insert(self.partition.id(), awaited);
        }
    }

    async fn attempt(&mut self, due: &DueDeletion) -> Result<(), Obstacle> {
        if !self.partition.is_current(due) {
            return Err(Obstacle::Outdated);
        }
        let offsets = &due.check.offsets;
        let queries = due.groups.iter().map(|(id, reported)| self.settled(id, *reported, offsets));
        let all: Result<Vec<_>, _> = join_all(queries).await.into_iter().collect();
        let mut losses = Vec::new();
        for ((group_id, _), progress) in due.groups.iter().zip(all?) {
            losses.extend(self.find_loss(group_id, &progress, offsets.clone()).await);
        }
        if !self.partition.is_current(due) {
            return Err(Obstacle::Outdated);
        }
        self.store(losses).await?;
        let needless = self.committed_meanwhile().await;
        if !self.partition.finish_deletion(due) {
            return Err(Obstacle::Outdated);
        }
        needless.into_iter().for_each(|repair| self.recorder.node.losses.push(repair));
        Ok(())
    }

    /// Returns the progress by which a group is judged.
    async fn settled(
        &self,
        group_id: &str,
        reported: Option<Offset>,
        offsets: &Range<Offset>,
    ) -> Result<GroupProgress, Obstacle> {
        let is_disk_full = self.recorder.is_disk_full();
        let waited = self.started.elapsed();
        let by_report = GroupProgress { offset: reported, ..GroupProgress::default() };
        let progress = match self.recorder.progress(group_id, self.partition.id()).await {
            Ok(progress) => progress,
            Err(_) if is_disk_full => return Ok(by_report),
            Err(obstacle) => return Err(obstacle),
        };
        if progress.uncommitted(offsets.clone()).is_empty() {
            return Ok(progress);
        }
        if progress.offset < reported {
            self.partition.correct_report(group_id, progress.offset);
            return Err(Obstacle::Outdated);
        }
        if progress.is_pending && waited < TRANSACTION_TIMEOUT && !is_disk_full {
            return Err(Obstacle::OpenTransaction);
        }
        Ok(progress)
    }

    /// Returns what a group loses with these offsets, unless the list has that already.
    async fn find_loss(
        &self,
        group_id: &str,
        progress: &GroupProgress,
        offsets: Range<Offset>,
    ) -> Option<LossReport> {
        let NodeContext { replicas, losses, image, .. } = &self.recorder.node;
        let TopicIdPartition { topic_id, partition } = self.partition.id();
        let reads_here = progress.has_consumers || progress.has_own_commit;
        if replicas.is_mirrored(self.partition.id()) && !reads_here {
            return None; // the group reads at the mirror's source
        }
        if is_way_back_group(group_id) {
            return None; // the mirror's source needs no record that this cluster has deleted
        }
        let mut lost = Vec::new();
        for uncommitted in progress.uncommitted(offsets) {
            if let Some(first) = self.partition.first_record_in(uncommitted.clone()).await {
                lost.push(first..uncommitted.end);
            }
        }
        let key = LossKey {
            kind: LossKind::DeletedUnread,
            topic: losses.topic_name(topic_id)?,
            topic_id,
            partition: Some(partition),
            subject: LossKey::group_subject(group_id).to_owned(),
        };
        let image = image.load();
        for known in [image.loss(&key), image.acknowledged_loss(&key)].into_iter().flatten() {
            lost = subtract(lost, &known.report.offsets);
        }
        if lost.is_empty() {
            return None;
        }
        // A full list has one entry for all partitions of a group and topic.
        if let Some(merged) = image.loss(&LossKey { partition: None, ..key.clone() }) {
            let count = merged.report.count.saturating_add(offset_count(&lost));
            return Some(LossReport::merged(&key, count));
        }
        let earlier = losses.reports_of(&key).into_iter().flat_map(|it| it.offsets);
        let count = offset_count(&unite(earlier.chain(lost.clone()).collect()));
        let place = format!("{}-{partition}", key.topic);
        let mut detail = key.kind.describe(&key.subject, &place, count, false);
        if progress.has_consumers {
            detail.push_str(JUMP);
        }
        Some(LossReport { key, offsets: lost, count: 0, detail })
    }

    /// Returns once the metadata has these losses. A failed request isn't queued, because the
    /// groups may have committed the records by the next attempt.
    async fn store(&mut self, losses: Vec<LossReport>) -> Result<(), Obstacle> {
        if losses.is_empty() {
            return Ok(());
        }
        let changes = Vec::from_iter(losses.iter().cloned().map(LossChange::Found));
        if self.recorder.is_disk_full() {
            changes.into_iter().for_each(|change| self.recorder.node.losses.push(change));
            return Ok(());
        }
        let log_start = self.partition.log_start_offset();
        for loss in losses {
            if loss.offsets.first().is_some_and(|first| first.start >= log_start) {
                self.note_sent(loss);
            }
        }
        let commit = self.recorder.losses.commit(Request::ChangeLosses(changes));
        match timeout(REQUEST_TIMEOUT, commit).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(Obstacle::NoController),
        }
    }

    fn note_sent(&mut self, loss: LossReport) {
        match self.sent.iter_mut().find(|sent| sent.key == loss.key) {
            Some(sent) => sent.offsets = unite([&sent.offsets[..], &loss.offsets[..]].concat()),
            None => self.sent.push(loss),
        }
    }

    /// Returns the repairs of those losses whose groups have committed all of their records while
    /// the controller stored them.
    async fn committed_meanwhile(&self) -> Vec<LossChange> {
        let mut repairs = Vec::new();
        for LossReport { key, offsets, .. } in &self.sent {
            let progress = self.recorder.progress(&key.subject, self.partition.id()).await;
            let Ok(progress) = progress else { continue };
            let mut has_record = false;
            for lost in offsets {
                for uncommitted in progress.uncommitted(lost.clone()) {
                    has_record |= self.partition.first_record_in(uncommitted).await.is_some();
                }
            }
            if !has_record {
                let repair = |offsets| LossChange::Repaired { key: key.clone(), offsets };
                repairs.extend(offsets.iter().cloned().map(Some).map(repair));
            }
        }
        repairs
    }
}
