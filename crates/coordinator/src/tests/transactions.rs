//! Tests of offsets in transactions: pending offsets, markers, verification and fencing.

use std::collections::BTreeSet;

use tidelog_types::transaction_messages::TransactionResult::{self, Abort, Commit};
use tidelog_types::transaction_messages::TransactionVersion::{self, V1, V2};
use tidelog_types::transaction_messages::{MarkerRequest, OpenTransaction, ProducerIdAndEpoch};
use tidelog_types::{ProducerEpoch, ProducerId, TopicIdPartition};

use super::*;
use crate::request::{CommitTxnOffsets, DeleteOffsets, Verification, VerificationGuard};
use crate::shard::transactional_producers::IDLE_PRODUCERS_MAX;

const FIRST: ProducerIdAndEpoch = producer(1, 5);
const SECOND: ProducerIdAndEpoch = producer(2, 0);
const COORDINATOR_EPOCH: LeaderEpoch = LeaderEpoch(3);
const UNSTABLE: Result<Option<i64>, ErrorCode> = Err(ErrorCode::UnstableOffsetCommit);

type Action = fn(&mut GroupTest);

#[test]
fn a_pending_offset_is_invisible_and_unstable_until_its_marker() {
    for (result, expected) in [(Commit, 20), (Abort, 10)] {
        for is_restarted in [false, true] {
            let mut test = GroupTest::new();
            test.commit(offset(10));
            test.commit(non_member_commit(GROUP, "topic", 1, 11));
            assert_eq!(test.txn_commit(FIRST, offset(20)), ErrorCode::None);
            if is_restarted {
                test.restart();
            }
            assert_eq!(test.offsets(GROUP), [("topic".into(), 0, 10), ("topic".into(), 1, 11)]);
            assert_eq!(test.stable_offsets(GROUP), [UNSTABLE, Ok(Some(11)), Ok(None)]);
            test.end(FIRST, result);
            assert_eq!(test.stable_offsets(GROUP), [Ok(Some(expected)), Ok(Some(11)), Ok(None)]);
        }
    }
}

#[test]
fn the_later_record_wins_whatever_the_order_of_the_markers() {
    for (markers, expected) in [
        ([(FIRST, Commit), (SECOND, Commit)], 2),
        ([(SECOND, Commit), (FIRST, Commit)], 2),
        ([(SECOND, Abort), (FIRST, Commit)], 1),
        ([(FIRST, Commit), (SECOND, Abort)], 1),
    ] {
        let mut test = GroupTest::new();
        test.txn_commit(FIRST, offset(1));
        test.txn_commit(SECOND, offset(2));
        markers.iter().for_each(|(producer, result)| test.end(*producer, *result));
        for shard in [test.shard.clone(), test.reloaded(), test.loaded_from(&test.compacted_log())]
        {
            test.shard = shard;
            assert_eq!(test.stable_offset(), Ok(Some(expected)), "{markers:?}");
        }
    }
}

#[test]
fn a_later_commit_outside_the_transaction_wins() {
    let mut test = GroupTest::new();
    test.txn_commit(FIRST, offset(1));
    test.commit(offset(2));
    assert_eq!(test.stable_offset(), UNSTABLE);
    test.end(FIRST, Commit);
    assert_eq!(test.stable_offset(), Ok(Some(2)));
}

#[test]
fn only_the_first_commit_of_a_transaction_is_verified() {
    let mut test = GroupTest::new();
    for _transaction in 0..2 {
        test.guard(FIRST);
        test.txn_commit(FIRST, offset(1));
        assert_eq!(test.attempt(FIRST, offset(2), None), committed(ErrorCode::None));
        test.end(FIRST, Commit);
        assert_eq!(test.stable_offset(), Ok(Some(2)));
    }
}

/// The marker of the verified transaction arrives before its offsets, which no marker would follow
/// (KAFKA-14884).
#[test]
fn a_verification_is_repeated_if_its_transaction_may_have_ended() {
    let events: [(&str, Action); 3] = [
        ("its marker", |test| test.end(FIRST, Abort)),
        ("a new leader epoch", GroupTest::restart),
        ("a forgotten marker", |test| {
            test.end(FIRST, Abort);
            (0..IDLE_PRODUCERS_MAX as i64).for_each(|id| test.end(producer(100 + id, 0), Abort));
        }),
    ];
    for (name, event) in events {
        let mut test = GroupTest::new();
        let verification = test.verification(FIRST, V1);
        event(&mut test);
        let response = test.attempt(FIRST, offset(1), Some(verification));
        assert!(matches!(response, GroupResponse::VerificationRequired(_)), "{name}: {response:?}");
        assert_eq!((test.stable_offset(), test.shard.memory_bytes()), (Ok(None), 0), "{name}");
    }
}

