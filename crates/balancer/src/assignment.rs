//! The planner's working state: where each replica is after the steps so far.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Index,
};

use tidelog_types::BrokerId;

use crate::{
    Broker, Layout, Move, Partition, Placement, SkipReason,
    load::{Bytes, Load},
};

/// The share of a broker's space that new replicas leave free. Its space is its free bytes and the
/// bytes of its replicas.
const RESERVE_PERCENT: Bytes = 10;

/// A broker's position in an [`Assignment`]. Positions are in the order of the ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BrokerSlot(pub usize);

/// A partition's position in an [`Assignment`]. Positions are shuffled, so that any range of them
/// is a sample of all topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartitionSlot(pub usize);

/// The brokers and partitions of a layout, with the planned replicas.
pub(crate) struct Assignment<'a> {
    brokers: Vec<BrokerState>,
    partitions: Vec<PartitionState<'a>>,
}

/// A broker and its planned replicas.
pub(crate) struct BrokerState {
    pub id: BrokerId,
    rack: usize,
    pub has_rack: bool,
    pub is_alive: bool,
    pub placement: Placement,
    /// The bytes that new replicas may still take. A replica that leaves adds none, because it is
    /// deleted only when its move ends.
    room: Option<Bytes>,
    pub load: Load,
    /// The healthy partitions that have a replica here.
    pub healthy: BTreeSet<PartitionSlot>,
    pub healthy_by_size: BTreeSet<(Bytes, PartitionSlot)>,
    /// The partitions that the plan copies here. Copying one elsewhere instead costs nothing.
    pub copied: BTreeSet<PartitionSlot>,
}

/// A partition and its planned replicas.
pub(crate) struct PartitionState<'a> {
    pub original: &'a Partition,
    pub topic: usize,
    pub size: Bytes,
    pub replicas: Vec<BrokerSlot>,
    /// Whether the partition may move just to even out the load.
    pub is_healthy: bool,
}

