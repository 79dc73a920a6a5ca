//! Seeded chaos tests of a group that grows and loses disks and members, under partitions and
//! crashes. It must end with the desired members, all in the same state.

use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::{SeedGuard, cluster_harness::Cluster, invariant_checker::History, seeds};

/// The duration of fault injection in one run, in milliseconds. Afterwards all nodes must converge.
const FAULTS_MS: u64 = 3000;
/// The maximum number of desired members at a time. `NODES_MAX` limits the nodes in a whole run.
const DESIRED_MAX: usize = 6;
const NODES_MAX: usize = 14;

struct MembershipChaos {
    rng: StdRng,
    cluster: Cluster,
    history: History,
    ticket: u64,
    /// The node that most recently replaced a wiped one.
    wiped: Option<u64>,
}

impl MembershipChaos {
    fn new(seed: u64) -> MembershipChaos {
        let mut rng = StdRng::seed_from_u64(seed);
        let (window, tail) = (rng.random_range(1..40), rng.random_range(0..60));
        let snapshot_entries = rng.random_range(10..80);
        let voters_max = [1, 3, 3, 3, 4, 5][rng.random_range(0..6)];
        let replace_after = rng.random_range(1000..3000);
        let mut cluster = Cluster::found(move |config| {
            config.settings.entries_memory_max = window;
            config.settings.cold_cache_bytes = 8 << 10;
            config.settings.snapshot_entries = snapshot_entries;
            config.settings.tail_entries = tail;
            config.settings.voters_max = voters_max;
            config.settings.voter_replace_after_ms = replace_after;
        });
        if rng.random_bool(0.7) {
            cluster.network_faults = Some(StdRng::seed_from_u64(seed + 1_000_000));
        }
        MembershipChaos { rng, cluster, history: History::default(), ticket: 0, wiped: None }
    }

    fn step(&mut self) {
        self.propose();
        self.change();
        self.inject_faults();
        self.cluster.step();
        self.history.check(&mut self.cluster);
    }

    fn propose(&mut self) {
        for peer in &mut self.cluster.peers {
            if peer.may_plan() && self.rng.random_bool(0.3) {
                self.ticket += 1;
                let data = Bytes::from(vec![self.ticket as u8; self.rng.random_range(8..300)]);
                // The node may have lost leadership meanwhile. A rejected proposal is harmless.
                let _ = peer.propose(data, self.ticket);
            }
        }
    }

    fn change(&mut self) {
        let wanted = self.cluster.desired_ids();
        let one = wanted[self.rng.random_range(0..wanted.len())];
        let has_room = self.cluster.peers.len() < NODES_MAX;
        match self.rng.random_range(0..4000) {
            0..12 if has_room && wanted.len() < DESIRED_MAX => {
                self.cluster.join();
            }
            12..18 if has_room && self.can_be_wiped(one) => {
                self.wiped = Some(self.cluster.wipe(one));
            }
            18..21 if wanted.len() > 1 && self.is_replaced() => {
                self.cluster
                    .update_desired(|members| members.retain(|member| member.raft_id != one));
            }
            21..25 if self.is_replaced() => {
                let may_vote = self.rng.random_bool(0.7);
                self.cluster.update_desired(|members| {
                    let mut member = members.iter_mut().find(|member| member.raft_id == one);
                    member.iter_mut().for_each(|member| member.may_vote = may_vote);
                });
            }
            25..35 => {
                for peer in &self.cluster.peers {
                    if let Some(running) = &peer.running {
                        running.parts.handle().transfer_leadership(one);
                    }
                }
            }
            _ => {}
        }
    }

    /// Returns whether the group can tolerate losing this node's disk. It needs at least three
    /// voters, none about to be removed. Also, the last wiped node must have been replaced, unless
    /// this node is its replacement and does not vote yet.
    fn can_be_wiped(&mut self, raft_id: u64) -> bool {
        let cluster = &self.cluster;
        if cluster.isolated.len() + cluster.cuts.len() > 0 || cluster.loses_snapshots {
            return false;
        }
        let Some(leader) = cluster.newest_leader() else { return false };
        let peer = &cluster.peers[leader as usize - 1];
        let (voters, is_joint) = (peer.group().voters, peer.group().is_joint);
        let stays = |voter: &u64| cluster.may_vote(*voter) || cluster.is_wiped(*voter);
        let stay = voters.iter().all(stays);
        let is_changing = is_joint || peer.is_changing_members();
        let is_late = self.wiped == Some(raft_id) && !voters.contains(&raft_id);
        let is_needless = raft_id != leader && self.is_replaced() || is_late;
        voters.len() >= 3 && stay && !is_changing && is_needless
    }

