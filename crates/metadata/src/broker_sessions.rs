//! Broker liveness tracking, from which the active controller decides which brokers to fence.
//!
//! Only the active controller has this state. A new controller gives every broker a fresh session,
//! except for brokers whose process has ended, and for the previous controller if it had gone
//! silent.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use tidelog_types::{BrokerEpoch, BrokerId};

use crate::{
    control::broker_registration::{RegisterBrokerRequest, id_is_taken},
    controller::{Controller, ControllerResult},
    error::ControllerError,
    image::{BrokerRegistration, ClusterImage},
};

/// The number of heartbeats that a broker must miss before its copy may replace it.
const HEARTBEATS_MISSED_MIN: u32 = 10;

/// The time of each broker's last contact, measured in this node's running time.
///
/// Time during which this node was paused doesn't count against any broker: at most one check
/// interval elapses between two calls, regardless of the clock.
///
/// There are two liveness signals. *Link activity* is traffic to and from a node, and occurs many
/// times a second. A *heartbeat* shows that the node's broker works too, and has a longer timeout.
#[derive(Debug, Clone)]
pub struct BrokerSessions {
    me: BrokerId,
    session_timeout: Duration,
    /// The maximum time that a node may go without link activity.
    silence_max: Duration,
    heartbeat_interval: Duration,
    check_interval: Duration,
    called_at: Duration,
    ran_for: Duration,
    sessions: BTreeMap<BrokerId, Session>,
    /// If most brokers fell silent together, the time until which none is fenced for silence.
    mass_silence_until: Option<Duration>,
    /// The last long interval in which this node didn't run, by the caller's clock.
    last_pause: Option<Range<Duration>>,
}

/// One broker's session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Session {
    /// The time of the broker's last heartbeat.
    heartbeat_at: Duration,
    /// Whether this controller has received anything from the broker since it became active.
    has_contact: bool,
    /// When the broker counts as silent unless there is more link activity. `None` before the first
    /// activity.
    silent_at: Option<Duration>,
    has_died: bool,
    /// Whether a new broker process is waiting for its registration. It sends no heartbeats until
    /// then.
    is_registering: bool,
    /// The metadata index at which the broker is stuck behind the controller, and since when.
    stuck_at: Option<(u64, Duration)>,
}

impl Session {
    fn new(heartbeat_at: Duration) -> Session {
        Session {
            heartbeat_at,
            has_contact: false,
            silent_at: None,
            has_died: false,
            is_registering: false,
            stuck_at: None,
        }
    }
}

/// The reason why a broker is considered dead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Death {
    /// The broker's process has exited.
    Ended,
    /// The link to the broker has been down for too long, in one direction or both.
    Silent,
    /// The broker sent no heartbeat for a whole session timeout.
    Expired,
    /// The broker sends heartbeats, but its metadata is behind and makes no progress.
    Stale,
}

/// How a broker's links limit the lease that its heartbeat renews.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LeaseLimit {
    /// By how much the lease is shortened, so that it ends before the broker counts as silent.
    pub shortened_by: Duration,
    /// Whether the broker is about to be fenced, and must stop serving as a leader.
    pub is_revoked: bool,
}

impl BrokerSessions {
    /// Creates the sessions of a newly active controller, which must call
    /// [`BrokerSessions::expired`] once per check interval. `now` is the monotonic time of this
    /// process.
    #[must_use]
    pub fn new(
        me: BrokerId,
        session_timeout: Duration,
        check_interval: Duration,
        now: Duration,
    ) -> BrokerSessions {
        assert!(
            check_interval < session_timeout,
            "check interval {check_interval:?} is not below the broker session timeout \
             {session_timeout:?}"
        );
        BrokerSessions {
            me,
            session_timeout,
            silence_max: session_timeout,
            heartbeat_interval: session_timeout,
            check_interval,
            called_at: now,
            ran_for: Duration::ZERO,
            sessions: BTreeMap::new(),
            mass_silence_until: None,
            last_pause: None,
        }
    }

    /// Sets the maximum time that a node may go without link activity.
    pub fn set_silence_max(&mut self, silence_max: Duration) {
        self.silence_max = silence_max;
    }

