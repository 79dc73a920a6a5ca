//! A sorted list whose copies share most of their memory, and whose searches allocate nothing.
//!
//! The range queries of `imbl`'s maps allocate, which a produce request's authorization must not.

use std::sync::Arc;

/// The length at which a chunk is split. A change copies one chunk and the list of chunks.
const CHUNK_LEN_MAX: usize = 512;

/// The items, in non-empty chunks.
///
/// A position is given by a predicate `is_before`, which must hold for exactly the items before it.
#[derive(Debug, Clone, Eq)]
pub(super) struct ChunkedList<T>(Arc<Vec<Arc<Vec<T>>>>);

impl<T> ChunkedList<T> {
    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().flat_map(|chunk| chunk.iter())
    }

    /// Returns the items from a position on.
    pub(super) fn iter_from(&self, is_before: impl Fn(&T) -> bool) -> impl Iterator<Item = &T> {
        let (chunk, index) = self.locate(is_before);
        self.0[chunk..].iter().flat_map(|chunk| chunk.iter()).skip(index)
    }

    /// Returns the last item before a position.
    pub(super) fn last(&self, is_before: impl Fn(&T) -> bool) -> Option<&T> {
        let (chunk, index) = self.locate(is_before);
        self.0.get(chunk)?[..index].last()
    }

    /// Returns a position's chunk and its index there, which is 0 only at the start of the list.
    fn locate(&self, is_before: impl Fn(&T) -> bool) -> (usize, usize) {
        let chunk = self.0.partition_point(|chunk| is_before(&chunk[0])).checked_sub(1);
        chunk.map_or((0, 0), |chunk| (chunk, self.0[chunk].partition_point(is_before)))
    }
}

impl<T: Clone> ChunkedList<T> {
    /// Inserts an item at a position.
    pub(super) fn insert(&mut self, is_before: impl Fn(&T) -> bool, item: T) {
        let (chunk, index) = self.locate(is_before);
        let chunks = Arc::make_mut(&mut self.0);
        if chunks.is_empty() {
            chunks.push(Arc::default());
        }
        let items = Arc::make_mut(&mut chunks[chunk]);
        items.insert(index, item);
        if items.len() == CHUNK_LEN_MAX {
            let upper = items.split_off(CHUNK_LEN_MAX / 2);
            items.shrink_to_fit();
            chunks.insert(chunk + 1, Arc::new(upper));
        }
    }

    /// Removes the last item before a position.
    pub(super) fn remove_last(&mut self, is_before: impl Fn(&T) -> bool) -> T {
        let (chunk, index) = self.locate(is_before);
        assert!(index > 0, "cannot remove an item before the start of a list");
        let chunks = Arc::make_mut(&mut self.0);
        let item = Arc::make_mut(&mut chunks[chunk]).remove(index - 1);
        if chunks[chunk].is_empty() {
            chunks.remove(chunk);
        }
        item
    }
}

impl<T> Default for ChunkedList<T> {
    fn default() -> ChunkedList<T> {
        ChunkedList(Arc::default())
    }
}

/// Ignores the chunks' boundaries, which depend on the order of changes.
impl<T: PartialEq> PartialEq for ChunkedList<T> {
    fn eq(&self, other: &ChunkedList<T>) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.iter().eq(other.iter())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_list_agrees_with_a_set_while_it_fills_and_empties() {
        const COUNT: usize = 4 * CHUNK_LEN_MAX;
        let (mut list, mut set) = (ChunkedList::default(), BTreeSet::new());
        for step in 0..2 * COUNT {
            let (item, probe) = (step * 37 % COUNT, step * 101 % COUNT);
            if set.insert(item) {
                list.insert(|it| *it < item, item);
            } else {
                assert_eq!(Some(list.remove_last(|it| *it <= item)), set.take(&item));
            }
            assert_eq!(list.last(|it| *it < probe), set.range(..probe).next_back());
            assert!(list.iter_from(|it| *it < probe).take(9).eq(set.range(probe..).take(9)));
        }
        assert_eq!(list, ChunkedList::default());
    }
}
