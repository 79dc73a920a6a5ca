//! Three replicas, a small controller, and everything that may happen to them.

mod checks;
mod controller;
mod disk;
mod node;
mod random;

use std::{collections::VecDeque, time::Duration};

use tidelog_types::{
    BatchHeader, BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset, ProducerEpoch, ProducerId,
    replication::{Fetched, Held, IsrAnswer, IsrRequest, Position},
};

use self::{checks::Ghost, controller::Controller, disk::Written, node::Node, random::Random};
use super::batch;
use crate::{AppendRefusal, Wakes, producer_state::BATCHES_PER_PRODUCER};

const NODES: usize = 3;
const PRODUCERS: usize = 2;
const LAG_MAX: Duration = Duration::from_millis(1500);
/// Tokens of appends that nobody waits for.
const NOBODY: u64 = u64::MAX;

/// What travels from one node to another, in order, until the link breaks.
enum Message {
    Position { broker_epoch: i64, position: Position },
    News(Fetched),
    Held { broker_epoch: i64, held: Held },
}

/// An idempotent producer, which sends its batches to each new leader until they are acknowledged.
#[derive(Debug, Default)]
struct Producer {
    /// Sequence and number of records of each batch in flight.
    in_flight: VecDeque<(i32, i32)>,
    /// How many of them the present leader was sent.
    sent: usize,
    next_sequence: i32,
    acknowledged: usize,
    /// Raised where a leader has lost what came before.
    epoch: i16,
    /// The newest leader that it has heard of.
    leader_epoch: LeaderEpoch,
}

