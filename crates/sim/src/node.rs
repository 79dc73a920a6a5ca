//! A simulated node: its disk and, while it is up, all components of a real node except sockets.

use std::{
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use crossbeam::channel::{Receiver, Sender};
use prometheus::{IntCounter, IntGauge, Registry};
use rand::{Rng as _, rngs::StdRng};
use tidelog_broker::{
    BrokerIdentity, BrokerMetrics, BrokerParts, NodeSettings, SteppedBroker, SystemClock,
    metadata_events, random_uuid, remote_store::RemoteParts,
};
use tidelog_journal::env::{FileSystem, mem::MemFileSystem};
use tidelog_metadata::record::{Endpoint, SecurityProtocol};
use tidelog_peers::{KnownPeer, NodeInfo, PeerMetrics, Peers, incarnation};
use tidelog_raft::{
    Bootstrap, ChannelTransport, Envelope, GroupStatus, RaftConfig, RaftEvent, RaftMetrics,
    RaftStatus, Role, StepOutcome, SteppedNode,
};
use tidelog_types::{BrokerId, Uuid};
use tidelog_wal::{
    CleanerConfig, SegmentFilesMax, SteppedCleaner, SteppedWal, WalConfig, WalMetrics,
};
use tokio::{
    runtime::{Builder, Runtime},
    task::{JoinHandle, yield_now},
};

use crate::{
    fault_plan::MILD_SYNC_MAX,
    libc_overrides,
    mirror::SourceSession,
    network::{Network, NodeEndpoint, SimTransport},
    planted_bugs::{self, PlantedBug},
    scenario_config::{Scenario, Timings},
    situation_coverage::{Situation, reach},
    tiering::{
        self,
        store::{Store, StoreClient},
    },
    transactions::exhausted_epochs,
};

/// The limit on bytes queued for the WAL writer.
pub const QUEUE_BYTES_MAX: u64 = 1 << 20;
/// The size limit of the WAL files, which hold records until they are spilled to segments.
pub const WAL_BYTES_MAX: u64 = 1 << 20;
/// `log.index.interval.bytes`
const INDEX_INTERVAL_BYTES: usize = 512;
/// Memory for entries of the metadata log.
pub const RAFT_MEMORY_BYTES: u64 = 16 << 10;
/// The limits on a node's open segment files, set below the number of segments that it has.
const SEGMENT_FILES_MAX: SegmentFilesMax =
    SegmentFilesMax { reading: 44, writing: 64, sending: usize::MAX };
/// Raft messages that may wait for the network.
const OUTBOX_MAX: usize = 4096;
/// How often a node's runtime yields in one step. Several rounds are needed because tasks wake each
/// other.
const ROUNDS: usize = 6;
/// How long a sync takes on a healthy disk.
pub const QUICK_SYNCS: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_millis(2);
/// Longest time between two turns of the log's background threads.
const BACKGROUND_INTERVAL_MAX: Duration = Duration::from_millis(40);
/// The interval at which the controller checks for silent brokers.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// `log.cleaner.replica.wait.max.ms`: some outages are shorter, and some longer.
const REPLICA_WAIT_MS: i64 = 500;
/// Time between two rounds of retention and compaction.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(200);
/// `log.erasure.interval.ms`
const ERASURE_INTERVAL: Duration = Duration::from_secs(5);
/// `remote.log.manager.task.interval.ms`
const TIERING_INTERVAL_MS: i64 = 50;
/// Time between two pings on an idle connection, as in `tidelog_peers`.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// The Raft tick that the server chooses without real-time scheduling.
const ORDINARY_TICK_MS: &str = "34";

/// Small limits, so that a short history reaches them.
const SETTINGS: [(&str, &str); 14] = [
    ("auto.balance.rebuild.delay.ms", "500"),
    ("group.initial.rebalance.delay.ms", "0"),
    ("group.min.session.timeout.ms", "100"),
    ("group.consumer.session.timeout.ms", "800"),
    ("group.share.session.timeout.ms", "800"),
    ("group.share.record.lock.duration.ms", "400"),
    ("group.share.delivery.count.limit", "25"),
    ("offsets.retention.check.interval.ms", "500"),
    ("log.segment.delete.delay.ms", "100"),
    ("wal.queue.max.bytes", "1048576"),
    ("raft.segment.bytes", "65536"),
    ("raft.snapshot.entries", "40"),
    ("raft.log.tail.entries", "20"),
    // Forces the Raft leader to read entries back from disk for a lagging node.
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
    /// The node's Raft id. It changes when the disk is replaced.
    pub raft_id: u64,
    pub disk: MemFileSystem,
    copy: Option<MemFileSystem>,
    pub running: Option<Running>,
    pub clock: Clock,
    /// The time until which the node's process is paused.
    pub paused_until: Duration,
    /// The time at which the node restarts, if it is down.
    pub starts_at: Duration,
    /// The time until which no sync completes on the node's disk.
    pub hangs_until: Duration,
    /// How long a sync takes.
    pub sync_takes: RangeInclusive<Duration>,
    is_disk_full: bool,
    /// Whether the node was decommissioned. It never starts again.
    pub is_removed: bool,
    pub scenario: Scenario,
    /// The store that all nodes share, if the scenario has one.
    pub store: Option<Arc<Store>>,
    /// The source that all nodes share. Only a mirror reads it.
    pub source: SourceSession,
    begins: Bootstrap,
    pub directory_id: Uuid,
    starts: u32,
}

/// A node's clock, which may drift and show a wrong date.
#[derive(Debug, Clone, Copy, Default)]
pub struct Clock {
    /// The error of the wall clock, in milliseconds.
    pub date_off_ms: i64,
    /// The rate at which the clock runs fast, in parts per million.
    drift_ppm: i64,
    /// The true time at which the current drift began.
    since: Duration,
    reading_then: Duration,
}

impl Clock {
    /// Makes the clock run fast by `drift_ppm` parts per million from `now` on.
    pub fn set_drift(&mut self, now: Duration, drift_ppm: i64) {
        (self.reading_then, self.since) = (self.reading(now), now);
        self.drift_ppm = drift_ppm;
    }

    /// Makes this node's clock the one that all code reads.
    pub fn install(self, now: Duration) {
        libc_overrides::set_clock(self.reading(now), self.date_off_ms);
    }

    /// Returns the date that the clock shows, in milliseconds since the Unix epoch.
    pub fn date_ms(self, now: Duration) -> i64 {
        libc_overrides::date_ms(self.reading(now)) + self.date_off_ms
    }

    fn reading(self, now: Duration) -> Duration {
        let passed = (now - self.since).as_nanos() as i64;
        let off = passed / 1_000_000 * self.drift_ppm;
        self.reading_then + Duration::from_nanos((passed + off) as u64)
    }
}

/// A node's running process. The runtime comes first, so that its tasks are dropped first.
pub struct Running {
    pub runtime: Runtime,
    pub broker: SteppedBroker,
    pub wal: SteppedWal,
    cleaner: SteppedCleaner,
    pub wal_metrics: WalMetrics,
    /// The number of transactions that the broker has aborted as hanging.
    pub hanging_aborts: IntCounter,
    /// The memory for uploads and for cached reads from the store.
    pub remote_memory_bytes: IntGauge,
    raft: SteppedNode,
    /// How often the Raft thread would have woken because its deadline had come.
    pub raft_timer_wakeups: u64,
    /// The channels through which the simulator relays Raft events to the broker.
    events: (Receiver<RaftEvent>, Sender<RaftEvent>),
    outbox: Receiver<Envelope>,
    pub incarnation_id: Uuid,
    /// The controlled shutdown, once it has begun.
    pub shutdown: Option<JoinHandle<bool>>,
    /// When the sync in flight completes, for the metadata log and for the WAL.
    raft_sync_ends_at: Option<Duration>,
    wal_sync_ends_at: Option<Duration>,
    sync_timeout: Duration,
    watch: Timer,
    background: Timer,
    cleanup: Timer,
    erasure: Timer,
    scrub: Timer,
    ping: Timer,
}

/// When a periodic task runs next.
#[derive(Default)]
struct Timer(Duration);

/// The timing of a node's disk during one step.
#[derive(Clone, Copy)]
struct DiskTiming {
    now: Duration,
    /// The duration of a sync that starts in this step.
    sync_takes: Duration,
    hangs: bool,
}

impl Node {
    /// Creates the node with this index in the scenario. The first node founds the cluster.
    pub fn new(
        index: usize,
        scenario: &Scenario,
        store: Option<Arc<Store>>,
        source: SourceSession,
    ) -> Node {
        let number = index as i32 + 1;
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
            is_removed: false,
            scenario: scenario.clone(),
            store,
            source,
            begins: if index == 0 { Bootstrap::Founder } else { Bootstrap::Joiner },
            directory_id: Uuid([number as u8; 16]),
            starts: 0,
        }
    }

    /// Simulates a power failure. `seed` decides which unsynced writes survive.
    pub fn lose_power(&mut self, seed: u64) {
        self.disk.crash(seed);
        if let Some(copy) =
            self.copy.take().filter(|_| planted_bugs::is_enabled(PlantedBug::PutBackUnnoticed))
        {
            self.disk = copy;
            self.disk.crash(seed);
        }
    }

    /// Takes a copy of the node's disk while the node runs, as a backup would.
    pub fn copy_disk(&mut self) {
        self.copy = Some(self.disk.fork());
    }

    /// Returns whether the node's process is paused.
    pub fn is_paused(&self, now: Duration) -> bool {
        now < self.paused_until
    }

    /// Returns whether the node's process runs and its disk works, as the availability rule
    /// requires.
    pub fn works(&self, now: Duration) -> bool {
        let is_disk_bad =
            self.is_disk_full || now < self.hangs_until || *self.sync_takes.end() > MILD_SYNC_MAX;
        self.running.is_some() && !self.is_paused(now) && !is_disk_bad
    }

    /// Returns the node's process if it is the Raft leader.
    pub fn as_controller(&self) -> Option<&Running> {
        self.running.as_ref().filter(|running| running.raft_status().role == Role::Leader)
    }

    /// Removes all free space from the node's disk.
    pub fn fill_disk(&mut self) {
        self.is_disk_full = true;
        let free = self.disk.free_bytes(Path::new("/")).unwrap_or(0);
        self.disk.set_capacity(u64::MAX - free);
    }

    /// Flips one bit in a WAL or segment file whose directory `may_damage` allows. Returns the
    /// file, if there is one.
    pub fn flip(&self, choice: u64, may_damage: impl Fn(&Path) -> bool) -> Option<PathBuf> {
        let files = self.disk.files();
        let is_records = |path: &&PathBuf| {
            let path = path.to_string_lossy();
            path.ends_with(".log") || path.contains("data/wal/0")
        };
        let is_allowed = |path: &&PathBuf| path.parent().is_some_and(&may_damage);
        let files: Vec<_> = files.iter().filter(is_records).filter(is_allowed).collect();
        let path = *files.get(choice as usize % files.len().max(1))?;
        let bytes = self.disk.contents(path).ok()?;
        // The zeroes after the last record are unused, so don't flip a bit there.
        let used = bytes.iter().rposition(|byte| *byte != 0)? as u64 + 1;
        let position = (choice >> 8) % used;
        self.disk.flip(path, position, (choice >> 4) as u8 % 8).ok()?;
        Some(path.clone())
    }

    /// Clears the disk's capacity limit and its scheduled crash and sync failure.
    pub fn repair_disk(&mut self) {
        self.is_disk_full = false;
        self.disk.set_capacity(u64::MAX);
        self.disk.crash_at(u64::MAX);
        self.disk.fail_sync_at(u64::MAX, 0);
    }

    /// Replaces the node's disk with an empty one. The node must be down.
    pub fn wipe(&mut self) {
        assert!(self.running.is_none(), "cannot replace the disk of a running node");
        self.disk = MemFileSystem::new();
        if !planted_bugs::is_enabled(PlantedBug::SameVoterAfterWipe) {
            self.raft_id += 100;
        }
        self.directory_id.0[1] += 1;
        self.begins = Bootstrap::Joiner;
        self.starts = 0;
    }

    /// Returns the ids and address by which peers reach this node.
    pub fn as_known_peer(&self) -> KnownPeer {
        KnownPeer { raft_id: self.raft_id, node_id: self.id, address: address(self.id) }
    }

    /// Starts the node's process in the same way as the real server.
    ///
    /// # Errors
    /// If the WAL or the metadata log can't be opened on the node's disk.
    pub fn start(
        &mut self,
        network: &Arc<Network>,
        others: Vec<KnownPeer>,
        now: Duration,
    ) -> anyhow::Result<()> {
        self.clock.install(now);
        self.starts += 1;
        let incarnation_id = incarnation(self.starts, random_uuid());
        let settings = settings(self.id, &self.scenario);
        let sync_timeout = Duration::from_millis(settings.raft.sync_timeout_ms);
        let registry = Registry::new();
        let fs: Arc<dyn FileSystem> = planted_bugs::file_system(&self.disk);
        let wal_metrics = WalMetrics::register(&registry)?;
        let config = wal_config(self.scenario.tail_bytes_max);
        let (wal, recovered) = SteppedWal::open(config, Arc::clone(&fs), wal_metrics.clone())
            .context("cannot open the log")?;
        let ((events, from_raft), (to_broker, raft_events)) =
            (metadata_events(), metadata_events());
        let config = RaftConfig {
            settings: settings.raft.clone(),
            bootstrap: self.begins.clone(),
            ..RaftConfig::sole_voter(self.raft_id, PathBuf::from("/data/raft/group-0"))
        };
        let (transport, outbox) = ChannelTransport::new(config.group, OUTBOX_MAX);
        let (transport, metrics) = (Box::new(transport), RaftMetrics::register(&registry)?);
        let raft = SteppedNode::open(config, fs, transport, events, metrics, Instant::now())
            .context("cannot open the metadata log")?;
        let me = self.introduction(incarnation_id);
        let runtime = Builder::new_current_thread().enable_time().build()?;
        let courier = Arc::new(SimTransport { network: Arc::clone(network), me: me.clone() });
        let metrics = PeerMetrics::register(&registry)?;
        let peers = Peers::simulated(me.clone(), courier, metrics, runtime.handle().clone());
        peers.set_members(others);
        let metrics = Arc::new(BrokerMetrics::register(&registry)?);
        let hanging_aborts = metrics.open_transactions.hanging_aborted.clone();
        let remote_memory_bytes = metrics.remote.memory_bytes.clone();
        let parts = BrokerParts {
            identity: BrokerIdentity {
                cluster_id: self.scenario.cluster_id(),
                node_id: self.id,
                directory_id: self.directory_id,
                incarnation_id: planted_bugs::incarnation(self.id, incarnation_id),
                endpoints: endpoints(self.id),
            },
            settings,
            wal: wal.wal().clone(),
            recovered: planted_bugs::recovered(self.id, recovered.partitions),
            raft: raft.handle().clone(),
            raft_events,
            peers: Some(peers.clone()),
            runtime: runtime.handle().clone(),
            clock: Arc::new(SystemClock::default()),
            metrics,
            on_reconfigure: Box::new(|_, _| {}),
            remote: self.remote_parts(),
            audit_sink: None,
            sources: Arc::new(self.source.clone()),
        };
        let broker = SteppedBroker::open(parts);
        let (runtime_handle, handle) = (runtime.handle().clone(), raft.handle().clone());
        network.join(NodeEndpoint { me, peers, runtime: runtime_handle, raft: handle });
        self.running = Some(Running {
            runtime,
            broker,
            cleaner: wal.cleaner(
                planted_bugs::rewriter(),
                CleanerConfig { replica_wait_ms: REPLICA_WAIT_MS, ..CleanerConfig::default() },
            ),
            wal,
            wal_metrics,
            hanging_aborts,
            remote_memory_bytes,
            raft,
            raft_timer_wakeups: 0,
            events: (from_raft, to_broker),
            outbox,
            incarnation_id,
            shutdown: None,
            raft_sync_ends_at: None,
            wal_sync_ends_at: None,
            sync_timeout,
            watch: Timer::default(),
            background: Timer::default(),
            cleanup: Timer::default(),
            erasure: Timer::default(),
            scrub: Timer::default(),
            ping: Timer::default(),
        });
        Ok(())
    }

    /// Runs the pending work of every thread of the node's process.
    ///
    /// # Errors
    /// If a real process would have exited.
    pub fn step(
        &mut self,
        network: &Network,
        now: Duration,
        random: &mut StdRng,
    ) -> anyhow::Result<()> {
        let running = self.running.as_mut().expect("the simulated node must be running");
        let sync_takes = random.random_range(self.sync_takes.clone());
        let disk = DiskTiming { now, sync_takes, hangs: now < self.hangs_until };
        planted_bugs::backups::release_compaction(running);
        planted_bugs::backups::skip_loads(running);
        // Retention and compaction run first. So they only remove records that were below a high
        // watermark when the checks last ran.
        let ended = running
            .run_background(disk, random)
            .and_then(|()| running.run_metadata(self.id, &self.scenario, disk))
            .and_then(|()| running.run_writer(disk));
        planted_bugs::note_received(self.raft_id, running);
        planted_bugs::tiering::delete_uploaded(self.id, running);
        running.outbox.try_iter().for_each(|envelope| network.send(envelope));
        if running.ping.is_due(now, PING_INTERVAL) {
            network.ping(self.raft_id);
        }
        ended
    }

    /// Kills the node's process. The disk keeps unsynced writes unless a power loss follows.
    pub fn stop(&mut self, network: &Network) {
        if let Some(running) = self.running.take() {
            planted_bugs::note_stop(self.id, &running);
            if running.has_open_transactions() {
                reach(Situation::RestartInTransaction);
            }
            network.leave(self.raft_id);
            drop(running);
            self.disk.kill();
        }
    }

    fn remote_parts(&self) -> Option<RemoteParts> {
        Some(RemoteParts {
            store: Arc::new(StoreClient { store: self.store.clone()?, node: self.id }),
            sizes: self.scenario.tiering?.sizes,
            is_copy: false,
            is_in_data_dir: false,
        })
    }

    fn introduction(&self, incarnation_id: Uuid) -> NodeInfo {
        NodeInfo {
            cluster_id: Some(self.scenario.cluster_id()),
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
            self.wal.wal().store_high_watermarks();
            self.broker.run_retention();
            self.broker.run_compaction();
        }
        if self.erasure.is_due(disk.now, ERASURE_INTERVAL) {
            self.wal.wal().run_erasure();
        }
        if self.wal.wal().write_in_flight_for().is_some_and(|taken| taken > self.sync_timeout) {
            reach(Situation::SyncOverdue);
        }
        if !disk.hangs {
            self.wal.run_background()?;
            self.cleaner.run()?;
            while disk.now >= self.scrub.0 {
                self.scrub.0 = disk.now + self.broker.run_scrub();
            }
        }
        self.wal.run_reader();
        Ok(())
    }

    fn run_metadata(
        &mut self,
        id: BrokerId,
        scenario: &Scenario,
        disk: DiskTiming,
    ) -> anyhow::Result<()> {
        self.raft_timer_wakeups += u64::from(Instant::now() >= self.raft.next_tick());
        while self.raft.step_raft(Instant::now()) {}
        if self.raft_sync_ends_at.is_none() && self.raft.has_writes() {
            self.raft_sync_ends_at = Some(disk.now + disk.sync_takes);
        }
        if disk.has_reached(self.raft_sync_ends_at) {
            self.raft_sync_ends_at = None;
            while self.raft.step_log()? == StepOutcome::Worked {}
        }
        while self.raft.step_cold()? {}
        while self.raft.step_raft(Instant::now()) {}
        let events = self.events.0.try_iter().filter(|event| !planted_bugs::skips(id, event));
        events.map(planted_bugs::tamper_entry).for_each(|event| {
            self.events.1.send(event).expect("the broker's event queue must be open")
        });
        while self.broker.step_metadata()? {}
        if self.watch.is_due(disk.now, WATCH_INTERVAL)
            && !planted_bugs::is_enabled(PlantedBug::SilenceIgnored)
        {
            self.broker.tick_controller();
        }
        while self.broker.publish()? {
            scenario.transactions.iter().for_each(|plan| exhausted_epochs::seed(self, plan));
        }
        planted_bugs::mirrors::tamper_partitions(self);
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

    fn has_open_transactions(&self) -> bool {
        let topics = self.broker.replicas().topics();
        let mut partitions = topics.iter().flat_map(|topic| topic.local_partitions());
        partitions.any(|partition| !partition.open_transactions().is_empty())
    }

    /// Starts a controlled shutdown, unless it has begun.
    pub fn begin_shutdown(&mut self) {
        self.shutdown.get_or_insert_with(|| self.broker.controlled_shutdown());
    }

    /// Returns the membership of the metadata Raft group, as this node sees it.
    pub fn group(&self) -> GroupStatus {
        self.raft.handle().group()
    }

    pub fn raft_status(&self) -> RaftStatus {
        self.raft.handle().status()
    }

    /// Returns the number of live tokio tasks in the process.
    pub fn tasks(&self) -> usize {
        self.runtime.metrics().num_alive_tasks()
    }
}

impl Timer {
    /// Returns whether the periodic task is due, and if so schedules its next run after `interval`.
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
        ("log.index.interval.bytes", INDEX_INTERVAL_BYTES.to_string()),
        ("raft.entries.memory.bytes", RAFT_MEMORY_BYTES.to_string()),
        ("auto.balance.enable", scenario.auto_balances.to_string()),
    ];
    let timings: &[_] = match scenario.timings {
        Timings::Short => &SHORT_TIMINGS,
        Timings::Default { is_real_time: true } => &[],
        Timings::Default { is_real_time: false } => &[("raft.tick.ms", ORDINARY_TICK_MS)],
    };
    let rack = scenario.rack(id.0 as usize - 1).map(|rack| ("broker.rack", format!("rack{rack}")));
    let fixed = SETTINGS.iter().chain(timings).map(|(key, value)| (*key, (*value).to_owned()));
    let planted_bug =
        planted_bugs::settings().iter().map(|(key, value)| (*key, (*value).to_owned()));
    // Copiers are not group members, so their offsets expire by their timestamps. While a voter is
    // down, a coordinator whose clock is a month behind can't know it, and writes old timestamps.
    let retention = ("offsets.retention.minutes", (90 * 24 * 60).to_string());
    let retention = (scenario.transactions.is_some() || scenario.has_mirror).then_some(retention);
    // These runs wait for the preferred leaders at their end.
    let leaders = ("leader.imbalance.check.interval.seconds", "1".to_owned());
    let leaders = scenario.has_automatic_moves().then_some(leaders);
    if scenario.loses_records {
        // The internal topics must not grow, or they would lose no records.
        for key in ["offsets.topic.replication.factor", "transaction.state.log.replication.factor"]
        {
            settings.set(key, &scenario.replicas.to_string()).expect("the factor must be valid");
        }
    }
    if scenario.has_named_group {
        settings.broker.group_check_interval_ms = 700;
    }
    if let Some(plan) = scenario.tiering {
        settings.broker.backup_retention_ms = plan.backup_retention.as_millis() as i64;
        settings.broker.remote_log_manager_task_interval_ms = TIERING_INTERVAL_MS;
        // This is below the setting's minimum, which a short history would never reach.
        settings.broker.remote_memory_max_bytes = tiering::MEMORY_BYTES_MAX as i64;
    }
    if let Some(interval) = scenario.backup_interval {
        // This is below the setting's minimum too.
        settings.broker.backup_interval_ms = interval.as_millis() as i64;
        settings.broker.backup_enable = true;
    }
    if scenario.is_restore_target {
        // The restore creates the offsets topic.
        settings.broker.offsets_topic_num_partitions = 2;
    }
    if scenario.has_mirror {
        let replicas = scenario.replicas.to_string();
        settings.set("default.replication.factor", &replicas).expect("the factor must be valid");
    }
    if scenario.is_restore_target || scenario.has_mirror {
        let min_insync = scenario.min_insync.to_string();
        settings.set("min.insync.replicas", &min_insync).expect("the minimum must be valid");
    }
    for (key, value) in
        fixed.chain(own).chain(rack).chain(retention).chain(leaders).chain(planted_bug)
    {
        settings.set(key, &value).expect("the simulated node's settings must be valid");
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

/// Returns a WAL configuration with small files, so that a short run fills many of them.
fn wal_config(tail_bytes_max: u64) -> WalConfig {
    WalConfig {
        tail_bytes_max,
        queue_bytes_max: QUEUE_BYTES_MAX,
        wal_bytes_max: WAL_BYTES_MAX,
        file_bytes: 64 << 10,
        first_file_bytes: 64 << 10,
        snapshot_interval_bytes: 16 << 10,
        log_start_checkpoint_logs_min: 2,
        aborts_per_file: 6,
        reused_bytes_min: 4 << 10,
        early_bytes_min: 1 << 10,
        early_sync_factor: 2,
        early_cooldown_bytes: 8 << 10,
        open_files_max: SEGMENT_FILES_MAX,
        ..WalConfig::new("/data")
    }
}
