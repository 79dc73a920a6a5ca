//! Whether the metadata leader still takes this broker for alive, and what clients are told if not.
//!
//! Each heartbeat that counts gives this broker a lease. Once that has lapsed, it can't know who
//! leads by now. Where a replica that is in sync no longer asks it for records, that one may lead.
//! Clients must not hear that this broker does, so they are sent away and ask another. What nobody
//! else could lead goes on here, and so does everything while only the metadata has no leader.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use tidelog_metadata::{MetadataImage, image::TopicImage, record::PartitionRegistration};
use tidelog_peers::Request;
use tidelog_types::{BrokerId, TopicIdPartition};
use tokio::time::sleep;
use tracing::warn;

use crate::partition::replica_manager::ReplicaManager;

/// Time between two looks at who may lead.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// Checks in a row that must find rivals before client connections are closed. After a short pause
/// of this process, the next heartbeat renews the lease sooner than that.
const CHECKS_BEFORE_CLOSING: u32 = 5;
/// Requests that arrive within this time after a silence may have waited in a socket all along.
const BACKLOG_MAX: Duration = Duration::from_millis(250);

/// What an acknowledged heartbeat grants.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grant {
    /// When this broker sent the heartbeat.
    pub sent_at: Instant,
    /// How long before its response a majority of voters last confirmed the controller. A deposed
    /// controller keeps responding until it notices, and must not extend leases meanwhile.
    pub quorum_age: Duration,
    /// How long the controller lets a broker be silent.
    pub silence: Duration,
}

/// What this broker has heard of others lately.
#[derive(Debug)]
pub(crate) struct Touch {
    began: Instant,
    lease_ms: AtomicU64,
    /// `broker.session.timeout.ms`, once a heartbeat has counted; 0 before.
    session_ms: AtomicU64,
    /// When the last heartbeat that counted was sent, in milliseconds since this broker began.
    counted_ms: AtomicU64,
    /// A heartbeat response showed that others may lead, and no later one has renewed the lease.
    is_revoked: AtomicBool,
    /// When each broker last asked for records.
    asked_at: Mutex<BTreeMap<BrokerId, Instant>>,
    /// The same without keepalives, which a follower also sends while it can't store records.
    replicated_at: Mutex<BTreeMap<BrokerId, Instant>>,
    /// When each began to ask again after a silence, until it has kept asking for a while.
    resumed_at: Mutex<BTreeMap<BrokerId, Instant>>,
    /// When each was found dead that hasn't asked since.
    died_at: Mutex<BTreeMap<BrokerId, Instant>>,
}

impl Default for Touch {
    fn default() -> Touch {
        Touch {
            began: Instant::now(),
            lease_ms: AtomicU64::new(0),
            session_ms: AtomicU64::new(0),
            counted_ms: AtomicU64::new(0),
            is_revoked: AtomicBool::new(false),
            asked_at: Mutex::default(),
            replicated_at: Mutex::default(),
            resumed_at: Mutex::default(),
            died_at: Mutex::default(),
        }
    }
}

impl Touch {
    /// The controller has acknowledged a heartbeat and has not fenced this broker.
    ///
    /// The lease is five sixths of the silence timeout. So it ends before the broker is fenced, and
    /// lasts at least two and a half heartbeat intervals.
    pub fn renew(&self, grant: Grant, session: Duration) {
        let sent_at = grant.sent_at.saturating_duration_since(self.began);
        let confirmed_at = sent_at.saturating_sub(grant.quorum_age);
        self.counted_ms.fetch_max(milliseconds(confirmed_at), Ordering::Relaxed);
        self.lease_ms.store(milliseconds(grant.silence / 6 * 5), Ordering::Relaxed);
        self.session_ms.store(milliseconds(session), Ordering::Relaxed);
        self.is_revoked.store(false, Ordering::Relaxed);
    }

    /// The controller has fenced this broker, or knows that its disk hangs or is slow. This
    /// broker's own metadata may never name its successors.
    pub fn revoke(&self) {
        let had_lease = self.session_ms.load(Ordering::Relaxed) > 0;
        self.is_revoked.store(had_lease, Ordering::Relaxed);
    }

    /// Another broker asks something: a follower asks for records as long as it follows.
    pub fn hear(&self, from: BrokerId, request: &Request) {
        let is_keepalive = match request {
            Request::Fetch(_) => false,
            Request::Held { held, .. } => held.is_empty(),
            _ => return,
        };
        let now = Instant::now();
        self.on_fetch(from, now);
        if !is_keepalive {
            lock(&self.replicated_at).insert(from, now);
        }
    }

