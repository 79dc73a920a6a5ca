//! A randomized simulation of three replicas and a model controller, with crashes, lost disks and
//! broken links.

mod controller;
mod disk;
mod invariants;
mod node;
mod random;

use std::{collections::VecDeque, time::Duration};

use tidelog_testkit::{SeedGuard, by_size, seeds};
use tidelog_types::{
    BatchHeader, BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset, ProducerEpoch, ProducerId,
    replication_messages::{
        DurableOffsets, FetchPosition, FetchedPartition, IsrRequest, IsrResponse,
    },
};

use self::{
    controller::Controller, disk::StoredBatch, invariants::History, node::Node, random::Random,
};
use super::batch;
use crate::{AppendRejection, Wakes, producer_state::BATCHES_PER_PRODUCER};

const NODES: usize = 3;
const PRODUCERS: usize = 2;
const LAG_MAX: Duration = Duration::from_millis(1500);
/// The token for an append whose acknowledgement no producer waits for.
const NO_WAITER: u64 = u64::MAX;

/// A message between two nodes. Each link delivers in order, and drops its messages when it breaks.
enum Message {
    Fetch { broker_epoch: i64, position: FetchPosition },
    FetchResponse(FetchedPartition),
    DurableOffsets { broker_epoch: i64, offsets: DurableOffsets },
}

/// An idempotent producer, which sends its batches to each new leader until they are acknowledged.
#[derive(Debug, Default)]
struct Producer {
    /// Sequence and number of records of each batch in flight.
    in_flight: VecDeque<(i32, i32)>,
    /// The number of in-flight batches that were sent to the current leader.
    sent: usize,
    next_sequence: i32,
    acknowledged: usize,
    /// The producer epoch, bumped when a leader has lost the producer's earlier batches.
    epoch: i16,
    /// The newest leader epoch that the producer has seen.
    leader_epoch: LeaderEpoch,
}

struct World {
    random: Random,
    now: Duration,
    controller: Controller,
    nodes: Vec<Node>,
    links: [[VecDeque<Message>; NODES]; NODES],
    /// ISR change requests that the controller has not handled yet, and its undelivered responses.
    isr_requests: Vec<(usize, IsrRequest)>,
    isr_responses: Vec<(usize, IsrResponse)>,
    producers: [Producer; PRODUCERS],
    /// The producer, base offset and base sequence of each awaited append, indexed by token.
    appended: Vec<(usize, Offset, i32)>,
    next_value: u64,
    history: History,
}

impl World {
    fn new(seed: u64, is_unclean: bool) -> World {
        let mut random = Random::new(seed);
        let min_isr = 1 + random.below(2);
        let mut world = World {
            random,
            now: Duration::from_secs(1),
            controller: Controller::new(min_isr, is_unclean),
            nodes: (0..NODES).map(Node::new).collect(),
            links: Default::default(),
            isr_requests: Vec::new(),
            isr_responses: Vec::new(),
            producers: Default::default(),
            appended: Vec::new(),
            next_value: 0,
            history: History::default(),
        };
        (0..NODES).for_each(|node| world.apply_at(node, 0));
        world
    }

    /// Performs one random action. `fault_percent` is the probability that the action is a fault.
    fn step(&mut self, fault_percent: usize) {
        self.now += Duration::from_millis(self.random.below(4) as u64);
        let node = self.random.below(NODES);
        if self.random.percent(fault_percent) {
            return self.inject_fault(node);
        }
        match self.random.below(20) {
            0..2 => self.produce(),
            2 => self.write_noise(node),
            3..6 => self.sync(node),
            6..9 => self.send_fetch(node),
            9..15 => self.deliver(node),
            15 => self.apply_some_metadata(node),
            16 => self.send_isr_request(node),
            17 => self.handle_isr_request(),
            18 => self.deliver_isr_response(),
            _ if fault_percent > 0 => self.run_maintenance(node),
            _ => {}
        }
    }

    fn inject_fault(&mut self, node: usize) {
        match self.random.below(12) {
            10..12 => self.now += LAG_MAX, // all nodes pause
            0..2 => self.crash(node),
            2 => (0..NODES).for_each(|node| self.crash(node)), // power loss on all nodes
            3 => self.wipe(node),
            4 => self.controller.fence(node),
            5..8 => {
                let peer = self.random.below(NODES);
                self.break_link(node, peer);
            }
            8 if !self.isr_requests.is_empty() => self.drop_isr_request(),
            _ => self.restart(node),
        }
    }

