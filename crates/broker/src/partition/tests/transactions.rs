//! Tests of the rules by which a partition accepts transactional batches and markers.

use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_replica::{ActiveProducer, ProducerError};
use tidelog_types::{
    Entry, ErrorCode, LeaderEpoch, Offset, ProducerEpoch, ProducerId,
    producer_fence::Fenced,
    transaction_messages::{
        CoordinatorPosition, MarkerRequest, OpenTransaction, ProducerIdAndEpoch,
        TransactionResult::{self, Abort, Commit},
        TransactionVersion::{self, V1, V2},
    },
};
use tidelog_wal::{LogSettings, Reservation};

use super::{ONE, REGISTERED, TWO, TestBroker};
use crate::partition::{
    AppendError, TransactionError, VerificationGuard,
    purgatory::{ProduceWait, ProduceWaiter},
};

const UNVERIFIED: AppendError =
    AppendError::Transaction(TransactionError::Unverified { producer_id: ProducerId(5) });

pub(super) fn producer(id: i64, epoch: i16) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { id: ProducerId(id), epoch: ProducerEpoch(epoch) }
}

pub(super) fn position(coordinator_epoch: i32, offset: i64) -> CoordinatorPosition {
    let coordinator_epoch = LeaderEpoch(coordinator_epoch);
    CoordinatorPosition { coordinator_epoch, offset: Offset(offset) }
}

pub(super) fn waiter() -> ProduceWaiter {
    ProduceWaiter { wait: ProduceWait::new(1), slot: 0 }
}

fn idempotent(producer: ProducerIdAndEpoch, sequence: i32) -> BatchBuilder {
    BatchBuilder::new(1000).producer(producer.id, producer.epoch, sequence).record(1000, None, None)
}

pub(super) fn transactional(producer: ProducerIdAndEpoch, sequence: i32) -> Entry {
    idempotent(producer, sequence).transactional().entry()
}

fn fenced(reason: Fenced) -> Result<(), AppendError> {
    Err(TransactionError::Fenced(reason).into())
}

fn leader() -> TestBroker {
    let leader = TestBroker::new(ONE);
    leader.lead(1);
    leader
}

impl TestBroker {
    fn reserve(&self) -> Reservation {
        self.wal.wal().try_reserve(1 << 10).expect("an open log").expect("there is room")
    }

    fn guard(
        &self,
        producer: ProducerIdAndEpoch,
        version: TransactionVersion,
    ) -> VerificationGuard {
        self.partition.begin_verification(producer, version).expect("it leads").expect("a guard")
    }

    /// Appends a batch, after a verification at `at` if it needs one. Returns its offset.
    pub(super) fn write(
        &self,
        (producer, version): (ProducerIdAndEpoch, TransactionVersion),
        sequence: i32,
        at: CoordinatorPosition,
    ) -> Result<i64, AppendError> {
        if let Some(guard) = self.partition.begin_verification(producer, version)? {
            self.partition.complete_verification(guard, at)?;
        }
        Ok(self.append(transactional(producer, sequence), None)?.base_offset.0)
    }

    /// Appends a marker in the current leader epoch.
    pub(super) fn end(
        &self,
        (producer, version): (ProducerIdAndEpoch, TransactionVersion),
        result: TransactionResult,
        prepared_at: CoordinatorPosition,
    ) -> Result<(), AppendError> {
        let partition = self.partition.id();
        let leader_epoch = self.partition.offsets(LeaderEpoch::NONE).unwrap().leader_epoch;
        let request =
            MarkerRequest { partition, leader_epoch, producer, result, version, prepared_at };
        self.partition.append_marker(&request, waiter(), &mut self.reserve())
    }

    /// Replicates and syncs this leader's whole log, and lets both learn the high watermark.
    fn replicate_to(&mut self, follower: &mut TestBroker, leader_epoch: i32) {
        follower.catch_up(self, leader_epoch);
        self.sync();
        follower.sync();
        let held = follower.partition.durable_offsets().expect("its log matches");
        self.partition.on_durable_offsets(follower.me, REGISTERED, &held).expect("it leads");
        follower.catch_up(self, leader_epoch);
    }

