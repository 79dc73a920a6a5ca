//! Evens out the preferred leaders by reordering replicas, which copies nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::{
    Goal,
    assignment::{Assignment, BrokerSlot, PartitionSlot},
    load::{Load, SAMPLE_MAX},
};

/// A partition whose preferred leader may change. Those that move anyway come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    is_extra_move: bool,
    partition: PartitionSlot,
}

/// The partitions that one broker is the preferred leader of.
#[derive(Debug, Clone, Default)]
struct Leaderships {
    load: Load,
    /// For each follower, the partitions that it could lead instead. No set is empty.
    by_follower: BTreeMap<BrokerSlot, BTreeSet<Candidate>>,
}

/// Changes preferred leaders until no broker can pass one on to a broker that has two fewer,
/// directly or through others. [`Goal::Required`] changes only partitions that move anyway.
pub(crate) fn spread(assignment: &mut Assignment, goal: Goal) {
    let mut leaders = vec![Leaderships::default(); assignment.brokers().len()];
    for partition in assignment.partitions() {
        let Some(leader) = assignment[partition].replicas.first() else { continue };
        leaders[leader.0].load.add(&assignment[partition]);
        let is_extra_move = !assignment.is_changed(partition);
        if assignment[partition].is_healthy && (goal == Goal::Balanced || !is_extra_move) {
            leaders[leader.0].offer(assignment, Candidate { is_extra_move, partition });
        }
    }
    let mut donors: BTreeSet<_> = assignment.brokers().collect();
    while let Some(&donor) = donors.iter().max_by_key(|broker| leaders[broker.0].rank()) {
        match path_to_least_loaded(&leaders, donor) {
            Some(path) => {
                path.windows(2).for_each(|hop| hand_over(assignment, &mut leaders, hop[0], hop[1]));
            }
            // Later paths end at brokers with even fewer, so none helps this donor.
            None => _ = donors.remove(&donor),
        }
    }
}

/// Returns the shortest chain of handovers from `donor` to the least loaded broker that it
/// reaches, if that broker has at least two leaderships fewer.
fn path_to_least_loaded(leaders: &[Leaderships], donor: BrokerSlot) -> Option<Vec<BrokerSlot>> {
    let mut previous = vec![None; leaders.len()];
    let mut queue = VecDeque::from([donor]);
    let mut least = donor;
    while let Some(broker) = queue.pop_front() {
        if leaders[broker.0].load.count < leaders[least.0].load.count {
            least = broker;
        }
        for follower in leaders[broker.0].by_follower.keys() {
            if *follower != donor && previous[follower.0].is_none() {
                previous[follower.0] = Some(broker);
                queue.push_back(*follower);
            }
        }
    }
    let mut path: Vec<_> = std::iter::successors(Some(least), |next| previous[next.0]).collect();
    path.reverse();
    (leaders[donor.0].load.count - leaders[least.0].load.count >= 2).then_some(path)
}

fn hand_over(
    assignment: &mut Assignment,
    leaders: &mut [Leaderships],
    from: BrokerSlot,
    to: BrokerSlot,
) {
    let (donor, receiver) = (&leaders[from.0], &leaders[to.0]);
    let sample = donor.by_follower[&to].iter().take(SAMPLE_MAX).copied();
    let best = sample.min_by_key(|it| {
        (it.is_extra_move, donor.load.misfit(&receiver.load, &assignment[it.partition]))
    });
    let candidate = best.expect("a planned leader change must have an eligible partition");
    let partition = candidate.partition;
    leaders[from.0].withdraw(assignment, candidate);
    leaders[from.0].load.remove(&assignment[partition]);
    let mut replicas = assignment[partition].replicas.clone();
    replicas.sort_by_key(|broker| *broker != to);
    assignment.set_replicas(partition, replicas);
    leaders[to.0].load.add(&assignment[partition]);
    leaders[to.0].offer(assignment, candidate);
}

impl Leaderships {
    fn rank(&self) -> impl Ord + use<> {
        (self.load.count, self.load.bytes)
    }

    fn offer(&mut self, assignment: &Assignment, candidate: Candidate) {
        for follower in &assignment[candidate.partition].replicas[1..] {
            self.by_follower.entry(*follower).or_default().insert(candidate);
        }
    }

    fn withdraw(&mut self, assignment: &Assignment, candidate: Candidate) {
        for follower in &assignment[candidate.partition].replicas[1..] {
            let offered = self.by_follower.entry(*follower).or_default();
            offered.remove(&candidate);
            if offered.is_empty() {
                self.by_follower.remove(follower);
            }
        }
    }
}