    /// Sets the interval at which brokers send their heartbeats.
    pub fn set_heartbeat_interval(&mut self, heartbeat_interval: Duration) {
        self.heartbeat_interval = heartbeat_interval;
    }

    /// Plans the [registration](Controller::register_broker) of another broker, unless its id may
    /// be in use with another data directory, such as the original of a copy. A broker that has
    /// just started is fenced but alive, and giving its id to another directory would mark its
    /// replicas as lost.
    pub fn register(
        &mut self,
        controller: &Controller,
        request: &RegisterBrokerRequest,
        own: &RegisterBrokerRequest,
        now: Duration,
    ) -> ControllerResult<Result<BrokerEpoch, ControllerError>> {
        self.advance_clock(now);
        let known = controller.image().cluster().broker(request.broker_id);
        let is_taken = |holder: &&BrokerRegistration| {
            let is_elsewhere = holder.directories != request.directories;
            (is_elsewhere && self.may_be_alive(holder.broker_id))
                || (holder.is_replaced_by_copy(request) && self.is_running(holder))
        };
        if let Some(holder) = known.map(|known| &**known).filter(is_taken) {
            return ControllerResult::unchanged(Err(id_is_taken(request, &holder.endpoints)));
        }
        let planned = controller.register_broker(request, own);
        if planned.response.is_ok() {
            let session = Session { has_contact: true, ..Session::new(self.ran_for) };
            self.sessions.insert(request.broker_id, session);
        }
        planned
    }

    /// Records a heartbeat for a broker's current registration.
    pub fn on_heartbeat(&mut self, broker_id: BrokerId, now: Duration) {
        self.advance_clock(now);
        let heard_at = self.ran_for;
        let session = self.session(broker_id);
        (session.heartbeat_at, session.has_contact, session.has_died) = (heard_at, true, false);
    }

    /// Records the metadata index from a lagging broker's heartbeat. `None` means that the broker
    /// has all committed metadata.
    pub fn on_metadata_lag(&mut self, broker_id: BrokerId, behind_at: Option<u64>) {
        let session = self.session(broker_id);
        if session.stuck_at.map(|(index, _)| index) != behind_at {
            session.stuck_at = behind_at.map(|index| (index, session.heartbeat_at));
        }
    }

    /// Records that the links to and from a broker's node have both carried traffic.
    pub fn on_link_activity(&mut self, broker_id: BrokerId, now: Duration) {
        self.advance_clock(now);
        self.expect_link_activity(broker_id);
        self.session(broker_id).has_contact = true;
    }

    /// Starts the silence timeout for a broker whose node has been connected before.
    pub fn expect_link_activity(&mut self, broker_id: BrokerId) {
        let silent_at = self.ran_for + self.silence_max;
        self.session(broker_id).silent_at = Some(silent_at);
    }

    /// Restarts the silence timeout of a broker that is being unfenced, which gets a whole lease.
    pub fn on_unfenced(&mut self, broker_id: BrokerId) {
        if self.session(broker_id).silent_at.is_some() {
            self.expect_link_activity(broker_id);
        }
    }

    /// Records a broker's registration request, which shows that its node is alive.
    pub fn on_registration_request(&mut self, broker_id: BrokerId) {
        let session = self.session(broker_id);
        (session.has_contact, session.is_registering) = (true, true);
    }

    /// Records that a broker's process has exited. A later heartbeat clears this if it was a false
    /// alarm.
    pub fn on_death(&mut self, broker_id: BrokerId) {
        self.session(broker_id).has_died = true;
    }

    /// Records that the previous controller had been silent for `silent_for` when this one was
    /// elected. Its broker gets the rest of the silence timeout, and at least half of it.
    pub fn on_replaced(&mut self, broker_id: BrokerId, silent_for: Duration) {
        let silent_at = self.ran_for + self.silence_max - silent_for.min(self.silence_max / 2);
        self.session(broker_id).silent_at = Some(silent_at);
    }

