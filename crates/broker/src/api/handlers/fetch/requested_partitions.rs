//! The partitions that a fetch covers: those in the request, or the changed ones of its session
//! (KIP-227).

use std::{
    collections::BTreeSet,
    sync::Arc,
    task::{Context, Poll},
};

use tidelog_protocol::{
    TopicRef,
    fetch::{
        FetchPartition, FetchPartitionResponse, FetchRequest, FetchResponse, FetchTopicResponse,
    },
};
use tidelog_replica::{
    SessionError, SessionId, SessionRequest,
    fetch_session::{ReadSummary, Slot},
};
use tidelog_types::{
    ErrorCode, Principal,
    acl::{AclOperation, Resource},
};

use super::{FetchTarget, read_access::ReadAccess, read_pass::ReadRound};
use crate::{
    api::{
        broker::Broker,
        fetch_sessions::{DirtyPartition, NewSession, SessionFetch, Superseded},
        request_context::RequestContext,
        routing::replica_selector,
    },
    partition::{
        Watch,
        purgatory::{FetchWait, FetchWaiter},
        replica_manager::LookupError,
    },
};

/// First version in which requests name topics by id (KIP-516).
const TOPIC_ID_VERSION: i16 = 13;

/// The set of partitions that a fetch reads, like Kafka's `FetchContext`.
pub(super) enum FetchScope {
    /// All partitions in the request, with responses in request order.
    Full(FullFetch),
    /// The changed partitions of a fetch session.
    Incremental(IncrementalFetch),
}

/// A full fetch: a request without a session, or one that creates a session.
pub(super) struct FullFetch {
    topics: Vec<(TopicRef, usize)>,
    new_session: Option<SessionParams>,
    read_committed: bool,
}

#[derive(Debug)]
struct SessionParams {
    owner: Principal,
    is_follower: bool,
    uses_topic_ids: bool,
}

/// An incremental fetch, with the session slots that its current round reads.
pub(super) struct IncrementalFetch {
    fetch: SessionFetch,
    access: ReadAccess,
    slots: Vec<(Slot, TopicRef)>,
    /// The partitions that didn't exist in the first round. `None` before that round.
    unknown: Option<BTreeSet<Slot>>,
}

/// The registration through which a waiting fetch is woken.
pub(super) enum WaitRegistration {
    /// A full fetch's own wait. Dropping the watches unregisters it.
    Request(Arc<FetchWait>, #[allow(dead_code, reason = "dropping them leaves")] Vec<Watch>),
    /// An incremental fetch uses its session's watches.
    Session,
}

impl FetchScope {
    /// Applies the request's session fields. Also returns the partitions to read; for an
    /// incremental fetch, that list is empty until the first round.
    pub(super) fn of(
        broker: &Broker,
        context: &RequestContext,
        request: &FetchRequest,
    ) -> Result<(FetchScope, Vec<FetchTarget>), SessionError> {
        let uses_topic_ids = context.version() >= TOPIC_ID_VERSION;
        let (sessions, owner) = (&broker.fetch_sessions, &context.principal);
        let access = ReadAccess::of(broker, context, request);
        let new_session = match SessionRequest::classify(request.session_id, request.session_epoch)
        {
            SessionRequest::Incremental(id, epoch) => {
                if let Some(fetch) = sessions.begin(id, owner, epoch, request, uses_topic_ids)? {
                    if broker.has_authorizer() {
                        fetch.reread_after_metadata_change(broker.image.load().index());
                    }
                    let incremental =
                        IncrementalFetch { fetch, access, slots: Vec::new(), unknown: None };
                    return Ok((FetchScope::Incremental(incremental), Vec::new()));
                }
                None
            }
            SessionRequest::Sessionless(id) => {
                sessions.close(id, owner);
                None
            }
            SessionRequest::Full(id) => {
                sessions.close(id, owner);
                // A follower's session may evict those of consumers.
                let is_follower = request.replica_id != FetchRequest::CONSUMER
                    && broker.is_authorized(
                        context,
                        AclOperation::ClusterAction,
                        Resource::CLUSTER,
                    );
                Some(SessionParams { owner: owner.clone(), is_follower, uses_topic_ids })
            }
        };
        let topics = request.topics().map(|(topic, partitions)| (topic.clone(), partitions.len()));
        let read_committed = request.read_committed;
        let full = FullFetch { topics: topics.collect(), new_session, read_committed };
        Ok((FetchScope::Full(full), find_all(broker, context, access, request)))
    }

    /// Returns roughly how many partitions the next round reads that the request doesn't list.
    pub(super) fn implicit_len(&self) -> usize {
        match self {
            FetchScope::Full(_) => 0,
            FetchScope::Incremental(incremental) => incremental.fetch.dirty_len(),
        }
    }

    /// Returns any partition of an incremental fetch's session.
    pub(super) fn session_partition(&self) -> Option<(TopicRef, i32)> {
        match self {
            FetchScope::Full(_) => None,
            FetchScope::Incremental(incremental) => incremental.fetch.any_partition(),
        }
    }

