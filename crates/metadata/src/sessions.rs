//! Which brokers the metadata leader takes for dead.
//!
//! Only the metadata leader knows, and a new one gives everybody a fresh session, but for those
//! whose process has ended, and for the leader before it if nobody heard that one any more.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use tidelog_types::{BrokerEpoch, BrokerId};

use crate::{
    control::cluster::{RegisterBrokerRequest, id_is_taken},
    controller::{Controller, ControllerResult},
    error::ControllerError,
    image::ClusterImage,
};

/// When each broker was last heard of, as time that this node ran.
///
/// While this node was paused it heard of nobody, so that time counts against nobody: between two
/// calls passes at most the time between two checks, whatever the clock says.
///
/// There are two kinds of life. A *sign* is traffic to and from a node, and there are many a
/// second. A *heartbeat* says that its broker works too, so it may take longer.
#[derive(Debug, Clone)]
pub struct BrokerSessions {
    me: BrokerId,
    length: Duration,
    /// How long a node may give no sign.
    silence_max: Duration,
    check_interval: Duration,
    called_at: Duration,
    ran_for: Duration,
    sessions: BTreeMap<BrokerId, Session>,
    /// Most brokers fell silent together: none is fenced for silence until then.
    mass_silence_until: Option<Duration>,
    /// The last long interval in which this node didn't run, by the caller's clock.
    last_pause: Option<Range<Duration>>,
}

/// One broker's session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Session {
    /// When its last heartbeat came.
    heard_at: Duration,
    /// Whether anything came from it since this node leads.
    is_heard: bool,
    /// When it counts as silent, unless it gives another sign; `None` before the first one.
    silent_at: Option<Duration>,
    has_died: bool,
    /// A new process waits for its registration, and sends no heartbeats until then.
    is_registering: bool,
    /// The metadata index at which it is stuck behind the controller, and since when.
    stuck_at: Option<(u64, Duration)>,
}

impl Session {
    fn new(heard_at: Duration) -> Session {
        Session {
            heard_at,
            is_heard: false,
            silent_at: None,
            has_died: false,
            is_registering: false,
            stuck_at: None,
        }
    }
}

/// Why a broker is taken for dead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Death {
    /// Its process has ended.
    Ended,
    /// The link to it has been down for too long, in one direction or both.
    Silent,
    /// It sent no heartbeat for a whole session.
    Expired,
    /// It sends heartbeats, but its metadata is behind and makes no progress.
    Stale,
}

impl BrokerSessions {
    /// The sessions of a metadata leader that begins to lead now, and will ask for those that
    /// [expired](BrokerSessions::expired) once in each interval. `now` is the time since some fixed
    /// moment of this process.
    #[must_use]
    pub fn new(
        me: BrokerId,
        length: Duration,
        check_interval: Duration,
        now: Duration,
    ) -> BrokerSessions {
        assert!(check_interval < length, "a session would end between two checks");
        BrokerSessions {
            me,
            length,
            silence_max: length,
            check_interval,
            called_at: now,
            ran_for: Duration::ZERO,
            sessions: BTreeMap::new(),
            mass_silence_until: None,
            last_pause: None,
        }
    }

    /// Nodes may give no sign for so long from now on.
    pub fn set_silence_max(&mut self, silence_max: Duration) {
        self.silence_max = silence_max;
    }

    /// Plans the [registration](Controller::register_broker) of another broker, unless its id may
    /// be in use elsewhere: a broker that has just started is fenced and yet alive, and whoever got
    /// its id for another directory would have its partitions taken for lost.
    pub fn register(
        &mut self,
        controller: &Controller,
        request: &RegisterBrokerRequest,
        own: &RegisterBrokerRequest,
        now: Duration,
    ) -> ControllerResult<Result<BrokerEpoch, ControllerError>> {
        self.run_until(now);
        let known = controller.image().cluster().broker(request.broker_id);
        let elsewhere = known.filter(|known| known.directories != request.directories);
        if let Some(holder) = elsewhere.filter(|holder| self.may_be_alive(holder.broker_id)) {
            return ControllerResult::unchanged(Err(id_is_taken(request, &holder.endpoints)));
        }
        let planned = controller.register_broker(request, own);
        if planned.response.is_ok() {
            let session = Session { is_heard: true, ..Session::new(self.ran_for) };
            self.sessions.insert(request.broker_id, session);
        }
        planned
    }

    /// A broker sent a heartbeat for its present registration.
    pub fn on_heartbeat(&mut self, broker_id: BrokerId, now: Duration) {
        self.run_until(now);
        let heard_at = self.ran_for;
        let session = self.session(broker_id);
        (session.heard_at, session.is_heard, session.has_died) = (heard_at, true, false);
    }

