//! Puts a node together, serves, and takes it apart again.

use std::{io, net::TcpListener as StdListener, path::Path, sync::Arc, thread, time::Duration};

use anyhow::{Context as _, bail};
use futures_util::future::try_join_all;
use prometheus::{IntGauge, Opts, Registry, process_collector::ProcessCollector};
use rustix::fs::statvfs;
use tidelog_broker::{Broker, BrokerService, NodeSettings, OnSettings, random_uuid};
use tidelog_journal::env::{FileSystem, reserve::ReserveFileSystem, std::StdFileSystem};
use tidelog_net::limits::raise_open_files;
use tidelog_wal::WalConfig;
use tokio::{
    runtime::{Builder, Runtime},
    sync::watch,
    task::spawn_blocking,
};
use tracing::{info, warn};

use crate::{
    bootstrap::{
        cluster::{self, Place},
        restore,
    },
    monitoring::{
        admin_http::{self, AdminState},
        logging::Level,
        stage::{Doing, Stage},
    },
    runtime::{
        banner,
        claim::{Claim, file_system},
        node::{Parts, explain_full_disk, wal_config},
        open_files::{Needs, OpenFiles},
        signals::{Signals, Start, Stopped},
        sockets::Sockets,
    },
};

/// How long the data runtime's tasks are waited for once the listeners have stopped.
const SHUTDOWN_PATIENCE: Duration = Duration::from_secs(5);

/// Runs a node until it is told to stop.
///
/// # Errors
/// When it cannot start, or not stop cleanly.
pub fn run(settings: &NodeSettings, level: Level) -> anyhow::Result<()> {
    match start_and_serve(settings.clone(), level) {
        Err(error) if error.is::<Stopped>() => {
            info!("stopped");
            Ok(())
        }
        ended => ended,
    }
}

fn start_and_serve(mut settings: NodeSettings, level: Level) -> anyhow::Result<()> {
    let registry = Registry::new();
    let dir = settings.broker.data_dir()?;
    let reserve = ReserveFileSystem::new(file_system()?, &dir);
    let fs: Arc<dyn FileSystem> = Arc::new(reserve.clone());
    let wal = wal_config(&settings.broker, &dir);
    let open_files = OpenFiles::share(raise_open_files(), Needs::of(&settings, &wal))?;
    let wal = WalConfig { open_files_max: open_files.segments, ..wal };
    let Claim { lock: _lock, known, mut sockets } =
        Claim::stake(&settings, &*fs, &dir, &registry, open_files.places())?;
    tell_clients_max(&settings, &open_files);
    if let Some(risk) = StdFileSystem.sync_risk(&dir) {
        warn!(dir = %dir.display(), "a power failure can lose acknowledged records: {risk}");
    }
    let limits = Arc::clone(&sockets.limits);
    let on_settings: OnSettings = Box::new(move |net, changed_level| {
        limits.follow(net);
        level.follow(changed_level);
    });
    let runtime = runtime()?;
    let start = Start::begin(&runtime)?;
    let stage = Arc::new(Stage::new("starting"));
    let admin_address = sockets.admin.as_ref().map(StdListener::local_addr).transpose()?;
    if let Some(admin) = sockets.admin.take() {
        let state = admin_state(&registry, &fs, &dir, &stage)?;
        admin_http::start(admin, open_files.admin, state)?;
    }
    let endpoints = sockets.endpoints();
    let place = Place { fs: &*fs, shared_fs: &fs, dir: &dir, known };
    let (identity, incarnation_id, peers) = match sockets.nodes.take() {
        None => (cluster::be_alone(&place, &settings)?, random_uuid(), None),
        Some(nodes) => {
            cluster::adapt(&mut settings);
            stage.change(Doing::Starting(cluster::waits_for(&settings, false)));
            let met = cluster::meet(&place, &settings, nodes, &registry, (&start, &stage))?;
            let (identity, peers) = met;
            stage.change(Doing::Starting(cluster::waits_for(&settings, false)));
            let (fs, stage) = (Arc::clone(&fs), Arc::clone(&stage));
            runtime.spawn(restore::watch(peers.clone(), fs, dir.clone(), stage));
            let incarnation_id = identity.incarnation_id.expect("it has started");
            (identity, incarnation_id, Some(peers))
        }
    };
    let parts = Parts {
        settings: &settings,
        identity,
        incarnation_id,
        endpoints,
        peers,
        fs: &fs,
        reserve,
        wal,
        registry: &registry,
        on_settings,
    };
    let node = parts.start(&start, &runtime, &stage, known.is_some());
    let node = node.map_err(|error| explain_full_disk(error, &*fs, &dir))?;
    let signals = start.end(&runtime)?;
    let problem = node.problem()();
    banner::print(problem, (&dir, known.is_none()), &identity, &sockets.places, admin_address);
    stage.change(Doing::Serving(node.health()));
    let (broker, limits) = (Arc::clone(&node.broker), Arc::clone(&sockets.limits));
    runtime.spawn(async move {
        let reserve = |brokers| limits.reserve_places(open_files.reserved_for_peers(brokers));
        broker.watch_broker_count(reserve).await;
    });
    let served = runtime.block_on(serve(sockets, Arc::clone(&node.broker), signals, &stage));
    // A task that does not come to its end must not keep the log from coming to its own.
    runtime.shutdown_timeout(SHUTDOWN_PATIENCE);
    served?;
    node.stop()
}

