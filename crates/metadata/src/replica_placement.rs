//! Rack-aware replica placement for new partitions. It is a pure function, so every node computes
//! the same result.

use std::collections::BTreeSet;

use tidelog_types::BrokerId;

/// The information about one broker that replica placement uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The broker.
    pub broker_id: BrokerId,
    /// The broker's rack. Brokers without a rack count as one rack.
    pub rack: Option<String>,
    /// Whether the broker may lead now. An inactive broker is used only as a follower, and only if
    /// no active one spreads the replicas over the racks as well.
    pub active: bool,
}

/// Why replicas cannot be placed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// The replication factor exceeds the number of registered brokers.
    #[error(
        "The target replication factor of {replication_factor} cannot be reached because only \
         {brokers} broker(s) are registered."
    )]
    TooFewBrokers {
        /// The requested replication factor.
        replication_factor: usize,
        /// The number of registered brokers.
        brokers: usize,
    },
    /// No broker is active, so none could lead.
    #[error("All brokers are currently fenced.")]
    NoneActive,
}

/// Returns the replicas for `partitions` new partitions, each with the preferred leader first.
///
/// Leaders are assigned round-robin over the active brokers, alternating racks, starting at index
/// `first`. `first` advances with each partition in the cluster, so that small topics are spread
/// too. Each follower goes to a rack with the fewest of the partition's replicas, also to one that
/// is down, as long as `min_isr` replicas can be active. A leader's followers differ from round to
/// round, so that a failed broker's load is spread over many brokers.
///
/// # Errors
/// If there are too few brokers.
pub fn place_replicas(
    candidates: &[Candidate],
    partitions: usize,
    replication_factor: usize,
    min_isr: usize,
    first: usize,
) -> Result<Vec<Vec<BrokerId>>, PlacementError> {
    assert!(replication_factor > 0, "invalid replication factor {replication_factor}");
    let brokers = candidates.len();
    if replication_factor > brokers {
        return Err(PlacementError::TooFewBrokers { replication_factor, brokers });
    }
    let active = interleave_racks(candidates.iter().filter(|c| c.active).collect());
    if active.is_empty() {
        return Err(PlacementError::NoneActive);
    }
    let mut inactive = Vec::from_iter(candidates.iter().filter(|c| !c.active));
    inactive.sort_by_key(|broker| (&broker.rack, broker.broker_id));
    let replicas_of = |turn| replicas(&active, &inactive, replication_factor, min_isr, turn);
    Ok((first..first + partitions).map(replicas_of).collect())
}

/// Orders brokers so that adjacent ones are in different racks where possible.
fn interleave_racks(mut brokers: Vec<&Candidate>) -> Vec<&Candidate> {
    brokers.sort_by_key(|broker| (&broker.rack, broker.broker_id));
    let mut racks: Vec<&[&Candidate]> = brokers.chunk_by(|a, b| a.rack == b.rack).collect();
    let mut interleaved = Vec::with_capacity(brokers.len());
    while interleaved.len() < brokers.len() {
        for rack in &mut racks {
            if let Some((next, rest)) = rack.split_first() {
                interleaved.push(*next);
                *rack = rest;
            }
        }
    }
    interleaved
}

