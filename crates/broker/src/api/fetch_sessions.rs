//! Clients' incremental fetch sessions (KIP-227), and the watches that mark their changed
//! partitions.
//!
//! A session belongs to the principal that created it. For any other, it doesn't exist.
//!
//! The lock order is session, then partition. The cache's lock is taken with neither held, and no
//! session is dropped under it.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll},
    time::Duration,
};

use kafka_protocol::protocol::StrBytes;
use tidelog_base::lock;
use tidelog_protocol::{
    TopicRef,
    fetch::{FetchPartition, FetchRequest},
};
use tidelog_replica::{
    FetchSession, FetchSessionCache, SessionError, SessionId,
    fetch_session::{CacheLimits, ReadSummary, SessionEpoch, Slot},
};
use tidelog_types::{Clock, Principal, TopicIdPartition};

use super::routing::replica_selector;
use crate::{
    common::random_uuid,
    config::BrokerSettings,
    metrics::BrokerMetrics,
    partition::{
        Partition, Watch,
        purgatory::{FetchWait, FetchWaiter},
        replica_manager::{LookupError, Topic},
    },
};

/// The fetch sessions of all clients of this broker.
pub(crate) struct FetchSessions {
    cache: Mutex<Cache>,
    clock: Arc<dyn Clock>,
    metrics: Arc<BrokerMetrics>,
}

type Cache = FetchSessionCache<Arc<Session>>;

/// One fetch session, shared by the cache and by any request in flight.
struct Session {
    owner: Principal,
    state: Mutex<WatchedSession>,
    wait: Arc<FetchWait>,
}

struct WatchedSession {
    core: FetchSession<PartitionKey, FetchPartition>,
    /// The watch on each partition that could be watched when it was last read.
    watches: BTreeMap<Slot, (TopicIdPartition, Watch)>,
    /// The metadata index at which all partitions were last marked as changed.
    reread_at_index: u64,
}

/// A partition as a Fetch request identifies it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PartitionKey {
    topic: TopicRef,
    partition: i32,
}

/// A session that is being built from the response to a full fetch. It is cached if there is
/// capacity.
pub(crate) struct NewSession {
    core: FetchSession<PartitionKey, FetchPartition>,
    results: Vec<(Slot, ReadSummary)>,
}

/// An incremental fetch request within a session.
pub(crate) struct SessionFetch {
    id: SessionId,
    /// The session's epoch until the client's next request.
    epoch: SessionEpoch,
    session: Arc<Session>,
}

/// A session partition that may have changed, so the request must read it.
pub(crate) struct DirtyPartition {
    /// The partition's slot in the session.
    pub(crate) slot: Slot,
    /// The topic as the client identified it.
    pub(crate) topic: TopicRef,
    /// The client's fetch parameters for the partition.
    pub(crate) request: FetchPartition,
    /// The local partition. It is watched before it is read, so that no change is missed.
    pub(crate) partition: Result<Arc<Partition>, LookupError>,
}

/// A newer request of the same session has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Superseded;

impl FetchSessions {
    /// Creates an empty session cache.
    pub(crate) fn new(
        settings: &BrokerSettings,
        clock: Arc<dyn Clock>,
        metrics: Arc<BrokerMetrics>,
    ) -> FetchSessions {
        let cache = Mutex::new(FetchSessionCache::new(settings.fetch_sessions()));
        FetchSessions { cache, clock, metrics }
    }

    /// Returns whether the cache would admit a session with this many partitions.
    pub(crate) fn would_admit(&self, is_follower: bool, partitions: usize) -> bool {
        self.cache().would_admit(is_follower, partitions, self.clock.elapsed())
    }