    fn last_stable_offset(&self) -> i64 {
        self.partition.local_offsets(LeaderEpoch::NONE).unwrap().last_stable_offset.0
    }

    /// Returns the first offset and the marker offset of each abort.
    fn aborts(&self) -> Vec<(i64, i64)> {
        let state = self.partition.shared.lock();
        let aborts = state.replica.transactions().aborts();
        aborts.map(|abort| (abort.first_offset.0, abort.marker_offset.0)).collect()
    }
}

/// KIP-890: such a batch used to open a transaction that no coordinator would end.
#[test]
fn a_batch_that_arrives_after_its_abort_opens_nothing() {
    let (producer_id, epoch, current) = (ProducerId(5), ProducerEpoch(0), ProducerEpoch(1));
    let old_epoch = ProducerError::InvalidEpoch { producer_id, epoch, current };
    for (version, marker_epoch, error) in [(V1, 0, UNVERIFIED), (V2, 1, old_epoch.into())] {
        let leader = leader();
        assert_eq!(leader.write((producer(5, 0), version), 0, position(0, 1)), Ok(0));
        leader.end((producer(5, marker_epoch), version), Abort, position(0, 2)).unwrap();
        assert_eq!(leader.append(transactional(producer(5, 0), 1), None), Err(error));
        assert_eq!(leader.partition.open_transactions(), []);
    }
}

/// KAFKA-14884.
#[test]
fn an_abort_between_verification_and_append_voids_the_verification() {
    let (sender, batch) = (producer(5, 0), || transactional(producer(5, 0), 0));
    for is_confirmed_first in [false, true] {
        let leader = leader();
        let guard = leader.guard(sender, V1);
        let confirm = || leader.partition.complete_verification(guard, position(0, 1));
        if is_confirmed_first {
            confirm().unwrap();
        }
        leader.end((sender, V1), Abort, position(0, 2)).unwrap();
        assert_ne!(leader.guard(sender, V1), guard, "the next transaction has its own guard");
        assert_eq!(confirm(), Err(UNVERIFIED));
        assert_eq!(leader.append(batch(), None), Err(UNVERIFIED));
        assert_eq!(leader.partition.open_transactions(), []);
    }
}

#[test]
fn a_new_leader_epoch_or_coordinator_voids_a_verification() {
    let (leader, sender) = (leader(), producer(5, 0));
    let guard = leader.guard(sender, V1);
    leader.lead(2);
    assert_eq!(leader.partition.complete_verification(guard, position(0, 1)), Err(UNVERIFIED));
    leader.end((sender, V1), Abort, position(4, 2)).unwrap();
    assert_eq!(leader.write((sender, V1), 0, position(3, 9)), Err(UNVERIFIED));
    assert_eq!(leader.write((sender, V1), 0, position(4, 3)), Ok(1));
    assert_eq!(UNVERIFIED.error_code(), ErrorCode::NotEnoughReplicas);
}

#[test]
fn a_version_2_marker_keeps_the_guard_of_the_next_transaction() {
    let leader = leader();
    leader.write((producer(5, 0), V2), 0, position(0, 1)).unwrap();
    let guard = leader.guard(producer(5, 1), V2);
    leader.end((producer(5, 1), V2), Commit, position(0, 2)).unwrap();
    assert_eq!(leader.partition.complete_verification(guard, position(0, 4)), Ok(()));
    assert_eq!(leader.append(transactional(producer(5, 1), 0), None).unwrap().base_offset.0, 2);
}

/// KAFKA-19999: a new coordinator repeats the markers of a prepared transaction.
#[test]
fn a_version_2_marker_that_is_sent_twice_succeeds_twice() {
    let leader = leader();
    leader.write((producer(5, 0), V2), 0, position(0, 1)).unwrap();
    for coordinator_epoch in [0, 0, 1] {
        assert_eq!(leader.end((producer(5, 1), V2), Abort, position(coordinator_epoch, 2)), Ok(()));
    }
    assert_eq!(leader.aborts(), [(0, 1)]);
}

