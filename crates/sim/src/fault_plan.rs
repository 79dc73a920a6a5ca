//! Plans the faults of a simulation. The seed decides all of them before the run starts, so that
//! the run can be repeated with some faults omitted.

use std::{fmt, ops::Range, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tidelog_types::BrokerId;

use crate::{
    network::{HEALTHY, NetworkConditions},
    scenario_config::{Mode, RACKS, Scenario, TEMPORARY_TOPIC},
    situation_coverage::Situation,
    tiering::{
        MEMORY_BYTES_MAX, TieringPlan,
        store::{StoreFault, StoreFaultKind},
    },
};

/// The length of the period in which short faults start.
pub const FAULT_PERIOD: Duration = Duration::from_secs(6);
/// The duration of a fault that lasts until all faults are repaired for the final checks.
pub const FOR_EVER: Duration = Duration::from_secs(3600);
/// The longest sync of a disk that is only mildly slow.
pub const MILD_SYNC_MAX: Duration = Duration::from_millis(490);
/// The longest process pause that still counts as mild slowness.
const MILD_PAUSE_MAX: Duration = Duration::from_millis(990);
/// The maximum clock drift in either direction, in parts per million.
pub const DRIFT_PPM_MAX: i64 = 50_000;
/// A date that is off by so much makes every record older than the default retention.
pub const MONTH_MS: i64 = 30 * 86_400_000;
/// The number of kinds of short faults. Each run uses only a few, so that each kind is also tested
/// without the others.
const KINDS: usize = 26;

/// A fault and the time at which it is injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    pub at: Duration,
    pub what: FaultKind,
}

/// The kind and parameters of a fault. Nodes are identified by their index, from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultKind {
    /// The power fails: what wasn't synced is lost, partly or wholly.
    PowerLoss { node: usize, down: Duration },
    /// The power fails in the middle of disk I/O, after `calls` more file system calls.
    PowerLossAt { node: usize, calls: u64, down: Duration },
    /// All nodes lose power at the same time.
    PowerLossOfAll { down: Duration },
    /// A machine loses power and its link: it doesn't even refuse connections.
    SilentDeath { node: usize, down: Duration },
    /// All machines of a rack lose power and their network links.
    RackOutage { rack: usize, down: Duration },
    /// The process is killed; the disk keeps what was written.
    Kill { node: usize, down: Duration },
    /// Two processes are killed at the same time, and restart together.
    KillTwo { node: usize, down: Duration },
    /// The process is paused, as by `SIGSTOP`.
    Pause { node: usize, lasts: Duration },
    /// All packets from one node to another are dropped, and in the reverse direction too if `both`
    /// is set.
    Cut { from: usize, to: usize, both: bool, lasts: Duration },
    /// One node, or every node, can't connect to `to`. Connections that `to` opens work.
    Firewall { from: Option<usize>, to: usize, lasts: Duration },
    /// All packets to and from a node are dropped, except on the link to the node `except`.
    Isolate { node: usize, except: Option<usize>, lasts: Duration },
    /// Messages are lost, duplicated and delayed.
    Storm { weather: NetworkConditions, lasts: Duration },
    /// Each sync takes up to this time, or exactly this time if `is_steady`.
    SlowDisk { node: usize, takes: Duration, is_steady: bool, lasts: Duration },
    /// No sync completes.
    HangingDisk { node: usize, lasts: Duration },
    /// A sync fails, and the kernel discards the pages that it could not write.
    FailedSync { node: usize, after: u64 },
    /// The disk has no free space.
    FullDisk { node: usize, lasts: Duration },
    /// The disk is replaced by an empty one, provided that other nodes have all the data.
    Wipe { node: usize, down: Duration },
    /// The clock runs too fast or too slowly, and its date is off.
    Clock { node: usize, drift_ppm: i64, date_off_ms: i64 },
    /// One bit on the disk is flipped.
    Flip { node: usize, place: u64 },
    /// A node begins a controlled shutdown, is killed a second later, and restarts.
    Leave { node: usize, down: Duration },
    /// A node restarts after a whole controlled shutdown, provided that all other nodes run.
    RollingRestart { node: usize, down: Duration },
    /// Each link between two nodes carries only this many bytes of records.
    SlowLinks { bytes_per_second: u64, lasts: Duration },
    /// A follower is down for `lag`, and its leader is killed just as it returns. `choice` decides
    /// the partition.
    LoseRecords { choice: usize, lag: Duration, down: Duration },
    /// Clients lose their connections.
    HangUp,
    /// An operator moves a partition; `choice` decides which one and where to.
    Reassign { choice: u64 },
    /// An operator cancels all reassignments.
    CancelReassignments,
    /// An operator deletes the temporary topic, and creates it again.
    DeleteTopic,
    /// An operator decommissions a node. Its machine is switched off once it is unregistered.
    Decommission { node: usize },
    /// Requests to the store fail or misbehave.
    Store { fault: StoreFault, lasts: Duration },
    /// The link to the store becomes slow, and stays so during the final checks. Uploads, backups
    /// and restores must end all the same.
    SlowStoreLink { bytes_per_second: u64 },
    /// A copy of the cluster claims the next epoch of its prefix in the store.
    ForeignClaim,
    /// A copy of the cluster forks, and holds the prefix while it copies.
    ForeignHold { lasts: Duration },
    /// An operator deletes records; `choice` decides the partition and the offset.
    DeleteRecords { choice: u64 },
    /// An operator restores a topic under a new name, as soon as there is a complete point.
    RestoreTopic,
    /// The controller loses power.
    PowerLossOfController { down: Duration },
    /// A node loses power soon after it has begun to load a restored log, whenever that is.
    PowerLossOfLoader { down: Duration },
}

