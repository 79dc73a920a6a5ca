//! Tests of fetch sessions against a model client, and table tests of the session cache's eviction
//! policy.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use proptest::prelude::*;
use tidelog_types::Offset;

use super::*;
use crate::error::SessionError;

const EVICTION: Duration = Duration::from_secs(120);
const LIMITS: CacheLimits =
    CacheLimits { sessions_max: 2, partitions_max: 20, eviction_min: EVICTION };

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn the_session_epoch_selects_sessionless_full_or_incremental() {
    let id = SessionId(7);
    for (epoch, expected) in [
        (-1, SessionRequest::Sessionless(id)),
        (0, SessionRequest::Full(id)),
        (1, SessionRequest::Incremental(id, SessionEpoch(1))),
        (-2, SessionRequest::Incremental(id, SessionEpoch(-2))), // no session ever has this epoch
    ] {
        assert_eq!(SessionRequest::classify(7, epoch), expected);
    }
}

#[test]
fn the_session_epoch_wraps_to_one() {
    let mut session: FetchSession<u8, ()> = FetchSession::new(false);
    session.epoch = SessionEpoch(i32::MAX);
    let begun = session.begin(SessionId(1), SessionEpoch(i32::MAX), false);
    assert_eq!(begun, Ok(SessionEpoch(1)));
    assert_eq!(session.begin(SessionId(1), SessionEpoch(1), false), Ok(SessionEpoch(2)));
}

#[test]
fn a_session_accepts_only_the_next_epoch() {
    let id = SessionId(3);
    let mut session: FetchSession<u8, ()> = FetchSession::new(true);
    let wrong = |requested, current| {
        let (requested, current) = (SessionEpoch(requested), SessionEpoch(current));
        Err(SessionError::InvalidEpoch { id, requested, current })
    };
    assert_eq!(session.begin(id, SessionEpoch(2), true), wrong(2, 1));
    assert_eq!(session.begin(id, SessionEpoch(1), false), Err(SessionError::TopicIds { id }));
    let begun = session.begin(id, SessionEpoch(1), true).expect("the one that follows");
    assert!(session.is_current(begun));
    assert_eq!(session.begin(id, SessionEpoch(1), true), wrong(1, 2), "it came twice");
    assert!(session.is_current(begun), "a refused request changes nothing");
    session.begin(id, SessionEpoch(2), true).expect("the one that follows");
    assert!(!session.is_current(begun));
}

/// Returns the summary of a read that found no records.
fn empty_read(high_watermark: i64, log_start_offset: i64) -> ReadSummary {
    let (high_watermark, log_start_offset) = (Offset(high_watermark), Offset(log_start_offset));
    ReadSummary {
        has_records: false,
        high_watermark,
        log_start_offset,
        must_report: false,
        is_drained: true,
    }
}

#[test]
fn a_response_includes_only_changed_partitions() {
    let records = ReadSummary { has_records: true, is_drained: false, ..empty_read(5, 0) };
    let error = ReadSummary { must_report: true, is_drained: false, ..empty_read(-1, -1) };
    let diverging = ReadSummary { must_report: true, is_drained: false, ..empty_read(5, 0) };
    let unread = ReadSummary { is_drained: false, ..empty_read(5, 0) }; // the response was full
    for (read, expected) in [
        (empty_read(5, 0), false),
        (empty_read(6, 0), true),
        (empty_read(5, 1), true),
        (records, true),
        (error, true),
        (diverging, true),
        (unread, false),
    ] {
        let mut session: FetchSession<u8, ()> = FetchSession::new(false);
        let slot = session.add(1, ());
        assert!(session.on_response(slot, &empty_read(5, 0)), "nothing was told before");
        assert_eq!(session.dirty_len(), 0);
        session.mark_dirty(slot);
        assert_eq!(session.on_response(slot, &read), expected, "{read:?}");
        // Only a drained partition becomes idle; the others must be read again.
        assert_eq!(session.dirty_len() == 0, read.is_drained, "{read:?}");
    }
}