    /// Adds a session to the cache. Returns [`SessionId::NONE`] if there is no capacity after all.
    pub(crate) fn create(
        &self,
        new_session: NewSession,
        owner: Principal,
        is_follower: bool,
    ) -> SessionId {
        let core = new_session.finish();
        let partitions = core.len();
        let session = Session::new(owner, core);
        let (now, random) = (self.clock.elapsed(), random_uuid().0);
        let random =
            u64::from_be_bytes(*random.first_chunk().expect("a UUID must have at least 8 bytes"));
        let mut cache = self.cache();
        let created = cache.create(session, is_follower, partitions, now, random);
        self.update_gauges(&cache);
        drop(cache);
        let Some(created) = created else { return SessionId::NONE };
        self.metrics.fetch.session_evictions.inc_by(created.evicted.len() as u64);
        created.id
    }

    /// Removes a session, if `owner` has one with this id.
    pub(crate) fn close(&self, id: SessionId, owner: &Principal) {
        if id != SessionId::NONE && self.find(id, owner).is_some() {
            self.remove(id);
        }
    }

    /// Starts an incremental fetch: applies its updated and forgotten partitions to the session. If
    /// no partition is left, closes the session and returns `None`.
    ///
    /// # Errors
    /// Fails if the session is unknown or evicted, or if the request's epoch or use of topic ids
    /// doesn't match.
    pub(crate) fn begin(
        &self,
        id: SessionId,
        owner: &Principal,
        epoch: SessionEpoch,
        request: &FetchRequest,
        uses_topic_ids: bool,
    ) -> Result<Option<SessionFetch>, SessionError> {
        let session = self.find(id, owner).ok_or(SessionError::NotFound { id })?;
        let mut state = session.state();
        let begun = state.core.begin(id, epoch, uses_topic_ids)?;
        state.update(request);
        session.wait.set_read_committed(request.read_committed);
        let partitions = state.core.len();
        drop(state);
        // Wake any earlier request that still waits in this session: it is now superseded.
        session.wait.interrupt();
        if partitions == 0 {
            self.remove(id);
            return Ok(None);
        }
        let mut cache = self.cache();
        let stays = cache.touch(id, partitions, self.clock.elapsed());
        self.update_gauges(&cache);
        drop(cache);
        if !stays {
            self.remove(id);
            return Err(SessionError::NotFound { id });
        }
        Ok(Some(SessionFetch { id, epoch: begun, session }))
    }

    fn find(&self, id: SessionId, owner: &Principal) -> Option<Arc<Session>> {
        self.cache().get(id).filter(|session| session.owner == *owner).cloned()
    }

    fn remove(&self, id: SessionId) {
        let mut cache = self.cache();
        let removed = cache.remove(id);
        self.update_gauges(&cache);
        drop(cache);
        drop(removed);
    }

    fn update_gauges(&self, cache: &Cache) {
        let gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.metrics.fetch.sessions.set(gauge(cache.len()));
        self.metrics.fetch.session_partitions.set(gauge(cache.partitions()));
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        // Only a failed assertion can panic under this lock.
        lock(&self.cache)
    }
}

impl NewSession {
    /// Creates a session without partitions.
    pub(crate) fn new(uses_topic_ids: bool) -> NewSession {
        NewSession { core: FetchSession::new(uses_topic_ids), results: Vec::new() }
    }

    /// Adds a topic's partitions with their fetch parameters and read results. If a partition
    /// appears twice, the first entry wins.
    pub(crate) fn add_partitions<'a>(
        &mut self,
        topic: &TopicRef,
        partitions: impl Iterator<Item = (&'a FetchPartition, ReadSummary)>,
    ) {
        let topic = owned(topic);
        for (request, result) in partitions {
            let key = PartitionKey { topic: topic.clone(), partition: request.partition };
            if !self.core.contains(&key) {
                self.results.push((self.core.add(key, *request), result));
            }
        }
    }

    fn finish(mut self) -> FetchSession<PartitionKey, FetchPartition> {
        for (slot, result) in &self.results {
            self.core.on_response(*slot, result);
        }
        // The partitions were not watched yet, so the first incremental fetch must read them all.
        self.results.iter().for_each(|(slot, _)| self.core.mark_dirty(*slot));
        self.core
    }
}

impl SessionFetch {
    /// Returns the session id.
    pub(crate) fn id(&self) -> SessionId {
        self.id
    }

