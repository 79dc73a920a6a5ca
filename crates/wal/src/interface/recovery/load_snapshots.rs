//! Loads the producer snapshots from which the partitions' replays start.

use std::collections::{BTreeMap, btree_map::Entry};

use tidelog_journal::{env::FileSystem, error::DiskError};
use tidelog_types::TopicIdPartition;

use super::{for_each_partition, replay::Replay};
use crate::{
    common::{
        config::WalConfig,
        observer::Snapshot,
        paths::{checkpoint_dir, partition_dir},
    },
    formats::{combined_snapshots, producer_snapshot},
};

/// Loads each partition's newest valid producer snapshot, and drops any newer ones that are
/// unusable.
pub(super) fn load_snapshots(
    config: &WalConfig,
    fs: &dyn FileSystem,
    replay: &mut Replay,
) -> Result<BTreeMap<TopicIdPartition, Snapshot>, DiskError> {
    let mut snapshots = load_combined(config, fs, replay)?;
    let others = replay.partitions.iter_mut().filter(|(id, _)| !snapshots.contains_key(id));
    let loaded = for_each_partition(config, fs, others, |(id, state)| {
        let dir = partition_dir(config, *id);
        while let Some(name) = state.snapshots.last().copied() {
            if let Some(snapshot) = producer_snapshot::read(fs, &dir, name)? {
                return Ok(Some((*id, snapshot)));
            }
            state.snapshots.pop();
        }
        Ok(None)
    })?;
    snapshots.extend(loaded.into_iter().flatten());
    Ok(snapshots)
}

/// Loads the entries of combined snapshots that are newer than their partitions' own snapshots.
fn load_combined(
    config: &WalConfig,
    fs: &dyn FileSystem,
    replay: &mut Replay,
) -> Result<BTreeMap<TopicIdPartition, Snapshot>, DiskError> {
    let dir = checkpoint_dir(&config.dir);
    let (mut files, mut snapshots, mut missing) = (BTreeMap::new(), BTreeMap::new(), 0);
    for (id, state) in &mut replay.partitions {
        let of_start = state.combined_snapshot_of_start();
        let name = state.combined_snapshot.take();
        let name = of_start.or(name.filter(|name| name.end_offset > state.own_snapshot_end()));
        let Some((name, number)) = name.and_then(|name| Some((name, name.combined_file()?))) else {
            continue;
        };
        let entries = match files.entry(number) {
            Entry::Occupied(read) => read.into_mut(),
            Entry::Vacant(unread) => unread.insert(combined_snapshots::read(fs, &dir, number)?),
        };
        match entries.remove(id).filter(|entry| entry.snapshot.end_offset == name.end_offset) {
            Some(entry) => {
                state.combined_snapshot = Some(name);
                state.bytes_since_snapshot = entry.bytes_since_own;
                snapshots.insert(*id, entry.snapshot);
            }
            None => missing += 1,
        }
    }
    if missing > 0 {
        tracing::warn!(
            path = %dir.display(),
            partitions = missing,
            "a file with the producer state of all partitions is missing or damaged: rebuilding \
             that state from the partitions' own snapshots and logs"
        );
    }
    Ok(snapshots)
}
