//! Cluster formation at startup: a node introduces itself to its peers, then founds, joins or
//! rejoins a cluster.

use std::{collections::BTreeSet, path::Path, slice, sync::Arc};

use anyhow::{Context as _, anyhow, bail};
use prometheus::Registry;
use tidelog_base::thread_priority;
use tidelog_broker::{NodeSettings, random_uuid};
use tidelog_journal::env::FileSystem;
use tidelog_peers::{
    FormError, Formed, NodeInfo, PROTOCOL_VERSION, PeerMetrics, PeerSecurity, Peers,
    find_outdated_node,
};
use tidelog_raft::{RaftHandle, Transport, eraftpb::Message};
use tidelog_types::BrokerId;
use tokio::time::{Duration, sleep};
use tracing::{info, warn};

use crate::{
    bootstrap::{
        restore_from_backup::{self, StoredMetadata},
        standalone_seed_check,
    },
    data_dir::{
        copy_marker,
        identity::{Identity, IdentityError, JoinMode, METADATA_LOG},
    },
    monitoring::readiness::NodeStatus,
    runtime::{
        signals::{StartupSignals, Stopped},
        sockets::NodeSocket,
    },
};

const TICK: &str = "raft.tick.ms";
/// The default Raft tick if Raft's threads can't get a raised priority. With the usual tick, a
/// scheduling pause on a busy machine would end a leader's term.
const TICK_MS: u64 = 34;
/// Ticks without a leader before the first node stands for election.
const ELECTION_TICKS: u64 = 15;
/// The number of consecutive polls that must find other voters.
const VOTER_POLLS: u32 = 5;
const VOTER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The Raft transport of a standalone node, which drops all messages. If the metadata has other
/// voters, [`find_other_voters`] aborts the startup.
pub struct NullTransport;

impl Transport for NullTransport {
    fn send(&mut self, _: Vec<Message>) {}
}

/// A node's data directory at startup, with its file system and stored identity.
pub struct DataDir<'a> {
    /// The file system that holds the directory.
    pub fs: &'a dyn FileSystem,
    /// The same file system as a shared handle, for the metadata log.
    pub shared_fs: &'a Arc<dyn FileSystem>,
    /// The path of the data directory.
    pub dir: &'a Path,
    /// The identity stored in the directory; `None` for a new directory.
    pub known: Option<Identity>,
}

/// Lengthens the Raft tick, unless it is set explicitly, if thread priorities can't be raised.
pub fn adjust_raft_tick(settings: &mut NodeSettings) {
    let may_raise_priority = thread_priority::can_raise_priority();
    if !may_raise_priority && !settings.is_explicit(TICK) {
        settings.raft.tick_ms = TICK_MS;
    }
    let election_ms = settings.raft.tick_ms * ELECTION_TICKS;
    match may_raise_priority {
        true => info!(election_ms, "Raft and peer network threads run at a raised priority"),
        false => info!(
            election_ms,
            "this process cannot raise its threads' priority (ulimit -e), so elections wait \
             longer before replacing an unresponsive Raft leader"
        ),
    }
}

/// Returns the not-ready message of a node that is waiting for its cluster. A former member may be
/// waiting for lost nodes, so its message suggests `lead-alone`.
pub fn waiting_message(settings: &NodeSettings, was_member: bool) -> String {
    let seeds = &settings.broker.cluster_seeds;
    let remedy = match was_member {
        true => {
            ". If a majority is permanently lost, `tidelog raft lead-alone` recovers the cluster \
             from one node"
        }
        false => "",
    };
    format!("waiting for the cluster of {seeds}: the node's log says what is missing{remedy}")
}

/// Returns the identity of a standalone node, creating one for a new directory.
///
/// # Errors
/// If the identity cannot be written.
pub fn standalone_identity(
    data_dir: &DataDir<'_>,
    settings: &NodeSettings,
) -> Result<Identity, IdentityError> {
    if let Some(known) = data_dir.known {
        return Ok(known);
    }
    let identity = Identity::generate(node_id(settings), &mut random_uuid);
    identity.create(data_dir.fs, data_dir.dir).map(|()| identity)
}

