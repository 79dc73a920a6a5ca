//! Sends produce requests and checks their outcome against the model.

use bytes::Bytes;
use kafka_protocol::messages::{
    ProduceRequest,
    produce_request::{PartitionProduceData, TopicProduceData},
};
use tidelog_tests::{
    external_programs::wait_until,
    seeded_random::Random,
    wire::{RESPONSE_TIMEOUT, topic_name},
};
use uuid::Uuid;

use super::{
    batches::{CODECS, Codec, SentBatch},
    error_codes::*,
    offset_requests::latest,
    partition_log::{Log, StoredBatch},
    topic_settings::SizeCheck,
    workload_step::{BatchKind, TopicPartition},
    world::{TOPIC_ID_VERSION, TOPICS, World},
};

/// The version of produce requests that are pipelined.
const LOAD_VERSION: i16 = 9;

/// The expected outcome of producing a batch.
enum ExpectedOutcome {
    Appended,
    /// The batch is already in the log, at this base offset.
    Duplicate(i64),
    Rejected(i16),
}

impl World {
    pub fn new_producer(&mut self) {
        let id = self.wire.init_producer_id().expect("a response");
        assert!(self.producers.iter().all(|(other, _)| *other != id), "an id is given once");
        self.producers.push((id, 0));
        if self.producers.len() > 4 {
            self.producers.remove(0);
        }
    }

    pub fn produce(
        &mut self,
        to: TopicPartition,
        version: i16,
        mut acks: i16,
        kind: BatchKind,
        random: &mut Random,
    ) {
        let by_id = version >= TOPIC_ID_VERSION;
        // Only a plain `acks=0` batch may follow unacknowledged ones: its outcome doesn't depend on
        // them.
        if !matches!((kind, acks), (BatchKind::Plain(_), 0)) {
            self.await_unacknowledged(to);
        }
        let (sent, mut expected) = self.batch(to, kind, random);
        let size_check = self.check_size(to, &sent);
        if size_check == SizeCheck::TooLarge {
            expected = ExpectedOutcome::Rejected(MESSAGE_TOO_LARGE);
        } else if size_check == SizeCheck::Unclear && acks == 0 {
            acks = -1;
            self.await_unacknowledged(to);
        }
        if let Some(code) = self.lookup_error(to, by_id) {
            expected = ExpectedOutcome::Rejected(code);
        }
        let request = produce_request(to, self.id_of(to.0), by_id, acks, sent.bytes.clone());
        if acks == 0 {
            return self.produce_without_ack(to, version, &request, sent, &expected);
        }
        let response = self.wire.call(&request, version).expect("a response");
        let partition_response = &response.responses[0].partition_responses[0];
        let actual = (partition_response.error_code, partition_response.base_offset);
        if size_check == SizeCheck::Unclear && actual == (MESSAGE_TOO_LARGE, -1) {
            return;
        }
        match expected {
            ExpectedOutcome::Rejected(code) => assert_eq!(actual, (code, -1)),
            ExpectedOutcome::Duplicate(base_offset) => {
                assert_eq!(actual, (0, base_offset), "a duplicate")
            }
            ExpectedOutcome::Appended => {
                let log = self.log_mut(to);
                assert_eq!(actual, (0, log.end_offset()));
                let start = if version >= 5 { log.log_start_offset } else { -1 };
                assert_eq!(partition_response.log_start_offset, start);
                self.record_append(to, sent, Some(partition_response.log_append_time_ms));
            }
        }
    }

    /// Produces with `acks=0`. The broker reports a failure by closing the connection.
    fn produce_without_ack(
        &mut self,
        to: TopicPartition,
        version: i16,
        request: &ProduceRequest,
        sent: SentBatch,
        expected: &ExpectedOutcome,
    ) {
        self.wire.send_one_way(request, version).expect("sent");
        match expected {
            ExpectedOutcome::Rejected(_) => {
                assert!(self.wire.receive_frame().is_err(), "the connection ends");
                self.wire.reconnect().expect("the broker serves on");
            }
            ExpectedOutcome::Duplicate(_) => {}
            ExpectedOutcome::Appended => self.log_mut(to).unacknowledged.push_back(sent),
        }
    }

