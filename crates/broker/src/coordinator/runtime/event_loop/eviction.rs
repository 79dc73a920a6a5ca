//! Removes idle groups or transactional ids before the coordinator's memory runs out.

use std::time::Duration;

use tidelog_coordinator::Now;
use tracing::info;

use super::{OwnedShard, Shard, Shards};

/// A search reads all entries, so the next one waits for a second for each so many bytes in use.
const SEARCHED_BYTES_PER_SECOND: usize = 16 << 20;
/// The maximum length of an id in a log line.
const LOGGED_ID_BYTES_MAX: usize = 255;

impl<S: Shard> Shards<S> {
    /// Evicts what the shards can spare. One turn of the loop removes a limited number of entries.
    pub(super) fn make_room(&mut self, now: Now) {
        if self.to_evict.is_empty() {
            self.search_for_evictions(now);
        }
        let mut left = S::EVICTIONS_PER_TURN_MAX;
        while left > 0
            && let Some((partition, mut rest)) = self.to_evict.pop_first()
        {
            let ids = rest.split_off(rest.len().saturating_sub(left));
            left -= ids.len();
            if let Some(active) = self.owned.get_mut(&partition).and_then(OwnedShard::serving_mut) {
                active.evict(&ids, now);
            }
            if !rest.is_empty() {
                self.to_evict.insert(partition, rest);
            }
            self.update_memory_use();
        }
    }

    /// Chooses the entries to evict, if memory is short and a search is due.
    fn search_for_evictions(&mut self, now: Now) {
        let bytes = self.memory.bytes_to_evict();
        if bytes == 0 || now.elapsed < self.next_eviction_at {
            return;
        }
        let seconds = self.memory.used_bytes.div_ceil(SEARCHED_BYTES_PER_SECOND);
        self.next_eviction_at = now.elapsed + Duration::from_secs(seconds as u64);

        let mut partitions = Vec::new();
        let mut shards = Vec::new();
        for (partition, owned) in &self.owned {
            if let Some(active) = owned.serving().filter(|active| active.is_writable()) {
                partitions.push(*partition);
                shards.push(active.shard());
            }
        }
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

        for evictable in chosen {
            self.to_evict.entry(partitions[evictable.shard_index]).or_default().push(evictable.id);
        }
    }
}