    /// Returns how long another controller may have been active unnoticed while this node was
    /// paused. Returns zero once this node has run long enough to learn of a successor.
    pub fn unconfirmed_for(&mut self, now: Duration) -> Duration {
        self.advance_clock(now);
        let recent = self.last_pause.as_ref().filter(|it| now < it.end + self.silence_max / 8);
        recent.map_or(Duration::ZERO, |pause| now.saturating_sub(pause.start))
    }

    /// Returns the limit of a broker's lease, which otherwise lasts five sixths of the silence
    /// timeout. Heartbeats still arrive while only this controller's connections to it are down.
    ///
    /// Its followers may still fetch too, and then it would serve beyond the end of its lease. So
    /// the heartbeat at that end revokes the lease, unless silence doesn't count at the moment.
    #[must_use]
    pub fn lease_limit(
        &self,
        broker_id: BrokerId,
        cluster: &ClusterImage,
        quorum_age: Duration,
    ) -> LeaseLimit {
        let silent_at = self.sessions.get(&broker_id).and_then(|session| session.silent_at);
        let Some(silent_at) = silent_at else { return LeaseLimit::default() };
        let left = silent_at.saturating_sub(self.ran_for);
        LeaseLimit {
            // Half of the last sixth allows for the usual gaps between two messages.
            shortened_by: self.silence_max.saturating_sub(left + self.silence_max / 12),
            is_revoked: left <= self.silence_max / 6
                && self.has_quorum(quorum_age)
                && !self.are_most_silent(cluster),
        }
    }

    /// Whether fencing is being delayed because most brokers fell silent together.
    #[must_use]
    pub fn is_mass_silence(&self) -> bool {
        self.mass_silence_until.is_some_and(|until| self.ran_for <= until)
    }

    /// Returns whether every unfenced broker except `but` has contacted this controller. Until
    /// then, a replica must not leave an ISR whose remaining members may be dead, or no complete
    /// replica would be left.
    #[must_use]
    pub fn has_contact_with_all(&self, but: BrokerId, cluster: &ClusterImage) -> bool {
        let is_heard = |id| self.sessions.get(&id).is_some_and(|session| session.has_contact);
        let mut others = cluster.alive().map(|broker| broker.broker_id);
        others.all(|id| id == but || id == self.me || is_heard(id))
    }

    /// Returns whether a broker sent a heartbeat within half a session timeout and is not
    /// considered dead.
    #[must_use]
    pub fn is_responsive(&self, broker_id: BrokerId) -> bool {
        let session = self.sessions.get(&broker_id);
        let is_heard =
            |session: &Session| self.ran_for - session.heartbeat_at < self.session_timeout / 2;
        broker_id == self.me
            || session.is_some_and(|session| is_heard(session) && self.death(session).is_none())
    }

    /// Returns the unfenced brokers that are considered dead, with their epochs. They are returned
    /// again until the image shows them as fenced.
    ///
    /// Silence may be the controller's own fault. So it counts only while a majority of voters
    /// responds, which it last did `quorum_age` ago, and one timeout later if most brokers fell
    /// silent together.
    ///
    /// The caller must first process every heartbeat that has arrived.
    pub fn expired(
        &mut self,
        now: Duration,
        cluster: &ClusterImage,
        quorum_age: Duration,
    ) -> Vec<(BrokerId, BrokerEpoch, Death)> {
        self.advance_clock(now);
        self.sessions.retain(|id, _| cluster.broker(*id).is_some());
        let mut expired = Vec::new();
        let me = self.me;
        for broker in cluster.alive().filter(|broker| broker.broker_id != me) {
            let session = *self.session(broker.broker_id);
            let death = self.death(&session);
            expired.extend(death.map(|death| (broker.broker_id, broker.broker_epoch, death)));
        }
        if expired.iter().all(|(.., death)| *death == Death::Ended) {
            self.mass_silence_until = None;
        } else if self.mass_silence_until.is_none() && self.are_most_silent(cluster) {
            self.mass_silence_until = Some(self.ran_for + self.silence_max);
        }
        if self.is_mass_silence() || !self.has_quorum(quorum_age) {
            expired.retain(|(.., death)| *death == Death::Ended);
        }
        expired
    }

    fn has_quorum(&self, quorum_age: Duration) -> bool {
        quorum_age <= self.silence_max / 2
    }

