//! Assembles a node from its components, serves clients, and shuts the node down.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    thread,
    time::Duration,
};

use anyhow::{Context as _, bail};
use futures_util::future::{try_join, try_join_all};
use prometheus::{IntGauge, Opts, Registry, process_collector::ProcessCollector};
use rustix::fs::statvfs;
use tidelog_base::{metrics, open_files::raise_open_files};
use tidelog_broker::{Broker, BrokerService, NodeSettings, ReconfigureCallback, random_uuid};
use tidelog_journal::env::{
    FileSystem, disk_reserve::ReserveFileSystem, os_file_system::StdFileSystem,
};
use tidelog_net::limits::Limits;
use tidelog_peers::Peers;
use tidelog_types::Uuid;
use tidelog_wal::WalConfig;
use tokio::{
    runtime::{Builder, Runtime},
    sync::watch,
    task::spawn_blocking,
};
use tracing::{info, warn};

use crate::{
    bootstrap::{
        cluster_formation::{self, DataDir},
        restore_from_backup,
    },
    data_dir::{accepted_losses, identity::Identity, rejoined_copy},
    monitoring::{
        admin_access::AdminAccess,
        console_routes,
        disk_io::DiskIoMetrics,
        log_queue,
        logging::Level,
        metrics_health_http::{self, AdminState},
        readiness::{JoinDelay, LifecycleState, NodeStatus},
        systemd_notify::SystemdNotifier,
        watchdog::{DATA_THREAD, Watchdog},
    },
    remote_store,
    runtime::{
        acquire_dir_and_ports::{ExclusiveResources, file_system},
        banner::{self, AdminUrls, StartedNode},
        component_lifecycle::{Node, NodeParts, explain_full_disk, wal_config},
        file_descriptor_budget::{DescriptorNeeds, OpenFiles},
        idle_heap_trim,
        listener_tls::ListenerTls,
        node_file, ready_json,
        signals::{Signals, StartupSignals, Stopped},
        sockets::Sockets,
    },
    schema_registry::{RegistryListener, RunningRegistry, known_hosts},
    settings::{LoadedSettings, report},
    tools::inspect::Output,
};

/// How long the data runtime's tasks are waited for once the listeners have stopped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long connections stay open after the handover. Some clients recover from an error that names
/// the new leader, but not from a connection that closes at the same time.
const CLOSE_DELAY: Duration = Duration::from_secs(1);
/// The not-ready reason of a node that reads its data directory.
const STARTING: &str = "starting";

/// Runs a node until it receives a shutdown signal.
///
/// # Errors
/// If the node cannot start or cannot stop cleanly.
pub fn run(
    loaded: &LoadedSettings,
    tls: &ListenerTls,
    level: Level,
    output: Output,
) -> anyhow::Result<()> {
    match start_and_serve(loaded, tls, level, output) {
        Err(error) if error.is::<Stopped>() => {
            info!("stopped");
            Ok(())
        }
        ended => ended,
    }
}

/// What the phases of a node's startup share.
struct StartingNode {
    settings: NodeSettings,
    registry: Registry,
    dir: PathBuf,
    fs: Arc<dyn FileSystem>,
    open_files: OpenFiles,
    stage: Arc<NodeStatus>,
    /// The identity that the data directory had before this start.
    known: Option<Identity>,
    /// The schema registry, once it runs.
    schemas: Arc<OnceLock<RunningRegistry>>,
}

