//! The broker's cache of fetch sessions, and its eviction policy.

use std::{collections::BTreeMap, time::Duration};

use super::SessionId;

/// The limits of the fetch session cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CacheLimits {
    /// Maximum number of sessions. `max.incremental.fetch.session.cache.slots`
    pub sessions_max: usize,
    /// Maximum total number of partitions in all sessions.
    /// `max.incremental.fetch.session.cache.partitions`
    pub partitions_max: usize,
    /// Minimum time since its last request before a session counts as stale, and since its creation
    /// before a larger session may evict it. `min.incremental.fetch.session.eviction.ms`
    pub eviction_min: Duration,
}

/// The fetch sessions of a broker. `S` is the caller's opaque per-session state. Times are measured
/// from any fixed instant that the caller chooses.
///
/// Invariant: the limits on sessions and partitions are never exceeded.
#[derive(Debug)]
pub struct FetchSessionCache<S> {
    limits: CacheLimits,
    sessions: BTreeMap<SessionId, CachedSession<S>>,
    partitions: usize,
}

#[derive(Debug)]
struct CachedSession<S> {
    session: S,
    priority: Priority,
    created: Duration,
    last_used: Duration,
}

/// A session's eviction priority. Followers rank above consumers; within each, larger sessions rank
/// higher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    is_follower: bool,
    partitions: usize,
}

/// The result of creating a session: its id, and the sessions evicted to make space.
#[derive(Debug, PartialEq, Eq)]
pub struct CreatedSession<S> {
    /// The new session's id.
    pub id: SessionId,
    /// The evicted sessions. The caller should drop them with no lock held.
    pub evicted: Vec<S>,
}

impl<S> FetchSessionCache<S> {
    /// Creates an empty cache.
    #[must_use]
    pub fn new(limits: CacheLimits) -> FetchSessionCache<S> {
        FetchSessionCache { limits, sessions: BTreeMap::new(), partitions: 0 }
    }

    /// Returns the number of cached sessions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns whether the cache has no sessions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Returns the total number of partitions in all sessions.
    #[must_use]
    pub fn partitions(&self) -> usize {
        self.partitions
    }

    /// Returns the session with this id, unless it was closed or evicted.
    #[must_use]
    pub fn get(&self, id: SessionId) -> Option<&S> {
        self.sessions.get(&id).map(|cached| &cached.session)
    }

    /// Returns whether [`FetchSessionCache::create`] would admit such a session now.
    #[must_use]
    pub fn would_admit(&self, is_follower: bool, partitions: usize, now: Duration) -> bool {
        self.victims(Priority { is_follower, partitions }, now).is_some()
    }

    /// Adds a session, evicting stale or lower-priority sessions if necessary. Returns `None` if
    /// not enough sessions can be evicted. `random` only makes the id hard to guess.
    pub fn create(
        &mut self,
        session: S,
        is_follower: bool,
        partitions: usize,
        now: Duration,
        random: u64,
    ) -> Option<CreatedSession<S>> {
        let priority = Priority { is_follower, partitions };
        let victims = self.victims(priority, now)?;
        let evicted = victims.into_iter().filter_map(|id| self.remove(id)).collect();
        let id = self.free_id(random);
        self.partitions += partitions;
        self.sessions.insert(id, CachedSession { session, priority, created: now, last_used: now });
        self.assert_invariants();
        Some(CreatedSession { id, evicted })
    }

    /// Records that a session was used and updates its partition count. Returns false if the
    /// session no longer exists or the partition limit would be exceeded. The caller must then
    /// remove the session.
    #[must_use]
    pub fn touch(&mut self, id: SessionId, partitions: usize, now: Duration) -> bool {
        let Some(cached) = self.sessions.get_mut(&id) else { return false };
        let others = self.partitions - cached.priority.partitions;
        if others + partitions > self.limits.partitions_max {
            return false;
        }
        self.partitions = others + partitions;
        cached.priority.partitions = partitions;
        cached.last_used = cached.last_used.max(now);
        self.assert_invariants();
        true
    }

    /// Removes a session. Returns `None` if it doesn't exist.
    pub fn remove(&mut self, id: SessionId) -> Option<S> {
        let cached = self.sessions.remove(&id)?;
        self.partitions -= cached.priority.partitions;
        Some(cached.session)
    }

    /// Selects the sessions to evict for a new session. Returns `None` if the new session can't be
    /// admitted.
    ///
    /// As in Kafka, stale sessions go first, least recently used first. Then come sessions of lower
    /// priority than the new one, lowest first. A recently created follower session is never
    /// evicted, and a consumer can't evict any recently created session.
    fn victims(&self, new_session: Priority, now: Duration) -> Option<Vec<SessionId>> {
        let mut sessions = self.sessions.len() + 1;
        let mut partitions = self.partitions.checked_add(new_session.partitions)?;
        let mut victims = Vec::new();
        let mut candidates = None;
        while sessions > self.limits.sessions_max || partitions > self.limits.partitions_max {
            let candidates = candidates.get_or_insert_with(|| self.candidates(new_session, now));
            let (id, priority) = candidates.next()?;
            sessions -= 1;
            partitions -= priority.partitions;
            victims.push(id);
        }
        Some(victims)
    }

    fn candidates(
        &self,
        new_session: Priority,
        now: Duration,
    ) -> impl Iterator<Item = (SessionId, Priority)> + use<S> {
        let is_old = |since: Duration| now.saturating_sub(since) > self.limits.eviction_min;
        let (mut stale, mut lower_priority) = (Vec::new(), Vec::new());
        for (id, cached) in &self.sessions {
            let is_protected = |cached: &CachedSession<S>| match new_session.is_follower {
                true => cached.priority.is_follower && !is_old(cached.created),
                false => !is_old(cached.created),
            };
            if is_old(cached.last_used) {
                stale.push((cached.last_used, *id, cached.priority));
            } else if !is_protected(cached) && cached.priority < new_session {
                lower_priority.push((cached.priority, *id));
            }
        }
        stale.sort_unstable_by_key(|(last_used, id, _)| (*last_used, *id));
        lower_priority.sort_unstable();
        let stale = stale.into_iter().map(|(_, id, priority)| (id, priority));
        stale.chain(lower_priority.into_iter().map(|(priority, id)| (id, priority)))
    }

    /// Returns an unused positive session id.
    fn free_id(&self, random: u64) -> SessionId {
        let range = u64::from(i32::MAX.cast_unsigned());
        let ids = (0..=self.sessions.len() as u64).map(|step| (random % range + step) % range + 1);
        let mut ids =
            ids.map(|id| SessionId(i32::try_from(id).expect("a fetch session id must fit in i32")));
        ids.find(|id| !self.sessions.contains_key(id))
            .expect("an unused fetch session id must exist")
    }

    fn assert_invariants(&self) {
        assert!(
            self.sessions.len() <= self.limits.sessions_max,
            "{} fetch sessions exceed the limit of {}",
            self.sessions.len(),
            self.limits.sessions_max
        );
        assert!(
            self.partitions <= self.limits.partitions_max,
            "{} partitions in fetch sessions exceed the limit of {}",
            self.partitions,
            self.limits.partitions_max
        );
    }
}
