//! The start of a node of a cluster whose data directory may have been restored from a backup.
//!
//! A restored directory has forgotten how it voted and which records it acknowledged, so it never
//! takes part under its old Raft id. It takes the metadata from the cluster's controller. If all
//! nodes were restored, the one with the newest metadata becomes that controller.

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
use tidelog_broker::random_uuid;
use tidelog_journal::{env::FileSystem, error::EXIT_CODE};
use tidelog_metadata::MetadataImage;
use tidelog_peers::{Behind, Heartbeat, Peers, Provenance, Request, StoredState, Survey};
use tidelog_types::{BrokerEpoch, BrokerId, Uuid};
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::{
    bootstrap::cluster::Place,
    data_dir::{
        identity::{Beginning, Identity},
        original,
    },
    monitoring::stage::{Doing, Stage},
    runtime::signals::{Start, Stopped},
    tools::{accept_loss::image_of, lead_alone, look},
};

/// What a node has of the metadata.
const METADATA: &str = "raft/group-0";
/// How long the first survey waits for each node: a silent node must not delay a restart.
const FIRST_SURVEY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long later surveys wait for each node, and a restored node for the controller.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
const SURVEY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node waits for the others before Raft starts, if none of them has seen a controller.
/// If they are snapshots, a majority must not elect one without the newest metadata.
const COLD_START_DELAY_MAX: Duration = Duration::from_secs(3);
/// How often the log repeats that a restored node waits.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
const REMEDY: &str = "Start the nodes that are missing. Only if not all can be restored, and no \
                      majority has its own data directories, stop the node with the newest \
                      metadata, run `tidelog raft lead-alone --data-dir DIRECTORY` on it, and \
                      start it again";
const SNAPSHOTS: &str = "a majority of the voters lacks committed metadata";

/// The metadata on a node's disk, before Raft starts.
pub struct StoredMetadata {
    /// What the node reports to the others.
    pub state: StoredState,
    image: MetadataImage,
    /// What shows that the directory was restored.
    evidence: Option<&'static str>,
}

impl StoredMetadata {
    /// Reads the metadata, and checks whether the directory was restored. `before` is the identity
    /// on disk and `present` that of this start; `addresses` are this node's and its seeds.
    ///
    /// Unless the directory was restored, this stores `present` before any other node learns of
    /// it: a node that remembers a later start than the directory does has proof of a restore.
    ///
    /// # Errors
    /// If the file system refuses.
    pub fn read(
        place: &Place<'_>,
        (before, present): (&Identity, &Identity),
        addresses: &[String],
    ) -> anyhow::Result<StoredMetadata> {
        // Raft reports damage when it starts. A restored node doesn't need its own metadata.
        let mut stored = Self::inspect(place.dir, before).unwrap_or_else(|_| Self::empty(before));
        // An older release stores no location, so its directory may have moved.
        let has_moved = before.location != present.location;
        let (provenance, evidence) = match original::look(place.fs, place.dir)? {
            original::Origin::Copy => (Provenance::Copy, Some("its files are copies")),
            // It was marked before its first start in a cluster.
            original::Origin::Unmarked if before.incarnation_id.is_some() => {
                (Provenance::Snapshot, Some("its file `original` was deleted"))
            }
            _ if has_moved && is_elsewhere(&stored.image, before.node_id, addresses) => {
                original::unmark(place.fs, place.dir)?;
                (Provenance::Snapshot, Some("its location, its address and all seeds are new"))
            }
            origin => {
                original::keep_marked(place.fs, place.dir, origin)?;
                present.create(place.fs, place.dir)?;
                (Provenance::Original, None)
            }
        };
        (stored.state.provenance, stored.evidence) = (provenance, evidence);
        Ok(stored)
    }

    /// The incarnation that each Raft id last registered with.
    pub fn incarnations(&self) -> BTreeMap<u64, Uuid> {
        let brokers = self.image.cluster().brokers();
        brokers.filter_map(|broker| Some((broker.raft_id?, broker.incarnation_id))).collect()
    }

    fn inspect(dir: &Path, own: &Identity) -> anyhow::Result<StoredMetadata> {
        let log = look::read(dir)?;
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
            ..Self::empty(own).state
        };
        Ok(StoredMetadata { state, image, evidence: None })
    }

    fn empty(own: &Identity) -> StoredMetadata {
        let state = StoredState {
            provenance: Provenance::Original,
            generation: own.generation,
            last_term: 0,
            last_index: 0,
            commit_index: 0,
            brokers: Vec::new(),
            voters: Vec::new(),
        };
        StoredMetadata { state, image: MetadataImage::default(), evidence: None }
    }
}

