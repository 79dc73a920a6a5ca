//! The node's checks of `wal.dir`: whether it may start with it, and whether its volume has room.

use std::{fs, path::Path};

use anyhow::{Context as _, bail};
use tidelog_broker::config::BrokerSettings;
use tidelog_journal::{
    env::{FileSystem, os_file_system::StdFileSystem},
    error::DiskError,
};
use tidelog_metadata::{
    MetadataRecord, control::features::METADATA_FEATURE, decode_records, snapshot,
};
use tidelog_raft::eraftpb::EntryType;
use tidelog_wal::wal_directory::{self, WalStart};

use crate::tools::inspect;

/// The metadata level from which the WAL may leave the data directory. Below it, the node must
/// remain able to run release 2.
const LEVEL_MIN: i16 = 3;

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
        Ok(WalStart::Move)
            if wal_dir.is_some() && metadata_level(dir).is_some_and(|it| it < LEVEL_MIN) =>
        {
            bail!(
                "wal.dir: the upgrade of this cluster is not finalized; start the node without \
                 this setting, and run `tidelog cluster finalize-upgrade` first"
            )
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

/// Returns the newest metadata level in a data directory, or `None` if it has no metadata.
fn metadata_level(dir: &Path) -> Option<i16> {
    let found = inspect::read(dir).ok()?;
    let image = found.snapshot_data.as_ref().and_then(|data| snapshot::decode(data).ok());
    let entries = found.entries(0, u64::MAX).into_iter();
    let entries = entries.filter(|entry| entry.get_entry_type() == EntryType::EntryNormal);
    let records = entries.flat_map(|entry| decode_records(&entry.data).unwrap_or_default());
    let levels = records.filter_map(|record| match record {
        MetadataRecord::FeatureLevel { name, level } if name == METADATA_FEATURE => Some(level),
        _ => None,
    });
    levels.chain(image.map(|image| image.features().level(METADATA_FEATURE))).max()
}