struct World {
    random: Random,
    now: Duration,
    controller: Controller,
    nodes: Vec<Node>,
    links: [[VecDeque<Message>; NODES]; NODES],
    /// Questions to the controller that it has not seen, and answers that are on their way.
    wishes: Vec<(usize, IsrRequest)>,
    answers: Vec<(usize, IsrAnswer)>,
    producers: [Producer; PRODUCERS],
    /// Where each append went that is waited for.
    appended: Vec<(usize, Offset, i32)>,
    next_value: u64,
    ghost: Ghost,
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
            wishes: Vec::new(),
            answers: Vec::new(),
            producers: Default::default(),
            appended: Vec::new(),
            next_value: 0,
            ghost: Ghost::default(),
        };
        (0..NODES).for_each(|node| world.apply_at(node, 0));
        world
    }

    /// Anything may happen, faults the more the higher `trouble` is.
    fn step(&mut self, trouble: usize) {
        self.now += Duration::from_millis(self.random.below(4) as u64);
        let node = self.random.below(NODES);
        if self.random.percent(trouble) {
            return self.harm(node);
        }
        match self.random.below(20) {
            0..2 => self.produce(),
            2 => self.write_noise(node),
            3..6 => self.sync(node),
            6..9 => self.ask(node),
            9..15 => self.deliver(node),
            15 => self.learn(node),
            16 => self.wish(node),
            17 => self.hear_wish(),
            18 => self.hear_answer(),
            _ if trouble > 0 => self.tidy(node),
            _ => {}
        }
    }

    fn harm(&mut self, node: usize) {
        match self.random.below(12) {
            10..12 => self.now += LAG_MAX, // all stand still
            0..2 => self.crash(node),
            2 => (0..NODES).for_each(|node| self.crash(node)), // a power cut
            3 => self.wipe(node),
            4 => self.controller.fence(node),
            5..8 => {
                let peer = self.random.below(NODES);
                self.break_link(node, peer);
            }
            8 if !self.wishes.is_empty() => self.lose_wish(),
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
            Err(AppendRefusal::NotLeader | AppendRefusal::NotEnoughReplicas) => {}
            Err(AppendRefusal::Producer(error)) => {
                assert!(self.controller.is_unclean, "a lawful producer is refused: {error}");
                let Producer { acknowledged, epoch, .. } = *producer;
                *producer = Producer { acknowledged, epoch: epoch + 1, ..Producer::default() };
            }
        }
    }

    /// Records of nobody's, which compaction may take.
    fn write_noise(&mut self, node: usize) {
        if self.leads(node) {
            self.next_value += 1;
            let header = batch(Offset::ZERO, 1 + self.random.below(3) as i32, LeaderEpoch::NONE);
            let value = checks::NOISE + self.next_value;
            let _ = self.nodes[node].append(header, value, NOBODY, self.now);
        }
    }

    fn sync(&mut self, node: usize) {
        if self.nodes[node].is_up {
            let count = 1 + self.random.below(6);
            let (wakes, held) = self.nodes[node].sync(count);
            self.tell(wakes);
            self.send_held(node, held);
        }
    }

    /// A follower asks its leader for more, once the last answer is there.
    fn ask(&mut self, node: usize) {
        let Some(leader) = self.leader_of(node) else { return };
        let follower = &mut self.nodes[node];
        let Some(position) = follower.replica.position(node::ID) else { return };
        if !std::mem::replace(&mut follower.awaits_news, true) {
            let broker_epoch = follower.broker_epoch;
            self.links[node][leader].push_back(Message::Position { broker_epoch, position });
            let held = self.nodes[node].replica.held(node::ID);
            self.send_held(node, held);
        }
    }

    fn deliver(&mut self, to: usize) {
        let first = self.random.below(NODES);
        let mut peers = (first..first + NODES).map(|from| from % NODES);
        let Some(from) = peers.find(|from| !self.links[*from][to].is_empty()) else { return };
        let Some(message) = self.links[from][to].pop_front() else { return };
        let now = self.now;
        match message {
            Message::Position { broker_epoch, position } => {
                let most = 1 + self.random.below(9);
                let fetched = self.nodes[to].answer(from, broker_epoch, &position, most, now);
                self.links[to][from].push_back(Message::News(fetched));
            }
            Message::News(fetched) => {
                let held = self.nodes[to].take(&fetched);
                self.send_held(to, held);
            }
            Message::Held { broker_epoch, held } => {
                let (from, broker_epoch) = (BrokerId(from as i32), BrokerEpoch(broker_epoch));
                if let Ok(wakes) = self.nodes[to].replica.on_held(from, broker_epoch, &held, now) {
                    self.tell(wakes);
                }
            }
        }
    }

    /// A node hears of some of the metadata that it doesn't know.
    fn learn(&mut self, node: usize) {
        let unknown = self.controller.committed.len() - 1 - self.nodes[node].applied;
        if self.nodes[node].is_up && unknown > 0 {
            let to = self.nodes[node].applied + 1 + self.random.below(unknown);
            self.apply_at(node, to);
        }
    }

    fn wish(&mut self, node: usize) {
        let is_asking = self.wishes.iter().any(|(from, _)| *from == node)
            || self.answers.iter().any(|(to, _)| *to == node);
        if self.nodes[node].is_up && !is_asking {
            let known = self.controller.committed[self.nodes[node].applied].clone();
            let (wish, wakes) = self.nodes[node].wish(&known, self.now);
            self.tell(wakes);
            self.wishes.extend(wish.map(|wish| (node, wish)));
        }
    }

    fn hear_wish(&mut self) {
        if self.wishes.is_empty() {
            return;
        }
        let (node, wish) = self.wishes.remove(0);
        let result = self.controller.alter_isr(node, &wish);
        match self.random.percent(10) {
            true => self.nodes[node].replica.on_isr_unanswered(), // it may have been done
            false => self.answers.push((node, IsrAnswer { id: node::ID, result })),
        }
    }

    fn hear_answer(&mut self) {
        if !self.answers.is_empty() {
            let (node, answer) = self.answers.remove(0);
            let wakes = self.nodes[node].replica.on_isr_answer(&answer, self.now);
            self.tell(wakes);
        }
    }

    fn lose_wish(&mut self) {
        let (node, _) = self.wishes.remove(0);
        self.nodes[node].replica.on_isr_unanswered();
    }

    /// Compaction, deleted records and snapshots.
    fn tidy(&mut self, node: usize) {
        if !self.nodes[node].is_up {
            return;
        }
        match self.random.below(4) {
            0 if self.leads(node) => self.delete_records(node),
            1 => self.nodes[node].make_snapshot(),
            _ => {
                let random = &mut self.random;
                if let Some(value) = checks::compactable(&self.nodes[node], random) {
                    self.nodes[node].disk.compact(value);
                }
            }
        }
    }

    /// Not what a producer may still send again: nobody would know it any more.
    fn delete_records(&mut self, node: usize) {
        let in_flight = |written: &&Written| {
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
            self.ghost.delete_below(start);
            self.nodes[node].delete_below(start);
        }
    }

    fn crash(&mut self, node: usize) {
        if self.nodes[node].is_up {
            self.nodes[node].crash(&mut self.random);
            self.wishes.retain(|(from, _)| *from != node);
            self.answers.retain(|(to, _)| *to != node);
            (0..NODES).for_each(|peer| self.break_link(node, peer));
        }
    }

    /// The disk is another one. Only where somebody else is known to have everything.
    fn wipe(&mut self, node: usize) {
        let now = self.controller.now();
        let complete = now.isr.iter().chain(&now.elr);
        let is_whole = |id: &usize| *id != node && !self.ghost.is_lossy[*id];
        if self.controller.is_unclean || complete.into_iter().any(is_whole) {
            self.crash(node);
            self.controller.fence(node);
            self.nodes[node].disk = Default::default();
            self.ghost.is_lossy[node] = true;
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
        let is_disk_new = std::mem::take(&mut self.ghost.is_lossy[node]);
        self.controller.register(node, is_disk_new);
        self.nodes[node].broker_epoch = self.controller.now().brokers[node].epoch;
        self.apply_at(node, self.controller.committed.len() - 1);
    }

    fn break_link(&mut self, node: usize, peer: usize) {
        for (from, to) in [(node, peer), (peer, node)] {
            self.links[from][to].clear();
            if self.leader_of(from) == Some(to) {
                self.nodes[from].awaits_news = false;
            }
        }
    }

    fn apply_at(&mut self, node: usize, index: usize) {
        let metadata = &self.controller.committed[index];
        let before = self.leader_of(node);
        let wakes = self.nodes[node].apply(metadata, self.controller.min_isr, self.now);
        self.nodes[node].applied = index;
        self.tell(wakes);
        if let Some(before) = before.filter(|before| Some(*before) != self.leader_of(node)) {
            self.break_link(node, before);
        }
    }

    fn send_held(&mut self, node: usize, held: Option<Held>) {
        if let Some((held, leader)) = held.zip(self.leader_of(node)) {
            let broker_epoch = self.nodes[node].broker_epoch;
            let link = &mut self.links[node][leader];
            link.retain(|message| !matches!(message, Message::Held { .. })); // this is newer
            link.push_back(Message::Held { broker_epoch, held });
        }
    }

    fn tell(&mut self, wakes: Wakes<u64, ()>) {
        if wakes.outcome == ErrorCode::None {
            wakes.produces.into_iter().for_each(|token| self.acknowledge(token));
        }
    }

    fn acknowledge(&mut self, token: u64) {
        if token == NOBODY {
            return;
        }
        let (id, base_offset, base_sequence) = self.appended[token as usize];
        if !self.controller.is_unclean {
            self.ghost.acknowledge(value_of(id, base_sequence), base_offset);
        }
        let producer = &mut self.producers[id];
        let is_it = |(sequence, _): &(i32, i32)| *sequence == base_sequence;
        if let Some(place) = producer.in_flight.iter().position(is_it) {
            producer.in_flight.remove(place);
            producer.sent = producer.sent.saturating_sub(1);
            producer.acknowledged += 1;
        }
    }

    fn leads(&self, node: usize) -> bool {
        self.nodes[node].is_up && self.nodes[node].replica.leader().is_some()
    }

    /// Whom a node follows, as far as it knows.
    fn leader_of(&self, node: usize) -> Option<usize> {
        let known = &self.controller.committed[self.nodes[node].applied];
        known.leader.filter(|leader| *leader != node && self.nodes[node].is_up)
    }
}