    /// Whether more than half of the unfenced brokers have used up half of a timeout. Brokers that
    /// fall silent together don't expire in the same check.
    fn are_most_silent(&self, cluster: &ClusterImage) -> bool {
        let is_overdue = |session: &&Session| {
            session.silent_at.is_some_and(|at| self.ran_for + self.silence_max / 2 > at)
                || !session.is_registering
                    && self.ran_for - session.heartbeat_at > self.session_timeout / 2
        };
        let others = cluster.alive().filter(|broker| broker.broker_id != self.me);
        let sessions = others.filter_map(|broker| self.sessions.get(&broker.broker_id));
        let silent = sessions.filter(|session| !session.has_died).filter(is_overdue).count();
        silent * 2 > cluster.alive().count()
    }

    fn death(&self, session: &Session) -> Option<Death> {
        if session.has_died {
            Some(Death::Ended)
        } else if session.silent_at.is_some_and(|at| self.ran_for > at) {
            Some(Death::Silent)
        } else if self.ran_for - session.heartbeat_at > self.session_timeout {
            Some(Death::Expired)
        } else {
            // Applying metadata needs a disk, so it gets more time than the network.
            let stuck_max = self.session_timeout.max(self.silence_max * 2);
            let is_stale = |(_, since): (u64, Duration)| session.heartbeat_at - since > stuck_max;
            session.stuck_at.is_some_and(is_stale).then_some(Death::Stale)
        }
    }

    /// Returns a broker's session, and starts a fresh one if it has none.
    fn session(&mut self, broker_id: BrokerId) -> &mut Session {
        self.sessions.entry(broker_id).or_insert(Session::new(self.ran_for))
    }

    /// Returns whether a broker's session may still be running. A previous controller may have had
    /// a heartbeat just before this one became active.
    fn may_be_alive(&self, broker_id: BrokerId) -> bool {
        let session = self.sessions.get(&broker_id);
        let heard_at = session.map(|session| session.heartbeat_at).unwrap_or_default();
        self.ran_for - heard_at <= self.session_timeout
    }

    /// Returns whether a broker's process may still run. A new controller that gets no heartbeat
    /// doesn't wait for a whole session, which may be long.
    fn is_running(&self, broker: &BrokerRegistration) -> bool {
        let session = self.sessions.get(&broker.broker_id).copied();
        let session = session.unwrap_or_else(|| Session::new(Duration::ZERO));
        let wait = self.session_timeout.min(self.heartbeat_interval * HEARTBEATS_MISSED_MIN);
        let is_silent = self.ran_for - session.heartbeat_at > wait;
        (!broker.fenced || session.has_contact) && !session.has_died && !is_silent
    }

