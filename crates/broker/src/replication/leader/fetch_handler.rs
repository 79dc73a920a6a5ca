//! The leader's side of replication: serves followers' fetch requests and durable-offset reports.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use tidelog_base::lock;
use tidelog_metadata::MetadataImage;
use tidelog_peers::Response;
use tidelog_types::{
    BrokerEpoch, BrokerId, Clock, ErrorCode, Offset, TopicIdPartition,
    replication_messages::{
        DurableOffsets, FetchOutcome, FetchPipeline, FetchPosition, FetchRecords, FetchedPartition,
        ReportNumber,
    },
};
use tokio::time::timeout_at;

use super::{
    alter_isr::ExpansionCandidates,
    fetch_session::{Session, SessionGuard},
};
use crate::{
    metrics::BrokerMetrics,
    partition::{
        Partition,
        replica_manager::{ReplicaManager, Topics},
        replication_throttle::{Throttle, Throttles, is_copying},
    },
    replication::response_bytes_max,
};

/// The cap on the time that a follower's fetch waits for records.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Serves the requests of this broker's followers.
pub(crate) struct FollowerService {
    replicas: Arc<ReplicaManager>,
    candidates: Arc<ExpansionCandidates>,
    metrics: Arc<BrokerMetrics>,
    image: Arc<ArcSwap<MetadataImage>>,
    clock: Arc<dyn Clock>,
    /// One fetch session per follower. A new session replaces the previous one.
    sessions: Mutex<BTreeMap<BrokerId, Arc<Session>>>,
    /// The last report that was applied, for each follower. One task serves a follower's
    /// connection, so its reports are applied one at a time.
    newest_reports: Mutex<BTreeMap<BrokerId, ReportNumber>>,
}

impl FollowerService {
    pub fn new(
        replicas: Arc<ReplicaManager>,
        candidates: Arc<ExpansionCandidates>,
        metrics: Arc<BrokerMetrics>,
        image: Arc<ArcSwap<MetadataImage>>,
        clock: Arc<dyn Clock>,
    ) -> FollowerService {
        FollowerService {
            replicas,
            candidates,
            metrics,
            image,
            clock,
            sessions: Mutex::default(),
            newest_reports: Mutex::default(),
        }
    }

    /// Handles a follower's fetch. Responds as soon as there are records.
    pub async fn fetch(&self, follower: BrokerId, request: FetchRecords) -> Response {
        let Some(mut guard) = self.wait_for_turn(follower, &request).await else {
            let message = "the leader does not know this fetch session".to_owned();
            return Response::Rejected { code: ErrorCode::FetchSessionIdNotFound, message };
        };
        let fetched = self.read_or_wait(follower, &mut guard, request).await;
        let bytes = fetched.iter().map(FetchedPartition::bytes).sum::<usize>();
        guard.finish(bytes);
        self.metrics.replication.bytes_out.inc_by(bytes as u64);
        Response::Fetched(fetched)
    }

    /// Handles a follower's report of its durable offsets, unless a later one has overtaken it. The
    /// follower may have synced or truncated records in between.
    pub fn on_report(
        &self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        number: ReportNumber,
        held: &[DurableOffsets],
    ) -> Response {
        // A keepalive has no offsets, so its order doesn't matter.
        if !held.is_empty() {
            let mut newest_reports = lock(&self.newest_reports);
            let newest = newest_reports.entry(follower).or_default();
            if number.precedes(*newest) {
                let message = "a later report of this follower has arrived first".to_owned();
                return Response::Rejected { code: ErrorCode::InvalidFetchSessionEpoch, message };
            }
            *newest = number;
        }
        self.on_durable_offsets(follower, broker_epoch, held)
    }