    /// Builds the batch to send, and its expected outcome if the partition exists.
    fn batch(
        &mut self,
        to: TopicPartition,
        kind: BatchKind,
        random: &mut Random,
    ) -> (SentBatch, ExpectedOutcome) {
        let now_ms = self.now_ms;
        let plain = |random: &mut Random| SentBatch::random(random, Codec::None, now_ms, None);
        let rejected = |sent, code| (sent, ExpectedOutcome::Rejected(code));
        let appended = |sent| (sent, ExpectedOutcome::Appended);
        let state = |index: usize| {
            let (id, epoch) = self.producers[index];
            let known = self.log(to).and_then(|log| log.producers.get(&id)).cloned();
            (id, epoch, known)
        };
        match kind {
            BatchKind::Plain(codec) => appended(SentBatch::random(random, codec, now_ms, None)),
            BatchKind::TooLarge => rejected(SentBatch::too_large(now_ms), MESSAGE_TOO_LARGE),
            BatchKind::Damaged => rejected(plain(random).damaged(), CORRUPT_MESSAGE),
            BatchKind::Transactional => {
                rejected(plain(random).transactional(), TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
            }
            BatchKind::NewEpoch(index) => {
                self.producers[index].1 += 1;
                let (id, epoch) = self.producers[index];
                let producer = Some((id, epoch, 0));
                appended(SentBatch::random(random, Codec::None, now_ms, producer))
            }
            BatchKind::OldEpoch(index) => match state(index) {
                (id, _, Some(known)) if known.epoch > 0 => {
                    let producer = Some((id, known.epoch - 1, known.next_sequence()));
                    let sent = SentBatch::random(random, Codec::None, now_ms, producer);
                    rejected(sent, INVALID_PRODUCER_EPOCH)
                }
                _ => self.batch(to, BatchKind::Next(index, Codec::None), random),
            },
            BatchKind::Gap(index) => match state(index) {
                (id, epoch, Some(known)) => {
                    let next = if known.epoch == epoch { known.next_sequence() } else { 0 };
                    let producer = Some((id, epoch, next + 1 + random.below(9) as i32));
                    let sent = SentBatch::random(random, Codec::None, now_ms, producer);
                    rejected(sent, OUT_OF_ORDER_SEQUENCE_NUMBER)
                }
                _ => self.batch(to, BatchKind::Next(index, Codec::None), random),
            },
            BatchKind::Retry(index, back) => {
                let (_, _, known) = state(index);
                let remembered =
                    known.and_then(|known| known.batches.iter().rev().nth(back).copied());
                let Some((_, base_offset, _)) = remembered else {
                    return self.batch(to, BatchKind::Next(index, Codec::None), random);
                };
                let log = self.log(to).expect("it has batches");
                (log.from(base_offset)[0].sent.clone(), ExpectedOutcome::Duplicate(base_offset))
            }
            BatchKind::Next(index, codec) => {
                let (id, epoch) = self.producers[index];
                let sequence = self.log(to).map_or(0, |log| next_sequence(log, id, epoch));
                let producer = Some((id, epoch, sequence));
                appended(SentBatch::random(random, codec, now_ms, producer))
            }
        }
    }

    fn check_size(&self, to: TopicPartition, sent: &SentBatch) -> SizeCheck {
        self.settings(to.0).map_or(SizeCheck::Fits, |settings| settings.check_size(sent))
    }

    /// Adds an appended batch to the model. If the broker had to rewrite the batch, reads it back
    /// and validates it once; later fetches must return exactly those bytes.
    fn record_append(&mut self, to: TopicPartition, sent: SentBatch, append_time_ms: Option<i64>) {
        let settings = *self.settings(to.0).expect("it exists");
        let base_offset = self.log(to).expect("it exists").end_offset();
        let stored = match settings.stores_unchanged(&sent) {
            true => StoredBatch::as_sent(base_offset, sent),
            false => {
                let bytes = self.read_one(to, base_offset);
                settings.check(&sent, &bytes);
                StoredBatch::rewritten(base_offset, sent, bytes)
            }
        };
        if let Some(actual) = append_time_ms {
            let stamped = stored.timestamps.last().copied().filter(|_| settings.log_append_time);
            assert_eq!(
                actual,
                stamped.unwrap_or(-1),
                "what the producer is told is what is stored"
            );
        }
        self.log_mut(to).append(stored);
    }

    /// Resolves the unacknowledged batches, given the observed `end_offset`: those below it were
    /// appended, and the rest never will be.
    pub fn resolve(&mut self, partition: TopicPartition, end_offset: i64) {
        while self.log(partition).expect("it exists").end_offset() < end_offset {
            let arrived = self.log_mut(partition).unacknowledged.pop_front();
            self.record_append(partition, arrived.expect("nothing that nobody sent"), None);
        }
        let log = self.log_mut(partition);
        assert_eq!(log.end_offset(), end_offset, "the log ends where a batch does");
        log.unacknowledged.clear();
    }

    /// Waits until all unacknowledged batches sent to the partition are in its log.
    pub fn await_unacknowledged(&mut self, partition: TopicPartition) {
        let Some(log) = self.log(partition) else { return };
        if log.unacknowledged.is_empty() {
            return;
        }
        let end_offset = log.end_if_all_arrive();
        let wire = &mut self.wire;
        wait_until("what was sent without an answer", RESPONSE_TIMEOUT, || {
            latest(wire, partition) == end_offset
        });
        self.resolve(partition, end_offset);
    }

    pub fn kill_under_load(&mut self, requests: usize, random: &mut Random) {
        let partitions = self.partitions();
        partitions.iter().for_each(|partition| self.await_unacknowledged(*partition));
        let mut sent = Vec::new();
        for _ in 0..requests.min(requests * partitions.len()) {
            let to = partitions[random.index(partitions.len())];
            let codec = CODECS[random.index(CODECS.len())];
            let kind = match random.below(2) {
                0 => BatchKind::Plain(codec),
                _ => BatchKind::Next(random.index(self.producers.len()), codec),
            };
            let (batch, ExpectedOutcome::Appended) = self.batch(to, kind, random) else {
                unreachable!("such batches are lawful");
            };
            if self.check_size(to, &batch) != SizeCheck::Fits {
                continue;
            }
            let request = produce_request(to, self.id_of(to.0), false, -1, batch.bytes.clone());
            self.wire.send(&request, LOAD_VERSION).expect("sent");
            sent.push((to, self.log(to).expect("it exists").end_if_all_arrive()));
            self.log_mut(to).unacknowledged.push_back(batch);
        }
        let waits_for = random.index(sent.len() + 1);
        let mut acknowledged = 0;
        for (to, base_offset) in &sent {
            if acknowledged == waits_for {
                self.node.kill();
            }
            // Responses sent before the kill may still arrive.
            let Ok(response) = self.wire.receive::<ProduceRequest>(LOAD_VERSION) else { break };
            let partition_response = &response.responses[0].partition_responses[0];
            assert_eq!(
                (partition_response.error_code, partition_response.base_offset),
                (0, *base_offset),
                "{to:?}"
            );
            acknowledged += 1;
        }
        self.node.kill();
        self.restart_node();
        for (to, base_offset) in &sent[..acknowledged] {
            assert!(
                self.log(*to).expect("it exists").end_offset() > *base_offset,
                "it was promised"
            );
        }
    }
}

fn next_sequence(log: &Log, id: i64, epoch: i16) -> i32 {
    let sent = log.unacknowledged.iter().filter_map(|sent| {
        let (sent_id, sent_epoch, first) = sent.producer?;
        (sent_id == id && sent_epoch == epoch).then_some(first + sent.timestamps.len() as i32)
    });
    let known = log.producers.get(&id).filter(|known| known.epoch == epoch);
    sent.last().unwrap_or_else(|| known.map_or(0, |known| known.next_sequence()))
}

fn produce_request(
    (topic, partition): TopicPartition,
    id: Uuid,
    by_id: bool,
    acks: i16,
    records: Bytes,
) -> ProduceRequest {
    let data = PartitionProduceData::default().with_index(partition).with_records(Some(records));
    let topic = match by_id {
        true => TopicProduceData::default().with_topic_id(id),
        false => TopicProduceData::default().with_name(topic_name(TOPICS[topic])),
    };
    ProduceRequest::default()
        .with_transactional_id(None)
        .with_acks(acks)
        .with_timeout_ms(30_000)
        .with_topic_data(vec![topic.with_partition_data(vec![data])])
}
