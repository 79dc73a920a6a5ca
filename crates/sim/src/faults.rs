//! What goes wrong, and when. A seed decides all of it before the history begins, so that it can be
//! played again without some of it.

use std::{fmt, ops::Range, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use crate::{
    coverage::Situation,
    network::Weather,
    scenario::{Mode, RACKS, Scenario, TEMPORARY_TOPIC},
};

/// Time in which short faults begin.
pub const TROUBLE: Duration = Duration::from_secs(6);
/// The duration of a fault that lasts until all faults are repaired for the final checks.
const FOR_EVER: Duration = Duration::from_secs(3600);
/// The longest sync of a disk that is only mildly slow.
pub const MILD_SYNC_MAX: Duration = Duration::from_millis(490);
/// The longest pause that is only mild slowness.
const MILD_PAUSE_MAX: Duration = Duration::from_millis(990);
/// The most that a clock runs too fast or too slowly, in millionths.
pub const DRIFT_PPM_MAX: i64 = 50_000;
/// A date that is off by so much makes every record older than the default retention.
pub const MONTH_MS: i64 = 30 * 86_400_000;
/// Kinds of short faults; a history has a few of them, so that some are without the others.
const KINDS: usize = 26;

/// One thing that goes wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    pub at: Duration,
    pub what: What,
}

/// Nodes are numbered from 0 here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum What {
    /// The power fails: what wasn't synced is lost, partly or wholly.
    PowerLoss { node: usize, down: Duration },
    /// The power fails in the middle of what the disk does, after so many calls.
    PowerLossAt { node: usize, calls: u64, down: Duration },
    /// All lose power together.
    PowerLossOfAll { down: Duration },
    /// A machine loses power and its link: it doesn't even refuse connections.
    SilentDeath { node: usize, down: Duration },
    /// So do all machines of a rack.
    RackOutage { rack: usize, down: Duration },
    /// The process is killed; the disk keeps what was written.
    Kill { node: usize, down: Duration },
    /// So are two at a time, which come back together.
    KillTwo { node: usize, down: Duration },
    /// The process stands still.
    Pause { node: usize, lasts: Duration },
    /// Nothing gets from one node to another, nor back if `both`.
    Cut { from: usize, to: usize, both: bool, lasts: Duration },
    /// One node, or every node, can't connect to `to`. Connections that `to` opens work.
    Firewall { from: Option<usize>, to: usize, lasts: Duration },
    /// Nothing gets to a node or from it, except on the link to one other node.
    Isolate { node: usize, except: Option<usize>, lasts: Duration },
    /// Messages get lost, come twice, and take long.
    Storm { weather: Weather, lasts: Duration },
    /// Each sync takes up to this time, or exactly this time if `is_steady`.
    SlowDisk { node: usize, takes: Duration, is_steady: bool, lasts: Duration },
    /// No sync completes.
    HangingDisk { node: usize, lasts: Duration },
    /// A sync fails, and the kernel forgets what it could not write.
    FailedSync { node: usize, after: u64 },
    /// Nothing more fits on the disk.
    FullDisk { node: usize, lasts: Duration },
    /// The disk is replaced by an empty one, if others have everything.
    Wipe { node: usize, down: Duration },
    /// The clock runs too fast or too slowly, and its date is off.
    Clock { node: usize, drift_ppm: i64, date_off_ms: i64 },
    /// A bit on the disk is another one.
    Flip { node: usize, place: u64 },
    /// A node stops as it should, and comes back.
    Leave { node: usize, down: Duration },
    /// Clients lose their connections.
    HangUp,
    /// An operator moves a partition; `choice` decides which one and where to.
    Reassign { choice: u64 },
    /// An operator cancels all reassignments.
    CancelReassignments,
    /// An operator deletes the temporary topic, and creates it again.
    DeleteTopic,
}

/// What goes wrong in a history.
pub fn plan(scenario: &Scenario) -> Vec<Fault> {
    let mut planner = Planner { scenario, random: StdRng::seed_from_u64(scenario.seed ^ 0xfa17) };
    let mut faults = match scenario.mode {
        Mode::Safety => planner.short_faults(),
        Mode::Liveness if scenario.is_mild => planner.mild_slowness(),
        Mode::Liveness => planner.lasting_faults(),
    };
    faults.sort_by_key(|fault| fault.at);
    faults
}

impl What {
    /// For a fault that never ends: the situation that a successful write in spite of it shows.
    pub fn lasting(self) -> Option<Situation> {
        let (lasts, situation) = match self {
            What::Kill { down, .. } | What::SilentDeath { down, .. } => {
                (down, Situation::WriteWithDeadNode)
            }
            What::RackOutage { down, .. } => (down, Situation::WriteWithDeadRack),
            What::Cut { lasts, .. }
            | What::Firewall { lasts, .. }
            | What::Isolate { lasts, .. } => (lasts, Situation::WriteWithCut),
            What::HangingDisk { lasts, .. } => (lasts, Situation::WriteWithHangingDisk),
            What::SlowDisk { lasts, .. } => (lasts, Situation::WriteWithSlowDisk),
            What::FullDisk { lasts, .. } => (lasts, Situation::WriteWithFullDisk),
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
            let kind = *kinds.choose(&mut self.random).expect("there is one at least");
            faults.push(self.short_fault(kind));
        }
        if self.scenario.topic(TEMPORARY_TOPIC).is_some() {
            faults.extend(vec![What::DeleteTopic; self.random.random_range(1..=3)]);
        }
        let times = 0..TROUBLE.as_millis() as u64;
        faults.into_iter().map(|what| Fault { at: self.time(times.clone()), what }).collect()
    }

