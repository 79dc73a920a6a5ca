//! The remote store of tiered topics: where it is, and the client for a bucket or a directory.

mod azure;
mod client;
mod connection;
mod error_messages;
mod google;
mod http;
pub mod location;
mod responses;
mod s3;
mod stalls;

use std::{io, path::Path, sync::Arc, thread};

use rustix::{fs::Access, io::Errno};
use tidelog_broker::remote_store::RemoteParts;
use tracing::warn;

pub use self::connection::BUCKET_REQUESTS_MAX;
use self::{
    client::StoreClient,
    location::{StoreLocation, URL},
};
use crate::data_dir::{
    copy_marker::StandaloneMarker, owner::access_advice, permissions::close_directory,
};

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

/// Closes a configured directory to other users, and warns if this process may not write to it. A
/// thread does that, because a network volume may hang.
///
/// # Errors
/// If the thread can't be started.
pub fn prepare_directory(configured: Option<&StoreLocation>) -> io::Result<()> {
    let Some(StoreLocation::Directory { path, .. }) = configured.cloned() else { return Ok(()) };
    let check = move || {
        // A network volume may have fixed permissions, which only its operator can change.
        let _ = close_directory(&path);
        if let Err(error @ (Errno::ACCESS | Errno::ROFS)) =
            rustix::fs::access(&path, Access::WRITE_OK)
        {
            let advice = access_advice(&error.to_string());
            warn!("{URL}: cannot write to {}: {error}{advice}", path.display());
        }
    };
    thread::Builder::new().name("remote-store".to_owned()).spawn(check).map(drop)
}

#[cfg(test)]
mod cloud_tests;
#[cfg(test)]
mod tests;
