//! A node among others: who it says it is, and how a new one comes to its cluster.

use std::{path::Path, slice, sync::Arc};

use anyhow::{anyhow, bail};
use prometheus::Registry;
use tidelog_broker::{NodeSettings, random_uuid};
use tidelog_journal::env::{FileSystem, sched};
use tidelog_peers::{FormError, Formed, Introduction, PeerMetrics, Peers};
use tidelog_raft::{RaftHandle, Transport, eraftpb::Message};
use tidelog_types::BrokerId;
use tokio::time::{Duration, sleep};
use tracing::info;

use crate::{
    bootstrap::{
        restore::{self, StoredMetadata},
        sole_seed,
    },
    data_dir::{
        identity::{Beginning, Identity, IdentityError},
        original,
    },
    monitoring::stage::Stage,
    runtime::{
        signals::{Start, Stopped},
        sockets::NodeSocket,
    },
};

const TICK: &str = "raft.tick.ms";
/// What a node has once it has metadata.
const METADATA_LOG: &str = "raft/group-0/log";
/// Length of a Raft tick where nobody sets it and Raft's threads wait for their turn as all others
/// do: with the usual one, a pause of a busy machine would end a leader's term.
const TICK_MS: u64 = 34;
/// Ticks without a leader before the first node stands for election.
const ELECTION_TICKS: u64 = 15;
/// Looks at who votes, one after the other, that must find others.
const LOOKS: u32 = 5;
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(200);

/// What a node alone sends goes nowhere. If there is anybody to send to, [`find_other_voters`] ends
/// its start.
pub struct Nobody;

impl Transport for Nobody {
    fn send(&mut self, _: Vec<Message>) {}
}

/// Where a node is told to begin.
pub struct Place<'a> {
    /// Its files.
    pub fs: &'a dyn FileSystem,
    /// The same, for the metadata log.
    pub shared_fs: &'a Arc<dyn FileSystem>,
    /// Its data directory.
    pub dir: &'a Path,
    /// Whose the directory is; `None` for a new one.
    pub known: Option<Identity>,
}

/// Chooses how long elections wait where nobody sets it.
pub fn adapt(settings: &mut NodeSettings) {
    let goes_first = sched::may_go_first();
    if !goes_first && !settings.is_explicit(TICK) {
        settings.raft.tick_ms = TICK_MS;
    }
    let election_ms = settings.raft.tick_ms * ELECTION_TICKS;
    match goes_first {
        true => info!(election_ms, "the threads that other nodes hear of go first"),
        false => info!(
            election_ms,
            "this process may not raise its threads' priority (ulimit -e), so elections wait longer"
        ),
    }
}

/// What keeps a node from serving while it looks for the others, for whoever watches it. One that
/// was in the cluster before may wait for nodes that are lost.
pub fn waits_for(settings: &NodeSettings, was_member: bool) -> String {
    let seeds = &settings.broker.cluster_seeds;
    let remedy = match was_member {
        true => ". If a majority is lost for good, `tidelog raft lead-alone` lets one go on",
        false => "",
    };
    format!("waiting for the cluster of {seeds}: the node's log says what is missing{remedy}")
}

/// The identity of a node that has no others to find.
///
/// # Errors
/// If the file system refuses.
pub fn be_alone(place: &Place<'_>, settings: &NodeSettings) -> Result<Identity, IdentityError> {
    if let Some(known) = place.known {
        return Ok(known);
    }
    let identity = Identity::draw(node_id(settings), &mut random_uuid);
    identity.create(place.fs, place.dir).map(|()| identity)
}