/// Serves clients until a signal, then lets replies in flight finish.
async fn serve(
    sockets: Sockets,
    broker: Arc<Broker>,
    mut signals: Signals,
    stage: &Stage,
) -> anyhow::Result<()> {
    let (stop, stopping) = watch::channel(false);
    let (watched, limits) = (Arc::clone(&broker), Arc::clone(&sockets.limits));
    let leaving = Arc::clone(&broker);
    let service = Arc::new(BrokerService(broker));
    let serving = sockets.clients.into_iter().map(|listener| {
        let (service, mut stopping) = (Arc::clone(&service), stopping.clone());
        async move {
            let name = listener.name().to_owned();
            let stopped = async move {
                let _ = stopping.wait_for(|stop| *stop).await;
            };
            let drained = listener.serve(service, stopped).await;
            drained.with_context(|| format!("the listener {name} failed"))
        }
    });
    let asked_twice = async {
        // Not among the line's values: those are worked out only where INFO is logged.
        let signal = signals.next().await;
        info!(signal, "stopping");
        stage.change(Doing::Stopping);
        // Clients are served meanwhile, and then told who leads instead.
        let left = spawn_blocking(move || leaving.leave());
        tokio::select! {
            signal = signals.again() => return signal,
            _ = left => {}
        }
        stop.send_replace(true);
        signals.again().await
    };
    tokio::select! {
        drained = try_join_all(serving) => drained.map(|_| ()),
        never = watched.watch_touch(|| limits.send_everybody_away()) => match never {},
        signal = asked_twice => {
            bail!("{signal} again; what was not written is recovered next time")
        }
    }
}

/// Says how many clients find a place: whoever sets fewer open files, or more clients, hears of it
/// before they do.
fn tell_clients_max(settings: &NodeSettings, open_files: &OpenFiles) {
    let OpenFiles { allowed, clients, .. } = *open_files;
    let asked = settings.net.connections();
    let clients = usize::try_from(clients).unwrap_or(usize::MAX);
    info!(clients = asked.min(clients), open_files = allowed, "so many clients can be connected");
    // Kafka's default, the greatest number, asks for no limit.
    let is_asked = (1..i32::MAX).contains(&settings.net.connections_max);
    if is_asked && asked > clients {
        warn!(
            max_connections = asked,
            clients,
            open_files = allowed,
            "max.connections is more than the open files allowed leave for clients"
        );
    }
}

/// One core is left to the log's thread.
fn runtime() -> io::Result<Runtime> {
    let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let workers = cores.saturating_sub(1).max(1);
    Builder::new_multi_thread()
        .worker_threads(workers)
        .max_blocking_threads(2)
        .thread_name("data")
        .enable_io()
        .enable_time()
        .build()
}

/// What the admin pages show, with the gauges that nobody else keeps.
fn admin_state(
    registry: &Registry,
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    stage: &Arc<Stage>,
) -> Result<AdminState, prometheus::Error> {
    let opts = Opts::new("tidelog_build_info", "Always 1. The label names the version.");
    let info = IntGauge::with_opts(opts.const_label("version", env!("CARGO_PKG_VERSION")))?;
    info.set(1);
    registry.register(Box::new(info))?;
    let help = "Free space on the data directory's disk, in bytes.";
    let free = IntGauge::new("tidelog_storage_free_bytes", help)?;
    registry.register(Box::new(free.clone()))?;
    let help = "Size of the data directory's disk, in bytes.";
    let total = IntGauge::new("tidelog_storage_total_bytes", help)?;
    registry.register(Box::new(total.clone()))?;
    // Processor time, memory, descriptors: under the names that every Prometheus client uses.
    registry.register(Box::new(ProcessCollector::for_self()))?;
    let (fs, dir) = (Arc::clone(fs), dir.to_owned());
    let refresh = move || {
        let gauge = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        free.set(gauge(fs.free_bytes(&dir).unwrap_or(0)));
        total.set(statvfs(&dir).map_or(0, |disk| gauge(disk.f_blocks * disk.f_frsize)));
    };
    let (registry, stage) = (registry.clone(), Arc::clone(stage));
    Ok(AdminState { registry, stage, refresh: Box::new(refresh) })
}
