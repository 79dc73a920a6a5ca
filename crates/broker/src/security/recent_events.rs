//! A bounded memory of distinct events, in which a repeated event takes no lock and allocates
//! nothing.

use std::{
    hash::{BuildHasher as _, Hash, RandomState},
    num::NonZeroUsize,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use lru::LruCache;
use tidelog_base::lock;

/// The maximum number of events. The least recent one is evicted.
const EVENTS_MAX: usize = 10_000;
/// The maximum length of all events' texts together.
const TEXT_BYTES_MAX: usize = 4 << 20;
/// How often an event that keeps occurring is due for the audit log, by default.
const AUDIT_INTERVAL: Duration = Duration::from_secs(60);
/// The size of the filter for repeated events. Two frequent events that share a slot both take the
/// lock more often.
const SLOTS: usize = 1 << 15;

/// The most recent distinct events, each with the time at which it last occurred.
pub(crate) struct RecentEvents<T> {
    /// Randomly keyed, so that a client cannot hide an event behind another with the same hash.
    hasher: RandomState,
    /// For each slot, the hash of its latest event combined with the second in which it occurred.
    latest: Box<[AtomicU64]>,
    table: Mutex<EventTable<T>>,
    audit_interval: Duration,
}

struct EventTable<T> {
    by_hash: LruCache<u64, Remembered<T>>,
    text_bytes: usize,
}

struct Remembered<T> {
    event: T,
    text_bytes: usize,
    occurred: Duration,
    audited: Duration,
}

impl<T: Clone> RecentEvents<T> {
    pub fn new() -> RecentEvents<T> {
        RecentEvents::audited_every(AUDIT_INTERVAL)
    }

    pub fn audited_every(audit_interval: Duration) -> RecentEvents<T> {
        let capacity = NonZeroUsize::new(EVENTS_MAX)
            .expect("the limit of recent security events must be positive");
        RecentEvents {
            hasher: RandomState::new(),
            latest: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            table: Mutex::new(EventTable { by_hash: LruCache::new(capacity), text_bytes: 0 }),
            audit_interval,
        }
    }

    /// Records an occurrence of the event that `key` identifies, and returns whether it is due for
    /// the audit log. For a new event, `create` returns what to remember and its text's length.
    pub fn record(
        &self,
        key: impl Hash,
        now: Duration,
        create: impl FnOnce() -> (T, usize),
    ) -> bool {
        let hash = self.hasher.hash_one(key);
        let (slot, stamp) = (&self.latest[hash as usize % SLOTS], hash ^ now.as_secs());
        if slot.load(Relaxed) == stamp {
            return false;
        }
        slot.store(stamp, Relaxed);
        let mut table = lock(&self.table);
        if let Some(known) = table.by_hash.get_mut(&hash) {
            known.occurred = now;
            let is_due = now >= known.audited + self.audit_interval;
            if is_due {
                known.audited = now;
            }
            return is_due;
        }
        let (event, text_bytes) = create();
        while table.by_hash.len() == EVENTS_MAX || table.text_bytes + text_bytes > TEXT_BYTES_MAX {
            let Some((_, evicted)) = table.by_hash.pop_lru() else { break };
            table.text_bytes -= evicted.text_bytes;
        }
        table.text_bytes += text_bytes;
        table.by_hash.put(hash, Remembered { event, text_bytes, occurred: now, audited: now });
        true
    }

    /// Returns the events with their ages, the most recent first. Ages are exact to a second.
    pub fn list(&self, now: Duration) -> Vec<(T, Duration)> {
        let table = lock(&self.table);
        let events = table.by_hash.iter().map(|(_, remembered)| remembered);
        events.map(|it| (it.event.clone(), now.saturating_sub(it.occurred))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_event_is_due_once_a_minute() {
        let events = RecentEvents::new();
        let is_due = |second: &u64| events.record("a", Duration::from_secs(*second), || ('a', 1));
        let seconds = [5, 5, 6, 64, 65, 65, 124, 130];
        assert_eq!(seconds.into_iter().filter(is_due).collect::<Vec<_>>(), [5, 65, 130]);
        assert_eq!(events.list(Duration::from_secs(133)), [('a', Duration::from_secs(3))]);
    }

    #[test]
    fn an_event_that_repeats_within_a_second_needs_no_lock() {
        let events = RecentEvents::new();
        assert!(events.record("a", Duration::ZERO, || ((), 0)));
        let _held = lock(&events.table);
        assert!(!events.record("a", Duration::from_millis(999), || unreachable!("it is known")));
    }

    #[test]
    fn the_oldest_events_are_evicted_at_either_limit() {
        for (text_bytes, kept) in [(1, EVENTS_MAX), (TEXT_BYTES_MAX / 8, 8)] {
            let events = RecentEvents::new();
            for number in 0..kept + 5 {
                assert!(events.record(number, Duration::ZERO, || (number, text_bytes)));
            }
            let found = events.list(Duration::ZERO).into_iter().map(|(number, _)| number);
            assert!(found.eq((5..kept + 5).rev()), "{text_bytes}");
        }
    }
}