    fn produce(&mut self) {
        let (id, node) = (self.random.below(PRODUCERS), self.random.below(NODES));
        let leads = self.leads(node);
        let producer = &mut self.producers[id];
        let leader_epoch = self.nodes[node].replica.leader_epoch();
        if !leads || leader_epoch < producer.leader_epoch {
            return;
        }
        if leader_epoch > producer.leader_epoch {
            (producer.leader_epoch, producer.sent) = (leader_epoch, 0);
        }
        if producer.sent == BATCHES_PER_PRODUCER {
            return;
        }
        if producer.sent == producer.in_flight.len() {
            let count = 1 + self.random.below(3) as i32;
            producer.in_flight.push_back((producer.next_sequence, count));
            producer.next_sequence += count;
        }
        let (base_sequence, count) = producer.in_flight[producer.sent];
        let header = BatchHeader {
            producer_id: ProducerId(id as i64),
            producer_epoch: ProducerEpoch(producer.epoch),
            base_sequence,
            ..batch(Offset::ZERO, count, LeaderEpoch::NONE)
        };
        let token = self.appended.len() as u64;
        match self.nodes[node].append(header, value_of(id, base_sequence), token, self.now) {
            Ok((base_offset, done)) => {
                producer.sent += 1;
                self.appended.push((id, base_offset, base_sequence));
                done.into_iter().for_each(|token| self.acknowledge(token));
            }
            Err(AppendRejection::NotLeader | AppendRejection::NotEnoughReplicas) => {}
            Err(AppendRejection::Transaction(error)) => panic!("no transactions here: {error}"),
            Err(AppendRejection::Producer(error)) => {
                assert!(self.controller.is_unclean, "a valid producer is refused: {error}");
                let Producer { acknowledged, epoch, .. } = *producer;
                *producer = Producer { acknowledged, epoch: epoch + 1, ..Producer::default() };
            }
        }
    }

    /// Appends a batch without a producer id, which compaction may remove.
    fn write_noise(&mut self, node: usize) {
        if self.leads(node) {
            self.next_value += 1;
            let header = batch(Offset::ZERO, 1 + self.random.below(3) as i32, LeaderEpoch::NONE);
            let value = invariants::NOISE + self.next_value;
            let _ = self.nodes[node].append(header, value, NO_WAITER, self.now);
        }
    }

    fn sync(&mut self, node: usize) {
        if self.nodes[node].is_up {
            let count = 1 + self.random.below(6);
            let (wakes, offsets) = self.nodes[node].sync(count);
            self.complete_produces(wakes);
            self.send_durable_offsets(node, offsets);
        }
    }

    /// Sends a follower's next fetch request, unless one is in flight.
    fn send_fetch(&mut self, node: usize) {
        let Some(leader) = self.leader_of(node) else { return };
        let follower = &mut self.nodes[node];
        let Some(position) = follower.replica.fetch_position(node::ID) else { return };
        if !std::mem::replace(&mut follower.is_fetch_in_flight, true) {
            let broker_epoch = follower.broker_epoch;
            self.links[node][leader].push_back(Message::Fetch { broker_epoch, position });
            let offsets = self.nodes[node].replica.durable_offsets(node::ID);
            self.send_durable_offsets(node, offsets);
        }
    }

    fn deliver(&mut self, to: usize) {
        let first = self.random.below(NODES);
        let mut peers = (first..first + NODES).map(|from| from % NODES);
        let Some(from) = peers.find(|from| !self.links[*from][to].is_empty()) else { return };
        let Some(message) = self.links[from][to].pop_front() else { return };
        let now = self.now;
        match message {
            Message::Fetch { broker_epoch, position } => {
                let batches_max = 1 + self.random.below(9);
                let fetched =
                    self.nodes[to].handle_fetch(from, broker_epoch, &position, batches_max, now);
                self.links[to][from].push_back(Message::FetchResponse(fetched));
            }
            Message::FetchResponse(fetched) => {
                let offsets = self.nodes[to].apply_fetch(&fetched);
                self.send_durable_offsets(to, offsets);
            }
            Message::DurableOffsets { broker_epoch, offsets } => {
                let (from, broker_epoch) = (BrokerId(from as i32), BrokerEpoch(broker_epoch));
                if let Ok(wakes) =
                    self.nodes[to].replica.on_durable_offsets(from, broker_epoch, &offsets, now)
                {
                    self.complete_produces(wakes);
                }
            }
        }
    }

