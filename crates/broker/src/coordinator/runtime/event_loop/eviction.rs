//! Removes idle groups or transactional ids before the coordinator's memory runs out.

use std::{sync::Arc, time::Duration};

use tidelog_coordinator::Now;
use tracing::info;

use super::{OwnedShard, Shard, Shards};

/// A search reads all entries, so the next one waits for a second for each so many bytes in use.
const SEARCHED_BYTES_PER_SECOND: usize = 16 << 20;
/// The maximum length of an id in a log line.
const LOGGED_ID_BYTES_MAX: usize = 255;

impl<S: Shard> Shards<S> {
    /// Evicts what the shards can spare, if memory is short and a search is due.
    pub(super) fn make_room(&mut self, now: Now) {
        let bytes = self.memory.bytes_to_evict();
        if bytes == 0 || now.elapsed < self.next_eviction_at {
            return;
        }
        let seconds = self.memory.used_bytes.div_ceil(SEARCHED_BYTES_PER_SECOND);
        self.next_eviction_at = now.elapsed + Duration::from_secs(seconds as u64);

        let serving = self.owned.values_mut().filter_map(OwnedShard::serving_mut);
        let writable = Vec::from_iter(serving.filter(|active| active.is_writable()));
        let shards = Vec::from_iter(writable.iter().map(|active| active.shard()));
        let chosen = S::choose_evictions(&shards, bytes, now);
        let Some(first) = chosen.first() else { return };
        info!(
            topic = S::TOPIC,
            count = chosen.len(),
            first = &first.id[..first.id.floor_char_boundary(LOGGED_ID_BYTES_MAX)],
            setting = S::MEMORY_SETTING,
            "evicting idle groups or transactional ids, because their memory is short"
        );
        self.context.metrics.evictions.inc_by(chosen.len() as u64);

        let mut ids_by_shard = vec![Vec::new(); writable.len()];
        for evictable in &chosen {
            ids_by_shard[evictable.shard_index].push(Arc::clone(&evictable.id));
        }
        for (active, ids) in writable.into_iter().zip(ids_by_shard) {
            active.evict(&ids, now);
        }
        self.update_memory_use();
    }
}