/// The same at each try.
fn value_of(producer: usize, base_sequence: i32) -> u64 {
    (base_sequence as u64) * PRODUCERS as u64 + producer as u64
}

/// Tells which history failed.
struct Told(u64);

impl Drop for Told {
    #[expect(clippy::print_stdout, reason = "cargo shows it beside the panic")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("SEED={} shows it alone", self.0);
        }
    }
}

fn run(seed: u64) {
    let _told = Told(seed);
    let mut world = World::new(seed, false);
    let trouble = [1, 2, 5, 10][world.random.below(4)];
    for _ in 0..400 {
        world.step(trouble);
        checks::check(&world);
        checks::note_committed(&mut world);
    }
    checks::heal(&mut world);
    checks::check(&world);
    assert!(world.nodes.iter().all(|node| node.conflicts == 0), "a false report of a conflict");
}

/// Where anybody may lead, whatever he lacks.
fn run_unclean(seed: u64) {
    let _told = Told(seed);
    let mut world = World::new(seed, true);
    for _ in 0..400 {
        world.step(10);
        checks::check_nodes(&world);
    }
    checks::heal(&mut world);
    checks::check_pairs(&world);
}

/// As many as `HISTORIES` says, or the one that `SEED` names.
fn each_history(run: impl Fn(u64)) {
    let number = |name| std::env::var(name).ok().and_then(|number| number.parse::<u64>().ok());
    match number("SEED") {
        Some(seed) => run(seed),
        None => (0..number("HISTORIES").unwrap_or(2000)).for_each(run),
    }
}

#[test]
fn nothing_acknowledged_is_lost_whatever_happens() {
    each_history(run);
}

#[test]
fn replicas_become_one_again_after_elections_that_lose_records() {
    each_history(run_unclean);
}
