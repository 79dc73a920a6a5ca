//! The active controller's tracking of pending best-log elections: log summary requests, responses
//! and timeouts.

use std::{collections::BTreeMap, time::Duration};

use tidelog_types::{
    BrokerEpoch, BrokerId, LeaderEpoch, TopicIdPartition, replication_messages::LogSummary,
};

use super::{BestLogElected, Logs};
use crate::{
    controller::{Controller, ControllerResult},
    delta::{MetadataDelta, TopicDelta},
    image::{ClusterImage, MetadataImage, TopicImage},
    record::{MetadataRecord, PartitionRegistration},
};

/// How long an election waits for the replicas' responses.
pub const BEST_LOG_TIMEOUT: Duration = Duration::from_secs(5);
/// The additional time to wait for an unfenced replica after all nodes were restored. A broker
/// opens its logs only once it is unfenced, and responds after that.
const OPEN_LOGS_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum number of partitions in one log summary request.
const PARTITIONS_PER_REQUEST_MAX: usize = 1000;

/// The elections by best log that one controller has not finished.
#[derive(Debug)]
pub struct BestLogElections {
    pending: BTreeMap<TopicIdPartition, PendingElection>,
    /// The log summary requests in flight, at most one per broker.
    in_flight: BTreeMap<BrokerId, InFlightRequest>,
    /// Until this time, a new controller also waits for fenced replicas before it accepts data
    /// loss, because it may be the first node of a starting cluster.
    startup_deadline: Duration,
    /// The local broker's id, if this node has no connections to other brokers.
    sole_broker: Option<BrokerId>,
}

#[derive(Debug)]
struct PendingElection {
    /// The epoch in which the partition has no leader.
    leader_epoch: LeaderEpoch,
    /// When the election stops waiting for responses. `None` while all replicas are fenced.
    deadline: Option<Duration>,
    /// Whether the election waits for all replicas, because some were being restored. Restored
    /// brokers register as fenced.
    expects_all: bool,
    /// Each replica's response, valid only for the given broker epoch.
    responses: BTreeMap<BrokerId, (BrokerEpoch, LogSummary)>,
}

#[derive(Debug)]
struct InFlightRequest {
    broker_epoch: BrokerEpoch,
    partitions: Vec<(TopicIdPartition, LeaderEpoch)>,
}

impl BestLogElections {
    /// Takes over the elections of the committed `image`, for a controller that is active from
    /// `now`. On a node that runs alone, `sole_broker` is the only broker that can respond.
    #[must_use]
    pub fn new(
        image: &MetadataImage,
        now: Duration,
        sole_broker: Option<BrokerId>,
    ) -> BestLogElections {
        let mut elections = BestLogElections {
            pending: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            startup_deadline: if sole_broker.is_some() { now } else { now + BEST_LOG_TIMEOUT },
            sole_broker,
        };
        for topic in image.topics().iter() {
            topic.partitions().for_each(|(number, _)| elections.track(topic, number));
        }
        elections
    }

    /// Starts and ends pending elections according to a newly committed image.
    pub fn on_image(&mut self, image: &MetadataImage, delta: &MetadataDelta) {
        for (topic_id, change) in &delta.topics {
            match (image.topics().get_by_id(*topic_id), change) {
                (Some(topic), TopicDelta::Changed(numbers)) => {
                    numbers.iter().for_each(|number| self.track(topic, *number));
                }
                (Some(topic), _) => topic.partitions().for_each(|(n, _)| self.track(topic, n)),
                (None, _) => self.pending.retain(|id, _| id.topic_id != *topic_id),
            }
        }
    }

    /// Returns the partitions for which to request log summaries from each broker now. The caller
    /// must complete each request with [`BestLogElections::on_response`] or
    /// [`BestLogElections::on_failure`].
    pub fn next_requests(
        &mut self,
        image: &MetadataImage,
    ) -> Vec<(BrokerId, Vec<TopicIdPartition>)> {
        let mut requests: BTreeMap<BrokerId, InFlightRequest> = BTreeMap::new();
        for (id, election) in &self.pending {
            let Some(state) = image.topics().partition(*id) else { continue };
            for (replica, broker_epoch) in unfenced(state, image.cluster(), self.sole_broker) {
                if self.in_flight.contains_key(&replica)
                    || election.response(replica, broker_epoch).is_some()
                {
                    continue;
                }
                let new = || InFlightRequest { broker_epoch, partitions: Vec::new() };
                let partitions = &mut requests.entry(replica).or_insert_with(new).partitions;
                if partitions.len() < PARTITIONS_PER_REQUEST_MAX {
                    partitions.push((*id, election.leader_epoch));
                }
            }
        }
        let ids =
            |request: &InFlightRequest| request.partitions.iter().map(|(id, _)| *id).collect();
        let next = requests.iter().map(|(replica, request)| (*replica, ids(request))).collect();
        self.in_flight.append(&mut requests);
        next
    }

