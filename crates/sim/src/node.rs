//! One node: a disk, and while it is up, everything that a real node runs over it but sockets.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use crossbeam::channel::{Receiver, Sender};
use prometheus::Registry;
use tidelog_broker::{
    BrokerIdentity, BrokerMetrics, BrokerParts, Joining, NodeSettings, SteppedBroker, SystemClock,
    metadata_events, random_uuid,
};
use tidelog_journal::env::{FileSystem, mem::MemFileSystem};
use tidelog_metadata::record::{Endpoint, SecurityProtocol};
use tidelog_peers::{Introduction, KnownPeer, PeerMetrics, Peers, incarnation};
use tidelog_raft::{
    Begins, ChannelTransport, Envelope, Event, GroupStatus, RaftConfig, RaftMetrics, RaftStatus,
    Step, SteppedNode,
};
use tidelog_types::{BrokerId, Uuid};
use tidelog_wal::{SegmentFilesMax, SteppedWal, WalConfig, WalMetrics};
use tokio::{
    runtime::{Builder, Runtime},
    task::yield_now,
};

use crate::{
    lapses::{self, Lapse},
    machine,
    network::{Line, Network, Place},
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
/// Longest time between two turns of those who move records out of the newest files.
const CHORES_INTERVAL_MS: u64 = 40;
/// Time between two looks at who is silent.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);

/// How a node behaves, beside what is a node's default.
const SETTINGS: [(&str, &str); 13] = [
    ("group.initial.rebalance.delay.ms", "0"),
    ("group.min.session.timeout.ms", "100"),
    ("broker.session.timeout.ms", "1000"),
    ("broker.heartbeat.interval.ms", "200"),
    ("replica.lag.time.max.ms", "600"),
    ("log.index.interval.bytes", "512"),
    ("wal.queue.max.bytes", "1048576"),
    ("raft.tick.ms", "20"),
    ("raft.segment.bytes", "65536"),
    ("raft.snapshot.entries", "40"),
    ("raft.log.tail.entries", "20"),
    // Whoever lags is sent entries that are read back from the disk.
    ("raft.entries.memory.max", "8"),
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
    /// Memory for records that are in no segment yet.
    pub tail_bytes_max: u64,
    /// Longest time that its disk takes for a write.
    pub write_takes_max: Duration,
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
    pub wal_metrics: WalMetrics,
    raft: SteppedNode,
    /// What Raft tells, on its way to the broker.
    events: (Receiver<Event>, Sender<Event>),
    outbox: Receiver<Envelope>,
    pub incarnation_id: Uuid,
    /// When the disk takes the next write of each log.
    writes_at: [Duration; 2],
    watches_at: Duration,
    chores_at: Duration,
}

impl Node {
    pub fn new(number: i32, begins: Begins) -> Node {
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
            tail_bytes_max: 512 << 10,
            write_takes_max: Duration::from_millis(2),
            begins,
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

    /// Nothing more fits on its disk.
    pub fn fill_disk(&self) {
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
    pub fn mend_disk(&self) {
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
        let settings = settings(self.id);
        let registry = Registry::new();
        let fs: Arc<dyn FileSystem> = lapses::over(&self.disk);
        let wal_metrics = WalMetrics::register(&registry)?;
        let config = wal_config(self.tail_bytes_max);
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
            recovered: lapses::recovered(recovered.partitions),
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
            wal,
            wal_metrics,
            raft,
            events: (told, heard),
            outbox,
            incarnation_id,
            writes_at: [Duration::ZERO; 2],
            watches_at: Duration::ZERO,
            chores_at: Duration::ZERO,
        });
        Ok(())
    }

    /// Its process ends, as if killed. The disk keeps what was written until it is told otherwise.
    pub fn stop(&mut self, network: &Network) {
        if let Some(running) = self.running.take() {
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
    /// Every part does what there is to do. `takes` is how long the disk takes for this write.
    ///
    /// # Errors
    /// Where the process would have ended.
    pub fn turn(
        &mut self,
        (id, disk): (BrokerId, &MemFileSystem),
        now: Duration,
        takes: Duration,
    ) -> anyhow::Result<()> {
        while self.raft.step_raft(Instant::now()) {}
        if now >= self.writes_at[0] {
            let mut has_written = false;
            while self.raft.step_log()? == Step::Worked {
                has_written = true;
            }
            self.writes_at[0] = if has_written { now + takes } else { now };
        }
        while self.raft.step_cold()? {}
        while self.raft.step_raft(Instant::now()) {}
        let told = self.events.0.try_iter().filter(|event| !lapses::skips(id, event));
        told.for_each(|event| self.events.1.send(event).expect("the broker is there"));
        while self.broker.follow()? {}
        if now >= self.watches_at {
            self.watches_at = now + WATCH_INTERVAL;
            self.broker.watch_members();
        }
        while self.broker.publish()? {}
        self.run_tasks();
        if now >= self.writes_at[1] {
            let before = disk.syncs();
            self.wal.write()?;
            if now >= self.chores_at {
                self.wal.rest()?;
                let pause = takes.as_micros() as u64 % CHORES_INTERVAL_MS;
                self.chores_at = now + Duration::from_millis(pause);
            }
            let has_written = before != disk.syncs();
            self.writes_at[1] = if has_written { now + takes } else { now };
        }
        self.run_tasks();
        Ok(())
    }

    fn run_tasks(&self) {
        self.runtime.block_on(async {
            for _ in 0..ROUNDS {
                yield_now().await;
            }
        });
    }

    /// What Raft wants sent.
    pub fn sent(&self) -> impl Iterator<Item = Envelope> {
        self.outbox.try_iter()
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

fn settings(id: BrokerId) -> NodeSettings {
    let mut settings = NodeSettings::default();
    let own = [
        ("node.id", id.to_string()),
        ("listeners", format!("PLAINTEXT://{},CONTROLLER://{}", client_address(id), address(id))),
        ("controller.listener.names", "CONTROLLER".to_owned()),
        ("raft.entries.memory.bytes", RAFT_MEMORY_BYTES.to_string()),
    ];
    let all = SETTINGS.map(|(key, value)| (key, value.to_owned()));
    for (key, value) in all.into_iter().chain(own) {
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
