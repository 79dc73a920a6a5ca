//! Starts a node's WAL, metadata log and broker in that order, and stops them again.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, mpsc::SyncSender},
    thread,
    time::Instant,
};

use prometheus::Registry;
use tidelog_broker::{
    Broker, BrokerIdentity, BrokerMetrics, BrokerParts, DISK_HANGS, MetadataEvents, NodeLimit,
    NodeSettings, ProcessInfo, ReconfigureCallback, StorageMetrics, config::BrokerSettings,
    metadata_events,
};
use tidelog_journal::{
    env::{FileSystem, disk_reserve::ReserveFileSystem},
    error::{DiskError, sync_dir},
};
use tidelog_metadata::record::Endpoint;
use tidelog_net::limits::Limits;
use tidelog_peers::Peers;
use tidelog_protocol::extensions::problem_kinds::ProblemKind;
use tidelog_raft::{Bootstrap, RaftConfig, RaftHandle, RaftMetrics, RaftNode, Transport};
use tidelog_security::tls::CertificateReloader;
use tidelog_types::Uuid;
use tidelog_wal::{Durability, Recovered, Wal, WalConfig, WalMetrics};
use tokio::{
    runtime::Runtime,
    sync::oneshot,
    task::{JoinHandle, spawn_blocking},
};
use tracing::info;

use crate::{
    bootstrap::{
        cluster_formation::{self, NullTransport},
        foreign_cluster::ForeignClusterCheck,
    },
    data_dir::{
        copy_marker::{self, StandaloneMarker},
        damage::{Damage, reject_lost_metadata},
        disk_reserve,
        identity::{Identity, JoinMode, METADATA_LOG, require_wal_beside},
        stray_logs::StrayLogs,
        topic_names, wal_dir,
    },
    mirror_source::FileSources,
    monitoring::{
        audit_files::AuditFiles,
        readiness::{Health, JoinDelay, LifecycleState, NodeStatus},
    },
    remote_store::{self, location::StoreLocation},
    runtime::{clock::machine_clock, signals::StartupSignals},
    schema_registry::RunningRegistry,
};

/// The free disk space that any startup fits in: a small file for each of the two logs, and
/// checkpoints.
const START_BYTES: u64 = 4 << 20;

/// A node that has recovered and can serve clients.
pub struct Node {
    /// The broker that handles client requests.
    pub broker: Arc<Broker>,
    wal: Wal,
    raft: RaftHandle,
    /// The connections to other nodes; `None` on a standalone node.
    peers: Option<Peers>,
    foreign_cluster: Option<ForeignClusterCheck>,
    audit: Option<AuditFiles>,
    wal_metrics: WalMetrics,
    /// `wal.dir`, if it is set, and `wal.max.bytes`.
    wal_volume: Option<(PathBuf, u64)>,
    stray_logs: StrayLogs,
    /// The disk reserve is refilled until this is dropped.
    _refilling: Option<SyncSender<()>>,
}

/// The inputs for starting a node, once it holds its directory and ports.
pub struct NodeParts<'a> {
    /// The node's settings.
    pub settings: &'a NodeSettings,
    /// The identity of the data directory.
    pub identity: Identity,
    /// The id of this run of the process.
    pub incarnation_id: Uuid,
    /// The endpoints advertised to clients and other nodes.
    pub endpoints: Vec<Endpoint>,
    /// The connections to other nodes; `None` on a standalone node.
    pub peers: Option<Peers>,
    /// The file system for the node's files.
    pub fs: &'a Arc<dyn FileSystem>,
    /// The same file system, as the handle that manages the disk reserve.
    pub reserve: ReserveFileSystem,
    /// The configuration of the WAL.
    pub wal: WalConfig,
    /// The store that `remote.storage.url` names, if it is set.
    pub remote_store: Option<StoreLocation>,
    /// The registry for the node's metrics.
    pub registry: &'a Registry,
    /// The callback that applies dynamic settings outside the broker.
    pub on_settings: ReconfigureCallback,
}

/// The recovered WAL and metadata log, with those of their metrics that the node reads.
struct Logs {
    wal: Wal,
    recovered: Recovered,
    raft: RaftHandle,
    raft_events: MetadataEvents,
    wal_metrics: WalMetrics,
    sampled: StorageMetrics,
}

