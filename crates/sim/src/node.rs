//! One node: a disk, and while it is up, everything that a real node runs over it but sockets.

use std::{
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use crossbeam::channel::{Receiver, Sender};
use prometheus::Registry;
use rand::{Rng as _, rngs::StdRng};
use tidelog_broker::{
    BrokerIdentity, BrokerMetrics, BrokerParts, Joining, NodeSettings, SteppedBroker, SystemClock,
    metadata_events, random_uuid,
};
use tidelog_journal::env::{FileSystem, mem::MemFileSystem};
use tidelog_metadata::record::{Endpoint, SecurityProtocol};
use tidelog_peers::{Introduction, KnownPeer, PeerMetrics, Peers, incarnation};
use tidelog_raft::{
    Begins, ChannelTransport, Envelope, Event, GroupStatus, RaftConfig, RaftMetrics, RaftStatus,
    Role, Step, SteppedNode,
};
use tidelog_types::{BrokerId, Uuid};
use tidelog_wal::{
    CleanerConfig, SegmentFilesMax, SteppedCleaner, SteppedWal, WalConfig, WalMetrics,
};
use tokio::{
    runtime::{Builder, Runtime},
    task::yield_now,
};

use crate::{
    coverage::{Situation, reach},
    faults::MILD_SYNC_MAX,
    lapses::{self, Lapse},
    machine,
    network::{Line, Network, Place},
    scenario::{Scenario, Timings},
};

/// The cluster that all nodes belong to.
const CLUSTER: Uuid = Uuid([7; 16]);
/// Bytes that may wait to be written.
pub const QUEUE_BYTES_MAX: u64 = 1 << 20;
/// Bytes of the files in which records are before they are in segments.
pub const WAL_BYTES_MAX: u64 = 1 << 20;
/// Memory for entries of the metadata log.
pub const RAFT_MEMORY_BYTES: u64 = 16 << 10;
/// Segment files that a node may have open: fewer than it has.
const SEGMENT_FILES_MAX: SegmentFilesMax =
    SegmentFilesMax { reading: 44, writing: 64, sending: usize::MAX };
/// Raft messages that may wait for the network.
const OUTBOX_MAX: usize = 4096;
/// Rounds that a runtime gets in a turn: tasks wake each other.
const ROUNDS: usize = 6;
/// How long a sync takes on a healthy disk.
pub const QUICK_SYNCS: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_millis(2);
/// Longest time between two turns of the log's background threads.
const BACKGROUND_INTERVAL_MAX: Duration = Duration::from_millis(40);
/// Time between two looks at who is silent.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// `log.cleaner.replica.wait.max.ms`: some outages are shorter, and some longer.
const REPLICA_WAIT_MS: i64 = 500;
/// Time between two rounds of retention and compaction.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(200);
/// Time between two pings on an idle connection, as in `tidelog_peers`.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// The Raft tick that the server chooses without real-time scheduling.
const ORDINARY_TICK_MS: &str = "34";

/// Small limits, so that a short history reaches them.
const SETTINGS: [(&str, &str); 10] = [
    ("group.initial.rebalance.delay.ms", "0"),
    ("group.min.session.timeout.ms", "100"),
    ("offsets.retention.check.interval.ms", "500"),
    ("log.index.interval.bytes", "512"),
    ("log.segment.delete.delay.ms", "100"),
    ("wal.queue.max.bytes", "1048576"),
    ("raft.segment.bytes", "65536"),
    ("raft.snapshot.entries", "40"),
    ("raft.log.tail.entries", "20"),
    // Whoever lags is sent entries that are read back from the disk.
    ("raft.entries.memory.max", "8"),
];

/// The settings of [`Timings::Short`].
const SHORT_TIMINGS: [(&str, &str); 6] = [
    ("broker.session.timeout.ms", "1000"),
    ("broker.heartbeat.interval.ms", "200"),
    ("replica.lag.time.max.ms", "600"),
    ("raft.tick.ms", "20"),
    ("raft.sync.timeout.ms", "1000"),
    ("leader.imbalance.check.interval.seconds", "3"),
];

/// A node, up or down.
pub struct Node {
    pub id: BrokerId,
    /// Another one wherever its disk is another one.
    pub raft_id: u64,
    pub disk: MemFileSystem,
    copy: Option<MemFileSystem>,
    pub running: Option<Running>,
    pub clock: Clock,
    /// Until then its process stands still.
    pub paused_until: Duration,
    /// When it starts again, if it is down.
    pub starts_at: Duration,
    /// Until then no sync of its disk completes.
    pub hangs_until: Duration,
    /// How long a sync takes.
    pub sync_takes: RangeInclusive<Duration>,
    is_disk_full: bool,
    pub scenario: Scenario,
    begins: Begins,
    directory_id: Uuid,
    starts: u32,
}

/// How a node's time goes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Clock {
    /// Milliseconds by which its date is off.
    pub date_off_ms: i64,
    /// Millionths by which it is too fast.
    drift_ppm: i64,
    /// When it began to be so, and what it showed then.
    since: Duration,
    shown_then: Duration,
}

