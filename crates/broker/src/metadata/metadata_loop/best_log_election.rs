//! The active controller asks replicas for their logs and elects the best one.

use std::{
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_metadata::{
    BEST_LOG_TIMEOUT, BestLogElected, BestLogElections, MetadataDelta, MetadataImage,
    MetadataRecord,
};
use tidelog_peers::{Answer, AskError, Request};
use tidelog_types::{BrokerId, ErrorCode, TopicIdPartition};
use tracing::{debug, warn};

use super::{Members, Publishing, Reply, RunningLoop};
use crate::{
    lifecycle::BrokerRequest,
    metadata::controller_handle::{PlanFailure, Planning, Settle},
};

/// Most ElectLeaders requests that wait for their elections.
const WAITING_MAX: usize = 64;
/// How long such a request waits. Its elections go on afterwards.
const WAITING_TIMEOUT: Duration = BEST_LOG_TIMEOUT.saturating_mul(2);

/// The elections by best log of one term.
pub(super) struct BestLogs {
    elections: BestLogElections,
    waiting: Vec<WaitingRequest>,
}

/// An ElectLeaders request that gets its response once its partitions have leaders.
struct WaitingRequest {
    partitions: Vec<TopicIdPartition>,
    deadline: Duration,
    settle: Settle,
}

impl BestLogs {
    /// Takes over the elections that earlier controllers began. `members` is `None` on a node that
    /// runs alone.
    pub fn new(image: &MetadataImage, me: BrokerId, members: Option<&Members>) -> BestLogs {
        let now = members.map_or(Duration::ZERO, Members::now);
        let elections = BestLogElections::new(image, now, members.is_none().then_some(me));
        BestLogs { elections, waiting: Vec::new() }
    }

    /// Takes the next committed image.
    pub fn follow(&mut self, image: &MetadataImage, delta: &MetadataDelta) {
        self.elections.follow(image, delta);
    }
}

impl RunningLoop {
    /// Plans an ElectLeaders request that starts elections by best log.
    pub(super) fn start_elections(&mut self, planning: Box<dyn Planning>) {
        let deadline = self.now() + WAITING_TIMEOUT;
        let leading = self.leading.as_mut().expect("only the active controller plans");
        if leading.best_logs.waiting.len() >= WAITING_MAX {
            return planning.refuse(ErrorCode::RequestTimedOut);
        }
        let (records, settle) = planning.plan(&leading.controller);
        let changed = records.iter().filter_map(|record| match record {
            MetadataRecord::PartitionChange(change) => {
                Some(TopicIdPartition { topic_id: change.topic_id, partition: change.partition })
            }
            _ => None,
        });
        let partitions = changed.collect();
        leading.best_logs.waiting.push(WaitingRequest { partitions, deadline, settle });
        self.propose(records, Vec::new());
        self.finish_elections();
    }

    /// Sends the requests that are due, and ends the elections that can end.
    pub(super) fn advance_elections(&mut self) {
        self.take_own_conflicts();
        loop {
            let Some(leading) = &mut self.leading else { return };
            let requests = leading.best_logs.elections.next_requests(&self.image);
            if requests.is_empty() {
                return self.finish_elections();
            }
            for (replica, partitions) in requests {
                self.request_logs(replica, partitions);
            }
        }
    }

    /// Takes a broker's response to a request of the controller of `term`.
    pub(super) fn on_logs_described(
        &mut self,
        term: u64,
        replica: BrokerId,
        response: Result<Answer, AskError>,
    ) {
        let Some(leading) = self.leading.as_mut().filter(|it| it.term == term) else { return };
        let elections = &mut leading.best_logs.elections;
        match response {
            Ok(Answer::Logs(logs)) => elections.on_response(replica, Some(logs)),
            Err(AskError::Unsupported { .. }) => elections.on_response(replica, None),
            other => {
                debug!(%replica, ?other, "a replica did not describe its logs");
                return elections.on_failure(replica); // the next tick repeats the request
            }
        }
        self.advance_elections();
    }

    /// A node that runs alone sends no reports. Its logs are ahead of its metadata if only that was
    /// restored.
    fn take_own_conflicts(&mut self) {
        while let (None, Some(leading), Publishing::Here(publisher)) =
            (&self.given.members, &self.leading, &self.publishing)
        {
            let me = self.given.registration.broker_id;
            let Some(own) = leading.controller.image().cluster().broker(me) else { return };
            let conflicts = publisher.given.replicas.conflicts().take();
            if conflicts.is_empty() {
                return;
            }
            let planned = leading.controller.report_log_conflicts(me, own.broker_epoch, &conflicts);
            self.propose(planned.records, Vec::new());
        }
    }

    fn request_logs(&mut self, replica: BrokerId, partitions: Vec<TopicIdPartition>) {
        let leading = self.leading.as_mut().expect("only the active controller elects");
        let Some(members) = &self.given.members else {
            let Publishing::Here(publisher) = &self.publishing else {
                unreachable!("a node that runs alone publishes on the metadata thread");
            };
            let logs = publisher.given.replicas.describe_logs(&partitions);
            return leading.best_logs.elections.on_response(replica, Some(logs));
        };
        let (cluster, term) = (Arc::clone(&members.cluster), leading.term);
        let request = Request::DescribeLogs { metadata_index: self.image.index(), partitions };
        members.cluster.peers.runtime().spawn(async move {
            let deadline = Instant::now() + BEST_LOG_TIMEOUT;
            let response = cluster.peers.ask(replica, request, deadline).await;
            cluster.tell(BrokerRequest::LogsDescribed { term, replica, response }).await;
        });
    }

    fn finish_elections(&mut self) {
        let now = self.now();
        let leading = self.leading.as_mut().expect("only the active controller elects");
        let planned = leading.best_logs.elections.plan(&leading.controller, now);
        if !planned.records.is_empty() {
            let with_loss = planned.response.iter().filter(|elected| elected.may_lose_records);
            with_loss.for_each(|elected| self.warn_of_loss(elected));
            self.propose(planned.records, Vec::new());
        }
        self.respond_to_waiting(now);
    }

    fn respond_to_waiting(&mut self, now: Duration) {
        let leading = self.leading.as_mut().expect("only the active controller elects");
        let topics = leading.controller.image().topics();
        let mut replies = Vec::new();
        for mut request in mem::take(&mut leading.best_logs.waiting) {
            let is_leaderless =
                |id: &TopicIdPartition| topics.partition(*id).is_some_and(|p| p.leader.is_none());
            request.partitions.retain(is_leaderless);
            if request.partitions.is_empty() {
                replies.push(Reply::Planned(request.settle));
            } else if now >= request.deadline {
                (request.settle)(Err(PlanFailure::ElectionsPending));
            } else {
                leading.best_logs.waiting.push(request);
            }
        }
        if !replies.is_empty() {
            self.propose(Vec::new(), replies);
        }
    }

    fn warn_of_loss(&self, elected: &BestLogElected) {
        let BestLogElected { id, leader, leader_epoch, log_end_offset, .. } = *elected;
        let topic = self.image.topics().get_by_id(id.topic_id).map(|topic| topic.name());
        let (partition, log_end_offset) = (id.partition, log_end_offset.map(|offset| offset.0));
        self.given.metrics.count_unclean_election();
        let not_compared: Vec<i32> = elected.not_compared.iter().map(|id| id.0).collect();
        warn!(
            topic, partition, %leader, %leader_epoch, log_end_offset, ?not_compared,
            "elected the best log; acknowledged records may be lost"
        );
    }

    /// A node that runs alone never waits for a replica, so its time can stand still.
    fn now(&self) -> Duration {
        self.given.members.as_ref().map_or(Duration::ZERO, Members::now)
    }
}