impl<'a> Assignment<'a> {
    pub fn new(layout: &'a Layout) -> Assignment<'a> {
        let mut brokers = broker_states(layout);
        let partitions = partition_states(layout, &brokers);
        for partition in &partitions {
            partition.replicas.iter().for_each(|broker| brokers[broker.0].load.add(partition));
        }
        for broker in &mut brokers {
            let reserve = |free| (free + broker.load.bytes) * RESERVE_PERCENT / 100;
            broker.room = broker.room.map(|free| free - reserve(free));
        }
        Assignment { brokers, partitions }
    }

    pub fn brokers(&self) -> impl ExactSizeIterator<Item = BrokerSlot> + use<> {
        (0..self.brokers.len()).map(BrokerSlot)
    }

    pub fn partitions(&self) -> impl ExactSizeIterator<Item = PartitionSlot> + use<> {
        (0..self.partitions.len()).map(PartitionSlot)
    }

    /// Returns the partitions that match, the largest first. The small ones then fill the gaps.
    pub fn largest_first(&self, matches: impl Fn(&PartitionState) -> bool) -> Vec<PartitionSlot> {
        let mut slots: Vec<_> = self.partitions().filter(|slot| matches(&self[*slot])).collect();
        slots.sort_by_key(|slot| -self[*slot].size);
        slots
    }

    /// Marks the partitions that need no further move and whose replicas are all in sync or new.
    /// Moving any other partition could wait for a broker that is down.
    pub fn mark_healthy_partitions(&mut self) {
        for slot in self.partitions() {
            let PartitionState { original, size, ref replicas, .. } = self[slot];
            let is_healthy = |broker: &BrokerSlot| {
                let BrokerState { is_alive, placement, .. } = self[*broker];
                is_alive && placement != Placement::Draining && self.will_be_in_sync(slot, *broker)
            };
            let may_move = original.is_movable && original.leader.is_some();
            let has_factor = replicas.len() == original.replication_factor.max(1);
            if may_move && has_factor && replicas.iter().all(is_healthy) {
                self.partitions[slot.0].is_healthy = true;
                for broker in &self.partitions[slot.0].replicas {
                    self.brokers[broker.0].healthy.insert(slot);
                    self.brokers[broker.0].healthy_by_size.insert((size, slot));
                }
            }
        }
    }

    pub fn is_in_sync(&self, partition: PartitionSlot, broker: BrokerSlot) -> bool {
        self[partition].original.isr.contains(&self[broker].id)
    }

    /// Whether a replica on `broker` is in sync, or is new and so will be when its move ends.
    pub fn will_be_in_sync(&self, partition: PartitionSlot, broker: BrokerSlot) -> bool {
        self.is_in_sync(partition, broker) || self.needs_copy(partition, broker)
    }

    /// Whether a replica on `broker` must copy the whole partition.
    pub fn needs_copy(&self, partition: PartitionSlot, broker: BrokerSlot) -> bool {
        !self[partition].original.replicas.contains(&self[broker].id)
            && !self.is_in_sync(partition, broker)
    }

    /// Returns how many of `replicas`, other than `broker`, are in the rack of `broker`.
    pub fn rack_mates(&self, broker: BrokerSlot, replicas: &[BrokerSlot]) -> usize {
        let is_mate = |other: BrokerSlot| other != broker && self[other].rack == self[broker].rack;
        replicas.iter().filter(|other| is_mate(**other)).count()
    }

    /// Chooses the broker for one more replica beside `replicas`.
    pub fn best_target(
        &self,
        partition: PartitionSlot,
        replicas: &[BrokerSlot],
    ) -> Result<BrokerSlot, SkipReason> {
        let is_free = |broker: &BrokerSlot| {
            self[*broker].is_open()
                && !replicas.contains(broker)
                && self.will_be_in_sync(partition, *broker)
        };
        let mut free = self.brokers().filter(is_free).peekable();
        free.peek().ok_or(SkipReason::TooFewBrokers)?;
        let best = free.filter(|broker| self.has_room(partition, *broker)).min_by_key(|broker| {
            let load = &self[*broker].load;
            let cost = (self.rack_mates(*broker, replicas), self.needs_copy(partition, *broker));
            (cost, load.count, load.bytes, load.count_of_topic(&self[partition]))
        });
        let best = best.ok_or(SkipReason::NoSpace)?;
        let crowding = self.rack_mates(best, replicas);
        let is_better_but_down = |broker: BrokerSlot| {
            let BrokerState { has_rack, is_alive, placement, .. } = self[broker];
            has_rack
                && !is_alive
                && placement == Placement::Open
                && !replicas.contains(&broker)
                && self.rack_mates(broker, replicas) < crowding
        };
        // The partition would keep this replica long after the outage.
        if crowding > self.accepted_crowding(partition) && self.brokers().any(is_better_but_down) {
            return Err(SkipReason::RackDown);
        }
        Ok(best)
    }

    /// Returns how many rack mates a new replica may have without waiting for a better rack. The
    /// partition may refuse writes until a dead replica is replaced, so that waits only if it
    /// would crowd a rack more than now.
    fn accepted_crowding(&self, partition: PartitionSlot) -> usize {
        let replicas = &self[partition].replicas;
        let is_lost = |broker: &BrokerSlot| {
            !self[*broker].is_alive && self[*broker].placement == Placement::Draining
        };
        if !replicas.iter().any(is_lost) {
            return 0;
        }
        replicas.iter().map(|broker| self.rack_mates(*broker, replicas)).max().unwrap_or(0)
    }

    /// Whether the open broker `to` can take over the replica on `from`, with racks no worse.
    pub fn may_move(&self, partition: PartitionSlot, from: BrokerSlot, to: BrokerSlot) -> bool {
        let replicas = &self[partition].replicas;
        let keeps_racks = || {
            self[from].rack == self[to].rack
                || self.rack_mates(to, replicas) <= self.rack_mates(from, replicas)
        };
        !replicas.contains(&to)
            && keeps_racks()
            && self.will_be_in_sync(partition, to)
            && self.has_room(partition, to)
    }

    fn has_room(&self, partition: PartitionSlot, broker: BrokerSlot) -> bool {
        self[broker].room.is_none_or(|room| self[partition].size < room)
            || !self.needs_copy(partition, broker)
    }

    /// Repeats `step` until it succeeds for no pair of brokers, and returns whether it ever did.
    /// `step` gets a donor and an open receiver, the pair with the widest gap in `load` first.
    pub fn level<K: Ord>(
        &mut self,
        load: impl Fn(&Load) -> K,
        step: impl Fn(&mut Assignment, BrokerSlot, BrokerSlot) -> bool,
    ) -> bool {
        let mut brokers: Vec<_> = self.brokers().collect();
        // A failed step may have read all of a donor's partitions, so it waits for the next pass.
        let mut failed = BTreeSet::new();
        let (mut has_changed, mut has_pass_changed) = (false, false);
        loop {
            brokers.sort_by_key(|broker| (load(&self[*broker].load), *broker));
            let mut pairs = brokers.iter().enumerate().flat_map(|(rank, to)| {
                brokers[rank + 1..].iter().rev().map(move |from| (*from, *to))
            });
            let has_stepped = pairs.any(|(from, to)| {
                let is_worth_trying = self[to].is_open() && !failed.contains(&(from, to));
                let has_stepped = is_worth_trying && step(self, from, to);
                failed.extend((is_worth_trying && !has_stepped).then_some((from, to)));
                has_stepped
            });
            if has_stepped {
                (has_changed, has_pass_changed) = (true, true);
            } else if std::mem::take(&mut has_pass_changed) {
                failed.clear();
            } else {
                return has_changed;
            }
        }
    }

    /// Moves one replica. The new one comes last, and the step for leaders may then promote it.
    pub fn move_replica(&mut self, partition: PartitionSlot, from: BrokerSlot, to: BrokerSlot) {
        assert!(
            !self[partition].replicas.contains(&to),
            "the plan puts two replicas of one partition on a broker: {partition:?}, {to:?}"
        );
        let staying = self[partition].replicas.iter().copied().filter(|broker| *broker != from);
        self.set_replicas(partition, staying.chain([to]).collect());
    }

    pub fn set_replicas(&mut self, partition: PartitionSlot, replicas: Vec<BrokerSlot>) {
        assert!(
            self[partition].original.is_movable,
            "the plan reassigns a partition that must not move"
        );
        let before = std::mem::take(&mut self.partitions[partition.0].replicas);
        for broker in before.iter().filter(|broker| !replicas.contains(broker)) {
            self.brokers[broker.0].remove(partition, &self.partitions[partition.0]);
        }
        for broker in replicas.iter().filter(|broker| !before.contains(broker)) {
            assert!(
                self[*broker].is_open(),
                "the plan adds a replica to a broker that accepts none: {broker:?}"
            );
            let is_copy = self.needs_copy(partition, *broker);
            self.brokers[broker.0].add(partition, &self.partitions[partition.0], is_copy);
        }
        self.partitions[partition.0].replicas = replicas;
    }

    /// Whether the partition has other replicas or another preferred leader than in the layout.
    pub fn is_changed(&self, partition: PartitionSlot) -> bool {
        let PartitionState { original, replicas, .. } = &self[partition];
        let mut ids = replicas.iter().map(|broker| self[*broker].id);
        replicas.len() != original.replicas.len()
            || ids.clone().next() != original.replicas.first().copied()
            || ids.any(|id| !original.replicas.contains(&id))
    }

    pub fn has_changes(&self) -> bool {
        self.partitions().any(|partition| self.is_changed(partition))
    }

    /// Returns the difference from the layout.
    pub fn moves(&self) -> Vec<Move> {
        let changed = self.partitions().filter(|partition| self.is_changed(*partition));
        let mut moves: Vec<_> = changed.map(|partition| self.move_of(partition)).collect();
        moves.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        moves
    }

    fn move_of(&self, partition: PartitionSlot) -> Move {
        let PartitionState { original, replicas, .. } = &self[partition];
        let is_safe = replicas.iter().any(|broker| self.will_be_in_sync(partition, *broker));
        assert!(
            is_safe && original.leader.is_some(),
            "the plan reassigns a partition that has no leader or would keep no in-sync replica: \
             {original:?}"
        );
        let copies = replicas.iter().filter(|broker| self.needs_copy(partition, **broker)).count();
        Move {
            topic: original.topic.clone(),
            partition: original.index,
            from: original.replicas.clone(),
            to: replicas.iter().map(|broker| self[*broker].id).collect(),
            copied_bytes: original.size_bytes.saturating_mul(copies as u64),
        }
    }
}

impl Index<BrokerSlot> for Assignment<'_> {
    type Output = BrokerState;