    /// Applies a follower's durable offsets.
    pub fn on_durable_offsets(
        &self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        held: &[DurableOffsets],
    ) -> Response {
        let topics = self.replicas.topics();
        let count = |held: &DurableOffsets| -> Result<Offset, ErrorCode> {
            let partition = led_partition(&topics, held.id)?;
            let high_watermark = partition.on_durable_offsets(follower, broker_epoch, held)?;
            if partition.can_expand_isr() {
                self.candidates.add(held.id);
            }
            Ok(high_watermark)
        };
        let results: Vec<_> = held.iter().map(count).collect();
        let now = self.clock.elapsed();
        if results.iter().any(Result::is_ok) {
            self.replicas.isr_watch().on_report(follower, now);
        }
        let session = self.sessions().get(&follower).cloned();
        if let Some(session) = session {
            session.on_durable_offsets(held, now);
        }
        Response::DurableOffsets(results)
    }

    fn sessions(&self) -> MutexGuard<'_, BTreeMap<BrokerId, Arc<Session>>> {
        lock(&self.sessions)
    }

    /// Waits for the session's earlier requests. Returns `None` if the session is unknown or ends.
    async fn wait_for_turn(
        &self,
        follower: BrokerId,
        request: &FetchRecords,
    ) -> Option<SessionGuard> {
        let session = self.session(follower, request)?;
        if !request.pipeline.waits_its_turn {
            session.end_waits_below(request.number);
        }
        session.acquire(request.number).await
    }

    fn session(&self, follower: BrokerId, request: &FetchRecords) -> Option<Arc<Session>> {
        let mut sessions = self.sessions();
        if request.number == 0 {
            let session = Session::new(request.session);
            if let Some(before) = sessions.insert(follower, Arc::clone(&session)) {
                before.end();
            }
            return Some(session);
        }
        sessions.get(&follower).filter(|session| session.id == request.session).cloned()
    }

    async fn read_or_wait(
        &self,
        follower: BrokerId,
        guard: &mut SessionGuard,
        request: FetchRecords,
    ) -> Vec<FetchedPartition> {
        let own_bytes_max = response_bytes_max(self.sessions().len());
        let bytes_max = own_bytes_max.min(request.bytes_max as usize);
        let wait = Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
        let deadline = Instant::now() + wait;
        request.removed.into_iter().for_each(|id| guard.remove(id));
        let mut fetched = Vec::new();
        for position in request.positions {
            guard.remove(position.id);
            match self.check(follower, request.broker_epoch, &position) {
                Ok(partition) => guard.partitions.add(partition, position),
                Err(outcome) => {
                    let (id, leader_epoch) = (position.id, position.leader_epoch);
                    fetched.push(FetchedPartition { id, leader_epoch, outcome });
                }
            }
        }
        // Waiting would free no memory. The follower replaces this request only after it has
        // applied the earlier responses, so an empty response causes no busy loop.
        let FetchPipeline { pending_responses, pending_bytes_max, .. } = request.pipeline;
        let pending_bytes = guard.bytes_of_earlier_responses(pending_responses as usize);
        if pending_bytes > own_bytes_max.min(pending_bytes_max as usize) {
            return fetched;
        }
        loop {
            let wait = Arc::clone(guard.wait());
            guard.partitions.enqueue_all(wait.begin_read());
            let now = Instant::now();
            let is_over = guard.must_respond() || now >= deadline;
            guard.partitions.enqueue_quiet(now);
            let throttle = FollowerThrottle { service: self, follower };
            fetched.extend(guard.read(bytes_max, &throttle));
            if is_over || !fetched.is_empty() {
                return fetched;
            }
            wait.wait_for(1);
            // A request that arrived before `wait_for` hasn't interrupted this wait, so check for
            // one.
            if !guard.must_respond() {
                let outcome = poll_fn(|context| wait.poll(context));
                let checks = [throttle.resumes_at(), guard.partitions.next_check_at()];
                let until = checks.into_iter().flatten().fold(deadline, Instant::min);
                let _ = timeout_at(until.into(), outcome).await; // the loop reads again either way
            }
        }
    }

    /// Returns the partition if the follower can fetch from this position, else the outcome to send
    /// instead.
    fn check(
        &self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        position: &FetchPosition,
    ) -> Result<Arc<Partition>, FetchOutcome> {
        let topics = self.replicas.topics();
        let partition = led_partition(&topics, position.id).map_err(FetchOutcome::Rejected)?;
        let image = self.image.load();
        let registration =
            image.cluster().broker(follower).filter(|it| it.broker_epoch == broker_epoch);
        // A full copy belongs to one data directory, so it waits for the follower's registration.
        if registration.is_none()
            && position.fetch_offset < partition.log().tombstones_removed_below()
        {
            return Err(FetchOutcome::Rejected(ErrorCode::StaleBrokerEpoch));
        }
        partition.on_follower_directory(follower, registration.and_then(|it| it.raft_id));
        let checked = partition.check_position(follower, broker_epoch, position);
        if checked.is_err()
            && let Some(leader_epoch) = partition.epoch_with_follower_ahead()
        {
            self.replicas.conflicts().report(position.id, leader_epoch);
        }
        checked.map(|()| Arc::clone(partition))
    }
}

