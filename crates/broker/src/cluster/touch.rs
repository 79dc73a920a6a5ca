//! Whether the metadata leader still takes this broker for alive, and what clients are told if not.
//!
//! Each heartbeat that counts gives this broker a lease. Once that has lapsed, it can't know who
//! leads by now. Where a replica that is in sync no longer asks it for records, that one may lead.
//! Clients must not hear that this broker does, so they are sent away and ask another. What nobody
//! else could lead goes on here, and so does everything while only the metadata has no leader.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    future::pending,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use tidelog_metadata::image::TopicImage;
use tidelog_peers::Request;
use tidelog_types::{BrokerId, TopicIdPartition};
use tokio::time::sleep;
use tracing::warn;

use crate::broker::Broker;

/// Time between two looks at who may lead.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// The shortest lease: a broker sends a heartbeat every half a second, and a follower asks as
/// often.
const LEASE_MIN: Duration = Duration::from_millis(750);
/// Raft's ticks in a lease. It is longer than an election, which costs some heartbeats.
const LEASE_TICKS: u32 = 45;

/// What this broker has heard of others lately.
#[derive(Debug)]
pub(crate) struct Touch {
    began: Instant,
    lease_ms: AtomicU64,
    /// `broker.session.timeout.ms`, once a heartbeat has counted; 0 before.
    session_ms: AtomicU64,
    /// When the last heartbeat that counted was sent, in milliseconds since this broker began.
    counted_ms: AtomicU64,
    /// When each broker last asked for records.
    asked_at: Mutex<BTreeMap<BrokerId, Instant>>,
    /// When each was found dead that hasn't asked since.
    died_at: Mutex<BTreeMap<BrokerId, Instant>>,
}

impl Default for Touch {
    fn default() -> Touch {
        Touch {
            began: Instant::now(),
            lease_ms: AtomicU64::new(milliseconds(LEASE_MIN)),
            session_ms: AtomicU64::new(0),
            counted_ms: AtomicU64::new(0),
            asked_at: Mutex::default(),
            died_at: Mutex::default(),
        }
    }
}

impl Touch {
    /// The metadata leader has counted a heartbeat that was sent at this time, and has not fenced
    /// this broker.
    pub fn is_alive(&self, sent_at: Instant, session: Duration) {
        let sent_at = sent_at.saturating_duration_since(self.began);
        self.counted_ms.store(milliseconds(sent_at), Ordering::Relaxed);
        self.session_ms.store(milliseconds(session), Ordering::Relaxed);
    }

    /// Elections wait for so many milliseconds of each tick from now on.
    pub fn set_tick(&self, tick: Duration) {
        let lease = LEASE_MIN.max(tick * LEASE_TICKS);
        self.lease_ms.store(milliseconds(lease), Ordering::Relaxed);
    }

