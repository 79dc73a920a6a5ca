//! One node's logs and the broker over them: opened in this order, closed in the other.

use std::{
    path::Path,
    sync::{Arc, mpsc::SyncSender},
    thread,
    time::Instant,
};

use prometheus::Registry;
use tidelog_broker::{
    Broker, BrokerIdentity, BrokerMetrics, BrokerParts, Joining, NodeSettings, OnSettings,
    config::BrokerSettings, metadata_events,
};
use tidelog_journal::{
    env::{FileSystem, reserve::ReserveFileSystem},
    error::DiskError,
};
use tidelog_metadata::record::Endpoint;
use tidelog_peers::Peers;
use tidelog_raft::{Begins, RaftConfig, RaftError, RaftHandle, RaftMetrics, RaftNode, Transport};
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
        cluster::{self, Nobody},
        strangers::Strangers,
    },
    data_dir::{
        identity::{Beginning, Identity},
        reserve, topic_names,
    },
    monitoring::stage::{Doing, Health, Stage},
    runtime::{clock::machine_clock, signals::Start},
};

/// Bytes with which any start succeeds: a small file for each of the two logs, and checkpoints.
const START_BYTES: u64 = 4 << 20;
/// Why a node is not ready whose disk takes nothing and says nothing.
const DISK_HANGS: &str = "a write to the metadata log is overdue: the disk hangs or is full";

/// A node that is recovered and may be served.
pub struct Node {
    /// Answers clients.
    pub broker: Arc<Broker>,
    wal: Wal,
    raft: RaftHandle,
    /// The other nodes; `None` where this one is alone.
    peers: Option<Peers>,
    strangers: Option<Strangers>,
    /// The disk reserve is refilled until this is dropped.
    _refilling: Option<SyncSender<()>>,
}

/// What a node is made of, once its directory and its ports are its own.
pub struct Parts<'a> {
    /// What holds for it.
    pub settings: &'a NodeSettings,
    /// Who it is.
    pub identity: Identity,
    /// This process.
    pub incarnation_id: Uuid,
    /// Where clients and other nodes find it.
    pub endpoints: Vec<Endpoint>,
    /// The other nodes; `None` where it is alone.
    pub peers: Option<Peers>,
    /// Its files.
    pub fs: &'a Arc<dyn FileSystem>,
    /// The same, for the disk space that is set aside.
    pub reserve: ReserveFileSystem,
    /// The log of its records.
    pub wal: WalConfig,
    /// Its metrics.
    pub registry: &'a Registry,
    /// Whoever else heeds settings that were changed.
    pub on_settings: OnSettings,
}

