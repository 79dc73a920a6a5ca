//! What holds for the plans of random clusters. Each failure names its seed.

use std::{collections::BTreeSet, ops::Range};

use tidelog_types::BrokerId;

use super::{GIB, applied, brokers, bytes, copied_bytes, counts, gap, leaders, partition, stop};
use crate::{Goal, Layout, Move, Partition, Placement, Plan, Skipped, assignment::scramble, plan};

const SEEDS: Range<u32> = 0..300;

struct Random {
    seed: u32,
    calls: u32,
}

impl Random {
    fn new(seed: u32) -> Random {
        Random { seed, calls: 0 }
    }

    fn below(&mut self, end: usize) -> usize {
        self.calls += 1;
        (scramble(self.seed, self.calls) % end as u64) as usize
    }

    /// Returns a cluster whose replicas are on random ones of its first `used` brokers. Topics
    /// differ in size by a factor of up to 16, and their partitions by 2.
    fn layout(&mut self, racks: &str, used: usize, topics: usize, partitions: i32) -> Layout {
        let mut layout = Layout { brokers: brokers(racks), partitions: Vec::new() };
        for topic in 0..topics {
            let (factor, size) = (1 + self.below(used.min(3)), GIB << self.below(5));
            for index in 0..partitions {
                let mut free: Vec<_> = layout.brokers[..used].iter().map(|it| it.id).collect();
                let replicas = (0..factor).map(|_| free.remove(self.below(free.len()))).collect();
                let size = size + size * self.below(100) as u64 / 100;
                layout.partitions.push(partition(&format!("t{topic}"), index, replicas, size));
            }
        }
        layout
    }

    /// Returns a small cluster with any racks, broker states and replication factors.
    fn troubled_layout(&mut self) -> Layout {
        let (count, rack_count) = (1 + self.below(8), 1 + self.below(4));
        let racks: String =
            (0..count).map(|_| ['-', 'a', 'b', 'c'][self.below(rack_count)]).collect();
        let (used, topics, partitions) = (1 + self.below(count), self.below(8), self.below(12));
        let mut layout = self.layout(&racks, used, topics, 1 + partitions as i32);
        for position in 0..count {
            match self.below(12) {
                0 | 1 => layout.brokers[position].placement = Placement::Draining,
                2 => layout.brokers[position].placement = Placement::Cordoned,
                _ => {}
            }
            if self.below(8) == 0 {
                stop(&mut layout, BrokerId(position as i32 + 1));
            }
        }
        for partition in &mut layout.partitions {
            match self.below(20) {
                0 => partition.is_movable = false,
                1 | 2 => partition.replication_factor = 1 + self.below(4),
                3 => partition.isr.truncate(1),
                4 => partition.size_bytes *= self.below(30) as u64,
                _ => {}
            }
        }
        layout
    }
}

fn assert_move_is_allowed(layout: &Layout, planned: &Move, seed: u32) {
    let is_it = |it: &&Partition| it.topic == planned.topic && it.index == planned.partition;
    let partition = layout.partitions.iter().find(is_it).expect("a partition of the layout");
    let added: Vec<_> = planned.to.iter().filter(|id| !planned.from.contains(id)).collect();
    let mut targets = layout.brokers.iter().filter(|broker| added.contains(&&broker.id));
    let keeps_records = !added.is_empty() || planned.to.iter().any(|id| partition.isr.contains(id));
    let rules = [
        partition.is_movable && partition.leader.is_some(),
        keeps_records,
        targets.all(|broker| broker.is_alive && broker.placement == Placement::Open),
        BTreeSet::from_iter(&planned.to).len() == planned.to.len(),
        planned.to.len() == partition.replication_factor,
        planned.copied_bytes == partition.size_bytes * added.len() as u64,
    ];
    assert_eq!(rules, [true; 6], "seed {seed}: {planned:?} of {partition:?}");
}

