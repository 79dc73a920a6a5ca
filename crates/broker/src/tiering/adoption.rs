//! Finds a newer manifest than the metadata names.
//!
//! After `lead-alone` or a restore, the metadata can be older than the log. The leader may then
//! have deleted records that only a later manifest lists, and the named one may have been swept.

use tidelog_remote::Manifest;
use tidelog_types::LeaderEpoch;
use tracing::warn;

use super::jobs::LedPartition;
use crate::remote_store::{LogFolder, RemoteError};

/// Returns a manifest of the leader's own records that reaches its local start, or else the
/// longest one that adds to the remote log.
pub(super) async fn find(
    folder: &LogFolder<'_>,
    led: &LedPartition<'_>,
) -> Result<Option<Manifest>, RemoteError> {
    let LedPartition { partition, status, .. } = led;
    let named = status.log.manifest();
    let first_epoch = named.map_or(0, |id| id.epoch.0.saturating_sub(1));
    let mut best: Option<Manifest> = None;
    for id in folder.manifests().await? {
        if id.epoch.0 < first_epoch || Some(id) == named {
            continue;
        }
        let manifest = match folder.manifest(id).await {
            Err(error) if error.is_damage() => continue,
            read => read?,
        };
        let end = manifest.end();
        let own_epoch = partition.epoch_of(end.plus(-1));
        let is_unknown = own_epoch == LeaderEpoch::NONE && end <= status.local_start;
        let is_own = end <= status.log_end && (own_epoch == manifest.last_epoch || is_unknown);
        let is_longer = end > best.as_ref().map_or(status.log.end(), Manifest::end);
        if is_own && is_longer {
            best = Some(manifest);
            if end >= status.local_start {
                break;
            }
        }
    }
    if let Some(manifest) = &best {
        warn!(
            partition = partition.log().name(), old_end_offset = %status.log.end(),
            end_offset = %manifest.end(),
            "the cluster's metadata lacks a partition's latest uploads; recovering them from the \
             remote store"
        );
    }
    Ok(best)
}
