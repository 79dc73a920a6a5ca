//! Looks up which partitions without an offset are empty, and reports that to the groups' shards.
//!
//! It repeats what an OffsetFetch couldn't finish, because a leader was offline or the shard
//! couldn't write. It also takes the running groups in turn, so a new coordinator needs no state.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_coordinator::{GroupRequest, GroupResponse, GroupSummary, request::LogContent};
use tidelog_peers::OffsetsQuery;
use tidelog_types::TopicIdPartition;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::lag_offset_lookup::{REQUEST_TIMEOUT, query_leaders_within};
use crate::{
    common::concurrently::concurrently,
    coordinator::{internal_topics::group_shard_of, runtime::command_queue::CoordinatorHandle},
    node_context::NodeContext,
};

/// The most partitions that wait, for all groups together. A later pass finds the others.
const PENDING_MAX: usize = 100_000;
/// The number of partitions and members at which a slice ends. A group is never split.
const SLICE_ITEMS: usize = 2_500;
/// The interval between two attempts. A partition's first record may follow its election at once.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const REPORTS_IN_FLIGHT: usize = 32;

/// A group id and a partition.
type GroupPartition = (Arc<str>, TopicIdPartition);
type GroupHandle = CoordinatorHandle<GroupRequest, GroupResponse>;

/// What the coordinator and the handler of OffsetFetch share with the search's task.
pub(crate) struct EmptyPartitionSearch {
    node: NodeContext,
    wake: Notify,
    /// Each partition's content, or `None` until its leader has responded.
    pending: Mutex<BTreeMap<GroupPartition, Option<LogContent>>>,
}

impl EmptyPartitionSearch {
    pub fn new(node: &NodeContext) -> Arc<EmptyPartitionSearch> {
        let node = node.clone();
        Arc::new(EmptyPartitionSearch { node, wake: Notify::new(), pending: Mutex::default() })
    }

    /// Looks up and reports the queued partitions, until none is left.
    pub async fn run(self: Arc<Self>, groups: GroupHandle) {
        loop {
            self.wake.notified().await;
            while self.drop_obsolete() > 0 {
                self.look_up_pending().await;
                self.report_pending(&groups).await;
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Returns each partition's content, if its leader responds in time.
    pub async fn look_up(
        &self,
        ids: &[TopicIdPartition],
        timeout: Duration,
    ) -> Vec<Option<LogContent>> {
        let NodeContext { replicas, cluster, .. } = &self.node;
        let queries = Vec::from_iter(ids.iter().map(|&id| OffsetsQuery { id, search_from: None }));
        let logs = query_leaders_within(replicas, cluster.as_ref(), &queries, timeout).await;
        let contents = logs.into_iter().map(|log| {
            let log = log?;
            let is_empty = log.high_watermark <= log.log_start_offset;
            Some(if is_empty { LogContent::Empty } else { LogContent::Records })
        });
        contents.collect()
    }

    /// Queues a group's partitions, with their content if that is known.
    pub fn queue(&self, group_id: &str, ids: &[TopicIdPartition], content: Option<LogContent>) {
        if ids.is_empty() {
            return;
        }
        let group_id: Arc<str> = group_id.into();
        let mut pending = lock(&self.pending);
        for id in ids.iter().take(PENDING_MAX.saturating_sub(pending.len())) {
            let known = pending.entry((Arc::clone(&group_id), *id)).or_default();
            *known = content.or(*known);
        }
        self.wake.notify_one();
    }

    /// Returns whether a partition was empty, and the group's shard has not stored that yet.
    pub fn was_empty(&self, group_id: &Arc<str>, id: TopicIdPartition) -> bool {
        lock(&self.pending).get(&(Arc::clone(group_id), id)) == Some(&Some(LogContent::Empty))
    }

    /// Queues the partitions of the slice of groups that begins at `next_group`.
    pub(super) fn queue_slice(&self, groups: &[GroupSummary<'_>], next_group: &mut usize) {
        let mut items = 0;
        while items < SLICE_ITEMS
            && let Some(group) = groups.get(*next_group)
        {
            let ids = group.partitions_to_look_up();
            self.queue(group.group_id, &ids, None);
            if group.members > 0 {
                items += group.members + group.offsets_len() + ids.len();
            }
            *next_group += 1;
        }
        if *next_group >= groups.len() {
            *next_group = 0;
        }
    }

    /// Drops deleted partitions and other nodes' groups, and returns how many partitions are left.
    /// Also drops a partition that is being restored, because its log is still incomplete.
    fn drop_obsolete(&self) -> usize {
        let image = self.node.image.load();
        let mut pending = lock(&self.pending);
        pending.retain(|(group_id, id), _| {
            let shard = group_shard_of(&image, group_id);
            let coordinator = shard.and_then(|shard| image.topics().partition(shard)?.leader);
            coordinator.is_none_or(|coordinator| coordinator == self.node.me)
                && image.topics().partition(*id).is_some()
                && image.backup().loading_topic(id.topic_id).is_none()
        });
        pending.len()
    }

    async fn look_up_pending(&self) {
        let mut open = Vec::new();
        for (key, content) in &*lock(&self.pending) {
            if content.is_none() {
                open.push(key.clone());
            }
        }
        let ids = Vec::from_iter(open.iter().map(|(_, id)| *id));
        let contents = self.look_up(&ids, REQUEST_TIMEOUT).await;
        let mut pending = lock(&self.pending);
        for (key, content) in open.into_iter().zip(contents) {
            pending.entry(key).and_modify(|known| *known = known.or(content));
        }
    }

    async fn report_pending(&self, groups: &GroupHandle) {
        let mut reports: BTreeMap<Arc<str>, Vec<_>> = BTreeMap::new();
        for ((group_id, id), content) in &*lock(&self.pending) {
            if let Some(content) = content {
                reports.entry(Arc::clone(group_id)).or_default().push((*id, *content));
            }
        }
        let report = |(group_id, logs)| self.report(groups, group_id, logs);
        concurrently(Vec::from_iter(reports), REPORTS_IN_FLIGHT, report).await;
    }

    /// Only an empty partition stays queued after a failure, because no lookup can repeat that.
    async fn report(
        &self,
        groups: &GroupHandle,
        group_id: Arc<str>,
        logs: Vec<(TopicIdPartition, LogContent)>,
    ) {
        let Some(shard) = group_shard_of(&self.node.image.load(), &group_id) else { return };
        let request = GroupRequest::ReportLogs(group_id.to_string(), logs.clone());
        let response = timeout(REQUEST_TIMEOUT, groups.call(shard.partition, request)).await;
        let is_stored = matches!(response, Ok(Ok(_)));
        let mut pending = lock(&self.pending);
        for (id, content) in logs {
            if is_stored || content == LogContent::Records {
                pending.remove(&(Arc::clone(&group_id), id));
            }
        }
    }
}