/// Chooses the replicas of one partition. `inactive` is ordered by rack.
fn replicas(
    active: &[&Candidate],
    inactive: &[&Candidate],
    replication_factor: usize,
    min_isr: usize,
    turn: usize,
) -> Vec<BrokerId> {
    let leader = turn % active.len();
    let shift = (turn / active.len()) % active.len().saturating_sub(1).max(1);
    let others = active.len() - 1;
    let followers = (0..others).map(|n| active[(leader + 1 + (shift + n) % others) % active.len()]);
    let mut remaining = Vec::from_iter(followers);
    for rack in inactive.chunk_by(|a, b| a.rack == b.rack) {
        remaining.extend(rack.iter().cycle().skip(turn % rack.len()).take(rack.len()));
    }

    let mut chosen = vec![active[leader]];
    while chosen.len() < replication_factor {
        let active_count = chosen.iter().filter(|broker| broker.active).count();
        let must_be_active = active_count + (replication_factor - chosen.len()) <= min_isr;
        // Of equal candidates the first wins, and the active ones come first.
        let best = (0..remaining.len()).min_by_key(|index| {
            let candidate = remaining[*index];
            let rack_mates = chosen.iter().filter(|broker| broker.rack == candidate.rack).count();
            (must_be_active && !candidate.active, rack_mates)
        });
        chosen.push(remaining.remove(best.expect("there must be a broker for each replica")));
    }
    let chosen = Vec::from_iter(chosen.iter().map(|broker| broker.broker_id));
    let distinct: BTreeSet<_> = chosen.iter().collect();
    assert_eq!(distinct.len(), chosen.len(), "a replica assignment repeats a broker: {chosen:?}");
    chosen
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// The test cases, one per line: brokers as `id@rack` (with `!` if inactive), partitions,
    /// replication factor, minimum ISR size, start index, and the expected replicas.
    const CASES: &str = include_str!("../tests/data/placement.txt");

    #[test]
    fn replicas_are_placed_as_the_data_file_says() {
        for line in CASES.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
            let fields: Vec<_> = line.split('|').map(str::trim).collect();
            let [brokers, partitions, factor, min_isr, first, expected] = fields[..] else {
                panic!("six fields, not {line:?}");
            };
            let candidates: Vec<_> = brokers.split(' ').map(candidate).collect();
            let [partitions, factor, min_isr, first] =
                [partitions, factor, min_isr, first].map(|field| field.parse().unwrap());
            let placed = match place_replicas(&candidates, partitions, factor, min_isr, first) {
                Ok(placed) => placed.iter().map(|ids| join(ids)).collect::<Vec<_>>().join(" "),
                Err(error) => error.to_string(),
            };
            assert_eq!(placed, expected, "{line}");
        }
    }

    fn candidate(text: &str) -> Candidate {
        let (id, rack) = text.trim_start_matches('!').split_once('@').unwrap();
        Candidate {
            broker_id: BrokerId(id.parse().unwrap()),
            rack: (!rack.is_empty()).then(|| rack.to_owned()),
            active: !text.starts_with('!'),
        }
    }

    fn join(ids: &[BrokerId]) -> String {
        ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    fn candidates() -> impl Strategy<Value = Vec<Candidate>> {
        let broker = (prop::option::of("[a-c]"), prop::bool::weighted(0.7));
        prop::collection::vec(broker, 1..9).prop_map(|brokers| {
            let candidate =
                |(id, (rack, active))| Candidate { broker_id: BrokerId(id), rack, active };
            (0..).zip(brokers).map(candidate).collect()
        })
    }

    proptest! {
        #[test]
        fn leaders_are_active_and_even_and_partitions_are_writable_and_spread_over_all_racks(
            candidates in candidates(), partitions in 1_usize..50, factor in 1_usize..6,
            min_isr in 1_usize..4, first in 0_usize..1000,
        ) {
            let active: Vec<_> = candidates.iter().filter(|c| c.active).collect();
            let placed = match place_replicas(&candidates, partitions, factor, min_isr, first) {
                Ok(placed) => placed,
                Err(_) => {
                    prop_assert!(factor > candidates.len() || active.is_empty());
                    return Ok(());
                }
            };
            let mut leads: BTreeMap<BrokerId, usize> =
                active.iter().map(|c| (c.broker_id, 0)).collect();
            for replicas in &placed {
                prop_assert_eq!(replicas.len(), factor);
                *leads.get_mut(&replicas[0]).expect("a leader is active") += 1;
                let (used, unused): (Vec<&Candidate>, Vec<&Candidate>) =
                    candidates.iter().partition(|c| replicas.contains(&c.broker_id));
                let in_sync = used.iter().filter(|c| c.active).count();
                prop_assert!(in_sync >= min_isr.min(factor).min(active.len()));
                // No exchange of one broker improves the racks, or adds an active one for free.
                let share = |of: &Candidate| used.iter().filter(|c| c.rack == of.rack).count();
                for (from, to) in used.iter().flat_map(|a| unused.iter().map(move |b| (*a, *b))) {
                    let stops_writes = from.active && !to.active && in_sync <= min_isr;
                    prop_assert!(share(from) <= share(to) + 1 || stops_writes, "{:?}", used);
                    if !from.active && to.active {
                        let crowds_rack = from.rack != to.rack && share(to) >= share(from);
                        prop_assert!(crowds_rack, "{:?}", used);
                    }
                }
            }
            let (least, most) = (leads.values().min().unwrap(), leads.values().max().unwrap());
            prop_assert!(most - least <= 1, "{:?}", leads);
        }
    }
}
