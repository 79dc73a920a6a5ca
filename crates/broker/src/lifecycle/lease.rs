//! The broker's lease, which keeps it from serving clients as a stale partition leader.
//!
//! Each acknowledged heartbeat renews the lease. After the lease expires, this broker can't know
//! who leads its partitions. The new leader may be an electable replica that has stopped fetching,
//! or any other replica after an election with loss. Requests for such a partition are rejected,
//! and clients are disconnected, so that they get metadata from another broker. Partitions without
//! other replicas stay available. So do those whose replicas are all in sync and keep fetching.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{
        Condvar, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use tidelog_base::lock;
use tidelog_metadata::{MetadataImage, image::TopicImage, record::PartitionRegistration};
use tidelog_peers::Request;
use tidelog_types::{BrokerId, TopicIdPartition};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};
use tracing::warn;

use crate::config::heartbeat_fencing_timeouts::HEARTBEATS_PER_TIMEOUT;

/// Interval between checks for partitions that another broker may lead.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How many consecutive checks must find a possible new leader before client connections are
/// closed. After a short process pause, the next heartbeat renews the lease sooner than that.
const CHECKS_BEFORE_CLOSING: u32 = 5;
/// Requests that arrive within this time after a follower's silence may be old ones from a socket
/// buffer.
const BACKLOG_MAX: Duration = Duration::from_millis(250);

/// The lease terms that an acknowledged heartbeat grants.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaseGrant {
    /// When this broker sent the heartbeat.
    pub sent_at: Instant,
    /// How long before its response a majority of voters last confirmed the controller. A deposed
    /// controller keeps responding until it notices, and must not extend leases meanwhile. The
    /// controller also raises this while it can't reach this broker.
    pub quorum_age: Duration,
    /// The controller's `broker.silence.timeout.ms`.
    pub silence: Duration,
}

/// This broker's lease from the controller, and the times at which its followers last fetched.
#[derive(Debug)]
pub(crate) struct BrokerLease {
    started_at: Instant,
    lease_ms: AtomicU64,
    /// `broker.session.timeout.ms`, or 0 while the broker starts and has had no lease.
    session_ms: AtomicU64,
    /// Notified of each renewal.
    renewed: Condvar,
    /// When the last acknowledged heartbeat was sent, in milliseconds since `started_at`.
    renewed_ms: AtomicU64,
    /// Whether a heartbeat response showed that other brokers may lead, with no renewal since.
    is_revoked: AtomicBool,
    /// Notified when the lease may end sooner than it was going to.
    shortened: Notify,
    /// When a request first waited for the renewal of the expired lease.
    awaited_since: Mutex<Option<Instant>>,
    /// When each follower last sent a fetch, durable offsets or a keepalive.
    fetched_at: Mutex<BTreeMap<BrokerId, Instant>>,
    /// Like `fetched_at`, but without keepalives, which a follower also sends while it can't store
    /// records.
    replicated_at: Mutex<BTreeMap<BrokerId, Instant>>,
    /// When each follower resumed fetching after a silence. Removed after `BACKLOG_MAX` of
    /// fetching.
    resumed_at: Mutex<BTreeMap<BrokerId, Instant>>,
    /// When each broker was detected as dead. Removed when it fetches again.
    died_at: Mutex<BTreeMap<BrokerId, Instant>>,
}

impl Default for BrokerLease {
    fn default() -> BrokerLease {
        BrokerLease {
            started_at: Instant::now(),
            lease_ms: AtomicU64::new(0),
            session_ms: AtomicU64::new(0),
            renewed: Condvar::new(),
            renewed_ms: AtomicU64::new(0),
            is_revoked: AtomicBool::new(false),
            shortened: Notify::new(),
            awaited_since: Mutex::default(),
            fetched_at: Mutex::default(),
            replicated_at: Mutex::default(),
            resumed_at: Mutex::default(),
            died_at: Mutex::default(),
        }
    }
}