#[test]
fn a_stale_marker_does_not_end_the_next_transaction() {
    let (leader, sender) = (leader(), producer(5, 3));
    leader.end((sender, V1), Abort, position(2, 10)).unwrap();
    leader.write((sender, V1), 0, position(2, 12)).unwrap();
    for (marked, prepared_at, reason) in [
        ((sender, V1), position(2, 10), Fenced::LateMarker),
        ((sender, V1), position(1, 20), Fenced::CoordinatorEpoch),
        ((producer(5, 2), V1), position(2, 20), Fenced::ProducerEpoch),
        ((sender, V2), position(2, 20), Fenced::ProducerEpoch),
    ] {
        assert_eq!(leader.end(marked, Abort, prepared_at), fenced(reason), "{marked:?}");
    }
    // A new leader epoch forgets the verification, so it must reject the markers for the old one.
    leader.lead(2);
    let request = MarkerRequest {
        partition: leader.partition.id(),
        leader_epoch: LeaderEpoch(1),
        producer: sender,
        result: Abort,
        version: V1,
        prepared_at: position(2, 10),
    };
    let late = leader.partition.append_marker(&request, waiter(), &mut leader.reserve());
    assert_eq!(late, Err(AppendError::NotLeader));
    let open = OpenTransaction { producer: sender, first_offset: Offset(1) };
    assert_eq!(leader.partition.open_transactions(), [open]);
}

#[test]
fn sequences_continue_after_a_marker_unless_it_has_a_newer_epoch() {
    let out_of_order = |id, base_sequence, expected| {
        let producer_id = ProducerId(id);
        Err(ProducerError::OutOfOrderSequence { producer_id, base_sequence, expected }.into())
    };
    let (leader, at) = (leader(), position(0, 1));
    let retried = |sender, sequence, at| {
        let first = leader.write(sender, sequence, at).map_err(|error| error.error_code());
        assert_eq!(first, Err(ErrorCode::NotLeaderOrFollower), "the leader is new");
        leader.write(sender, sequence, at)
    };
    assert_eq!(retried((producer(5, 0), V1), 7, at), Ok(0), "an unknown producer");
    leader.end((producer(5, 0), V1), Commit, at).unwrap();
    for base_sequence in [7, 0] {
        let reused = ProducerError::ReusedSequence { producer_id: ProducerId(5), base_sequence };
        assert_eq!(leader.write((producer(5, 0), V1), base_sequence, at), Err(reused.into()));
    }
    assert_eq!(leader.write((producer(5, 0), V1), 8, at), Ok(2));

    assert_eq!(retried((producer(6, 0), V2), 1, at), out_of_order(6, 1, 0));
    assert_eq!(leader.write((producer(6, 0), V2), 0, at), Ok(3));
    leader.end((producer(6, 1), V2), Commit, position(3, 2)).unwrap();
    assert_eq!(retried((producer(6, 1), V2), 1, position(3, 3)), out_of_order(6, 1, 0));

    let described = |found: &ActiveProducer| {
        let start = found.transaction_start.map(|offset| offset.0);
        (found.producer_epoch.0, found.last_sequence, found.coordinator_epoch.0, start)
    };
    let producers: Vec<_> = leader.partition.producers().iter().map(described).collect();
    assert_eq!(producers, [(0, 8, 0, Some(2)), (1, -1, 3, None)]);
}

#[test]
fn a_producer_with_an_open_transaction_writes_only_transactional_batches() {
    let (leader, sender) = (leader(), producer(5, 0));
    leader.write((sender, V1), 0, position(0, 1)).unwrap();
    let error = leader.append(idempotent(sender, 1).entry(), None).unwrap_err();
    assert_eq!(error.error_code(), ErrorCode::InvalidTxnState);
    leader.end((sender, V1), Commit, position(0, 2)).unwrap();
    assert_eq!(leader.append(idempotent(sender, 1).entry(), None).unwrap().base_offset, Offset(2));
}