#[test]
fn a_verification_by_a_deposed_coordinator_does_not_count() {
    let mut test = GroupTest::new();
    test.end(FIRST, Abort);
    test.restart();
    let mut verification = test.verification(FIRST, V1);
    verification.at.coordinator_epoch.0 -= 1;
    let response = test.attempt(FIRST, offset(1), Some(verification));
    assert!(matches!(response, GroupResponse::VerificationRequired(_)), "{response:?}");
}

#[test]
fn in_version_2_only_a_transactions_own_marker_rejects_its_verified_offsets() {
    let (second, third) = (producer(1, 6), producer(1, 7));
    for (marker_of, expected) in
        [(second, ErrorCode::None), (third, ErrorCode::InvalidProducerEpoch)]
    {
        let mut test = GroupTest::new();
        test.txn_commit(FIRST, offset(1));
        let guard = test.guard(second);
        assert_eq!(test.write_marker(test.marker(marker_of, Commit, V2)), ErrorCode::None);
        let verification = Verification { guard, at: test.coordinator_position(), version: V2 };
        assert_eq!(test.attempt(second, offset(2), Some(verification)), committed(expected));
    }
}

#[test]
fn a_late_copy_of_a_marker_does_not_end_the_next_transaction() {
    for (version, next) in [(V1, FIRST), (V2, producer(1, 6))] {
        let mut test = GroupTest::new();
        test.txn_commit(FIRST, offset(1));
        let marker = test.marker(next, Commit, version);
        // Until the next transaction, a marker may be repeated (KAFKA-19999).
        assert_eq!([test.write_marker(marker), test.write_marker(marker)], [ErrorCode::None; 2]);
        test.txn_commit(next, offset(2));
        assert_eq!(test.write_marker(marker), ErrorCode::TransactionCoordinatorFenced);
        assert_eq!(test.stable_offset(), UNSTABLE);
        test.restart();
        assert_eq!(test.write_marker(marker), ErrorCode::FencedLeaderEpoch);
        test.end(next, Abort);
        assert_eq!(test.stable_offset(), Ok(Some(1)));
    }
}

#[test]
fn offsets_that_were_pending_at_an_unclean_election_are_committed_only_by_their_own_marker() {
    for (version, marker_epoch, expected) in
        [(V1, 5, None), (V1, 6, None), (V2, 7, None), (V2, 6, Some(1))]
    {
        let mut test = GroupTest::new();
        test.txn_commit(FIRST, offset(1));
        test.restart();
        test.shard.set_unclean_election_offset(Offset(1));
        let next_write = test.attempt(FIRST, offset(2), None);
        let marker = test.marker(producer(1, marker_epoch), Commit, version);
        assert_eq!(test.write_marker(marker), ErrorCode::None);
        assert_eq!(test.stable_offset(), Ok(expected), "{version:?} {marker_epoch}");
        assert_eq!(next_write, committed(ErrorCode::InvalidProducerEpoch));
    }
}

#[test]
fn stale_producers_and_coordinators_stay_fenced_after_a_reload() {
    let mut test = GroupTest::new();
    test.end(FIRST, Abort);
    test.restart();
    let zombie = producer(1, 4);
    assert_eq!(test.attempt(zombie, offset(1), None), committed(ErrorCode::InvalidProducerEpoch));
    let current = test.marker(FIRST, Commit, V1);
    let deposed = CoordinatorPosition { coordinator_epoch: LeaderEpoch(2), offset: Offset(99) };
    for (marker, expected) in [
        (MarkerRequest { producer: zombie, ..current }, ErrorCode::InvalidProducerEpoch),
        (
            MarkerRequest { prepared_at: deposed, ..current },
            ErrorCode::TransactionCoordinatorFenced,
        ),
        (MarkerRequest { leader_epoch: LeaderEpoch(2), ..current }, ErrorCode::UnknownLeaderEpoch),
    ] {
        assert_eq!((test.write_marker(marker), test.log.len()), (expected, 1));
    }
}

