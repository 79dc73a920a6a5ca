//! A mirror's source: its topics, its producers, an application that copies one topic to another,
//! and the events that change its logs. `source_session.rs` serves it to the nodes.

use std::{collections::BTreeMap, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};
use tidelog_protocol::batch::builder::marker_batch;
use tidelog_types::{
    BrokerId, LeaderEpoch, Offset, ProducerEpoch, ProducerId, TopicId, Uuid,
    transaction_messages::{EndTxnMarker, ProducerIdAndEpoch, TransactionResult},
};
use tracing::info;

use super::source_log::SourceLog;
use crate::{
    libc_overrides::date_ms,
    records::BatchId,
    situation_coverage::{Situation, reach},
};

/// The application's topics.
pub const INPUT: &str = "source-input";
pub const OUTPUT: &str = "source-output";
/// The compacted topic.
pub const KEYED: &str = "source-keyed";
/// The topic that is added later. It has a short retention, and may begin at offset 2^33.
pub const LATE: &str = "source-late";
/// The application's group.
pub const GROUP: &str = "application";
/// The producers have the ids from 1 to this, like those of the simulated cluster.
pub const PRODUCERS: usize = 4;
const APPLICATION: usize = 0;
/// The producer without transactions.
const IDEMPOTENT: usize = 1;
const BROKERS: i32 = 3;

/// A partition at the source, by its topic's id there.
pub type LogId = (TopicId, i32);

/// The source.
pub struct SourceCluster {
    pub random: StdRng,
    /// The id and the number of partitions of each topic.
    pub topics: BTreeMap<&'static str, (TopicId, i32)>,
    /// All partitions, including those of deleted topics.
    pub logs: BTreeMap<LogId, SourceLog>,
    /// The application's committed offsets.
    pub offsets: BTreeMap<LogId, Offset>,
    /// Its positions, if they are ahead of these.
    pub positions: BTreeMap<LogId, Offset>,
    /// Each input batch that the application has read and its output, by their history indexes.
    pub processed: Vec<[(LogId, usize); 2]>,
    producers: [SourceProducer; PRODUCERS],
    /// The events that happen in this run. One may be listed twice.
    events: Vec<SourceEvent>,
    /// The percentage of calls that fail.
    pub failure_percent: u32,
    /// The time until which all calls fail.
    pub down_until: Duration,
    /// The topic whose fetches fail.
    pub unreadable_topic: Option<&'static str>,
}

#[derive(Default)]
struct SourceProducer {
    is_transactional: bool,
    next_records: BTreeMap<LogId, i32>,
    /// The partitions of the open transaction that have no marker yet.
    partitions: Vec<LogId>,
    /// Set once the transaction is decided. Its markers follow one at a time.
    result: Option<TransactionResult>,
    stalls_until: Duration,
}

/// What happens at the source beside the writes of its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceEvent {
    Elect,
    Compact,
    Trim,
    AddPartition,
    AddTopic,
    Outage,
    Truncate,
    Recreate,
    DeleteTopic,
    DeleteGroup,
}

impl SourceCluster {
    pub fn new(seed: u64) -> SourceCluster {
        use SourceEvent::*;
        let mut random = StdRng::seed_from_u64(seed ^ 0x50c5);
        let likely = [Elect, Compact, Compact, Compact, Trim, Trim, AddPartition, AddTopic, Outage];
        let percents = likely.map(|event| (event, 65)).into_iter();
        let events =
            percents.chain([(Truncate, 20), (Recreate, 10), (DeleteTopic, 20), (DeleteGroup, 40)]);
        let events = events.filter(|(_, percent)| random.random_ratio(*percent, 100));
        let mut source = SourceCluster {
            events: events.map(|(event, _)| event).collect(),
            failure_percent: [0, 1, 5][random.random_range(0..3)],
            random,
            topics: BTreeMap::new(),
            logs: BTreeMap::new(),
            offsets: BTreeMap::new(),
            positions: BTreeMap::new(),
            processed: Vec::new(),
            producers: Default::default(),
            down_until: Duration::ZERO,
            unreadable_topic: None,
        };
        for (index, producer) in source.producers.iter_mut().enumerate() {
            producer.is_transactional =
                index != IDEMPOTENT && (index != APPLICATION || source.random.random_ratio(3, 4));
        }
        [INPUT, OUTPUT, KEYED].into_iter().for_each(|name| source.create_topic(name));
        source
    }

