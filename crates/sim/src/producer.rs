//! Idempotent producers that do as librdkafka does: several batches are under way at a time, those
//! behind a refused one are judged all the same, and what was sent on a connection that was given
//! up may arrive yet.

use std::{collections::VecDeque, iter, sync::Arc, time::Duration};

use rand::{Rng as _, rngs::StdRng};
use tidelog_broker::partition::{
    AppendError,
    purgatory::{ProduceWait, ProduceWaiter},
    rejected_batches::{RefusedBatches, Sent},
};
use tidelog_types::{
    Entry, ErrorCode, LeaderEpoch, Offset, ProducerEpoch, ProducerId, TopicIdPartition, Uuid,
};
use tracing::{debug, info};

use crate::{
    checks::Ghost,
    clients::{led, process},
    lapses::{self, Lapse},
    machine,
    node::Node,
    records::Signed,
    scenario::Mode,
    violation::{Check, ensure},
};

/// Batches that a producer has under way.
const IN_FLIGHT_MAX: usize = 5;
/// How long a producer waits for an answer.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a probe waits for a response before it connects anew.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Longest time until something refused is sent again.
const PAUSE_MAX_MS: u64 = 20;
/// Longest time that a request is on its way, in microseconds.
const LATENCY_MAX_US: u64 = 2500;
/// Requests in a hundred that come behind one to another partition, whose answer is waited for.
const HELD_UP: u32 = 1;
/// Longest time that this takes.
const HELD_UP_MAX_MS: u64 = 1000;

/// An idempotent producer of one partition.
pub struct Producer {
    id: ProducerId,
    partition: TopicIdPartition,
    /// Steps in a hundred in which it creates a batch.
    batch_rate: u32,
    /// Requests in a hundred whose response is delayed.
    held_up_rate: u32,
    request_timeout: Duration,
    epoch: ProducerEpoch,
    /// The record that has sequence 0 in this epoch.
    epoch_start: i32,
    /// What isn't acknowledged, in order.
    batches: VecDeque<Batch>,
    next_record: i32,
    batches_created: usize,
    connection: Option<Connection>,
    /// To brokers that led before, and may lead again.
    kept: Vec<Connection>,
    /// Connections that it gave up, while something may still arrive on them.
    given_up: Vec<Connection>,
    /// The newest epoch that it has heard of. As Kafka's clients do, it ignores older news.
    leader_epoch: LeaderEpoch,
    /// When it last had an answer, or nothing to wait for.
    heard_at: Duration,
    after_refusal: Option<AfterRefusal>,
    /// Until then it sends nothing.
    rests_until: Duration,
}

struct Batch {
    /// How many batches the producer created before this one.
    number: usize,
    record: i32,
    count: i32,
    created_at: Duration,
    is_sent: bool,
}

/// What a producer does once everything under way is answered.
#[derive(Debug, Clone, Copy, Default)]
struct AfterRefusal {
    /// It asks who leads.
    looks_for_leader: bool,
    /// It begins a new epoch: its broker has missed a batch in between.
    begins_epoch: bool,
}

/// A connection to one process.
struct Connection {
    process: Uuid,
    /// Unanswered, in order.
    requests: VecDeque<Request>,
    /// When the last one arrives.
    last_at: Duration,
    /// What the broker remembers of it.
    refused: RefusedBatches,
}

struct Request {
    signed: Signed,
    /// The same as the broker sees it.
    sent: Sent,
    entry: Entry,
    arrives_at: Duration,
    /// Answers leave in order: until then one to somebody else is missing.
    answered_from: Duration,
    fate: Fate,
}

enum Fate {
    UnderWay,
    Appended(Arc<ProduceWait>, Offset),
    Refused(ErrorCode),
}

/// What a broker says of a batch: where it is, or why it isn't there.
struct Answer {
    signed: Signed,
    outcome: Result<Offset, ErrorCode>,
}