impl Parts<'_> {
    /// Opens the log, then the metadata, then the broker over both. Among other nodes that takes as
    /// long as it takes to be let in.
    ///
    /// # Errors
    /// If one of them can't be opened, or a signal ended the start.
    pub fn start(
        self,
        start: &Start,
        runtime: &Runtime,
        stage: &Stage,
        was_member: bool,
    ) -> anyhow::Result<Node> {
        let Parts { settings, identity, peers, fs, registry, .. } = self;
        let dir = self.wal.dir.clone();
        let (events, raft_events) = metadata_events();
        let config = RaftConfig {
            settings: settings.raft.clone(),
            begins: begins(identity),
            goes_first: peers.is_some(),
            ..RaftConfig::sole_voter(identity.raft_id, dir.join("raft").join("group-0"))
        };
        let transport: Box<dyn Transport> = match &peers {
            Some(peers) => peers.transport(),
            None => Box::new(Nobody),
        };
        let (log_metrics, metrics) =
            (WalMetrics::register(registry)?, RaftMetrics::register(registry)?);
        let ((wal, recovered), raft) = recover(
            || Wal::open(self.wal, Arc::clone(fs), log_metrics),
            || RaftNode::start(config, Arc::clone(fs), transport, events, metrics),
            peers.is_none(),
        )?;
        self.reserve.end_recovery();
        let refilling = peers.is_some().then(|| reserve::keep_filled(self.reserve)).transpose()?;
        if peers.is_some() {
            stage.change(joining(settings, was_member, &wal, &raft));
        }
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
            joining: peers
                .clone()
                .map(|peers| Joining { peers, runtime: runtime.handle().clone() }),
            clock: machine_clock(),
            metrics: BrokerMetrics::register(registry)?,
            on_settings: self.on_settings,
        };
        let (ended, ends) = (raft.clone(), peers.clone());
        let end = move || {
            // What keeps Raft from ending is told by whoever ends it next.
            let _ = ended.shutdown();
            ends.iter().for_each(Peers::stop);
        };
        let (lost, mut is_lost) = oneshot::channel();
        let looking =
            peers.is_none().then(|| runtime.spawn(end_without_others(raft.clone(), lost)));
        let broker = start.wait(end, || Broker::start(parts));
        looking.iter().for_each(JoinHandle::abort);
        match broker {
            Ok(Err(_)) if is_lost.try_recv().is_ok() => Err(cluster::refuse_alone(&dir)),
            Ok(broker) => {
                let broker = broker?;
                let strangers =
                    peers.clone().map(|peers| Strangers::new(peers, identity.cluster_id, &dir));
                if let (Some(peers), Some(strangers)) = (&peers, strangers.clone()) {
                    peers.runtime().spawn(strangers.log_first());
                }
                Ok(Node { broker, wal, raft, peers, strangers, _refilling: refilling })
            }
            Err((stopped, broker)) => {
                raft.shutdown()?;
                broker.iter().for_each(|broker| broker.join());
                wal.flush_and_close()?;
                Err(stopped.into())
            }
        }
    }
}

/// Explains why a recovered node has not registered yet. `lead-alone` is suggested only while no
/// controller is known and the node's own disk is not the cause.
fn joining(settings: &NodeSettings, was_member: bool, wal: &Wal, raft: &RaftHandle) -> Doing {
    let (settings, wal, raft) = (settings.clone(), wal.clone(), raft.clone());
    Doing::Joining(Box::new(move || {
        let (status, refusal) = (raft.status(), wal.refusal());
        let may_lack_majority = was_member && status.leader.is_none() && refusal.is_none();
        let waits = cluster::waits_for(&settings, may_lack_majority);
        match (refusal, status.is_sync_overdue) {
            (Some(refusal), true) => format!("{refusal}; {DISK_HANGS}"),
            (Some(refusal), false) => format!("{refusal}; {waits}"),
            (None, true) => DISK_HANGS.to_owned(),
            (None, false) => waits,
        }
    }))
}

/// Recovers the log of records and that of the metadata.
fn recover(
    open_log: impl FnOnce() -> Result<(Wal, Recovered), DiskError> + Send,
    start_raft: impl FnOnce() -> Result<RaftHandle, RaftError>,
    is_alone: bool,
) -> anyhow::Result<((Wal, Recovered), RaftHandle)> {
    let started = Instant::now();
    let (opened, raft) = match is_alone {
        true => side_by_side(open_log, start_raft),
        // Nobody is to wait for a metadata leader that still reads its records.
        false => (Ok(open_log()?), start_raft()),
    };
    let (opened, raft) = (opened?, raft?);
    let (partitions, replayed_bytes) = (opened.1.partitions.len(), opened.1.replayed_bytes);
    let took_ms = started.elapsed().as_millis() as u64;
    info!(partitions, replayed_bytes, took_ms, "recovered the data directory");
    Ok((opened, raft))
}

/// Does both at once: each spends its time waiting for the disk.
fn side_by_side<A: Send, B>(one: impl FnOnce() -> A + Send, other: impl FnOnce() -> B) -> (A, B) {
    thread::scope(|scope| {
        let one = scope.spawn(one);
        let other = other();
        (one.join().expect("a panic ends the process"), other)
    })
}

impl Node {
    /// How well it is, for probes.
    pub fn health(&self) -> Health {
        let (raft, broker, problem) = (self.raft.clone(), Arc::clone(&self.broker), self.problem());
        let hangs = move || raft.status().is_sync_overdue.then(|| DISK_HANGS.to_owned());
        let heard = Arc::clone(&broker);
        let waits = move || heard.out_of_touch().or_else(|| heard.catching_up());
        Health {
            refusal: Box::new(move || problem().or_else(&hangs).or_else(&waits)),
            damage: Box::new(move || broker.damaged_partitions()),
        }
    }

