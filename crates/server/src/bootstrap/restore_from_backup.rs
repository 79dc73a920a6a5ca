//! Starts a cluster member whose data directory may have been restored from a backup.
//!
//! A restored directory has lost its votes and may lack records that it acknowledged, so it never
//! rejoins under its old Raft id. It fetches the metadata from the controller. If all nodes were
//! restored, the one with the newest metadata becomes the controller.

use std::{
    collections::BTreeMap,
    env, io,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{self, Command},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use tidelog_broker::{config::Endpoint, random_uuid};
use tidelog_journal::{env::FileSystem, error::EXIT_CODE};
use tidelog_metadata::MetadataImage;
use tidelog_peers::{Heartbeat, Peers, Provenance, Request, StaleDirectory, StoredState, Survey};
use tidelog_types::{BrokerEpoch, BrokerId, Uuid};
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::{
    bootstrap::cluster_formation::DataDir,
    data_dir::{
        copy_marker,
        identity::{Identity, JoinMode},
        rejoined_copy,
    },
    monitoring::{
        log_queue,
        readiness::{JoinDelay, LifecycleState, NodeStatus},
    },
    runtime::signals::{StartupSignals, Stopped},
    tools::{accept_loss::image_of, force_sole_voter, inspect},
};

/// The metadata's folder in the data directory.
const METADATA: &str = "raft/group-0";
/// How long the first survey waits for each node: a silent node must not delay a restart.
const FIRST_SURVEY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long later surveys wait for each node, and a restored node for the controller.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
const SURVEY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node waits for its peers before starting Raft, if none has seen a controller. If the
/// nodes were restored from snapshots, a majority must not elect a controller that lacks the newest
/// metadata.
const COLD_START_DELAY_MAX: Duration = Duration::from_secs(3);
/// The interval between warnings that a restored node is still waiting.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
const SNAPSHOTS: &str = "a majority of the voters lacks committed metadata";

/// The metadata on a node's disk, before Raft starts.
pub struct StoredMetadata {
    /// The state that the node reports to its peers.
    pub state: StoredState,
    /// The metadata itself. It is empty if it can't be read.
    pub image: MetadataImage,
    /// The evidence that the directory was restored, if any.
    evidence: Option<&'static str>,
}

impl StoredMetadata {
    /// Reads the metadata of the directory with this identity. It writes nothing.
    pub fn read(dir: &Path, identity: &Identity) -> StoredMetadata {
        // Raft reports damage when it starts. A restored node doesn't need its own metadata.
        Self::inspect(dir, identity).unwrap_or_else(|_| Self::empty(identity))
    }

    /// Checks whether the directory was restored. `before` is the identity on disk and `present`
    /// that of this start; `addresses` are this node's and its seeds.
    ///
    /// Unless the directory was restored, this stores `present` before any other node learns of
    /// it: a node that remembers a later start than the directory does has proof of a restore.
    ///
    /// # Errors
    /// If a file system operation fails.
    pub fn record_start(
        &mut self,
        data_dir: &DataDir<'_>,
        (before, present): (&Identity, &Identity),
        addresses: &[String],
    ) -> anyhow::Result<()> {
        // A directory without a stored location may have moved.
        let has_moved = before.location != present.location;
        let (provenance, evidence) = match copy_marker::check(data_dir.fs, data_dir.dir)? {
            copy_marker::CopyStatus::Copy => (
                Provenance::Copy,
                Some("the creation times of its files show that the data directory is a copy"),
            ),
            // A directory gets its marker before it has metadata of a cluster, so the marker was
            // deleted.
            copy_marker::CopyStatus::Unmarked if before.incarnation_id.is_some() => (
                Provenance::Snapshot,
                Some("the marker file `original` was deleted, which signals a restore from backup"),
            ),
            _ if has_moved && has_all_new_addresses(&self.image, before.node_id, addresses) => {
                copy_marker::unmark(data_dir.fs, data_dir.dir)?;
                (
                    Provenance::Snapshot,
                    Some(
                        "the directory's path, the node's address and all addresses in \
                         cluster.seeds have changed",
                    ),
                )
            }
            origin => {
                copy_marker::ensure_marked(data_dir.fs, data_dir.dir, origin)?;
                present.create(data_dir.fs, data_dir.dir)?;
                (Provenance::Original, None)
            }
        };
        (self.state.provenance, self.evidence) = (provenance, evidence);
        Ok(())
    }

    /// Returns the addresses that the other nodes have registered for `listener`. A clone gets
    /// none, because they lead to the original cluster.
    pub fn member_addresses(&self, me: BrokerId, listener: &str, own: &[String]) -> Vec<String> {
        if has_all_new_addresses(&self.image, me, own) {
            return Vec::new();
        }
        let others = self.image.cluster().brokers().filter(|broker| broker.broker_id != me);
        let endpoints = others.filter_map(|broker| broker.endpoint(listener));
        endpoints.map(|at| Endpoint { host: at.host.clone(), port: at.port }.to_string()).collect()
    }

    /// The incarnation that each Raft id last registered with.
    pub fn incarnations(&self) -> BTreeMap<u64, Uuid> {
        let brokers = self.image.cluster().brokers();
        brokers.filter_map(|broker| Some((broker.raft_id?, broker.incarnation_id))).collect()
    }

    fn inspect(dir: &Path, identity: &Identity) -> anyhow::Result<StoredMetadata> {
        let log = inspect::read(dir)?;
        let image = image_of(&log)?;
        let brokers = || image.cluster().brokers();
        let broker_of = |raft_id| brokers().find(|broker| broker.raft_id == Some(raft_id));
        let voters = log.stable_voters().unwrap_or_default().into_iter();
        let voters: Option<_> = voters.map(|id| Some(broker_of(id)?.broker_id)).collect();
        let state = StoredState {
            last_term: log.last_term,
            last_index: log.last_index,
            commit_index: log.commit,
            brokers: brokers().map(|broker| broker.broker_id).collect(),
            voters: voters.unwrap_or_default(),
            ..Self::empty(identity).state
        };
        Ok(StoredMetadata { state, image, evidence: None })
    }

    fn empty(identity: &Identity) -> StoredMetadata {
        let state = StoredState {
            provenance: Provenance::Original,
            generation: identity.generation,
            last_term: 0,
            last_index: 0,
            commit_index: 0,
            brokers: Vec::new(),
            voters: Vec::new(),
        };
        StoredMetadata { state, image: MetadataImage::default(), evidence: None }
    }
}

/// Returns whether the metadata lists other nodes, but no registered endpoint is in `addresses`.
/// This node may then be a clone, and the registered endpoints the original cluster.
fn has_all_new_addresses(image: &MetadataImage, me: BrokerId, addresses: &[String]) -> bool {
    let brokers = || image.cluster().brokers();
    let mut endpoints = brokers().flat_map(|broker| &broker.endpoints);
    let is_named = |host: &str, port| {
        let registered = format!("{host}:{port}");
        addresses.iter().any(|it| it.replace(['[', ']'], "").eq_ignore_ascii_case(&registered))
    };
    brokers().any(|broker| broker.broker_id != me && !broker.endpoints.is_empty())
        && !endpoints.any(|endpoint| is_named(&endpoint.host, endpoint.port))
}

/// Returns the identity under which a node with metadata rejoins. A restored node blocks here until
/// the cluster has a controller, or until it becomes the controller itself.
///
/// # Errors
/// If the cluster has excluded this directory, a signal interrupted the wait, or I/O fails.
pub fn resume(
    data_dir: &DataDir<'_>,
    (identity, stored): (Identity, StoredMetadata),
    peers: &Peers,
    (start, stage): (&StartupSignals, &NodeStatus),
) -> anyhow::Result<Identity> {
    let why = match stored.evidence {
        Some(evidence) => evidence.to_owned(),
        None => match wait_for_evidence(data_dir, &stored.image, peers, start)? {
            Some(evidence) => evidence,
            None => return Ok(identity),
        },
    };
    warn!(
        why,
        "this data directory was restored: it does not vote in controller elections until it has \
         current metadata, because a backup may be out of date"
    );
    let Identity { raft_id, .. } = Identity::generate(identity.node_id, &mut random_uuid);
    let identity = Identity { raft_id, ..identity };
    peers.reset_identity(raft_id);
    let mut warn_at = Instant::now() + COLD_START_DELAY_MAX;
    loop {
        let survey = next_survey(peers, start, SURVEY_TIMEOUT)?;
        // Adopts a later generation, if the survey has found one.
        peers.reset_identity(raft_id);
        if survey.restore_leader() == Some(identity.node_id) {
            return become_controller(data_dir, identity, &stored.image, peers);
        }
        if !survey.running.is_empty() && has_controller(peers, start, identity.node_id)? {
            rejoined_copy::note(data_dir.dir)?;
            return rejoin_as_new_voter(data_dir, identity, peers);
        }
        let waiting =
            format!("waiting for an active controller: {}. {}", describe(&survey), remedy(&survey));
        if Instant::now() >= warn_at {
            warn!("{waiting}");
            warn_at = Instant::now() + WARN_INTERVAL;
        }
        stage.set_state(LifecycleState::joining(JoinDelay::Other(waiting)));
        block_on(peers, start, async { sleep(SURVEY_INTERVAL).await })?;
    }
}

/// Queries the peers for evidence that the directory was restored, although its markers are intact.
fn wait_for_evidence(
    data_dir: &DataDir<'_>,
    image: &MetadataImage,
    peers: &Peers,
    start: &StartupSignals,
) -> anyhow::Result<Option<String>> {
    let deadline = Instant::now() + COLD_START_DELAY_MAX;
    let mut timeout = FIRST_SURVEY_TIMEOUT;
    let evidence = loop {
        let survey = next_survey(peers, start, timeout)?;
        match peers.stale_directory() {
            Some(behind @ StaleDirectory::Restored { .. }) => break behind.to_string(),
            Some(behind) => return Err(explain(data_dir.dir, &behind)),
            None if survey.shows_snapshots() => break SNAPSHOTS.to_owned(),
            None => {}
        }
        let mut expected = image.cluster().alive().map(|broker| broker.broker_id);
        let is_complete = expected.all(|id| survey.waiting.contains_key(&id));
        if is_complete || !survey.running.is_empty() || Instant::now() >= deadline {
            return Ok(None);
        }
        block_on(peers, start, async { sleep(SURVEY_INTERVAL / 4).await })?;
        timeout = deadline.saturating_duration_since(Instant::now()).max(FIRST_SURVEY_TIMEOUT);
    };
    copy_marker::unmark(data_dir.fs, data_dir.dir)?;
    peers.report_restored(Provenance::Snapshot);
    Ok(Some(evidence))
}

/// Makes this node the sole voter, after all nodes were restored and it has the newest metadata.
fn become_controller(
    data_dir: &DataDir<'_>,
    identity: Identity,
    image: &MetadataImage,
    peers: &Peers,
) -> anyhow::Result<Identity> {
    let identity = Identity { generation: peers.generation(), ..identity };
    let restored = image.after_restore(identity.node_id, identity.raft_id, random_uuid());
    let identity = force_sole_voter::become_sole_voter(
        Arc::clone(data_dir.shared_fs),
        data_dir.dir,
        identity,
        &restored,
    )?;
    peers.end_restore(identity.generation);
    warn!(
        metadata_index = image.index(),
        "all nodes were restored from backups: the cluster starts with this node's metadata, \
         which is the newest, and with the most up-to-date replica of each partition. Metadata \
         changes and records written after the backups are lost"
    );
    Ok(identity)
}

/// Deletes this node's metadata so that it rejoins as a new voter. Requires that the cluster has a
/// controller.
fn rejoin_as_new_voter(
    data_dir: &DataDir<'_>,
    identity: Identity,
    peers: &Peers,
) -> anyhow::Result<Identity> {
    let identity =
        Identity { generation: peers.generation(), beginning: JoinMode::Joined, ..identity };
    peers.end_restore(identity.generation);
    // Delete the metadata first: after a crash, a node without metadata fetches it from its peers,
    // whatever its other files say.
    remove(data_dir.fs, &data_dir.dir.join(METADATA))?;
    copy_marker::mark(data_dir.fs, data_dir.dir)?;
    identity.create(data_dir.fs, data_dir.dir)?;
    info!("fetching the metadata from the other nodes; this node's records are kept");
    Ok(identity)
}

/// Returns whether a controller responds to this node.
fn has_controller(peers: &Peers, start: &StartupSignals, me: BrokerId) -> Result<bool, Stopped> {
    // Only the controller can reject this unknown registration, so any response proves that there
    // is one.
    let probe = Request::Heartbeat(Heartbeat {
        broker_id: me,
        broker_epoch: BrokerEpoch(-1),
        metadata_index: 0,
        wants_shutdown: false,
        cannot_write: false,
        is_disk_slow: false,
        disk: None,
        replaying: Vec::new(),
        successors_behind: Vec::new(),
        damaged: Vec::new(),
        broken_links: None,
    });
    let (client, deadline) = (peers.clone(), Instant::now() + SURVEY_TIMEOUT);
    block_on(peers, start, async move { client.send_to_controller(probe, deadline).await.is_ok() })
}

fn next_survey(
    peers: &Peers,
    start: &StartupSignals,
    timeout: Duration,
) -> Result<Survey, Stopped> {
    let client = peers.clone();
    block_on(peers, start, async move { client.survey(timeout).await })?.ok_or(Stopped)
}

/// Runs a task on the peers' runtime until it completes, or a signal interrupts the startup.
fn block_on<T: Send + 'static>(
    peers: &Peers,
    start: &StartupSignals,
    task: impl Future<Output = T> + Send + 'static,
) -> Result<T, Stopped> {
    let (stopping, runtime) = (peers.clone(), peers.runtime());
    let ended = start.wait(move || stopping.stop(), || runtime.block_on(runtime.spawn(task)));
    ended.map_err(|(stopped, _)| stopped)?.map_err(|_| Stopped)
}