impl Clock {
    /// From now on it is too fast by so many millionths.
    pub fn set_drift(&mut self, now: Duration, drift_ppm: i64) {
        (self.shown_then, self.since) = (self.shown(now), now);
        self.drift_ppm = drift_ppm;
    }

    /// Shows this node's time to all code.
    pub fn show(self, now: Duration) {
        machine::set_clock(self.shown(now), self.date_off_ms);
    }

    fn shown(self, now: Duration) -> Duration {
        let passed = (now - self.since).as_nanos() as i64;
        let off = passed / 1_000_000 * self.drift_ppm;
        self.shown_then + Duration::from_nanos((passed + off) as u64)
    }
}

/// A process. What ends with it is dropped first.
pub struct Running {
    runtime: Runtime,
    pub broker: SteppedBroker,
    pub wal: SteppedWal,
    cleaner: SteppedCleaner,
    pub wal_metrics: WalMetrics,
    raft: SteppedNode,
    /// What Raft tells, on its way to the broker.
    events: (Receiver<Event>, Sender<Event>),
    outbox: Receiver<Envelope>,
    pub incarnation_id: Uuid,
    /// When the sync in flight completes, for the metadata log and for the WAL.
    raft_sync_ends_at: Option<Duration>,
    wal_sync_ends_at: Option<Duration>,
    sync_timeout: Duration,
    watch: Timer,
    background: Timer,
    cleanup: Timer,
    ping: Timer,
}

/// When a periodic task runs next.
#[derive(Default)]
struct Timer(Duration);

/// A node's disk during one turn.
#[derive(Clone, Copy)]
struct DiskTiming {
    now: Duration,
    /// How long a sync takes that begins now.
    sync_takes: Duration,
    hangs: bool,
}

impl Node {
    /// The node at this place in the scenario. The first one founds the cluster.
    pub fn new(at: usize, scenario: &Scenario) -> Node {
        let number = at as i32 + 1;
        let id = BrokerId(number);
        Node {
            id,
            raft_id: 100 + u64::from(number.unsigned_abs()),
            disk: MemFileSystem::new(),
            copy: None,
            running: None,
            clock: Clock::default(),
            paused_until: Duration::ZERO,
            starts_at: Duration::ZERO,
            hangs_until: Duration::ZERO,
            sync_takes: QUICK_SYNCS,
            is_disk_full: false,
            scenario: scenario.clone(),
            begins: if at == 0 { Begins::Founder } else { Begins::Joiner },
            directory_id: Uuid([number as u8; 16]),
            starts: 0,
        }
    }

    /// The power fails. `seed` decides what of the unsynced is on the disk.
    pub fn lose_power(&mut self, seed: u64) {
        self.disk.crash(seed);
        if let Some(copy) = self.copy.take().filter(|_| lapses::is(Lapse::PutBackUnnoticed)) {
            self.disk = copy;
            self.disk.crash(seed);
        }
    }

    /// Somebody copies its disk while it runs.
    pub fn copy_disk(&mut self) {
        self.copy = Some(self.disk.fork());
    }

    /// Whether its process stands still.
    pub fn is_paused(&self, now: Duration) -> bool {
        now < self.paused_until
    }

    /// Whether its process runs and its disk works, as the availability rule requires.
    pub fn works(&self, now: Duration) -> bool {
        let is_disk_bad =
            self.is_disk_full || now < self.hangs_until || *self.sync_takes.end() > MILD_SYNC_MAX;
        self.running.is_some() && !self.is_paused(now) && !is_disk_bad
    }

    /// Its process, if that is the Raft leader.
    pub fn as_controller(&self) -> Option<&Running> {
        self.running.as_ref().filter(|running| running.raft_status().role == Role::Leader)
    }

