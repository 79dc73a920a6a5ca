//! The node's checks of `wal.dir`: whether it may start with it, and whether its volume has room.

use std::{fs, path::Path};

use anyhow::Context as _;
use tidelog_broker::config::BrokerSettings;
use tidelog_journal::{
    env::{FileSystem, os_file_system::StdFileSystem},
    error::DiskError,
};
use tidelog_wal::wal_directory;

/// Checks that the data directory and `wal.dir` belong together, or that the WAL can move. Runs
/// before the node writes an identity or contacts other nodes.
///
/// # Errors
/// Names the mismatch and its remedy. Recovery reports unreadable files.
pub fn check(fs: &dyn FileSystem, settings: &BrokerSettings, dir: &Path) -> anyhow::Result<()> {
    let wal_dir = settings.wal_dir();
    match wal_directory::check(fs, dir, wal_dir.as_deref()) {
        Err(error @ DiskError::Mismatch { .. }) => {
            Err(error).context("the data directory and wal.dir don't match")
        }
        _ => Ok(()),
    }
}

/// Describes a `wal.dir` whose volume can't hold a WAL of `bytes_max`.
pub fn missing_space(wal_dir: &Path, bytes_max: u64) -> Option<String> {
    let free = StdFileSystem.free_bytes(wal_dir).ok().filter(|free| *free < bytes_max)?;
    let files = fs::read_dir(wal_dir).ok()?.flatten();
    let room = free + files.filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>();
    let dir = wal_dir.display();
    (room < bytes_max).then(|| {
        format!("wal.dir {dir} has room for {room} bytes, but wal.max.bytes is {bytes_max}")
    })
}