    /// Replaces the events that may happen, and ends the failures of calls.
    pub fn set_events(&mut self, events: &[SourceEvent]) {
        self.events = events.to_vec();
        self.failure_percent = 0;
        self.down_until = Duration::ZERO;
    }

    /// Compacts the first partition of the compacted topic.
    pub fn compact(&mut self, now: Duration) {
        let (topic_id, _) = self.topics[KEYED];
        let log = self.logs.get_mut(&(topic_id, 0)).expect("the source must have the partition");
        log.compact(date_ms(now), &mut self.random);
    }

    /// Lets one producer act, and sometimes causes an event. Unless `is_active` is set, the
    /// producers only end their transactions.
    pub fn step(&mut self, now: Duration, is_active: bool) {
        let index = self.random.random_range(0..PRODUCERS);
        let producer = &mut self.producers[index];
        if is_active && now < producer.stalls_until {
            return;
        }
        let is_open = !producer.partitions.is_empty();
        if producer.result.is_some() {
            self.write_marker(index, now);
        } else if is_open && (!is_active || self.random.random_ratio(1, 3)) {
            self.decide(index, now);
        } else if is_active && index == APPLICATION {
            self.process(now);
        } else if is_active {
            let topics = [if index == IDEMPOTENT { INPUT } else { OUTPUT }, KEYED, KEYED, LATE];
            let topic = topics[self.random.random_range(0..topics.len())];
            let topic = if index == IDEMPOTENT && self.random.random() { INPUT } else { topic };
            // The late topic stays empty for a while.
            if let Some(id) = self.choose_partition(topic)
                && (topic != LATE || self.random.random_ratio(1, 8))
            {
                self.write(index, id, now);
            }
        }
        if is_active && self.random.random_ratio(1, 12) {
            self.cause_event(now);
        }
    }

    /// Returns whether the application has offsets in an open transaction.
    pub fn has_pending_offsets(&self) -> bool {
        !self.positions.is_empty()
    }

    /// Returns whether a partition's topic still exists.
    pub fn exists(&self, (topic_id, _): LogId) -> bool {
        self.topics.values().any(|(id, _)| *id == topic_id)
    }

    pub fn log(&mut self, id: LogId) -> &mut SourceLog {
        self.logs.get_mut(&id).expect("the source must have the partition")
    }

    /// Writes the output for the next input batch of a partition.
    fn process(&mut self, now: Duration) {
        let input = self.choose_partition(INPUT).expect("the input must exist");
        let output = self.choose_partition(OUTPUT).expect("the output must exist");
        let position = self.positions.get(&input).or(self.offsets.get(&input));
        let next = self.logs[&input].batches_from(position.copied().unwrap_or_default()).next();
        let Some((read, end)) = next.map(|(index, it)| (index, it.header.next_offset())) else {
            return;
        };
        let written = self.write(APPLICATION, output, now);
        self.processed.push([(input, read), (output, written)]);
        match self.producers[APPLICATION].is_transactional {
            true => self.positions.insert(input, end),
            false => self.offsets.insert(input, end),
        };
    }

    fn write(&mut self, index: usize, id: LogId, now: Duration) -> usize {
        let (producer, identity) = (&mut self.producers[index], identity(index));
        let next = producer.next_records.entry(id).or_default();
        let count = self.random.random_range(1..=4);
        let batch = BatchId { producer: identity.id, record: *next, count };
        *next += count;
        let entry = match producer.is_transactional {
            true => batch.transactional_entry(identity, batch.record, date_ms(now)),
            false => batch.entry(identity.epoch, batch.record, date_ms(now)),
        };
        if producer.is_transactional && !producer.partitions.contains(&id) {
            producer.partitions.push(id);
        }
        self.log(id).append(entry)
    }

    /// The offsets are committed before the output has its markers.
    fn decide(&mut self, index: usize, now: Duration) {
        let commits = self.random.random_ratio(3, 4);
        let producer = &mut self.producers[index];
        producer.result =
            Some(if commits { TransactionResult::Commit } else { TransactionResult::Abort });
        if self.random.random_ratio(1, 12) {
            producer.stalls_until = now + Duration::from_millis(self.random.random_range(0..2000));
        }
        if index == APPLICATION {
            self.offsets
                .extend(std::mem::take(&mut self.positions).into_iter().filter(|_| commits));
        }
    }