#[test]
fn a_verified_newer_epoch_aborts_what_an_older_one_left_open() {
    let mut test = GroupTest::new();
    test.txn_commit(FIRST, offset(1));
    let successor = producer(1, 6);
    test.txn_commit(successor, non_member_commit(GROUP, "topic", 1, 2));
    test.restart();
    test.end(successor, Commit);
    assert_eq!(test.stable_offsets(GROUP), [Ok(None), Ok(Some(2)), Ok(None)]);
}

/// The marker was lost, and consumers would wait for the offset for ever (KAFKA-20716).
#[test]
fn a_hanging_transaction_is_aborted_only_while_it_is_open() {
    let mut test = GroupTest::new();
    test.commit(offset(1));
    let hanging = OpenTransaction { producer: FIRST, first_offset: test.position().offset };
    test.txn_commit(FIRST, offset(2));
    test.txn_commit(FIRST, offset(3));
    test.restart();
    let abort = GroupRequest::AbortHanging(hanging);
    assert_eq!(test.call(abort.clone()), GroupResponse::Marker(ErrorCode::None));
    assert_eq!(test.stable_offset(), Ok(Some(1)));
    test.txn_commit(FIRST, offset(4));
    assert_eq!(test.call(abort), GroupResponse::Marker(ErrorCode::InvalidTxnState));
    test.end(FIRST, Commit);
    assert_eq!(test.stable_offset(), Ok(Some(4)));
}

#[test]
fn a_commit_that_names_a_member_must_match_the_group() {
    let mut test = GroupTest::new();
    let unknown_group = ErrorCode::IllegalGeneration;
    let early = CommitOffsets { unknown_group, ..member_commit("member", 1) };
    assert_eq!(test.txn_commit(FIRST, early), unknown_group);
    // The group stays in CompletingRebalance, in which OffsetCommit is rejected.
    let join = test.join(static_join("instance"));
    let member_id = test.joined_later(join).member_id;
    for (member_id, instance_id, generation_id, expected) in [
        (&*member_id, Some("instance"), 1, ErrorCode::None),
        (&*member_id, None, 1, ErrorCode::None),
        ("", None, -1, ErrorCode::None),
        (&*member_id, None, 0, ErrorCode::IllegalGeneration),
        (&*member_id, None, -1, ErrorCode::IllegalGeneration),
        ("zombie", None, 1, ErrorCode::UnknownMemberId),
        ("", None, 1, ErrorCode::UnknownMemberId),
        ("zombie", Some("instance"), 1, ErrorCode::FencedInstanceId),
    ] {
        let group_instance_id = instance_id.map(str::to_owned);
        let commit = CommitOffsets { group_instance_id, ..member_commit(member_id, generation_id) };
        let before = test.log.len();
        assert_eq!(test.txn_commit(FIRST, commit.clone()), expected, "{commit:?}");
        assert_eq!(test.log.len() > before, expected == ErrorCode::None, "{commit:?}");
    }
    let nameless = non_member_commit("", "topic", 0, 1);
    assert_eq!(test.txn_commit(FIRST, nameless), ErrorCode::InvalidGroupId);
}

#[test]
fn a_commit_whose_offsets_are_all_rejected_opens_no_transaction() {
    let mut test = GroupTest::new();
    let mut commit = offset(1);
    commit.offsets[0].metadata = "m".repeat(4_097);
    assert_eq!(test.txn_commit(FIRST, commit), ErrorCode::OffsetMetadataTooLarge);
    assert_eq!((test.log.len(), test.shard.memory_bytes()), (0, 0));
}

#[test]
fn a_deleted_pending_offset_does_not_return_with_its_marker() {
    let deletions: [(&str, Action); 3] = [
        ("OffsetDelete", |test| {
            let partitions = vec![("topic".into(), 0)];
            let request = DeleteOffsets { group_id: GROUP.into(), partitions };
            test.call(GroupRequest::DeleteOffsets(request));
        }),
        ("DeleteGroups", |test| _ = test.call(GroupRequest::Delete { group_id: GROUP.into() })),
        ("a recreated topic", |test| {
            test.apply_plan(test.shard.plan_reconcile(|_| Some(Uuid([2; 16]))));
        }),
    ];
    for (name, delete) in deletions {
        for has_committed_offset in [false, true] {
            let (mut test, mut commit) = (GroupTest::new(), offset(1));
            commit.offsets[0].topic_id = Uuid([1; 16]);
            if has_committed_offset {
                test.commit(commit.clone());
            }
            test.txn_commit(FIRST, commit);
            assert_eq!(test.shard.plan_reconcile(|_| Some(Uuid([1; 16]))), Planned::default());
            delete(&mut test);
            assert_eq!(test.stable_offset(), Ok(None), "{name}");
            test.end(FIRST, Commit);
            assert_eq!(
                (test.shard.memory_bytes(), test.reloaded().memory_bytes()),
                (0, 0),
                "{name}"
            );
        }
    }
}