/// Returns the bytes that the plan copies to one broker.
fn bytes_copied_to(plan: &Plan, id: BrokerId) -> u64 {
    let size = |it: &Move| {
        it.copied_bytes / it.to.iter().filter(|id| !it.from.contains(id)).count() as u64
    };
    plan.moves.iter().filter(|it| it.to.contains(&id) && !it.from.contains(&id)).map(size).sum()
}

#[test]
fn every_move_is_allowed_and_every_required_move_is_planned_or_skipped() {
    for (seed, goal) in SEEDS.flat_map(|seed| [(seed, Goal::Required), (seed, Goal::Balanced)]) {
        let mut random = Random::new(seed);
        let mut layout = random.troubled_layout();
        for broker in &mut layout.brokers {
            broker.free_bytes = (random.below(3) == 0).then(|| random.below(100) as u64 * GIB);
        }
        let plan = plan(&layout, goal);
        plan.moves.iter().for_each(|planned| assert_move_is_allowed(&layout, planned, seed));
        for (broker, used) in layout.brokers.iter().zip(bytes(&layout)) {
            let room = broker.free_bytes.map(|free| free.saturating_sub((free + used) / 10));
            assert!(bytes_copied_to(&plan, broker.id) <= room.unwrap_or(u64::MAX), "seed {seed}");
        }
        let is_draining =
            |id: &BrokerId| layout.brokers[id.0 as usize - 1].placement == Placement::Draining;
        let mut unfinished = applied(&layout, &plan).partitions;
        unfinished.retain(|it| {
            it.is_movable
                && (it.replicas.len() != it.replication_factor
                    || it.replicas.iter().any(is_draining))
        });
        let unfinished: Vec<_> = unfinished.iter().map(|it| (&it.topic, it.index)).collect();
        let skipped: Vec<_> = plan.skipped.iter().map(|it| (&it.topic, it.partition)).collect();
        assert_eq!(skipped, unfinished, "seed {seed}");
    }
}

#[test]
fn the_order_of_a_layout_does_not_change_its_plan() {
    for seed in SEEDS {
        let layout = Random::new(seed).troubled_layout();
        let mut reversed = layout.clone();
        reversed.brokers.reverse();
        reversed.partitions.reverse();
        assert_eq!(plan(&layout, Goal::Balanced), plan(&reversed, Goal::Balanced), "seed {seed}");
    }
}

#[test]
fn a_second_plan_is_empty_even_if_sizes_have_changed_a_little() {
    for (seed, goal) in SEEDS.flat_map(|seed| [(seed, Goal::Required), (seed, Goal::Balanced)]) {
        let mut random = Random::new(seed);
        let layout = random.troubled_layout();
        let first = plan(&layout, goal);
        let mut after = applied(&layout, &first);
        assert_eq!(plan(&after, goal).moves, [], "seed {seed}");
        if copied_bytes(&first) > 0 {
            for partition in &mut after.partitions {
                partition.size_bytes =
                    partition.size_bytes / 1000 * (990 + random.below(21) as u64);
            }
            assert_eq!(plan(&after, goal).moves, [], "seed {seed}, with other sizes");
        }
    }
}

#[test]
fn each_partition_ends_in_as_many_racks_as_it_can() {
    for seed in SEEDS {
        let mut random = Random::new(seed);
        let racks = ["aabb", "abcabc", "aaabc", "aabbccd"][random.below(4)];
        let layout = random.layout(racks, racks.len() - 1, 4, 6);
        for partition in applied(&layout, &plan(&layout, Goal::Balanced)).partitions {
            let used = partition.replicas.iter().map(|id| racks.as_bytes()[id.0 as usize - 1]);
            let possible = BTreeSet::from_iter(racks.bytes()).len().min(partition.replicas.len());
            assert_eq!(BTreeSet::from_iter(used).len(), possible, "seed {seed}: {partition:?}");
        }
    }
}