impl NodeParts<'_> {
    /// Opens the WAL, then the metadata log, then starts the broker. In a cluster this blocks until
    /// the broker is registered.
    ///
    /// # Errors
    /// If a component can't be opened, or a signal interrupted the startup.
    pub fn start(
        self,
        start: &StartupSignals,
        runtime: &Runtime,
        stage: &NodeStatus,
        was_member: bool,
    ) -> anyhow::Result<Node> {
        let Logs { wal, recovered, raft, raft_events, wal_metrics, sampled } = self.open_logs()?;
        let NodeParts { settings, identity, peers, fs, registry, .. } = self;
        let dir = self.wal.dir;
        let wal_volume = self.wal.wal_dir.map(|dir| (dir, self.wal.wal_bytes_max));
        self.reserve.end_recovery();
        let reserve = settings.broker.node_disk_reserve_enable.then_some(self.reserve);
        let refilling = reserve.map(disk_reserve::keep_filled).transpose()?;
        if peers.is_some() {
            stage.set_state(joining(settings, was_member, &wal, &raft));
        }
        let audit = AuditFiles::start(settings, &dir, registry)?;
        let marker = peers.is_none().then(|| StandaloneMarker::read(&**fs, &dir)).transpose()?;
        let mut unknown = Vec::from_iter(recovered.partitions.iter().map(|it| it.id));
        let parts = BrokerParts {
            settings: settings.clone(),
            identity: BrokerIdentity {
                cluster_id: identity.cluster_id,
                node_id: identity.node_id,
                directory_id: identity.directory_id,
                incarnation_id: self.incarnation_id,
                endpoints: self.endpoints,
            },
            wal: wal.clone(),
            recovered: recovered.partitions,
            raft: raft.clone(),
            raft_events,
            peers: peers.clone(),
            runtime: runtime.handle().clone(),
            clock: machine_clock(),
            metrics: Arc::new(BrokerMetrics::register(registry)?),
            on_reconfigure: self.on_settings,
            audit_sink: audit.as_ref().map(AuditFiles::sink),
            remote: remote_store::parts(self.remote_store, &dir, marker),
            sources: Arc::new(FileSources::new(&settings.broker, identity.node_id)),
        };
        let broker = start_broker(parts, start, &dir)?;
        marker.iter().for_each(|marker| marker.renew(&**fs, &dir));
        broker.start_traffic_sampler(sampled)?;
        unknown.retain(|id| !broker.knows_partition(*id));
        let foreign_cluster = peers.as_ref().map(|peers| {
            let check = ForeignClusterCheck::new(peers.clone(), identity.cluster_id, &dir);
            peers.runtime().spawn(check.clone().log_first());
            check
        });
        Ok(Node {
            broker,
            wal,
            raft,
            peers,
            foreign_cluster,
            audit,
            wal_metrics,
            wal_volume,
            stray_logs: StrayLogs::watch(&dir, &unknown)?,
            _refilling: refilling,
        })
    }

    /// Recovers the WAL and the metadata log.
    fn open_logs(&self) -> anyhow::Result<Logs> {
        let NodeParts { settings, identity, peers, fs, registry, wal, .. } = self;
        let (events, raft_events) = metadata_events();
        let config = RaftConfig {
            settings: settings.raft.clone(),
            bootstrap: bootstrap_mode(*identity),
            high_priority: peers.is_some(),
            ..RaftConfig::sole_voter(identity.raft_id, wal.dir.join("raft").join("group-0"))
        };
        let transport: Box<dyn Transport> = match peers {
            Some(peers) => peers.transport(),
            None => Box::new(NullTransport),
        };
        let wal_metrics = WalMetrics::register(registry)?;
        let metrics = RaftMetrics::register(registry)?;
        let sampled = StorageMetrics {
            wal_syncs: wal_metrics.wal_fsync_duration.clone(),
            raft: metrics.clone(),
        };
        let open_wal = || Wal::open(wal.clone(), Arc::clone(fs), wal_metrics.clone());
        let is_alone = peers.is_none() && identity.beginning == JoinMode::Alone;
        if is_alone {
            // The marker shows a completed start even if both logs are lost.
            require_wal_beside(fs.as_ref(), &wal.dir, copy_marker::FILE)?;
        }
        let checked = if is_alone { reject_lost_metadata(&wal.dir) } else { Ok(()) };
        let start_raft = || {
            checked
                .and_then(|()| RaftNode::start(config, Arc::clone(fs), transport, events, metrics))
        };
        let started = Instant::now();
        let (opened, raft) = match peers {
            // The WAL is durable after the identity, which a killed start may have left unsynced,
            // and before the metadata log.
            _ if !fs.exists(&wal.dir.join(METADATA_LOG))? => {
                sync_dir(fs.as_ref(), &wal.dir)?;
                let opened = open_wal()?;
                sync_dir(fs.as_ref(), &wal.dir)?;
                (Ok(opened), start_raft())
            }
            None => run_in_parallel(open_wal, start_raft),
            // Recover the WAL first, so that the cluster never waits for a controller that is still
            // replaying it.
            Some(_) => (Ok(open_wal()?), start_raft()),
        };
        let (wal, recovered) = opened?;
        let raft = raft.map_err(|error| spill_if_metadata_is_lost(&wal, error.into()))?;
        let (partitions, replayed_bytes) = (recovered.partitions.len(), recovered.replayed_bytes);
        let took_ms = started.elapsed().as_millis() as u64;
        info!(partitions, replayed_bytes, took_ms, "recovered the data directory");
        Ok(Logs { wal, recovered, raft, raft_events, wal_metrics, sampled })
    }
}

