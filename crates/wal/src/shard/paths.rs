//! Where a data directory keeps its WAL and its partitions.

use std::path::{Path, PathBuf};

use tidelog_types::TopicIdPartition;

use crate::config::WalConfig;

/// Where the WAL files and the checkpoint of a directory are.
pub(crate) fn wal_dir(config: &WalConfig) -> PathBuf {
    config.dir.join("wal")
}

/// Where a partition's segments are.
pub(crate) fn partition_dir(config: &WalConfig, id: TopicIdPartition) -> PathBuf {
    partition_dir_in(&config.dir, id)
}

/// The same for a data directory.
pub(crate) fn partition_dir_in(data_dir: &Path, id: TopicIdPartition) -> PathBuf {
    data_dir.join("topics").join(id.topic_id.to_string()).join(id.partition.to_string())
}