    /// Nothing more fits on its disk.
    pub fn fill_disk(&mut self) {
        self.is_disk_full = true;
        let free = self.disk.free_bytes(Path::new("/")).unwrap_or(0);
        self.disk.set_capacity(u64::MAX - free);
    }

    /// A bit of the log or of a segment is another one. Says in which file, if there is one in a
    /// directory that may be damaged.
    pub fn flip(&self, place: u64, may_damage: impl Fn(&Path) -> bool) -> Option<PathBuf> {
        let files = self.disk.files();
        let is_records = |path: &&PathBuf| {
            let path = path.to_string_lossy();
            path.ends_with(".log") || path.contains("data/wal/0")
        };
        let is_allowed = |path: &&PathBuf| path.parent().is_some_and(&may_damage);
        let files: Vec<_> = files.iter().filter(is_records).filter(is_allowed).collect();
        let path = *files.get(place as usize % files.len().max(1))?;
        let bytes = self.disk.contents(path).ok()?;
        // What is behind the last record is nobody's.
        let used = bytes.iter().rposition(|byte| *byte != 0)? as u64 + 1;
        let position = (place >> 8) % used;
        self.disk.flip(path, position, (place >> 4) as u8 % 8).ok()?;
        Some(path.clone())
    }

    /// Its disk does as it should from now on.
    pub fn mend_disk(&mut self) {
        self.is_disk_full = false;
        self.disk.set_capacity(u64::MAX);
        self.disk.crash_at(u64::MAX);
        self.disk.fail_sync_at(u64::MAX, 0);
    }

    /// Its disk is replaced by an empty one. It is down.
    pub fn wipe(&mut self) {
        assert!(self.running.is_none(), "a disk is replaced while the node is down");
        self.disk = MemFileSystem::new();
        if !lapses::is(Lapse::SameVoterAfterWipe) {
            self.raft_id += 100;
        }
        self.directory_id.0[1] += 1;
        self.begins = Begins::Joiner;
        self.starts = 0;
    }

    /// How the others find it.
    pub fn known(&self) -> KnownPeer {
        KnownPeer { raft_id: self.raft_id, node_id: self.id, address: address(self.id) }
    }

    /// Starts as the server does.
    ///
    /// # Errors
    /// Where the disk is in the way.
    pub fn start(
        &mut self,
        network: &Arc<Network>,
        others: Vec<KnownPeer>,
        now: Duration,
    ) -> anyhow::Result<()> {
        self.clock.show(now);
        self.starts += 1;
        let incarnation_id = incarnation(self.starts, random_uuid());
        let settings = settings(self.id, &self.scenario);
        let sync_timeout = Duration::from_millis(settings.raft.sync_timeout_ms);
        let registry = Registry::new();
        let fs: Arc<dyn FileSystem> = lapses::over(&self.disk);
        let wal_metrics = WalMetrics::register(&registry)?;
        let config = wal_config(self.scenario.tail_bytes_max);
        let (wal, recovered) = SteppedWal::open(config, Arc::clone(&fs), wal_metrics.clone())
            .context("the log doesn't open")?;
        let ((events, told), (heard, raft_events)) = (metadata_events(), metadata_events());
        let config = RaftConfig {
            settings: settings.raft.clone(),
            begins: self.begins.clone(),
            ..RaftConfig::sole_voter(self.raft_id, PathBuf::from("/data/raft/group-0"))
        };
        let (transport, outbox) = ChannelTransport::new(config.group, OUTBOX_MAX);
        let (transport, metrics) = (Box::new(transport), RaftMetrics::register(&registry)?);
        let raft = SteppedNode::open(config, fs, transport, events, metrics, Instant::now())
            .context("the metadata log doesn't open")?;
        let me = self.introduction(incarnation_id);
        let runtime = Builder::new_current_thread().enable_time().build()?;
        let line = Arc::new(Line { network: Arc::clone(network), me: me.clone() });
        let metrics = PeerMetrics::register(&registry)?;
        let peers = Peers::carried(me.clone(), line, metrics, runtime.handle().clone());
        peers.know(others);
        let broker = SteppedBroker::open(BrokerParts {
            identity: BrokerIdentity {
                cluster_id: CLUSTER,
                node_id: self.id,
                directory_id: self.directory_id,
                incarnation_id: lapses::incarnation(self.id, incarnation_id),
                endpoints: endpoints(self.id),
            },
            settings,
            wal: wal.wal().clone(),
            recovered: lapses::recovered(self.id, recovered.partitions),
            raft: raft.handle().clone(),
            raft_events,
            joining: Some(Joining { peers: peers.clone(), runtime: runtime.handle().clone() }),
            clock: Arc::new(SystemClock::default()),
            metrics: BrokerMetrics::register(&registry)?,
            on_settings: Box::new(|_, _| {}),
        });
        let (runtime_handle, handle) = (runtime.handle().clone(), raft.handle().clone());
        network.join(Place { me, peers, runtime: runtime_handle, raft: handle });
        self.running = Some(Running {
            runtime,
            broker,
            cleaner: wal.cleaner(
                lapses::rewriter(),
                CleanerConfig { replica_wait_ms: REPLICA_WAIT_MS, ..CleanerConfig::default() },
            ),
            wal,
            wal_metrics,
            raft,
            events: (told, heard),
            outbox,
            incarnation_id,
            raft_sync_ends_at: None,
            wal_sync_ends_at: None,
            sync_timeout,
            watch: Timer::default(),
            background: Timer::default(),
            cleanup: Timer::default(),
            ping: Timer::default(),
        });
        Ok(())
    }