#[test]
fn recovery_from_an_error_is_reported() {
    let mut session: FetchSession<u8, ()> = FetchSession::new(false);
    let slot = session.add(1, ());
    session.on_response(slot, &empty_read(5, 0));
    session.mark_dirty(slot);
    let error = ReadSummary { must_report: true, is_drained: false, ..empty_read(-1, -1) };
    assert!(session.on_response(slot, &error) && session.on_response(slot, &error), "each time");
    assert!(session.on_response(slot, &empty_read(5, 0)), "as it was before the error");
}

#[test]
fn an_offset_change_seen_while_waiting_is_sent_in_the_next_response() {
    let mut session: FetchSession<u8, ()> = FetchSession::new(false);
    let slot = session.add(1, ());
    session.on_response(slot, &empty_read(5, 0));
    session.mark_dirty(slot);
    session.mark_idle_if_unchanged(slot, &empty_read(6, 0));
    assert_eq!(session.dirty_len(), 1);
    assert!(session.on_response(slot, &empty_read(6, 0)));
    assert_eq!(session.dirty_len(), 0);
}

#[test]
fn a_partition_that_returned_records_moves_to_the_end() {
    let mut session: FetchSession<u8, ()> = FetchSession::new(false);
    let slots = [1, 2, 3].map(|key| session.add(key, ()));
    let order = |session: &FetchSession<u8, ()>| -> Vec<u8> {
        session.dirty().map(|(_, key, ())| *key).collect()
    };
    let records = ReadSummary { has_records: true, is_drained: false, ..empty_read(5, 0) };
    let unread = ReadSummary { is_drained: false, ..empty_read(5, 0) };
    for expected in [[2, 3, 1], [3, 1, 2], [1, 2, 3]] {
        let first = session.dirty().next().expect("three of them").0;
        for slot in slots {
            session.on_response(slot, if slot == first { &records } else { &unread });
        }
        assert_eq!(order(&session), expected);
    }
    assert!(session.update(&2, ()), "what the client changes keeps its place");
    assert_eq!(order(&session), [1, 2, 3]);
    assert_eq!(session.remove(&1), Some(slots[0]));
    assert_eq!(session.remove(&1), None);
    assert!(!session.update(&1, ()));
    assert_eq!(session.add(1, ()), slots[0], "a slot is used again");
    assert_eq!(order(&session), [2, 3, 1], "who comes back comes last");
}

#[test]
fn marking_a_removed_partition_dirty_does_nothing() {
    let mut session: FetchSession<u8, ()> = FetchSession::new(false);
    let slot = session.add(1, ());
    session.remove(&1);
    session.mark_dirty(slot);
    session.mark_dirty(Slot(9));
    assert_eq!((session.dirty_len(), session.len(), session.is_empty()), (0, 0, true));
}

/// An eviction test case: the existing sessions as (is follower, partitions, created, last used),
/// the new session as (is follower, partitions), the time in seconds, and the indices of the
/// evicted sessions, or `None` if the new session is rejected.
type Case<'a> = (&'a [(bool, usize, u64, u64)], (bool, usize), u64, Option<&'a [usize]>);