/// Lists the missing and the restored nodes of a cluster that has no controller.
fn describe(survey: &Survey) -> String {
    let list = |ids: Vec<BrokerId>| match ids.is_empty() {
        true => "none".to_owned(),
        false => ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
    };
    let (missing, restored) = (list(survey.missing()), list(survey.restored()));
    format!("missing node ids: {missing}; node ids restored from backup (can't vote): {restored}")
}

/// Says how an operator can give the cluster a controller.
fn remedy(survey: &Survey) -> String {
    const LEAD_ALONE: &str =
        "run `tidelog raft lead-alone --data-dir DIRECTORY` on it, and start it again";
    match survey.sole_voter_candidate() {
        Some(node_id) => {
            format!(
                "The nodes that were not restored are not a majority: stop node {node_id}, \
                 {LEAD_ALONE}"
            )
        }
        None => format!(
            "Start any missing nodes. As a last resort, if a node can't be restored and no \
             majority is intact, stop the node with the newest metadata, {LEAD_ALONE}. That \
             command prints the node's metadata log index before it asks for confirmation; the \
             highest index is the newest"
        ),
    }
}

/// Watches a running node for evidence of a restore, which peers may report at any time. Then
/// restarts or exits the process, because the node's leaderships and votes are no longer valid.
///
/// Must not run on a thread with raised priority, which the restarted process would inherit.
pub async fn watch(peers: Peers, fs: Arc<dyn FileSystem>, dir: PathBuf, stage: Arc<NodeStatus>) {
    let behind = tokio::select! {
        behind = peers.stale() => behind,
        () = find_snapshots(&peers, &stage) => exit(&restart_as_restored(&*fs, &dir, SNAPSHOTS)),
    };
    exit(&match behind {
        StaleDirectory::LostEntries => restart_as_restored(&*fs, &dir, &behind.to_string()),
        StaleDirectory::Restored { .. } if peers.is_waiting() => {
            restart_as_restored(&*fs, &dir, &behind.to_string())
        }
        // The node may have written a diverging history, which must not replace the original one
        // without an operator's decision.
        StaleDirectory::Restored { .. } => match copy_marker::mark_as_copy(&*fs, &dir) {
            Ok(()) => explain(&dir, &behind),
            Err(error) => explain(&dir, &behind)
                .context(format!("cannot mark the data directory as restored: {error}")),
        },
        StaleDirectory::Diverged | StaleDirectory::Excluded { .. } => explain(&dir, &behind),
    })
}