impl Producer {
    /// A producer that writes all the time. Liveness needs less load than safety.
    pub fn new(id: ProducerId, partition: TopicIdPartition, mode: Mode) -> Producer {
        Producer {
            id,
            partition,
            batch_rate: if mode == Mode::Safety { 12 } else { 1 },
            held_up_rate: HELD_UP,
            request_timeout: PATIENCE,
            epoch: ProducerEpoch(0),
            epoch_start: 0,
            batches: VecDeque::new(),
            next_record: 0,
            batches_created: 0,
            connection: None,
            kept: Vec::new(),
            given_up: Vec::new(),
            leader_epoch: LeaderEpoch::NONE,
            heard_at: Duration::ZERO,
            after_refusal: None,
            rests_until: Duration::ZERO,
        }
    }

    /// A new client with one batch. It retries on a new connection until that is acknowledged.
    pub fn probe(id: ProducerId, partition: TopicIdPartition, created_at: Duration) -> Producer {
        Producer {
            batches: [Batch { number: 0, record: 0, count: 1, created_at, is_sent: false }].into(),
            next_record: 1,
            held_up_rate: 0,
            request_timeout: PROBE_TIMEOUT,
            ..Producer::new(id, partition, Mode::Liveness)
        }
    }

    /// Whether everything is acknowledged.
    ///
    /// # Errors
    /// Says what isn't.
    pub fn is_done(&self) -> Result<(), String> {
        let Some(first) = self.batches.front() else { return Ok(()) };
        let (id, partition, record) = (self.id.0, self.partition, first.record);
        Err(format!("producer {id} waits for its record {record} in partition {partition}"))
    }

    /// Takes answers, and sends. `has_more` where it may have something new to say.
    pub fn turn(&mut self, nodes: &[Node], ghost: &mut Ghost, random: &mut StdRng, has_more: bool) {
        let (partition, now) = (self.partition, ghost.time.now);
        // As with Kafka, a retry is only deduplicated while retention keeps the original.
        self.batches
            .retain(|batch| !ghost.partitions[&partition].has_expired(self.id, batch.record));
        self.given_up.retain_mut(|old| {
            let is_served = old.serve(nodes, partition, now).is_some();
            is_served && old.requests.iter().any(Request::is_under_way)
        });
        let Some(connection) = &mut self.connection else {
            return self.look_for_leader(nodes, random, now);
        };
        let Some(answers) = connection.serve(nodes, partition, now) else {
            return self.hang_up();
        };
        for answer in answers {
            self.heard_at = now;
            self.take(answer, ghost);
        }
        let is_idle = self.connection.as_ref().is_none_or(|to| to.requests.is_empty());
        if is_idle {
            self.heard_at = now;
        } else if now - self.heard_at > self.request_timeout {
            return self.hang_up();
        }
        if let Some(after) = self.after_refusal {
            if is_idle {
                self.go_on_after(after, random, now);
            }
            return;
        }
        if now < self.rests_until {
            return;
        }
        // A broker remembers only a producer's last five batches, acknowledged ones included.
        let number = self.batches_created;
        let has_room =
            self.batches.front().is_none_or(|first| number < first.number + IN_FLIGHT_MAX);
        if has_more && has_room && random.random_range(0..100) < self.batch_rate {
            let (record, count) = (self.next_record, random.random_range(1..=3));
            self.batches.push_back(Batch {
                number,
                record,
                count,
                created_at: now,
                is_sent: false,
            });
            self.batches_created += 1;
            self.next_record += count;
        }
        self.send(ghost, random, now);
    }

    /// The connection breaks: nobody knows what was appended, or will be.
    pub fn hang_up(&mut self) {
        self.given_up.extend(self.connection.take());
        self.batches.iter_mut().for_each(|batch| batch.is_sent = false);
    }

