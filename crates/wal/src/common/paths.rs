//! The directories within a data directory.

use std::path::{Path, PathBuf};

use tidelog_types::TopicIdPartition;

use crate::common::config::WalConfig;

/// Returns the directory of a partition's segments.
pub(crate) fn partition_dir(config: &WalConfig, id: TopicIdPartition) -> PathBuf {
    partition_dir_in(&config.dir, id)
}

/// Returns the directory of a partition's segments within `data_dir`.
pub(crate) fn partition_dir_in(data_dir: &Path, id: TopicIdPartition) -> PathBuf {
    data_dir.join("topics").join(id.topic_id.to_string()).join(id.partition.to_string())
}

/// Returns the directory of the WAL files.
pub(crate) fn wal_dir(config: &WalConfig) -> PathBuf {
    config.wal_dir.clone().unwrap_or_else(|| checkpoint_dir(&config.dir))
}

/// Returns the directory of the checkpoint.
pub(crate) fn checkpoint_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("wal")
}