/// Surveys the peers until this node sees a controller. Returns only if the survey shows that the
/// nodes were restored from snapshots.
async fn find_snapshots(peers: &Peers, stage: &NodeStatus) {
    let mut reported = None;
    while peers.is_waiting() {
        sleep(SURVEY_INTERVAL).await;
        let Some(survey) = peers.survey(SURVEY_TIMEOUT).await else { break };
        if survey.shows_snapshots() {
            return;
        }
        let lacks_nodes = !survey.missing().is_empty() || !survey.restored().is_empty();
        let lacking = (lacks_nodes && survey.running.is_empty()).then(|| describe(&survey));
        if let Some(lacking) = lacking.as_ref().filter(|_| lacking != reported) {
            info!("waiting for a majority of the voters: {lacking}. {}", remedy(&survey));
        }
        stage.set_missing_nodes(lacking.clone());
        reported = lacking;
    }
    stage.set_missing_nodes(None);
    std::future::pending().await
}

/// Re-executes the same command in place of this process. Returns only if that fails.
fn restart_as_restored(fs: &dyn FileSystem, dir: &Path, why: &str) -> anyhow::Error {
    info!(
        evidence = why,
        "this data directory seems restored from a backup: restarting to recover"
    );
    log_queue::flush();
    let program = copy_marker::unmark(fs, dir).and_then(|()| env::current_exe());
    let error = match program {
        Ok(program) => Command::new(program).args(env::args_os().skip(1)).exec(),
        Err(error) => error,
    };
    anyhow!("{}: cannot restart ({error}); start the node again", dir.display())
}

