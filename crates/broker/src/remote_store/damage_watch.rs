//! Reads damaged offsets of remote logs again and again. So `status` and the alert report the
//! damage until it is repaired or deleted, even if no client tries to read it.

use std::{
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_types::{Offset, TopicIdPartition};
use tokio::time::sleep;

use super::RemoteReader;

/// Shorter than the time for which a failure is reported.
const INTERVAL: Duration = Duration::from_secs(30);
/// The most partitions that a node watches.
const WATCHED_MAX: usize = 16;
/// The most blocks that one attempt reads. They cover a chunk, but not all that a manifest lists.
const BLOCKS_MAX: usize = 64;

impl RemoteReader {
    /// Starts to watch these offsets, unless others of the partition are watched.
    pub fn watch_damage(self: &Arc<Self>, id: TopicIdPartition, offsets: Range<Offset>) {
        let mut watched = lock(&self.watched_damage);
        if watched.len() < WATCHED_MAX && watched.insert(id) {
            self.runtime.spawn(watch(Arc::downgrade(self), id, offsets));
        }
    }
}

async fn watch(reader: Weak<RemoteReader>, id: TopicIdPartition, offsets: Range<Offset>) {
    loop {
        sleep(INTERVAL).await;
        let Some(reader) = reader.upgrade() else { return };
        if !is_unreadable(&reader, id, &offsets).await {
            lock(&reader.watched_damage).remove(&id);
            return;
        }
    }
}

/// Returns whether a read of the offsets that the log still has fails. The read reports that.
async fn is_unreadable(
    reader: &Arc<RemoteReader>,
    id: TopicIdPartition,
    offsets: &Range<Offset>,
) -> bool {
    let Some(log) = reader.uncached_log(id) else { return false };
    let mut next = offsets.start.max(log.log.start);
    for _ in 0..BLOCKS_MAX {
        if next >= offsets.end.min(log.log.end()) {
            break;
        }
        let Ok(block) = log.read(next).await else { return true };
        next = block.end();
    }
    false
}
