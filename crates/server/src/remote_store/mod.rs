//! The remote store of tiered topics: where it is, and the client for S3 or a directory.

mod client;
mod error_messages;
mod http;
pub mod location;
mod responses;
mod stalls;

use std::{path::Path, sync::Arc};

use tidelog_broker::remote_store::RemoteParts;

pub use self::client::S3_REQUESTS_MAX;
use self::{client::StoreClient, location::StoreLocation};
use crate::data_dir::copy_marker::StandaloneMarker;

/// The folder of the default store in the data directory.
pub const DEFAULT_FOLDER: &str = "remote";

/// Returns a node's store: the configured one, or else the default of a standalone node.
///
/// A node that was standalone keeps its default store when it gets seeds. The controller then
/// rejects other nodes for as long as that store has records.
pub fn parts(
    configured: Option<StoreLocation>,
    data_dir: &Path,
    standalone: Option<StandaloneMarker>,
) -> Option<RemoteParts> {
    let path = data_dir.join(DEFAULT_FOLDER);
    let location = match configured {
        Some(location) => location,
        None if standalone.is_some() || path.exists() => {
            StoreLocation::Directory { path, is_default: true }
        }
        None => return None,
    };
    let is_in_data_dir = matches!(location, StoreLocation::Directory { is_default: true, .. });
    Some(RemoteParts {
        store: Arc::new(StoreClient::new(location)),
        sizes: Default::default(),
        // A restored cluster member learns from the other nodes whether the cluster forks.
        is_copy: standalone.is_some_and(StandaloneMarker::is_copy),
        is_in_data_dir,
    })
}

#[cfg(test)]
mod tests;
