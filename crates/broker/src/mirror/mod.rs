//! Mirrors, which copy topics from another cluster with the same offsets, and their promotion.
//!
//! `tidelog_mirror` has the rules and the state machines. This folder gathers their facts, and
//! performs their actions.
//!
//! Each leader fetches its partitions from the source (`fetcher`, `partition_copy`). The active
//! controller copies topics, settings, ACLs and group offsets in `rounds`, and executes the
//! operator's `commands`. After a `promotion` has begun, each leader reports its `cut_over`.
//! From then on, `late_writes` and `forced_aborts` record what only the source has, unless a
//! `way_back` writes there.
//!
//! Architecture invariants:
//! * Without a mirror or a promotion, no task of this folder runs a timer.
//! * The log end is a leader's only position. A mirror never truncates, and never writes to its
//!   source.
//! * A group gets an offset only once all records that the source had at that time are stable here.
//!   A planned promotion needs that only of its own topics, because the source keeps the others.

mod access;
mod commands;
mod cut_over;
mod definition;
mod differences;
mod fetcher;
mod forced_aborts;
mod forced_commits;
mod group_offsets;
mod late_aborts;
mod late_writes;
mod log_comparison;
mod log_reader;
mod partition_copy;
mod promotion;
mod report;
mod rounds;
mod source;
mod source_batches;
mod source_state;
mod topics;
mod verify;
mod way_back;
mod way_back_topics;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use tidelog_base::lock;
use tidelog_coordinator::{GroupRequest, GroupResponse};
use tidelog_metadata::{Controller, ControllerResult, control::mirrors::MirrorPlan};
use tidelog_peers::{Request, Response, RpcError};
use tidelog_protocol::extensions::mirror::MirrorReport;
use tidelog_types::{
    BrokerId, Entry, ErrorCode, TopicId, TopicIdPartition,
    mirror::{CopyProgress, CopyReport, PeerMirrorRequest, PeerMirrorResponse},
};
use tidelog_wal::{Reservation, ReserveTicket, StorageError};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::timeout,
};

pub use tidelog_mirror::source::{
    KnownGroups, SourceConfigs, SourceError, SourceGroup, SourceGroupOffset, SourceLeadership,
    SourceListing, SourcePartition, SourceTopic,
};
pub use tidelog_mirror::way_back::settings::required_changes as changes_for_way_back;

pub use self::differences::{Differences, OwnTopic};
pub use self::source::{
    Source, SourceAccess, SourceFetch, SourceFetchResult, SourceFuture, SourceOffsetKind,
    SourceRecords, Sources,
};
pub use self::topics::TopicSelection;
pub(crate) use self::topics::reserved_names;
use crate::{
    common::{Rejection, rejection, service_tasks::ServiceTasks},
    coordinator::runtime::command_queue::CoordinatorHandle,
    metadata::metadata_loop::Subscriber,
    node_context::NodeContext,
};

/// How long another node may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The most reports, ACLs or quotas in one plan of the controller.
const PLAN_ITEMS_MAX: usize = 1000;

/// One node's part in the cluster's mirrors.
pub(crate) struct Mirrors {
    node: NodeContext,
    sources: Arc<dyn Sources>,
    groups: CoordinatorHandle<GroupRequest, GroupResponse>,
    running: Mutex<BTreeMap<String, Arc<RunningMirror>>>,
}

/// What one mirror's tasks on this node share with requests.
#[derive(Default)]
struct RunningMirror {
    name: String,
    /// The partitions that this node leads and copies.
    copies: Mutex<BTreeMap<TopicIdPartition, Arc<partition_copy::PartitionCopy>>>,
    /// The promoted partitions whose markers at the source this leader can't read.
    unread_markers: Mutex<Vec<CopyProgress>>,
    /// The result of the last cycle, while this node is the active controller.
    status: watch::Sender<Arc<rounds::RoundStatus>>,
    /// Starts the next cycle at once, because a promotion waits.
    start_cycle: Notify,
    /// The topics whose group offsets the next cycle must store, because their promotion waits.
    to_finalize: Mutex<BTreeSet<TopicId>>,
    /// The report behind the metrics, while this node is the active controller.
    exported: Mutex<Option<MirrorReport>>,
    comparison: verify::ComparisonSlot,
    /// The last run of `verify` that has compared its records, and needs a cycle after that.
    compared_run: Mutex<Option<u64>>,
    way_back: Mutex<way_back::WayBackState>,
}