/// The first case is KAFKA-19163.
#[test]
fn neither_a_group_nor_a_partition_expires_while_it_has_a_pending_offset() {
    for has_committed_offset in [false, true] {
        let mut test = GroupTest::new();
        let member_id = test.stable(1).remove(0);
        if has_committed_offset {
            test.commit(member_commit(&member_id, 1));
        }
        test.txn_commit(FIRST, offset(20));
        test.leave(&[(&member_id, None)]);
        let before = test.log.len();
        test.advance(2 * test.settings.offsets_retention);
        assert_eq!(test.log.len(), before, "no tombstone");
        test.end(FIRST, Commit);
        assert_eq!((test.stable_offset(), test.state()), (Ok(Some(20)), "Empty"));
        test.advance(test.settings.offsets_retention_check_interval);
        assert_eq!((test.stable_offset(), test.state()), (Ok(None), "none"));
    }
}

#[test]
fn pending_offsets_count_as_memory_until_their_marker() {
    let (mut test, mut commit) = (GroupTest::new(), offset(1));
    commit.offsets[0].metadata = "m".repeat(4_000);
    let producers = (0..10).map(|id| producer(id, 0));
    producers.clone().for_each(|producer| _ = test.txn_commit(producer, commit.clone()));
    assert!((40_000..70_000).contains(&test.shard.memory_bytes()));
    assert_eq!(test.reloaded().memory_bytes(), test.shard.memory_bytes());
    producers.for_each(|producer| test.end(producer, Abort));
    assert_eq!(test.shard.memory_bytes(), 0);
}

#[test]
fn idle_producers_are_forgotten_but_open_transactions_are_not() {
    let mut test = GroupTest::new();
    test.end(FIRST, Commit);
    test.txn_commit(FIRST, offset(1));
    test.end(producer(2, 1), Abort);
    (0..IDLE_PRODUCERS_MAX as i64).for_each(|id| test.end(producer(100 + id, 0), Abort));
    // The shard no longer knows that this epoch is stale, so the coordinator must say so.
    test.guard(SECOND);
    test.end(FIRST, Commit);
    assert_eq!(test.stable_offset(), Ok(Some(1)));
}

impl GroupTest {
    /// Commits one offset in a version 1 transaction, with a verification if the shard needs one.
    pub(super) fn txn_commit(
        &mut self,
        producer: ProducerIdAndEpoch,
        commit: CommitOffsets,
    ) -> ErrorCode {
        let mut response = self.attempt(producer, commit.clone(), None);
        if let GroupResponse::VerificationRequired(guard) = response {
            let verification = Verification { guard, at: self.coordinator_position(), version: V1 };
            response = self.attempt(producer, commit, Some(verification));
        }
        match response {
            GroupResponse::CommitOffsets(codes) => codes[0],
            other => panic!("not committed: {other:?}"),
        }
    }

    /// Ends a version 1 transaction.
    pub(super) fn end(&mut self, producer: ProducerIdAndEpoch, result: TransactionResult) {
        assert_eq!(self.write_marker(self.marker(producer, result, V1)), ErrorCode::None);
    }

    /// Returns the stable offsets of partitions 0 to 2.
    pub(super) fn stable_offsets(&mut self, group_id: &str) -> Vec<Result<Option<i64>, ErrorCode>> {
        let response = self.call(GroupRequest::FetchOffsets(fetch_partitions(group_id, true)));
        let GroupResponse::FetchOffsets(Ok(fetched)) = response else { panic!("{response:?}") };
        let results =
            fetched.into_iter().map(|fetched| match (fetched.error_code, fetched.offset) {
                (ErrorCode::None, offset) => Ok(offset.map(|offset| offset.0)),
                (code, None) => Err(code),
                (code, Some(offset)) => panic!("{code:?} with offset {offset}"),
            });
        results.collect()
    }

