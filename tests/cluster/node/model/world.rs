//! The state of a model test: one node, its clients, and the model of their expected state.

use std::{
    collections::BTreeMap,
    time::{SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use kafka_protocol::messages::{CreateTopicsRequest, create_topics_request::CreatableTopic};
use tidelog_tests::{
    batch,
    node::{EXPIRED_ON_ARRIVAL, Node, Options},
    seeded_random::Random,
    wire::{Wire, topic_name},
};
use uuid::Uuid;

use super::{
    error_codes::*,
    fetch_session::Session,
    offset_requests::latest,
    partition_log::Log,
    topic_settings::{RetentionLimit, Settings},
    workload_step::{FetchLimits, Retained, Step, TopicPartition},
};

/// All topic names that a workload uses. The last one belongs to [`RETENTION`].
pub const TOPICS: [&str; 4] = ["alpha", "beta", "gamma", "retention"];
/// Index of a marker topic with `retention.ms=1`. It becomes empty when a retention pass has run.
pub const RETENTION: usize = 3;
/// The node's `message.max.bytes`.
pub const MESSAGE_BYTES_MAX: usize = 200_000;
/// First version of Produce and of Fetch that names topics by id.
pub const TOPIC_ID_VERSION: i16 = 13;

pub struct Topic {
    pub id: Uuid,
    pub logs: Vec<Log>,
    pub settings: Settings,
}

pub struct World {
    pub node: Node,
    pub wire: Wire,
    /// The time at which the workload started.
    pub now_ms: i64,
    pub topics: BTreeMap<usize, Topic>,
    /// The id and epoch of each idempotent producer.
    pub producers: Vec<(i64, i16)>,
    pub sessions: [Session; 2],
    pub history: Vec<Step>,
    pub batches_read: usize,
    /// The number of times that retention advanced a log start offset.
    pub retained: usize,
}

impl World {
    pub fn new(options: Options) -> World {
        let node = Node::start(
            options
                .set("message.max.bytes", &MESSAGE_BYTES_MAX.to_string())
                .set("auto.create.topics.enable", "false")
                .set("log.retention.check.interval.ms", "10")
                // The marker topic gets records that have expired.
                .expect_log(EXPIRED_ON_ARRIVAL)
                // Roll often, to get many segments.
                .set("log.roll.ms", "10000"),
        );
        let mut wire = node.wire();
        let keeps_nothing = [("retention.ms", "1")];
        let created = wire.create_topic(TOPICS[RETENTION], &keeps_nothing).expect("a response");
        assert_eq!(created, 0);
        let mut world = World {
            node,
            wire,
            now_ms: now_ms(),
            topics: BTreeMap::new(),
            producers: Vec::new(),
            sessions: [Session::new(12, 1_000_000), Session::new(17, 3_000)],
            history: Vec::new(),
            batches_read: 0,
            retained: 0,
        };
        (0..4).for_each(|_| world.new_producer());
        world
    }

    pub fn any_topic(&self, random: &mut Random) -> usize {
        random.index(RETENTION)
    }

    pub fn any_partition(&self, random: &mut Random) -> TopicPartition {
        (self.any_topic(random), random.below(4) as i32 % 3)
    }

    pub fn run_step(&mut self, step: &Step, random: &mut Random) {
        match step {
            Step::CreateTopic { topic, partitions, version } => {
                self.create_topic(*topic, *partitions, *version);
            }
            Step::DeleteTopic { topic } => self.delete_topic(*topic),
            Step::Produce { to, version, acks, kind } => {
                self.produce(*to, *version, *acks, *kind, random);
            }
            Step::Fetch { wanted, version, limits } => {
                self.fetch(wanted, *version, *limits, random);
            }
            Step::SessionFetch { session, max_bytes } => {
                self.session_fetch(*session, *max_bytes, random);
            }
            Step::Subscribe { session, to } => self.subscribe(*session, *to, random),
            Step::Unsubscribe { session } => self.unsubscribe(*session, random),
            Step::ListOffsets { of, version, timestamp } => {
                self.list_offsets(*of, *version, *timestamp);
            }
            Step::DeleteRecords { of } => self.delete_records(*of, random),
            Step::Alter { topic, change } => self.alter(*topic, *change),
            Step::Retain { topic, limit, kills_node } => {
                let limit = match limit {
                    Retained::Nothing => RetentionLimit::Milliseconds(1),
                    Retained::Since(ms) => {
                        RetentionLimit::Milliseconds(now_ms() - self.now_ms + ms)
                    }
                    Retained::Bytes(bytes) => RetentionLimit::Bytes(*bytes),
                };
                self.run_retention(*topic, limit, *kills_node);
            }
            Step::NewProducer => self.new_producer(),
            Step::Restart => {
                assert!(self.node.terminate().success(), "a clean stop");
                self.restart_node();
            }
            Step::Kill => {
                self.node.kill();
                self.restart_node();
            }
            Step::KillUnderLoad { requests } => self.kill_under_load(*requests, random),
        }
    }

    pub fn summary(&self) -> String {
        let kills = self.history.iter();
        let kills = kills.filter(|step| matches!(step, Step::Kill | Step::KillUnderLoad { .. }));
        let logs = self.topics.values().flat_map(|topic| &topic.logs);
        let there: usize = logs.map(|log| log.batches.len()).sum();
        let (steps, kills, read) = (self.history.len(), kills.count(), self.batches_read);
        format!(
            "{steps} steps, {kills} kills, {there} batches at the end, {read} batches read, \
             {retained} times retention",
            retained = self.retained
        )
    }

    /// Reads each log from its start to its end.
    pub fn read_everything(&mut self) {
        let limits = FetchLimits { max_bytes: 1_000_000, partition_max_bytes: 1_000_000 };
        for partition in self.partitions() {
            self.await_unacknowledged(partition);
            let mut next = self.log(partition).expect("it exists").log_start_offset;
            while next < self.log(partition).expect("it exists").end_offset() {
                let found = self.fetch_from(&[(partition, next)], 12, limits);
                next =
                    self.log(partition).expect("it exists").from(next)[found[0] - 1].next_offset();
            }
        }
    }

    pub fn partitions(&self) -> Vec<TopicPartition> {
        let topics = self.topics.iter();
        let partitions = topics
            .flat_map(|(topic, state)| (0..).zip(&state.logs).map(|(index, _)| (*topic, index)));
        partitions.collect()
    }

    pub fn log(&self, (topic, partition): TopicPartition) -> Option<&Log> {
        self.topics.get(&topic)?.logs.get(usize::try_from(partition).ok()?)
    }

    pub fn log_mut(&mut self, (topic, partition): TopicPartition) -> &mut Log {
        let topic = self.topics.get_mut(&topic).expect("it exists");
        &mut topic.logs[usize::try_from(partition).expect("not negative")]
    }

    /// Returns the topic's id, or an unused id if the topic doesn't exist.
    pub fn id_of(&self, topic: usize) -> Uuid {
        self.topics.get(&topic).map_or(Uuid::from_u128(topic as u128 + 1), |topic| topic.id)
    }

    /// Returns the error code that a request gets if the partition doesn't exist.
    pub fn lookup_error(&self, (topic, partition): TopicPartition, by_id: bool) -> Option<i16> {
        match self.topics.contains_key(&topic) {
            false if by_id => Some(UNKNOWN_TOPIC_ID),
            false => Some(UNKNOWN_TOPIC_OR_PARTITION),
            true if self.log((topic, partition)).is_none() => Some(UNKNOWN_TOPIC_OR_PARTITION),
            true => None,
        }
    }

    fn create_topic(&mut self, topic: usize, partitions: i32, version: i16) {
        let creatable = CreatableTopic::default()
            .with_name(topic_name(TOPICS[topic]))
            .with_num_partitions(partitions)
            .with_replication_factor(1);
        let request =
            CreateTopicsRequest::default().with_timeout_ms(30_000).with_topics(vec![creatable]);
        let response = self.wire.call(&request, version).expect("a response");
        let exists = self.topics.contains_key(&topic);
        let expected = if exists { TOPIC_ALREADY_EXISTS } else { 0 };
        assert_eq!(response.topics[0].error_code, expected);
        if !exists {
            let id = self.wire.topic_id(TOPICS[topic]).expect("a response");
            assert!(self.topics.values().all(|other| other.id != id), "an id is given once");
            let logs = (0..partitions).map(|_| Log::default()).collect();
            self.topics.insert(topic, Topic { id, logs, settings: Settings::default() });
        }
    }

    fn delete_topic(&mut self, topic: usize) {
        let code = self.wire.delete_topic(TOPICS[topic]).expect("a response");
        let expected = match self.topics.remove(&topic) {
            Some(_) => 0,
            None => UNKNOWN_TOPIC_OR_PARTITION,
        };
        assert_eq!(code, expected);
    }

    /// Restarts the stopped or killed node, reconnects, and resolves unacknowledged batches.
    pub fn restart_node(&mut self) {
        self.node.restart();
        self.wire = self.node.wire();
        self.sessions.iter_mut().for_each(|session| session.is_cached = false);
        for partition in self.partitions() {
            if !self.log(partition).expect("it exists").unacknowledged.is_empty() {
                let end_offset = latest(&mut self.wire, partition);
                self.resolve(partition, end_offset);
            }
        }
    }

    /// The settings of a topic, if there is one.
    pub fn settings(&self, topic: usize) -> Option<&Settings> {
        self.topics.get(&topic).map(|topic| &topic.settings)
    }

    /// Fetches the batch that starts at `offset`.
    pub fn read_one(&mut self, (topic, partition): TopicPartition, offset: i64) -> Bytes {
        let request = self.fetch_request(&[((topic, partition), offset)], 12, FetchLimits::WIDE);
        let mut response = self.wire.call(&request, 12).expect("a response");
        let data = response.responses.remove(0).partitions.remove(0);
        assert_eq!(data.error_code, 0);
        let (base_offset, bytes) = batch::split(data.records.expect("records")).remove(0);
        assert_eq!(base_offset, offset);
        bytes
    }
}

/// Milliseconds since 1970.
pub fn now_ms() -> i64 {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    i64::try_from(since_1970.as_millis()).expect("before the year 292 million")
}