/// Connects to the other nodes. A new node first waits until it is decided whether it founds or
/// joins a cluster. A node that lost its metadata or was restored keeps its records and fetches the
/// metadata from its peers.
///
/// # Errors
/// If the seeds belong to two clusters or to another cluster, the cluster has excluded this
/// directory or has an outdated node, this node would ignore the stored ACLs, a signal interrupted
/// the wait, or I/O fails.
pub fn join_cluster(
    data_dir: &DataDir<'_>,
    settings: &NodeSettings,
    nodes: NodeSocket,
    registry: &Registry,
    (start, stage): (&StartupSignals, &NodeStatus),
) -> anyhow::Result<(Identity, Peers)> {
    let has_metadata = data_dir.fs.exists(&data_dir.dir.join(METADATA_LOG))?;
    let existing = data_dir.known.filter(|_| has_metadata);
    let current = existing.unwrap_or_else(|| {
        // Use a new Raft id: the votes cast under the old one were lost with the metadata.
        let fresh = Identity::generate(node_id(settings), &mut random_uuid);
        data_dir.known.map_or(fresh, |known| Identity { raft_id: fresh.raft_id, ..known })
    });
    let location = Some(copy_marker::location(data_dir.dir));
    let current = Identity { location, ..current.next_start(&mut random_uuid) };
    let address = nodes.address().to_string();
    let seeds = settings.broker.seeds().unwrap_or_default();
    let seeds: Vec<String> = match settings.broker.is_only_seed() {
        true => vec![address.clone()], // a sole controller, perhaps under another name
        false => seeds.iter().map(|seed| seed.address.to_string()).collect(),
    };
    info!(address, seeds = seeds.join(","), "advertising this address to other nodes");
    let addresses = [seeds.as_slice(), slice::from_ref(&address)].concat();
    let stored = existing.map(|existing| StoredMetadata::read(data_dir.dir, &existing));
    let me = NodeInfo {
        cluster_id: existing.map(|existing| existing.cluster_id),
        node_id: current.node_id,
        raft_id: current.raft_id,
        directory_id: current.directory_id,
        incarnation_id: current.incarnation_id.expect("a started node must have an incarnation id"),
        address,
        seeds,
        is_new: existing.is_none(),
        generation: current.generation,
        version_max: PROTOCOL_VERSION,
    };
    let metrics = PeerMetrics::register(registry)?;
    let security = peer_security(&nodes, settings, stored.as_ref());
    if let Some((before, mut stored)) = existing.zip(stored) {
        // Later starts skip the search, so that a stray node can't keep a member from restarting.
        if before.peer_protocol != Some(PROTOCOL_VERSION) {
            let listener = &nodes.addresses.config.name;
            let members = stored.member_addresses(me.node_id, listener, &addresses);
            reject_outdated_cluster(&me, members, security.clone())?;
        }
        settings.check_authorizer(stored.image.acls().count())?;
        stored.record_start(data_dir, (&before, &current), &addresses)?;
        let state = (stored.state.clone(), stored.incarnations());
        let peers = Peers::start_with_state(me, state, nodes.socket, security, metrics)?;
        return Ok((
            restore_from_backup::resume(data_dir, (current, stored), &peers, (start, stage))?,
            peers,
        ));
    }
    let peers = Peers::start(me, nodes.socket, security, metrics)?;
    let form = || found_or_join(data_dir, current, &peers, start);
    let identity = if data_dir.known.is_some() {
        form()?
    } else {
        standalone_seed_check::watch(settings, &peers, form)??
    };
    Ok((identity, peers))
}

/// Fails if a seed or one of the `members` is running and outdated. Nothing may be written to the
/// data directory before this, so that the operator can start the node's former binary on it again.
fn reject_outdated_cluster(
    me: &NodeInfo,
    members: Vec<String>,
    security: Option<PeerSecurity>,
) -> anyhow::Result<()> {
    let mut others: BTreeSet<String> = me.seeds.iter().cloned().chain(members).collect();
    others.remove(&me.address);
    match find_outdated_node(me, &Vec::from_iter(others), security)? {
        Some(outdated) => bail!("{outdated}. This node's data directory is unchanged"),
        None => Ok(()),
    }
}

