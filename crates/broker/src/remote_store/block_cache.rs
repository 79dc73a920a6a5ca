//! The blocks of remote logs that are in memory or being loaded, within a budget.
//!
//! A block is *held* from the start of its load until a reader has seen it, or for [`HELD_FOR`].
//! Only the others are evicted, so that loads can't displace each other before they are of use.

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    mem,
    ops::Range,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use atomic_waker::AtomicWaker;
use lru::LruCache;
use tidelog_remote::Block;
use tidelog_types::Offset;
use tokio::time::Instant;

use super::RemoteError;

/// How long a loaded block waits for its reader.
const HELD_FOR: Duration = Duration::from_secs(5);
/// How long readers get a load's error before one of them causes another load.
const FAILURE_KEPT_FOR: Duration = Duration::from_secs(1);
/// The memory for a slot's bookkeeping.
const SLOT_BYTES: u64 = 512;
/// The most readers that are woken when there is room again. Others retry at their deadlines.
const STARVED_MAX: usize = 1024;
/// The blocks that are loaded ahead of a sequential reader. Their number doubles up to the limit
/// whenever the reader has to wait for one.
pub(super) const PREFETCH_BLOCKS_MIN: usize = 8;
const PREFETCH_BLOCKS_MAX: usize = 32;

/// A block, or the reason why it can't be read.
pub type Loaded = Result<Arc<Block>, RemoteError>;

/// One attempt to read remote logs. It is over once any of its loads has ended.
#[derive(Debug, Default)]
pub struct LoadWait(Arc<WaitState>);

#[derive(Debug, Default)]
struct WaitState {
    waker: AtomicWaker,
    is_over: AtomicBool,
    has_load: AtomicBool,
}

/// The waits to end once the cache is unlocked.
#[derive(Debug, Default)]
#[must_use]
pub(super) struct Waiters(Vec<Weak<WaitState>>);

/// Identifies a slot by its log and its end offset.
pub(super) type SlotKey = (u64, Offset);

/// A range of a log's offsets. Until a load has found its block, that is one offset.
struct Slot {
    start: Offset,
    is_block: bool,
    bytes: u64,
    state: SlotState,
    /// Whether a reader has waited for the load.
    was_awaited: bool,
    /// The blocks that the first read wanted loaded after this one.
    prefetch_blocks: usize,
}

enum SlotState {
    Loading(Waiters),
    Loaded(Loaded, Instant),
}

/// The result of [`BlockCache::look_up`].
pub(super) enum Lookup {
    /// `prefetch_blocks` is 0 except in the first read of a block whose predecessor was read too.
    Loaded { block: Loaded, prefetch_blocks: usize },
    /// The caller must start a load for the slot of its offset.
    StartLoad,
    /// The wait is registered, for a load or for room.
    Waiting,
}

pub(super) struct BlockCache {
    slots: BTreeMap<SlotKey, Slot>,
    /// The loaded slots that are held, with the time of their load.
    unread: LruCache<SlotKey, Instant>,
    evictable: LruCache<SlotKey, ()>,
    starved: VecDeque<Weak<WaitState>>,
    bytes: u64,
    held_bytes: u64,
    bytes_max: u64,
}

impl LoadWait {
    /// Returns `Ready` once another attempt is worthwhile.
    pub fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        self.0.waker.register(context.waker());
        if self.0.is_over.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Waits until another attempt is worthwhile.
    pub async fn ended(&self) {
        poll_fn(|context| self.poll(context)).await;
    }
}

impl Waiters {
    pub fn wake(self) {
        for wait in self.0.iter().filter_map(Weak::upgrade) {
            wait.is_over.store(true, Ordering::Release);
            wait.waker.wake();
        }
    }

    fn add(&mut self, wait: &LoadWait) {
        self.0.retain(|waiter| waiter.strong_count() > 0);
        self.0.push(Arc::downgrade(&wait.0));
        wait.0.has_load.store(true, Ordering::Relaxed);
    }
}

