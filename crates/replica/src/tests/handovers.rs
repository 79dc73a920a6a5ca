//! Tests of the check that a successor has every acknowledged record.

use std::time::Duration;

use tidelog_types::{
    Acks, BrokerEpoch, BrokerId, LeaderEpoch, Offset,
    replication_messages::{DurableOffsets, FetchPosition},
};

use super::{batch, follower_log::ID, leader_metadata};
use crate::{
    Replica,
    SuccessorState::{self, Behind, Close, Complete},
    replica::SUCCESSOR_WAIT_MAX,
};

const ME: BrokerId = BrokerId(1);
const SUCCESSOR: BrokerId = BrokerId(2);
const EPOCH: LeaderEpoch = LeaderEpoch(1);

/// A leader whose other follower, broker 3, never fetches. So its high watermark stays at 0.
struct TestLeader {
    replica: Replica<u64, ()>,
    now: Duration,
}

impl TestLeader {
    fn new(isr: &[i32]) -> TestLeader {
        let mut leader = TestLeader { replica: Replica::default(), now: Duration::ZERO };
        leader.set_isr(0, isr);
        leader
    }

    fn set_isr(&mut self, partition_epoch: i32, isr: &[i32]) -> Vec<u64> {
        let leadership = leader_metadata((EPOCH.0, partition_epoch), isr, &[1, 2, 3], 2);
        self.replica.lead(ME, &leadership, self.now).produces
    }

    /// Appends and syncs ten records. Returns whether they are acknowledged.
    fn write(&mut self, acks: Acks) -> bool {
        let header = batch(self.replica.log_end_offset(), 10, EPOCH);
        let _ = self.replica.on_append(&header, 1, 0, self.now);
        let end = header.next_offset();
        assert_eq!(self.replica.wait(acks, end, end.0.unsigned_abs()), None);
        !self.replica.on_durable(end).produces.is_empty()
    }

    /// The successor fetches from and has synced this offset. Returns the acknowledged writes.
    fn report(&mut self, offset: i64) -> Vec<u64> {
        let (leader_epoch, offset) = (self.replica.leader_epoch(), Offset(offset));
        let last_fetched_epoch = LeaderEpoch::NONE;
        let position =
            FetchPosition { id: ID, leader_epoch, fetch_offset: offset, last_fetched_epoch };
        let (broker_epoch, log_start_offset) = (BrokerEpoch(1), Offset::ZERO);
        self.replica
            .check_position(SUCCESSOR, broker_epoch, &position, log_start_offset, self.now)
            .unwrap();
        let offsets = DurableOffsets {
            id: ID,
            leader_epoch,
            durable_end_offset: offset,
            log_start_offset,
            is_damaged: false,
        };
        self.replica
            .on_durable_offsets(SUCCESSOR, broker_epoch, &offsets, self.now)
            .unwrap()
            .produces
    }

    /// Runs the periodic check. Returns the acknowledged writes.
    fn check_isr(&mut self) -> Vec<u64> {
        let eligible = |_| Some(BrokerEpoch(1));
        self.replica
            .propose_isr_change(ID, (self.now, Duration::from_secs(60)), &eligible)
            .1
            .produces
    }

    fn state(&self) -> SuccessorState {
        self.replica.successor_state(SUCCESSOR, self.now)
    }
}

#[test]
fn a_successor_needs_only_the_acknowledged_records() {
    let mut leader = TestLeader::new(&[1, 2, 3]);
    leader.report(0);
    assert!(!leader.write(Acks::All));
    assert_eq!(leader.state(), Complete);
    assert!(leader.write(Acks::Leader));
    leader.report(10);
    assert_eq!(leader.state(), Close);
    leader.now += Duration::from_secs(4);
    assert_eq!(leader.state(), Behind);
    leader.report(20);
    assert_eq!(leader.state(), Complete);
}

#[test]
fn a_follower_that_joins_at_a_frozen_high_watermark_is_behind() {
    let mut leader = TestLeader::new(&[1]);
    (0..3).for_each(|_| assert!(leader.write(Acks::Leader)));
    leader.report(0);
    leader.check_isr();
    leader.set_isr(1, &[1, 2]);
    assert_eq!(leader.state(), Behind);
    let lacking = leader.replica.followers_lacking_acknowledged(Duration::from_secs(1), leader.now);
    assert_eq!(Vec::from_iter(lacking), [SUCCESSOR]);
}

#[test]
fn a_new_leader_counts_all_that_it_has_inherited_as_acknowledged() {
    let mut leader = TestLeader::new(&[1, 2, 3]);
    leader.write(Acks::All);
    let _ =
        leader.replica.lead(ME, &leader_metadata((2, 1), &[1, 2, 3], &[1, 2, 3], 2), leader.now);
    assert_eq!(leader.state(), Close);
    leader.report(10);
    assert_eq!(leader.state(), Complete);
}

#[test]
fn a_leader_does_not_wait_for_a_successor_that_its_damage_blocks() {
    let mut leader = TestLeader::new(&[1, 2, 3]);
    leader.write(Acks::Leader);
    assert_eq!(leader.state(), Close);
    leader.replica.on_damage(std::slice::from_ref(&(Offset(0)..Offset(10))));
    assert_eq!(leader.state(), Complete);
}

#[test]
fn writes_with_acks_1_wait_for_a_successor_until_it_leaves_the_isr_or_the_time_is_over() {
    let mut leader = TestLeader::new(&[1, 2, 3]);
    leader.report(0);
    leader.replica.await_successor(SUCCESSOR, leader.now);
    assert!(!leader.write(Acks::Leader));
    assert_eq!(leader.state(), Complete, "nothing more is acknowledged");
    assert_eq!(leader.report(10), [10]);

    assert!(!leader.write(Acks::Leader));
    assert_eq!(leader.check_isr(), []);
    leader.now += SUCCESSOR_WAIT_MAX;
    assert_eq!(leader.check_isr(), [20]);

    leader.replica.await_successor(SUCCESSOR, leader.now);
    assert!(!leader.write(Acks::Leader));
    assert_eq!(leader.set_isr(1, &[1, 3]), [30]);
}

#[test]
fn a_backlog_ages_between_two_reports_of_the_follower() {
    let mut leader = TestLeader::new(&[1, 2]);
    leader.report(0);
    leader.write(Acks::Leader);
    leader.now += Duration::from_secs(1);
    for (age_min, expected) in [(0, &[SUCCESSOR][..]), (1, &[SUCCESSOR]), (2, &[])] {
        let age_min = Duration::from_secs(age_min);
        let lacking = leader.replica.followers_lacking_acknowledged(age_min, leader.now);
        assert_eq!(Vec::from_iter(lacking), expected, "{age_min:?}");
    }
}

#[test]
fn a_stored_acknowledgement_counts_only_if_the_log_still_has_its_record() {
    for (end, last_epoch, expected) in [
        (10, EPOCH, Some(Offset(10))),
        (5, EPOCH, Some(Offset(5))),
        (11, EPOCH, None),
        (10, LeaderEpoch(0), None),
        (i64::MIN, EPOCH, None),
    ] {
        let mut leader = TestLeader::new(&[1, 2, 3]);
        leader.write(Acks::All);
        leader.replica.restore_acknowledged_end(Offset(end), last_epoch);
        assert_eq!(leader.replica.uncommitted_acknowledged_end(), expected, "{end} {last_epoch}");
    }
}