    /// Records a broker's log summaries, given in request order.
    pub fn on_response(&mut self, from: BrokerId, logs: Vec<LogSummary>) {
        let Some(request) = self.in_flight.remove(&from) else { return };
        for ((id, leader_epoch), log) in request.partitions.into_iter().zip(logs) {
            if let Some(election) = self.pending.get_mut(&id)
                && election.leader_epoch == leader_epoch
            {
                election.responses.insert(from, (request.broker_epoch, log));
            }
        }
    }

    /// A request failed. The next call of [`BestLogElections::next_requests`] repeats it.
    pub fn on_failure(&mut self, from: BrokerId) {
        self.in_flight.remove(&from);
    }

    /// Plans the elections that have all their responses, or have timed out.
    pub fn plan(
        &mut self,
        controller: &Controller,
        now: Duration,
    ) -> ControllerResult<Vec<BestLogElected>> {
        let (mut records, mut response) = (Vec::new(), Vec::new());
        let cluster = controller.image.cluster();
        for (id, election) in &mut self.pending {
            let state = controller.image.topics().partition(*id);
            // The result may be proposed and not yet committed.
            let is_current = |state: &PartitionRegistration| {
                state.awaits_best_log() && state.leader_epoch == election.leader_epoch
            };
            let Some(state) = state.filter(|state| is_current(state)) else { continue };
            // Any of the backups may be the newest, however long its node takes to recover.
            if state.last_known_elr.iter().any(|replica| cluster.is_being_restored(*replica)) {
                election.expects_all = true;
                continue;
            }
            let queried: Vec<_> = unfenced(state, cluster, self.sole_broker).collect();
            let deadline = election.deadline.unwrap_or(now + BEST_LOG_TIMEOUT);
            election.deadline = (!queried.is_empty()).then_some(deadline);
            let responded = queried.iter().filter_map(|(replica, broker_epoch)| {
                Some((*replica, election.response(*replica, *broker_epoch)?))
            });
            let mut logs: Logs<'_> = responded.collect();
            let has_complete = state.isr_and_elr().any(|replica| logs.contains_key(&replica));
            let expected =
                match election.expects_all || now < self.startup_deadline && !has_complete {
                    true => state.replicas.len(),
                    false => queried.len(),
                };
            let is_opening = election.expects_all && logs.len() < queried.len();
            let extension = if is_opening { OPEN_LOGS_TIMEOUT } else { Duration::ZERO };
            if logs.len() < expected && now < deadline + extension {
                continue;
            }
            // A broker in controlled shutdown must not lead. Wait until the deadline rather than
            // elect a worse log.
            let is_stopping = |replica: &BrokerId| !cluster.is_active(*replica);
            if logs.keys().any(is_stopping) && now < deadline {
                continue;
            }
            logs.retain(|replica, _| !is_stopping(replica));
            if let Some((change, elected)) = controller.elect_best_log(*id, &logs) {
                records.push(MetadataRecord::PartitionChange(change));
                response.extend(elected);
            }
        }
        ControllerResult { records, response }
    }

    fn track(&mut self, topic: &TopicImage, partition: i32) {
        let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
        let Some(state) = topic.partition(partition).filter(|state| state.awaits_best_log()) else {
            self.pending.remove(&id);
            return;
        };
        let leader_epoch = state.leader_epoch;
        if self.pending.get(&id).is_none_or(|known| known.leader_epoch != leader_epoch) {
            let responses = BTreeMap::new();
            self.pending.insert(
                id,
                PendingElection { leader_epoch, deadline: None, expects_all: false, responses },
            );
        }
    }
}

impl PendingElection {
    fn response(&self, replica: BrokerId, broker_epoch: BrokerEpoch) -> Option<&LogSummary> {
        let (responded_in, log) = self.responses.get(&replica)?;
        (*responded_in == broker_epoch).then_some(log)
    }
}

/// Returns the unfenced replicas that an election queries, each with its broker epoch.
fn unfenced(
    state: &PartitionRegistration,
    cluster: &ClusterImage,
    sole_broker: Option<BrokerId>,
) -> impl Iterator<Item = (BrokerId, BrokerEpoch)> {
    let brokers = state.replicas.iter().filter_map(|replica| cluster.broker(*replica));
    brokers
        .filter(move |broker| !broker.fenced && sole_broker.is_none_or(|id| id == broker.broker_id))
        .map(|broker| (broker.broker_id, broker.broker_epoch))
}
