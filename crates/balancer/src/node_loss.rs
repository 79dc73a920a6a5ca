//! What the loss of several nodes, such as a rack, does to a partition or to the metadata quorum.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::BrokerId;

/// With fewer racks, one of them has most of the voters, and most of any three replicas.
const SAFE_RACKS_MIN: usize = 3;

/// What is left of a partition or of the quorum after a loss, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LossEffect {
    /// Writes continue.
    Survives,
    /// Some replicas or voters remain, but too few for a write.
    StopsWrites,
    /// No replica or voter remains.
    Offline,
}

/// A node's rack and role.
#[derive(Debug, Clone, Copy)]
pub struct RackMember<'a> {
    /// The node's id.
    pub id: BrokerId,
    /// The node's `broker.rack`.
    pub rack: Option<&'a str>,
    /// Whether the node can have replicas, unlike one that is only a controller.
    pub is_broker: bool,
}

/// The racks of all registered nodes, whether they are up, down or cordoned.
#[derive(Debug)]
pub struct Racks<'a> {
    names: Vec<&'a str>,
    /// Each node's position in `names`. No rack's loss affects a node without a rack.
    positions: BTreeMap<BrokerId, usize>,
    /// The number of brokers in each rack. As in placement, those without one count as one rack.
    broker_counts: Vec<usize>,
}

/// The rack that has the most of some nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RackShare<'a> {
    /// The rack's name.
    pub rack: &'a str,
    /// How many of the nodes it has. At least two.
    pub nodes: usize,
}

/// A rack whose loss harms a partition more than the loss of one node does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RackRisk<'a> {
    /// The rack's name.
    pub rack: &'a str,
    /// What its loss does.
    pub effect: LossEffect,
    /// Whether the same number of replicas would fare better on other registered brokers.
    pub is_avoidable: bool,
}

impl LossEffect {
    /// Judges a partition that has `remaining` in-sync replicas after a loss.
    #[must_use]
    pub fn on_partition(remaining: usize, min_isr: usize) -> LossEffect {
        match remaining {
            0 => LossEffect::Offline,
            _ if remaining < min_isr => LossEffect::StopsWrites,
            _ => LossEffect::Survives,
        }
    }

    /// Judges a quorum of `voters`, of which `remaining` work after a loss.
    #[must_use]
    pub fn on_quorum(remaining: usize, voters: usize) -> LossEffect {
        LossEffect::on_partition(remaining, voters / 2 + 1)
    }
}

impl<'a> Racks<'a> {
    /// Groups the nodes by their racks.
    pub fn new(nodes: impl IntoIterator<Item = RackMember<'a>>) -> Racks<'a> {
        let nodes = Vec::from_iter(nodes);
        let names = Vec::from_iter(BTreeSet::from_iter(nodes.iter().filter_map(|node| node.rack)));
        let mut positions = BTreeMap::new();
        let mut broker_counts = vec![0; names.len() + 1];
        for node in nodes {
            let position = names.iter().position(|name| Some(*name) == node.rack);
            if let Some(position) = position {
                positions.insert(node.id, position);
            }
            broker_counts[position.unwrap_or(names.len())] += usize::from(node.is_broker);
        }
        Racks { names, positions, broker_counts }
    }

    /// Whether there are enough racks for a cluster to survive the loss of any one of them.
    #[must_use]
    pub fn are_enough(&self) -> bool {
        self.names.len() >= SAFE_RACKS_MIN
    }

    /// Returns the rack whose loss leaves these voters without a majority. A sole voter has none.
    pub fn quorum_risk(
        &self,
        voters: impl ExactSizeIterator<Item = BrokerId> + Clone,
    ) -> Option<RackShare<'a>> {
        let count = voters.len();
        let share = self.largest_share(voters)?;
        (LossEffect::on_quorum(count - share.nodes, count) != LossEffect::Survives).then_some(share)
    }