#[test]
fn a_new_session_evicts_stale_and_lower_priority_sessions() {
    let cases: &[Case<'_>] = &[
        (&[(false, 1, 0, 0)], (false, 1), 1, Some(&[])), // there is a free slot
        // All sessions are new: only a follower is admitted, and only by evicting a consumer.
        (&[(false, 1, 0, 0), (false, 2, 0, 0)], (false, 9), 120, None),
        (&[(false, 1, 0, 0), (false, 2, 0, 0)], (true, 1), 120, Some(&[0])),
        (&[(true, 1, 0, 0), (true, 2, 0, 0)], (true, 9), 120, None),
        (&[(true, 1, 0, 0), (true, 2, 0, 0)], (false, 9), 120, None),
        // Stale sessions: any new session evicts the least recently used one.
        (&[(true, 9, 0, 2), (true, 9, 0, 1)], (false, 1), 122, Some(&[1])),
        // Old but active sessions: evicted by a larger session, but not by one of equal size.
        (&[(false, 3, 0, 99), (false, 2, 0, 99)], (false, 3), 121, Some(&[1])),
        (&[(false, 3, 0, 99), (false, 2, 0, 99)], (false, 2), 121, None),
        (&[(false, 3, 0, 99), (false, 2, 9, 99)], (false, 4), 121, Some(&[0])),
        (&[(true, 3, 0, 99), (true, 2, 0, 99)], (false, 9), 121, None),
        (&[(true, 3, 0, 99), (true, 2, 0, 99)], (true, 3), 121, Some(&[1])),
        // The partition limit may require several evictions. If they are not all possible, none
        // happens.
        (&[(false, 19, 0, 0)], (false, 1), 1, Some(&[])),
        (&[(false, 19, 0, 0)], (false, 2), 1, None),
        (&[(false, 11, 0, 0), (false, 9, 0, 0)], (false, 20), 121, Some(&[0, 1])),
        (&[(false, 11, 0, 0), (false, 9, 0, 120)], (false, 20), 121, Some(&[0, 1])),
        (&[(false, 11, 0, 0), (false, 9, 2, 120)], (false, 20), 121, None),
        (&[(false, 11, 0, 0), (false, 9, 0, 0)], (false, 21), 999, None),
    ];
    for (sessions, new_session, now, expected) in cases {
        let mut cache = FetchSessionCache::new(LIMITS);
        for (index, (is_follower, partitions, created, last_used)) in sessions.iter().enumerate() {
            let result = cache.create(index, *is_follower, *partitions, secs(*created), 7);
            let result = result.expect("there is room");
            assert_eq!(result.evicted, [], "there is room");
            assert!(cache.touch(result.id, *partitions, secs(*last_used)));
        }
        let before = (cache.len(), cache.partitions());
        assert_eq!(cache.would_admit(new_session.0, new_session.1, secs(*now)), expected.is_some());
        let result = cache.create(9, new_session.0, new_session.1, secs(*now), 7);
        let evicted = result.map(|result| {
            let mut evicted = result.evicted;
            evicted.sort_unstable();
            evicted
        });
        assert_eq!(evicted.as_deref(), *expected, "{sessions:?} {new_session:?} {now}");
        if expected.is_none() {
            assert_eq!((cache.len(), cache.partitions()), before, "nobody gave way in vain");
        }
    }
}

#[test]
fn a_session_cannot_grow_beyond_the_partition_limit() {
    let mut cache = FetchSessionCache::new(LIMITS);
    let one = cache.create("one", false, 5, secs(0), u64::MAX).expect("room").id;
    let two = cache.create("two", false, 5, secs(0), u64::MAX).expect("room").id;
    assert!(one != two && one.0 > 0 && two.0 > 0, "{one:?} {two:?}");
    assert!(cache.touch(one, 15, secs(1)));
    assert!(!cache.touch(two, 6, secs(1)));
    assert_eq!((cache.partitions(), cache.remove(two), cache.remove(two)), (20, Some("two"), None));
    assert_eq!((cache.partitions(), cache.get(one), cache.get(two)), (15, Some(&"one"), None));
    assert!(!cache.touch(two, 0, secs(1)), "it is gone");
}

#[test]
fn without_slots_there_are_no_sessions() {
    let mut cache = FetchSessionCache::new(CacheLimits { sessions_max: 0, ..LIMITS });
    assert_eq!(cache.create((), true, 1, secs(0), 1), None);
}

/// A model log with only the state that fetches report. Each record is its own batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Log {
    log_start_offset: i64,
    high_watermark: i64,
    /// Whether reads currently fail.
    fails: bool,
}