/// Starts the broker, and waits until it is registered. After a signal, it closes both logs.
fn start_broker(
    parts: BrokerParts,
    start: &StartupSignals,
    dir: &Path,
) -> anyhow::Result<Arc<Broker>> {
    let (wal, raft, peers) = (parts.wal.clone(), parts.raft.clone(), parts.peers.clone());
    let (lost, mut is_lost) = oneshot::channel();
    let voter_check =
        peers.is_none().then(|| parts.runtime.spawn(abort_if_not_sole_voter(raft.clone(), lost)));
    let ended = raft.clone();
    let end = move || {
        // The next call to `shutdown` reports any error.
        let _ = ended.shutdown();
        peers.iter().for_each(Peers::stop);
    };
    let broker = start.wait(end, || Broker::start(parts));
    voter_check.iter().for_each(JoinHandle::abort);
    match broker {
        Ok(Err(_)) if is_lost.try_recv().is_ok() => {
            Err(cluster_formation::missing_seeds_error(dir))
        }
        Ok(broker) => broker.map_err(|error| spill_if_metadata_is_lost(&wal, error.into())),
        Err((stopped, broker)) => {
            raft.shutdown()?;
            broker.iter().for_each(|broker| broker.join());
            wal.flush_and_close()?;
            Err(stopped.into())
        }
    }
}

/// Moves the WAL's records to the segments if `error` means that the node may never start again,
/// because `tidelog wal dump` needs a partition's files. Returns the error to report.
fn spill_if_metadata_is_lost(wal: &Wal, error: anyhow::Error) -> anyhow::Error {
    if Damage::of(&error) == Some(Damage::Metadata)
        && let Err(failure) = wal.flush_and_close()
    {
        return error.context(format!("the segments may lack the newest records ({failure})"));
    }
    error
}

/// Explains why a recovered node has not registered yet. `lead-alone` is suggested only while no
/// controller is known and the node's own disk is not the cause.
fn joining(
    settings: &NodeSettings,
    was_member: bool,
    wal: &Wal,
    raft: &RaftHandle,
) -> LifecycleState {
    let (settings, wal, raft) = (settings.clone(), wal.clone(), raft.clone());
    LifecycleState::Joining(Box::new(move || {
        let (status, refusal) = (raft.status(), wal.append_error());
        let may_lack_majority = was_member && status.leader.is_none() && refusal.is_none();
        let waiting = cluster_formation::waiting_message(&settings, may_lack_majority);
        match (refusal, status.is_sync_overdue) {
            (Some(refusal), true) => JoinDelay::Other(format!("{refusal}; {DISK_HANGS}")),
            (Some(refusal), false) => JoinDelay::Seeds(format!("{refusal}; {waiting}")),
            (None, true) => JoinDelay::Other(DISK_HANGS.to_owned()),
            (None, false) => JoinDelay::Seeds(waiting),
        }
    }))
}

/// Runs two closures in parallel, since each mostly waits for the disk.
fn run_in_parallel<A: Send, B>(
    one: impl FnOnce() -> A + Send,
    other: impl FnOnce() -> B,
) -> (A, B) {
    thread::scope(|scope| {
        let one = scope.spawn(one);
        let other = other();
        (one.join().expect("the recovery thread must not panic"), other)
    })
}

impl Node {
    /// Returns the health checks for the readiness probe.
    pub fn health(&self) -> Health {
        let (broker, problem) = (Arc::clone(&self.broker), self.problem());
        let (probed, scraped) = (Arc::clone(&broker), Arc::clone(&broker));
        let unready = move || Some(probed.unready_problem()?.detail);
        Health {
            unready_reason: Box::new(move || problem().or_else(&unready)),
            damage: Box::new(move || broker.damaged_partitions()),
            refresh_metrics: Box::new(move || scraped.refresh_metrics()),
        }
    }

