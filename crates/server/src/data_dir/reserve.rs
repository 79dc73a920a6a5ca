//! Keeps the disk reserve of a node in a cluster filled.

use std::{
    io,
    sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel},
    thread,
    time::Duration,
};

use tidelog_journal::env::reserve::ReserveFileSystem;
use tracing::{debug, info};

/// Time between two checks whether the disk has room for what was used of the reserve.
const REFILL_INTERVAL: Duration = Duration::from_secs(5);

/// Fills the reserve now, and again whenever it was used and there is room, until the returned
/// sender is dropped.
///
/// # Errors
/// When the system gives no thread.
pub fn keep_filled(files: ReserveFileSystem) -> io::Result<SyncSender<()>> {
    if let Err(error) = files.refill() {
        info!(%error, "cannot reserve disk space: on a full disk this node may not start or vote");
    }
    let (running, stopped) = sync_channel(0);
    let refill = move || {
        while stopped.recv_timeout(REFILL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if let Err(error) = files.refill() {
                debug!(%error, "cannot refill the disk reserve");
            }
        }
    };
    thread::Builder::new().name("reserve".to_owned()).spawn(refill).map(|_| running)
}
