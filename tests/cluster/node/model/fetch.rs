//! Sends fetches with and without a session, and checks the responses against the model.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::{
    FetchRequest, FetchResponse,
    fetch_request::{FetchPartition, FetchTopic},
    fetch_response::{FetchableTopicResponse, PartitionData},
};
use tidelog_tests::{seeded_random::Random, wire::topic_name};

use super::{
    error_codes::*,
    fetch_session::{PartitionKey, PartitionStatus, TopicKey},
    partition_log::{Log, StoredBatch},
    workload_step::{FetchLimits, TopicPartition},
    world::{TOPIC_ID_VERSION, TOPICS, World},
};

impl World {
    pub fn fetch(
        &mut self,
        wanted: &[TopicPartition],
        version: i16,
        limits: FetchLimits,
        random: &mut Random,
    ) {
        let mut from = Vec::new();
        for partition in wanted {
            self.await_unacknowledged(*partition);
            let offset = self.log(*partition).map_or(0, |log| {
                let readable = log.end_offset() - log.log_start_offset;
                log.log_start_offset - 2 + random.below(readable.unsigned_abs() + 5).cast_signed()
            });
            from.push((*partition, offset));
        }
        self.fetch_from(&from, version, limits);
    }

    /// Fetches without a session, and returns the number of batches read from each partition.
    pub fn fetch_from(
        &mut self,
        from: &[(TopicPartition, i64)],
        version: i16,
        limits: FetchLimits,
    ) -> Vec<usize> {
        let by_id = version >= TOPIC_ID_VERSION;
        let request = self.fetch_request(from, version, limits);
        let response = self.wire.call(&request, version).expect("a response");
        assert_eq!((response.error_code, response.session_id), (0, 0));
        assert_eq!(response.responses.len(), from.len());
        let mut seen = BTreeSet::new();
        let mut budget = FetchBudget::new(limits);
        let mut batch_counts = Vec::new();
        for ((partition, offset), topic) in from.iter().zip(&response.responses) {
            let data = &topic.partitions[0];
            assert_eq!(data.partition_index, partition.1);
            let expected = match self.lookup_error(*partition, by_id) {
                Some(code) => PartitionStatus::Error(code),
                None if !seen.insert(*partition) => PartitionStatus::Error(INVALID_REQUEST),
                None => expected_status(self.log(*partition).expect("it exists"), *offset),
            };
            let expected = expected.in_version(version);
            assert_eq!(reported_status(data), expected, "{partition:?} from {offset}");
            batch_counts.push(match expected {
                PartitionStatus::Error(_) => 0,
                PartitionStatus::Offsets { .. } => {
                    budget.check(self.log(*partition).expect("it exists"), *offset, data)
                }
            });
        }
        self.batches_read += batch_counts.iter().sum::<usize>();
        batch_counts
    }

    /// Builds a fetch request without a session.
    pub fn fetch_request(
        &self,
        from: &[(TopicPartition, i64)],
        version: i16,
        limits: FetchLimits,
    ) -> FetchRequest {
        let by_id = version >= TOPIC_ID_VERSION;
        let topics = from.iter().map(|((topic, partition), offset)| {
            let partition = FetchPartition::default()
                .with_partition(*partition)
                .with_fetch_offset(*offset)
                .with_current_leader_epoch(-1)
                .with_partition_max_bytes(limits.partition_max_bytes);
            match by_id {
                true => FetchTopic::default().with_topic_id(self.id_of(*topic)),
                false => FetchTopic::default().with_topic(topic_name(TOPICS[*topic])),
            }
            .with_partitions(vec![partition])
        });
        FetchRequest::default()
            .with_max_bytes(limits.max_bytes)
            .with_session_epoch(-1)
            .with_topics(topics.collect())
    }

    pub fn subscribe(&mut self, session: usize, to: TopicPartition, random: &mut Random) {
        let id = self.topics.get(&to.0).map(|topic| topic.id);
        let end_offset = self.log(to).map_or(0, Log::end_offset);
        let start_offset = self.log(to).map_or(0, |log| log.log_start_offset);
        let session = &mut self.sessions[session];
        let topic = match (session.uses_ids(), id) {
            (false, _) => TopicKey::Name(to.0),
            (true, Some(id)) => TopicKey::Id(id),
            (true, None) => return, // a client can't resolve the topic id
        };
        let offset = if random.below(2) == 0 { start_offset } else { end_offset };
        session.wanted.insert((topic, to.1), offset);
    }