    /// Another broker asks something: a follower asks for records as long as it follows.
    pub fn hear(&self, from: BrokerId, request: &Request) {
        if matches!(request, Request::Fetch(_) | Request::Held { .. }) {
            lock(&self.asked_at).insert(from, Instant::now());
            lock(&self.died_at).remove(&from);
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
    fn has_lapsed(&self) -> bool {
        let session_ms = self.session_ms.load(Ordering::Relaxed);
        self.overdue(self.lease().min(session_ms)).is_some()
    }

    /// For how long a heartbeat should have counted, if one has to within this time.
    fn overdue(&self, within_ms: u64) -> Option<Duration> {
        let until = self.counted_ms.load(Ordering::Relaxed) + within_ms;
        let overdue = self.began.elapsed().checked_sub(Duration::from_millis(until))?;
        (self.session_ms.load(Ordering::Relaxed) > 0).then_some(overdue)
    }

    fn lease(&self) -> u64 {
        self.lease_ms.load(Ordering::Relaxed)
    }

    /// Whether a broker has asked for records within this time.
    pub fn has_asked(&self, follower: BrokerId, within: Duration) -> bool {
        lock(&self.asked_at).get(&follower).is_some_and(|asked_at| asked_at.elapsed() <= within)
    }

    /// Whether a broker has followed nothing here for as long as a lease lasts. Whoever has died
    /// has a session to come back: until then it leads nothing. But it may only be cut off.
    fn is_silent(&self, follower: BrokerId) -> bool {
        let session = Duration::from_millis(self.session_ms.load(Ordering::Relaxed));
        let died_at = lock(&self.died_at).get(&follower).copied();
        !self.has_asked(follower, Duration::from_millis(self.lease()))
            && died_at.is_none_or(|died_at| died_at.elapsed() > session)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Broker {
    /// Why clients should not rely on what this broker says, if that is so.
    #[must_use]
    pub fn out_of_touch(&self) -> Option<String> {
        let lost_for = self.cluster.as_ref()?.touch.lost_for()?;
        Some(format!(
            "out of touch: for {} s no metadata leader has taken this node for alive. Its log says \
             what is in the way",
            lost_for.as_secs()
        ))
    }

    /// Whether others may lead some partition of these topics that this broker takes for its own.
    pub(crate) fn may_mislead<'a>(&self, topics: impl IntoIterator<Item = &'a str>) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        if !cluster.touch.has_lapsed() {
            return false;
        }
        let image = self.image.load();
        let topics = topics.into_iter().filter_map(|name| image.topics().get(name));
        topics.into_iter().any(|topic| self.has_rivals(&cluster.touch, topic))
    }

    /// Whether another broker may lead a partition that this broker's metadata assigns to it: the
    /// lease has expired, and a replica that can be elected has stopped fetching. Call this before
    /// reading the state that a response reports.
    pub(crate) fn may_be_deposed(&self, id: TopicIdPartition) -> bool {
        let Some(cluster) = self.cluster.as_ref().filter(|it| it.touch.has_lapsed()) else {
            return false;
        };
        let (image, me) = (self.image.load(), self.identity.node_id);
        let led = image.topics().partition(id).filter(|state| state.leader == Some(me));
        let mut electable = led.into_iter().flat_map(|state| state.isr.iter().chain(&state.elr));
        electable.any(|replica| *replica != me && cluster.touch.is_silent(*replica))
    }

    fn has_rivals(&self, touch: &Touch, topic: &TopicImage) -> bool {
        let me = self.identity.node_id;
        let led = topic.partitions().filter(|(_, partition)| partition.leader == Some(me));
        let mut complete =
            led.flat_map(|(_, partition)| partition.isr.iter().chain(&partition.elr));
        complete.any(|id| *id != me && touch.is_silent(*id))
    }

    /// Refuses clients wherever others may have begun to lead, and calls `send_away` each time that
    /// this begins. Runs until it is dropped.
    pub async fn watch_touch(&self, send_away: impl Fn()) -> Infallible {
        let Some(cluster) = &self.cluster else { return pending().await };
        let mut had_rivals = false;
        loop {
            sleep(LOOK_INTERVAL).await;
            let has_lapsed = cluster.touch.has_lapsed();
            if !has_lapsed && !had_rivals {
                continue;
            }
            let has_rivals = self.look_for_rivals(&cluster.touch, has_lapsed);
            if has_rivals && !had_rivals {
                warn!(
                    "out of touch with the cluster: others may lead by now; sending clients away"
                );
                send_away();
            }
            had_rivals = has_rivals;
        }
    }

    /// Notes for each topic whether others may lead; true if they may lead some.
    fn look_for_rivals(&self, touch: &Touch, has_lapsed: bool) -> bool {
        let image = self.image.load();
        let mut found = false;
        for topic in self.replicas.topics().iter() {
            let known = image.topics().get_by_id(topic.id).filter(|_| has_lapsed);
            let has_rivals = known.is_some_and(|known| self.has_rivals(touch, known));
            topic.set_has_rivals(has_rivals);
            found |= has_rivals;
        }
        found
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use tidelog_types::BrokerEpoch;

    use super::*;

    #[test]
    fn a_broker_is_out_of_touch_a_session_after_the_last_heartbeat_that_counted() {
        let touch = Touch::default();
        assert_eq!(touch.lost_for(), None, "it has yet to be let in");
        let session = Duration::from_secs(60);
        touch.is_alive(Instant::now(), session);
        assert_eq!(touch.lost_for(), None);
        let long_ago = touch.began;
        touch.is_alive(long_ago, Duration::from_millis(1));
        while touch.lost_for().is_none() {
            std::thread::yield_now();
        }
        touch.is_alive(Instant::now(), session);
        assert_eq!(touch.lost_for(), None, "it comes back by itself");
    }

    #[test]
    fn a_lease_lapses_before_the_session_and_lasts_longer_than_an_election() {
        let mut touch = Touch::default();
        assert!(!touch.has_lapsed(), "it has yet to be let in");
        touch.began -= Duration::from_secs(2);
        touch.is_alive(touch.began + Duration::from_secs(1), Duration::from_secs(3));
        assert_eq!((touch.has_lapsed(), touch.lost_for()), (true, None));
        touch.set_tick(Duration::from_millis(34));
        assert!(!touch.has_lapsed(), "it is 1530 ms long");
        touch.began -= Duration::from_secs(3);
        assert!(touch.lost_for().is_some());
    }

    #[test]
    fn only_a_follower_that_asks_for_records_is_no_rival() {
        let touch = Touch::default();
        touch.is_alive(Instant::now(), Duration::from_secs(60));
        let (follower, other) = (BrokerId(2), BrokerId(3));
        let held = Request::Held { broker_epoch: BrokerEpoch(1), held: Vec::new() };
        touch.hear(follower, &held);
        touch.hear(other, &Request::ProducerIds { broker_id: other, broker_epoch: BrokerEpoch(1) });
        assert_eq!([follower, other].map(|id| touch.is_silent(id)), [false, true]);
        touch.hear_of_death(other);
        assert!(!touch.is_silent(other), "its next process has to be let in first");
    }
}
