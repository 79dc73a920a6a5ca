//! Loads partitions into the processor's cache ahead of a request that visits many of them.
//!
//! Thousands of partitions don't fit into that cache. Each is several pointers away, and the
//! processor doesn't read ahead past a lock, so it would wait for one cache miss after another. In
//! a loop without locks, the misses of different partitions overlap.

use std::hint::black_box;

use super::{Partition, replica_manager::Topic};

/// The number of partitions that are loaded together.
const PREFETCHED_PARTITIONS: usize = 32;

/// Iterates over a request's `items` for one topic, and loads their partitions ahead of the caller.
pub(crate) fn prefetching<'a, T>(
    topic: Option<&'a Topic>,
    items: &'a [T],
    index_of: impl Fn(&T) -> i32,
) -> impl Iterator<Item = &'a T> {
    items.chunks(PREFETCHED_PARTITIONS).flat_map(move |chunk| {
        for partition in chunk.iter().filter_map(|item| topic?.log(index_of(item))) {
            partition.prefetch();
        }
        chunk
    })
}

impl Partition {
    #[inline]
    fn prefetch(&self) {
        // The poison flag is next to the lock, and can be read without taking that.
        black_box((self.shared.id.partition, self.shared.state.is_poisoned()));
        self.greatest_timestamp.prefetch();
        self.log.prefetch();
    }
}