    fn on_fetch(&self, from: BrokerId, now: Instant) {
        let before = lock(&self.asked_at).insert(from, now);
        let has_restarted = lock(&self.died_at).remove(&from).is_some();
        let lease = Duration::from_millis(self.lease());
        let mut resumed_at = lock(&self.resumed_at);
        if !has_restarted && before.is_some_and(|before| now - before > lease) {
            resumed_at.insert(from, now);
        } else if resumed_at.get(&from).is_some_and(|at| now - *at >= BACKLOG_MAX) {
            resumed_at.remove(&from);
        }
    }

    /// A broker's process has ended, or nobody can reach it from here.
    pub fn hear_of_death(&self, broker_id: BrokerId) {
        lock(&self.died_at).entry(broker_id).or_insert_with(Instant::now);
    }

    /// For how long no metadata leader has taken this broker for alive; `None` while one does.
    pub fn lost_for(&self) -> Option<Duration> {
        self.overdue(self.session_ms.load(Ordering::Relaxed))
    }

    /// Whether others may have taken this broker for dead.
    pub fn has_lapsed(&self) -> bool {
        self.is_revoked.load(Ordering::Relaxed) || self.overdue(self.lease()).is_some()
    }

    /// For how long a heartbeat should have counted, if one has to within this time.
    fn overdue(&self, within_ms: u64) -> Option<Duration> {
        let until = self.counted_ms.load(Ordering::Relaxed).saturating_add(within_ms);
        let overdue = self.began.elapsed().checked_sub(Duration::from_millis(until))?;
        (self.session_ms.load(Ordering::Relaxed) > 0).then_some(overdue)
    }

    fn lease(&self) -> u64 {
        self.lease_ms.load(Ordering::Relaxed)
    }

    /// Whether a follower has fetched, or reported synced records, within this time.
    pub fn has_replicated(&self, follower: BrokerId, within: Duration) -> bool {
        lock(&self.replicated_at).get(&follower).is_some_and(|at| at.elapsed() <= within)
    }

    /// Whether a broker has asked for records, or sent a keepalive, within this time.
    pub fn has_asked(&self, follower: BrokerId, within: Duration) -> bool {
        lock(&self.asked_at).get(&follower).is_some_and(|asked_at| asked_at.elapsed() <= within)
    }

    /// Whether a broker has followed nothing here for as long as a lease lasts. Whoever has died
    /// has a session to come back: until then it leads nothing. But it may only be cut off.
    fn is_silent(&self, follower: BrokerId) -> bool {
        let session = Duration::from_millis(self.session_ms.load(Ordering::Relaxed));
        let died_at = lock(&self.died_at).get(&follower).copied();
        let is_resuming = lock(&self.resumed_at).contains_key(&follower);
        (is_resuming || !self.has_asked(follower, Duration::from_millis(self.lease())))
            && died_at.is_none_or(|died_at| died_at.elapsed() > session)
    }

