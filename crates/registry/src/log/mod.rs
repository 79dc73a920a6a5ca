//! Keeps this node's copy of the topic up to date, and appends to the topic.

mod lost_ids;
mod reader;
mod writer;

use std::{
    sync::{Mutex, RwLock, RwLockReadGuard},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_types::schema_ids::IdBound;
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};
use uuid::Uuid;

pub(crate) use self::writer::{Obstacle, PlannedBatch, Writability};
use crate::{
    gap::LossEvidence,
    loss::Loss,
    redpanda::RaceFilter,
    state::State,
    topic::{Position, Topic},
};

/// A batch that was planned at the end offset E has this producer id plus E, and the sequence 0.
/// The partition takes only the first: a second is a duplicate or out of order. The controller
/// counts producer ids from 0, so no client has one of these.
const FIRST_PRODUCER_ID: i64 = 1 << 62;
/// The header with the principal that has caused a record. Other registries ignore it.
const USER_HEADER: &str = "tidelog.user";
/// How long requests wait for a new leader before memory alone serves them. After that they wait
/// only for one attempt.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);
const OFFLINE_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct Log {
    pub topic: Topic,
    /// `None` until the reader has reached the end once.
    replayed: RwLock<Option<Replayed>>,
    /// Makes the reader begin a round.
    demand: Notify,
    pub last_round: watch::Sender<Round>,
    /// The batch that this node is appending.
    awaited: Mutex<Option<AwaitedBatch>>,
    /// The id of the topic, once it is known that no mirror copies it.
    unmirrored: Mutex<Option<Uuid>>,
    /// What the last check has found.
    pub obstacle: Mutex<Option<Obstacle>>,
}

/// The state at one position of the topic.
pub(crate) struct Replayed {
    pub state: State,
    /// `None` if there is no topic.
    pub topic_id: Option<Uuid>,
    pub position: Position,
    /// The last batch of a registry that is not at the offset for which it was planned.
    pub misplaced: Option<MisplacedBatch>,
    /// The log start offset at the load, and whether it has risen since.
    start_offset: i64,
    is_trimmed: bool,
    races: RaceFilter,
    /// From the last round.
    evidence: LossEvidence,
    /// The bound whose loss this node has reported without knowing the schemas.
    missed_bound: Option<IdBound>,
    /// The oldest comes first.
    pub losses: Vec<Loss>,
}

pub(crate) struct MisplacedBatch {
    pub planned_offset: i64,
    pub offset: i64,
    pub timestamp_ms: i64,
}

/// One attempt of the reader to reach the end of the topic.
#[derive(Clone)]
pub(crate) struct Round {
    started: Instant,
    /// `None` if the round has reached the end.
    pub outage: Option<Outage>,
}

/// A series of failed rounds.
#[derive(Clone)]
pub(crate) struct Outage {
    /// When the first one started.
    pub since: Instant,
    /// Why the last one has failed.
    pub reason: String,
}

struct AwaitedBatch {
    topic_id: Uuid,
    offset: i64,
    records: Vec<(Bytes, Option<Bytes>)>,
    /// Who has written at that offset, once the reader has passed it.
    author: Option<Author>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Author {
    /// This node, or another one with the same records.
    Own,
    OtherNode,
    /// A client that doesn't follow the rule of [`FIRST_PRODUCER_ID`].
    Foreign,
}

impl Log {
    pub fn new(topic: Topic) -> Log {
        Log {
            topic,
            replayed: RwLock::default(),
            demand: Notify::new(),
            last_round: watch::Sender::new(Round { started: Instant::now(), outage: None }),
            awaited: Mutex::default(),
            unmirrored: Mutex::default(),
            obstacle: Mutex::default(),
        }
    }

    pub fn replayed(&self) -> RwLockReadGuard<'_, Option<Replayed>> {
        self.replayed.read().expect("a replay must not panic")
    }

    /// Waits until memory has every record that was acknowledged before this call. Concurrent
    /// callers share the reader's requests.
    pub async fn catch_up(&self) -> Result<(), String> {
        let is_offline = self.last_round.borrow().outage.as_ref().is_some_and(Outage::is_lasting);
        let limit = if is_offline { OFFLINE_TIMEOUT } else { FAILOVER_TIMEOUT };
        let why = match timeout(limit, self.demand_rounds()).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(outage)) => outage.reason,
            Err(_) => match &self.last_round.borrow().outage {
                Some(outage) => outage.reason.clone(),
                None => "this node has not reached its end yet".to_owned(),
            },
        };
        Err(self.unreadable(&why))
    }

    /// Makes the reader run rounds until one succeeds, or the outage has outlasted a failover.
    async fn demand_rounds(&self) -> Result<(), Outage> {
        let mut rounds = self.last_round.subscribe();
        loop {
            // A round that began before this call may miss a record.
            let called = Instant::now();
            self.demand.notify_one();
            let round = rounds.wait_for(|round| round.started >= called).await;
            match &round.expect("the log must have the sender").outage {
                None => return Ok(()),
                Some(outage) if outage.is_lasting() => return Err(outage.clone()),
                Some(_) => {}
            }
        }
    }

    pub fn unreadable(&self, why: &str) -> String {
        format!("the schema registry can't read its topic {}: {why}", self.topic.config.topic)
    }
}

impl Outage {
    fn is_lasting(&self) -> bool {
        self.since.elapsed() >= FAILOVER_TIMEOUT
    }
}

impl Replayed {
    fn new(topic_id: Option<Uuid>, offset: i64) -> Replayed {
        let position = Position { offset, leader_epoch: -1 };
        Replayed {
            state: State::default(),
            topic_id,
            position,
            misplaced: None,
            start_offset: offset,
            is_trimmed: false,
            races: RaceFilter::default(),
            evidence: LossEvidence::default(),
            missed_bound: None,
            losses: Vec::new(),
        }
    }
}