    /// Asks any node who leads.
    fn look_for_leader(&mut self, nodes: &[Node], random: &mut StdRng, now: Duration) {
        if let Some(after) = self.after_refusal {
            self.go_on_after(after, random, now);
        }
        self.heard_at = now;
        let asked = &nodes[random.random_range(0..nodes.len())];
        let Some(running) = asked.running.as_ref().filter(|_| !asked.is_paused(now)) else {
            return;
        };
        let image = running.broker.published();
        let Some(topic) = image.topics().get_by_id(self.partition.topic_id) else { return };
        let Some(known) = topic.partition(self.partition.partition) else { return };
        asked.clock.show(now);
        let is_withheld =
            known.leader == Some(asked.id) && running.broker.may_mislead(topic.name());
        if is_withheld || known.leader_epoch < self.leader_epoch {
            return;
        }
        self.leader_epoch = known.leader_epoch;
        let leader = nodes.iter().find(|node| Some(node.id) == known.leader);
        let leader = leader.filter(|node| !node.is_paused(now)); // ApiVersions gets no response
        let process = leader.and_then(|node| Some(node.running.as_ref()?.incarnation_id));
        let Some(process) = process else { return };
        let kept = self.kept.iter().position(|kept| kept.process == process);
        self.connection = Some(match kept {
            Some(kept) => self.kept.swap_remove(kept),
            None => Connection::new(process),
        });
    }

    fn take(&mut self, Answer { signed, outcome }: Answer, ghost: &mut Ghost) {
        let record = signed.record;
        let code = match outcome {
            Ok(base_offset) => {
                ghost.truth(self.partition).acknowledge(base_offset, signed);
                return self.batches.retain(|batch| batch.record != record);
            }
            Err(code) => code, // nobody knows whether it will be there
        };
        debug!(producer = self.id.0, record, ?code, "a batch is refused");
        let is_first = self.batches.front().is_some_and(|first| first.record == record);
        let after = self.after_refusal.get_or_insert_default();
        match code {
            ErrorCode::NotEnoughReplicas => {}
            code if code.is_retriable() => after.looks_for_leader = true,
            code => {
                let truth = &ghost.partitions[&self.partition];
                ensure!(
                    Check::Idempotence,
                    ghost.damage.is_any_lossy() || truth.has_expired(self.id, record),
                    "{truth}: {signed:?} is refused, and nothing before it is missing: {code:?}"
                );
                after.begins_epoch |= code == ErrorCode::OutOfOrderSequenceNumber && !is_first;
            }
        }
    }

    /// Sends everything again that was not acknowledged, in order.
    fn go_on_after(&mut self, after: AfterRefusal, random: &mut StdRng, now: Duration) {
        self.after_refusal = None;
        self.rests_until = now + Duration::from_millis(random.random_range(0..=PAUSE_MAX_MS));
        self.batches.iter_mut().for_each(|batch| batch.is_sent = false);
        if after.begins_epoch {
            self.epoch.0 += 1;
            self.epoch_start = self.batches.front().map_or(self.next_record, |first| first.record);
            let (producer, epoch, record) = (self.id.0, self.epoch.0, self.epoch_start);
            info!(producer, epoch, record, "a producer begins a new epoch");
        }
        if after.looks_for_leader {
            self.kept.extend(self.connection.take());
        }
    }

    fn send(&mut self, ghost: &mut Ghost, random: &mut StdRng, now: Duration) {
        let Some(connection) = &mut self.connection else { return };
        for batch in self.batches.iter_mut().filter(|batch| !batch.is_sent) {
            let latency = Duration::from_micros(random.random_range(0..=LATENCY_MAX_US));
            connection.last_at = connection.last_at.max(now + latency);
            let is_held_up = random.random_range(0..100) < self.held_up_rate;
            let held_up_ms = if is_held_up { random.random_range(0..=HELD_UP_MAX_MS) } else { 0 };
            let signed = Signed { producer: self.id, record: batch.record, count: batch.count };
            let sequence = batch.record - self.epoch_start;
            let entry = signed.entry(self.epoch, sequence, machine::date_ms(batch.created_at));
            ghost.truth(self.partition).send(signed, entry.facts());
            let sent = Sent::new(self.partition.partition as u64, &entry.facts());
            connection.requests.push_back(Request {
                signed,
                sent: sent.expect("an idempotent producer's"),
                entry,
                arrives_at: connection.last_at,
                answered_from: connection.last_at + Duration::from_millis(held_up_ms),
                fate: Fate::UnderWay,
            });
            batch.is_sent = true;
        }
    }
}

