//! Evens out the bytes per broker without making the replica counts less even.
//!
//! Sizes change all the time. So it takes a clearly wider gap to start than to go on, and a small
//! change in the sizes of a balanced cluster starts nothing.

use crate::{
    assignment::{Assignment, BrokerSlot, PartitionSlot},
    load::Bytes,
};

/// Two brokers count as even if their bytes differ by at most this share of the fuller one's.
const TOLERANCE_PERCENT: Bytes = 5;
/// The tolerance between brokers that hold little.
const TOLERANCE_BYTES_MIN: Bytes = 16 << 20;

/// What an exchange must achieve to be worth its copies.
#[derive(Debug, Clone, Copy)]
struct Threshold {
    /// How many tolerances are subtracted from a gap before it is judged.
    ignored_tolerances: Bytes,
    /// An exchange shifts at least one part in this many of the donor's replica, and of its average
    /// replica.
    shifted_parts: Bytes,
}

const TO_START: Threshold = Threshold { ignored_tolerances: 1, shifted_parts: 3 };
const TO_GO_ON: Threshold = Threshold { ignored_tolerances: 0, shifted_parts: 4 };

/// A large replica for the receiver, and a small one for the donor in return.
#[derive(Debug, Clone, Copy)]
struct Exchange {
    large: PartitionSlot,
    /// `None` if the donor has more replicas than the receiver.
    small: Option<PartitionSlot>,
}

/// Whether the bytes differ enough to start moving replicas for that reason alone.
pub(crate) fn are_uneven(assignment: &Assignment) -> bool {
    let mut receivers = assignment.brokers().filter(|broker| assignment[*broker].is_open());
    receivers.any(|to| {
        assignment.brokers().any(|from| find_exchange(assignment, from, to, TO_START).is_some())
    })
}

/// Exchanges replicas for as long as that narrows a gap. Returns whether it changed anything.
pub(crate) fn level(assignment: &mut Assignment) -> bool {
    assignment.level(|load| load.bytes, exchange)
}

fn exchange(assignment: &mut Assignment, from: BrokerSlot, to: BrokerSlot) -> bool {
    let Some(Exchange { large, small }) = find_exchange(assignment, from, to, TO_GO_ON) else {
        return false;
    };
    assignment.move_replica(large, from, to);
    if let Some(small) = small {
        assignment.move_replica(small, to, from);
    }
    true
}

fn find_exchange(
    assignment: &Assignment,
    from: BrokerSlot,
    to: BrokerSlot,
    threshold: Threshold,
) -> Option<Exchange> {
    let (donor, receiver) = (&assignment[from], &assignment[to]);
    let tolerance = (donor.load.bytes * TOLERANCE_PERCENT / 100).max(TOLERANCE_BYTES_MIN);
    let gap = donor.load.bytes - receiver.load.bytes - tolerance * threshold.ignored_tolerances;
    if gap <= tolerance {
        return None;
    }
    let small = match donor.load.count > receiver.load.count {
        true => None,
        false if !donor.is_open() => return None,
        false => {
            let mut ascending = receiver.healthy_by_size.iter().map(|(_, partition)| *partition);
            Some(ascending.find(|partition| assignment.may_move(*partition, to, from))?)
        }
    };
    let returned = small.map_or(0, |partition| assignment[partition].size);
    let average = donor.load.bytes / Bytes::from(donor.load.count);
    let parts = threshold.shifted_parts;
    let shift_min = (returned / (parts - 1)).max(average / parts).max(1);
    // Half of the gap closes it. Three quarters still halve it.
    let [min, ideal, max] = [shift_min, gap / 2, gap * 3 / 4].map(|shift| returned + shift);
    let large = nearest_in_size(assignment, (from, to), ideal, (min, max))?;
    Some(Exchange { large, small })
}

/// Returns the replica that can move and whose size is nearest to `ideal`, within the bounds.
fn nearest_in_size(
    assignment: &Assignment,
    (from, to): (BrokerSlot, BrokerSlot),
    ideal: Bytes,
    (min, max): (Bytes, Bytes),
) -> Option<PartitionSlot> {
    let by_size = &assignment[from].healthy_by_size;
    let may_move = |(_, slot): &&(Bytes, PartitionSlot)| assignment.may_move(*slot, from, to);
    let middle = (ideal.max(min), PartitionSlot(0));
    let smaller = by_size.range(..middle).rev().take_while(|(size, _)| *size >= min).find(may_move);
    let larger = by_size.range(middle..).take_while(|(size, _)| *size <= max).find(may_move);
    let nearest = smaller.into_iter().chain(larger).min_by_key(|(size, _)| (size - ideal).abs());
    nearest.map(|(_, partition)| *partition)
}