/// A partition's state as the client sees it, or as a full fetch would report it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PartitionView {
    Error,
    Offsets { log_start_offset: i64, high_watermark: i64 },
}

/// The part of a model fetch response for one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PartitionResponse {
    view: PartitionView,
    /// The number of records returned, starting at the fetch offset.
    records: i64,
}

type Key = usize;
type Session = FetchSession<Key, i64>;

/// A model broker that drives fetch sessions as the real broker does.
struct Server {
    logs: Vec<Log>,
    cache: FetchSessionCache<usize>,
    sessions: Vec<Session>,
    now: u64,
    records_max: i64,
}

#[derive(Debug)]
struct Request {
    session_id: i32,
    epoch: i32,
    wanted: BTreeMap<Key, i64>,
    forgotten: BTreeSet<Key>,
}

#[derive(Debug)]
struct Response {
    session_id: i32,
    partitions: BTreeMap<Key, PartitionResponse>,
}

impl Server {
    /// Changes a log and marks the partition dirty in every session that has it.
    fn change(&mut self, key: Key, change: impl FnOnce(&mut Log)) {
        change(&mut self.logs[key]);
        for session in &mut self.sessions {
            if let Some(slot) = session.slots.get(&key).copied() {
                session.mark_dirty(slot);
            }
        }
    }

    fn read(&self, key: Key, offset: i64, records_left: i64) -> (ReadSummary, PartitionResponse) {
        let log = self.logs[key];
        if log.fails || offset < log.log_start_offset || offset > log.high_watermark {
            let look = ReadSummary { must_report: true, is_drained: false, ..empty_read(-1, -1) };
            return (look, PartitionResponse { view: PartitionView::Error, records: 0 });
        }
        let Log { log_start_offset, high_watermark, .. } = log;
        let records = (high_watermark - offset).min(records_left);
        let look = ReadSummary {
            has_records: records > 0,
            is_drained: offset == high_watermark,
            ..empty_read(high_watermark, log_start_offset)
        };
        (
            look,
            PartitionResponse {
                view: PartitionView::Offsets { log_start_offset, high_watermark },
                records,
            },
        )
    }

    fn serve(&mut self, request: &Request) -> Result<Response, SessionError> {
        match SessionRequest::classify(request.session_id, request.epoch) {
            SessionRequest::Sessionless(id) => {
                self.cache.remove(id);
                Ok(self.serve_full(request).0)
            }
            SessionRequest::Full(id) => {
                self.cache.remove(id);
                let (mut response, session) = self.serve_full(request);
                let now = secs(self.now);
                let partitions = session.len();
                let index = self.sessions.len();
                if let Some(created) =
                    self.cache.create(index, false, partitions, now, index as u64)
                {
                    self.sessions.push(session);
                    response.session_id = created.id.0;
                }
                Ok(response)
            }
            SessionRequest::Incremental(id, epoch) => self.serve_incremental(id, epoch, request),
        }
    }

    fn serve_full(&self, request: &Request) -> (Response, Session) {
        let mut session = FetchSession::new(false);
        let mut partitions = BTreeMap::new();
        let mut records_left = self.records_max;
        for (&key, &offset) in &request.wanted {
            let slot = session.add(key, offset);
            let (summary, found) = self.read(key, offset, records_left);
            records_left -= found.records;
            assert!(session.on_response(slot, &summary), "the client knows nothing yet");
            partitions.insert(key, found);
        }
        (Response { session_id: 0, partitions }, session)
    }

