//! Finds a newer manifest than the metadata names.
//!
//! After `lead-alone` or a restore, the metadata can be older than the log. The leader may then
//! have deleted records that only a later manifest lists, and the named one may have been swept.

use std::collections::VecDeque;

use tidelog_types::{LeaderEpoch, remote_log::ObjectId};

use super::TierStatus;
use crate::Manifest;

/// A search for a manifest of the leader's own records that reaches its local start, or else for
/// the longest one that adds to the remote log.
#[derive(Debug, Default)]
pub(super) struct ManifestSearch {
    candidates: VecDeque<ObjectId>,
    best: Option<Manifest>,
}

impl ManifestSearch {
    /// `listed` has all manifests of the partition's folder, oldest epoch first.
    pub fn new(status: &TierStatus, listed: Vec<ObjectId>) -> ManifestSearch {
        let named = status.log.manifest();
        // The controller accepts a manifest of the previous epoch too.
        let first_epoch = named.map_or(0, |id| id.epoch.0.saturating_sub(1));
        let may_be_later = |id: &ObjectId| id.epoch.0 >= first_epoch && Some(*id) != named;
        ManifestSearch { candidates: listed.into_iter().filter(may_be_later).collect(), best: None }
    }

    /// Returns the next manifest to read, unless the search is over.
    pub fn next_candidate(&mut self) -> Option<ObjectId> {
        self.candidates.pop_front()
    }

    /// Judges a manifest. `own_epoch` is the leader epoch of its last offset in the leader's log.
    pub fn on_candidate(
        &mut self,
        status: &TierStatus,
        manifest: Manifest,
        own_epoch: LeaderEpoch,
    ) {
        let end = manifest.end();
        // The leader may have forgotten the epochs of the records that it has deleted.
        let is_unknown = own_epoch == LeaderEpoch::NONE && end <= status.local_start;
        let is_own = end <= status.log_end && (own_epoch == manifest.last_epoch || is_unknown);
        let best_end = self.best.as_ref().map_or(status.log.end(), Manifest::end);
        if is_own && end > best_end {
            self.best = Some(manifest);
            if end >= status.local_start {
                self.candidates.clear();
            }
        }
    }

    /// Returns the manifest to adopt, if there is one.
    pub fn take_best(&mut self) -> Option<Manifest> {
        self.best.take()
    }
}
