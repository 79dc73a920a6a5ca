//! Tests of best-log elections, with scripted responses and time.

use std::time::Duration;

use super::*;
use crate::{
    CreateTopic, Election, ReplicaAssignment,
    test_controller::{ControllerTest, raft_id, topic},
};

/// Later than the time in which a new controller waits for fenced replicas.
const LATER: Duration = Duration::from_secs(100);

/// A partition on brokers 2, 3 and 4 with a minimum of 2. Broker 1 is the controller.
struct ElectionTest {
    test: ControllerTest,
    id: TopicIdPartition,
}

/// Builds a log summary from (leader epoch, start offset) pairs and an end offset.
fn log(epochs: &[(i32, i64)], end: i64) -> LogSummary {
    let epochs: Vec<_> = epochs.iter().map(|(e, at)| (LeaderEpoch(*e), Offset(*at))).collect();
    let highest_epoch = epochs.last().map_or(LeaderEpoch::NONE, |(epoch, _)| *epoch);
    LogSummary { log_end_offset: Offset(end), epochs, highest_epoch, ..LogSummary::EMPTY }
}

fn ids(ids: &[i32]) -> Vec<BrokerId> {
    ids.iter().copied().map(BrokerId).collect()
}

impl ElectionTest {
    fn new() -> ElectionTest {
        let mut test = ControllerTest::with_brokers(1);
        for broker_id in 2..=4 {
            test.join(broker_id, 1, 0).expect("a valid registration");
            test.unfence(broker_id).expect("it is registered");
        }
        let assignments = vec![ReplicaAssignment { partition: 0, broker_ids: ids(&[2, 3, 4]) }];
        let configs = vec![("min.insync.replicas".to_owned(), Some("2".to_owned()))];
        test.create(&[CreateTopic { assignments, configs, ..topic("t", -1, -1) }]);
        let id = TopicIdPartition { topic_id: test.topic_id("t"), partition: 0 };
        ElectionTest { test, id }
    }

    fn restored() -> ElectionTest {
        let mut it = ElectionTest::new();
        let planned = it.test.controller.recover_from_best_logs();
        assert_eq!(it.test.play(planned), 1);
        it
    }

    fn state(&self) -> &PartitionRegistration {
        self.test.partition("t", 0)
    }

    fn report(&mut self, from: i32, leader_epoch: LeaderEpoch) {
        let (from, conflict) = (BrokerId(from), LogConflict { id: self.id, leader_epoch });
        let epoch = self.test.image.cluster().broker(from).expect("registered").broker_epoch;
        let planned = self.test.controller.report_log_conflicts(from, epoch, &[conflict; 2]);
        self.test.play(planned).expect("its current registration");
    }

    /// Starts the election on a new controller, and feeds it these responses.
    fn collect_responses(&self, responses: &[(i32, LogSummary)]) -> BestLogElections {
        let mut elections = BestLogElections::new(&self.test.image, Duration::ZERO, None);
        elections.next_requests(&self.test.image);
        for (replica, log) in responses {
            elections.on_response(BrokerId(*replica), vec![log.clone()]);
        }
        elections
    }

    /// Runs the election at `now`. Returns the elected leader, and whether it may lack records.
    fn elect(&mut self, elections: &mut BestLogElections, now: Duration) -> Option<(i32, bool)> {
        let planned = elections.plan(&self.test.controller, now);
        let elected = self.test.play(planned).pop()?;
        assert_eq!(self.state().leader, Some(elected.leader));
        Some((elected.leader.0, elected.may_lose_records))
    }

    fn elect_among(&mut self, logs: [LogSummary; 3]) -> Option<(i32, bool)> {
        let mut elections = self.collect_responses(&(2..).zip(logs).collect::<Vec<_>>());
        self.elect(&mut elections, LATER)
    }
}

#[test]
fn an_election_with_loss_picks_the_last_leader_epoch_then_the_end_offset() {
    let suspect = LogSummary { is_suspect: true, ..log(&[(9, 0)], 99) };
    let damaged = LogSummary { is_damaged: true, ..log(&[(1, 0)], 10) };
    for (logs, expected) in [
        ([log(&[], 0), log(&[], 0), log(&[(0, 0)], 5)], 4),
        ([log(&[(1, 0)], 10), log(&[(1, 0)], 11), log(&[(1, 0)], 9)], 3),
        ([log(&[(1, 0)], 99), log(&[(1, 0)], 50), log(&[(1, 0), (2, 5)], 6)], 4),
        ([log(&[(1, 0)], 10), log(&[(1, 0)], 10), log(&[(1, 0)], 10)], 2),
        ([damaged, log(&[(1, 0)], 10), log(&[], 0)], 3),
        ([suspect.clone(), log(&[(0, 0)], 1), log(&[], 0)], 3),
        ([suspect.clone(), log(&[], 99), log(&[], 0)], 3),
        // A suspect follower discards its log, which here is the last one with records.
        ([log(&[], 0), suspect, log(&[], 0)], 3),
    ] {
        let mut it = ElectionTest::restored();
        assert_eq!(it.elect_among(logs.clone()), Some((expected, true)), "{logs:?}");
        assert_eq!((&it.state().isr, &it.state().elr), (&ids(&[expected]), &ids(&[])));
        for replica in 2..=4 {
            assert_eq!(it.state().may_lose_records_of(BrokerId(replica)), replica != expected);
        }
    }
}

