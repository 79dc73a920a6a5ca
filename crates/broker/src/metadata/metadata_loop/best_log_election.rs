//! Best-log elections: the active controller queries the replicas' logs and elects the best one.

use std::{
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_metadata::{
    BEST_LOG_TIMEOUT, BestLogElected, BestLogElections, MetadataDelta, MetadataImage,
    MetadataRecord,
};
use tidelog_peers::{Request, Response, RpcError};
use tidelog_types::{BrokerId, ErrorCode, TopicIdPartition};
use tracing::{debug, warn};

use super::{Members, OnCommit, PublishMode, RunningLoop};
use crate::{
    lifecycle::BrokerRequest,
    metadata::controller_handle::{Completion, ControllerOperation, PlanFailure},
};

/// The maximum number of ElectLeaders requests that wait for their elections.
const WAITING_MAX: usize = 64;
/// How long an ElectLeaders request waits. Its elections continue afterwards.
const WAITING_TIMEOUT: Duration = BEST_LOG_TIMEOUT.saturating_mul(2);

/// The best-log elections of one controller term.
pub(super) struct BestLogs {
    elections: BestLogElections,
    waiting: Vec<WaitingRequest>,
}

/// An ElectLeaders request that gets its response once its partitions have leaders.
struct WaitingRequest {
    partitions: Vec<TopicIdPartition>,
    deadline: Duration,
    completion: Completion,
}

impl BestLogs {
    /// Resumes the elections that earlier controllers started. `members` is `None` on a standalone
    /// node.
    pub fn new(image: &MetadataImage, me: BrokerId, members: Option<&Members>) -> BestLogs {
        let now = members.map_or(Duration::ZERO, Members::now);
        let elections = BestLogElections::new(image, now, members.is_none().then_some(me));
        BestLogs { elections, waiting: Vec::new() }
    }

    /// Applies a committed metadata change.
    pub fn apply_delta(&mut self, image: &MetadataImage, delta: &MetadataDelta) {
        self.elections.on_image(image, delta);
    }
}

impl RunningLoop {
    /// Plans an ElectLeaders request that starts best-log elections.
    pub(super) fn start_elections(&mut self, operation: Box<dyn ControllerOperation>) {
        let deadline = self.now() + WAITING_TIMEOUT;
        let active = self.active.as_mut().expect("this node is not the active controller");
        if active.best_logs.waiting.len() >= WAITING_MAX {
            return operation.reject(ErrorCode::RequestTimedOut);
        }
        let (records, completion) = operation.plan(&active.controller);
        let changed = records.iter().filter_map(|record| match record {
            MetadataRecord::PartitionChange(change) => {
                Some(TopicIdPartition { topic_id: change.topic_id, partition: change.partition })
            }
            _ => None,
        });
        let partitions = changed.collect();
        active.best_logs.waiting.push(WaitingRequest { partitions, deadline, completion });
        self.propose(records, Vec::new());
        self.finish_elections();
    }

    /// Sends the DescribeLogs requests that are due, and finishes the elections that can be
    /// decided.
    pub(super) fn advance_elections(&mut self) {
        self.take_own_conflicts();
        loop {
            let Some(active) = &mut self.active else { return };
            let requests = active.best_logs.elections.next_requests(&self.image);
            if requests.is_empty() {
                return self.finish_elections();
            }
            for (replica, partitions) in requests {
                self.request_logs(replica, partitions);
            }
        }
    }

    /// Handles a replica's response to a DescribeLogs request that was sent in `term`.
    pub(super) fn on_logs_described(
        &mut self,
        term: u64,
        replica: BrokerId,
        response: Result<Response, RpcError>,
    ) {
        let Some(active) = self.active.as_mut().filter(|it| it.term == term) else { return };
        let elections = &mut active.best_logs.elections;
        match response {
            Ok(Response::Logs(logs)) => elections.on_response(replica, logs),
            other => {
                debug!(node_id = %replica, ?other,
                    "a replica did not report its log end offsets for a leader election; retrying"
                );
                return elections.on_failure(replica); // the next tick repeats the request
            }
        }
        self.advance_elections();
    }

    /// Handles a standalone node's log conflicts directly, since it sends no reports. Its logs are
    /// ahead of its metadata if only the metadata was restored.
    fn take_own_conflicts(&mut self) {
        while let (None, Some(active), PublishMode::Inline(publisher)) =
            (&self.inputs.members, &self.active, &self.publishing)
        {
            let me = self.inputs.registration.broker_id;
            let Some(own) = active.controller.image().cluster().broker(me) else { return };
            let conflicts = publisher.parts.replicas.conflicts().take();
            if conflicts.is_empty() {
                return;
            }
            let planned = active.controller.report_log_conflicts(me, own.broker_epoch, &conflicts);
            self.propose(planned.records, Vec::new());
        }
    }

    fn request_logs(&mut self, replica: BrokerId, partitions: Vec<TopicIdPartition>) {
        let active = self.active.as_mut().expect("this node is not the active controller");
        let Some(members) = &self.inputs.members else {
            let PublishMode::Inline(publisher) = &self.publishing else {
                unreachable!("a standalone node must publish metadata on the metadata thread");
            };
            let logs = publisher.parts.replicas.describe_logs(&partitions);
            return active.best_logs.elections.on_response(replica, logs);
        };
        let (cluster, term) = (Arc::clone(&members.cluster), active.term);
        let request = Request::DescribeLogs { metadata_index: self.image.index(), partitions };
        members.cluster.peers.runtime().spawn(async move {
            let deadline = Instant::now() + BEST_LOG_TIMEOUT;
            let response = cluster.peers.send(replica, request, deadline).await;
            cluster.send(BrokerRequest::LogsDescribed { term, replica, response }).await;
        });
    }

    fn finish_elections(&mut self) {
        let now = self.now();
        let active = self.active.as_mut().expect("this node is not the active controller");
        let planned = active.best_logs.elections.plan(&active.controller, now);
        if !planned.records.is_empty() {
            // The losses come first, because a large proposal is split.
            let now_ms = self.inputs.clock.wall_ms();
            let mut records = active.controller.record_unclean_elections(&planned.response, now_ms);
            records.extend(planned.records);
            let with_loss = planned.response.iter().filter(|elected| elected.may_lose_records);
            with_loss.for_each(|elected| self.warn_of_loss(elected));
            self.propose(records, Vec::new());
        }
        self.respond_to_waiting(now);
    }

    fn respond_to_waiting(&mut self, now: Duration) {
        let active = self.active.as_mut().expect("this node is not the active controller");
        let topics = active.controller.image().topics();
        let mut replies = Vec::new();
        for mut request in mem::take(&mut active.best_logs.waiting) {
            let is_leaderless =
                |id: &TopicIdPartition| topics.partition(*id).is_some_and(|p| p.leader.is_none());
            request.partitions.retain(is_leaderless);
            if request.partitions.is_empty() {
                replies.push(OnCommit::ToClient(request.completion));
            } else if now >= request.deadline {
                (request.completion)(Err(PlanFailure::ElectionsPending));
            } else {
                active.best_logs.waiting.push(request);
            }
        }
        if !replies.is_empty() {
            self.propose(Vec::new(), replies);
        }
    }

    fn warn_of_loss(&self, elected: &BestLogElected) {
        let BestLogElected { id, leader, leader_epoch, log_end_offset, .. } = *elected;
        let topic = self.image.topics().get_by_id(id.topic_id).map(|topic| topic.name());
        let (partition, log_end_offset) = (id.partition, log_end_offset.0);
        self.inputs.metrics.replication.unclean_elections.inc();
        let not_compared: Vec<i32> = elected.not_compared.iter().map(|id| id.0).collect();
        warn!(
            topic, partition, %leader, %leader_epoch, log_end_offset, ?not_compared,
            "unclean election: elected the best log; acknowledged records may be lost (the new \
             leader has the most complete log of the replicas that were compared)"
        );
    }

    /// Returns the election clock. It stays at zero on a standalone node, which never waits for a
    /// replica.
    fn now(&self) -> Duration {
        self.inputs.members.as_ref().map_or(Duration::ZERO, Members::now)
    }
}