#[test]
fn a_verified_newer_epoch_aborts_what_an_older_one_left_open() {
    let leader = leader();
    leader.write((producer(5, 0), V2), 0, position(0, 1)).unwrap();
    assert_eq!(leader.append(transactional(producer(5, 1), 0), None), Err(UNVERIFIED));
    assert_eq!(leader.write((producer(5, 1), V2), 0, position(0, 4)), Ok(2));
    let open = OpenTransaction { producer: producer(5, 1), first_offset: Offset(2) };
    assert_eq!((leader.aborts(), leader.partition.open_transactions()), (vec![(0, 1)], vec![open]));
    let late = leader.end((producer(5, 1), V2), Commit, position(0, 2));
    assert_eq!(late, fenced(Fenced::LateMarker));
}

#[test]
fn a_hanging_transaction_is_aborted_only_while_it_is_open() {
    let (leader, sender) = (leader(), (producer(5, 0), V2));
    let abort = |open| {
        leader.partition.abort_hanging(open, LeaderEpoch(1), waiter(), &mut leader.reserve())
    };
    leader.write(sender, 0, position(0, 1)).unwrap();
    let hanging = leader.partition.open_transactions()[0];
    assert_eq!(abort(hanging), Ok(()));
    assert_eq!(leader.append(transactional(sender.0, 1), None), Err(UNVERIFIED));
    assert_eq!(leader.write(sender, 1, position(0, 2)), Ok(2));
    assert_eq!(abort(hanging), Err(TransactionError::NotOpen.into()));
    assert_eq!(leader.aborts(), [(0, 1)]);
}

#[test]
fn at_the_limit_a_new_transaction_gets_a_retriable_error() {
    let (leader, at) = (leader(), position(0, 1));
    leader.partition.limit_open_transactions(1);
    let guard = leader.guard(producer(6, 0), V1);
    leader.partition.complete_verification(guard, at).unwrap();
    leader.write((producer(5, 0), V1), 0, at).unwrap();
    let full = AppendError::from(TransactionError::TooManyOpen { open_max: 1 });
    assert!(full.error_code().is_retriable());
    for id in [6, 7] {
        assert_eq!(leader.write((producer(id, 0), V1), 0, at), Err(full.clone()), "{id}");
    }
    assert_eq!(leader.write((producer(5, 0), V1), 1, at), Ok(1));
    leader.end((producer(5, 0), V1), Commit, at).unwrap();
    assert_eq!(leader.write((producer(6, 0), V1), 0, at), Ok(3));
}

#[test]
fn unused_guards_are_dropped_but_open_transactions_keep_their_verification() {
    let leader = leader();
    let oldest = leader.guard(producer(5, 0), V1);
    leader.write((producer(6, 0), V1), 0, position(0, 9)).unwrap();
    let guards: Vec<_> = (100..5100).map(|id| leader.guard(producer(id, 0), V1)).collect();
    let confirm = |guard| leader.partition.complete_verification(guard, position(0, 9));
    assert_eq!([confirm(oldest), confirm(guards[4000])], [Err(UNVERIFIED), Ok(())]);
    let late = leader.end((producer(6, 0), V1), Abort, position(0, 8));
    assert_eq!(late, fenced(Fenced::LateMarker));
}

#[test]
fn a_transaction_is_stable_only_once_its_marker_is_committed() {
    let (mut leader, mut follower) = (leader(), TestBroker::new(TWO));
    follower.follow(1);
    leader.write((producer(5, 0), V1), 0, position(0, 1)).unwrap();
    leader.replicate_to(&mut follower, 1);
    let wait = ProduceWait::new(1);
    let request = MarkerRequest {
        partition: leader.partition.id(),
        leader_epoch: LeaderEpoch(1),
        producer: producer(5, 0),
        result: Commit,
        version: V1,
        prepared_at: position(0, 2),
    };
    let waiter = ProduceWaiter { wait: wait.clone(), slot: 0 };
    leader.partition.append_marker(&request, waiter, &mut leader.reserve()).unwrap();
    leader.sync();
    follower.catch_up(&leader, 1);
    assert!(!wait.is_complete());
    assert_eq!([leader.last_stable_offset(), follower.last_stable_offset()], [0, 0]);
    leader.replicate_to(&mut follower, 1);
    assert_eq!(wait.outcome(0), ErrorCode::None);
    assert_eq!([leader.last_stable_offset(), follower.last_stable_offset()], [2, 2]);
}