    /// Whether another broker may lead a partition of these topics that `image` assigns to `me`.
    pub fn may_mislead<'a>(
        &self,
        me: BrokerId,
        image: &ArcSwap<MetadataImage>,
        topics: impl IntoIterator<Item = &'a str>,
    ) -> bool {
        if !self.has_lapsed() {
            return false;
        }
        let image = image.load();
        let mut topics = topics.into_iter().filter_map(|name| image.topics().get(name));
        topics.any(|topic| self.has_rivals(me, topic))
    }

    /// Whether another broker may lead this partition although `image` assigns it to `me`.
    pub fn may_be_deposed(
        &self,
        me: BrokerId,
        image: &ArcSwap<MetadataImage>,
        id: TopicIdPartition,
    ) -> bool {
        self.has_lapsed()
            && image.load().topics().partition(id).is_some_and(|state| self.has_rival(me, state))
    }

    fn has_rivals(&self, me: BrokerId, topic: &TopicImage) -> bool {
        topic.partitions().any(|(_, state)| self.has_rival(me, state))
    }

    fn has_rival(&self, me: BrokerId, state: &PartitionRegistration) -> bool {
        let mut electable = state.isr.iter().chain(&state.elr);
        state.leader == Some(me) && electable.any(|id| *id != me && self.may_have_taken_over(*id))
    }

    /// Whether an electable replica may lead instead of this broker, whose lease has expired.
    fn may_have_taken_over(&self, replica: BrokerId) -> bool {
        self.is_revoked.load(Ordering::Relaxed) || self.is_silent(replica)
    }

    /// Rejects clients of topics where another broker may have replaced `me` as a leader, and calls
    /// `send_away` each time that this begins.
    pub async fn watch(
        &self,
        me: BrokerId,
        image: &ArcSwap<MetadataImage>,
        replicas: &ReplicaManager,
        send_away: impl Fn(),
    ) -> Infallible {
        let mut checks_with_rivals: u32 = 0;
        loop {
            sleep(LOOK_INTERVAL).await;
            if !self.has_lapsed() && checks_with_rivals == 0 {
                continue;
            }
            checks_with_rivals = match self.look_for_rivals(me, &image.load(), replicas) {
                true => checks_with_rivals.saturating_add(1),
                false => 0,
            };
            if checks_with_rivals == CHECKS_BEFORE_CLOSING {
                warn!(
                    "out of touch with the cluster: others may lead by now; sending clients away"
                );
                send_away();
            }
        }
    }

    /// Notes for each topic whether others may lead; true if they may lead some.
    fn look_for_rivals(
        &self,
        me: BrokerId,
        image: &MetadataImage,
        replicas: &ReplicaManager,
    ) -> bool {
        let (has_lapsed, mut found) = (self.has_lapsed(), false);
        for topic in replicas.topics().iter() {
            let known = image.topics().get_by_id(topic.id).filter(|_| has_lapsed);
            let has_rivals = known.is_some_and(|known| self.has_rivals(me, known));
            topic.set_has_rivals(has_rivals);
            found |= has_rivals;
        }
        found
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A duration as the peer protocol and the lease keep it.
pub(crate) fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use tidelog_types::BrokerEpoch;

    use super::*;

    const SESSION: Duration = Duration::from_secs(90);

    fn grant(sent_at: Instant, silence_ms: u64) -> Grant {
        Grant { sent_at, quorum_age: Duration::ZERO, silence: Duration::from_millis(silence_ms) }
    }

    /// A broker that started two minutes ago, and whose last heartbeat was acknowledged with a
    /// silence timeout of one minute.
    fn after_heartbeat(sent_seconds_ago: u64, quorum_age_seconds: u64) -> Touch {
        let mut touch = Touch::default();
        touch.began -= Duration::from_secs(120);
        let sent_at = Instant::now() - Duration::from_secs(sent_seconds_ago);
        let quorum_age = Duration::from_secs(quorum_age_seconds);
        touch.renew(Grant { quorum_age, ..grant(sent_at, 60_000) }, SESSION);
        touch
    }

    #[test]
    fn a_broker_is_out_of_touch_a_session_after_the_last_heartbeat_that_counted() {
        assert_eq!(Touch::default().lost_for(), None, "it has yet to be let in");
        assert_eq!(after_heartbeat(80, 0).lost_for(), None);
        let touch = after_heartbeat(91, 0);
        assert!(touch.lost_for().is_some());
        touch.renew(grant(Instant::now(), 60_000), SESSION);
        assert_eq!(touch.lost_for(), None, "it comes back by itself");
    }

    #[test]
    fn a_lease_outlasts_two_heartbeats_and_ends_before_the_controllers_timeout() {
        assert!(!Touch::default().has_lapsed(), "it has yet to be let in");
        for (sent_seconds_ago, quorum_age_seconds, has_lapsed) in
            [(40, 0, false), (51, 0, true), (40, 11, true)]
        {
            let touch = after_heartbeat(sent_seconds_ago, quorum_age_seconds);
            assert_eq!(touch.has_lapsed(), has_lapsed, "{sent_seconds_ago}, {quorum_age_seconds}");
        }
    }

    #[test]
    fn a_lease_ends_at_once_when_the_controller_responds_that_the_broker_is_fenced() {
        let touch = after_heartbeat(0, 0);
        touch.revoke();
        assert!(touch.has_lapsed());
        touch.renew(grant(Instant::now(), 60_000), SESSION);
        assert!(!touch.has_lapsed());
    }

    #[test]
    fn requests_that_waited_in_a_socket_do_not_end_a_followers_silence() {
        let (touch, follower, now) = (after_heartbeat(0, 0), BrokerId(2), Instant::now());
        touch.on_fetch(follower, touch.began);
        for (after_ms, is_silent) in [(0, true), (10, true), (250, false)] {
            touch.on_fetch(follower, now + Duration::from_millis(after_ms));
            assert_eq!(touch.is_silent(follower), is_silent, "after {after_ms} ms");
        }
    }

    #[test]
    fn only_a_follower_that_asks_for_records_is_no_rival() {
        let touch = Touch::default();
        touch.renew(grant(Instant::now(), 60_000), Duration::from_secs(60));
        let (follower, other) = (BrokerId(2), BrokerId(3));
        let held = Request::Held { broker_epoch: BrokerEpoch(1), held: Vec::new() };
        touch.hear(follower, &held);
        touch.hear(other, &Request::ProducerIds { broker_id: other, broker_epoch: BrokerEpoch(1) });
        assert_eq!([follower, other].map(|id| touch.is_silent(id)), [false, true]);
        touch.hear_of_death(other);
        assert!(!touch.is_silent(other), "its next process has to be let in first");
    }
}
