//! Tests of the transactional batches and markers that a leader accepts.

use std::time::Duration;

use tidelog_types::{
    Acks, BatchHeader, BrokerId, LeaderEpoch, Offset, ProducerEpoch, ProducerId,
    batch_header::{CONTROL_BIT, TRANSACTIONAL_BIT},
    producer_fence::Fenced,
    transaction_messages::{
        CoordinatorPosition, EndTxnMarker, MarkerRequest, ProducerIdAndEpoch,
        TransactionResult::{Abort, Commit},
        TransactionVersion::{self, V1, V2},
    },
};

use super::{batch, follower_log::ID, leader_metadata};
use crate::{AppendRejection, ProducerError, Replica, TransactionError, VerificationGuard};

type Verdict = Result<(), AppendRejection>;

const PRODUCER: ProducerIdAndEpoch = producer(0, 5);
const AT: CoordinatorPosition =
    CoordinatorPosition { coordinator_epoch: LeaderEpoch(3), offset: Offset(10) };
const UNVERIFIED: Verdict = rejected(TransactionError::Unverified { producer_id: PRODUCER.id });

#[test]
fn each_transaction_opens_only_after_its_own_verification() {
    let mut leader = TestLeader::new();
    let state = |it: &TestLeader| (it.0.needs_verification(PRODUCER), it.0.has_transactions());
    for sequence in 0..2 {
        let guard = leader.begin(PRODUCER, V1);
        assert_eq!((leader.write(PRODUCER, sequence), state(&leader)), (UNVERIFIED, (true, false)));
        assert_eq!(leader.begin(PRODUCER, V1), guard, "a concurrent request shares it");
        assert_eq!(leader.0.complete_verification(guard, AT, 0), Ok(()));
        assert_eq!(state(&leader), (false, true));
        assert_eq!(leader.write(producer(0, 6), 0), UNVERIFIED);
        assert_eq!(leader.write(PRODUCER, sequence), Ok(()));
        leader.end(PRODUCER, V1);
    }
}

#[test]
fn a_verification_is_void_if_a_marker_may_have_ended_its_transaction() {
    for (version, marker_epoch, coordinator_epoch, expected) in [
        (V1, 4, 3, Ok(())),
        (V1, 4, 2, UNVERIFIED),
        (V1, 5, 3, UNVERIFIED),
        (V2, 5, 3, Ok(())),
        (V2, 6, 3, UNVERIFIED),
    ] {
        let mut leader = TestLeader::new();
        let guard = leader.begin(PRODUCER, version);
        leader.end(producer(0, marker_epoch), version);
        leader.begin(producer(0, marker_epoch.max(5)), version);
        let at = CoordinatorPosition { coordinator_epoch: LeaderEpoch(coordinator_epoch), ..AT };
        let verdict = leader.0.complete_verification(guard, at, 0);
        assert_eq!(verdict, expected, "{version:?} {marker_epoch} {coordinator_epoch}");
    }
}

#[test]
fn an_open_transaction_outlasts_a_clean_election_and_a_verification_none() {
    let unclean = LeaderEpoch::UNCLEAN_GAP + 1;
    let interrupted = rejected(TransactionError::Interrupted);
    for (epoch, is_open, result, next_write) in [
        (1, false, Commit, UNVERIFIED),
        (1, true, Commit, Ok(())),
        (unclean, true, Abort, interrupted),
    ] {
        let mut leader = TestLeader::new();
        leader.verify(PRODUCER, V1);
        if is_open {
            assert_eq!(leader.write(PRODUCER, 0), Ok(()));
        }
        leader.lead(epoch);
        assert_eq!(leader.0.needs_verification(PRODUCER), !is_open);
        assert_eq!(leader.0.has_transactions(), is_open);
        assert_eq!(leader.0.marker_result(&commit(PRODUCER)), result);
        assert_eq!(leader.write(PRODUCER, 1), next_write);
    }
}

#[test]
fn only_version_2_requires_a_producers_first_batch_to_have_sequence_0() {
    let producer_id = PRODUCER.id;
    let gap = ProducerError::OutOfOrderSequence { producer_id, base_sequence: 1, expected: 0 };
    for (version, sequence, expected) in
        [(V1, 1, Ok(())), (V2, 0, Ok(())), (V2, 1, Err(gap.into()))]
    {
        let mut leader = TestLeader::new();
        leader.verify(PRODUCER, version);
        assert_eq!(leader.write(PRODUCER, sequence), expected, "{version:?} {sequence}");
    }
}