/// Returns the faults of a scenario, sorted by time.
pub fn plan(scenario: &Scenario) -> Vec<Fault> {
    let mut planner = Planner { scenario, random: StdRng::seed_from_u64(scenario.seed ^ 0xfa17) };
    let mut faults = match scenario.mode {
        _ if scenario.loses_records => planner.losses(),
        Mode::Safety if scenario.has_only_planned_changes => planner.planned_changes(),
        Mode::Safety => planner.short_faults(),
        Mode::Liveness if scenario.is_mild => planner.mild_slowness(),
        Mode::Liveness => planner.lasting_faults(),
    };
    faults.extend(planner.causes_of_moves());
    faults.extend(planner.slow_links());
    faults.extend(scenario.tiering.iter().flat_map(|plan| planner.tiering_faults(plan)));
    faults.extend(scenario.backup_interval.iter().flat_map(|_| planner.backup_faults()));
    faults.extend(planner.slow_store_link(0..3000));
    faults.sort_by_key(|fault| fault.at);
    faults
}

/// Returns the faults of a cluster that begins a restore, sorted by time.
pub fn plan_for_restore_target(scenario: &Scenario) -> Vec<Fault> {
    let mut planner =
        Planner { scenario, random: StdRng::seed_from_u64(scenario.seed ^ 0x2e5702e) };
    let mut faults = planner.restore_faults(Duration::ZERO);
    faults.extend(planner.slow_store_link(0..1));
    faults.sort_by_key(|fault| fault.at);
    faults
}

impl FaultKind {
    /// For a permanent fault, returns the situation that is reached when a write succeeds despite
    /// the fault.
    pub fn lasting(self) -> Option<Situation> {
        let (lasts, situation) = match self {
            FaultKind::Kill { down, .. } | FaultKind::SilentDeath { down, .. } => {
                (down, Situation::WriteWithDeadNode)
            }
            FaultKind::RackOutage { down, .. } => (down, Situation::WriteWithDeadRack),
            FaultKind::Cut { lasts, .. }
            | FaultKind::Firewall { lasts, .. }
            | FaultKind::Isolate { lasts, .. } => (lasts, Situation::WriteWithCut),
            FaultKind::HangingDisk { lasts, .. } => (lasts, Situation::WriteWithHangingDisk),
            FaultKind::SlowDisk { lasts, .. } => (lasts, Situation::WriteWithSlowDisk),
            FaultKind::FullDisk { lasts, .. } => (lasts, Situation::WriteWithFullDisk),
            FaultKind::Store { lasts, .. } => (lasts, Situation::WriteWithStoreOutage),
            _ => return None,
        };
        (lasts == FOR_EVER).then_some(situation)
    }
}