    /// A heartbeat said how far a broker's metadata is. `None`: it has everything committed.
    pub fn on_metadata_lag(&mut self, broker_id: BrokerId, behind_at: Option<u64>) {
        let session = self.session(broker_id);
        if session.stuck_at.map(|(index, _)| index) != behind_at {
            session.stuck_at = behind_at.map(|index| (index, session.heard_at));
        }
    }

    /// The links to and from a broker's node have both carried something.
    pub fn on_sign(&mut self, broker_id: BrokerId, now: Duration) {
        self.run_until(now);
        self.expect_sign(broker_id);
        self.session(broker_id).is_heard = true;
    }

    /// A broker's node was connected once, so it should give a sign soon.
    pub fn expect_sign(&mut self, broker_id: BrokerId) {
        let silent_at = self.ran_for + self.silence_max;
        self.session(broker_id).silent_at = Some(silent_at);
    }

    /// A broker asks to be registered, so its node is alive.
    pub fn on_arrival(&mut self, broker_id: BrokerId) {
        let session = self.session(broker_id);
        (session.is_heard, session.is_registering) = (true, true);
    }

    /// A broker's process has ended. If that was a mistake, its next heartbeat says so.
    pub fn on_death(&mut self, broker_id: BrokerId) {
        self.session(broker_id).has_died = true;
    }

    /// This broker was the previous controller, and had been silent for so long when this one was
    /// elected. It has what is left of the same timeout, and at least half of it.
    pub fn on_replaced(&mut self, broker_id: BrokerId, silent_for: Duration) {
        let silent_at = self.ran_for + self.silence_max - silent_for.min(self.silence_max / 2);
        self.session(broker_id).silent_at = Some(silent_at);
    }

    /// For how long another controller may have been active unnoticed because this node was paused.
    /// Zero once it has run long enough since to learn of a successor.
    pub fn unconfirmed_for(&mut self, now: Duration) -> Duration {
        self.run_until(now);
        let recent = self.last_pause.as_ref().filter(|it| now < it.end + self.silence_max / 8);
        recent.map_or(Duration::ZERO, |pause| now.saturating_sub(pause.start))
    }

    /// Whether fencing is being delayed because most brokers fell silent together.
    #[must_use]
    pub fn is_mass_silence(&self) -> bool {
        self.mass_silence_until.is_some_and(|until| self.ran_for <= until)
    }

    /// Whether every other broker that isn't fenced is known to live. Until then a replica must not
    /// leave an ISR to one that may be dead: nobody would be complete any more.
    #[must_use]
    pub fn has_heard_all(&self, but: BrokerId, cluster: &ClusterImage) -> bool {
        let is_heard = |id| self.sessions.get(&id).is_some_and(|session| session.is_heard);
        let mut others = cluster.alive().map(|broker| broker.broker_id);
        others.all(|id| id == but || id == self.me || is_heard(id))
    }

    /// Whether a broker was heard of so recently that it cannot have been gone for long.
    #[must_use]
    pub fn is_in_touch(&self, broker_id: BrokerId) -> bool {
        let session = self.sessions.get(&broker_id);
        let is_heard = |session: &Session| self.ran_for - session.heard_at < self.length / 2;
        broker_id == self.me
            || session.is_some_and(|session| is_heard(session) && self.death(session).is_none())
    }

    /// The brokers to fence, with their epochs: those that are not yet and count as dead. They are
    /// named again until the cluster says that they are fenced.
    ///
    /// Silence may be the controller's own fault. So it counts only while a majority of voters
    /// responds, which it last did `quorum_age` ago, and one timeout later if most brokers fell
    /// silent together.
    ///
    /// Whoever asks has taken every heartbeat that had arrived before.
    pub fn expired(
        &mut self,
        now: Duration,
        cluster: &ClusterImage,
        quorum_age: Duration,
    ) -> Vec<(BrokerId, BrokerEpoch, Death)> {
        self.run_until(now);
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
        if self.is_mass_silence() || quorum_age > self.silence_max / 2 {
            expired.retain(|(.., death)| *death == Death::Ended);
        }
        expired
    }

    /// Whether more than half of the unfenced brokers have used up half of a timeout. Brokers that
    /// fall silent together don't expire in the same check.
    fn are_most_silent(&self, cluster: &ClusterImage) -> bool {
        let is_overdue = |session: &&Session| {
            session.silent_at.is_some_and(|at| self.ran_for + self.silence_max / 2 > at)
                || !session.is_registering && self.ran_for - session.heard_at > self.length / 2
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
        } else if self.ran_for - session.heard_at > self.length {
            Some(Death::Expired)
        } else {
            // Applying metadata needs a disk, so it gets more time than the network.
            let stuck_max = self.length.max(self.silence_max * 2);
            let is_stale = |(_, since): (u64, Duration)| session.heard_at - since > stuck_max;
            session.stuck_at.is_some_and(is_stale).then_some(Death::Stale)
        }
    }

