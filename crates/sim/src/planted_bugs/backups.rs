//! The planted bugs of backups.

use tidelog_peers::{Request, Response};
use tidelog_types::backup::{PeerBackupRequest, PeerBackupResponse};

use super::{PlantedBug, is_enabled, memory};
use crate::node::Running;

/// Returns the request that ends a pause at once, under [`PlantedBug::CutsWithoutPause`].
pub fn early_resume(request: &Request) -> Option<Request> {
    let &Request::Backup(PeerBackupRequest::Pause { attempt, .. }) = request else { return None };
    is_enabled(PlantedBug::CutsWithoutPause)
        .then_some(Request::Backup(PeerBackupRequest::Resume { attempt }))
}

/// Removes a group's offsets from a restore, under [`PlantedBug::OffsetsNotRestored`].
pub(super) fn tamper_request(request: &mut Request) {
    if let Request::Backup(PeerBackupRequest::RestoreOffsets(group)) = request
        && is_enabled(PlantedBug::OffsetsNotRestored)
    {
        group.offsets.clear();
    }
}

/// Hides what a node has copied after the first point, under [`PlantedBug::ChangesNotBackedUp`].
pub(super) fn tamper_response(response: &mut Response) {
    if let Response::Backup(PeerBackupResponse::Copied { changes, .. }) = response
        && is_enabled(PlantedBug::ChangesNotBackedUp)
        && memory().metadata.as_ref().is_some_and(|it| it.backup().chain().complete.is_some())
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