    /// Returns whether none of the partitions exists, so that there is nothing to wait for.
    pub(super) fn are_all_unknown(&self, wanted: &[FetchTarget]) -> bool {
        let is_all = match self {
            FetchScope::Full(_) => true,
            FetchScope::Incremental(incremental) => wanted.len() == incremental.fetch.partitions(),
        };
        is_all && wanted.iter().all(FetchTarget::is_unknown)
    }

    /// Returns the partitions for the next round, or `None` if they are the same as in the last.
    pub(super) fn begin_round(
        &mut self,
        broker: &Broker,
        context: &RequestContext,
    ) -> Result<Option<Vec<FetchTarget>>, Superseded> {
        match self {
            FetchScope::Full(_) => Ok(None),
            FetchScope::Incremental(incremental) => {
                incremental.begin_read(broker, context).map(Some)
            }
        }
    }

    /// Registers to be woken once `missing` more bytes are readable. Returns `None` if a partition
    /// has changed since the round read it, so another round must run now.
    pub(super) fn wait(
        &mut self,
        wanted: &mut Vec<FetchTarget>,
        round: &ReadRound,
        missing: u64,
    ) -> Option<WaitRegistration> {
        match self {
            FetchScope::Full(full) => {
                let wait = Arc::new(FetchWait::default());
                wait.set_read_committed(full.read_committed);
                let watches = watch_all(wanted, round, &wait)?;
                wait.wait_for(missing);
                Some(WaitRegistration::Request(wait, watches))
            }
            FetchScope::Incremental(incremental) => {
                incremental.fetch.record_results(incremental.summaries(wanted, round)).ok()?;
                // The next round may read other partitions, so free these while waiting.
                (*wanted, incremental.slots) = (Vec::new(), Vec::new());
                incremental.fetch.wait_for(missing);
                Some(WaitRegistration::Session)
            }
        }
    }

    /// Returns `Ready` once another round is worthwhile.
    pub(super) fn poll(&self, wait: &WaitRegistration, context: &mut Context<'_>) -> Poll<()> {
        match (self, wait) {
            (_, WaitRegistration::Request(wait, _)) => wait.poll(context),
            (FetchScope::Incremental(incremental), WaitRegistration::Session) => {
                incremental.fetch.poll(context)
            }
            (FetchScope::Full(_), WaitRegistration::Session) => {
                unreachable!("a sessionless fetch is waiting on a fetch session")
            }
        }
    }

    /// Builds the response from a finished round.
    pub(super) fn response(
        &self,
        broker: &Broker,
        wanted: &[FetchTarget],
        round: ReadRound,
    ) -> Result<FetchResponse, Superseded> {
        match self {
            FetchScope::Full(full) => Ok(full.response(broker, wanted, round)),
            FetchScope::Incremental(incremental) => incremental.response(wanted, round),
        }
    }

    /// Builds the error response for a request that a newer one has superseded.
    pub(super) fn superseded_response(&self) -> FetchResponse {
        let session_id = match self {
            FetchScope::Full(_) => SessionId::NONE,
            FetchScope::Incremental(incremental) => incremental.fetch.id(),
        };
        let failed = FetchResponse::failed(ErrorCode::InvalidFetchSessionEpoch);
        FetchResponse { session_id: session_id.0, ..failed }
    }
}

impl FullFetch {
    fn response(&self, broker: &Broker, wanted: &[FetchTarget], round: ReadRound) -> FetchResponse {
        let session_id = self.create_session(broker, wanted, &round);
        round.count_by_topic(wanted);
        let mut responses = round.responses.into_iter();
        let topic = |(topic, count): &(TopicRef, usize)| FetchTopicResponse {
            topic: topic.clone(),
            partitions: responses.by_ref().take(*count).collect(),
        };
        let topics = self.topics.iter().map(topic).collect();
        FetchResponse { session_id: session_id.0, topics, ..FetchResponse::failed(ErrorCode::None) }
    }

    fn create_session(
        &self,
        broker: &Broker,
        wanted: &[FetchTarget],
        round: &ReadRound,
    ) -> SessionId {
        let Some(SessionParams { ref owner, is_follower, uses_topic_ids }) = self.new_session
        else {
            return SessionId::NONE;
        };
        if !broker.fetch_sessions.would_admit(is_follower, wanted.len()) {
            return SessionId::NONE;
        }
        let mut session = NewSession::new(uses_topic_ids);
        let mut found = wanted.iter().zip(&round.responses);
        for (topic, count) in &self.topics {
            let found = found.by_ref().take(*count);
            session.add_partitions(
                topic,
                found.map(|(w, response)| (&w.request, summarize(&w.request, response))),
            );
        }
        broker.fetch_sessions.create(session, owner.clone(), is_follower)
    }
}

impl IncrementalFetch {
    fn begin_read(
        &mut self,
        broker: &Broker,
        context: &RequestContext,
    ) -> Result<Vec<FetchTarget>, Superseded> {
        let topics = broker.replicas.topics();
        let dirty =
            self.fetch.begin_read(|topic| self.access.topic(broker, context, &topics, topic))?;
        let unknown = self.unknown.get_or_insert_with(|| {
            let missing = dirty.iter().filter(|found| found.partition.is_err());
            missing.map(|missing| missing.slot).collect()
        });
        self.slots = Vec::with_capacity(dirty.len());
        let take = |DirtyPartition { slot, topic, request, partition }| {
            self.slots.push((slot, topic));
            let is_gone = partition.is_err() && !unknown.contains(&slot);
            FetchTarget { partition, request, is_gone }
        };
        Ok(dirty.into_iter().map(take).collect())
    }