impl BrokerLease {
    /// Renews the lease after the controller has acknowledged a heartbeat without fencing this
    /// broker.
    ///
    /// The lease is five sixths of the silence timeout. So it ends before the broker is fenced, and
    /// lasts at least two and a half heartbeat intervals.
    pub fn renew(&self, grant: LeaseGrant, session: Duration) {
        let sent_at = grant.sent_at.saturating_duration_since(self.started_at);
        let confirmed_at = sent_at.saturating_sub(grant.quorum_age);
        self.renewed_ms.fetch_max(milliseconds(confirmed_at), Ordering::Relaxed);
        let lease_ms = milliseconds(grant.silence / 6 * 5);
        if self.lease_ms.swap(lease_ms, Ordering::Relaxed) > lease_ms {
            self.shortened.notify_one();
        }
        self.session_ms.store(milliseconds(session), Ordering::Relaxed);
        self.is_revoked.store(false, Ordering::Relaxed);
        lock(&self.awaited_since).take_if(|_| !self.is_expired());
        self.renewed.notify_all();
    }

    /// Blocks until the first renewal, or for one session. After that the lease counts as expired.
    ///
    /// The metadata can show that a broker is unfenced before a heartbeat response reaches it. If
    /// it served clients from then on and was cut off, it would have no lease that could expire.
    pub fn wait_for_first_renewal(&self, session: Duration) {
        let has_had_none = |_: &mut _| self.session_ms.load(Ordering::Relaxed) == 0;
        drop(self.renewed.wait_timeout_while(lock(&self.awaited_since), session, has_had_none));
        self.session_ms.store(milliseconds(session), Ordering::Relaxed);
    }

    /// Returns the time of the first call since the lease expired.
    pub fn awaited_since(&self) -> Instant {
        *lock(&self.awaited_since).get_or_insert_with(Instant::now)
    }

    /// Revokes the lease, because the controller has fenced this broker or knows that its disk is
    /// hung or slow. This broker's own metadata may never show the new leaders.
    pub fn revoke(&self) {
        let had_lease = self.session_ms.load(Ordering::Relaxed) > 0;
        self.is_revoked.store(had_lease, Ordering::Relaxed);
        self.shortened.notify_one();
    }

    /// Records a request from another broker. A follower keeps fetching for as long as it follows
    /// this broker.
    pub fn on_peer_request(&self, from: BrokerId, request: &Request) {
        let is_keepalive = match request {
            Request::Fetch(_) => false,
            Request::DurableOffsets { partitions: offsets, .. } => offsets.is_empty(),
            _ => return,
        };
        let now = Instant::now();
        self.on_fetch(from, now);
        if !is_keepalive {
            lock(&self.replicated_at).insert(from, now);
        }
    }

    fn on_fetch(&self, from: BrokerId, now: Instant) {
        let before = lock(&self.fetched_at).insert(from, now);
        let has_restarted = lock(&self.died_at).remove(&from).is_some();
        let mut resumed_at = lock(&self.resumed_at);
        if !has_restarted && before.is_some_and(|before| now - before > self.fetch_gap_max()) {
            resumed_at.insert(from, now);
        } else if resumed_at.get(&from).is_some_and(|resumed| now - *resumed >= BACKLOG_MAX) {
            resumed_at.remove(&from);
        }
    }

    /// Records that a broker's process has exited, or that it is unreachable from this node.
    pub fn on_broker_death(&self, broker_id: BrokerId) {
        lock(&self.died_at).entry(broker_id).or_insert_with(Instant::now);
    }

    /// Returns how long ago this broker's session with the controller expired, or `None` while it
    /// is valid.
    pub fn session_expired_for(&self) -> Option<Duration> {
        self.overdue(self.session_ms.load(Ordering::Relaxed))
    }

    /// Returns whether the lease has expired or was revoked, so that the controller may have fenced
    /// this broker.
    pub fn is_expired(&self) -> bool {
        self.is_revoked.load(Ordering::Relaxed) || self.overdue(self.duration_ms()).is_some()
    }

