//! Checks Raft's safety invariants during a test: one leader per term, one sequence of entries, no
//! applied entry lost, and an odd number of voters.

use std::collections::BTreeMap;

use super::cluster_harness::{Applied, Cluster};
use crate::Role;

/// The leaders and applied entries observed in a group since its start.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    /// The leader of each term.
    pub(super) leaders: BTreeMap<u64, u64>,
    /// The state hash before and after each entry with data, on the first node that applied it.
    pub(super) entries: BTreeMap<u64, (u64, u64)>,
}

impl History {
    /// Checks what every node has done since the previous call.
    pub(super) fn check(&mut self, cluster: &mut Cluster) {
        let mut newly_applied: Vec<(Applied, u64)> = Vec::new();
        for peer in &mut cluster.peers {
            let raft_id = peer.config.raft_id;
            newly_applied.extend(peer.applied_entries.drain(..).map(|applied| (applied, raft_id)));
        }
        // Sort into log order, because a node restored from a snapshot has not applied the earlier
        // entries.
        newly_applied.sort_unstable();
        newly_applied.into_iter().for_each(|(applied, raft_id)| self.note(raft_id, applied));
        for peer in &cluster.peers {
            let raft_id = peer.config.raft_id;
            if peer.running.is_none() {
                continue;
            }
            let (status, group) = (peer.status(), peer.group());
            if status.role == Role::Leader {
                let leader = *self.leaders.entry(status.term).or_insert(raft_id);
                assert_eq!(leader, raft_id, "two leaders in term {}", status.term);
            }
            let is_odd = group.voters.len() % 2 == 1;
            assert!(is_odd || group.is_joint || group.voters.is_empty(), "{group:?} of {raft_id}");
        }
    }

    fn note(&mut self, raft_id: u64, (index, before, after): Applied) {
        let known = *self.entries.entry(index).or_insert((before, after));
        assert_eq!(known, (before, after), "{raft_id} has another entry {index}");
        if let Some((last, (_, end))) = self.entries.range(..index).next_back() {
            assert_eq!(*end, before, "{raft_id} applied {index} and not {last}");
        }
        if let Some((next, (start, _))) = self.entries.range(index + 1..).next() {
            assert_eq!(
                *start, after,
                "{raft_id} applied {index}, which was not there before {next}"
            );
        }
    }
}