    /// Every thread of its process does what there is to do.
    ///
    /// # Errors
    /// Where the process would have ended.
    pub fn turn(
        &mut self,
        network: &Network,
        now: Duration,
        random: &mut StdRng,
    ) -> anyhow::Result<()> {
        let running = self.running.as_mut().expect("only a running node has turns");
        let sync_takes = random.random_range(self.sync_takes.clone());
        let disk = DiskTiming { now, sync_takes, hangs: now < self.hangs_until };
        // Retention and compaction run first. So they only remove records that were below a high
        // watermark when the checks last ran.
        let ended = running
            .run_background(disk, random)
            .and_then(|()| running.run_metadata(self.id, disk))
            .and_then(|()| running.run_writer(disk));
        lapses::note_received(self.raft_id, running);
        running.outbox.try_iter().for_each(|envelope| network.send(envelope));
        if running.ping.is_due(now, PING_INTERVAL) {
            network.ping(self.raft_id);
        }
        ended
    }

    /// Its process ends, as if killed. The disk keeps what was written until it is told otherwise.
    pub fn stop(&mut self, network: &Network) {
        if let Some(running) = self.running.take() {
            lapses::note_stop(self.id, &running);
            network.leave(self.raft_id);
            drop(running);
            self.disk.kill();
        }
    }

    fn introduction(&self, incarnation_id: Uuid) -> Introduction {
        Introduction {
            cluster_id: Some(CLUSTER),
            node_id: self.id,
            raft_id: self.raft_id,
            directory_id: self.directory_id,
            incarnation_id,
            address: address(self.id),
            seeds: Vec::new(),
            is_new: false,
            generation: 0,
            version_max: tidelog_peers::PROTOCOL_VERSION,
        }
    }
}

impl Running {
    fn run_background(&mut self, disk: DiskTiming, random: &mut StdRng) -> anyhow::Result<()> {
        let interval = random.random_range(Duration::ZERO..=BACKGROUND_INTERVAL_MAX);
        if !self.background.is_due(disk.now, interval) {
            return Ok(());
        }
        if self.cleanup.is_due(disk.now, CLEANUP_INTERVAL) {
            self.broker.run_retention();
            self.broker.run_compaction();
        }
        if self.wal.wal().writing_for().is_some_and(|taken| taken > self.sync_timeout) {
            reach(Situation::SyncOverdue);
        }
        if !disk.hangs {
            self.wal.run_background()?;
            self.cleaner.run()?;
        }
        Ok(self.wal.run_reader()?)
    }

    fn run_metadata(&mut self, id: BrokerId, disk: DiskTiming) -> anyhow::Result<()> {
        while self.raft.step_raft(Instant::now()) {}
        if self.raft_sync_ends_at.is_none() && self.raft.has_writes() {
            self.raft_sync_ends_at = Some(disk.now + disk.sync_takes);
        }
        if disk.has_reached(self.raft_sync_ends_at) {
            self.raft_sync_ends_at = None;
            while self.raft.step_log()? == Step::Worked {}
        }
        while self.raft.step_cold()? {}
        while self.raft.step_raft(Instant::now()) {}
        let told = self.events.0.try_iter().filter(|event| !lapses::skips(id, event));
        told.for_each(|event| self.events.1.send(event).expect("the broker is there"));
        while self.broker.follow()? {}
        if self.watch.is_due(disk.now, WATCH_INTERVAL) && !lapses::is(Lapse::SilenceIgnored) {
            self.broker.watch_members();
        }
        while self.broker.publish()? {}
        self.run_tasks();
        Ok(())
    }