impl BlockCache {
    pub fn new(bytes_max: u64) -> BlockCache {
        BlockCache {
            slots: BTreeMap::new(),
            unread: LruCache::unbounded(),
            evictable: LruCache::unbounded(),
            starved: VecDeque::new(),
            bytes: 0,
            held_bytes: 0,
            bytes_max,
        }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Looks for the block that contains `offset`, and otherwise reserves `block_bytes` for it.
    ///
    /// Only a wait's first load may use the second half of the budget. So a reader of many
    /// partitions leaves room for the others.
    pub fn look_up(
        &mut self,
        (log, offset): (u64, Offset),
        block_bytes: u64,
        wait: &LoadWait,
    ) -> (Lookup, Waiters) {
        let own_key = (log, offset.plus(1));
        // The slots of single offsets may lie within the block.
        let mut slots = self.slots.range_mut(own_key..=(log, Offset(i64::MAX)));
        let next = slots.find(|(key, slot)| slot.is_block || **key == own_key);
        if let Some((&key, slot)) = next.filter(|(_, slot)| slot.start <= offset) {
            let (block, loaded_at) = match &mut slot.state {
                SlotState::Loading(waiters) => {
                    waiters.add(wait);
                    return (Lookup::Waiting, Waiters::default());
                }
                SlotState::Loaded(block, loaded_at) => (block.clone(), *loaded_at),
            };
            let is_first_read = self.release(key);
            let prefetch_blocks = if is_first_read { self.plan_prefetch(key) } else { 0 };
            self.evictable.promote(&key);
            if block.is_err() && loaded_at.elapsed() > FAILURE_KEPT_FOR {
                self.evict(key);
            }
            let waiters = if is_first_read { self.next_starved() } else { Waiters::default() };
            return (Lookup::Loaded { block, prefetch_blocks }, waiters);
        }
        let has_load = wait.0.has_load.load(Ordering::Relaxed);
        let limit = if has_load { self.bytes_max / 2 } else { self.bytes_max };
        if self.has_room(block_bytes, limit) {
            let mut waiters = Waiters::default();
            waiters.add(wait);
            self.insert(own_key, None, block_bytes, waiters);
            return (Lookup::StartLoad, Waiters::default());
        }
        let waiter = Arc::downgrade(&wait.0);
        if !has_load && self.starved.back().is_none_or(|last| !last.ptr_eq(&waiter)) {
            self.starved.truncate(STARVED_MAX - 1);
            self.starved.push_back(waiter);
        }
        (Lookup::Waiting, Waiters::default())
    }

    /// Replaces the slot from [`Lookup::StartLoad`] with that of its block. Returns the waiters
    /// instead if the block has a slot already, or if oversized blocks have used up the budget.
    pub fn widen(
        &mut self,
        key: SlotKey,
        offsets: Range<Offset>,
        bytes: u64,
    ) -> Result<(), Waiters> {
        let waiters = self.take_load(key).1;
        let block_key = (key.0, offsets.end);
        // Records that were uploaded again are in other blocks, which the old ones would hide.
        let replaced = self.slots.range(key..=block_key).filter(|(_, slot)| {
            slot.is_block && slot.start >= key.1 && matches!(slot.state, SlotState::Loaded(..))
        });
        for replaced in Vec::from_iter(replaced.map(|(key, _)| *key)) {
            self.release(replaced);
            self.evict(replaced);
        }
        match self.slots.get_mut(&block_key).map(|slot| &mut slot.state) {
            Some(SlotState::Loading(others)) => {
                others.0.extend(waiters.0);
                Err(self.next_starved())
            }
            None if self.held_bytes <= self.bytes_max => {
                self.insert(block_key, Some(offsets.start), bytes, waiters);
                Ok(())
            }
            // The slot may be a failure of the block's last offset alone.
            Some(SlotState::Loaded(Err(_), _)) => {
                self.release(block_key);
                self.evict(block_key);
                Err(waiters)
            }
            Some(SlotState::Loaded(Ok(_), _)) | None => Err(waiters),
        }
    }

    /// Reserves a slot for a block that no reader has requested yet. Returns `None` if there is no
    /// room, and otherwise whether the caller must load it.
    ///
    /// `distance` counts the blocks between it and its reader. Distant blocks get a smaller part of
    /// the budget, so that a fast reader leaves room for the next blocks of others.
    pub fn prefetch(
        &mut self,
        log: u64,
        offsets: Range<Offset>,
        bytes: u64,
        distance: usize,
    ) -> Option<bool> {
        let key = (log, offsets.end);
        if self.slots.contains_key(&key) {
            return Some(false);
        }
        let divisor = if distance < PREFETCH_BLOCKS_MIN { 2 } else { 3 };
        self.has_room(bytes, self.bytes_max / divisor).then(|| {
            self.insert(key, Some(offsets.start), bytes, Waiters::default());
            true
        })
    }

    /// Stores the result of a slot's load.
    pub fn finish(&mut self, key: SlotKey, block: Loaded) -> Waiters {
        let (mut slot, mut waiters) = self.take_load(key);
        slot.was_awaited = !waiters.0.is_empty();
        let bytes = if block.is_ok() { slot.bytes } else { SLOT_BYTES };
        let now = Instant::now();
        if block.is_err() {
            waiters.0.extend(self.next_starved().0);
        }
        self.slots.insert(key, Slot { bytes, state: SlotState::Loaded(block, now), ..slot });
        self.unread.put(key, now);
        self.bytes += bytes;
        self.held_bytes += bytes;
        waiters
    }

    /// Decides at a block's first read how many blocks to load after it.
    fn plan_prefetch(&mut self, key: SlotKey) -> usize {
        let predecessor = (key.0, self.slots[&key].start);
        if !self.evictable.contains(&predecessor) {
            return 0;
        }
        let before = self.slots[&predecessor].prefetch_blocks;
        let slot = self.slots.get_mut(&key).expect("a block that is read must have a slot");
        let wanted = if slot.was_awaited { 2 * before } else { before };
        slot.prefetch_blocks = wanted.clamp(PREFETCH_BLOCKS_MIN, PREFETCH_BLOCKS_MAX);
        slot.prefetch_blocks
    }

    /// Returns whether the held slots stay within `limit` with one more. The first always does.
    fn has_room(&mut self, bytes: u64, limit: u64) -> bool {
        while let Some((&key, loaded_at)) = self.unread.peek_lru()
            && loaded_at.elapsed() > HELD_FOR
        {
            self.release(key);
        }
        self.held_bytes == 0 || self.held_bytes + bytes + SLOT_BYTES <= limit
    }

    fn insert(&mut self, key: SlotKey, block_start: Option<Offset>, bytes: u64, waiters: Waiters) {
        let start = block_start.unwrap_or(key.1.plus(-1));
        let is_block = block_start.is_some();
        let bytes = bytes + SLOT_BYTES;
        let state = SlotState::Loading(waiters);
        let slot = Slot { start, is_block, bytes, state, was_awaited: false, prefetch_blocks: 0 };
        let other = self.slots.insert(key, slot);
        assert!(other.is_none(), "two loads share the slot at offset {}", key.1);
        self.bytes += bytes;
        self.held_bytes += bytes;
        while self.bytes > self.bytes_max
            && let Some((&oldest, ())) = self.evictable.peek_lru()
        {
            self.evict(oldest);
        }
    }

    fn take_load(&mut self, key: SlotKey) -> (Slot, Waiters) {
        let mut slot = self.slots.remove(&key).expect("a load must keep its slot");
        let SlotState::Loading(waiters) = &mut slot.state else {
            unreachable!("the load of the slot at offset {} ended twice", key.1)
        };
        let waiters = mem::take(waiters);
        self.bytes -= slot.bytes;
        self.held_bytes -= slot.bytes;
        (slot, waiters)
    }

    /// Makes a loaded slot evictable. Returns whether it was held.
    fn release(&mut self, key: SlotKey) -> bool {
        let was_held = self.unread.pop(&key).is_some();
        if was_held {
            self.held_bytes -= self.slots[&key].bytes;
            self.evictable.put(key, ());
        }
        was_held
    }

    fn evict(&mut self, key: SlotKey) {
        assert!(self.evictable.pop(&key).is_some(), "a held block was evicted");
        self.bytes -= self.slots.remove(&key).map_or(0, |slot| slot.bytes);
    }

    fn next_starved(&mut self) -> Waiters {
        let mut waiting = std::iter::from_fn(|| self.starved.pop_front());
        Waiters(waiting.find(|waiter| waiter.strong_count() > 0).into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn more_is_loaded_ahead_only_of_a_reader_that_waits() {
        let (mut cache, wait) = (BlockCache::new(224 * MIB), LoadWait::default());
        let reads = [(true, 0), (true, 8), (false, 8), (true, 16), (true, 32), (true, 32)];
        for (offset, (waits, expected)) in (0..).map(Offset).zip(reads) {
            assert_eq!(cache.prefetch(0, offset..offset.plus(1), MIB, 0), Some(true));
            if waits {
                assert!(matches!(cache.look_up((0, offset), MIB, &wait).0, Lookup::Waiting));
            }
            let key = (0, offset.plus(1));
            cache.finish(key, Err(RemoteError::stopping())).wake();
            cache.release(key);
            assert_eq!(cache.plan_prefetch(key), expected, "at {offset}");
        }
    }

    #[test]
    fn a_block_of_a_replaced_chunk_hides_no_new_block() {
        let (mut cache, wait) = (BlockCache::new(8 * MIB), LoadWait::default());
        assert_eq!(cache.prefetch(0, Offset(4)..Offset(6), MIB, 0), Some(true));
        cache.finish((0, Offset(6)), Err(RemoteError::stopping())).wake();
        assert!(matches!(cache.look_up((0, Offset(2)), MIB, &wait).0, Lookup::StartLoad));
        assert!(cache.widen((0, Offset(3)), Offset(0)..Offset(8), MIB).is_ok());
        assert!(matches!(cache.look_up((0, Offset(2)), MIB, &wait).0, Lookup::Waiting));
    }

    #[test]
    fn a_fast_reader_leaves_room_to_load_ahead_of_the_next() {
        for (budget_mib, expected) in [(21, [8, 2]), (56, [18, 8]), (224, [32, 32])] {
            let mut cache = BlockCache::new(budget_mib * MIB);
            let blocks = [0, 1].map(|log| {
                let load = |distance| {
                    let start = Offset(distance as i64);
                    cache.prefetch(log, start..start.plus(1), MIB, distance)
                };
                (0..PREFETCH_BLOCKS_MAX).map_while(load).count()
            });
            assert_eq!(blocks, expected, "{budget_mib} MiB");
        }
    }
}