#[test]
fn after_a_restore_an_election_waits_for_every_replica_unless_an_operator_ends_that() {
    for returns in [true, false] {
        let mut it = ElectionTest::new();
        it.test.image = it
            .test
            .image
            .after_restore(BrokerId(1), raft_id(1, 0), tidelog_types::Uuid::ZERO)
            .into();
        it.test.restart();
        for broker_id in [2, 3] {
            it.test.join(broker_id, 2, 0).expect("a valid registration");
            it.test.unfence(broker_id).expect("it is registered");
        }
        let mut elections = it.collect_responses(&[(2, log(&[], 0)), (3, log(&[(0, 0)], 1))]);
        for now in [LATER, 2 * LATER] {
            assert_eq!(it.elect(&mut elections, now), None);
        }
        if returns {
            it.test.join(4, 2, 0).expect("a valid registration");
            assert_eq!(it.elect(&mut elections, 3 * LATER), None, "it is still fenced");
            it.test.unfence(4).expect("it is registered");
            elections.next_requests(&it.test.image);
            let now = 3 * LATER + 2 * BEST_LOG_TIMEOUT;
            assert_eq!(it.elect(&mut elections, now), None, "it is opening its logs");
            elections.on_response(BrokerId(4), vec![log(&[(0, 0)], 2)]);
        } else {
            let partitions = [("t".to_owned(), 0)];
            let planned = it.test.controller.elect_leaders(&partitions, Election::Unclean);
            assert_eq!(it.test.play(planned), [Ok(())]);
            it.elect(&mut elections, 3 * LATER - BEST_LOG_TIMEOUT);
        }
        let (now, expected) = if returns { (4 * LATER, 4) } else { (3 * LATER, 3) };
        assert_eq!(it.elect(&mut elections, now), Some((expected, true)));
    }
}

#[test]
fn the_new_leader_epoch_is_above_every_replicas() {
    let mut it = ElectionTest::restored();
    let ahead = LogSummary { highest_epoch: LeaderEpoch(70), ..log(&[(3, 0)], 1) };
    assert_eq!(it.elect_among([log(&[(40, 0)], 9), ahead, log(&[], 0)]), Some((2, true)));
    assert_eq!(it.state().leader_epoch, LeaderEpoch(71 + LeaderEpoch::UNCLEAN_GAP));
}

#[test]
fn an_election_waits_five_seconds_for_a_replica_that_does_not_respond() {
    let mut it = ElectionTest::restored();
    let mut elections = it.collect_responses(&[(2, log(&[], 0)), (3, log(&[(0, 0)], 1))]);
    elections.on_failure(BrokerId(4));
    assert_eq!(elections.next_requests(&it.test.image), [(BrokerId(4), vec![it.id])]);
    for waited in [Duration::ZERO, BEST_LOG_TIMEOUT / 2] {
        assert_eq!(it.elect(&mut elections, LATER + waited), None);
    }
    assert_eq!(it.elect(&mut elections, LATER + BEST_LOG_TIMEOUT), Some((3, true)));
}

#[test]
fn only_a_new_controller_waits_for_fenced_replicas() {
    for (now, expected) in [(Duration::ZERO, None), (LATER, Some((2, true)))] {
        let mut it = ElectionTest::restored();
        it.test.fence(4).expect("it is registered");
        let mut elections = it.collect_responses(&[(2, log(&[], 0)), (3, log(&[], 0))]);
        assert_eq!(it.elect(&mut elections, now), expected);
    }
}

#[test]
fn a_replica_that_restarts_during_an_election_is_asked_again() {
    let mut it = ElectionTest::restored();
    let mut elections =
        it.collect_responses(&[(2, log(&[(0, 0)], 9)), (3, log(&[], 0)), (4, log(&[], 0))]);
    it.test.join(2, 2, 0).expect("the same directory");
    it.test.unfence(2).expect("it is registered");
    assert_eq!(it.elect(&mut elections, LATER), None);
    assert_eq!(elections.next_requests(&it.test.image), [(BrokerId(2), vec![it.id])]);
}

