//! Evens out the number of replicas per broker, with replicas whose sizes also even out the bytes.

use crate::{
    assignment::{Assignment, BrokerSlot, PartitionSlot, scramble},
    load::SAMPLE_MAX,
};

/// Moves replicas until no broker can give one to a broker that has two fewer.
pub(crate) fn level(assignment: &mut Assignment) {
    assignment.level(|load| (load.count, load.bytes), move_one);
}

fn move_one(assignment: &mut Assignment, from: BrokerSlot, to: BrokerSlot) -> bool {
    let (donor, receiver) = (&assignment[from].load, &assignment[to].load);
    if donor.count - receiver.count < 2 {
        return false;
    }
    let best = candidates(assignment, from, to).into_iter().min_by_key(|partition| {
        let copies = |broker| i8::from(assignment.needs_copy(*partition, broker));
        (copies(to) - copies(from), donor.misfit(receiver, &assignment[*partition]))
    });
    let Some(partition) = best else { return false };
    assignment.move_replica(partition, from, to);
    true
}

/// Returns a sample of the replicas that can move, which is empty only if none can. It includes
/// those nearest to the ideal size, and some that the plan has to copy anyway.
fn candidates(assignment: &Assignment, from: BrokerSlot, to: BrokerSlot) -> Vec<PartitionSlot> {
    let (donor, receiver) = (&assignment[from], &assignment[to]);
    let may_move = |partition: &PartitionSlot| {
        assignment[*partition].is_healthy && assignment.may_move(*partition, from, to)
    };
    // Each step starts elsewhere, so that it doesn't read what earlier steps have passed over.
    let start = scramble(donor.load.count as u32, receiver.load.count as u32);
    let start = PartitionSlot((start % assignment.partitions().len() as u64) as usize);
    let [any, copied] = [&donor.healthy, &donor.copied]
        .map(|partitions| partitions.range(start..).chain(partitions.range(..start)).copied());
    let ideal = (donor.load.ideal_size(&receiver.load), start);
    let smaller = donor.healthy_by_size.range(..ideal).rev().map(|(_, partition)| *partition);
    let larger = donor.healthy_by_size.range(ideal..).map(|(_, partition)| *partition);

    let mut sample: Vec<_> = any.filter(may_move).take(SAMPLE_MAX).collect();
    sample.extend(copied.take(SAMPLE_MAX).filter(may_move));
    sample.extend(smaller.take(SAMPLE_MAX).find(may_move));
    sample.extend(larger.take(SAMPLE_MAX).find(may_move));
    sample
}