fn start_and_serve(
    loaded: &LoadedSettings,
    tls: &ListenerTls,
    level: Level,
    output: Output,
) -> anyhow::Result<()> {
    let settings = loaded.settings.clone();
    let registry = Registry::new();
    let dir = settings.broker.data_dir()?;
    let reserve = ReserveFileSystem::new(file_system()?, &dir);
    let fs: Arc<dyn FileSystem> = Arc::new(reserve.clone());
    let wal = wal_config(&settings.broker, &dir);
    let open_files = OpenFiles::share(raise_open_files(), DescriptorNeeds::of(&settings, &wal))?;
    let workers = settings.worker_threads(cores());
    let wal = WalConfig {
        open_files_max: open_files.segments,
        read_threads: workers.div_ceil(2),
        cached_bytes: settings.cached_batch_bytes(),
        ..wal
    };
    let client_limits = open_files.client_limits();
    let ExclusiveResources { lock: _lock, known, mut sockets } =
        ExclusiveResources::acquire(&settings, tls, &*fs, &dir, &registry, client_limits)?;
    node_file::write(&sockets, &dir, settings.broker.is_standalone());
    remote_store::prepare_directory(loaded.remote_store.as_ref())?;
    let reloader = tls.start_reloading(&settings, &sockets, &dir, &registry)?;
    report::log_memory(loaded);
    log_client_limit(&settings, &open_files);
    warn_about_sync_risks(&wal);

    let (runtime, watchdog) = runtime(workers)?;
    let start = StartupSignals::begin(&runtime)?;
    idle_heap_trim::start(settings.broker.node_memory_bytes)?;
    let stage = Arc::new(NodeStatus::new(STARTING));
    let systemd = SystemdNotifier::start(&stage)?;
    let schemas = Arc::default();
    let mut starting =
        StartingNode { settings, registry, dir, fs, open_files, stage, known, schemas };
    let access = Arc::new(AdminAccess::of(&starting.settings, &sockets.addresses, tls));
    let admin_address = sockets.admin.as_ref().map(|socket| socket.local_addr()).transpose()?;
    let admin = starting.serve_admin_port(&mut sockets, tls, &access)?;

    let endpoints = sockets.endpoints();
    let (identity, incarnation_id, peers) = starting.identify(&mut sockets, &start, &runtime)?;
    let StartingNode { settings, registry, dir, fs, stage, .. } = &starting;
    loaded.remember_bitnami(dir);
    let parts = NodeParts {
        settings,
        identity,
        incarnation_id,
        endpoints,
        peers,
        fs,
        reserve,
        wal,
        registry,
        remote_store: loaded.remote_store.clone(),
        on_settings: on_settings(Arc::clone(&sockets.limits), level),
    };
    let node = parts.start(&start, &runtime, stage, known.is_some());
    let wal_dir = settings.broker.wal_dir();
    let node = node.map_err(|error| explain_full_disk(error, &**fs, dir, wal_dir.as_deref()))?;
    // A standalone or a new node learns of the ACLs only now. It has served no client yet.
    if let Err(ignored) = settings.check_authorizer(node.broker.acl_count()) {
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        node.stop()?;
        bail!(ignored);
    }
    starting.admit_http_clients(&mut sockets, tls, &access, (&node.broker, identity.cluster_id))?;
    let schemas = starting.schemas.get();
    node.share_process_info(Arc::clone(&sockets.limits), &reloader, schemas, admin_address);

    // Recovery has freed much memory, and a busy node may not be quiet enough to trim for long.
    tidelog_base::heap_trim::trim();
    let signals = start.end(&runtime)?;
    starting.announce(&node, &identity, &sockets, admin, output);
    systemd.ready();
    runtime.spawn(accepted_losses::record(dir, identity.node_id, Arc::clone(&node.broker)));
    runtime.spawn(rejoined_copy::record(dir, Arc::clone(&node.broker)));
    let (broker, limits) = (Arc::clone(&node.broker), Arc::clone(&sockets.limits));
    runtime.spawn(async move {
        let reserve = |brokers| limits.reserve_slots(open_files.reserved_for_peers(brokers));
        broker.watch_broker_count(reserve).await;
    });
    let watching = watchdog.start(Arc::clone(&node.broker), &runtime, settings)?;
    let served =
        runtime.block_on(serve(sockets, Arc::clone(&node.broker), signals, stage, &systemd));
    if served.is_ok() {
        runtime.block_on(node.broker.flush_losses());
    }

    drop(watching);
    // A stuck task must not prevent the WAL from closing.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    served?;
    node.stop()
}

impl StartingNode {
    /// Starts to serve the admin port, if there is one, so that probes can follow the startup.
    fn serve_admin_port(
        &self,
        sockets: &mut Sockets,
        tls: &ListenerTls,
        access: &Arc<AdminAccess>,
    ) -> anyhow::Result<Option<AdminUrls>> {
        let StartingNode { settings, registry, dir, fs, open_files, stage, .. } = self;
        let Some(listener) = sockets.admin.take() else { return Ok(None) };
        let address = listener.local_addr()?;
        let state = AdminState {
            registry: registry.clone(),
            stage: Arc::clone(stage),
            refresh: register_process_metrics(registry, fs, dir, Arc::clone(stage))?,
            access: Arc::clone(access),
            tls: tls.admin.clone(),
            console: console_routes::routes(
                settings,
                sockets,
                (address.ip(), open_files.admin),
                Arc::clone(access),
                Arc::clone(stage),
                Arc::clone(&self.schemas),
            ),
        };
        metrics_health_http::start(listener, open_files.admin, state)?;
        Ok(Some(AdminUrls::of(address, &settings.broker)))
    }