    /// Applies some of the committed metadata that a node has not applied yet.
    fn apply_some_metadata(&mut self, node: usize) {
        let unknown = self.controller.committed.len() - 1 - self.nodes[node].applied;
        if self.nodes[node].is_up && unknown > 0 {
            let to = self.nodes[node].applied + 1 + self.random.below(unknown);
            self.apply_at(node, to);
        }
    }

    fn send_isr_request(&mut self, node: usize) {
        let is_in_flight = self.isr_requests.iter().any(|(from, _)| *from == node)
            || self.isr_responses.iter().any(|(to, _)| *to == node);
        if self.nodes[node].is_up && !is_in_flight {
            let known = self.controller.committed[self.nodes[node].applied].clone();
            let (wish, wakes) = self.nodes[node].propose_isr_change(&known, self.now);
            self.complete_produces(wakes);
            self.isr_requests.extend(wish.map(|wish| (node, wish)));
        }
    }

    fn handle_isr_request(&mut self) {
        if self.isr_requests.is_empty() {
            return;
        }
        let (node, request) = self.isr_requests.remove(0);
        let result = self.controller.alter_isr(node, &request);
        match self.random.percent(10) {
            // the change may have been committed
            true => self.nodes[node].replica.on_isr_response_lost(),
            false => self.isr_responses.push((node, IsrResponse { id: node::ID, result })),
        }
    }

    fn deliver_isr_response(&mut self) {
        if !self.isr_responses.is_empty() {
            let (node, response) = self.isr_responses.remove(0);
            let wakes = self.nodes[node].replica.on_isr_response(&response, self.now);
            self.complete_produces(wakes);
        }
    }

    fn drop_isr_request(&mut self) {
        let (node, _) = self.isr_requests.remove(0);
        self.nodes[node].replica.on_isr_response_lost();
    }

    /// Runs one random maintenance task: record deletion, a snapshot or compaction.
    fn run_maintenance(&mut self, node: usize) {
        if !self.nodes[node].is_up {
            return;
        }
        match self.random.below(4) {
            0 if self.leads(node) => self.delete_records(node),
            1 => self.nodes[node].make_snapshot(),
            _ => {
                let random = &mut self.random;
                if let Some(value) = invariants::compactable(&self.nodes[node], random) {
                    self.nodes[node].disk.compact(value);
                }
            }
        }
    }

    /// Deletes old records, but none that a producer may still retry, because the duplicate could
    /// then no longer be detected.
    fn delete_records(&mut self, node: usize) {
        let in_flight = |written: &&StoredBatch| {
            let ids = self.producers.iter().enumerate();
            ids.flat_map(|(id, producer)| producer.in_flight.iter().map(move |batch| (id, batch)))
                .any(|(id, (base_sequence, _))| value_of(id, *base_sequence) == written.value)
        };
        let Node { replica, disk, .. } = &self.nodes[node];
        let first = disk.log.batches.iter().find(in_flight);
        let most = first.map_or(disk.log.end, |written| written.batch.base_offset);
        let more = most.min(replica.high_watermark()).0 - disk.log.start.0;
        if more > 0 {
            let start = disk.log.start.plus(self.random.below(more as usize + 1) as i64 / 3);
            self.history.delete_below(start);
            self.nodes[node].delete_below(start);
        }
    }

    fn crash(&mut self, node: usize) {
        if self.nodes[node].is_up {
            self.nodes[node].crash(&mut self.random);
            self.isr_requests.retain(|(from, _)| *from != node);
            self.isr_responses.retain(|(to, _)| *to != node);
            (0..NODES).for_each(|peer| self.break_link(node, peer));
        }
    }

    /// Replaces a node's disk with an empty one. In clean runs, this requires another replica that
    /// is known to be complete.
    fn wipe(&mut self, node: usize) {
        let now = self.controller.latest();
        let complete = now.isr.iter().chain(&now.elr);
        let is_whole = |id: &usize| *id != node && !self.history.has_lost_disk[*id];
        if self.controller.is_unclean || complete.into_iter().any(is_whole) {
            self.crash(node);
            self.controller.fence(node);
            self.nodes[node].disk = Default::default();
            self.history.has_lost_disk[node] = true;
        }
    }

