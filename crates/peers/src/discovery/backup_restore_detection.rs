//! Decides, from what all nodes report while the cluster has no controller, whether their data
//! directories were restored, and which node then becomes the controller.
//!
//! Pure. Only the responses of one round count.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use tidelog_types::BrokerId;

/// The origin of a data directory, as far as its node can tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provenance {
    /// Nothing indicates a restore. A file system snapshot looks like this at first.
    Original,
    /// A file system snapshot: the directory looked original, but other nodes, its new location or
    /// an operator showed that it was restored.
    Snapshot,
    /// The directory was restored by copying its files.
    Copy,
}

/// A summary of a node's on-disk state at startup. The node reports it until it sees a controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredState {
    /// Whether the directory was restored.
    pub provenance: Provenance,
    /// The cluster generation in the node's stored identity.
    pub generation: u32,
    /// The term of the last entry in the node's metadata log.
    pub last_term: u64,
    /// The index of the last entry in the metadata log; 0 if the node has no readable metadata.
    pub last_index: u64,
    /// The highest index that the node knows to be committed.
    pub commit_index: u64,
    /// The brokers that are registered in the node's metadata.
    pub brokers: Vec<BrokerId>,
    /// The brokers that vote; empty while the voters change.
    pub voters: Vec<BrokerId>,
}

/// The nodes of this cluster that responded in one round, this node included.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Survey {
    /// Nodes that have seen no controller since their start.
    pub waiting: BTreeMap<BrokerId, StoredState>,
    /// Nodes that have seen a controller, or that run a release which does not report its state.
    pub running: BTreeSet<BrokerId>,
}

impl Survey {
    /// Returns the node with the newest metadata, if every node registered in that metadata was
    /// restored.
    #[must_use]
    pub fn restore_leader(&self) -> Option<BrokerId> {
        let (leader, _) = self.newest_of_all()?;
        self.waiting.values().all(|node| node.provenance != Provenance::Original).then_some(leader)
    }

    /// Returns whether the directories that look original must be treated as file system snapshots.
    ///
    /// A majority of the voters always has every committed entry. If no majority does, the cluster
    /// was restored, and an original-looking directory proves nothing. The exception is a restore
    /// by file copy: a directory that is not a copy may then hold newer data, so an operator
    /// decides.
    #[must_use]
    pub fn shows_snapshots(&self) -> bool {
        let Some((_, newest)) = self.newest_of_all() else { return false };
        let is_intact = |id: &&BrokerId| {
            self.waiting.get(id).is_some_and(|node| {
                node.provenance == Provenance::Original && node.last_index >= newest.commit_index
            })
        };
        !newest.voters.is_empty()
            && newest.voters.iter().filter(is_intact).count() <= newest.voters.len() / 2
            && self.waiting.values().all(|node| node.provenance != Provenance::Copy)
    }

    /// Returns the node that an operator should make the sole voter: all nodes are present, too few
    /// are intact to elect a controller, and this intact one has the newest metadata.
    #[must_use]
    pub fn sole_voter_candidate(&self) -> Option<BrokerId> {
        let (_, newest) = self.newest_of_all()?;
        let mut intact = self.clone();
        intact.waiting.retain(|_, node| node.provenance == Provenance::Original);
        let votes = newest.voters.iter().filter(|id| intact.waiting.contains_key(id)).count();
        let lacks_majority = !newest.voters.is_empty() && votes <= newest.voters.len() / 2;
        let (id, node) = intact.newest()?;
        let is_newest = (node.generation, node.last_term, node.last_index)
            == (newest.generation, newest.last_term, newest.last_index);
        (lacks_majority && is_newest && !self.shows_snapshots()).then_some(id)
    }

    /// Nodes registered in the newest metadata that did not respond, or have no metadata.
    #[must_use]
    pub fn missing(&self) -> Vec<BrokerId> {
        let is_present = |id: &BrokerId| {
            self.running.contains(id)
                || self.waiting.get(id).is_some_and(|node| node.last_index > 0)
        };
        let registered = self.newest().into_iter().flat_map(|(_, newest)| &newest.brokers);
        registered.copied().filter(|id| !is_present(id)).collect()
    }

    /// Nodes whose directories were restored.
    #[must_use]
    pub fn restored(&self) -> Vec<BrokerId> {
        let nodes = self.waiting.iter();
        let restored = nodes.filter(|(_, node)| node.provenance != Provenance::Original);
        restored.map(|(id, _)| *id).collect()
    }

    /// Returns the node with the newest metadata, if every node registered in that metadata is also
    /// waiting for a controller.
    fn newest_of_all(&self) -> Option<(BrokerId, &StoredState)> {
        let is_complete = self.running.is_empty() && self.missing().is_empty();
        self.newest().filter(|(id, newest)| is_complete && newest.brokers.contains(id))
    }