    /// Returns the rack whose loss stops a partition, if all its replicas are in sync before.
    ///
    /// It returns nothing that the operator has chosen: what the loss of one node does too, and
    /// what no placement avoids in a cluster with too few racks.
    pub fn partition_risk(
        &self,
        replicas: impl ExactSizeIterator<Item = BrokerId> + Clone,
        min_isr: usize,
    ) -> Option<RackRisk<'a>> {
        let factor = replicas.len();
        let share = self.suspect_share(replicas)?;
        let effect_of = |lost: usize| LossEffect::on_partition(factor - lost, min_isr);
        let effect = effect_of(share.nodes);
        let is_avoidable = effect_of(self.smallest_share(factor)) < effect;
        let is_risk = effect_of(1) < effect && (is_avoidable || self.are_enough());
        is_risk.then_some(RackRisk { rack: share.rack, effect, is_avoidable })
    }

    /// Whether [`Racks::partition_risk`] can find a risk for any `min_isr`. It allocates nothing,
    /// so a caller can skip most partitions before it looks up their settings.
    pub fn is_suspect(&self, replicas: impl ExactSizeIterator<Item = BrokerId> + Clone) -> bool {
        self.suspect_share(replicas).is_some()
    }

    /// Returns how many of `factor` evenly placed replicas these brokers can have at most.
    #[must_use]
    pub fn most_replicas_on(&self, brokers: &[BrokerId], factor: usize) -> usize {
        let mut by_rack: BTreeMap<Option<&usize>, usize> = BTreeMap::new();
        for id in brokers {
            *by_rack.entry(self.positions.get(id)).or_default() += 1;
        }
        let share = self.smallest_share(factor);
        by_rack.values().map(|count| share.min(*count)).sum::<usize>().min(factor)
    }

    fn suspect_share(
        &self,
        replicas: impl ExactSizeIterator<Item = BrokerId> + Clone,
    ) -> Option<RackShare<'a>> {
        let has_shared_rack = self.positions.len() > self.names.len();
        if self.names.len() < 2 || !has_shared_rack {
            return None;
        }
        let factor = replicas.len();
        let share = self.largest_share(replicas)?;
        (self.are_enough() || share.nodes > self.smallest_share(factor)).then_some(share)
    }

    fn largest_share(
        &self,
        mut ids: impl Iterator<Item = BrokerId> + Clone,
    ) -> Option<RackShare<'a>> {
        let mut largest: Option<RackShare> = None;
        while let Some(id) = ids.next() {
            let Some(position) = self.positions.get(&id) else { continue };
            let mates = ids.clone().filter(|other| self.positions.get(other) == Some(position));
            let nodes = 1 + mates.count();
            if nodes > largest.map_or(1, |share| share.nodes) {
                largest = Some(RackShare { rack: self.names[*position], nodes });
            }
        }
        largest
    }

    /// Returns how many of `factor` replicas the fullest rack has in the most even placement.
    fn smallest_share(&self, factor: usize) -> usize {
        let room = |share: usize| self.broker_counts.iter().map(|it| share.min(*it)).sum::<usize>();
        (1..factor).find(|share| room(*share) >= factor).unwrap_or(factor)
    }
}

#[cfg(test)]
mod tests {
    use super::{
        LossEffect::{Offline, StopsWrites},
        *,
    };

    /// Each character is the rack of one node, from 1 on. `-` is none, and `C` a controller's.
    fn racks(text: &str) -> Racks<'_> {
        Racks::new((0..text.len()).map(|index| RackMember {
            id: BrokerId(index as i32 + 1),
            rack: Some(&text[index..=index]).filter(|rack| *rack != "-"),
            is_broker: &text[index..=index] != "C",
        }))
    }

    fn ids(digits: &str) -> impl ExactSizeIterator<Item = BrokerId> + Clone {
        digits.bytes().map(|digit| BrokerId((digit - b'0').into()))
    }

    #[test]
    fn a_partition_is_at_risk_unless_the_operator_has_chosen_that() {
        for (nodes, replicas, min_isr, expected) in [
            ("aabbcc", "135", 2, None),
            ("aabbcc", "312", 2, Some(("a", StopsWrites, true))),
            ("aabbcc", "123", 1, None),
            ("aabbcc", "34", 1, Some(("b", Offline, true))),
            ("aabbcc", "1235", 2, None),
            ("aabbcc", "1235", 3, Some(("a", StopsWrites, false))),
            // The loss of one node does the same.
            ("aabbcc", "1", 1, None),
            ("aabbcc", "123", 3, None),
            // Too few racks.
            ("---", "123", 2, None),
            ("aaa", "123", 2, None),
            ("aa--", "123", 2, None),
            ("aabb", "123", 2, None),
            ("aaab", "123", 2, Some(("a", Offline, true))),
            ("aaabb", "1234", 2, Some(("a", StopsWrites, true))),
            // The third rack has only a controller.
            ("aabbC", "123", 2, Some(("a", StopsWrites, false))),
            ("aabbC", "1234", 2, None),
            // Broker 9 is not registered.
            ("abc", "129", 2, None),
        ] {
            let risk = racks(nodes).partition_risk(ids(replicas), min_isr);
            let found = risk.map(|risk| (risk.rack, risk.effect, risk.is_avoidable));
            assert_eq!(found, expected, "{nodes}, {replicas}, {min_isr}");
        }
    }

    #[test]
    fn the_quorum_is_at_risk_if_one_rack_has_half_of_several_voters() {
        for (nodes, voters, expected) in [
            ("abc", "123", None),
            ("abc", "1", None),
            ("---", "123", None),
            ("aba", "123", Some(("a", 2))),
            ("abbc", "1234", Some(("b", 2))),
            ("aabbc", "12345", None),
            ("abccc", "12345", Some(("c", 3))),
        ] {
            let found = racks(nodes).quorum_risk(ids(voters)).map(|it| (it.rack, it.nodes));
            assert_eq!(found, expected, "{nodes}, {voters}");
        }
    }
}