    fn restart(&mut self, node: usize) {
        if self.nodes[node].is_up {
            return;
        }
        self.nodes[node].restart();
        self.register(node);
    }

    fn register(&mut self, node: usize) {
        let is_disk_new = std::mem::take(&mut self.history.has_lost_disk[node]);
        self.controller.register(node, is_disk_new);
        self.nodes[node].broker_epoch = self.controller.latest().brokers[node].epoch;
        self.apply_at(node, self.controller.committed.len() - 1);
    }

    fn break_link(&mut self, node: usize, peer: usize) {
        for (from, to) in [(node, peer), (peer, node)] {
            self.links[from][to].clear();
            if self.leader_of(from) == Some(to) {
                self.nodes[from].is_fetch_in_flight = false;
            }
        }
    }

    fn apply_at(&mut self, node: usize, index: usize) {
        let metadata = &self.controller.committed[index];
        let before = self.leader_of(node);
        let wakes = self.nodes[node].apply(metadata, self.controller.min_isr, self.now);
        self.nodes[node].applied = index;
        self.complete_produces(wakes);
        if let Some(before) = before.filter(|before| Some(*before) != self.leader_of(node)) {
            self.break_link(node, before);
        }
    }

    fn send_durable_offsets(&mut self, node: usize, offsets: Option<DurableOffsets>) {
        if let Some((offsets, leader)) = offsets.zip(self.leader_of(node)) {
            let broker_epoch = self.nodes[node].broker_epoch;
            let link = &mut self.links[node][leader];
            // superseded by this report
            link.retain(|message| !matches!(message, Message::DurableOffsets { .. }));
            link.push_back(Message::DurableOffsets { broker_epoch, offsets });
        }
    }

    fn complete_produces(&mut self, wakes: Wakes<u64, ()>) {
        if wakes.outcome == ErrorCode::None {
            wakes.produces.into_iter().for_each(|token| self.acknowledge(token));
        }
    }

    fn acknowledge(&mut self, token: u64) {
        if token == NO_WAITER {
            return;
        }
        let (id, base_offset, base_sequence) = self.appended[token as usize];
        if !self.controller.is_unclean {
            self.history.acknowledge(value_of(id, base_sequence), base_offset);
        }
        let producer = &mut self.producers[id];
        let is_match = |(sequence, _): &(i32, i32)| *sequence == base_sequence;
        if let Some(index) = producer.in_flight.iter().position(is_match) {
            producer.in_flight.remove(index);
            producer.sent = producer.sent.saturating_sub(1);
            producer.acknowledged += 1;
        }
    }

    fn leads(&self, node: usize) -> bool {
        self.nodes[node].is_up && self.nodes[node].replica.leader().is_some()
    }

    /// Returns the leader that a node follows according to its own metadata.
    fn leader_of(&self, node: usize) -> Option<usize> {
        let known = &self.controller.committed[self.nodes[node].applied];
        known.leader.filter(|leader| *leader != node && self.nodes[node].is_up)
    }
}

/// Returns the value that identifies a producer's batch. It is the same for every retry.
fn value_of(producer: usize, base_sequence: i32) -> u64 {
    (base_sequence as u64) * PRODUCERS as u64 + producer as u64
}

fn run(seed: u64) {
    let mut world = World::new(seed, false);
    let fault_percent = [1, 2, 5, 10][world.random.below(4)];
    for _ in 0..400 {
        world.step(fault_percent);
        invariants::check(&world);
        invariants::note_committed(&mut world);
    }
    invariants::heal(&mut world);
    invariants::check(&world);
    assert!(world.nodes.iter().all(|node| node.conflicts == 0), "a false report of a conflict");
}

/// Runs a simulation with unclean elections, in which a replica that lacks records may become
/// leader.
fn run_unclean(seed: u64) {
    let mut world = World::new(seed, true);
    for _ in 0..400 {
        world.step(10);
        invariants::check_nodes(&world);
    }
    invariants::heal(&mut world);
    invariants::check_pairs(&world);
}

fn each_history(run: impl Fn(u64)) {
    for seed in seeds(0, by_size(100, 2_000, 20_000)) {
        let _guard = SeedGuard(seed);
        run(seed);
    }
}

#[test]
fn no_acknowledged_record_is_lost_under_random_faults() {
    each_history(run);
}

#[test]
fn replicas_converge_after_unclean_elections() {
    each_history(run_unclean);
}
