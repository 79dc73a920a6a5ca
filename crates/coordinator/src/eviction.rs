//! What a coordinator that is short of memory may remove.

use std::sync::Arc;

/// A transactional id or a group whose removal would make room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Evictable {
    /// The index of its shard among those that were searched.
    pub shard_index: usize,
    /// The transactional id or the group id.
    pub id: Arc<str>,
    /// The memory that its removal frees.
    pub bytes: usize,
}

/// Returns the first candidates that together free `bytes`, or all of them if they free less.
pub(crate) fn take_bytes(
    candidates: impl Iterator<Item = Evictable>,
    bytes: usize,
) -> Vec<Evictable> {
    let mut taken = Vec::new();
    let mut freed_bytes = 0;
    for candidate in candidates {
        if freed_bytes >= bytes {
            break;
        }
        freed_bytes += candidate.bytes;
        taken.push(candidate);
    }
    taken
}