struct Planner<'a> {
    scenario: &'a Scenario,
    random: StdRng,
}

impl Planner<'_> {
    fn short_faults(&mut self) -> Vec<Fault> {
        let all: Vec<usize> = (0..KINDS).collect();
        let some = self.random.random_range(1..=6);
        let kinds: Vec<usize> = all.choose_multiple(&mut self.random, some).copied().collect();
        let mut faults = Vec::new();
        for _ in 0..self.random.random_range(2..=14) {
            let kind = *kinds
                .choose(&mut self.random)
                .expect("the list of random choices must not be empty");
            faults.push(self.short_fault(kind));
        }
        if self.scenario.topic(TEMPORARY_TOPIC).is_some() {
            faults.extend(vec![FaultKind::DeleteTopic; self.random.random_range(1..=3)]);
        }
        let times = 0..FAULT_PERIOD.as_millis() as u64;
        faults.into_iter().map(|what| Fault { at: self.time(times.clone()), what }).collect()
    }

    fn short_fault(&mut self, kind: usize) -> FaultKind {
        let (node, other) = self.two_nodes();
        let (down, lasts) = (self.time(10..3000), self.time(50..3000));
        match kind {
            0 => FaultKind::PowerLoss { node, down },
            1 => FaultKind::PowerLossAt { node, calls: self.random.random_range(1..60), down },
            2 => FaultKind::PowerLossOfAll { down: self.time(10..500) },
            3 => FaultKind::Kill { node, down },
            4 => FaultKind::Pause { node, lasts },
            5 => FaultKind::Cut { from: node, to: other, both: self.random.random(), lasts },
            6 => FaultKind::Isolate { node, except: None, lasts },
            7 => FaultKind::Storm { weather: self.network_conditions(), lasts },
            8 => FaultKind::SlowDisk { node, takes: self.time(5..400), is_steady: false, lasts },
            9 => FaultKind::FailedSync { node, after: self.random.random_range(1..20) },
            10 => FaultKind::FullDisk { node, lasts },
            11 => FaultKind::Wipe { node, down: self.time(10..1500) },
            12 | 23 | 24 => self.wrong_clock(),
            13 => FaultKind::Leave { node, down },
            14 | 25 => FaultKind::Flip { node, place: self.random.random() },
            15 => FaultKind::KillTwo { node, down: self.time(10..600) },
            16 => FaultKind::HangUp,
            17 => FaultKind::HangingDisk { node, lasts: self.time(500..4000) },
            18 => FaultKind::Firewall {
                from: self.random.random_bool(0.5).then_some(other),
                to: node,
                lasts,
            },
            19 => self.outage(node, down),
            20 if self.random.random_bool(0.4) => FaultKind::CancelReassignments,
            _ => FaultKind::Reassign { choice: self.random.random() },
        }
    }

    fn planned_changes(&mut self) -> Vec<Fault> {
        let mut faults = Vec::new();
        for _ in 0..self.random.random_range(3..=10) {
            let what = match self.random.random_range(0..8) {
                0..4 => FaultKind::RollingRestart {
                    node: self.two_nodes().0,
                    down: self.time(10..1500),
                },
                4 => FaultKind::CancelReassignments,
                _ => FaultKind::Reassign { choice: self.random.random() },
            };
            faults.push(Fault { at: self.time(0..FAULT_PERIOD.as_millis() as u64), what });
        }
        faults
    }

    /// Plans links that carry less than a producer with `acks=1` writes, if there is one.
    fn slow_links(&mut self) -> Vec<Fault> {
        let count = if self.scenario.has_leader_acks { self.random.random_range(1..=3) } else { 0 };
        let mut faults = Vec::new();
        for _ in 0..count {
            let bytes_per_second = self.random.random_range(5_000..80_000);
            let what = FaultKind::SlowLinks { bytes_per_second, lasts: self.time(500..4000) };
            faults.push(Fault { at: self.time(0..4000), what });
        }
        faults
    }

    /// Plans one loss whose leader never returns, or two losses among a few short faults.
    fn losses(&mut self) -> Vec<Fault> {
        if self.scenario.mode == Mode::Liveness {
            return vec![self.loss(300..1500, FOR_EVER)];
        }
        let mut faults = self.short_faults();
        faults.retain(|it| !matches!(it.what, FaultKind::Flip { .. } | FaultKind::Wipe { .. }));
        faults.truncate(self.random.random_range(0..=4));
        // A restarted leader waits 3 s for longer logs. So the records of the first loss usually
        // return with their node, and those of the second don't.
        for (start_ms, down_ms) in [(200..600, 200..800), (2000..3000, 3500..4500)] {
            let down = self.time(down_ms);
            faults.push(self.loss(start_ms, down));
        }
        faults
    }

    fn loss(&mut self, start_ms: Range<u64>, down: Duration) -> Fault {
        let (choice, lag) = (self.random.random_range(0..1000), self.time(200..1000));
        Fault { at: self.time(start_ms), what: FaultKind::LoseRecords { choice, lag, down } }
    }

    /// Plans a decommission, and a death that outlasts the rebuild delay, if the scenario has them.
    fn causes_of_moves(&mut self) -> Vec<Fault> {
        let mut faults = Vec::new();
        if self.scenario.decommissions {
            let what = FaultKind::Decommission { node: self.two_nodes().0 };
            faults.push(Fault { at: self.time(1000..5000), what });
        }
        let may_fail =
            self.scenario.mode == Mode::Safety && !self.scenario.has_only_planned_changes;
        if self.scenario.auto_balances && may_fail {
            let what = FaultKind::Kill { node: self.two_nodes().0, down: self.time(1000..3000) };
            faults.push(Fault { at: self.time(1000..4000), what });
        }
        faults
    }

    /// Plans faults of the store, and more of the events in which tiered storage has a part.
    fn tiering_faults(&mut self, plan: &TieringPlan) -> Vec<Fault> {
        let Scenario { mode, loses_records, .. } = *self.scenario;
        let count = self.random.random_range(0..=4);
        let mut faults: Vec<FaultKind> = (0..count).map(|_| self.store_fault()).collect();
        if self.random.random_ratio(1, 4) {
            faults.push(FaultKind::ForeignClaim);
        }
        if self.random.random_ratio(1, 4) {
            faults.push(FaultKind::ForeignHold { lasts: self.time(1500..5000) });
        }
        if plan.deletes_records {
            for _ in 0..self.random.random_range(1..=4) {
                faults.push(FaultKind::DeleteRecords { choice: self.random.random() });
            }
        }
        if mode == Mode::Safety && !loses_records {
            for _ in 0..self.random.random_range(0..=2) {
                let (node, down) = (self.two_nodes().0, self.time(10..1500));
                faults.push(match self.random.random_range(0..3) {
                    0 => FaultKind::Wipe { node, down },
                    1 => FaultKind::Isolate { node, except: None, lasts: down * 2 },
                    _ => FaultKind::Reassign { choice: self.random.random() },
                });
            }
        }
        // A leader that has lost uploaded records needs the store before it can serve.
        if mode == Mode::Liveness && !loses_records && self.random.random() {
            let kind =
                if self.random.random() { StoreFaultKind::Fails } else { StoreFaultKind::Hangs };
            let fault = StoreFault { kind, percent: 100, node: None };
            faults.push(FaultKind::Store { fault, lasts: FOR_EVER });
        }
        let end = if mode == Mode::Safety { FAULT_PERIOD } else { FAULT_PERIOD / 2 };
        let times = 0..end.as_millis() as u64;
        faults.into_iter().map(|what| Fault { at: self.time(times.clone()), what }).collect()
    }

    /// Plans a slow store, which keeps a node's cuts waiting, and the restore of a topic.
    fn backup_faults(&mut self) -> Vec<Fault> {
        let (Scenario { mode, is_mild, loses_records, .. }, mut faults) =
            (self.scenario, Vec::new());
        if self.random.random() {
            let node = Some(BrokerId(self.two_nodes().0 as i32 + 1));
            let fault = StoreFault { kind: StoreFaultKind::IsSlow, percent: 30, node };
            let what = FaultKind::Store { fault, lasts: self.time(2000..5000) };
            faults.push(Fault { at: self.time(0..2000), what });
        }
        // An unclean election may lose restored records too.
        if !is_mild && !loses_records && self.random.random() {
            let at = self.time(1500..if *mode == Mode::Safety { 5500 } else { 3000 });
            faults.push(Fault { at, what: FaultKind::RestoreTopic });
            if *mode == Mode::Safety {
                faults.extend(self.restore_faults(at));
            }
        }
        faults
    }

    /// Plans faults during a restore, whose first phases are short.
    fn restore_faults(&mut self, begins_at: Duration) -> Vec<Fault> {
        let mut faults = Vec::new();
        for _ in 0..self.random.random_range(0..=4) {
            let node = self.random.random_range(0..self.scenario.nodes);
            let down = self.time(10..800);
            let what = match self.random.random_range(0..9) {
                0 | 1 => FaultKind::PowerLossOfController { down },
                2 => FaultKind::PowerLoss { node, down },
                3 => FaultKind::Kill { node, down },
                4 => FaultKind::Pause { node, lasts: down * 2 },
                5 | 6 => FaultKind::PowerLossOfLoader { down },
                _ => self.store_fault(),
            };
            let within_ms = [30, 150, 500, 1200][self.random.random_range(0..4)];
            faults.push(Fault { at: begins_at + self.time(0..within_ms), what });
        }
        faults
    }

    /// Plans a slow link in a quarter of the runs with a store.
    fn slow_store_link(&mut self, start_ms: Range<u64>) -> Option<Fault> {
        let plan = self.scenario.tiering.filter(|_| self.random.random_ratio(1, 4))?;
        let epoch_ms = plan.backup_retention.as_millis() as u64 / 4;
        // An upload that outlasts the next epoch is repeated. So the link carries at least as much
        // in each epoch as the nodes may have in flight.
        let in_flight = MEMORY_BYTES_MAX / 2 * self.scenario.nodes as u64;
        let bytes_per_second = self.random.random_range(in_flight..in_flight * 2) * 1000 / epoch_ms;
        Some(Fault { at: self.time(start_ms), what: FaultKind::SlowStoreLink { bytes_per_second } })
    }

    fn store_fault(&mut self) -> FaultKind {
        let kind = StoreFaultKind::ALL[self.random.random_range(0..StoreFaultKind::ALL.len())];
        let percent = [3, 10, 30, 100][self.random.random_range(0..4)];
        let node = BrokerId(self.two_nodes().0 as i32 + 1);
        let node = self.random.random_ratio(1, 4).then_some(node);
        FaultKind::Store { fault: StoreFault { kind, percent, node }, lasts: self.time(200..4000) }
    }

    /// Plans up to three permanent faults, and sometimes a restart as well.
    fn lasting_faults(&mut self) -> Vec<Fault> {
        let count = *[1, 1, 2, 2, 3]
            .choose(&mut self.random)
            .expect("the list of random choices must not be empty");
        let mut faults: Vec<FaultKind> = (0..count).map(|_| self.lasting_fault()).collect();
        if self.random.random_bool(0.25) {
            let restarted = match faults[0] {
                FaultKind::FullDisk { node, .. } => node,
                _ => self.two_nodes().0,
            };
            faults.push(FaultKind::Kill { node: restarted, down: self.time(10..1000) });
        }
        let mut at = self.time(100..500);
        let schedule = |what| {
            let fault = Fault { at, what };
            if self.random.random() {
                at += self.time(0..2000);
            }
            fault
        };
        faults.into_iter().map(schedule).collect()
    }

    fn lasting_fault(&mut self) -> FaultKind {
        let ((node, other), lasts) = (self.two_nodes(), FOR_EVER);
        match self.random.random_range(0..12) {
            0 => FaultKind::Kill { node, down: lasts },
            1 => FaultKind::SilentDeath { node, down: lasts },
            2 | 3 => self.outage(node, lasts),
            4 => FaultKind::Cut { from: node, to: other, both: self.random.random(), lasts },
            5 => FaultKind::Firewall { from: None, to: node, lasts },
            6 => FaultKind::Firewall { from: Some(other), to: node, lasts },
            7 => FaultKind::Isolate { node, except: None, lasts },
            8 => FaultKind::Isolate { node, except: Some(other), lasts },
            9 => FaultKind::HangingDisk { node, lasts },
            10 => FaultKind::SlowDisk { node, takes: self.time(600..4000), is_steady: true, lasts },
            _ => FaultKind::FullDisk { node, lasts },
        }
    }

    /// Short pauses and slightly slow disks. A node runs for a second between two of its pauses.
    fn mild_slowness(&mut self) -> Vec<Fault> {
        let mut faults = Vec::new();
        for node in 0..self.scenario.nodes {
            let mut at = self.time(0..8000);
            while at + MILD_PAUSE_MAX < FAULT_PERIOD {
                let lasts = self.time(100..MILD_PAUSE_MAX.as_millis() as u64);
                faults.push(Fault { at, what: FaultKind::Pause { node, lasts } });
                at += lasts + self.time(1000..4000);
            }
            if self.random.random_bool(0.4) {
                let takes = self.time(100..MILD_SYNC_MAX.as_millis() as u64);
                // A pause may prolong the last sync, and five slow seconds do change leaders.
                let (is_steady, lasts) = (self.random.random(), self.time(1000..4000));
                let what = FaultKind::SlowDisk { node, takes, is_steady, lasts };
                faults.push(Fault { at: self.time(0..3000), what });
            }
        }
        faults
    }

    /// The outage of a node's rack, or of the node alone if there are no racks.
    fn outage(&mut self, node: usize, down: Duration) -> FaultKind {
        match self.scenario.has_racks {
            true => FaultKind::RackOutage { rack: self.random.random_range(0..RACKS), down },
            false => FaultKind::SilentDeath { node, down },
        }
    }

    /// Plans a clock fault. It always hits the same node within a run, because a majority of wrong
    /// clocks may legitimately delete records.
    fn wrong_clock(&mut self) -> FaultKind {
        let node = self.scenario.seed as usize % self.scenario.nodes;
        let drift_ppm = self.random.random_range(-DRIFT_PPM_MAX..DRIFT_PPM_MAX);
        let date_off_ms = match self.random.random_range(0..5) {
            0 | 1 => MONTH_MS,
            2 => -MONTH_MS,
            3 => self.random.random_range(-100_000..100_000),
            _ => 0,
        };
        FaultKind::Clock { node, drift_ppm, date_off_ms }
    }

    fn network_conditions(&mut self) -> NetworkConditions {
        NetworkConditions {
            lost: self.random.random_range(0..200),
            doubled: self.random.random_range(0..100),
            latency_max: self.time(1..60),
            ..HEALTHY
        }
    }

    fn two_nodes(&mut self) -> (usize, usize) {
        let nodes = self.scenario.nodes;
        let node = self.random.random_range(0..nodes);
        (node, (node + self.random.random_range(1..nodes.max(2))) % nodes)
    }

    fn time(&mut self, milliseconds: Range<u64>) -> Duration {
        Duration::from_millis(self.random.random_range(milliseconds))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:7.3} {:?}", self.at.as_secs_f64(), self.what)
    }
}