fn exit(error: &anyhow::Error) -> ! {
    error!("exiting: {error:#}");
    process::exit(EXIT_CODE)
}

fn explain(dir: &Path, behind: &StaleDirectory) -> anyhow::Error {
    const REJOIN: &str = "delete raft/ in this node's data directory and start the node again: it \
                          keeps its records and fetches the metadata from the other nodes";
    let dir = dir.display();
    match behind {
        StaleDirectory::Restored { .. } | StaleDirectory::LostEntries => anyhow!(
            "{dir}: restored from a backup: {behind}. At its next start, this node fetches the \
             metadata from the other nodes"
        ),
        StaleDirectory::Diverged => anyhow!(
            "{dir}: {behind}: nodes were restored from disk snapshots, and nodes with older \
             metadata started the cluster without a node that has newer metadata. To get the \
             newest topics, stop all nodes, restore them again, and delete the file `original` in \
             each data directory before the start. To keep what the cluster has now, {REJOIN}"
        ),
        StaleDirectory::Excluded { .. } => {
            anyhow!("{dir}: {behind}. Stop this node permanently, or {REJOIN}")
        }
    }
}

/// Removes a directory recursively and durably.
fn remove(files: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    for path in files.list(dir)? {
        match path.is_dir() {
            true => remove(files, &path)?,
            false => files.remove_file(&path)?,
        }
    }
    files.sync_dir(dir)?;
    files.remove_dir(dir)?;
    dir.parent().map_or(Ok(()), |parent| files.sync_dir(parent))
}
