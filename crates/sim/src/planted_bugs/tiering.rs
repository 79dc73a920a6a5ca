//! The planted bugs of tiered storage.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Mutex,
};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_broker::remote_store::Listing;
use tidelog_peers::{NodeInfo, Request};
use tidelog_remote::{Manifest, ObjectKind, keys, sweep::encode_claim};
use tidelog_types::{
    BATCH_HEADER_LEN, BrokerId, Offset, Uuid,
    remote_log::{ObjectId, SweepEpoch},
};

use super::{ENABLED, PlantedBug, is_enabled, memory};
use crate::node::Running;

/// The keys and end offsets of the manifests that a node has just begun to write.
static UPLOADS: Mutex<Vec<(BrokerId, String, Offset)>> = Mutex::new(Vec::new());
/// The objects that the metadata has reached at some time.
static COMMITTED: Mutex<BTreeSet<ObjectId>> = Mutex::new(BTreeSet::new());
/// The true key for each key that a listing has made up.
static TRUE_KEYS: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

/// Records a node's upload, for [`PlantedBug::DeletedBeforeCommit`].
pub fn note_upload(node: BrokerId, key: &str, bytes: &[u8]) {
    if is_enabled(PlantedBug::DeletedBeforeCommit)
        && let Some((ObjectKind::Manifest, id)) = key.rsplit('/').next().and_then(keys::parse_name)
    {
        let manifest = Manifest::decode(id, bytes).expect("an uploaded manifest must decode");
        lock(&UPLOADS).push((node, key.to_owned(), manifest.end()));
    }
}

/// Deletes the local records that the node has uploaded, whether or not they are committed.
pub fn delete_uploaded(node: BrokerId, running: &Running) {
    for (_, key, end) in lock(&UPLOADS).extract_if(.., |upload| upload.0 == node) {
        let topics = running.broker.replicas().topics();
        let partitions = topics.iter().flat_map(|topic| topic.local_partitions());
        for partition in partitions.filter(|it| key.contains(&format!("/{}/", it.id()))) {
            partition.log().advance_log_start(end, Box::new(|| {}));
        }
    }
}

/// Makes a commit seem to come from the current leader and to build on the current manifest, under
/// [`PlantedBug::CommitNotFenced`].
pub fn remove_fence(from: &mut NodeInfo, request: &mut Request) {
    let Request::CommitRemoteLogs(changes) = request else { return };
    if !is_enabled(PlantedBug::CommitNotFenced) {
        return;
    }
    let metadata = memory().metadata.clone().unwrap_or_default();
    for change in changes {
        let Some(state) = metadata.topics().partition(change.id) else { continue };
        from.node_id = state.leader.unwrap_or(from.node_id);
        change.leader_epoch = state.leader_epoch;
        change.previous_manifest = metadata.remote().log(change.id).and_then(|log| log.manifest());
    }
}

/// Records objects that the metadata reaches, for [`PlantedBug::SweepIgnoresEpochs`].
pub fn note_committed(ids: impl Iterator<Item = ObjectId>) {
    if is_enabled(PlantedBug::SweepIgnoresEpochs) {
        lock(&COMMITTED).extend(ids);
    }
}

/// Hides the holds, or lists the objects that are not committed yet as if they were of epoch 0.
pub fn tamper_listing(folder: &str, mut listing: Listing) -> Listing {
    if is_enabled(PlantedBug::SweepIgnoresHolds) && folder.ends_with(&keys::holds_folder("")) {
        return Listing::default();
    }
    for (name, _) in
        listing.objects.iter_mut().filter(|_| is_enabled(PlantedBug::SweepIgnoresEpochs))
    {
        let Some((_, id)) = keys::parse_name(name) else { continue };
        if folder.contains(&keys::logs_folder("")) && !lock(&COMMITTED).contains(&id) {
            let old = ObjectId { epoch: SweepEpoch(0), ..id };
            let false_name = name.replace(&id.to_string(), &old.to_string());
            lock(&TRUE_KEYS).insert(format!("{folder}/{false_name}"), format!("{folder}/{name}"));
            *name = false_name;
        }
    }
    listing
}

/// Returns the key that a deletion removes, unless a planted bug skips it. Undoes the renaming of
/// [`tamper_listing`].
pub fn key_to_delete(key: String) -> Option<String> {
    match ENABLED.get() {
        Some(PlantedBug::SweepSkipsManifests) if kind_of(&key) == Some(ObjectKind::Manifest) => {
            None
        }
        Some(PlantedBug::PacksDeletedBeforePoint)
            if key.contains(&keys::restore_points_folder("")) =>
        {
            None
        }
        _ => Some(lock(&TRUE_KEYS).get(&key).cloned().unwrap_or(key)),
    }
}

/// Returns whether the source of a copy seems to be missing, under [`PlantedBug::ForkSkipsChunks`].
pub fn hides_source(key: &str) -> bool {
    is_enabled(PlantedBug::ForkSkipsChunks) && kind_of(key) == Some(ObjectKind::Chunk)
}

/// Returns whether to skip the write of the chunk that replaces the `damaged` one, under
/// [`PlantedBug::ReplacementNotStored`]. Both begin with the same batch.
pub fn drops_replacement(damaged: Option<&Bytes>, written: &[u8]) -> bool {
    is_enabled(PlantedBug::ReplacementNotStored)
        && damaged.is_some_and(|damaged| written.starts_with(&damaged[..BATCH_HEADER_LEN]))
}

/// Moves a read to the start of its chunk, under [`PlantedBug::WrongRangeRead`].
pub fn tamper_range(key: &str, range: Range<u64>) -> Range<u64> {
    let is_wrong =
        is_enabled(PlantedBug::WrongRangeRead) && kind_of(key) == Some(ObjectKind::Chunk);
    if is_wrong { 0..range.end - range.start } else { range }
}

/// Replaces the token in the claim of one epoch, under [`PlantedBug::WrongTokenClaimed`].
pub fn tamper_claim(key: &str, bytes: Bytes) -> Bytes {
    let epoch = SweepEpoch(3);
    let is_wrong =
        is_enabled(PlantedBug::WrongTokenClaimed) && key.ends_with(&keys::claim("", epoch));
    if is_wrong { encode_claim(epoch, Uuid([1; 16])) } else { bytes }
}

fn kind_of(key: &str) -> Option<ObjectKind> {
    keys::parse_name(key.rsplit('/').next()?).map(|(kind, _)| kind)
}