/// Whether the metadata has addresses of other nodes, and none of its addresses is among these.
/// The nodes at those addresses may then be the cluster that this one is a clone of.
fn is_elsewhere(image: &MetadataImage, me: BrokerId, addresses: &[String]) -> bool {
    let brokers = || image.cluster().brokers();
    let mut endpoints = brokers().flat_map(|broker| &broker.endpoints);
    let is_named = |host: &str, port| {
        let registered = format!("{host}:{port}");
        addresses.iter().any(|it| it.replace(['[', ']'], "").eq_ignore_ascii_case(&registered))
    };
    brokers().any(|broker| broker.broker_id != me && !broker.endpoints.is_empty())
        && !endpoints.any(|endpoint| is_named(&endpoint.host, endpoint.port))
}

/// Returns the identity with which a node that has metadata takes part. A restored node waits here
/// until the cluster has a controller, or until it becomes the controller itself.
///
/// # Errors
/// If the cluster has gone on without this directory, a signal ended the wait, or the file system
/// refuses.
pub fn resume(
    place: &Place<'_>,
    (own, stored): (Identity, StoredMetadata),
    peers: &Peers,
    (start, stage): (&Start, &Stage),
) -> anyhow::Result<Identity> {
    let why = match stored.evidence {
        Some(evidence) => evidence.to_owned(),
        None => match wait_for_evidence(place, &stored.image, peers, start)? {
            Some(evidence) => evidence,
            None => return Ok(own),
        },
    };
    warn!(why, "this data directory was restored: it does not vote until it has current metadata");
    let Identity { raft_id, .. } = Identity::draw(own.node_id, &mut random_uuid);
    let own = Identity { raft_id, ..own };
    peers.begin_anew(raft_id);
    let mut warn_at = Instant::now() + COLD_START_DELAY_MAX;
    loop {
        let survey = next_survey(peers, start, SURVEY_TIMEOUT)?;
        // Adopts a later generation, if the survey has found one.
        peers.begin_anew(raft_id);
        if survey.restore_leader() == Some(own.node_id) {
            return lead(place, own, &stored.image, peers);
        }
        if !survey.running.is_empty() && has_controller(peers, start, own.node_id)? {
            return follow(place, own, peers);
        }
        let waiting = format!("waiting for a metadata leader: {}. {REMEDY}", describe(&survey));
        if Instant::now() >= warn_at {
            warn!("{waiting}");
            warn_at = Instant::now() + WARN_INTERVAL;
        }
        stage.change(Doing::Starting(waiting));
        block_on(peers, start, async { sleep(SURVEY_INTERVAL).await })?;
    }
}