    pub fn unsubscribe(&mut self, session: usize, random: &mut Random) {
        let session = &mut self.sessions[session];
        if session.wanted.is_empty() {
            return;
        }
        let index = random.index(session.wanted.len());
        let key = session.wanted.keys().nth(index).copied();
        session.wanted.remove(&key.expect("one of them"));
    }

    pub fn session_fetch(&mut self, session: usize, max_bytes: i32, random: &mut Random) {
        self.partitions().into_iter().for_each(|partition| self.await_unacknowledged(partition));
        let client = &mut self.sessions[session];
        if client.wanted.is_empty() && client.epoch == 0 {
            return;
        }
        let (request_session_id, is_incremental) = (client.id, client.epoch > 0);
        let request = client.request(max_bytes);
        let limits = FetchLimits { max_bytes, partition_max_bytes: client.partition_max_bytes };
        let response = self.wire.call(&request, client.version).expect("a response");
        if is_incremental && !client.is_cached {
            assert_eq!((response.error_code, response.session_id), (FETCH_SESSION_ID_NOT_FOUND, 0));
            return client.reset();
        }
        assert_eq!(response.error_code, 0);
        let ends = is_incremental && client.wanted.is_empty();
        assert_eq!(response.session_id == 0, ends, "a session goes on while it has partitions");
        assert!(!is_incremental || ends || response.session_id == request_session_id);
        client.advance(response.session_id);
        let advances = random.below(4) > 0;
        self.check_session_response(session, &response, limits, advances);
    }

    /// Checks a session's fetch response, and that the client's view now matches what a full fetch
    /// would return.
    fn check_session_response(
        &mut self,
        session: usize,
        response: &FetchResponse,
        limits: FetchLimits,
        advances: bool,
    ) {
        let mut budget = FetchBudget::new(limits);
        let wanted = self.sessions[session].wanted.clone();
        let mut deleted_topics = Vec::new();
        let uses_ids = self.sessions[session].uses_ids();
        let mut omitted = wanted.clone();
        for topic in &response.responses {
            for data in &topic.partitions {
                omitted.remove(&(topic_key(topic, uses_ids), data.partition_index));
            }
        }
        // The response doesn't show where in its order the broker has read these partitions.
        for (key, offset) in omitted {
            let log = self.log_of(key).filter(|log| offset >= log.log_start_offset);
            budget.leave_out(log.and_then(|log| log.from(offset).first()));
        }
        for topic in &response.responses {
            for data in &topic.partitions {
                let topic = topic_key(topic, uses_ids);
                let key = (topic, data.partition_index);
                let offset = *wanted.get(&key).expect("only what was asked for");
                let reported = reported_status(data);
                let mut next = offset;
                if let (Some(log), PartitionStatus::Offsets { .. }) = (self.log_of(key), reported) {
                    let batch_count = budget.check(log, offset, data);
                    let read = &log.from(offset)[..batch_count];
                    next = read.last().map_or(offset, StoredBatch::next_offset);
                    self.batches_read += batch_count;
                } else if let Some(log) = self.log_of(key) {
                    next = log.log_start_offset;
                } else if reported == PartitionStatus::Error(UNKNOWN_TOPIC_ID) {
                    deleted_topics.push(topic);
                }
                let client = &mut self.sessions[session];
                client.view.insert(key, reported);
                if advances {
                    client.wanted.insert(key, next);
                }
            }
        }
        let truth = |key: &PartitionKey, offset: i64| match self.log_of(*key) {
            Some(log) => expected_status(log, offset),
            None => PartitionStatus::Error(match key.0 {
                TopicKey::Id(id) if !self.topics.values().any(|topic| topic.id == id) => {
                    UNKNOWN_TOPIC_ID
                }
                TopicKey::Id(_) | TopicKey::Name(_) => UNKNOWN_TOPIC_OR_PARTITION,
            }),
        };
        let truth: BTreeMap<_, _> =
            wanted.iter().map(|(key, offset)| (*key, truth(key, *offset))).collect();
        assert_eq!(self.sessions[session].view, truth, "what the client knows");
        let is_readable = |(key, offset): (&PartitionKey, &i64)| {
            self.log_of(*key)
                .is_some_and(|log| (log.log_start_offset..log.end_offset()).contains(offset))
        };
        assert_eq!(budget.is_first, !wanted.iter().any(is_readable), "something of what there is");
        deleted_topics.into_iter().for_each(|topic| self.sessions[session].drop_topic(topic));
    }

