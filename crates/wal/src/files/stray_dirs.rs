//! The names of the directories of stray logs, which the metadata does not know.

use std::path::{Path, PathBuf};

use tidelog_journal::{env::FileSystem, error::DiskError};
use tidelog_types::TopicIdPartition;

use crate::{common::paths::partition_dir_in, formats::checkpoint::PartitionEntry};

/// Returns whether a log was renamed as stray between the checkpoint with this entry and the next
/// one. Its missing directory is then not damage. An older stray directory cannot mask damage,
/// because its name encodes its own last entry.
///
/// # Errors
/// If a file system operation fails.
pub(crate) fn was_renamed_as_stray(
    fs: &dyn FileSystem,
    data_dir: &Path,
    id: TopicIdPartition,
    entry: &PartitionEntry,
) -> Result<bool, DiskError> {
    let dir = partition_dir_in(data_dir, id);
    let stray = stray_dir(&dir, entry);
    let exists = |path: &Path| {
        fs.exists(path).map_err(|error| DiskError::of("cannot look for", path, error))
    };
    Ok(entry.log_start < entry.recovery_point && exists(&stray)? && !exists(&dir)?)
}

/// Returns a stray log's new directory name. It is not a valid partition name, so recovery ignores
/// it.
pub(crate) fn stray_dir(dir: &Path, entry: &PartitionEntry) -> PathBuf {
    let mut stray = dir.as_os_str().to_owned();
    stray.push(format!("-stray.{}", entry.spilled_through));
    PathBuf::from(stray)
}