#[test]
fn an_unclean_election_on_request_compares_logs() {
    let mut it = ElectionTest::new();
    [4, 3, 2].into_iter().for_each(|id| it.test.fence(id).expect("it is registered"));
    for wiped in [2, 3] {
        it.test.join(wiped, 2, 1).expect("a new directory");
    }
    (2..=4).for_each(|id| it.test.unfence(id).expect("it is registered"));
    let planned = it.test.controller.elect_leaders(&[("t".to_owned(), 0)], Election::Unclean);
    assert_eq!(it.test.play(planned), [Ok(())]);
    assert_eq!(it.elect_among([log(&[], 0), log(&[], 0), log(&[(0, 0)], 7)]), Some((4, true)));
}

#[test]
fn a_leaders_report_elects_only_a_log_that_extends_a_complete_one() {
    let deleted = LogSummary { log_start_offset: Offset(5), ..log(&[(1, 5)], 10) };
    for (complete, outside, expected) in [
        (log(&[(1, 0)], 10), log(&[(1, 0)], 15), 4),
        (log(&[(1, 0)], 10), log(&[(1, 0), (2, 10)], 15), 4),
        (log(&[], 0), log(&[(1, 0)], 15), 4),
        // Offsets 8 and 9 may have been committed after epoch 2 had ended.
        (log(&[(1, 0)], 10), log(&[(1, 0), (2, 8)], 15), 2),
        (deleted, log(&[(1, 0)], 15), 2),
    ] {
        let mut it = ElectionTest::new();
        it.test.fence(4).expect("it is registered");
        it.test.unfence(4).expect("it is registered");
        it.report(2, it.state().leader_epoch);
        let elected = it.elect_among([complete.clone(), complete, outside.clone()]);
        assert_eq!(elected, Some((expected, false)), "{outside:?}");
        assert_eq!(it.state().last_known_elr, []);
        assert!(it.state().elr.contains(&BrokerId(3)), "it is still complete");
    }
}

#[test]
fn a_followers_report_elects_the_best_log_and_lets_the_others_truncate() {
    for (leader, follower, expected) in [
        (log(&[(1, 0)], 10), log(&[(1, 0)], 15), (4, false)),
        (log(&[(1, 0)], 10), log(&[(1, 0), (2, 8)], 15), (4, true)),
        (log(&[(1, 0), (3, 10)], 11), log(&[(1, 0)], 15), (2, true)),
    ] {
        let mut it = ElectionTest::new();
        it.test.fence(4).expect("it is registered");
        it.test.unfence(4).expect("it is registered");
        it.report(4, it.state().leader_epoch);
        let elected = it.elect_among([leader.clone(), leader, follower.clone()]);
        assert_eq!(elected, Some(expected), "{follower:?}");
        assert_eq!(it.state().may_lose_records_of(BrokerId(4)), expected.0 != 4);
    }
}

#[test]
fn a_report_loses_nothing_when_the_complete_replicas_die() {
    let mut it = ElectionTest::new();
    it.test.fence(4).expect("it is registered");
    it.test.unfence(4).expect("it is registered");
    it.report(2, it.state().leader_epoch);
    [2, 3].into_iter().for_each(|id| it.test.fence(id).expect("it is registered"));
    let mut elections = it.collect_responses(&[(4, log(&[(0, 0)], 5))]);
    assert_eq!(it.elect(&mut elections, LATER), None);
    it.test.unfence(3).expect("it is registered");
    assert_eq!(it.state().leader, Some(BrokerId(3)));
}

#[test]
fn a_report_from_an_earlier_leader_epoch_changes_nothing() {
    let mut it = ElectionTest::new();
    let earlier = it.state().leader_epoch;
    it.test.fence(2).expect("it is registered");
    let before = it.state().clone();
    it.report(4, earlier);
    assert_eq!(*it.state(), before);
}

#[test]
fn a_log_that_was_described_for_an_earlier_election_does_not_count() {
    let mut it = ElectionTest::restored();
    let mut elections = it.collect_responses(&[]);
    it.elect_among([log(&[], 0), log(&[], 0), log(&[], 0)]);
    it.report(2, it.state().leader_epoch);
    elections.on_image(&it.test.image, it.test.deltas.last().expect("the report"));
    elections.on_response(BrokerId(2), vec![LogSummary::EMPTY]);
    assert_eq!(elections.next_requests(&it.test.image), [(BrokerId(2), vec![it.id])]);
}
