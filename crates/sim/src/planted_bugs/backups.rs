//! The planted bugs of backups.

use tidelog_peers::{Request, Response};
use tidelog_remote::keys;
use tidelog_types::backup::{PeerBackupRequest, PeerBackupResponse};

use super::{PlantedBug, is_enabled, memory};
use crate::node::Running;

/// The first bytes of the results that a node passes to the controller in a pack.
const RESULTS_MAGIC: &[u8] = b"TLrc";

/// Returns the request that ends a pause at once, under [`PlantedBug::CutsWithoutPause`].
pub fn early_resume(request: &Request) -> Option<Request> {
    let &Request::Backup(PeerBackupRequest::Pause { attempt, .. }) = request else { return None };
    is_enabled(PlantedBug::CutsWithoutPause)
        .then_some(Request::Backup(PeerBackupRequest::Resume { attempt }))
}

/// Removes a group's offsets from a restore, or raises them.
pub(super) fn tamper_request(request: &mut Request) {
    let Request::Backup(PeerBackupRequest::RestoreOffsets(group)) = request else { return };
    if is_enabled(PlantedBug::OffsetsNotRestored) {
        group.offsets.clear();
    }
    if is_enabled(PlantedBug::OffsetBeyondRestoredEnd) {
        for restored in &mut group.offsets {
            restored.offset = restored.offset.plus(1_000_000);
        }
    }
}

/// Returns whether a write succeeds although the store doesn't get the object, under
/// [`PlantedBug::PointNotStored`] or [`PlantedBug::PackNotStored`].
pub fn skips_write(key: &str, bytes: &[u8]) -> bool {
    if is_enabled(PlantedBug::PointNotStored) {
        return key.contains(&keys::restore_points_folder(""));
    }
    // The controller reads the pack with a node's results, and would notice its absence.
    is_enabled(PlantedBug::PackNotStored)
        && key.contains(&keys::packs_folder(""))
        && !bytes.windows(RESULTS_MAGIC.len()).any(|window| window == RESULTS_MAGIC)
}

/// Lets a node's leaders serve without their loads, under [`PlantedBug::ServedBeforeLoad`].
pub fn skip_loads(running: &Running) {
    if is_enabled(PlantedBug::ServedBeforeLoad) {
        running.broker.lead_without_loads();
    }
}

/// Hides what a node has copied after the first point, under [`PlantedBug::ChangesNotBackedUp`].
pub(super) fn tamper_response(response: &mut Response) {
    if let Response::Backup(PeerBackupResponse::Copied { changes, .. }) = response
        && is_enabled(PlantedBug::ChangesNotBackedUp)
        && memory().metadata.as_ref().is_some_and(|image| image.backup().chain().complete.is_some())
    {
        *changes = None;
    }
}

/// Lets a node's compaction pass its cuts, under [`PlantedBug::CompactedBeyondCut`].
pub fn release_compaction(running: &Running) {
    if is_enabled(PlantedBug::CompactedBeyondCut) {
        running.broker.compact_beyond_cuts();
    }
}