/// Returns how nodes authenticate each other. A cluster that has forbidden plaintext has that in
/// the `stored` metadata, so a restart doesn't open this node again.
fn peer_security(
    nodes: &NodeSocket,
    settings: &NodeSettings,
    stored: Option<&StoredMetadata>,
) -> Option<PeerSecurity> {
    let (tls, login) = (nodes.tls.clone(), nodes.login.clone());
    match &login {
        Some(login) => {
            let user = &login.credentials.user;
            info!(user, tls = tls.is_some(), "nodes authenticate each other with a password");
        }
        None if tls.is_some() => info!("nodes authenticate each other with mutual TLS"),
        None => return None,
    }
    let principals = settings.broker.node_principals();
    let is_plaintext_allowed = match stored {
        Some(stored) => settings.is_plaintext_allowed(&stored.image),
        None => settings.broker.cluster_plaintext_allowed,
    };
    if is_plaintext_allowed {
        warn!(
            "cluster.plaintext.allowed is true, so anyone who reaches the controller listener can \
             act as a node; set it to false once all nodes have the same TLS and login settings"
        );
    }
    Some(PeerSecurity { tls, login, principals, is_plaintext_allowed })
}

/// Waits until a node without metadata has founded or joined a cluster, and persists its identity.
fn found_or_join(
    data_dir: &DataDir<'_>,
    generated: Identity,
    peers: &Peers,
    start: &StartupSignals,
) -> anyhow::Result<Identity> {
    let waiting = peers.clone();
    let mut cluster_id = || data_dir.known.map_or_else(random_uuid, |known| known.cluster_id);
    let formed = start.wait(move || waiting.stop(), || peers.form(&mut cluster_id));
    let (cluster_id, beginning) = match formed.map_err(|(stopped, _)| stopped)? {
        Ok(Formed::Founded { cluster_id }) => (cluster_id, JoinMode::Founded),
        Ok(Formed::Joined { cluster_id }) => (cluster_id, JoinMode::Joined),
        Err(FormError::Stopped) => bail!(Stopped),
        Err(error) => bail!(error),
    };
    if let Some(known) = data_dir.known.filter(|known| known.cluster_id != cluster_id) {
        bail!(
            "{}: belongs to the cluster {}, but the nodes in cluster.seeds belong to {cluster_id}",
            data_dir.dir.display(),
            known.cluster_id
        );
    }
    match (beginning, data_dir.known) {
        (JoinMode::Joined, Some(_)) => {
            info!(%cluster_id, "this node's metadata is missing: fetching it from the other nodes");
        }
        (JoinMode::Joined, None) => {
            info!(%cluster_id, "joining the cluster of the nodes in cluster.seeds")
        }
        _ => info!(%cluster_id, "creating a new cluster"),
    }
    let identity = Identity { cluster_id, beginning, generation: peers.generation(), ..generated };
    if let Some(known) = data_dir.known {
        known.save_as_old(data_dir.fs, data_dir.dir)?;
    }
    identity.create(data_dir.fs, data_dir.dir)?;
    // After a crash here, the node still has no metadata, so its next start writes the markers.
    copy_marker::mark(data_dir.fs, data_dir.dir).with_context(|| {
        format!("cannot write {}", data_dir.dir.join(copy_marker::FILE).display())
    })?;
    Ok(identity)
}

/// Returns once a standalone node finds that it is not the sole voter of its metadata log.
pub async fn find_other_voters(raft: &RaftHandle) {
    let own = [raft.status().raft_id];
    let mut seen = 0;
    while seen < VOTER_POLLS {
        sleep(VOTER_POLL_INTERVAL).await;
        // Raft publishes its first status just before the first voter set, which is empty until
        // then.
        let has_others = raft.status().first_index > 0 && raft.group().voters != own;
        seen = if has_others { seen + 1 } else { 0 };
    }
}

/// Returns the error for a cluster member that was started without seeds.
pub fn missing_seeds_error(dir: &Path) -> anyhow::Error {
    anyhow!(
        "{}: this node belongs to a cluster with others, but cluster.seeds lists no other node. \
         Set cluster.seeds to the same value as on the other nodes",
        dir.display()
    )
}

fn node_id(settings: &NodeSettings) -> BrokerId {
    BrokerId(settings.broker.node_id)
}
