//! Fetches from one broker everything that this one follows there.
//!
//! One long request at a time; a second one follows only to tell the leader of other partitions,
//! and ends the wait of the first. The next request is sent once the last answer's records are in
//! the log's queue and there is room for more: the disk sets the pace. Cuts take the disk, so that
//! other partitions don't wait for them.

use std::{
    collections::{BTreeSet, HashMap, HashSet, VecDeque},
    future::{pending, poll_fn},
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_peers::{Answer, AskError, Request};
use tidelog_types::{
    BrokerEpoch, ErrorCode, LeaderEpoch, TopicIdPartition,
    replication::{FetchRecords, Fetched, News, Position},
};
use tidelog_wal::{Reservation, ReserveTicket, StorageError};
use tokio::{
    task::{JoinError, JoinHandle, JoinSet},
    time::sleep_until,
};
use tracing::{debug, warn};

use crate::{
    common::blocking::spawn_blocking,
    partition::{
        Partition, TakeError, Taken, fetcher_assignments::AtLeader, replication_throttle::names,
    },
    replication::{FETCHES_IN_FLIGHT_MAX, Surroundings, backoff::Pause, response_bytes_max},
};

/// How long a leader waits for records.
pub(crate) const WAIT: Duration = Duration::from_millis(500);
/// How much longer its answer may take.
const PATIENCE: Duration = Duration::from_secs(10);
/// What an answer may hold after a quiet time, in bytes. It doubles while there is more.
const WINDOW_MIN: usize = 64 << 10;
/// Time until metadata is looked at again that a partition is ahead of.
const METADATA_PAUSE: Duration = Duration::from_millis(10);
/// The number of a request that is yet to be sent.
const UNSENT: u64 = u64::MAX;

/// What one broker fetches from another.
pub(crate) struct Fetcher {
    around: Arc<Surroundings>,
    at: Arc<AtLeader>,
    partitions: HashMap<TopicIdPartition, Reading>,
    /// What the leader has to hear of: partitions that join or read on elsewhere.
    moved: BTreeSet<TopicIdPartition>,
    left: Vec<TopicIdPartition>,
    /// Partitions that are left alone for now: the leader refused them, they could not take what it
    /// sent, or their records come faster than an administrator allows.
    later: HashMap<TopicIdPartition, Instant>,
    /// News that takes the disk: most of it are cuts. Other partitions don't wait for them.
    aside: JoinSet<(TopicIdPartition, Result<Taken, TakeError>)>,
    /// Whose news that is.
    busy: HashSet<TopicIdPartition>,
    pause: Pause,
    /// Between sessions that ended without an answer.
    lost: Pause,
    /// The registration that the leader knows.
    broker_epoch: Option<BrokerEpoch>,
    session: u64,
    number: u64,
    asked: VecDeque<Asked>,
    /// Bytes that the next answer may hold.
    window: usize,
}

/// A partition that is read on.
struct Reading {
    partition: Arc<Partition>,
    /// The request that told its position. Answers to earlier ones are about another one.
    since: u64,
    /// The leader has answered to it, and so counts what is on disk here.
    is_answered: bool,
    /// The epoch in which the leader has heard of some position. From then on it may have the
    /// replica let into the ISR at any moment, so that the log must not be taken back.
    known_in: Option<LeaderEpoch>,
}

impl Reading {
    /// Its position is to be told, and answered, again.
    fn tell_anew(&mut self) {
        (self.since, self.is_answered) = (UNSENT, false);
    }
}

/// A request under way, for as long as somebody waits for its answer.
struct Asked(JoinHandle<Result<Answer, AskError>>);

impl Drop for Asked {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Why a session is over.
#[derive(Debug, thiserror::Error)]
enum Lost {
    #[error(transparent)]
    Ask(#[from] AskError),
    #[error("the leader refused: {message} ({code:?})")]
    Refused { code: ErrorCode, message: String },
    #[error("the leader answered something else: {0}")]
    Other(String),
    #[error("there is no room for records: {0}")]
    NoRoom(#[from] StorageError),
    #[error("this broker isn't registered")]
    Unregistered,
}

/// Runs until the node stops.
pub(crate) async fn keep_fetching(around: Arc<Surroundings>, at: Arc<AtLeader>) {
    let mut fetcher = Fetcher::new(around, Arc::clone(&at));
    loop {
        if let Err(lost) = fetcher.go_on().await {
            fetcher.begin_anew();
            debug!(leader = %at.leader, %lost, "fetches from its beginning again");
            let again = fetcher.lost.next();
            tokio::select! {
                biased;
                () = sleep_until(again.into()) => {}
                () = at.bell.notified() => {} // metadata says something new of this leader
            }
        }
    }
}

impl Fetcher {
    fn new(around: Arc<Surroundings>, at: Arc<AtLeader>) -> Fetcher {
        Fetcher {
            around,
            at,
            partitions: HashMap::new(),
            moved: BTreeSet::new(),
            left: Vec::new(),
            later: HashMap::new(),
            aside: JoinSet::new(),
            busy: HashSet::new(),
            pause: Pause::default(),
            lost: Pause::default(),
            broker_epoch: None,
            session: random(),
            number: 0,
            asked: VecDeque::new(),
            window: WINDOW_MIN,
        }
    }

    /// Forgets what was asked: the first request of a session names every partition.
    fn begin_anew(&mut self) {
        self.asked.clear();
        self.left.clear();
        self.later.clear();
        self.moved = self.partitions.keys().copied().collect();
        self.partitions.values_mut().for_each(Reading::tell_anew);
        (self.session, self.number, self.window) = (random(), 0, WINDOW_MIN);
    }

    /// Asks, or takes an answer, or waits until there is something to ask for.
    async fn go_on(&mut self) -> Result<(), Lost> {
        self.heed();
        let registered = self.around.broker_epoch();
        if self.broker_epoch.is_some() && self.broker_epoch != registered {
            self.begin_anew(); // the leader counts whoever speaks under this registration
            self.partitions.values_mut().for_each(|reading| reading.known_in = None);
        }
        self.broker_epoch = registered;
        let has_news = !self.moved.is_empty() || !self.left.is_empty();
        let is_idle = self.partitions.is_empty() && !has_news;
        if !is_idle
            && (self.asked.is_empty() || (has_news && self.asked.len() < FETCHES_IN_FLIGHT_MAX))
        {
            return self.ask().await;
        }
        let at = Arc::clone(&self.at);
        let again = self.later.values().min().copied();
        let answer = tokio::select! {
            biased;
            answer = first_answer(&mut self.asked) => answer,
            Some(Ok((id, taken))) = self.aside.join_next() => {
                self.on_taken_aside(id, taken);
                return Ok(());
            }
            () = at.bell.notified() => return Ok(()),
            () = sleep_until(again.unwrap_or_else(Instant::now).into()), if again.is_some() => {
                self.try_again();
                return Ok(());
            }
        };
        let number = self.number - self.asked.len() as u64;
        self.asked.pop_front();
        match answer {
            Ok(Ok(Answer::Fetched(fetched))) => {
                at.on_response();
                self.take(number, fetched).await
            }
            Ok(Ok(Answer::Refused { code, message })) => Err(Lost::Refused { code, message }),
            Ok(Ok(other)) => Err(Lost::Other(format!("{other:?}"))),
            Ok(Err(error)) => Err(error.into()),
            Err(error) => Err(Lost::Other(error.to_string())),
        }
    }

    /// Takes over what metadata says of this leader.
    fn heed(&mut self) {
        for (id, partition) in self.at.take_changes() {
            self.later.remove(&id);
            match partition {
                Some(partition) => {
                    self.pause.end();
                    let known_in = self.partitions.get(&id).and_then(|reading| reading.known_in);
                    let (since, is_answered) = (UNSENT, false);
                    let reading = Reading { partition, since, is_answered, known_in };
                    self.partitions.insert(id, reading);
                    self.moved.insert(id);
                }
                None => {
                    self.partitions.remove(&id);
                    self.moved.remove(&id);
                    self.left.push(id);
                }
            }
        }
    }

    async fn ask(&mut self) -> Result<(), Lost> {
        let broker_epoch = self.broker_epoch.ok_or(Lost::Unregistered)?;
        // Not kept: a quiet leader would take it from the producers here.
        drop(self.around.reserve(self.window as u64).await?);
        let mut positions = Vec::with_capacity(self.moved.len());
        for id in std::mem::take(&mut self.moved) {
            let reading = self.partitions.get_mut(&id).filter(|_| !self.busy.contains(&id));
            let Some(reading) = reading else { continue };
            let partition = &reading.partition;
            // Whoever does not follow any more hears so soon.
            let position =
                partition.position().map(|at| match reading.known_in == Some(at.leader_epoch) {
                    true => Some(at),
                    false => self.around.first_position(partition, at),
                });
            match position {
                Some(Some(at)) => {
                    (reading.since, reading.known_in) = (self.number, Some(at.leader_epoch));
                    positions.push(at);
                }
                Some(None) => self.leave_alone(id, Instant::now() + METADATA_PAUSE),
                None => {}
            }
        }
        let request = FetchRecords {
            broker_epoch,
            session: self.session,
            number: self.number,
            positions,
            left: std::mem::take(&mut self.left),
            bytes_max: self.window as u32,
            wait_ms: WAIT.as_millis() as u32,
        };
        self.number += 1;
        let (cluster, leader) = (Arc::clone(&self.around.cluster), self.at.leader);
        let answer = tokio::spawn(async move {
            let deadline = Instant::now() + WAIT + PATIENCE;
            cluster.peers.ask(leader, Request::Fetch(request), deadline).await
        });
        self.asked.push_back(Asked(answer));
        Ok(())
    }

    /// Hands each partition its news.
    async fn take(&mut self, number: u64, fetched: Vec<Fetched>) -> Result<(), Lost> {
        let bytes = fetched.iter().map(Fetched::bytes).sum::<usize>();
        self.around.metrics.replication.bytes_in.inc_by(bytes as u64);
        let mut reservation = self.around.reserve(bytes as u64).await?;
        self.lost.end();
        // One pause for all that this answer refuses.
        let mut again = None;
        for fetched in fetched {
            let id = fetched.id;
            let Some(reading) = self.partitions.get_mut(&id) else { continue };
            if number < reading.since {
                continue;
            }
            let partition = Arc::clone(&reading.partition);
            let throttled = self.around.throttled_until(id, fetched.bytes());
            if let News::Refused(code) = fetched.news {
                debug!(partition = %id, ?code, "the leader does not serve it yet");
                // Restored metadata can be older than the log.
                if let Some(at) = partition.position()
                    && at.last_fetched_epoch > at.leader_epoch
                {
                    self.around.replicas.conflicts().report(id, at.leader_epoch);
                }
                let again = *again.get_or_insert_with(|| self.pause.next());
                self.leave_alone(id, again);
                continue;
            }
            if partition.needs_disk(&fetched.news) {
                self.take_aside(partition, fetched);
                continue;
            }
            match partition.take(fetched, &mut reservation) {
                Ok(Taken::On) => self.on_answered(id),
                Ok(Taken::Ignored) => {}
                Ok(Taken::From(_)) => self.tell_position(id),
                Err(error) => {
                    warn!(partition = %id, %error, "a leader's records could not be taken");
                    self.left.push(id);
                    let again = *again.get_or_insert_with(|| self.pause.next());
                    self.leave_alone(id, again);
                    continue;
                }
            }
            if let Some(until) = throttled {
                self.left.push(id);
                self.leave_alone(id, until);
            }
        }
        self.adapt(bytes);
        Ok(())
    }

    /// Has a leader's news carried out on a thread of its own. The leader hears of the position
    /// after that.
    fn take_aside(&mut self, partition: Arc<Partition>, fetched: Fetched) {
        let (id, around) = (fetched.id, Arc::clone(&self.around));
        if let Some(reading) = self.partitions.get_mut(&id) {
            reading.tell_anew();
        }
        self.busy.insert(id);
        self.aside.spawn(async move {
            if !around.prepare_truncation(&partition, fetched.leader_epoch) {
                return (id, Ok(Taken::Ignored));
            }
            let taken = match around.reserve(fetched.bytes() as u64).await {
                Ok(mut room) => {
                    let taking = spawn_blocking(move || partition.take(fetched, &mut room));
                    // It panicked, or the node stops.
                    taking.await.unwrap_or(Err(TakeError::Storage(StorageError::Closed)))
                }
                Err(closed) => Err(closed.into()),
            };
            (id, taken)
        });
    }

    fn on_taken_aside(&mut self, id: TopicIdPartition, taken: Result<Taken, TakeError>) {
        self.busy.remove(&id);
        match taken {
            // It may follow in another epoch by now.
            Ok(_) => self.tell_position(id),
            Err(error) => {
                if let TakeError::LeaderLacksRecords { leader_epoch, .. } = error {
                    self.around.replicas.conflicts().report(id, leader_epoch);
                }
                // The node stops, or the replica was removed.
                if !matches!(error, TakeError::Storage(StorageError::Closed)) {
                    warn!(partition = %id, %error, "a leader's news could not be carried out");
                }
                self.left.push(id);
                let again = self.pause.next();
                self.leave_alone(id, again);
            }
        }
    }

    /// A leader that has just heard of a position knows nothing of the disk behind it.
    fn on_answered(&mut self, id: TopicIdPartition) {
        let Some(reading) = self.partitions.get_mut(&id) else { return };
        if !std::mem::replace(&mut reading.is_answered, true) {
            self.pause.end();
            self.at.hold([id]);
        }
    }

    /// The leader is to hear where a partition is read on.
    fn tell_position(&mut self, id: TopicIdPartition) {
        if let Some(reading) = self.partitions.get_mut(&id) {
            reading.tell_anew();
            self.moved.insert(id);
        }
    }

    /// Reads a partition on at this time and not before.
    fn leave_alone(&mut self, id: TopicIdPartition, until: Instant) {
        if let Some(reading) = self.partitions.get_mut(&id) {
            reading.tell_anew();
            self.later.insert(id, until);
        }
    }

    /// Reads on whatever was left alone until now.
    fn try_again(&mut self) {
        let now = Instant::now();
        let due = self.later.extract_if(|_, until| *until <= now);
        let due: Vec<_> = due.map(|(id, _)| id).collect();
        due.into_iter().for_each(|id| self.tell_position(id));
    }

    /// A full answer means that there is more.
    fn adapt(&mut self, bytes: usize) {
        self.window = match bytes {
            _ if bytes >= self.window => (self.window * 2).min(self.around.window_max()),
            _ if bytes < self.window / 4 => (self.window / 2).max(WINDOW_MIN),
            _ => self.window,
        };
    }
}

/// The answer to the oldest request.
async fn first_answer(asked: &mut VecDeque<Asked>) -> Result<Result<Answer, AskError>, JoinError> {
    match asked.front_mut() {
        Some(first) => (&mut first.0).await,
        None => pending().await,
    }
}

impl Surroundings {
    /// A few answers fit into the log's queue beside what producers send, and those of all leaders
    /// into the memory for fetch responses.
    pub(crate) fn window_max(&self) -> usize {
        let leaders = self.image.load().cluster().alive().count().saturating_sub(1);
        (self.queue_bytes_max / 4).max(WINDOW_MIN).min(response_bytes_max(leaders))
    }

    /// Waits in line with producers for room in the log's queue.
    async fn reserve(&self, bytes: u64) -> Result<Reservation, StorageError> {
        let mut ticket = ReserveTicket::default();
        poll_fn(|context| self.wal.poll_reserve(&mut ticket, bytes, context.waker())).await
    }

    /// Where a leader is to hear for the first time in its epoch that a partition is read on. That
    /// is its beginning where the log is damaged, unless somebody counts on what it has: whoever is
    /// in sync, or eligible to lead. `None` where metadata doesn't say yet who that is, or the log
    /// is still being cut.
    pub(crate) fn first_position(
        &self,
        partition: &Partition,
        position: Position,
    ) -> Option<Position> {
        if partition.log().damage().is_none() {
            return Some(position);
        }
        let leader_epoch = position.leader_epoch;
        let image = self.image.load();
        let state = image.topics().partition(partition.id());
        let state = state.filter(|state| state.leader_epoch == leader_epoch)?;
        if state.complete().any(|id| id == self.me) {
            return Some(position);
        }
        if partition.is_busy() {
            return None;
        }
        match partition.copy_anew(leader_epoch) {
            Ok(Taken::From(beginning)) => Some(beginning),
            Ok(Taken::On | Taken::Ignored) => None, // it follows another leader by now
            Err(error) => {
                let id = partition.id();
                warn!(partition = %id, %error, "a damaged log could not be copied anew");
                Some(position)
            }
        }
    }

    /// Counts what came of a partition, and says when more of it may come, if not now.
    fn throttled_until(&self, id: TopicIdPartition, bytes: usize) -> Option<Instant> {
        let throttle = &self.replicas.throttles().follower;
        if !throttle.is_limited() || bytes == 0 {
            return None;
        }
        let topics = self.replicas.topics();
        let named = &topics.with_id(id.topic_id)?.settings.follower_replication_throttled_replicas;
        if !names(named, id.partition, self.me.0) {
            return None;
        }
        let now = self.clock.elapsed();
        throttle.spend(bytes, now);
        throttle.closed_until(now).map(|until| Instant::now() + (until - now))
    }
}

/// A number that no other session has.
fn random() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().0
}