    /// Requests a wake-up once `bytes` more bytes are readable.
    pub(crate) fn wait_for(&self, bytes: u64) {
        self.session.wait.wait_for(bytes);
    }

    /// Returns `Ready` once the partitions are worth reading again. A superseded request is ready
    /// immediately, and leaves the waiter to the newer request.
    pub(crate) fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        match self.current() {
            Ok(_current) => self.session.wait.poll(context),
            Err(Superseded) => Poll::Ready(()),
        }
    }

    /// Returns roughly how many partitions the first read will cover.
    pub(crate) fn dirty_len(&self) -> usize {
        self.session.state().core.dirty_len()
    }

    /// Returns the number of partitions in the session.
    pub(crate) fn partitions(&self) -> usize {
        self.session.state().core.len()
    }

    pub(crate) fn any_partition(&self) -> Option<(TopicRef, i32)> {
        self.session.state().core.keys().next().map(|key| (key.topic.clone(), key.partition))
    }

    /// Marks all partitions as changed if the metadata has changed. A client thus learns of a
    /// revoked right at once, even for an idle partition.
    pub(crate) fn reread_after_metadata_change(&self, metadata_index: u64) {
        let mut state = self.session.state();
        if mem::replace(&mut state.reread_at_index, metadata_index) != metadata_index {
            state.core.mark_all_dirty();
        }
    }

    /// Returns the partitions to read, in the order in which to read them. `find` authorizes a
    /// topic and looks it up.
    ///
    /// # Errors
    /// Fails if a newer request has superseded this one.
    pub(crate) fn begin_read<'a>(
        &self,
        find: impl Fn(&TopicRef) -> Result<&'a Arc<Topic>, LookupError>,
    ) -> Result<Vec<DirtyPartition>, Superseded> {
        let mut state = self.current()?;
        for slot in self.session.wait.begin_read() {
            state.core.mark_dirty(slot);
        }
        let WatchedSession { core, watches, .. } = &mut *state;
        let mut dirty = Vec::with_capacity(core.dirty_len());
        // Consecutive partitions of a topic share one authorization.
        let mut previous = None;
        for (slot, key, request) in core.dirty() {
            let topic = match previous {
                Some((name, topic)) if name == &key.topic => topic,
                _ => find(&key.topic),
            };
            previous = Some((&key.topic, topic));
            let partition =
                topic.and_then(|topic| replica_selector::readable(topic, key.partition)).cloned();
            watch(watches, slot, partition.as_deref().ok(), &self.session.wait);
            dirty.push(DirtyPartition {
                slot,
                topic: key.topic.clone(),
                request: *request,
                partition,
            });
        }
        Ok(dirty)
    }

    /// Records the read results of a request that keeps waiting for more data.
    ///
    /// # Errors
    /// Fails if a newer request has superseded this one.
    pub(crate) fn record_results(
        &self,
        results: impl Iterator<Item = (Slot, ReadSummary)>,
    ) -> Result<(), Superseded> {
        let mut state = self.current()?;
        results.for_each(|(slot, result)| state.core.mark_idle_if_unchanged(slot, &result));
        Ok(())
    }

    /// Records the final read results. Returns, for each partition, whether the response must
    /// include it.
    ///
    /// # Errors
    /// Fails if a newer request has superseded this one.
    pub(crate) fn complete(
        &self,
        results: impl Iterator<Item = (Slot, ReadSummary)>,
    ) -> Result<Vec<bool>, Superseded> {
        let mut state = self.current()?;
        Ok(results.map(|(slot, result)| state.core.on_response(slot, &result)).collect())
    }

    fn current(&self) -> Result<MutexGuard<'_, WatchedSession>, Superseded> {
        let state = self.session.state();
        if state.core.is_current(self.epoch) { Ok(state) } else { Err(Superseded) }
    }
}