    fn short_fault(&mut self, kind: usize) -> What {
        let (node, other) = self.two_nodes();
        let (down, lasts) = (self.time(10..3000), self.time(50..3000));
        match kind {
            0 => What::PowerLoss { node, down },
            1 => What::PowerLossAt { node, calls: self.random.random_range(1..60), down },
            2 => What::PowerLossOfAll { down: self.time(10..500) },
            3 => What::Kill { node, down },
            4 => What::Pause { node, lasts },
            5 => What::Cut { from: node, to: other, both: self.random.random(), lasts },
            6 => What::Isolate { node, except: None, lasts },
            7 => What::Storm { weather: self.weather(), lasts },
            8 => What::SlowDisk { node, takes: self.time(5..400), is_steady: false, lasts },
            9 => What::FailedSync { node, after: self.random.random_range(1..20) },
            10 => What::FullDisk { node, lasts },
            11 => What::Wipe { node, down: self.time(10..1500) },
            12 | 23 | 24 => self.wrong_clock(),
            13 => What::Leave { node, down },
            14 | 25 => What::Flip { node, place: self.random.random() },
            15 => What::KillTwo { node, down: self.time(10..600) },
            16 => What::HangUp,
            17 => What::HangingDisk { node, lasts: self.time(500..4000) },
            18 => What::Firewall {
                from: self.random.random_bool(0.5).then_some(other),
                to: node,
                lasts,
            },
            19 => self.outage(node, down),
            20 if self.random.random_bool(0.4) => What::CancelReassignments,
            _ => What::Reassign { choice: self.random.random() },
        }
    }

    /// Up to three faults that never end, and sometimes a restart beside them.
    fn lasting_faults(&mut self) -> Vec<Fault> {
        let count = *[1, 1, 2, 2, 3].choose(&mut self.random).expect("the list isn't empty");
        let mut faults: Vec<What> = (0..count).map(|_| self.lasting_fault()).collect();
        if self.random.random_bool(0.25) {
            let restarted = match faults[0] {
                What::FullDisk { node, .. } => node,
                _ => self.two_nodes().0,
            };
            faults.push(What::Kill { node: restarted, down: self.time(10..1000) });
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

    fn lasting_fault(&mut self) -> What {
        let ((node, other), lasts) = (self.two_nodes(), FOR_EVER);
        match self.random.random_range(0..12) {
            0 => What::Kill { node, down: lasts },
            1 => What::SilentDeath { node, down: lasts },
            2 | 3 => self.outage(node, lasts),
            4 => What::Cut { from: node, to: other, both: self.random.random(), lasts },
            5 => What::Firewall { from: None, to: node, lasts },
            6 => What::Firewall { from: Some(other), to: node, lasts },
            7 => What::Isolate { node, except: None, lasts },
            8 => What::Isolate { node, except: Some(other), lasts },
            9 => What::HangingDisk { node, lasts },
            10 => What::SlowDisk { node, takes: self.time(600..4000), is_steady: true, lasts },
            _ => What::FullDisk { node, lasts },
        }
    }

    /// Short pauses and slightly slow disks. A node runs for a second between two of its pauses.
    fn mild_slowness(&mut self) -> Vec<Fault> {
        let mut faults = Vec::new();
        for node in 0..self.scenario.nodes {
            let mut at = self.time(0..8000);
            while at + MILD_PAUSE_MAX < TROUBLE {
                let lasts = self.time(100..MILD_PAUSE_MAX.as_millis() as u64);
                faults.push(Fault { at, what: What::Pause { node, lasts } });
                at += lasts + self.time(1000..4000);
            }
            if self.random.random_bool(0.4) {
                let takes = self.time(100..MILD_SYNC_MAX.as_millis() as u64);
                let (is_steady, lasts) = (self.random.random(), self.time(1000..6000));
                let what = What::SlowDisk { node, takes, is_steady, lasts };
                faults.push(Fault { at: self.time(0..3000), what });
            }
        }
        faults
    }

    /// The outage of a node's rack, or of the node alone if there are no racks.
    fn outage(&mut self, node: usize, down: Duration) -> What {
        match self.scenario.has_racks {
            true => What::RackOutage { rack: self.random.random_range(0..RACKS), down },
            false => What::SilentDeath { node, down },
        }
    }

    /// Always the same node's in a history: a wrong majority may delete records.
    fn wrong_clock(&mut self) -> What {
        let node = self.scenario.seed as usize % self.scenario.nodes;
        let drift_ppm = self.random.random_range(-DRIFT_PPM_MAX..DRIFT_PPM_MAX);
        let date_off_ms = match self.random.random_range(0..5) {
            0 | 1 => MONTH_MS,
            2 => -MONTH_MS,
            3 => self.random.random_range(-100_000..100_000),
            _ => 0,
        };
        What::Clock { node, drift_ppm, date_off_ms }
    }

    fn weather(&mut self) -> Weather {
        Weather {
            lost: self.random.random_range(0..200),
            doubled: self.random.random_range(0..100),
            latency_max: self.time(1..60),
        }
    }

    fn two_nodes(&mut self) -> (usize, usize) {
        let nodes = self.scenario.nodes;
        let node = self.random.random_range(0..nodes);
        (node, (node + self.random.random_range(1..nodes)) % nodes)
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
