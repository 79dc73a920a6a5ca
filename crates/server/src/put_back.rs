//! A data directory that was put back from a copy. It has forgotten how it voted and which records
//! it acknowledged, so it takes part as a new one does: once others have elected a metadata leader,
//! and under a Raft id that has promised nothing.

use std::{
    io,
    path::Path,
    time::{Duration, Instant},
};

use tidelog_broker::random_uuid;
use tidelog_journal::env::FileSystem;
use tidelog_peers::{Heartbeat, Peers, Request};
use tidelog_types::BrokerEpoch;
use tracing::{info, warn};

use crate::{
    cluster::Place,
    identity::{Beginning, Identity},
    original,
    signals::{Start, Stopped},
    stage::{Doing, Stage},
};

/// What a node has of the metadata.
const METADATA: &str = "raft/group-0";
/// How long a metadata leader is looked for before the log says what to do.
const LEADER_PATIENCE: Duration = Duration::from_secs(10);
/// What goes on where no majority remembers.
const REMEDY: &str = "Without a majority of nodes that remember, there will be none: then stop the \
                      node with the newest metadata, run `tidelog raft lead-alone --data-dir \
                      DIRECTORY` on it, and start it again";

/// Waits until others have a metadata leader, then forgets the old metadata. `why` says what shows
/// that the directory was put back.
///
/// # Errors
/// If a signal ended the wait, or the file system refuses.
pub fn begin_anew(
    place: &Place<'_>,
    old: Identity,
    why: &str,
    peers: &Peers,
    (start, stage): (&Start, &Stage),
) -> anyhow::Result<Identity> {
    warn!(
        why,
        "this data directory was put back from a copy: it asks the other nodes what is true"
    );
    stage.change(Doing::Starting(format!(
        "waiting for a metadata leader: this data directory was put back from a copy, so it can't \
         vote. {REMEDY}"
    )));
    let Identity { raft_id, .. } = Identity::draw(old.node_id, &mut random_uuid);
    let waiting = peers.clone();
    let found = start.wait(move || waiting.stop(), || wait_for_leader(peers, &old, raft_id));
    found.map_err(|(stopped, _)| stopped)??;
    // In this order: a start without metadata takes it from the others, whatever else is there.
    remove(place.fs, &place.dir.join(METADATA))?;
    original::mark(place.fs, place.dir)?;
    let generation = peers.generation();
    let identity = Identity { raft_id, generation, beginning: Beginning::Joined, ..old };
    identity.create(place.fs, place.dir)?;
    info!("taking the metadata from the other nodes; the records here are kept");
    Ok(identity)
}

/// Blocks until somebody leads the metadata.
fn wait_for_leader(peers: &Peers, me: &Identity, raft_id: u64) -> Result<(), Stopped> {
    // Only a metadata leader knows that nobody has this registration.
    let anybody = Request::Heartbeat(Heartbeat {
        broker_id: me.node_id,
        broker_epoch: BrokerEpoch(-1),
        metadata_index: 0,
        wants_shutdown: false,
        cannot_write: false,
        damaged: Vec::new(),
        broken_links: None,
    });
    let asking = peers.clone();
    let found = peers.runtime().spawn(async move {
        loop {
            asking.begin_anew(raft_id);
            let deadline = Instant::now() + LEADER_PATIENCE;
            match asking.ask_leader(anybody.clone(), deadline).await {
                Ok(_) => return,
                Err(error) => warn!(%error, "waiting for a metadata leader. {REMEDY}"),
            }
        }
    });
    peers.runtime().block_on(found).map_err(|_| Stopped)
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