    /// Tells what keeps it from being ready until somebody mends it. Catching up ends by itself.
    pub fn problem(&self) -> impl Fn() -> Option<String> + Send + Sync + use<> {
        let (wal, strangers) = (self.wal.clone(), self.strangers.clone());
        move || {
            let refusal = wal.refusal().map(|refusal| refusal.to_string());
            refusal.or_else(|| strangers.as_ref()?.problem())
        }
    }

    /// Other nodes hear of it first. Then metadata, so that nothing is opened any more; then the
    /// log, with all that it holds.
    ///
    /// # Errors
    /// If something is not on disk as it should be.
    pub fn stop(&self) -> anyhow::Result<()> {
        self.broker.leave();
        self.raft.shutdown()?;
        self.broker.join();
        self.peers.iter().for_each(Peers::stop);
        self.wal.flush_and_close()?;
        info!("stopped");
        Ok(())
    }
}

/// Whoever joined waits for the members that others have, whenever it was killed.
fn begins(identity: Identity) -> Begins {
    match identity.beginning {
        Beginning::Alone | Beginning::Founded => Begins::Founder,
        Beginning::Joined => Begins::Joiner,
    }
}

/// A node without others would wait for ever for those that its metadata names.
async fn end_without_others(raft: RaftHandle, lost: oneshot::Sender<()>) {
    cluster::find_other_voters(&raft).await;
    // Whoever waits for the metadata hears that it stopped, and asks why.
    let _ = lost.send(());
    spawn_blocking(move || raft.shutdown());
}

/// A start takes next to no room, but some: says how much, and what must not be removed for it.
pub fn explain_full_disk(error: anyhow::Error, fs: &dyn FileSystem, dir: &Path) -> anyhow::Error {
    let is_full = |cause: &(dyn std::error::Error + 'static)| {
        matches!(cause.downcast_ref(), Some(DiskError::DiskFull { .. }))
    };
    if !error.chain().any(is_full) {
        return error;
    }
    let free = fs.free_bytes(dir).unwrap_or_default();
    error.context(format!(
        "{}: a start needs {START_BYTES} bytes and {free} are free; make room on this file system \
         without touching the directory's own files",
        dir.display()
    ))
}

/// How the log of records is kept.
pub fn wal_config(settings: &BrokerSettings, dir: &Path) -> WalConfig {
    let bytes = |value: i64| u64::try_from(value).expect("the setting's bounds begin above 0");
    let count = |value: i32| usize::try_from(value).expect("the setting's bounds begin above 0");
    WalConfig {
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
        open_files_max: count(settings.wal_open_files_max).into(),
        index_interval_bytes: u32::try_from(settings.log_index_interval_bytes)
            .expect("the setting's bounds begin at 0"),
        snapshot_interval_bytes: bytes(settings.wal_snapshot_interval_bytes),
        names: topic_names::for_log(dir.to_owned()),
        ..WalConfig::new(dir)
    }
}

#[cfg(test)]
mod tests {
    use tidelog_journal::env::std::StdFileSystem;

    use super::*;

    #[test]
    fn a_disk_without_room_for_a_start_is_told_in_bytes_and_nothing_else_is() {
        let dir = tempfile::tempdir().expect("a directory");
        let full = DiskError::DiskFull { path: dir.path().join("wal") };
        let told = explain_full_disk(full.into(), &StdFileSystem, dir.path());
        let said = format!("{told:#}");
        let start = format!("{}: a start needs 4194304 bytes and ", dir.path().display());
        assert!(said.starts_with(&start) && said.ends_with("/wal"), "{said}");
        let locked = || DiskError::Locked { path: dir.path().to_owned() };
        let other = explain_full_disk(locked().into(), &StdFileSystem, dir.path());
        assert_eq!(format!("{other:#}"), locked().to_string());
    }
}