    /// Records become durable when their sync completes. Later ones wait for the next sync.
    fn run_writer(&mut self, disk: DiskTiming) -> anyhow::Result<()> {
        if self.wal_sync_ends_at.is_none() && self.wal.begin_sync() {
            self.wal_sync_ends_at = Some(disk.now + disk.sync_takes);
        }
        if !disk.has_reached(self.wal_sync_ends_at) {
            return Ok(());
        }
        match self.wal_sync_ends_at.take() {
            None => self.wal.write()?, // an idle frame
            Some(_) => {
                self.wal.finish_sync()?;
                self.run_tasks();
            }
        }
        Ok(())
    }

    fn run_tasks(&self) {
        self.runtime.block_on(async {
            for _ in 0..ROUNDS {
                yield_now().await;
            }
        });
    }

    /// Who belongs to the metadata group, as its leader knows.
    pub fn group(&self) -> GroupStatus {
        self.raft.handle().group()
    }

    pub fn raft_status(&self) -> RaftStatus {
        self.raft.handle().status()
    }

    /// How many tasks it has.
    pub fn tasks(&self) -> usize {
        self.runtime.metrics().num_alive_tasks()
    }
}

impl Timer {
    /// Whether the task runs now. If so, it runs again after `interval`.
    fn is_due(&mut self, now: Duration, interval: Duration) -> bool {
        let is_due = now >= self.0;
        if is_due {
            self.0 = now + interval;
        }
        is_due
    }
}

impl DiskTiming {
    /// Whether the sync in flight, if any, completes in this turn.
    fn has_reached(self, sync_ends_at: Option<Duration>) -> bool {
        let rounding = *QUICK_SYNCS.end() / 2; // a step is about as long as a quick sync
        !self.hangs && sync_ends_at.is_none_or(|at| self.now + rounding >= at)
    }
}

fn settings(id: BrokerId, scenario: &Scenario) -> NodeSettings {
    let mut settings = NodeSettings::default();
    let own = [
        ("node.id", id.to_string()),
        ("listeners", format!("PLAINTEXT://{},CONTROLLER://{}", client_address(id), address(id))),
        ("controller.listener.names", "CONTROLLER".to_owned()),
        ("raft.entries.memory.bytes", RAFT_MEMORY_BYTES.to_string()),
    ];
    let timings: &[_] = match scenario.timings {
        Timings::Short => &SHORT_TIMINGS,
        Timings::Default { is_real_time: true } => &[],
        Timings::Default { is_real_time: false } => &[("raft.tick.ms", ORDINARY_TICK_MS)],
    };
    let rack = scenario.rack(id.0 as usize - 1).map(|rack| ("broker.rack", format!("rack{rack}")));
    let fixed = SETTINGS.iter().chain(timings).map(|(key, value)| (*key, (*value).to_owned()));
    let lapse = lapses::settings().iter().map(|(key, value)| (*key, (*value).to_owned()));
    for (key, value) in fixed.chain(own).chain(rack).chain(lapse) {
        settings.set(key, &value).expect("a lawful setting");
    }
    settings
}

fn endpoints(id: BrokerId) -> Vec<Endpoint> {
    let endpoint = |listener: &str, port: u16| Endpoint {
        listener: listener.to_owned(),
        host: format!("node{id}"),
        port,
        security_protocol: SecurityProtocol::Plaintext,
    };
    vec![endpoint("PLAINTEXT", 9092), endpoint("CONTROLLER", 9093)]
}

fn address(id: BrokerId) -> String {
    format!("node{id}:9093")
}

fn client_address(id: BrokerId) -> String {
    format!("node{id}:9092")
}

/// Small files, so that a short history fills many.
fn wal_config(tail_bytes_max: u64) -> WalConfig {
    WalConfig {
        tail_bytes_max,
        queue_bytes_max: QUEUE_BYTES_MAX,
        wal_bytes_max: WAL_BYTES_MAX,
        file_bytes: 64 << 10,
        first_file_bytes: 64 << 10,
        snapshot_interval_bytes: 16 << 10,
        reused_bytes_min: 4 << 10,
        early_bytes_min: 1 << 10,
        early_sync_factor: 2,
        early_rest_bytes: 8 << 10,
        open_files_max: SEGMENT_FILES_MAX,
        ..WalConfig::new("/data")
    }
}