    fn write_marker(&mut self, index: usize, now: Duration) {
        let producer = &mut self.producers[index];
        let Some((id, result)) = producer.partitions.pop().zip(producer.result) else { return };
        producer.result.take_if(|_| producer.partitions.is_empty());
        let marker = EndTxnMarker { result, coordinator_epoch: LeaderEpoch(0) };
        self.log(id).append(marker_batch(identity(index), marker, date_ms(now)));
    }

    fn cause_event(&mut self, now: Duration) {
        let Some(event) = self.events.iter().copied().choose(&mut self.random) else { return };
        let names = self.topics.keys().copied();
        let name = match event {
            SourceEvent::Compact => KEYED,
            _ => names.choose(&mut self.random).expect("the source must have topics"),
        };
        let Some(id) = self.choose_partition(name) else { return };
        let (random, count) = (&mut self.random, self.logs.len());
        let log = self.logs.get_mut(&id).expect("the source must have the partition");
        let is_rare = random.random_ratio(1, 4);
        match event {
            SourceEvent::Elect => elect(log, now, random),
            SourceEvent::Compact => log.compact(date_ms(now), random),
            SourceEvent::Trim if name != KEYED => {
                let most = if is_rare { log.end.0 } else { log.start.0.midpoint(log.end.0) };
                let start = random.random_range(log.start.0..=most + 5).min(log.end.0);
                log.trim(Offset(start));
            }
            SourceEvent::AddPartition if is_rare && count < 5 => self.add_partition(name),
            SourceEvent::AddTopic if !self.topics.contains_key(LATE) && is_rare => {
                self.create_topic(LATE);
            }
            SourceEvent::Outage if is_rare => {
                self.down_until = now + Duration::from_millis(random.random_range(0..1500));
            }
            SourceEvent::Truncate if is_rare => {
                log.truncate(random);
                elect(log, now, random);
                let offsets = [&mut self.offsets, &mut self.positions];
                for offset in offsets.into_iter().filter_map(|offsets| offsets.get_mut(&id)) {
                    *offset = log.end.min(*offset);
                }
            }
            SourceEvent::Recreate if is_rare => {
                self.events.retain(|other| *other != event);
                self.create_topic(name);
            }
            SourceEvent::DeleteTopic if is_rare && [KEYED, LATE].contains(&name) => {
                self.events.retain(|other| *other != event);
                self.topics.remove(name);
            }
            // The application starts over after a while.
            SourceEvent::DeleteGroup if is_rare && !self.has_pending_offsets() => {
                reach(Situation::SourceDeletedGroup);
                self.offsets.clear();
                self.producers[APPLICATION].stalls_until =
                    now + Duration::from_millis(self.random.random_range(0..3000));
            }
            _ => return,
        }
        let SourceLog { start, end, .. } = self.logs[&id];
        info!(?event, topic = name, partition = id.1, %start, %end, "at the source");
    }

    fn create_topic(&mut self, name: &'static str) {
        let topic_id = Uuid([100 + self.logs.len() as u8; 16]);
        self.topics.insert(name, (topic_id, 0));
        self.add_partition(name);
        if name == LATE && self.random.random() {
            reach(Situation::SourceBeginsFarAhead);
            let log = self.log((topic_id, 0));
            log.end = Offset(1 << 33);
            log.trim(log.end);
        }
    }

    fn add_partition(&mut self, name: &str) {
        let (topic_id, count) = self.topics.get_mut(name).expect("the topic must exist");
        let mut log = SourceLog::default();
        elect(&mut log, Duration::ZERO, &mut self.random);
        self.logs.insert((*topic_id, *count), log);
        *count += 1;
    }

    fn choose_partition(&mut self, topic: &str) -> Option<LogId> {
        let (topic_id, count) = *self.topics.get(topic)?;
        Some((topic_id, self.random.random_range(0..count)))
    }
}

/// The new leader's high watermark is a few batches too low at first.
fn elect(log: &mut SourceLog, now: Duration, random: &mut StdRng) {
    log.leader = BrokerId(random.random_range(0..BROKERS));
    log.leader_epoch.0 += 1;
    let from = log.end.plus(-random.random_range(0..20));
    let first = log.batches_from(from).next().map(|(_, batch)| batch.header.base_offset);
    let lasts = Duration::from_millis(random.random_range(0..600));
    log.outdated_end = (first.unwrap_or(log.end).max(log.start), now + lasts);
}

fn identity(index: usize) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { id: ProducerId(index as i64 + 1), epoch: ProducerEpoch(index as i16 / 2) }
}