/// Asks the other nodes whether a directory that looks like an original was restored.
fn wait_for_evidence(
    place: &Place<'_>,
    image: &MetadataImage,
    peers: &Peers,
    start: &Start,
) -> anyhow::Result<Option<String>> {
    let deadline = Instant::now() + COLD_START_DELAY_MAX;
    let mut timeout = FIRST_SURVEY_TIMEOUT;
    let evidence = loop {
        let survey = next_survey(peers, start, timeout)?;
        match peers.known_behind() {
            Some(behind @ Behind::PutBack { .. }) => break behind.to_string(),
            Some(behind) => return Err(explain(place.dir, &behind)),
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
    original::unmark(place.fs, place.dir)?;
    peers.report_restored(Provenance::Snapshot);
    Ok(Some(evidence))
}

/// All nodes were restored, and this one has the newest metadata: it becomes the sole voter.
fn lead(
    place: &Place<'_>,
    own: Identity,
    image: &MetadataImage,
    peers: &Peers,
) -> anyhow::Result<Identity> {
    let own = Identity { generation: peers.generation(), ..own };
    let restored = image.after_restore(own.node_id, own.raft_id);
    let own =
        lead_alone::become_sole_voter(Arc::clone(place.shared_fs), place.dir, own, &restored)?;
    peers.end_restore(own.generation);
    warn!(
        metadata_index = image.index(),
        "all nodes were restored: the cluster starts with this node's metadata, which is the \
         newest, and with the best log of each partition. Later changes and records are lost"
    );
    Ok(own)
}

/// The cluster has a controller: this node deletes its metadata, and joins as a new voter.
fn follow(place: &Place<'_>, own: Identity, peers: &Peers) -> anyhow::Result<Identity> {
    let own = Identity { generation: peers.generation(), beginning: Beginning::Joined, ..own };
    peers.end_restore(own.generation);
    // In this order: a start without metadata takes it from the others, whatever else is there.
    remove(place.fs, &place.dir.join(METADATA))?;
    original::mark(place.fs, place.dir)?;
    own.create(place.fs, place.dir)?;
    info!("taking the metadata from the other nodes; the records here are kept");
    Ok(own)
}

/// Whether a controller responds to this node.
fn has_controller(peers: &Peers, start: &Start, me: BrokerId) -> Result<bool, Stopped> {
    // Only the controller can refuse this unknown registration.
    let probe = Request::Heartbeat(Heartbeat {
        broker_id: me,
        broker_epoch: BrokerEpoch(-1),
        metadata_index: 0,
        wants_shutdown: false,
        cannot_write: false,
        is_disk_slow: false,
        damaged: Vec::new(),
        broken_links: None,
    });
    let (client, deadline) = (peers.clone(), Instant::now() + SURVEY_TIMEOUT);
    block_on(peers, start, async move { client.ask_leader(probe, deadline).await.is_ok() })
}

fn next_survey(peers: &Peers, start: &Start, timeout: Duration) -> Result<Survey, Stopped> {
    let client = peers.clone();
    block_on(peers, start, async move { client.survey(timeout).await })?.ok_or(Stopped)
}

/// Runs a task on the peers' runtime until it completes, or a signal ends the start.
fn block_on<T: Send + 'static>(
    peers: &Peers,
    start: &Start,
    task: impl Future<Output = T> + Send + 'static,
) -> Result<T, Stopped> {
    let (stopping, runtime) = (peers.clone(), peers.runtime());
    let ended = start.wait(move || stopping.stop(), || runtime.block_on(runtime.spawn(task)));
    ended.map_err(|(stopped, _)| stopped)?.map_err(|_| Stopped)
}

/// Names the nodes that a cluster without a controller lacks.
fn describe(survey: &Survey) -> String {
    let list = |ids: Vec<BrokerId>| match ids.is_empty() {
        true => "none".to_owned(),
        false => ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
    };
    let (missing, restored) = (list(survey.missing()), list(survey.restored()));
    format!("missing nodes: {missing}; restored nodes, which can't vote: {restored}")
}

/// Watches a started node for evidence of a restore, which other nodes may bring at any time. It
/// then restarts or ends the process: what the node has led and promised no longer counts.
///
/// It must not run on a thread with raised priority, which the restarted process would inherit.
pub async fn watch(peers: Peers, fs: Arc<dyn FileSystem>, dir: PathBuf, stage: Arc<Stage>) {
    let behind = tokio::select! {
        behind = peers.behind() => behind,
        () = find_snapshots(&peers, &stage) => exit(&restart_as_restored(&*fs, &dir, SNAPSHOTS)),
    };
    exit(&match behind {
        Behind::LostEntries => restart_as_restored(&*fs, &dir, &behind.to_string()),
        Behind::PutBack { .. } if peers.is_waiting() => {
            restart_as_restored(&*fs, &dir, &behind.to_string())
        }
        // It may have written a second history, which must not replace the first one unasked.
        Behind::PutBack { .. } => match original::mark_as_copy(&*fs, &dir) {
            Ok(()) => explain(&dir, &behind),
            Err(error) => explain(&dir, &behind).context(format!("cannot mark it: {error}")),
        },
        Behind::Diverged | Behind::LeftOut { .. } => explain(&dir, &behind),
    })
}

/// Surveys the other nodes until this one sees a controller. Returns only if all are snapshots.
async fn find_snapshots(peers: &Peers, stage: &Stage) {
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
            info!("waiting for a majority of the voters: {lacking}. {REMEDY}");
        }
        stage.name_lacking_nodes(lacking.clone());
        reported = lacking;
    }
    stage.name_lacking_nodes(None);
    std::future::pending().await
}

/// Replaces this process by a new start of the same command. Returns only if that fails.
fn restart_as_restored(fs: &dyn FileSystem, dir: &Path, why: &str) -> anyhow::Error {
    info!(why, "restarting, because this data directory was restored");
    let program = original::unmark(fs, dir).and_then(|()| env::current_exe());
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

fn explain(dir: &Path, behind: &Behind) -> anyhow::Error {
    const REJOIN: &str = "delete raft/ in its data directory and start it again: it keeps its \
                          records and takes the metadata from the others";
    let dir = dir.display();
    match behind {
        Behind::PutBack { .. } | Behind::LostEntries => anyhow!(
            "{dir}: restored from a backup: {behind}. The next start takes the metadata from the \
             others"
        ),
        Behind::Diverged => anyhow!(
            "{dir}: {behind}: nodes were restored from snapshots, and older ones have started \
             without a newer one. To get the newest topics, stop all nodes, restore them again, \
             and delete the file `original` in each data directory before the start. To keep what \
             the cluster has now, {REJOIN}"
        ),
        Behind::LeftOut { .. } => anyhow!("{dir}: {behind}. Stop this node for good, or {REJOIN}"),
    }
}

/// Removes a directory with all that is in it.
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
