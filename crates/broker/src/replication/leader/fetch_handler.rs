//! Answers the followers of what this broker leads.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use tidelog_metadata::MetadataImage;
use tidelog_peers::Answer;
use tidelog_types::{
    BrokerEpoch, BrokerId, Clock, ErrorCode, Offset, TopicIdPartition,
    replication::{FetchRecords, Fetched, Held, News, Position},
};
use tokio::time::timeout_at;

use super::{
    alter_isr::Candidates,
    fetch_session::{PRIORITY_CHECK_INTERVAL, Session, Turn},
};
use crate::{
    metrics::BrokerMetrics,
    partition::{
        Partition,
        replica_manager::ReplicaManager,
        replication_throttle::{Throttle, names},
    },
    replication::response_bytes_max,
};

/// Longest wait for records that a follower may ask for.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// What others fetch from this broker.
pub(crate) struct Followers {
    replicas: Arc<ReplicaManager>,
    candidates: Arc<Candidates>,
    metrics: Arc<BrokerMetrics>,
    image: Arc<ArcSwap<MetadataImage>>,
    clock: Arc<dyn Clock>,
    /// One for each follower: who begins another has given up the one before.
    sessions: Mutex<BTreeMap<BrokerId, Arc<Session>>>,
}

impl Followers {
    pub fn new(
        replicas: Arc<ReplicaManager>,
        candidates: Arc<Candidates>,
        metrics: Arc<BrokerMetrics>,
        image: Arc<ArcSwap<MetadataImage>>,
        clock: Arc<dyn Clock>,
    ) -> Followers {
        Followers { replicas, candidates, metrics, image, clock, sessions: Mutex::default() }
    }

    /// Records for a follower, as soon as there are any.
    pub async fn fetch(&self, follower: BrokerId, request: FetchRecords) -> Answer {
        let session = self.session(follower, &request);
        let turn = match &session {
            Some(session) => session.turn(request.number).await,
            None => None,
        };
        match turn {
            Some(mut turn) => {
                let fetched = self.answer(follower, &mut turn, request).await;
                turn.finish();
                let bytes = fetched.iter().map(Fetched::bytes).sum::<usize>();
                self.metrics.replication.bytes_out.inc_by(bytes as u64);
                Answer::Fetched(fetched)
            }
            None => {
                let message = "the leader does not know this fetch session".to_owned();
                Answer::Refused { code: ErrorCode::FetchSessionIdNotFound, message }
            }
        }
    }

    /// A follower has more on its disk.
    pub fn held(&self, follower: BrokerId, broker_epoch: BrokerEpoch, held: &[Held]) -> Answer {
        let count = |held: &Held| -> Result<Offset, ErrorCode> {
            let partition = self.led(held.id)?;
            let high_watermark = partition.on_held(follower, broker_epoch, held)?;
            if partition.has_joiner() {
                self.candidates.add(held.id);
            }
            Ok(high_watermark)
        };
        let results = held.iter().map(count).collect();
        let session = self.sessions().get(&follower).cloned();
        if let Some(session) = session {
            session.on_held(held, self.clock.elapsed());
        }
        Answer::Held(results)
    }

    fn sessions(&self) -> MutexGuard<'_, BTreeMap<BrokerId, Arc<Session>>> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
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

    async fn answer(
        &self,
        follower: BrokerId,
        turn: &mut Turn,
        request: FetchRecords,
    ) -> Vec<Fetched> {
        let bytes_max = (request.bytes_max as usize).min(response_bytes_max(self.sessions().len()));
        let wait = Duration::from_millis(request.wait_ms.into()).min(WAIT_MAX);
        let deadline = Instant::now() + wait;
        request.left.into_iter().for_each(|id| turn.leave(id));
        let mut fetched = Vec::new();
        for position in request.positions {
            turn.leave(position.id);
            match self.check(follower, request.broker_epoch, &position) {
                Ok(partition) => turn.places.join(partition, position),
                Err(news) => {
                    let (id, leader_epoch) = (position.id, position.leader_epoch);
                    fetched.push(Fetched { id, leader_epoch, news });
                }
            }
        }
        loop {
            let wait = Arc::clone(turn.wait());
            turn.places.have_news(wait.begin_look());
            let is_over = !fetched.is_empty() || turn.is_urged() || Instant::now() >= deadline;
            if is_over {
                turn.places.hear_untold();
            }
            let rate = LimitedRate { followers: self, follower };
            fetched.extend(turn.read(bytes_max, &rate).await);
            if is_over || !fetched.is_empty() {
                return fetched;
            }
            wait.wait_for(1);
            // Whoever came before that was set has not ended the wait.
            if !turn.is_urged() {
                let news = poll_fn(|context| wait.poll(context));
                let mut until = rate.open_at().map_or(deadline, |at| at.min(deadline));
                if turn.places.is_catching_up() {
                    until = until.min(Instant::now() + PRIORITY_CHECK_INTERVAL);
                }
                let _ = timeout_at(until.into(), news).await; // then it looks again
            }
        }
    }

    /// The partition, if it can be read on from this position; else what the follower must hear.
    fn check(
        &self,
        follower: BrokerId,
        broker_epoch: BrokerEpoch,
        position: &Position,
    ) -> Result<Arc<Partition>, News> {
        let partition = self.led(position.id).map_err(News::Refused)?;
        let checked = partition.check_position(follower, broker_epoch, position);
        if checked.is_err()
            && let Some(leader_epoch) = partition.epoch_with_follower_ahead()
        {
            self.replicas.conflicts().report(position.id, leader_epoch);
        }
        checked.map(|()| partition)
    }

    fn led(&self, id: TopicIdPartition) -> Result<Arc<Partition>, ErrorCode> {
        let topics = self.replicas.topics();
        // Who creates a topic tells its followers at the same time: the leader may hear of it last.
        let topic = topics.with_id(id.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        topic.partition(id.partition).cloned().map_err(|error| error.error_code())
    }
}

/// What an administrator lets a follower have that is not in sync, for it takes from the others.
pub(crate) struct LimitedRate<'a> {
    followers: &'a Followers,
    pub follower: BrokerId,
}

impl LimitedRate<'_> {
    /// The time on the broker's monotonic clock.
    pub fn now(&self) -> Duration {
        self.followers.clock.elapsed()
    }

    /// Whether nothing of this partition may go now.
    pub fn is_used_up(&self, id: TopicIdPartition) -> bool {
        let now = self.now();
        self.throttle().closed_until(now).is_some() && self.holds_for(id)
    }

    /// So much of a partition goes.
    pub fn spend(&self, id: TopicIdPartition, bytes: usize) {
        if bytes > 0 && self.throttle().is_limited() && self.holds_for(id) {
            self.throttle().spend(bytes, self.now());
        }
    }

    /// When more may go, if not now.
    fn open_at(&self) -> Option<Instant> {
        let now = self.now();
        self.throttle().closed_until(now).map(|until| Instant::now() + (until - now))
    }

    fn throttle(&self) -> &Throttle {
        &self.followers.replicas.throttles().leader
    }

    fn holds_for(&self, id: TopicIdPartition) -> bool {
        let topics = self.followers.replicas.topics();
        let Some(topic) = topics.with_id(id.topic_id) else { return false };
        let named = &topic.settings.leader_replication_throttled_replicas;
        let image = self.followers.image.load();
        let state = image.topics().partition(id);
        names(named, id.partition, self.follower.0)
            && state.is_some_and(|state| !state.isr.contains(&self.follower))
    }
}