    /// Whoever wasn't heard of yet has a fresh session.
    fn session(&mut self, broker_id: BrokerId) -> &mut Session {
        self.sessions.entry(broker_id).or_insert(Session::new(self.ran_for))
    }

    /// An earlier metadata leader may have heard of it just before this one began to lead.
    fn may_be_alive(&self, broker_id: BrokerId) -> bool {
        let session = self.sessions.get(&broker_id);
        let heard_at = session.map(|session| session.heard_at).unwrap_or_default();
        self.ran_for - heard_at <= self.length
    }

    fn run_until(&mut self, now: Duration) {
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
    use crate::controller_test::{ControllerTest, registration_from, topic};

    const TWO: BrokerId = BrokerId(2);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Broker 1 leads the metadata of three brokers.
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
    fn time_in_which_the_metadata_leader_did_not_run_counts_against_nobody() {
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
        assert_eq!(test.image.topics().lost().count(), 0);
        run(&mut sessions, &test, 9500, 12_300, &[]);
        assert_eq!(register(&mut sessions, &mut test, 1, 12_300), taken);
        assert_eq!(register(&mut sessions, &mut test, 1, 12_400), Ok(()), "it is gone");
        assert_eq!(test.image.topics().lost().count(), 1);
    }

    #[test]
    fn a_broker_is_in_touch_for_half_a_session() {
        let (test, mut sessions) = three();
        let heard = [TWO, BrokerId(3)];
        assert!(!sessions.is_in_touch(TWO), "nobody was heard of yet");
        run(&mut sessions, &test, 0, 1000, &heard);
        let in_touch =
            |sessions: &BrokerSessions| [1, 2, 3].map(|id| sessions.is_in_touch(BrokerId(id)));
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
        assert!(!sessions.is_in_touch(TWO));
        test.fence(2).expect("its present registration");
        sessions.on_heartbeat(TWO, ms(50));
        test.unfence(2).expect("its present registration");
        assert_eq!(deaths(&mut sessions, &test, 100), [], "it was a mistake");

        sessions.on_sign(three, ms(200));
        for now in [300, 400, 500] {
            sessions.on_heartbeat(three, ms(now));
            assert_eq!(deaths(&mut sessions, &test, now), []);
        }
        assert_eq!(deaths(&mut sessions, &test, 600), [(three, Death::Silent)]);
        sessions.on_sign(three, ms(650));
        assert_eq!(deaths(&mut sessions, &test, 700), []);
    }

    #[test]
    fn the_previous_controller_may_be_silent_for_as_long_as_any_broker() {
        for (silent_for, last_unfenced) in [(0, 1500), (200, 1300), (60_000, 700)] {
            let (test, mut sessions) = three();
            sessions.set_silence_max(ms(1500));
            sessions.on_replaced(TWO, ms(silent_for));
            assert!(!sessions.has_heard_all(TWO, test.image.cluster()));
            assert_eq!(run(&mut sessions, &test, 0, last_unfenced, &[BrokerId(3)]), []);
            let next = last_unfenced + 100;
            assert_eq!(run(&mut sessions, &test, next, next, &[BrokerId(3)]), [TWO]);
            assert!(sessions.has_heard_all(TWO, test.image.cluster()));
        }
    }

    /// Broker 1 is the controller of five. Returns when it first fences brokers, and which. Each
    /// broker of `silent` gives its last sign at the time beside it.
    fn first_fenced(silent: &[(i32, u64)], quorum_age: u64) -> Option<(u64, Vec<i32>)> {
        let test = ControllerTest::with_brokers(5);
        let mut sessions = BrokerSessions::new(BrokerId(1), ms(3000), ms(100), ms(0));
        sessions.set_silence_max(ms(1500));
        (0..10_000).step_by(100).find_map(|now| {
            for id in (2..=5).filter(|id| !silent.iter().any(|it| it.0 == *id && it.1 < now)) {
                sessions.on_sign(BrokerId(id), ms(now));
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
        sessions.expect_sign(BrokerId(3));
        sessions.on_arrival(TWO);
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
    fn a_controller_that_was_paused_is_unconfirmed_until_it_could_know_of_a_successor() {
        let (_, mut sessions) = three();
        sessions.set_silence_max(ms(1500));
        let unconfirmed = [100, 2100, 2200, 2300].map(|now| sessions.unconfirmed_for(ms(now)));
        assert_eq!(unconfirmed, [0, 2000, 2100, 0].map(ms));
    }

    #[test]
    fn a_clock_that_stands_or_goes_back_ends_no_session() {
        let (test, mut sessions) = three();
        for now in [500, 400, 500, 0, 500] {
            assert_eq!(sessions.expired(ms(now), test.image.cluster(), ms(0)), []);
        }
        assert_eq!(sessions.ran_for, ms(100));
    }
}