/// Joins the other nodes. A new one first waits until it is clear whether it founds a cluster or
/// joins one. One that has lost its metadata keeps its records and gets the metadata from the
/// others, and so does one that was restored.
///
/// # Errors
/// If the seeds belong to two clusters or to another one, the cluster has gone on without this
/// directory, a signal ended the wait, or the system refuses.
pub fn meet(
    place: &Place<'_>,
    settings: &NodeSettings,
    nodes: NodeSocket,
    registry: &Registry,
    (start, stage): (&Start, &Stage),
) -> anyhow::Result<(Identity, Peers)> {
    let has_metadata = place.fs.exists(&place.dir.join(METADATA_LOG))?;
    let begun = place.known.filter(|_| has_metadata);
    let drawn = begun.unwrap_or_else(|| {
        // What this directory promised under its old Raft id is forgotten.
        let fresh = Identity::draw(node_id(settings), &mut random_uuid);
        place.known.map_or(fresh, |known| Identity { raft_id: fresh.raft_id, ..known })
    });
    let location = Some(original::location(place.dir));
    let drawn = Identity { location, ..drawn.next_start(&mut random_uuid) };
    let address = nodes.address().to_string();
    let seeds = settings.broker.seeds().unwrap_or_default();
    let seeds: Vec<String> = seeds.iter().map(|seed| seed.address.to_string()).collect();
    info!(address, seeds = seeds.join(","), "other nodes find this one here");
    let addresses = [seeds.as_slice(), slice::from_ref(&address)].concat();
    let stored = begun.map(|begun| StoredMetadata::read(place, (&begun, &drawn), &addresses));
    let stored = stored.transpose()?;
    let me = Introduction {
        cluster_id: begun.map(|begun| begun.cluster_id),
        node_id: drawn.node_id,
        raft_id: drawn.raft_id,
        directory_id: drawn.directory_id,
        incarnation_id: drawn.incarnation_id.expect("it has started"),
        address,
        seeds,
        is_new: begun.is_none(),
        generation: drawn.generation,
        version_max: tidelog_peers::PROTOCOL_VERSION,
    };
    let metrics = PeerMetrics::register(registry)?;
    if let Some(stored) = stored {
        let state = (stored.state.clone(), stored.incarnations());
        let peers = Peers::start_with_state(me, state, nodes.socket, metrics)?;
        return Ok((restore::resume(place, (drawn, stored), &peers, (start, stage))?, peers));
    }
    let peers = Peers::start(me, nodes.socket, metrics)?;
    let form = || found_or_join(place, drawn, &peers, start);
    let identity =
        if place.known.is_some() { form()? } else { sole_seed::watch(settings, &peers, form)?? };
    Ok((identity, peers))
}

/// Waits until it is clear which cluster a node without metadata belongs to, and writes that down.
fn found_or_join(
    place: &Place<'_>,
    drawn: Identity,
    peers: &Peers,
    start: &Start,
) -> anyhow::Result<Identity> {
    let waiting = peers.clone();
    let mut cluster_id = || place.known.map_or_else(random_uuid, |known| known.cluster_id);
    let formed = start.wait(move || waiting.stop(), || peers.form(&mut cluster_id));
    let (cluster_id, beginning) = match formed.map_err(|(stopped, _)| stopped)? {
        Ok(Formed::Founded { cluster_id }) => (cluster_id, Beginning::Founded),
        Ok(Formed::Joined { cluster_id }) => (cluster_id, Beginning::Joined),
        Err(FormError::Stopped) => bail!(Stopped),
        Err(error) => bail!(error),
    };
    if let Some(known) = place.known.filter(|known| known.cluster_id != cluster_id) {
        bail!(
            "{}: belongs to the cluster {}, and cluster.seeds to {cluster_id}",
            place.dir.display(),
            known.cluster_id
        );
    }
    match (beginning, place.known) {
        (Beginning::Joined, Some(_)) => {
            info!(%cluster_id, "the metadata here is gone: taking it from the other nodes");
        }
        (Beginning::Joined, None) => info!(%cluster_id, "joining the cluster of the seeds"),
        _ => info!(%cluster_id, "founding a cluster"),
    }
    let identity = Identity { cluster_id, beginning, generation: peers.generation(), ..drawn };
    if let Some(known) = place.known {
        known.keep(place.fs, place.dir)?;
    }
    original::mark(place.fs, place.dir)?;
    identity.create(place.fs, place.dir)?;
    Ok(identity)
}

/// Returns once it turns out that a node without others can't lead its metadata alone.
pub async fn find_other_voters(raft: &RaftHandle) {
    let own = [raft.status().raft_id];
    let mut seen = 0;
    while seen < LOOKS {
        sleep(LOOK_AGAIN_AFTER).await;
        // The first status comes right before the first group, which is nobody's until then.
        let has_others = raft.status().first_index > 0 && raft.group().voters != own;
        seen = if has_others { seen + 1 } else { 0 };
    }
}

/// Why a node of a cluster can't start without the others.
pub fn refuse_alone(dir: &Path) -> anyhow::Error {
    anyhow!(
        "{}: this node belongs to a cluster with others, and cluster.seeds names none of them: set \
         it as on the other nodes",
        dir.display()
    )
}

fn node_id(settings: &NodeSettings) -> BrokerId {
    BrokerId(settings.broker.node_id)
}