#[test]
fn a_new_replica_crowds_a_rack_only_if_no_open_broker_of_any_state_is_in_an_emptier_one() {
    let mut checked = 0;
    for seed in SEEDS {
        let mut layout = Random::new(seed).troubled_layout();
        layout.brokers.iter_mut().for_each(|it| _ = it.rack.get_or_insert("d".to_owned()));
        let rack = |id: &BrokerId| &layout.brokers[id.0 as usize - 1].rack;
        let plan = plan(&layout, Goal::Required);
        for planned in &plan.moves {
            let is_it =
                |it: &Skipped| it.topic == planned.topic && it.partition == planned.partition;
            if plan.skipped.iter().any(is_it) {
                continue;
            }
            let share = |id: &BrokerId| planned.to.iter().filter(|it| rack(it) == rack(id)).count();
            let open = layout.brokers.iter().filter(|it| it.placement == Placement::Open);
            let unused = open.map(|it| it.id).filter(|id| !planned.to.contains(id));
            // A replica that is behind is no target, because no move waits for it.
            let emptiest =
                unused.filter(|id| !planned.from.contains(id)).map(|id| share(&id)).min();
            // The replacement of a dead replica may crowd a rack as much as one was before.
            let is_lost = |id: &BrokerId| {
                let broker = &layout.brokers[id.0 as usize - 1];
                !broker.is_alive && broker.placement == Placement::Draining
            };
            let before = |id| planned.from.iter().filter(|it| rack(it) == rack(id)).count();
            let accepted = match planned.from.iter().any(is_lost) {
                true => planned.from.iter().map(before).max().unwrap_or(0),
                false => 0,
            };
            for added in planned.to.iter().filter(|id| !planned.from.contains(id)) {
                assert!(
                    emptiest.is_none_or(|it| share(added) <= accepted.max(it + 1)),
                    "seed {seed}: {planned:?}"
                );
                checked += 1;
            }
        }
    }
    assert!(checked > 500, "{checked}");
}

/// Asserts that `layout` becomes even, and returns the copied bytes in percent of the minimum: what
/// the brokers below the mean lack.
fn balance(layout: &Layout, seed: u32) -> u64 {
    let plan = plan(layout, Goal::Balanced);
    let after = applied(layout, &plan);
    let mean = bytes(layout).iter().sum::<u64>() / layout.brokers.len() as u64;
    assert!(gap(&counts(&after)) <= 1, "seed {seed}: {:?}", counts(&after));
    assert!(gap(&leaders(&after)) <= 1, "seed {seed}: {:?}", leaders(&after));
    assert!(gap(&bytes(&after)) <= mean / 10, "seed {seed}: {:?}", bytes(&after));
    let lacking = bytes(layout).into_iter().map(|bytes| mean.saturating_sub(bytes));
    copied_bytes(&plan) * 100 / lacking.sum::<u64>()
}

#[test]
fn new_brokers_get_their_share_with_hardly_more_copies_than_the_minimum() {
    for seed in SEEDS.take(60) {
        let mut random = Random::new(seed);
        let (old, new) = (3 + random.below(4), 1 + random.below(3));
        let layout = random.layout(&"-".repeat(old + new), old, 12, 24);
        let percent = balance(&layout, seed);
        assert!(percent <= 115, "seed {seed}: {percent} % of the minimum");
    }
}

#[test]
fn draining_copies_only_the_replicas_of_that_broker() {
    for seed in SEEDS.take(60) {
        let mut layout = Random::new(seed).layout("------", 6, 12, 24);
        layout = applied(&layout, &plan(&layout, Goal::Balanced));
        layout.brokers[0].placement = Placement::Draining;
        let plan = plan(&layout, Goal::Required);
        assert_eq!(copied_bytes(&plan), bytes(&layout)[0], "seed {seed}");
        let counts = counts(&applied(&layout, &plan));
        assert!(counts[0] == 0 && gap(&counts[1..]) <= 3, "seed {seed}: {counts:?}");
    }
}

#[test]
#[ignore = "balancing 100,000 partitions is slow"]
fn a_cluster_of_100_000_partitions_and_30_brokers_is_balanced() {
    let layout = Random::new(0).layout(&"-".repeat(30), 27, 1000, 100);
    assert!(balance(&layout, 0) <= 105);
}