    /// Starts the schema registry, if it is on, and lets its listener and the console check logins.
    fn admit_http_clients(
        &self,
        sockets: &mut Sockets,
        tls: &ListenerTls,
        access: &Arc<AdminAccess>,
        (broker, cluster_id): (&Arc<Broker>, Uuid),
    ) -> io::Result<()> {
        let Some(socket) = sockets.registry.take() else {
            access.set_broker(broker);
            return Ok(());
        };
        let identity = (socket.local_addr()?, cluster_id);
        let running =
            RunningRegistry::start(&self.settings.broker, identity, broker, &self.registry)?;
        let is_local = identity.0.ip().is_loopback() && tls.registry.is_none();
        let listener = RegistryListener {
            hosts: is_local.then(|| known_hosts(&self.settings.broker)),
            registry: Arc::clone(&self.schemas.get_or_init(|| running).registry),
            access: Arc::clone(access),
            tls: tls.registry.clone(),
            has_logins: sockets.has_logins(),
            connections_max: self.open_files.registry,
        };
        access.set_broker(broker);
        listener.start(socket)
    }

    /// Returns the node's identity, the id of this run, and the connections to the other nodes.
    /// Blocks until a new node has founded or joined its cluster.
    fn identify(
        &mut self,
        sockets: &mut Sockets,
        start: &StartupSignals,
        runtime: &Runtime,
    ) -> anyhow::Result<(Identity, Uuid, Option<Peers>)> {
        let StartingNode { settings, registry, dir, fs, stage, known, .. } = self;
        let data_dir = DataDir { fs: &**fs, shared_fs: fs, dir, known: *known };
        let Some(nodes) = sockets.nodes.take() else {
            let identity = cluster_formation::standalone_identity(&data_dir, settings)?;
            return Ok((identity, random_uuid(), None));
        };
        cluster_formation::adjust_raft_tick(settings);
        let waiting = cluster_formation::waiting_message(settings, false);
        stage.set_state(LifecycleState::joining(JoinDelay::Seeds(waiting)));
        let (identity, peers) =
            cluster_formation::join_cluster(&data_dir, settings, nodes, registry, (start, stage))?;
        stage.set_state(LifecycleState::Starting(STARTING.to_owned()));
        let (fs, stage) = (Arc::clone(fs), Arc::clone(stage));
        runtime.spawn(restore_from_backup::watch(peers.clone(), fs, dir.clone(), stage));
        let incarnation_id =
            identity.incarnation_id.expect("a started node must have an incarnation id");
        Ok((identity, incarnation_id, Some(peers)))
    }

    /// Reports to the probes and on standard output that the node serves clients.
    fn announce(
        &self,
        node: &Node,
        identity: &Identity,
        sockets: &Sockets,
        admin: Option<AdminUrls>,
        output: Output,
    ) {
        let started = StartedNode {
            problem: node.problem()(),
            dir: &self.dir,
            is_new: self.known.is_none(),
            identity,
            listeners: &sockets.addresses,
            admin,
            registry_url: self.schemas.get().map(|it| &*it.url),
        };
        // A program that reads the addresses may request `/readyz` at once.
        self.stage.set_state(LifecycleState::Serving(node.health()));
        banner::print(match output {
            Output::Table => banner::text(&started),
            Output::Json => ready_json::line(&started),
        });
    }
}

fn warn_about_sync_risks(wal: &WalConfig) {
    // A new `wal.dir` doesn't exist yet.
    let wal_volume = wal.wal_dir.as_ref().and_then(|it| it.ancestors().find(|it| it.exists()));
    for dir in wal_volume.into_iter().chain([&*wal.dir]) {
        if let Some(risk) = StdFileSystem.sync_risk(dir) {
            warn!(dir = %dir.display(), "a power failure can lose acknowledged records: {risk}");
        }
    }
}

/// Returns the callback that applies dynamic settings outside the broker.
fn on_settings(limits: Arc<Limits>, level: Level) -> ReconfigureCallback {
    Box::new(move |effective, changed_level| {
        limits.reconfigure(&effective.net);
        limits.set_listener_limits(effective.listener_limits());
        level.apply(changed_level);
    })
}