    pub(super) fn has_open_transaction(&self) -> bool {
        self.outcomes().contains(&None)
    }

    /// Returns the log as compaction leaves it. Before the first open transaction, only markers and
    /// the last committed record of each key remain, and no tombstones.
    pub(super) fn compacted_log(&self) -> Vec<Event> {
        let outcomes = self.outcomes();
        let stable = outcomes.iter().position(Option::is_none).unwrap_or(self.log.len());
        let mut kept = Vec::new();
        let mut seen = BTreeSet::new();
        for (event, outcome) in self.log[..stable].iter().zip(&outcomes).rev() {
            if let Event::Record(record) | Event::TxnRecord { record, .. } = event {
                let (key, value) = record.encode();
                if *outcome == Some(Abort) || !seen.insert(key) || value.is_none() {
                    continue;
                }
            }
            kept.push(event);
        }
        kept.into_iter().rev().chain(&self.log[stable..]).cloned().collect()
    }

    /// Returns the outcome of each event in the log, or `None` if its transaction is open.
    fn outcomes(&self) -> Vec<Option<TransactionResult>> {
        let mut next_marker = BTreeMap::new();
        let outcomes = self.log.iter().rev().map(|event| match event {
            Event::TxnRecord { producer, .. } => next_marker.get(&producer.id).copied(),
            Event::Marker { producer, marker, .. } => {
                next_marker.insert(producer.id, marker.result);
                Some(Commit)
            }
            Event::Record(_) | Event::Volatile(_) => Some(Commit),
        });
        let mut outcomes: Vec<_> = outcomes.collect();
        outcomes.reverse();
        outcomes
    }

    fn stable_offset(&mut self) -> Result<Option<i64>, ErrorCode> {
        self.stable_offsets(GROUP)[0]
    }

    fn attempt(
        &mut self,
        producer: ProducerIdAndEpoch,
        commit: CommitOffsets,
        verification: Option<Verification>,
    ) -> GroupResponse {
        let request = CommitTxnOffsets { commit, producer, verification };
        self.call(GroupRequest::CommitTxnOffsets(request))
    }

    /// Asserts that the producer's next commit must be verified, and returns the guard.
    fn guard(&mut self, producer: ProducerIdAndEpoch) -> VerificationGuard {
        match self.attempt(producer, offset(0), None) {
            GroupResponse::VerificationRequired(guard) => guard,
            other => panic!("no verification is required: {other:?}"),
        }
    }

    fn verification(
        &mut self,
        producer: ProducerIdAndEpoch,
        version: TransactionVersion,
    ) -> Verification {
        Verification { guard: self.guard(producer), at: self.coordinator_position(), version }
    }

    /// Returns the end of the transaction coordinator's log, which grows with every request.
    fn coordinator_position(&self) -> CoordinatorPosition {
        let offset = Offset(self.request_count as i64);
        CoordinatorPosition { coordinator_epoch: COORDINATOR_EPOCH, offset }
    }

    pub(super) fn marker(
        &self,
        producer: ProducerIdAndEpoch,
        result: TransactionResult,
        version: TransactionVersion,
    ) -> MarkerRequest {
        MarkerRequest {
            partition: TopicIdPartition { topic_id: TopicId::ZERO, partition: 0 },
            leader_epoch: self.leader_epoch,
            producer,
            result,
            version,
            prepared_at: self.coordinator_position(),
        }
    }

    fn write_marker(&mut self, marker: MarkerRequest) -> ErrorCode {
        match self.call(GroupRequest::WriteMarker(marker)) {
            GroupResponse::Marker(code) => code,
            other => panic!("not a marker's response: {other:?}"),
        }
    }
}

pub(super) const fn producer(id: i64, epoch: i16) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { id: ProducerId(id), epoch: ProducerEpoch(epoch) }
}

/// Builds an OffsetFetch for partitions 0 to 2.
pub(super) fn fetch_partitions(group_id: &str, require_stable: bool) -> FetchOffsets {
    let partitions = Some((0..3).map(|partition| ("topic".into(), partition)).collect());
    FetchOffsets { partitions, require_stable, ..fetch_all(group_id) }
}

/// Builds a commit for partition 0.
fn offset(offset: i64) -> CommitOffsets {
    non_member_commit(GROUP, "topic", 0, offset)
}

fn committed(code: ErrorCode) -> GroupResponse {
    GroupResponse::CommitOffsets(vec![code])
}