fn led_partition(topics: &Topics, id: TopicIdPartition) -> Result<&Arc<Partition>, ErrorCode> {
    // Followers may learn of a new topic before its leader does.
    let topic = topics.with_id(id.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
    topic.partition(id.partition).map_err(|error| error.error_code())
}

/// The leader's replication throttles for one follower. They apply only where that follower is out
/// of sync.
pub(crate) struct FollowerThrottle<'a> {
    service: &'a FollowerService,
    pub follower: BrokerId,
}

impl FollowerThrottle<'_> {
    /// Returns the time on the broker's monotonic clock.
    pub fn now(&self) -> Duration {
        self.service.clock.elapsed()
    }

    /// Returns whether this partition is throttled right now.
    pub fn is_throttled(&self, id: TopicIdPartition) -> bool {
        self.throttles_of(id).any(|throttle| throttle.blocked_until(self.now()).is_some())
    }

    /// Charges the bytes sent for a partition to its throttles.
    pub fn spend(&self, id: TopicIdPartition, bytes: usize) {
        if bytes > 0 {
            self.throttles_of(id).for_each(|throttle| throttle.spend(bytes, self.now()));
        }
    }

    /// Returns when the next throttle that blocks now allows sending again.
    fn resumes_at(&self) -> Option<Instant> {
        let (throttles, now) = (self.service.replicas.throttles(), self.now());
        let both = [&throttles.leader, &throttles.reassignment_out].into_iter();
        let until = both.filter_map(|throttle| throttle.blocked_until(now)).min()?;
        Some(Instant::now() + (until - now))
    }

    /// Returns the throttles that limit what the follower fetches of this partition.
    fn throttles_of(&self, id: TopicIdPartition) -> impl Iterator<Item = &Throttle> {
        let Throttles { leader, reassignment_out, .. } = self.service.replicas.throttles();
        let listed = (leader.is_limited() && self.is_listed(id)).then_some(leader);
        let is_copying = reassignment_out.is_limited()
            && is_copying(&self.service.image.load(), id, self.follower);
        listed.into_iter().chain(is_copying.then_some(reassignment_out))
    }

    fn is_listed(&self, id: TopicIdPartition) -> bool {
        let topics = self.service.replicas.topics();
        let Some(topic) = topics.with_id(id.topic_id) else { return false };
        let named = &topic.settings.leader_replication_throttled_replicas;
        let image = self.service.image.load();
        let Some(state) = image.topics().partition(id) else { return false };
        // Kafka's tools list the leader's replica. Listing a follower's throttles only that one.
        let mut ends = state.leader.into_iter().chain([self.follower]);
        ends.any(|broker| named.contains(id.partition, broker))
            && !state.isr.contains(&self.follower)
    }
}