    fn log_of(&self, (topic, partition): PartitionKey) -> Option<&Log> {
        let topic = match topic {
            TopicKey::Name(topic) => self.topics.get(&topic),
            TopicKey::Id(id) => self.topics.values().find(|topic| topic.id == id),
        };
        topic?.logs.get(usize::try_from(partition).ok()?)
    }
}

/// The remaining byte limits of a fetch response (KIP-74).
struct FetchBudget {
    limits: FetchLimits,
    bytes_left: i64,
    /// Whether no batch has been returned yet. The first batch may exceed the limits.
    is_first: bool,
    /// The size of the largest first batch of a partition that got no records.
    left_out_bytes: i64,
}

impl FetchBudget {
    fn new(limits: FetchLimits) -> FetchBudget {
        FetchBudget {
            limits,
            bytes_left: i64::from(limits.max_bytes),
            is_first: true,
            left_out_bytes: 0,
        }
    }

    fn leave_out(&mut self, first: Option<&StoredBatch>) {
        let bytes = first.map_or(0, |first| first.bytes.len() as i64);
        self.left_out_bytes = self.left_out_bytes.max(bytes);
    }

    /// Returns whether a batch didn't fit into the rest of the response. The broker then reads no
    /// further partition from the disk, although a smaller batch might fit.
    fn is_full(&self) -> bool {
        let rest_max = self.left_out_bytes.min(i64::from(self.limits.partition_max_bytes));
        !self.is_first && self.bytes_left < rest_max
    }

    /// Checks the records returned for a readable partition, and returns the number of batches.
    fn check(&mut self, log: &Log, offset: i64, data: &PartitionData) -> usize {
        let records = data.records.clone().unwrap_or_default();
        let bytes = records.len() as i64;
        let batch_count = log.check(offset, records);
        let limit = self.bytes_left.min(i64::from(self.limits.partition_max_bytes));
        if let Some(first) = log.from(offset).first() {
            let first_bytes = first.bytes.len() as i64;
            let fits = self.is_first || first_bytes <= limit;
            assert!(
                (batch_count > 0) == fits || (batch_count == 0 && self.is_full()),
                "{batch_count} batches, for one of {first_bytes} bytes where {limit} are left"
            );
            let limit = if self.is_first { limit.max(first_bytes) } else { limit };
            assert!(bytes <= limit, "{bytes} bytes where {limit} are left");
        }
        if batch_count == 0 {
            self.leave_out(log.from(offset).first());
        }
        self.is_first &= batch_count == 0;
        self.bytes_left = (self.bytes_left - bytes).max(0);
        batch_count
    }
}

fn topic_key(topic: &FetchableTopicResponse, uses_ids: bool) -> TopicKey {
    if uses_ids {
        return TopicKey::Id(topic.topic_id);
    }
    TopicKey::Name(TOPICS.iter().position(|name| *name == &**topic.topic).expect("a topic"))
}

fn expected_status(log: &Log, offset: i64) -> PartitionStatus {
    match (log.log_start_offset..=log.end_offset()).contains(&offset) {
        true => PartitionStatus::Offsets {
            log_start_offset: log.log_start_offset,
            high_watermark: log.end_offset(),
        },
        false => PartitionStatus::Error(OFFSET_OUT_OF_RANGE),
    }
}

fn reported_status(data: &PartitionData) -> PartitionStatus {
    if data.error_code != 0 {
        assert_eq!((data.high_watermark, data.log_start_offset), (-1, -1));
        return PartitionStatus::Error(data.error_code);
    }
    assert_eq!(data.last_stable_offset, data.high_watermark);
    PartitionStatus::Offsets {
        log_start_offset: data.log_start_offset,
        high_watermark: data.high_watermark,
    }
}