impl Mirrors {
    pub fn start(
        node: NodeContext,
        sources: Arc<dyn Sources>,
        groups: CoordinatorHandle<GroupRequest, GroupResponse>,
        tasks: &mut ServiceTasks,
    ) -> Arc<Mirrors> {
        let mirrors = Arc::new(Mirrors { node, sources, groups, running: Mutex::default() });
        tasks.spawn(Arc::clone(&mirrors).run());
        tasks.spawn(cut_over::run(Arc::clone(&mirrors)));
        mirrors
    }

    /// Serves the request of another node, or of this one.
    pub async fn serve(&self, request: PeerMirrorRequest) -> Result<PeerMirrorResponse, Rejection> {
        match request {
            PeerMirrorRequest::Operator(request) => {
                Box::pin(self.execute(&request)).await.map(PeerMirrorResponse::Operator)
            }
            PeerMirrorRequest::Report(reports) => {
                self.commit(move |controller| Ok(controller.store_copy_reports(&reports))).await?;
                Ok(PeerMirrorResponse::Done)
            }
            PeerMirrorRequest::Progress(mirror) => {
                let running = self.running(&mirror).unwrap_or_default();
                let copies = lock(&running.copies).clone();
                let mut all = Vec::from_iter(copies.values().filter_map(|copy| copy.progress()));
                all.extend(lock(&running.unread_markers).clone());
                Ok(PeerMirrorResponse::Progress(all))
            }
            PeerMirrorRequest::AdvanceStarts(starts) => {
                let topics = self.node.replicas.topics();
                for (id, start) in starts {
                    if let Some(topic) = topics.with_id(id.topic_id)
                        && let Some(partition) = topic.log(id.partition)
                    {
                        partition.follow_source_start(start);
                    }
                }
                Ok(PeerMirrorResponse::Done)
            }
            PeerMirrorRequest::StoreOffsets(offsets) => {
                self.change_offsets(offsets, GroupRequest::MirrorOffsets).await
            }
            PeerMirrorRequest::DeleteOffsets(offsets) => {
                self.change_offsets(offsets, GroupRequest::DeleteMirroredOffsets).await
            }
            PeerMirrorRequest::ListOffsets { shard, after } => {
                self.call_shard(shard, GroupRequest::ListMirroredOffsets(after)).await
            }
            PeerMirrorRequest::LogEnd(id) => self.log_end(id).map(PeerMirrorResponse::LogEnd),
            PeerMirrorRequest::Verify { mirror, run } => {
                self.running(&mirror)?.comparison.poll(run, None).map(PeerMirrorResponse::Verify)
            }
            PeerMirrorRequest::VerifyTopics { mirror, run, topics } => self
                .running(&mirror)?
                .comparison
                .poll(run, Some(topics))
                .map(PeerMirrorResponse::Verify),
        }
    }

    /// Sends a request that may be repeated to the active controller.
    pub async fn send_to_controller(
        &self,
        request: PeerMirrorRequest,
        limit: Duration,
    ) -> Result<PeerMirrorResponse, Rejection> {
        let Some(cluster) = &self.node.cluster else { return self.serve_in(request, limit).await };
        let deadline = Instant::now() + limit;
        to_result(cluster.peers.send_to_controller(Request::Mirror(request), deadline).await)
    }

    /// Keeps one set of tasks running for each mirror. Never returns.
    async fn run(self: Arc<Mirrors>) {
        let mut changes = self.node.mirrors_changed.subscribe();
        let mut tasks: BTreeMap<String, JoinSet<()>> = BTreeMap::new();
        loop {
            let image = self.node.image.load_full();
            let count_before = tasks.len();
            tasks.retain(|name, _| image.mirrors().get(name).is_some());
            if tasks.len() < count_before {
                lock(&self.running).retain(|name, _| image.mirrors().get(name).is_some());
                self.export_metrics();
            }
            for (name, _) in image.mirrors().iter() {
                // A newer image may have deleted the mirror.
                let Ok(running) = self.running(name) else { continue };
                tasks.entry(name.to_owned()).or_insert_with(|| self.spawn_tasks(&running));
            }
            drop(image);
            let _ = changes.changed().await; // the replica manager has the sender
        }
    }