impl Drop for SessionFetch {
    /// The request has completed or its connection has closed. Partitions can stop notifying the
    /// session until the client's next request, which may never come.
    fn drop(&mut self) {
        if let Ok(_current) = self.current() {
            self.session.wait.set_idle();
        }
    }
}

impl Session {
    fn new(owner: Principal, core: FetchSession<PartitionKey, FetchPartition>) -> Arc<Session> {
        let state = WatchedSession { core, watches: BTreeMap::new(), reread_at_index: 0 };
        Arc::new(Session { owner, state: Mutex::new(state), wait: Arc::default() })
    }

    fn state(&self) -> MutexGuard<'_, WatchedSession> {
        // Only a failed assertion can panic under this lock.
        lock(&self.state)
    }
}

impl WatchedSession {
    fn update(&mut self, request: &FetchRequest) {
        for (topic, partitions) in request.topics() {
            let mut owned_topic = None;
            for wanted in partitions {
                let key = PartitionKey { topic: topic.clone(), partition: wanted.partition };
                if !self.core.update(&key, *wanted) {
                    let topic = owned_topic.get_or_insert_with(|| owned(topic)).clone();
                    self.core.add(PartitionKey { topic, ..key }, *wanted);
                }
            }
        }
        for (topic, partitions) in request.forgotten_topics() {
            for &partition in partitions {
                let forgotten = self.core.remove(&PartitionKey { topic: topic.clone(), partition });
                forgotten.map(|slot| self.watches.remove(&slot));
            }
        }
    }
}

impl BrokerSettings {
    fn fetch_sessions(&self) -> CacheLimits {
        let count = |count: i32| {
            usize::try_from(count).expect("a fetch session limit must not be negative")
        };
        let milliseconds = self.min_incremental_fetch_session_eviction_ms;
        CacheLimits {
            sessions_max: count(self.max_incremental_fetch_session_cache_slots),
            partitions_max: count(self.max_incremental_fetch_session_cache_partitions),
            eviction_min: Duration::from_millis(milliseconds.unsigned_abs()),
        }
    }
}

/// Makes the slot's watch refer to `partition`, or removes the watch if that is `None`.
fn watch(
    watches: &mut BTreeMap<Slot, (TopicIdPartition, Watch)>,
    slot: Slot,
    partition: Option<&Partition>,
    wait: &Arc<FetchWait>,
) {
    let watched = watches.get(&slot);
    let is_watched = |partition: &&Partition| {
        watched.is_some_and(|(id, watch)| *id == partition.id() && watch.is_active())
    };
    if partition.as_ref().is_some_and(is_watched) {
        return;
    }
    watches.remove(&slot);
    let Some(partition) = partition else { return };
    if let Some(watch) = partition.watch(FetchWaiter { wait: Arc::clone(wait), slot }) {
        watches.insert(slot, (partition.id(), watch));
    }
}

/// Copies a topic name. A slice of the request would keep its whole frame in memory.
fn owned(topic: &TopicRef) -> TopicRef {
    match topic {
        TopicRef::Name(name) => TopicRef::Name(StrBytes::from_string(name.to_string())),
        TopicRef::Id(id) => TopicRef::Id(*id),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::purgatory::WatchAction;

    #[test]
    fn partitions_stop_notifying_a_session_whose_client_disconnected() {
        let session = Session::new(Principal::anonymous(), FetchSession::new(false));
        let begin = |epoch: i32| {
            let id = SessionId(7);
            let begun =
                session.state().core.begin(id, SessionEpoch(epoch), false).expect("its turn");
            SessionFetch { id, epoch: begun, session: Arc::clone(&session) }
        };
        let waiter = FetchWaiter { wait: Arc::clone(&session.wait), slot: Slot(0) };
        let notify = || [waiter.on_readable(1), waiter.on_readable(1)][1];

        let superseded = begin(1);
        let waiting = begin(2);
        waiting.wait_for(100);
        drop(superseded);
        assert_eq!(notify(), WatchAction::KeepWaiting, "the newer request waits");
        drop(waiting);
        assert_eq!(notify(), WatchAction::Unwatch);
    }
}