    /// Returns a check for problems that keep the node unready until an operator fixes them.
    /// Catching up is not included, since it ends by itself.
    pub fn problem(&self) -> impl Fn() -> Option<String> + Send + Sync + use<> {
        let (wal, strangers) = (self.wal.clone(), self.foreign_cluster.clone());
        move || {
            let refusal = wal.append_error().map(|refusal| refusal.to_string());
            refusal.or_else(|| strangers.as_ref()?.problem())
        }
    }

    /// Gives the broker what only the server knows, for its report to `tidelog status`.
    pub fn share_process_info(
        &self,
        limits: Arc<Limits>,
        reloader: &CertificateReloader,
        registry: Option<&RunningRegistry>,
        admin: Option<SocketAddr>,
    ) {
        let failing_listeners = reloader.failing_listeners();
        let expired_listeners = reloader.expired_listeners();
        let refusals = limits.recent_refusals();
        let row = |(limit, is_recent)| NodeLimit::unmeasured(limit, "new connections", is_recent);
        let (for_limits, for_problems) = (registry.cloned(), registry.cloned());
        let rows = Box::new(move || {
            let memory = for_limits.as_ref().map(RunningRegistry::memory_limit);
            let size = NodeLimit::unmeasured(
                "size of a request",
                "a client's requests; its log names the client",
                refusals.has_refused_large_request(),
            );
            refusals.by_limit().map(row).into_iter().chain([size]).chain(memory).collect()
        });
        let (foreign, wal_metrics) = (self.foreign_cluster.clone(), self.wal_metrics.clone());
        let (wal_volume, stray_logs) = (self.wal_volume.clone(), self.stray_logs.clone());
        let peers = self.peers.clone();
        let problems = move || {
            let outdated = peers.as_ref().and_then(Peers::outdated_node);
            let wal_space =
                wal_volume.as_ref().and_then(|(dir, bytes)| wal_dir::missing_space(dir, *bytes));
            let foreign_seed = foreign.as_ref().and_then(ForeignClusterCheck::problem);
            let limit = limits.exceeded_connection_limit();
            let limit = limit.map(|limit| format!("{limit} of {limit} connections are in use"));
            let failures = failing_listeners();
            let failing = failures.values().next().map(|error| {
                let names = Vec::from_iter(failures.keys().map(String::as_str)).join(", ");
                format!("the node can't reload the certificates of {names}: {error}")
            });
            let expired = Some(expired_listeners().join(", ")).filter(|names| !names.is_empty());
            let expired = expired.map(|names| format!("a certificate of {names} has expired"));
            let found = [
                (ProblemKind::CertificateExpired, expired),
                (ProblemKind::CertificateReload, failing),
                (ProblemKind::ForeignSeed, foreign_seed),
                (ProblemKind::NodeTooOld, outdated.map(|node| node.to_string())),
                (ProblemKind::UnreadableRecords, skipped_records(&wal_metrics)),
                (ProblemKind::ConnectionLimit, limit),
                (ProblemKind::WalDiskTooSmall, wal_space),
                (ProblemKind::RestoreIncomplete, stray_logs.warning()),
            ];
            let found =
                found.into_iter().filter_map(|(kind, detail)| Some(kind.with_detail(detail?)));
            found.chain(for_problems.iter().flat_map(|it| it.registry.health().problems)).collect()
        };
        let version = env!("VERSION_AND_COMMIT");
        self.broker.set_process_info(ProcessInfo {
            version,
            problems: Box::new(problems),
            limits: rows,
            registry: registry.map(|it| it.address),
            admin,
        });
    }

    /// Shuts the node down. Notifies the other nodes first, then stops the metadata log so that no
    /// more partitions are opened, then syncs and closes the WAL.
    ///
    /// # Errors
    /// If the metadata log or the WAL cannot be closed cleanly.
    pub fn stop(&self) -> anyhow::Result<()> {
        self.broker.controlled_shutdown();
        self.raft.shutdown()?;
        self.broker.join();
        self.peers.iter().for_each(Peers::stop);
        self.audit.iter().for_each(AuditFiles::close);
        self.wal.flush_and_close()?;
        info!("stopped");
        Ok(())
    }
}

/// Returns Raft's bootstrap mode. A node that joined always waits for the existing membership,
/// regardless of when it crashed.
fn bootstrap_mode(identity: Identity) -> Bootstrap {
    match identity.beginning {
        JoinMode::Alone | JoinMode::Founded => Bootstrap::Founder,
        JoinMode::Joined => Bootstrap::Joiner,
    }
}