    fn serve_incremental(
        &mut self,
        id: SessionId,
        epoch: SessionEpoch,
        request: &Request,
    ) -> Result<Response, SessionError> {
        let index = *self.cache.get(id).ok_or(SessionError::NotFound { id })?;
        let session = &mut self.sessions[index];
        session.begin(id, epoch, false)?;
        for (key, offset) in &request.wanted {
            if !session.update(key, *offset) {
                session.add(*key, *offset);
            }
        }
        request.forgotten.iter().for_each(|key| assert!(session.remove(key).is_some()));
        let partitions = session.len();
        if partitions == 0 || !self.cache.touch(id, partitions, secs(self.now)) {
            self.cache.remove(id);
            return Ok(Response { session_id: 0, partitions: BTreeMap::new() });
        }
        let dirty: Vec<_> = session.dirty().map(|(s, key, at)| (s, *key, *at)).collect();
        let mut responses = BTreeMap::new();
        let mut records_left = self.records_max;
        for (slot, key, offset) in dirty {
            let (summary, found) = self.read(key, offset, records_left);
            records_left -= found.records;
            if self.sessions[index].on_response(slot, &summary) {
                responses.insert(key, found);
            }
        }
        Ok(Response { session_id: id.0, partitions: responses })
    }
}

/// A model client that follows Kafka's fetch session protocol.
struct Client {
    session_id: i32,
    epoch: i32,
    /// The partitions and offsets that the client last sent to the broker.
    session: BTreeMap<Key, i64>,
    /// The partitions and offsets that the client wants to fetch now.
    wanted: BTreeMap<Key, i64>,
    view: BTreeMap<Key, PartitionView>,
}

impl Client {
    fn request(&mut self) -> Request {
        let before = std::mem::replace(&mut self.session, self.wanted.clone());
        let is_full = self.epoch <= 0;
        if is_full {
            self.view.clear();
        }
        let is_new = |key: &Key, offset: &i64| is_full || before.get(key) != Some(offset);
        let wanted = self.wanted.iter().filter(|(key, offset)| is_new(key, offset));
        let wanted = wanted.map(|(key, offset)| (*key, *offset)).collect();
        let forgotten = before.keys().filter(|key| !is_full && !self.wanted.contains_key(key));
        let forgotten: BTreeSet<_> = forgotten.copied().collect();
        self.view.retain(|key, _| !forgotten.contains(key));
        Request { session_id: self.session_id, epoch: self.epoch, wanted, forgotten }
    }

    fn handle_response(&mut self, response: Response) {
        for (key, partition) in &response.partitions {
            assert!(self.session.contains_key(key), "{key} was not asked for");
            self.view.insert(*key, partition.view);
        }
        self.epoch = match response.session_id {
            0 => 0,
            _ => SessionEpoch(self.epoch).next().0,
        };
        self.session_id = response.session_id;
    }

    fn fail(&mut self, error: Option<SessionError>) {
        if matches!(error, Some(SessionError::NotFound { .. })) {
            self.session_id = 0;
        }
        self.epoch = 0;
    }
}

#[derive(Debug, Clone)]
enum Step {
    Append(Key, i64),
    AdvanceLogStart(Key, i64),
    Fail(Key, bool),
    Subscribe(Key),
    Unsubscribe(Key),
    /// The client fetches. If `advances` is set, it then moves past the returned records, or resets
    /// its offset after an error.
    Poll {
        advances: bool,
    },
    /// The client fetches, but the response is lost.
    LoseResponse,
    OtherSessions(usize),
    Wait(u64),
}

const KEYS: usize = 5;

fn step() -> impl Strategy<Value = Step> {
    let key = 0..KEYS;
    prop_oneof![
        4 => (key.clone(), 1..4_i64).prop_map(|(key, count)| Step::Append(key, count)),
        1 => (key.clone(), 1..4_i64).prop_map(|(key, by)| Step::AdvanceLogStart(key, by)),
        1 => (key.clone(), any::<bool>()).prop_map(|(key, fails)| Step::Fail(key, fails)),
        2 => key.clone().prop_map(Step::Subscribe),
        1 => key.prop_map(Step::Unsubscribe),
        8 => any::<bool>().prop_map(|advances| Step::Poll { advances }),
        1 => Just(Step::LoseResponse),
        1 => (1..30_usize).prop_map(Step::OtherSessions),
        1 => (1..200_u64).prop_map(Step::Wait),
    ]
}