    fn spawn_tasks(self: &Arc<Mirrors>, running: &Arc<RunningMirror>) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        tasks.spawn(Box::pin(fetcher::run(Arc::clone(self), Arc::clone(running))));
        tasks.spawn(Box::pin(rounds::run(Arc::clone(self), Arc::clone(running))));
        tasks.spawn(Box::pin(verify::run(Arc::clone(self), Arc::clone(running))));
        tasks.spawn(Box::pin(forced_aborts::run(Arc::clone(self), Arc::clone(running))));
        tasks
    }

    fn running(&self, name: &str) -> Result<Arc<RunningMirror>, Rejection> {
        commands::find(&self.node.image.load(), name)?;
        let new = || Arc::new(RunningMirror { name: name.to_owned(), ..RunningMirror::default() });
        Ok(Arc::clone(lock(&self.running).entry(name.to_owned()).or_insert_with(new)))
    }

    /// Sends reports to the controller. A leader that doesn't find its report in the metadata
    /// sends it again.
    async fn report(&self, reports: &[CopyReport]) {
        for reports in reports.chunks(PLAN_ITEMS_MAX) {
            let request = PeerMirrorRequest::Report(reports.to_vec());
            let _ = self.send_to_controller(request, RESPONSE_TIMEOUT).await;
        }
    }

    async fn send(
        &self,
        node: BrokerId,
        request: PeerMirrorRequest,
    ) -> Result<PeerMirrorResponse, Rejection> {
        match &self.node.cluster {
            Some(cluster) if node != self.node.me => {
                let deadline = Instant::now() + RESPONSE_TIMEOUT;
                to_result(cluster.peers.send(node, Request::Mirror(request), deadline).await)
            }
            Some(_) | None => self.serve_in(request, RESPONSE_TIMEOUT).await,
        }
    }

    /// Sends a request to every node that is alive.
    async fn broadcast(
        &self,
        request: PeerMirrorRequest,
    ) -> Vec<(BrokerId, Result<PeerMirrorResponse, Rejection>)> {
        let nodes =
            Vec::from_iter(self.node.image.load().cluster().alive().map(|broker| broker.broker_id));
        let sent = Vec::from_iter(nodes.iter().map(|node| self.send(*node, request.clone())));
        nodes.iter().copied().zip(join_all(sent).await).collect()
    }

    /// Serves a request of this node. The box ends the recursion of the futures' types.
    fn serve_in(
        &self,
        request: PeerMirrorRequest,
        limit: Duration,
    ) -> futures_util::future::BoxFuture<'_, Result<PeerMirrorResponse, Rejection>> {
        Box::pin(async move {
            let served = timeout(limit, self.serve(request)).await;
            served.unwrap_or_else(|_| Err(rejection(ErrorCode::RequestTimedOut)))
        })
    }

    /// Commits a plan, if this node is the active controller. The published image then has it.
    async fn commit(
        &self,
        plan: impl FnOnce(&Controller) -> MirrorPlan + Send + 'static,
    ) -> Result<(), Rejection> {
        let planned = self.node.controller.plan(1, |controller| match plan(controller) {
            Ok(records) => ControllerResult { records, response: Ok(()) },
            Err(error) => ControllerResult::unchanged(Err(error)),
        });
        let response = planned.await.unwrap_or(Err(ErrorCode::NotController)).map_err(rejection)?;
        response.map_err(|error| Rejection::new(error.error_code(), error.to_string()))
    }

    /// Waits until the WAL has memory for these batches.
    async fn reserve(&self, entries: &[Entry]) -> Result<Reservation, StorageError> {
        let bytes = entries.iter().map(Entry::memory_bytes).sum();
        let mut ticket = ReserveTicket::default();
        poll_fn(|context| self.node.wal.poll_reserve(&mut ticket, bytes, context.waker())).await
    }

    fn is_active_controller(&self) -> bool {
        self.node.cluster.as_ref().is_none_or(|cluster| cluster.is_active_controller())
    }
}

/// Wakes the tasks of mirrors while they have work.
pub(crate) fn subscriber(node: &NodeContext) -> Subscriber {
    let changed = node.mirrors_changed.clone();
    Box::new(move |change| {
        if change.image.mirrors().is_in_use() || change.before.mirrors().is_in_use() {
            changed.send_replace(());
        }
    })
}

fn to_result(response: Result<Response, RpcError>) -> Result<PeerMirrorResponse, Rejection> {
    match response {
        Ok(Response::Mirror(response)) => Ok(response),
        Ok(Response::Rejected { code, message }) => Err(Rejection { code, message }),
        Ok(_) => Err(rejection(ErrorCode::UnknownServerError)),
        Err(error) => Err(Rejection::new(ErrorCode::RequestTimedOut, error.to_string())),
    }
}