    /// Returns by how much the last renewal is older than `within_ms`, if it is.
    fn overdue(&self, within_ms: u64) -> Option<Duration> {
        let until = self.renewed_ms.load(Ordering::Relaxed).saturating_add(within_ms);
        let overdue = self.started_at.elapsed().checked_sub(Duration::from_millis(until))?;
        (self.session_ms.load(Ordering::Relaxed) > 0).then_some(overdue)
    }

    /// Returns the time until the lease expires, unless it is renewed or revoked.
    pub fn remaining(&self) -> Duration {
        let until = self.renewed_ms.load(Ordering::Relaxed).saturating_add(self.duration_ms());
        Duration::from_millis(until).saturating_sub(self.started_at.elapsed())
    }

    fn duration_ms(&self) -> u64 {
        self.lease_ms.load(Ordering::Relaxed)
    }

    /// Returns how long a fetch shows that its follower hasn't taken over: the silence timeout less
    /// the longest heartbeat interval. A pause may begin that long after a heartbeat, and just
    /// after a fetch.
    fn fetch_gap_max(&self) -> Duration {
        let silence = Duration::from_millis(self.duration_ms()) / 5 * 6;
        silence - silence / u32::from(HEARTBEATS_PER_TIMEOUT)
    }

    /// Returns whether a follower has fetched, or reported synced records, within this time.
    pub fn has_replicated(&self, follower: BrokerId, within: Duration) -> bool {
        lock(&self.replicated_at).get(&follower).is_some_and(|at| at.elapsed() <= within)
    }

    /// Returns whether a follower has fetched, or sent a keepalive, within this time.
    pub fn has_fetched(&self, follower: BrokerId, within: Duration) -> bool {
        lock(&self.fetched_at)
            .get(&follower)
            .is_some_and(|fetched_at| fetched_at.elapsed() <= within)
    }

    /// Returns whether a follower has not fetched for too long. A broker that was detected as dead
    /// leads nothing, so it doesn't count as silent for one session. After that it does, because it
    /// may only be partitioned from this node.
    fn is_silent(&self, follower: BrokerId) -> bool {
        let session = Duration::from_millis(self.session_ms.load(Ordering::Relaxed));
        let died_at = lock(&self.died_at).get(&follower).copied();
        let is_resuming = lock(&self.resumed_at).contains_key(&follower);
        (is_resuming || !self.has_fetched(follower, self.fetch_gap_max()))
            && died_at.is_none_or(|died_at| died_at.elapsed() > session)
    }

