//! Keeps a node's reserved disk space filled, so that it can start, vote and delete old records on
//! a full disk.

use std::{
    io,
    sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel},
    thread,
    time::Duration,
};

use tidelog_journal::env::disk_reserve::ReserveFileSystem;
use tracing::{debug, info};

/// The interval between attempts to refill the disk reserve.
const REFILL_INTERVAL: Duration = Duration::from_secs(5);

/// Fills the reserve now, then refills it from a background thread until the returned sender is
/// dropped.
///
/// # Errors
/// If the thread cannot be spawned.
pub fn keep_filled(files: ReserveFileSystem) -> io::Result<SyncSender<()>> {
    if let Err(error) = files.refill() {
        info!(
            %error,
            "cannot reserve disk space: if the disk fills up, this node may be unable to start or \
             to vote in controller elections"
        );
    }
    let (running, stopped) = sync_channel(0);
    let refill = move || {
        while stopped.recv_timeout(REFILL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if let Err(error) = files.refill() {
                debug!(
                    %error,
                    "cannot reallocate the spare space that lets this node start and vote when \
                     its disk is full"
                );
            }
        }
    };
    thread::Builder::new().name("reserve".to_owned()).spawn(refill).map(|_| running)
}