    fn newest(&self) -> Option<(BrokerId, &StoredState)> {
        let nodes = self.waiting.iter().map(|(id, node)| (*id, node));
        nodes.max_by_key(|(id, node)| {
            (node.generation, node.last_term, node.last_index, node.commit_index, Reverse(*id))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Provenance::*, *};

    fn ids(ids: &[i32]) -> Vec<BrokerId> {
        ids.iter().copied().map(BrokerId).collect()
    }

    /// Returns the state of a node with voters 1, 2 and 3, whose whole log is committed.
    fn node(provenance: Provenance, last_index: u64) -> StoredState {
        StoredState {
            provenance,
            generation: 0,
            last_term: 1,
            last_index,
            commit_index: last_index,
            brokers: ids(&[1, 2, 3]),
            voters: ids(&[1, 2, 3]),
        }
    }

    fn survey(nodes: &[StoredState]) -> Survey {
        let waiting = (1..).map(BrokerId).zip(nodes.iter().cloned()).collect();
        Survey { waiting, running: BTreeSet::new() }
    }

    #[test]
    fn the_newest_metadata_leads_once_all_of_its_nodes_are_restored() {
        let copy = |last_index| node(Copy, last_index);
        let with_four = StoredState { brokers: ids(&[1, 2, 3, 4]), ..copy(9) };
        let without_three = StoredState { brokers: ids(&[1, 2]), ..copy(9) };
        let later_term = StoredState { last_term: 2, ..copy(3) };
        let later_generation = StoredState { generation: 1, ..copy(2) };
        for (nodes, leader, missing) in [
            (vec![copy(5), copy(9), copy(7)], Some(2), vec![]),
            (vec![copy(5), copy(5), node(Snapshot, 5)], Some(1), vec![]),
            (vec![copy(5), copy(9), later_term.clone()], Some(3), vec![]),
            (vec![copy(5), later_generation, later_term], Some(2), vec![]),
            (vec![copy(5), without_three], Some(2), vec![]),
            (vec![copy(5), copy(9)], None, vec![3]),
            (vec![copy(5), copy(9), copy(0)], None, vec![3]),
            (vec![copy(5), copy(7), with_four], None, vec![4]),
            (vec![node(Original, 5), copy(9), copy(7)], None, vec![]),
        ] {
            let survey = survey(&nodes);
            let expected = (leader.map(BrokerId), ids(&missing));
            assert_eq!((survey.restore_leader(), survey.missing()), expected, "{nodes:?}");
        }
    }

    #[test]
    fn nothing_is_restored_beside_a_node_that_has_seen_a_controller() {
        let mut survey = survey(&[node(Snapshot, 5), node(Snapshot, 9), node(Snapshot, 7)]);
        survey.running.insert(BrokerId(4));
        assert_eq!((survey.restore_leader(), survey.shows_snapshots()), (None, false));
    }

    #[test]
    fn originals_are_snapshots_if_a_majority_of_voters_lacks_what_was_committed() {
        let original = |last_index| node(Original, last_index);
        let uncommitted = StoredState { commit_index: 5, ..original(9) };
        let changing = StoredState { voters: Vec::new(), ..original(9) };
        let sole_voter = StoredState { voters: ids(&[3]), ..original(9) };
        for (nodes, expected) in [
            (vec![original(5), original(7), original(9)], true),
            (vec![node(Snapshot, 9), node(Snapshot, 9), original(9)], true),
            (vec![original(5), original(9), original(9)], false),
            (vec![node(Snapshot, 5), original(9), original(9)], false),
            (vec![original(5), original(5), uncommitted], false),
            (vec![original(5), original(5), changing], false),
            (vec![original(5), original(5), sole_voter], false),
            (vec![original(9), node(Copy, 5), node(Copy, 5)], false),
            (vec![original(5), original(9)], false),
        ] {
            assert_eq!(survey(&nodes).shows_snapshots(), expected, "{nodes:?}");
        }
    }

    #[test]
    fn a_sole_voter_is_suggested_only_if_it_is_the_newest_of_an_intact_minority() {
        for (nodes, expected) in [
            (vec![node(Copy, 5), node(Copy, 5), node(Original, 9)], Some(BrokerId(3))),
            (vec![node(Copy, 9), node(Copy, 9), node(Original, 9)], Some(BrokerId(3))),
            (vec![node(Copy, 9), node(Copy, 5), node(Original, 5)], None),
            (vec![node(Copy, 5), node(Original, 9), node(Original, 9)], None),
            (vec![node(Snapshot, 5), node(Snapshot, 5), node(Original, 9)], None),
            (vec![node(Copy, 5), node(Original, 9)], None),
        ] {
            let waiting = (1..).map(BrokerId).zip(nodes).collect();
            let survey = Survey { waiting, ..Survey::default() };
            assert_eq!(survey.sole_voter_candidate(), expected, "{survey:?}");
        }
    }
}