    fn index(&self, slot: BrokerSlot) -> &BrokerState {
        &self.brokers[slot.0]
    }
}

impl<'a> Index<PartitionSlot> for Assignment<'a> {
    type Output = PartitionState<'a>;

    fn index(&self, slot: PartitionSlot) -> &PartitionState<'a> {
        &self.partitions[slot.0]
    }
}

impl BrokerState {
    /// Whether the broker takes new replicas.
    pub fn is_open(&self) -> bool {
        self.is_alive && self.placement == Placement::Open
    }

    fn add(&mut self, slot: PartitionSlot, partition: &PartitionState, is_copy: bool) {
        self.load.add(partition);
        if partition.is_healthy {
            self.healthy.insert(slot);
            self.healthy_by_size.insert((partition.size, slot));
        }
        if is_copy {
            self.copied.insert(slot);
            self.room = self.room.map(|room| room - partition.size);
        }
    }

    fn remove(&mut self, slot: PartitionSlot, partition: &PartitionState) {
        self.load.remove(partition);
        self.healthy.remove(&slot);
        self.healthy_by_size.remove(&(partition.size, slot));
        if self.copied.remove(&slot) {
            self.room = self.room.map(|room| room + partition.size);
        }
    }
}

/// Returns the registered brokers and those that only a replica names, ordered by id.
fn broker_states(layout: &Layout) -> Vec<BrokerState> {
    let mut brokers: BTreeMap<BrokerId, Option<&Broker>> =
        layout.brokers.iter().map(|broker| (broker.id, Some(broker))).collect();
    for id in layout.partitions.iter().flat_map(|partition| &partition.replicas) {
        brokers.entry(*id).or_default();
    }
    let mut racks = BTreeMap::new();
    let states = brokers.into_iter().map(|(id, broker)| {
        let next_rack = racks.len();
        BrokerState {
            id,
            rack: *racks.entry(broker.and_then(|it| it.rack.as_ref())).or_insert(next_rack),
            has_rack: broker.is_some_and(|it| it.rack.is_some()),
            is_alive: broker.is_some_and(|it| it.is_alive),
            placement: broker.map_or(Placement::Open, |it| it.placement),
            room: broker.and_then(|it| it.free_bytes).map(Bytes::from),
            load: Load::default(),
            healthy: BTreeSet::new(),
            healthy_by_size: BTreeSet::new(),
            copied: BTreeSet::new(),
        }
    });
    states.collect()
}

fn partition_states<'a>(layout: &'a Layout, brokers: &[BrokerState]) -> Vec<PartitionState<'a>> {
    let names: BTreeSet<&str> = layout.partitions.iter().map(|it| it.topic.as_str()).collect();
    let topics: BTreeMap<&str, usize> = names.into_iter().zip(0..).collect();
    let slot = |id: &BrokerId| {
        let position = brokers.binary_search_by_key(id, |broker| broker.id);
        BrokerSlot(position.expect("every replica's broker must be known to the balancer"))
    };
    let state = |original: &'a Partition| PartitionState {
        original,
        topic: topics[original.topic.as_str()],
        size: original.size_bytes.into(),
        replicas: original.replicas.iter().map(slot).collect(),
        is_healthy: false,
    };
    let mut partitions: Vec<_> = layout.partitions.iter().map(state).collect();
    partitions.sort_by_cached_key(|it| scramble(it.topic as u32, it.original.index as u32));
    partitions
}

/// Maps each pair to a different number that looks random. This is the finalizer of SplitMix64.
pub(crate) fn scramble(high: u32, low: u32) -> u64 {
    let mut bits = (u64::from(high) << 32) | u64::from(low);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}