    fn advance_clock(&mut self, now: Duration) {
        let passed = now.saturating_sub(self.called_at);
        if passed > self.silence_max / 4 {
            self.last_pause = Some(self.called_at..now);
        }
        self.ran_for += passed.min(self.check_interval);
        self.called_at = self.called_at.max(now);
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::ErrorCode;

    use super::*;
    use crate::test_controller::{ControllerTest, registration_from, topic};

    const TWO: BrokerId = BrokerId(2);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Builds a cluster of three brokers, with broker 1 as the controller.
    fn three() -> (ControllerTest, BrokerSessions) {
        let test = ControllerTest::with_brokers(3);
        (test, BrokerSessions::new(BrokerId(1), ms(3000), ms(100), ms(0)))
    }

    /// Checks every 100 ms; brokers in `heard` send a heartbeat each time.
    fn run(
        sessions: &mut BrokerSessions,
        test: &ControllerTest,
        from: u64,
        to: u64,
        heard: &[BrokerId],
    ) -> Vec<BrokerId> {
        let mut expired = Vec::new();
        for now in (from..=to).step_by(100) {
            heard.iter().for_each(|id| sessions.on_heartbeat(*id, ms(now)));
            let ids = sessions.expired(ms(now), test.image.cluster(), ms(0));
            expired = ids.into_iter().map(|(id, ..)| id).collect();
        }
        expired
    }

    #[test]
    fn a_broker_that_is_silent_for_longer_than_a_session_expires_until_it_is_fenced() {
        let (mut test, mut sessions) = three();
        assert_eq!(run(&mut sessions, &test, 0, 3000, &[TWO]), [], "a fresh session for everybody");
        assert_eq!(run(&mut sessions, &test, 3100, 9000, &[TWO]), [BrokerId(3)]);
        test.fence(3).expect("its present registration");
        assert_eq!(run(&mut sessions, &test, 9100, 9200, &[TWO]), []);
        test.unfence(3).expect("its present registration");
        assert_eq!(run(&mut sessions, &test, 9300, 9300, &[BrokerId(3), TWO]), []);
    }

    #[test]
    fn a_pause_of_the_controller_expires_no_session() {
        let (test, mut sessions) = three();
        assert_eq!(run(&mut sessions, &test, 0, 1000, &[]), []);
        assert_eq!(
            sessions.expired(ms(61_000), test.image.cluster(), ms(0)),
            [],
            "paused for a minute"
        );
        assert_eq!(run(&mut sessions, &test, 61_100, 62_800, &[TWO]), []);
        assert_eq!(run(&mut sessions, &test, 62_900, 63_000, &[TWO]), [BrokerId(3)]);
    }

    #[test]
    fn a_broker_that_has_just_started_keeps_its_id_and_its_partitions() {
        let (mut test, mut sessions) = three();
        test.create(&[topic("one", 3, 1)]);
        let register = |sessions: &mut BrokerSessions, test: &mut ControllerTest, disk, now| {
            let request = registration_from(2, 2 + disk, disk);
            let planned = sessions.register(&test.controller, &request, &test.own, ms(now));
            test.play(planned).map(|_| ()).map_err(|error| error.error_code())
        };
        let taken = Err(ErrorCode::DuplicateBrokerRegistration);
        run(&mut sessions, &test, 0, 9000, &[]);
        assert_eq!(register(&mut sessions, &mut test, 0, 9100), Ok(()), "the same directory");
        assert_eq!(register(&mut sessions, &mut test, 1, 9200), taken);
        sessions = BrokerSessions::new(BrokerId(1), ms(3000), ms(100), ms(9300));
        assert_eq!(register(&mut sessions, &mut test, 1, 9400), taken, "a new metadata leader");
        assert_eq!(test.image.topics().lost_partitions().count(), 0);
        run(&mut sessions, &test, 9500, 12_300, &[]);
        assert_eq!(register(&mut sessions, &mut test, 1, 12_300), taken);
        assert_eq!(register(&mut sessions, &mut test, 1, 12_400), Ok(()), "it is gone");
        assert_eq!(test.image.topics().lost_partitions().count(), 1);
    }

    #[test]
    fn a_copy_replaces_only_a_dead_original() {
        let (mut test, mut sessions) = three();
        test.join(2, 2, 0).expect("a valid registration, with a Raft id");
        test.unfence(2).expect("its present registration");
        let restarted = registration_from(2, 7, 0);
        let copy = RegisterBrokerRequest { raft_id: restarted.raft_id + 1000, ..restarted };
        let is_accepted = |sessions: &mut BrokerSessions, test: &ControllerTest| {
            sessions.register(&test.controller, &copy, &test.own, ms(1000)).response.is_ok()
        };
        run(&mut sessions, &test, 0, 1000, &[TWO]);
        assert!(!is_accepted(&mut sessions, &test));
        test.fence(2).expect("its present registration");
        assert!(!is_accepted(&mut sessions, &test), "the original still sends heartbeats");
        sessions.on_death(TWO);
        assert!(is_accepted(&mut sessions, &test));
    }

    #[test]
    fn a_copy_waits_for_ten_heartbeats_or_for_the_end_of_the_session() {
        for (heartbeat_interval, wait) in [(500, 5000), (8000, 60_000)] {
            let mut test = ControllerTest::with_brokers(3);
            test.join(2, 2, 0).expect("a valid registration, with a Raft id");
            test.unfence(2).expect("its present registration");
            let mut sessions = BrokerSessions::new(BrokerId(1), ms(60_000), ms(100), ms(0));
            sessions.set_heartbeat_interval(ms(heartbeat_interval));
            sessions.on_heartbeat(TWO, ms(0));
            let restarted = registration_from(2, 7, 0);
            let copy = RegisterBrokerRequest { raft_id: restarted.raft_id + 1000, ..restarted };
            let accepted_at = (0..100_000).step_by(100).find(|now| {
                sessions.register(&test.controller, &copy, &test.own, ms(*now)).response.is_ok()
            });
            assert_eq!(accepted_at, Some(wait + 100), "heartbeats every {heartbeat_interval} ms");
        }
    }

    #[test]
    fn a_broker_is_responsive_for_half_a_session() {
        let (test, mut sessions) = three();
        let heard = [TWO, BrokerId(3)];
        assert!(!sessions.is_responsive(TWO), "nobody was heard of yet");
        run(&mut sessions, &test, 0, 1000, &heard);
        let in_touch =
            |sessions: &BrokerSessions| [1, 2, 3].map(|id| sessions.is_responsive(BrokerId(id)));
        run(&mut sessions, &test, 1100, 2400, &[TWO]);
        assert_eq!(in_touch(&sessions), [true; 3]);
        run(&mut sessions, &test, 2500, 2500, &[TWO]);
        assert_eq!(in_touch(&sessions), [true, true, false]);
    }

    #[test]
    fn a_broker_that_died_or_is_silent_expires_long_before_its_session() {
        let (mut test, mut sessions) = three();
        let three = BrokerId(3);
        let deaths = |sessions: &mut BrokerSessions, test: &ControllerTest, now| {
            let expired = sessions.expired(ms(now), test.image.cluster(), ms(0));
            expired.into_iter().map(|(id, _, death)| (id, death)).collect::<Vec<_>>()
        };
        sessions.set_silence_max(ms(300));
        sessions.on_death(TWO);
        assert_eq!(deaths(&mut sessions, &test, 0), [(TWO, Death::Ended)]);
        assert!(!sessions.is_responsive(TWO));
        test.fence(2).expect("its present registration");
        sessions.on_heartbeat(TWO, ms(50));
        test.unfence(2).expect("its present registration");
        assert_eq!(deaths(&mut sessions, &test, 100), [], "it was a mistake");

        sessions.on_link_activity(three, ms(200));
        for now in [300, 400, 500] {
            sessions.on_heartbeat(three, ms(now));
            assert_eq!(deaths(&mut sessions, &test, now), []);
        }
        assert_eq!(deaths(&mut sessions, &test, 600), [(three, Death::Silent)]);
        sessions.on_link_activity(three, ms(650));
        assert_eq!(deaths(&mut sessions, &test, 700), []);
    }

    #[test]
    fn the_previous_controller_may_be_silent_for_as_long_as_any_broker() {
        for (silent_for, last_unfenced) in [(0, 1500), (200, 1300), (60_000, 700)] {
            let (test, mut sessions) = three();
            sessions.set_silence_max(ms(1500));
            sessions.on_replaced(TWO, ms(silent_for));
            assert!(!sessions.has_contact_with_all(TWO, test.image.cluster()));
            assert_eq!(run(&mut sessions, &test, 0, last_unfenced, &[BrokerId(3)]), []);
            let next = last_unfenced + 100;
            assert_eq!(run(&mut sessions, &test, next, next, &[BrokerId(3)]), [TWO]);
            assert!(sessions.has_contact_with_all(TWO, test.image.cluster()));
        }
    }

    /// Returns when the controller of five brokers first fences any, and which. Each broker in
    /// `silent` has its last link activity at the given time.
    fn first_fenced(silent: &[(i32, u64)], quorum_age: u64) -> Option<(u64, Vec<i32>)> {
        let test = ControllerTest::with_brokers(5);
        let mut sessions = BrokerSessions::new(BrokerId(1), ms(3000), ms(100), ms(0));
        sessions.set_silence_max(ms(1500));
        (0..10_000).step_by(100).find_map(|now| {
            for id in (2..=5).filter(|id| !silent.iter().any(|it| it.0 == *id && it.1 < now)) {
                sessions.on_link_activity(BrokerId(id), ms(now));
                sessions.on_heartbeat(BrokerId(id), ms(now));
            }
            let expired = sessions.expired(ms(now), test.image.cluster(), ms(quorum_age));
            (!expired.is_empty()).then(|| (now, expired.iter().map(|(id, ..)| id.0).collect()))
        })
    }

    #[test]
    fn most_brokers_are_fenced_only_one_timeout_later_in_one_batch_and_with_a_quorum() {
        let most = [(3, 0), (4, 200), (5, 400)];
        assert_eq!(first_fenced(&most[..2], 0), Some((1600, vec![3])));
        assert_eq!(first_fenced(&most, 0), Some((3200, vec![3, 4, 5])));
        assert_eq!(first_fenced(&most, 1000), None);
    }

    #[test]
    fn a_broker_that_waits_for_its_registration_does_not_delay_the_fencing_of_others() {
        let (test, mut sessions) = three();
        sessions.set_silence_max(ms(1500));
        sessions.expect_link_activity(BrokerId(3));
        sessions.on_registration_request(TWO);
        assert_eq!(run(&mut sessions, &test, 0, 1600, &[]), [BrokerId(3)]);
    }

    #[test]
    fn a_broker_that_sends_heartbeats_expires_only_if_its_metadata_makes_no_progress() {
        type IndexAt = fn(u64) -> Option<u64>;
        let stale = vec![Death::Stale];
        let (stuck, slow, current) = (|_| Some(7), |now| Some(now / 2000), |_| None);
        let cases: [(IndexAt, _); 3] = [(stuck, stale), (slow, Vec::new()), (current, Vec::new())];
        for (behind_at, expected) in cases {
            let (test, mut sessions) = three();
            sessions.set_silence_max(ms(1500));
            for now in (0..=3100).step_by(100) {
                assert_eq!(run(&mut sessions, &test, now, now, &[BrokerId(3)]), []);
                sessions.on_heartbeat(TWO, ms(now));
                sessions.on_metadata_lag(TWO, behind_at(now));
            }
            let expired = sessions.expired(ms(3100), test.image.cluster(), ms(0));
            assert_eq!(expired.into_iter().map(|(.., death)| death).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn a_lease_ends_and_is_revoked_before_a_broker_that_sends_heartbeats_counts_as_silent() {
        // The link to broker 2 last works at 0, and so it is fenced after 1200.
        for (now, is_third_silent, quorum_age, shortened_by, is_revoked) in [
            (100, false, 0, 0, false),
            (500, false, 0, 400, false),
            (900, false, 0, 800, false),
            (1000, false, 0, 900, true),
            (2000, false, 0, 1100, true),
            (1000, false, 700, 900, false),
            (1000, true, 0, 900, false),
        ] {
            let (test, mut sessions) = three();
            sessions.set_silence_max(ms(1200));
            sessions.on_link_activity(TWO, ms(0));
            if is_third_silent {
                sessions.on_link_activity(BrokerId(3), ms(0));
            }
            run(&mut sessions, &test, 0, now, &[TWO, BrokerId(3)]);
            let limit = sessions.lease_limit(TWO, test.image.cluster(), ms(quorum_age));
            let expected = LeaseLimit { shortened_by: ms(shortened_by), is_revoked };
            assert_eq!(limit, expected, "at {now}, {is_third_silent}, {quorum_age}");
        }
    }

    #[test]
    fn a_controller_that_was_paused_is_unconfirmed_until_it_could_know_of_a_successor() {
        let (_, mut sessions) = three();
        sessions.set_silence_max(ms(1500));
        let unconfirmed = [100, 2100, 2200, 2300].map(|now| sessions.unconfirmed_for(ms(now)));
        assert_eq!(unconfirmed, [0, 2000, 2100, 0].map(ms));
    }

    #[test]
    fn a_stalled_or_backward_clock_expires_no_session() {
        let (test, mut sessions) = three();
        for now in [500, 400, 500, 0, 500] {
            assert_eq!(sessions.expired(ms(now), test.image.cluster(), ms(0)), []);
        }
        assert_eq!(sessions.ran_for, ms(100));
    }
}