/// KAFKA-9807: the records and aborts of a response must fit the offsets that it reports.
#[test]
fn a_read_stops_at_its_own_last_stable_offset_although_the_high_watermark_rises() {
    let (mut leader, mut follower, at) = (leader(), TestBroker::new(TWO), position(0, 1));
    follower.follow(1);
    leader.append(idempotent(producer(9, 0), 0).entry(), None).unwrap();
    leader.write((producer(5, 0), V1), 0, at).unwrap();
    leader.replicate_to(&mut follower, 1);
    let view = leader.partition.offsets(LeaderEpoch::NONE).unwrap();
    leader.end((producer(5, 0), V1), Abort, at).unwrap();
    leader.replicate_to(&mut follower, 1);
    assert_eq!((view.last_stable_offset.0, leader.last_stable_offset()), (1, 3));
    let range = leader.partition.stable_range(Offset::ZERO, view.last_stable_offset).unwrap();
    assert_eq!((range.end_offset, range.aborts), (Offset(1), vec![]));
}

#[test]
fn retention_passes_an_open_transaction_and_removes_the_aborts_of_deleted_markers() {
    let (mut leader, mut follower, at) = (leader(), TestBroker::new(TWO), position(0, 1));
    follower.follow(1);
    leader.write((producer(5, 0), V1), 0, at).unwrap();
    leader.write((producer(6, 0), V1), 0, at).unwrap();
    leader.end((producer(6, 0), V1), Abort, at).unwrap();
    leader.replicate_to(&mut follower, 1);
    assert_eq!((leader.last_stable_offset(), leader.aborts()), (0, vec![(1, 2)]));
    let settings = LogSettings { retention_bytes: 0, ..LogSettings::default() };
    leader.wal.wal().update_settings(leader.partition.id(), settings);
    leader.wal.wal().run_retention(1_000_000);
    leader.wal.run_until_idle().expect("a healthy disk");
    assert_eq!(leader.partition.log().log_start_offset(), Offset(3));
    assert_eq!(leader.append(transactional(producer(5, 0), 1), None).unwrap().base_offset.0, 3);
    leader.replicate_to(&mut follower, 1);
    assert_eq!((leader.last_stable_offset(), leader.aborts()), (3, vec![]));
    leader.end((producer(5, 0), V1), Abort, at).unwrap();
    leader.replicate_to(&mut follower, 1);
    assert_eq!((leader.last_stable_offset(), leader.aborts()), (5, vec![(0, 4)]));
}

#[test]
fn a_transaction_that_was_open_at_an_unclean_election_is_committed_only_by_its_own_marker() {
    const ELECTED: i32 = 2 + LeaderEpoch::UNCLEAN_GAP;
    for (version, marker_epoch, is_aborted) in
        [(V1, 0, true), (V1, 1, true), (V2, 2, true), (V2, 1, false)]
    {
        for has_next_leader in [false, true] {
            let (old, new) = ((producer(5, 0), version), (producer(6, 0), V1));
            let mut leader = leader();
            leader.write(old, 0, position(0, 1)).unwrap();
            leader.lead(ELECTED);
            leader.write(new, 0, position(0, 2)).unwrap();
            if has_next_leader {
                let mut next = TestBroker::new(TWO);
                next.follow(ELECTED);
                leader.replicate_to(&mut next, ELECTED);
                next.lead(ELECTED + 1);
                leader = next;
            }
            let next_write = leader.write(old, 1, position(0, 3));
            leader.end((producer(5, marker_epoch), version), Commit, position(0, 4)).unwrap();
            leader.end(new, Commit, position(0, 5)).unwrap();
            let expected = Vec::from_iter(is_aborted.then_some((0, 2)));
            assert_eq!(leader.aborts(), expected, "{version:?} {marker_epoch}");
            assert_eq!(next_write, Err(TransactionError::Interrupted.into()));
        }
    }
}
