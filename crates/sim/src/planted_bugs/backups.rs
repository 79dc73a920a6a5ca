//! The planted bugs of backups.

use tidelog_peers::Request;
use tidelog_types::backup::PeerBackupRequest;

use super::{PlantedBug, is_enabled};
use crate::node::Running;

/// Returns the request that ends a pause at once, under [`PlantedBug::CutsWithoutPause`].
pub fn early_resume(request: &Request) -> Option<Request> {
    let &Request::Backup(PeerBackupRequest::Pause { attempt, .. }) = request else { return None };
    is_enabled(PlantedBug::CutsWithoutPause)
        .then_some(Request::Backup(PeerBackupRequest::Resume { attempt }))
}

/// Lets a node's compaction pass its cuts, under [`PlantedBug::CompactedBeyondCut`].
pub fn release_compaction(running: &Running) {
    if is_enabled(PlantedBug::CompactedBeyondCut) {
        running.broker.compact_beyond_cuts();
    }
}