/// The model broker, with its clock, and the one client under test.
struct World {
    server: Server,
    client: Client,
}

impl World {
    fn new(records_max: i64) -> World {
        let server = Server {
            logs: vec![Log::default(); KEYS],
            cache: FetchSessionCache::new(LIMITS),
            sessions: Vec::new(),
            now: 0,
            records_max,
        };
        let client = Client {
            session_id: 0,
            epoch: 0,
            session: BTreeMap::new(),
            wanted: BTreeMap::from([(0, 0), (1, 0)]),
            view: BTreeMap::new(),
        };
        World { server, client }
    }

    fn play(&mut self, step: &Step) {
        let World { server, client } = self;
        match *step {
            Step::Append(key, count) => server.change(key, |log| log.high_watermark += count),
            Step::AdvanceLogStart(key, by) => server.change(key, |log| {
                log.log_start_offset = (log.log_start_offset + by).min(log.high_watermark);
            }),
            Step::Fail(key, fails) => server.change(key, |log| log.fails = fails),
            Step::Subscribe(key) => drop(client.wanted.entry(key).or_insert(0)),
            Step::Unsubscribe(key) => drop(client.wanted.remove(&key)),
            Step::Poll { advances } => self.poll(advances),
            Step::LoseResponse => {
                let request = client.request();
                // The client can't know whether the broker received the request.
                let _ = server.serve(&request);
                client.fail(None);
            }
            Step::OtherSessions(partitions) => {
                let index = server.sessions.len();
                server.sessions.push(FetchSession::new(false));
                let now = secs(server.now);
                server.cache.create(index, false, partitions, now, index as u64);
            }
            Step::Wait(seconds) => server.now += seconds,
        }
    }

    fn poll(&mut self, advances: bool) {
        let request = self.client.request();
        let response = match self.server.serve(&request) {
            Ok(response) => response,
            Err(error) => return self.client.fail(Some(error)),
        };
        let (returned, is_incremental) = (response.partitions.clone(), request.epoch > 0);
        if is_incremental && response.session_id == 0 {
            // The broker closed the session because it was empty or too large.
            return self.client.fail(None);
        }
        self.client.handle_response(response);
        let truth = |key: &Key, offset: &i64| (*key, self.server.read(*key, *offset, 0).1.view);
        let truth: BTreeMap<_, _> = self.client.session.iter().map(|(k, o)| truth(k, o)).collect();
        assert_eq!(self.client.view, truth, "after {request:?}");
        for (key, returned) in returned.iter().filter(|_| advances) {
            let offset = self.client.wanted.get_mut(key).expect("asked for");
            match returned.view {
                PartitionView::Error => *offset = self.server.logs[*key].log_start_offset,
                PartitionView::Offsets { .. } => *offset += returned.records,
            }
        }
    }
}

proptest! {
    #[test]
    fn a_session_client_sees_the_same_state_as_with_full_fetches(
        records_max in 1..6_i64,
        steps in prop::collection::vec(step(), 1..120),
    ) {
        let mut world = World::new(records_max);
        steps.iter().for_each(|step| world.play(step));
        // No partition starves: all readable records arrive, even if another partition could fill
        // every response.
        world.play(&Step::Wait(1_000)); // makes the other sessions stale
        world.client.fail(None);
        (0..KEYS).for_each(|key| world.play(&Step::Fail(key, false)));
        let logs = world.server.logs.iter();
        let records: i64 = logs.map(|log| log.high_watermark - log.log_start_offset).sum();
        for _ in 0..2 * (records + 8) {
            world.play(&Step::Append(0, records_max)); // enough to fill every response
            world.play(&Step::Poll { advances: true });
        }
        for (key, offset) in world.client.wanted.iter().filter(|(key, _)| **key > 0) {
            prop_assert_eq!(*offset, world.server.logs[*key].high_watermark, "{}", key);
        }
    }
}