    /// Whether another broker may lead a partition of these topics that `image` assigns to `me`.
    pub fn may_have_stale_leaders<'a>(
        &self,
        me: BrokerId,
        image: &ArcSwap<MetadataImage>,
        topics: impl IntoIterator<Item = &'a str>,
    ) -> bool {
        if !self.is_expired() {
            return false;
        }
        let image = image.load();
        let mut topics = topics.into_iter().filter_map(|name| image.topics().get(name));
        topics.any(|topic| self.has_rivals(me, topic))
    }

    /// Whether another broker may lead this partition although `image` assigns it to `me`. This
    /// reads the clock, so it is right from the first request after a pause of the process.
    pub fn may_be_deposed(
        &self,
        me: BrokerId,
        image: &ArcSwap<MetadataImage>,
        id: TopicIdPartition,
    ) -> bool {
        if !self.is_expired() {
            return false;
        }
        image.load().topics().partition(id).is_some_and(|state| self.has_rival(me, state))
    }

    fn has_rivals(&self, me: BrokerId, topic: &TopicImage) -> bool {
        topic.partitions().any(|(_, state)| self.has_rival(me, state))
    }

    /// An unclean election or an operator may elect a replica outside the ISR and the ELR. No write
    /// waits for that replica, so its recent fetches don't make a write safe.
    fn has_rival(&self, me: BrokerId, state: &PartitionRegistration) -> bool {
        let is_rival = |id: BrokerId| {
            let is_electable = state.isr.contains(&id) || state.elr.contains(&id);
            !is_electable || self.may_have_taken_over(id)
        };
        state.leader == Some(me) && state.replicas.iter().any(|id| *id != me && is_rival(*id))
    }

    /// Returns whether an electable replica may have replaced this broker, whose lease has expired,
    /// as leader.
    fn may_have_taken_over(&self, replica: BrokerId) -> bool {
        self.is_revoked.load(Ordering::Relaxed) || self.is_silent(replica)
    }

    /// Calls `disconnect_clients` each time that another broker may have replaced `me` as a leader.
    pub async fn watch(
        &self,
        me: BrokerId,
        image: &ArcSwap<MetadataImage>,
        disconnect_clients: impl Fn(),
    ) -> Infallible {
        let mut checks_with_rivals: u32 = 0;
        loop {
            sleep(CHECK_INTERVAL).await;
            if !self.is_expired() && checks_with_rivals == 0 {
                let wait = self.remaining().saturating_sub(CHECK_INTERVAL);
                let _ = timeout(wait, self.shortened.notified()).await; // either ends the wait
                continue;
            }
            let has_rivals = self.is_expired()
                && image.load().topics().iter().any(|topic| self.has_rivals(me, topic));
            checks_with_rivals = match has_rivals {
                true => checks_with_rivals.saturating_add(1),
                false => 0,
            };
            if checks_with_rivals == CHECKS_BEFORE_CLOSING {
                warn!(
                    "lease expired: other brokers may lead this broker's partitions by now, \
                     because the controller may have fenced it; disconnecting clients"
                );
                disconnect_clients();
            }
        }
    }
}

