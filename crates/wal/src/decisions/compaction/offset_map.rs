//! The cleaner's offset map: the newest offset of each record key, in bounded memory.
//!
//! Architecture invariant: pure. Keys are stored as 128-bit hashes. The hash key is secret and
//! differs for each map, so clients cannot construct colliding record keys.

use siphasher::sip128::{Hash128, SipHasher13};
use tidelog_types::Offset;

/// The hash of a record key. Callers with many keys hash them all before the first lookup, so that
/// the CPU overlaps the cache misses in a large table.
pub(crate) type KeyHash = Hash128;

/// The size of one hash table slot, in bytes.
const SLOT_BYTES: usize = size_of::<Slot>();
/// The number of slots in the smallest table.
const SLOTS_MIN: usize = 1 << 8;

/// The two halves of the key's hash, and the offset plus one. An empty slot is all zeros, so
/// untouched pages use no physical memory.
type Slot = [u64; 3];

/// A hash table from record key to newest offset, like Kafka's `OffsetMap`.
#[derive(Debug)]
pub(crate) struct OffsetMap {
    slots: Vec<Slot>,
    used: usize,
    slots_max: usize,
    secret: [u64; 2],
}

impl OffsetMap {
    /// Creates an empty map that never uses more than `bytes_max`, even while it grows.
    pub(crate) fn new(bytes_max: u64, secret: [u64; 2]) -> OffsetMap {
        // Use four fifths of the limit: while the table grows, the old table may take the other
        // fifth.
        let bytes = usize::try_from(bytes_max / 5 * 4).unwrap_or(usize::MAX);
        let slots_max = (bytes / SLOT_BYTES).max(SLOTS_MIN);
        OffsetMap { slots: Vec::new(), used: 0, slots_max, secret }
    }

    /// Returns the maximum number of keys that the map can hold.
    pub(crate) fn capacity(&self) -> usize {
        used_max(self.slots_max)
    }

    /// Returns the memory that the map has now.
    pub(crate) fn bytes(&self) -> u64 {
        (self.slots.len() * SLOT_BYTES) as u64
    }

    /// Returns how many more keys are guaranteed to fit.
    pub(crate) fn remaining_capacity(&self) -> usize {
        self.capacity() - self.used
    }

    /// Records `offset` as the newest offset of `key`. Panics if new keys exceed
    /// [`OffsetMap::remaining_capacity`].
    pub(crate) fn put(&mut self, key: KeyHash, offset: Offset) {
        assert!(offset >= Offset::ZERO, "negative offset {offset} in the log cleaner's offset map");
        if self.used >= used_max(self.slots.len()) {
            self.grow();
        }
        let slot = [key.h1, key.h2, offset.0 as u64 + 1];
        self.used += usize::from(insert(&mut self.slots, slot));
        assert!(
            self.used <= used_max(self.slots_max),
            "the log cleaner's offset map has {} keys; the limit is {}",
            self.used,
            used_max(self.slots_max)
        );
    }

    /// Returns the newest offset recorded for `key`.
    pub(crate) fn get(&self, key: KeyHash) -> Option<Offset> {
        if self.slots.is_empty() {
            return None;
        }
        let index = find(&self.slots, key.h1, key.h2);
        (self.slots[index][2] as i64).checked_sub(1).filter(|offset| *offset >= 0).map(Offset)
    }

    /// Returns the number of keys in the map.
    #[cfg(test)]
    fn len(&self) -> usize {
        self.used
    }

    /// Hashes a record key with this map's secret. The hash is valid only for this map.
    pub(crate) fn hash(&self, key: &[u8]) -> KeyHash {
        let [k0, k1] = self.secret;
        SipHasher13::new_with_keys(k0, k1).hash(key)
    }

    fn grow(&mut self) {
        // Each table is at most a quarter the size of the next, so that old and new fit in the
        // limit together.
        let wanted = (self.slots.len() * 4).max(SLOTS_MIN);
        let slots = if wanted > self.slots_max / 4 { self.slots_max } else { wanted };
        assert!(
            slots > self.slots.len(),
            "the log cleaner's offset map cannot grow from {} to {slots} slots",
            self.slots.len()
        );
        let mut grown = vec![[0; 3]; slots];
        for slot in self.slots.drain(..).filter(|slot| slot[2] != 0) {
            insert(&mut grown, slot);
        }
        self.slots = grown;
    }
}

/// Returns the maximum number of keys for a table with `slots` slots. Lookups get slow above this
/// load factor.
fn used_max(slots: usize) -> usize {
    slots / 4 * 3
}

/// Inserts or overwrites a slot, and returns whether its key is new.
fn insert(slots: &mut [Slot], slot: Slot) -> bool {
    let index = find(slots, slot[0], slot[1]);
    let is_new = slots[index][2] == 0;
    slots[index] = slot;
    is_new
}

/// Returns the index of the slot with this hash, or of the empty slot where it belongs (linear
/// probing).
fn find(slots: &[Slot], h1: u64, h2: u64) -> usize {
    let mut index = ((u128::from(h1) * slots.len() as u128) >> 64) as usize;
    loop {
        let slot = &slots[index];
        if slot[2] == 0 || slot[0] == h1 && slot[1] == h2 {
            return index;
        }
        index = if index + 1 == slots.len() { 0 } else { index + 1 };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn get(map: &OffsetMap, key: &[u8]) -> Option<Offset> {
        map.get(map.hash(key))
    }

    #[test]
    fn a_map_fills_to_capacity_within_its_memory_limit() {
        for bytes_max in [0, 100_000, 1 << 20] {
            let mut map = OffsetMap::new(bytes_max, [1, 2]);
            let room = map.remaining_capacity();
            assert!(room > 0);
            for n in 0..room as i64 {
                map.put(map.hash(&n.to_be_bytes()), Offset(n));
                assert!(map.slots.len() <= map.slots_max);
            }
            assert_eq!((map.len(), map.remaining_capacity()), (room, 0));
            let all = (0..room as i64).all(|n| get(&map, &n.to_be_bytes()) == Some(Offset(n)));
            assert!(all && get(&map, b"another").is_none());
            let bound = (bytes_max as usize).max(SLOTS_MIN * SLOT_BYTES);
            assert!(map.slots.len() * SLOT_BYTES <= bound, "{bytes_max}");
        }
    }

    #[test]
    #[should_panic(expected = "offset map cannot grow")]
    fn inserting_beyond_capacity_panics() {
        let mut map = OffsetMap::new(0, [1, 2]);
        (0..=map.remaining_capacity() as i64)
            .for_each(|n| map.put(map.hash(&n.to_be_bytes()), Offset(n)));
    }

    #[test]
    fn two_maps_hash_the_same_key_differently() {
        let hash = |secret| OffsetMap::new(0, secret).hash(b"key").as_u128();
        assert_ne!(hash([1, 2]), hash([1, 3]));
    }

    proptest! {
        #[test]
        fn the_map_agrees_with_a_map_of_full_keys(keys: Vec<(u8, u16)>) {
            let mut map = OffsetMap::new(1 << 16, [7, 9]);
            let mut model = BTreeMap::new();
            for (offset, (length, key)) in (0..).zip(&keys) {
                let key = key.to_be_bytes().repeat(usize::from(*length));
                map.put(map.hash(&key), Offset(offset));
                model.insert(key, Offset(offset));
            }
            prop_assert_eq!(map.len(), model.len());
            for (key, offset) in &model {
                prop_assert_eq!(get(&map, key), Some(*offset));
            }
        }
    }
}
