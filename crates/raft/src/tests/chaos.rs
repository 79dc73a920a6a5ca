//! Seeded chaos tests: three voters crash, are partitioned, have stalled disks, and lose, duplicate
//! and reorder messages, while taking snapshots. There must be one leader per term and one sequence
//! of entries, and all nodes must converge.

use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::{SeedGuard, cluster_harness::Cluster, invariant_checker::History, seeds};

/// The duration of fault injection in one run, in milliseconds. Afterwards all nodes must converge.
const FAULTS_MS: u64 = 1500;

struct Chaos {
    rng: StdRng,
    cluster: Cluster,
    history: History,
    ticket: u64,
    disks_hang: bool,
}

impl Chaos {
    fn new(seed: u64, disks_hang: bool) -> Chaos {
        let mut rng = StdRng::seed_from_u64(seed);
        let (window, tail) = (rng.random_range(1..40), rng.random_range(0..60));
        let snapshot_entries = rng.random_range(10..80);
        let mut cluster = Cluster::new(3, move |config| {
            config.settings.entries_memory_max = window;
            config.settings.cold_cache_bytes = 8 << 10;
            config.settings.snapshot_entries = snapshot_entries;
            config.settings.tail_entries = tail;
            config.settings.sync_timeout_ms = 100;
        });
        cluster.network_faults = Some(StdRng::seed_from_u64(seed + 1_000_000));
        Chaos { rng, cluster, history: History::default(), ticket: 0, disks_hang }
    }

    fn step(&mut self) {
        self.propose();
        self.inject_faults();
        self.cluster.step();
        self.history.check(&mut self.cluster);
    }

    fn propose(&mut self) {
        for raft_id in 1..=3 {
            if self.cluster.peer(raft_id).may_plan() && self.rng.random_bool(0.4) {
                self.ticket += 1;
                let bytes = self.rng.random_range(8..300);
                let mut data = self.ticket.to_be_bytes().to_vec();
                data.resize(bytes, self.ticket as u8);
                // The node may have lost leadership meanwhile. A rejected proposal is harmless.
                let _ = self.cluster.peer(raft_id).propose(Bytes::from(data), self.ticket);
            }
        }
    }

    fn inject_faults(&mut self) {
        let raft_id = self.rng.random_range(1..=3);
        match self.rng.random_range(0..1000) {
            0..4 => {
                let seed = self.rng.random();
                self.cluster.crash(raft_id, seed);
                self.cluster.start(raft_id);
            }
            4..7 => {
                self.cluster.isolated.insert(raft_id);
            }
            7..17 => self.cluster.isolated.clear(),
            // Schedule a power failure during one of the node's next writes.
            17..20 => {
                let fs = &self.cluster.peer(raft_id).fs;
                fs.crash_at(fs.calls() + self.rng.random_range(1..20));
            }
            20..24 if self.disks_hang => self.cluster.peer(raft_id).disk_hangs = true,
            24..44 if self.disks_hang => self.cluster.peer(raft_id).disk_hangs = false,
            _ => {}
        }
        for raft_id in 1..=3 {
            if self.cluster.peer(raft_id).fs.is_off() {
                let seed = self.rng.random();
                self.cluster.crash(raft_id, seed);
                self.cluster.start(raft_id);
            }
        }
    }

    fn heal_and_converge(mut self) -> (u64, u64) {
        self.cluster.isolated.clear();
        self.cluster.network_faults = None;
        for raft_id in 1..=3 {
            // Cancel any scheduled crash that has not happened yet.
            let peer = self.cluster.peer(raft_id);
            peer.fs.crash_at(u64::MAX);
            peer.disk_hangs = false;
        }
        self.cluster.propose(5, 8);
        self.cluster.converge();
        self.history.check(&mut self.cluster);
        (self.cluster.peer(1).machine.count, self.history.leaders.len() as u64)
    }
}

#[test]
fn three_voters_agree_through_crashes_partitions_and_lost_messages() {
    let (mut entries, mut terms, mut histories) = (0, 0, 0);
    // Two regression seeds: 195 found padding mistaken for damage, and 507 found that
    // `batch_append` in raft-rs makes a follower acknowledge entries that it never had.
    let regressions = [(195, false), (507, false)];
    for (seed, disks_hang) in seeds(2, 12).map(|seed| (seed, true)).chain(regressions) {
        let _seed = SeedGuard(seed);
        let mut chaos = Chaos::new(seed, disks_hang);
        (0..FAULTS_MS).for_each(|_| chaos.step());
        let (count, leaders) = chaos.heal_and_converge();
        entries += count;
        terms += leaders;
        histories += 1;
    }
    let is_chaos = entries > 60 * histories && terms >= histories;
    assert!(is_chaos, "{entries} entries in {terms} terms are no chaos");
}

#[test]
fn a_seed_gives_the_same_history_every_time() {
    let play = || {
        let mut chaos = Chaos::new(42, true);
        (0..400).for_each(|_| chaos.step());
        chaos.history
    };
    assert_eq!(play(), play());
}