impl Connection {
    fn new(process: Uuid) -> Connection {
        let (requests, refused) = (VecDeque::new(), RefusedBatches::default());
        Connection { process, requests, last_at: Duration::ZERO, refused }
    }

    /// The broker answers what it can, then judges what has arrived, both in order. `None` where
    /// its process has ended.
    fn serve(
        &mut self,
        nodes: &[Node],
        partition: TopicIdPartition,
        now: Duration,
    ) -> Option<Vec<Answer>> {
        let node = process(nodes, self.process)?;
        if node.is_paused(now) {
            return Some(Vec::new());
        }
        node.clock.show(now);
        self.note_late_refusals();
        let answers = iter::from_fn(|| self.answer(now)).collect();
        let arrived = self.requests.iter_mut().filter(|request| request.is_under_way());
        for request in arrived.take_while(|request| request.arrives_at <= now) {
            let batch = request.entry.facts();
            let may_judge = || led(node, partition).is_none_or(|log| log.may_judge(&batch));
            let refusal = self.refused.refusal(&request.sent, may_judge);
            let refusal = refusal.filter(|_| !lapses::is(Lapse::Overtaken));
            let judged = refusal.map_or_else(|| request.judge(node, partition), Err);
            match judged {
                Ok(Some(appended)) => request.fate = appended,
                Ok(None) => break, // there is no room: the connection waits
                Err(code) => {
                    self.refused.note(&request.sent, code);
                    request.fate = Fate::Refused(code);
                }
            }
        }
        Some(answers)
    }

    /// What was appended may be refused yet: its log may be cut, and this broker may lead again
    /// before what follows comes.
    fn note_late_refusals(&mut self) {
        for request in &mut self.requests {
            let Fate::Appended(wait, _) = &request.fate else { continue };
            let code = wait.outcome(0);
            if wait.is_complete() && code != ErrorCode::None {
                request.fate = Fate::Refused(code);
                self.refused.note(&request.sent, code);
            }
        }
    }

    /// The answer to the oldest request, once it is known and in turn.
    fn answer(&mut self, now: Duration) -> Option<Answer> {
        let is_in_turn = |first: &mut Request| first.answered_from <= now && first.is_answered();
        let Request { signed, fate, .. } = self.requests.pop_front_if(is_in_turn)?;
        let outcome = match fate {
            Fate::Appended(_, base_offset) => Ok(base_offset),
            Fate::Refused(code) => Err(code),
            Fate::UnderWay => unreachable!("it was answered"),
        };
        Some(Answer { signed, outcome })
    }
}

impl Request {
    fn is_under_way(&self) -> bool {
        matches!(self.fate, Fate::UnderWay)
    }

    fn is_answered(&self) -> bool {
        match &self.fate {
            Fate::UnderWay => false,
            Fate::Appended(wait, _) => wait.is_complete(),
            Fate::Refused(_) => true,
        }
    }

    fn judge(&self, node: &Node, partition: TopicIdPartition) -> Result<Option<Fate>, ErrorCode> {
        self.append(node, partition).map_err(|error| error.error_code())
    }

    fn append(
        &self,
        node: &Node,
        partition: TopicIdPartition,
    ) -> Result<Option<Fate>, AppendError> {
        let running = node.running.as_ref().expect("it was just found");
        let partition = led(node, partition).ok_or(AppendError::NotLeader)?;
        let bytes = self.entry.memory_bytes();
        let Some(mut reservation) = running.wal.wal().try_reserve(bytes)? else {
            return Ok(None);
        };
        let wait = ProduceWait::new(1);
        let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot: 0 };
        let entry = self.entry.clone();
        let placed = partition.append(entry, lapses::acks(), Some(waiter), &mut reservation)?;
        Ok(Some(Fate::Appended(wait, placed.base_offset)))
    }
}