/// Serves clients until a signal arrives or the node is decommissioned, then lets in-flight
/// responses finish.
async fn serve(
    sockets: Sockets,
    broker: Arc<Broker>,
    mut signals: Signals,
    stage: &NodeStatus,
    systemd: &SystemdNotifier,
) -> anyhow::Result<()> {
    let (stop, stopping) = watch::channel(false);
    let (watched, limits) = (Arc::clone(&broker), Arc::clone(&sockets.limits));
    let leaving = Arc::clone(&broker);
    let service = Arc::new(BrokerService(broker));
    if let Some((socket, tls)) = sockets.unused_controller {
        tokio::spawn(tidelog_peers::standalone_listener::reject_all(
            socket,
            tls.map(|tls| tls.config()),
        ));
    }
    let stopped = || async {
        let _ = stopping.clone().wait_for(|stop| *stop).await;
    };
    let clients = try_join_all(sockets.clients.into_iter().map(|listener| async {
        let name = listener.name().to_owned();
        let drained = listener.serve(Arc::clone(&service), stopped()).await;
        drained.with_context(|| format!("the listener {name} failed"))
    }));
    let operator = async {
        let Some(socket) = sockets.operator else {
            stopped().await; // a controller may have no listener that keeps it running
            return Ok(());
        };
        let drained = socket.serve(Arc::clone(&service), stopped()).await;
        drained
            .map(|_| ())
            .context("the operator socket failed (the Unix socket for local admin commands)")
    };
    let second_signal = async {
        tokio::select! {
            signal = signals.next() => info!(signal, "stopping"),
            () = leaving.decommissioned() => info!(
                "stopping: this node was removed from the cluster. Its data directory can be \
                 deleted; take its address out of cluster.seeds on the other nodes"
            ),
        }
        stage.set_state(LifecycleState::Stopping);
        systemd.stopping();
        tokio::select! {
            signal = signals.again() => return signal,
            () = hand_over(leaving, &limits) => {}
        }
        stop.send_replace(true);
        signals.again().await
    };
    tokio::select! {
        drained = try_join(clients, operator) => drained.map(|_| ()),
        never = watched.watch_lease(|| limits.abort_all_connections()) => match never {},
        never = watched.watch_catching_up() => match never {},
        signal = second_signal => {
            bail!("received {signal} again: exiting now; the next start recovers the log")
        }
    }
}

/// Moves this node's leaderships to others. The node keeps serving until this returns, so that its
/// clients learn the new leaders.
async fn hand_over(broker: Arc<Broker>, limits: &Limits) {
    let others_took_over = spawn_blocking(move || broker.controlled_shutdown()).await;
    if others_took_over.unwrap_or(false) && limits.has_clients() {
        tokio::time::sleep(CLOSE_DELAY).await;
    }
}

/// Logs the client connection limit, and warns if the limit on open files can't cover
/// `max.connections`.
fn log_client_limit(settings: &NodeSettings, open_files: &OpenFiles) {
    let OpenFiles { allowed, clients, .. } = *open_files;
    let configured = settings.net.connections();
    let clients = usize::try_from(clients).unwrap_or(usize::MAX);
    info!(
        clients = configured.min(clients),
        open_files = allowed,
        "computed the limit of client connections"
    );
    // Kafka's default, `i32::MAX`, means no limit.
    let is_limited = (1..i32::MAX).contains(&settings.net.connections_max);
    if is_limited && configured > clients {
        warn!(
            max_connections = configured,
            clients,
            open_files = allowed,
            "max.connections exceeds what the open file limit leaves for clients"
        );
    }
}

/// Returns the number of cores that this process may use.
pub fn cores() -> usize {
    thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

/// Builds the data runtime.
fn runtime(workers: usize) -> io::Result<(Runtime, Watchdog)> {
    let (mut builder, watchdog) = (Builder::new_multi_thread(), Watchdog::default());
    watchdog.watch_workers(&mut builder);
    let runtime = builder
        .worker_threads(workers)
        .max_blocking_threads(2)
        .thread_name(DATA_THREAD)
        .enable_io()
        .enable_time()
        .build()?;
    Ok((runtime, watchdog))
}

/// Registers the build, disk and process metrics. Returns a function that updates them.
fn register_process_metrics(
    registry: &Registry,
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    stage: Arc<NodeStatus>,
) -> Result<Box<dyn Fn() + Send + Sync>, prometheus::Error> {
    let opts = Opts::new("tidelog_build_info", "Always 1. The label names the version.");
    let info = IntGauge::with_opts(opts.const_label("version", env!("CARGO_PKG_VERSION")))?;
    info.set(1);
    registry.register(Box::new(info))?;
    let help = "Free space on the data directory's disk, in bytes.";
    let free = metrics::gauge(registry, "tidelog_storage_free_bytes", help)?;
    let help = "Size of the data directory's disk, in bytes.";
    let total = metrics::gauge(registry, "tidelog_storage_total_bytes", help)?;
    let help = "0 while the node starts, waits for other nodes or stops.";
    let serving = metrics::gauge(registry, "tidelog_node_serving", help)?;
    log_queue::register_metrics(registry)?;
    // CPU time, memory and descriptors, under the standard Prometheus names.
    registry.register(Box::new(ProcessCollector::for_self()))?;
    let disk_io = DiskIoMetrics::register(registry)?;
    let (fs, dir) = (Arc::clone(fs), dir.to_owned());
    let refresh = move || {
        disk_io.refresh();
        let gauge = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        serving.set(stage.is_serving().into());
        free.set(gauge(fs.free_bytes(&dir).unwrap_or(0)));
        total.set(statvfs(&dir).map_or(0, |disk| gauge(disk.f_blocks * disk.f_frsize)));
    };
    Ok(Box::new(refresh))
}