/// Aborts the startup of a standalone node whose metadata has other voters, for which it would wait
/// forever.
async fn abort_if_not_sole_voter(raft: RaftHandle, lost: oneshot::Sender<()>) {
    cluster_formation::find_other_voters(&raft).await;
    // Send this first: the startup checks this channel for the reason once Raft stops.
    let _ = lost.send(());
    spawn_blocking(move || raft.shutdown());
}

/// Adds advice to a disk-full error at startup: how much space is needed, and which files must not
/// be deleted.
pub fn explain_full_disk(
    error: anyhow::Error,
    fs: &dyn FileSystem,
    dir: &Path,
    wal_dir: Option<&Path>,
) -> anyhow::Error {
    let full = error.chain().find_map(|cause| match cause.downcast_ref() {
        Some(DiskError::DiskFull { path }) => Some(path),
        _ => None,
    });
    let Some(path) = full else { return error };
    let dir = wal_dir.filter(|wal_dir| path.starts_with(wal_dir)).unwrap_or(dir);
    let free = fs.free_bytes(dir).unwrap_or_default();
    error.context(format!(
        "{}: the node needs {START_BYTES} free bytes to start, but only {free} are free; make room \
         on this file system without deleting files in this directory",
        dir.display()
    ))
}

/// Builds the WAL's configuration from the broker's settings.
pub fn wal_config(settings: &BrokerSettings, dir: &Path) -> WalConfig {
    let bytes =
        |value: i64| u64::try_from(value).expect("a size or count setting must not be negative");
    let count =
        |value: i32| usize::try_from(value).expect("a size or count setting must not be negative");
    WalConfig {
        wal_dir: settings.wal_dir(),
        tail_bytes_max: bytes(settings.wal_tail_max_bytes),
        queue_bytes_max: bytes(settings.wal_queue_max_bytes),
        wal_bytes_max: bytes(settings.wal_max_bytes),
        file_bytes: bytes(settings.wal_file_bytes),
        first_file_bytes: bytes(settings.wal_first_file_bytes),
        commit_bytes_max: bytes(settings.wal_commit_max_bytes),
        durability: match settings.wal_durability.as_str() {
            "page-cache" => Durability::PageCache,
            _ => Durability::Synced,
        },
        spill_threads: match count(settings.wal_spill_threads) {
            0 => std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 4).max(1)),
            threads => threads,
        },
        open_files_max: count(settings.wal_open_files_max).into(),
        index_interval_bytes: u32::try_from(settings.log_index_interval_bytes)
            .expect("log.index.interval.bytes must not be negative"),
        snapshot_interval_bytes: bytes(settings.wal_snapshot_interval_bytes),
        grace_free_percent_min: settings.hold_free_percent_min.unsigned_abs().into(),
        names: topic_names::for_log(dir.to_owned()),
        ..WalConfig::new(dir)
    }
}

fn skipped_records(metrics: &WalMetrics) -> Option<String> {
    match (metrics.cleaner_uncleanable.get(), metrics.cleaner_unread_batches.get()) {
        (0, 0) if metrics.scrub_errors.get() == 0 => None,
        (0, 0) => Some("the scrub has skipped segments that it can't read".to_owned()),
        (0, _) => Some("compaction has left batches unchanged that it can't decode".to_owned()),
        (partitions, _) => Some(format!("{partitions} damaged partitions are not compacted")),
    }
}

#[cfg(test)]
mod tests {
    use tidelog_journal::env::os_file_system::StdFileSystem;

    use super::*;

    #[test]
    fn what_compaction_or_the_scrub_skips_is_a_problem() {
        let metrics = WalMetrics::register(&Registry::new()).unwrap();
        assert_eq!(skipped_records(&metrics), None);
        metrics.scrub_errors.inc();
        assert!(skipped_records(&metrics).unwrap().contains("scrub"));
        metrics.cleaner_unread_batches.inc();
        assert!(skipped_records(&metrics).unwrap().contains("can't decode"));
    }

    #[test]
    fn only_a_disk_full_error_gets_the_needed_bytes_added() {
        let dir = tempfile::tempdir().expect("a directory");
        let full = DiskError::DiskFull { path: dir.path().join("wal") };
        let told = explain_full_disk(full.into(), &StdFileSystem, dir.path(), None);
        let said = format!("{told:#}");
        let start = format!("{}: the node needs 4194304 free bytes to start", dir.path().display());
        assert!(said.starts_with(&start) && said.ends_with("/wal"), "{said}");
        let locked = || DiskError::Locked { path: dir.path().to_owned() };
        let other = explain_full_disk(locked().into(), &StdFileSystem, dir.path(), None);
        assert_eq!(format!("{other:#}"), locked().to_string());
    }
}
