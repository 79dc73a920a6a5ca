//! An LRU cache that keeps most of its entries when a client cycles through more keys than fit.
//!
//! A plain LRU cache then evicts each entry just before its next use. Here a new entry first waits
//! in a short list, and seldom moves on to the main list if that is full. Hits in the short list
//! don't promote an entry, because one read uses a file several times.

use std::hash::Hash;

use lru::LruCache;

/// The capacity divided by this is the length of the list of new entries.
const RECENT_DIVISOR: usize = 16;
/// One in so many entries that leave that list replaces an entry of a full main list.
const ADMISSION_INTERVAL: u64 = 16;

/// A cache with a limited number of entries.
#[derive(Debug)]
pub(super) struct ScanResistantCache<K: Hash + Eq, V> {
    recent: LruCache<K, V>,
    recent_max: usize,
    main: LruCache<K, V>,
    main_max: usize,
    /// The number of entries that left `recent` while `main` was full.
    overflows: u64,
}

impl<K: Hash + Eq, V> ScanResistantCache<K, V> {
    /// Allocates lazily, because `capacity` may be larger than memory could hold.
    pub(super) fn new(capacity: usize) -> ScanResistantCache<K, V> {
        let recent_max = (capacity / RECENT_DIVISOR).max(1);
        ScanResistantCache {
            recent: LruCache::unbounded(),
            recent_max,
            main: LruCache::unbounded(),
            main_max: capacity.saturating_sub(recent_max),
            overflows: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.main.len() + self.recent.len()
    }

    pub(super) fn get(&mut self, key: &K) -> Option<&V> {
        self.main.get(key).or_else(|| self.recent.get(key))
    }

    /// Returns the value that this one evicts, so that the caller can drop it without its lock.
    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let replaced = self.remove(&key);
        self.recent.put(key, value);
        if self.recent.len() <= self.recent_max {
            return replaced;
        }
        let (key, value) = self.recent.pop_lru()?;
        if self.main.len() < self.main_max {
            self.main.put(key, value);
            return replaced;
        }
        self.overflows += 1;
        if !self.overflows.is_multiple_of(ADMISSION_INTERVAL) {
            return Some(value);
        }
        self.main.put(key, value);
        self.main.pop_lru().map(|(_, evicted)| evicted)
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        self.main.pop(key).or_else(|| self.recent.pop(key))
    }

    pub(super) fn evict_half(&mut self) {
        for _ in 0..self.len().div_ceil(2) {
            if self.main.pop_lru().is_none() {
                self.recent.pop_lru();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const CAPACITY: usize = 320;

    /// Uses each key twice in a row, as a read does. Returns the number of misses.
    fn scan(cache: &mut ScanResistantCache<usize, ()>, keys: Range<usize>) -> usize {
        let mut misses = 0;
        for key in keys.flat_map(|key| [key, key]) {
            if cache.get(&key).is_none() {
                misses += 1;
                cache.insert(key, ());
            }
            assert!(cache.len() <= CAPACITY);
        }
        misses
    }

    #[test]
    fn a_cyclic_scan_hits_much_of_the_cache_however_many_keys_it_has() {
        for (keys, hits_min) in [(320, 320), (321, 280), (510, 270), (1200, 210)] {
            let mut cache = ScanResistantCache::new(CAPACITY);
            assert_eq!(scan(&mut cache, 0..keys), keys);
            for _ in 0..50 {
                let hits = keys - scan(&mut cache, 0..keys);
                assert!(hits >= hits_min, "{hits} hits among {keys} keys");
            }
        }
    }

    #[test]
    fn keys_in_use_replace_those_of_an_earlier_scan() {
        let mut cache = ScanResistantCache::new(CAPACITY);
        scan(&mut cache, 0..1000);
        for _ in 0..100 {
            scan(&mut cache, 1000..1200);
        }
        assert_eq!(scan(&mut cache, 1000..1200), 0);
    }
}