    /// Returns whether all wiped nodes have left the group, and the newest replacement has joined.
    fn is_replaced(&self) -> bool {
        let Some(new) = self.wiped else { return true };
        let Some(leader) = self.cluster.newest_leader() else { return false };
        let group = self.cluster.peers[leader as usize - 1].group();
        let members = [group.voters, group.learners].concat();
        members.contains(&new) && !members.iter().any(|id| self.cluster.is_wiped(*id))
    }

    fn inject_faults(&mut self) {
        let nodes = self.cluster.peers.len() as u64;
        let (one, other) = (self.rng.random_range(1..=nodes), self.rng.random_range(1..=nodes));
        let is_up = self.cluster.peer(one).running.is_some();
        match self.rng.random_range(0..1000) {
            0..4 if is_up => self.restart(one),
            4..7 => {
                self.cluster.isolated.insert(one);
            }
            7..10 => {
                self.cluster.cuts.insert((one, other));
            }
            10..20 => {
                self.cluster.isolated.clear();
                self.cluster.cuts.clear();
            }
            // Schedule a power failure during one of the node's next writes.
            20..24 if is_up => {
                let fs = &self.cluster.peer(one).fs;
                fs.crash_at(fs.calls() + self.rng.random_range(1..20));
            }
            24..26 => self.cluster.loses_snapshots = !self.cluster.loses_snapshots,
            _ => {}
        }
        for raft_id in 1..=nodes {
            if self.cluster.peer(raft_id).fs.is_off() {
                self.restart(raft_id);
            }
        }
    }

    /// A wiped node does not come back under its old id.
    fn restart(&mut self, raft_id: u64) {
        let seed = self.rng.random();
        self.cluster.crash(raft_id, seed);
        if !self.cluster.is_wiped(raft_id) {
            self.cluster.start(raft_id);
        }
    }

    fn heal_and_converge(mut self) -> (u64, u64) {
        let cluster = &mut self.cluster;
        cluster.isolated.clear();
        cluster.cuts.clear();
        cluster.network_faults = None;
        cluster.loses_snapshots = false;
        for peer in &cluster.peers {
            // Cancel any scheduled crash that has not happened yet.
            peer.fs.crash_at(u64::MAX);
        }
        cluster
            .update_desired(|members| members.iter_mut().for_each(|member| member.may_vote = true));
        cluster.until("the members are those that are wanted", |cluster| {
            let group = cluster.group();
            let mut members = [&group.voters[..], &group.learners[..]].concat();
            members.sort_unstable();
            let voters_max = cluster.peer(1).config.settings.voters_max;
            let most = voters_max.min(members.len());
            let voters = most - usize::from(most.is_multiple_of(2));
            !group.is_joint && group.voters.len() == voters && members == cluster.desired_ids()
        });
        // Stop the removed nodes, which receive no further entries.
        for raft_id in 1..=cluster.peers.len() as u64 {
            if !cluster.desired_ids().contains(&raft_id) {
                cluster.peer(raft_id).running = None;
            }
        }
        cluster.propose(5, 8);
        cluster.converge();
        self.history.check(&mut self.cluster);
        (self.history.entries.len() as u64, self.history.leaders.len() as u64)
    }
}

#[test]
fn a_group_whose_members_come_and_go_agrees_and_loses_nothing() {
    let (mut entries, mut terms) = (0, 0);
    let seeds = seeds(3, 16);
    let count = seeds.end - seeds.start;
    for seed in seeds {
        let _seed = SeedGuard(seed);
        let mut joining = MembershipChaos::new(seed);
        (0..FAULTS_MS).for_each(|_| joining.step());
        let (applied, leaders) = joining.heal_and_converge();
        entries += applied;
        terms += leaders;
    }
    let is_chaos = entries > 60 * count && terms >= count;
    assert!(is_chaos, "{entries} entries in {terms} terms are no chaos");
}