/// Converts a duration to milliseconds, the unit of the peer protocol and the lease.
pub(crate) fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use tidelog_types::BrokerEpoch;

    use super::*;

    const SESSION: Duration = Duration::from_secs(90);

    fn grant(sent_at: Instant, silence_ms: u64) -> LeaseGrant {
        LeaseGrant {
            sent_at,
            quorum_age: Duration::ZERO,
            silence: Duration::from_millis(silence_ms),
        }
    }

    /// Returns the lease of a broker that started two minutes ago. Its last heartbeat was
    /// acknowledged with a silence timeout of one minute.
    fn after_heartbeat(sent_seconds_ago: u64, quorum_age_seconds: u64) -> BrokerLease {
        let mut lease = BrokerLease::default();
        lease.started_at -= Duration::from_secs(120);
        let sent_at = Instant::now() - Duration::from_secs(sent_seconds_ago);
        let quorum_age = Duration::from_secs(quorum_age_seconds);
        lease.renew(LeaseGrant { quorum_age, ..grant(sent_at, 60_000) }, SESSION);
        lease
    }

    #[test]
    fn a_session_expires_one_timeout_after_the_last_acknowledged_heartbeat() {
        assert_eq!(BrokerLease::default().session_expired_for(), None, "it has yet to be let in");
        assert_eq!(after_heartbeat(80, 0).session_expired_for(), None);
        let lease = after_heartbeat(91, 0);
        assert!(lease.session_expired_for().is_some());
        lease.renew(grant(Instant::now(), 60_000), SESSION);
        assert_eq!(lease.session_expired_for(), None, "it comes back by itself");
    }

    #[test]
    fn a_broker_that_starts_without_a_heartbeat_response_has_an_expired_lease() {
        let lease = BrokerLease::default();
        lease.wait_for_first_renewal(Duration::from_millis(1));
        assert!(lease.is_expired() && lease.session_expired_for().is_some());
        lease.renew(grant(Instant::now(), 60_000), SESSION);
        assert!(!lease.is_expired() && lease.session_expired_for().is_none());
    }

    #[test]
    fn the_first_renewal_ends_the_wait_of_a_starting_broker() {
        let lease = BrokerLease::default();
        std::thread::scope(|scope| {
            scope.spawn(|| lease.renew(grant(Instant::now(), 60_000), SESSION));
            lease.wait_for_first_renewal(SESSION);
            assert!(!lease.is_expired() && lease.session_expired_for().is_none());
        });
    }

    #[test]
    fn a_lease_outlasts_two_heartbeats_and_ends_before_the_controllers_timeout() {
        assert!(!BrokerLease::default().is_expired(), "it has yet to be let in");
        for (sent_seconds_ago, quorum_age_seconds, has_lapsed) in
            [(40, 0, false), (51, 0, true), (40, 11, true)]
        {
            let lease = after_heartbeat(sent_seconds_ago, quorum_age_seconds);
            assert_eq!(lease.is_expired(), has_lapsed, "{sent_seconds_ago}, {quorum_age_seconds}");
        }
    }

    #[test]
    fn a_lease_ends_at_once_when_the_controller_responds_that_the_broker_is_fenced() {
        let lease = after_heartbeat(0, 0);
        lease.revoke();
        assert!(lease.is_expired());
        lease.renew(grant(Instant::now(), 60_000), SESSION);
        assert!(!lease.is_expired());
    }

    #[test]
    fn requests_that_waited_in_a_socket_do_not_end_a_followers_silence() {
        let (lease, follower, now) = (after_heartbeat(0, 0), BrokerId(2), Instant::now());
        lease.on_fetch(follower, lease.started_at);
        for (after_ms, is_silent) in [(0, true), (10, true), (250, false)] {
            lease.on_fetch(follower, now + Duration::from_millis(after_ms));
            assert_eq!(lease.is_silent(follower), is_silent, "after {after_ms} ms");
        }
    }

    #[test]
    fn a_fetch_just_before_a_pause_counts_only_until_the_earliest_fencing() {
        // The pause begins at the end of a heartbeat interval of 20 s, and the timeout is 60 s.
        for (paused_seconds, is_silent) in [(35, false), (41, true)] {
            let (lease, follower) = (after_heartbeat(20 + paused_seconds, 0), BrokerId(2));
            lease.on_fetch(follower, Instant::now() - Duration::from_secs(paused_seconds));
            assert_eq!(lease.is_silent(follower), is_silent, "{paused_seconds}");
            // This request has waited in the socket.
            lease.on_fetch(follower, Instant::now());
            assert_eq!(lease.is_silent(follower), is_silent, "{paused_seconds}");
        }
    }

    #[test]
    fn only_a_follower_that_fetches_is_not_silent() {
        let lease = BrokerLease::default();
        lease.renew(grant(Instant::now(), 60_000), Duration::from_secs(60));
        let (follower, other) = (BrokerId(2), BrokerId(3));
        let keepalive = Request::DurableOffsets {
            broker_epoch: BrokerEpoch(1),
            partitions: Vec::new(),
            number: Default::default(),
        };
        lease.on_peer_request(follower, &keepalive);
        lease.on_peer_request(
            other,
            &Request::ProducerIds { broker_id: other, broker_epoch: BrokerEpoch(1) },
        );
        assert_eq!([follower, other].map(|id| lease.is_silent(id)), [false, true]);
        lease.on_broker_death(other);
        assert!(!lease.is_silent(other), "its next process has to be let in first");
    }

    #[test]
    fn a_replica_outside_the_isr_is_a_rival_even_while_it_fetches() {
        let (lease, me, follower) = (after_heartbeat(51, 0), BrokerId(1), BrokerId(2));
        lease.on_fetch(follower, Instant::now());
        for (isr, has_rival) in [(vec![me], true), (vec![me, follower], false)] {
            let state = PartitionRegistration {
                replicas: vec![me, follower],
                isr,
                leader: Some(me),
                leader_epoch: Default::default(),
                partition_epoch: Default::default(),
                elr: Vec::new(),
                last_known_elr: Vec::new(),
                adding_replicas: Vec::new(),
                removing_replicas: Vec::new(),
                leader_recovery_state: Default::default(),
                directories: Vec::new(),
            };
            assert_eq!(lease.has_rival(me, &state), has_rival, "{state:?}");
        }
    }
}