#[test]
fn only_a_current_marker_or_a_later_epoch_ends_an_open_transaction() {
    let mut leader = TestLeader::new();
    leader.verify(PRODUCER, V1);
    assert_eq!(leader.write(PRODUCER, 0), Ok(()));
    let fenced = |cause| rejected(TransactionError::Fenced(cause));
    let prepared_at = CoordinatorPosition { offset: Offset(9), ..AT };
    for (marker, expected) in [
        (commit(PRODUCER), Ok(())),
        (commit(producer(0, 0)), fenced(Fenced::ProducerEpoch)),
        (MarkerRequest { version: V2, ..commit(PRODUCER) }, fenced(Fenced::ProducerEpoch)),
        (MarkerRequest { prepared_at, ..commit(PRODUCER) }, fenced(Fenced::LateMarker)),
    ] {
        assert_eq!(leader.0.check_marker(&marker, 0), expected, "{marker:?}");
    }
    let superseded = |epoch| leader.0.superseded_by(&leader.header(producer(0, epoch), 0));
    assert_eq!([4, 5, 6].map(|epoch| superseded(epoch).is_some()), [false, false, true]);
}

#[test]
fn the_limit_on_open_transactions_refuses_only_another_producer() {
    let mut leader = TestLeader::new();
    leader.0.limit_open_transactions(1);
    leader.verify(PRODUCER, V1);
    assert_eq!(leader.write(PRODUCER, 0), Ok(()));
    let verdicts = [0, 1].map(|id| leader.0.begin_verification(producer(id, 6), V1, 0).map(drop));
    assert_eq!(verdicts, [Ok(()), rejected(TransactionError::TooManyOpen { open_max: 1 })]);
}

struct TestLeader(Replica<u64, ()>);

impl TestLeader {
    fn new() -> TestLeader {
        let mut leader = TestLeader(Replica::default());
        leader.lead(0);
        leader
    }

    fn lead(&mut self, epoch: i32) {
        let leadership = leader_metadata((epoch, epoch), &[1], &[1], 1);
        let _ = self.0.lead(BrokerId(1), &leadership, Duration::ZERO);
    }

    fn begin(
        &mut self,
        producer: ProducerIdAndEpoch,
        version: TransactionVersion,
    ) -> VerificationGuard {
        self.0.begin_verification(producer, version, 0).unwrap().expect("it is not verified yet")
    }

    fn verify(&mut self, producer: ProducerIdAndEpoch, version: TransactionVersion) {
        let guard = self.begin(producer, version);
        assert_eq!(self.0.complete_verification(guard, AT, 0), Ok(()));
    }

    fn write(&mut self, producer: ProducerIdAndEpoch, sequence: i32) -> Verdict {
        let header = self.header(producer, sequence);
        self.0.check_append(&header, Acks::All, 0)?;
        let _ = self.0.on_append(&header, 1, 0, Duration::ZERO);
        Ok(())
    }

    fn end(&mut self, producer: ProducerIdAndEpoch, version: TransactionVersion) {
        let mut header = self.header(producer, -1);
        header.attributes |= CONTROL_BIT;
        let marker = EndTxnMarker { result: Commit, coordinator_epoch: AT.coordinator_epoch };
        let _ = self.0.on_marker_append(&header, (marker, version), 1, 0, Duration::ZERO);
    }

    fn header(&self, producer: ProducerIdAndEpoch, base_sequence: i32) -> BatchHeader {
        BatchHeader {
            attributes: TRANSACTIONAL_BIT,
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            base_sequence,
            ..batch(self.0.log_end_offset(), 1, self.0.leader_epoch())
        }
    }
}

const fn producer(id: i64, epoch: i16) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { id: ProducerId(id), epoch: ProducerEpoch(epoch) }
}

const fn rejected(error: TransactionError) -> Verdict {
    Err(AppendRejection::Transaction(error))
}

fn commit(producer: ProducerIdAndEpoch) -> MarkerRequest {
    let leader_epoch = LeaderEpoch(0);
    MarkerRequest {
        partition: ID,
        leader_epoch,
        producer,
        result: Commit,
        version: V1,
        prepared_at: AT,
    }
}