    fn summaries(
        &self,
        wanted: &[FetchTarget],
        round: &ReadRound,
    ) -> impl Iterator<Item = (Slot, ReadSummary)> {
        assert_eq!(
            self.slots.len(),
            round.responses.len(),
            "a fetch must have one response for each partition"
        );
        let reads = wanted
            .iter()
            .zip(&round.responses)
            .map(|(w, response)| summarize(&w.request, response));
        self.slots.iter().map(|(slot, _)| *slot).zip(reads)
    }

    /// Builds a response with only the partitions that changed. Consecutive partitions of a topic
    /// share one topic entry.
    fn response(
        &self,
        wanted: &[FetchTarget],
        round: ReadRound,
    ) -> Result<FetchResponse, Superseded> {
        let included = self.fetch.complete(self.summaries(wanted, &round))?;
        round.count_by_topic(wanted);
        let mut topics: Vec<FetchTopicResponse> = Vec::new();
        let responses = self.slots.iter().zip(round.responses).zip(included);
        for (((_, topic), response), _) in responses.filter(|(_, is_included)| *is_included) {
            match topics.last_mut().filter(|last| last.topic == *topic) {
                Some(last) => last.partitions.push(response),
                None => {
                    let (topic, partitions) = (topic.clone(), vec![response]);
                    topics.push(FetchTopicResponse { topic, partitions });
                }
            }
        }
        let session_id = self.fetch.id().0;
        Ok(FetchResponse { session_id, topics, ..FetchResponse::failed(ErrorCode::None) })
    }
}

/// Looks up the partitions in the request. A duplicate gets an error.
fn find_all(
    broker: &Broker,
    context: &RequestContext,
    access: ReadAccess,
    request: &FetchRequest,
) -> Vec<FetchTarget> {
    let topics = broker.replicas.topics();
    let count = request.topics().map(|(_, partitions)| partitions.len()).sum();
    let mut wanted = Vec::with_capacity(count);
    for (topic, partitions) in request.topics() {
        let hosted = access.topic(broker, context, &topics, topic);
        for partition in partitions {
            let hosted =
                hosted.and_then(|topic| replica_selector::readable(topic, partition.partition));
            let (hosted, request) = (hosted.cloned(), *partition);
            wanted.push(FetchTarget { partition: hosted, request, is_gone: false });
        }
    }
    reject_duplicates(&mut wanted);
    wanted
}

/// Fails each target whose partition an earlier one has. It compares addresses, because reading
/// the ids of thousands of partitions would miss the CPU cache for each.
fn reject_duplicates(wanted: &mut [FetchTarget]) {
    let mut found = Vec::with_capacity(wanted.len());
    found.extend(
        wanted.iter().enumerate().filter_map(|(index, target)| {
            Some((Arc::as_ptr(target.partition.as_ref().ok()?), index))
        }),
    );
    found.sort_unstable();
    for same in found.chunk_by(|a, b| a.0 == b.0) {
        for (_, index) in &same[1..] {
            wanted[*index].partition = Err(LookupError::Duplicate);
        }
    }
}

/// Watches every partition that the round read. Returns `None` if one has changed since.
fn watch_all(
    wanted: &[FetchTarget],
    round: &ReadRound,
    wait: &Arc<FetchWait>,
) -> Option<Vec<Watch>> {
    let mut watches = Vec::with_capacity(wanted.len());
    for ((slot, wanted), seen) in (0..).zip(wanted).zip(&round.seen) {
        let (Ok(partition), Some(seen)) = (&wanted.partition, seen) else { continue };
        let watch = partition.watch(FetchWaiter { wait: Arc::clone(wait), slot: Slot(slot) })?;
        if (watch.leader_epoch, watch.high_watermark) != *seen {
            return None;
        }
        watches.push(watch);
    }
    Some(watches)
}

fn summarize(request: &FetchPartition, response: &FetchPartitionResponse) -> ReadSummary {
    let has_records = !response.records.is_empty();
    let must_report = response.error_code != ErrorCode::None
        || response.diverging_epoch.is_some()
        || response.preferred_read_replica.is_some();
    // Compare with the high watermark, not the last stable offset: requests in one session may
    // differ in isolation level.
    let is_at_end = request.fetch_offset >= response.high_watermark;
    ReadSummary {
        has_records,
        high_watermark: response.high_watermark,
        log_start_offset: response.log_start_offset,
        must_report,
        is_drained: !has_records && !must_report && is_at_end,
    }
}
