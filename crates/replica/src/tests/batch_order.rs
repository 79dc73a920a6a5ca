//! Tests of batches that arrive before their predecessors, or long after their successors.

use std::time::Duration;

use tidelog_types::{
    BatchHeader, BrokerId, ErrorCode, LeaderEpoch, Offset, ProducerId,
    batch_header::{CONTROL_BIT, TRANSACTIONAL_BIT},
    mirror::{MirrorPhase, PartitionMirror},
    transaction_messages::{EndTxnMarker, TransactionResult, TransactionVersion},
};

use super::leader_metadata;
use crate::{
    ClientRetries::{self, InOrder, Unlimited, Unreliable},
    PartitionSnapshot, RecoveredLog, Replica,
    producer_state::{EXPIRATION_MS, tests::batch},
};

const ID: i64 = 150;
/// The cluster's first unallocated producer id when the replica is opened, and afterwards.
const FLOOR: ProducerId = ProducerId(100);
const UNALLOCATED: ProducerId = ProducerId(200);

/// How the leader treats a batch that is repeated many times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    AlwaysSentBack,
    /// After this many rejections, Kafka's rules apply.
    PassesAfter(usize),
    FailsAfter(usize, ErrorCode),
}

const GAP_IS_REPORTED: Outcome = Outcome::FailsAfter(3, ErrorCode::OutOfOrderSequenceNumber);
const MAY_BE_FORGOTTEN: Outcome = Outcome::PassesAfter(1);
const CONFIRMED: Outcome = Outcome::FailsAfter(0, ErrorCode::DuplicateSequenceNumber);
const KAFKAS_RULES: Outcome = Outcome::PassesAfter(0);

/// Something that happens to a replica.
type Event = fn(&mut TestLeader);

#[test]
fn a_producer_that_cannot_have_been_forgotten_starts_at_sequence_0() {
    for (id, retries, expected) in [
        (FLOOR.0, Unlimited, Outcome::AlwaysSentBack),
        (FLOOR.0, InOrder, GAP_IS_REPORTED),
        (FLOOR.0, Unreliable, KAFKAS_RULES),
        (FLOOR.0 - 1, Unlimited, MAY_BE_FORGOTTEN),
        (UNALLOCATED.0, Unlimited, MAY_BE_FORGOTTEN), // another cluster's
    ] {
        let mut leader = TestLeader::new();
        assert_eq!(leader.repeat(batch(id, 0, 1, 1, 0), retries), expected, "{id} {retries:?}");
        assert_eq!(leader.repeat(batch(id, 0, 0, 1, 0), retries), KAFKAS_RULES);
    }
}

#[test]
fn whatever_may_forget_a_producer_raises_the_floor_but_not_above_later_ids() {
    let events: [(&str, Event); 9] = [
        ("expiry", |leader| {
            leader.write(ID, 0, 0..1);
            leader.replica.remove_idle_producers(false, EXPIRATION_MS);
        }),
        ("eviction", |leader| {
            leader.write(ID, 0, 0..1);
            leader.replica.remove_idle_producers(true, EXPIRATION_MS - 1);
        }),
        ("the expiry of an id that no cluster allocates", |leader| {
            leader.write(i64::MAX, 0, 0..1);
            leader.replica.remove_idle_producers(false, EXPIRATION_MS);
        }),
        ("an unclean election", |leader| leader.lead(LeaderEpoch::UNCLEAN_GAP)),
        ("a trimmed log", |leader| leader.replica.on_reset(Offset::ZERO, Offset::ZERO)),
        ("a compacted log", TestLeader::copy_gap),
        ("a rebuild without the deleted batches", |leader| leader.rebuild(Offset(1))),
        ("the remote state", |leader| {
            leader.replica.merge_remote_state(Offset::ZERO, PartitionSnapshot::default());
        }),
        ("a mirror", |leader| {
            let first_epoch = LeaderEpoch(0);
            leader.replica.set_mirror(PartitionMirror { first_epoch, phase: MirrorPhase::Copying });
        }),
    ];
    for (name, event) in events {
        let mut leader = TestLeader::new();
        event(&mut leader);
        leader.replica.limit_producer_floor(ProducerId(ID + 1));
        let outcomes = [ID, ID + 1].map(|id| leader.repeat(batch(id, 0, 1, 1, 0), Unlimited));
        assert_eq!(outcomes, [MAY_BE_FORGOTTEN, Outcome::AlwaysSentBack], "{name}");
    }
}

#[test]
fn a_clean_election_and_a_complete_rebuild_keep_the_floor() {
    let mut leader = TestLeader::new();
    leader.rebuild(Offset::ZERO);
    leader.lead(1);
    leader.replica.limit_producer_floor(UNALLOCATED);
    assert_eq!(leader.repeat(batch(ID, 0, 1, 1, 0), Unlimited), Outcome::AlwaysSentBack);
}

#[test]
fn an_expired_producer_and_one_below_a_jump_of_ids_may_continue() {
    let mut expired = TestLeader::new();
    expired.write(ID, 0, 0..1);
    expired.now_ms = EXPIRATION_MS;
    let jumped = TestLeader { unallocated: ProducerId(1 << 40), ..TestLeader::new() };
    for mut leader in [expired, jumped] {
        assert_eq!(leader.repeat(batch(ID, 0, 1, 1, 0), Unlimited), MAY_BE_FORGOTTEN);
    }
}

#[test]
fn an_epoch_that_the_replica_saw_begin_starts_at_sequence_0() {
    const OLD_ID: i64 = FLOOR.0 - 1;
    for (has_batch, has_marker, expected) in [
        (true, false, Outcome::AlwaysSentBack),
        (true, true, Outcome::AlwaysSentBack),
        (false, true, MAY_BE_FORGOTTEN), // the marker may follow forgotten batches of its epoch
    ] {
        let mut leader = TestLeader::new();
        leader.write(OLD_ID, 0, 0..i32::from(has_batch));
        if has_marker {
            leader.end_transaction(OLD_ID, 1);
        }
        let outcome = leader.repeat(batch(OLD_ID, 1, 1, 1, 0), Unlimited);
        assert_eq!(outcome, expected, "{has_batch} {has_marker}");
    }
}

#[test]
fn librdkafkas_gap_is_reported_only_if_the_log_may_have_lost_its_batches() {
    let events: [(&str, Event, Outcome); 5] = [
        ("a clean election", |leader| leader.lead(1), Outcome::AlwaysSentBack),
        ("an unclean one", |leader| leader.lead(LeaderEpoch::UNCLEAN_GAP), GAP_IS_REPORTED),
        ("damage", |leader| leader.replica.mark_damaged_below(Some(Offset(1))), GAP_IS_REPORTED),
        ("a compacted log", TestLeader::copy_gap, GAP_IS_REPORTED),
        (
            "the start of the only replica",
            |leader| {
                leader.replica.begin_startup_check(Duration::ZERO);
                leader.lead(1);
            },
            GAP_IS_REPORTED,
        ),
    ];
    for (name, event, expected) in events {
        let mut leader = TestLeader::new();
        leader.write(ID, 0, 0..1);
        event(&mut leader);
        assert_eq!(leader.repeat(batch(ID, 0, 5, 1, 0), Unlimited), expected, "{name}");
        leader.write(ID, 0, 1..2);
        let later = leader.repeat(batch(ID, 0, 5, 1, 0), Unlimited);
        assert_eq!(later, Outcome::AlwaysSentBack, "nothing is lost after {name}");
    }
}

#[test]
fn an_old_batch_is_confirmed_only_if_the_replica_saw_all_its_sequences() {
    const MAX: i32 = i32::MAX;
    // Columns: the stored sequences, and the old batch's first sequence and records.
    for (stored, (sequence, count), retries, expected) in [
        (0..8, (1, 1), InOrder, CONFIRMED),
        (0..8, (1, 2), InOrder, CONFIRMED),
        (0..8, (2, 2), InOrder, KAFKAS_RULES),
        (0..8, (1, 1), Unreliable, KAFKAS_RULES),
        (0..8, (0, 1), Unlimited, CONFIRMED),
        (0..8, (0, 1), InOrder, KAFKAS_RULES),
        (9..20, (9, 1), Unlimited, CONFIRMED),
        (9..20, (8, 1), Unlimited, KAFKAS_RULES),
        (0..8, (MAX, 1), Unlimited, KAFKAS_RULES),
    ] {
        let mut leader = TestLeader::new();
        leader.write(ID, 0, stored.clone());
        leader.commit();
        let outcome = leader.repeat(batch(ID, 0, sequence, count, 0), retries);
        assert_eq!(outcome, expected, "{stored:?} {sequence} {count} {retries:?}");
    }
}

#[test]
fn an_old_batch_is_not_confirmed_before_its_commit_or_if_it_may_have_new_records() {
    let mut leader = TestLeader::new();
    leader.write(ID, 0, 0..8);
    let uncommitted = Outcome::FailsAfter(0, ErrorCode::NotEnoughReplicasAfterAppend);
    assert_eq!(leader.repeat(batch(ID, 0, 1, 1, 0), Unlimited), uncommitted);

    leader.commit();
    let restarted = BatchHeader { max_timestamp: 5000, ..batch(ID, 0, 0, 1, 0) };
    assert_eq!(leader.repeat(restarted, Unlimited), KAFKAS_RULES);

    leader.end_transaction(ID, 0);
    leader.write(ID, 0, 8..15);
    leader.commit();
    let outcomes = [1, 7, 8].map(|sequence| leader.repeat(batch(ID, 0, sequence, 1, 0), Unlimited));
    assert_eq!(outcomes, [KAFKAS_RULES, KAFKAS_RULES, CONFIRMED], "a sequence may be reused");
}

struct TestLeader {
    replica: Replica<u64, ()>,
    unallocated: ProducerId,
    now_ms: i64,
}

impl TestLeader {
    fn new() -> TestLeader {
        let replica = Replica::default();
        let mut leader = TestLeader { replica, unallocated: UNALLOCATED, now_ms: 0 };
        leader.lead(0);
        leader.replica.limit_producer_floor(FLOOR);
        leader
    }

    fn lead(&mut self, epoch: i32) {
        let leadership = leader_metadata((epoch, epoch), &[1], &[1], 1);
        let _ = self.replica.lead(BrokerId(1), &leadership, Duration::ZERO);
    }

    /// Appends one record for each sequence.
    fn write(&mut self, id: i64, epoch: i16, sequences: std::ops::Range<i32>) {
        for sequence in sequences {
            let header = batch(id, epoch, sequence, 1, self.replica.log_end_offset().0);
            let _ = self.replica.on_append(&header, 1, 0, Duration::ZERO);
        }
    }

    fn end_transaction(&mut self, id: i64, epoch: i16) {
        let mut header = batch(id, epoch, -1, 1, self.replica.log_end_offset().0);
        header.attributes |= TRANSACTIONAL_BIT | CONTROL_BIT;
        let coordinator_epoch = LeaderEpoch(0);
        let marker = EndTxnMarker { result: TransactionResult::Abort, coordinator_epoch };
        let marker = (marker, TransactionVersion::V1);
        let _ = self.replica.on_marker_append(&header, marker, 1, 0, Duration::ZERO);
    }

    fn commit(&mut self) {
        let _ = self.replica.on_durable(self.replica.log_end_offset());
    }

    /// Follows a leader whose log has a gap, and then leads again.
    fn copy_gap(&mut self) {
        let _ = self.replica.follow(LeaderEpoch(1));
        self.replica.on_follower_append(&super::batch(Offset(9), 1, LeaderEpoch(1)), None, 0);
        self.lead(2);
    }

    /// Rebuilds the state of an empty log without a snapshot.
    fn rebuild(&mut self, log_start_offset: Offset) {
        self.write(-1, -1, 0..log_start_offset.0 as i32);
        let log_end_offset = log_start_offset;
        let log = RecoveredLog { log_start_offset, log_end_offset, ..RecoveredLog::default() };
        self.replica.adopt_rebuilt_state(Replica::restore(log));
    }

    fn repeat(&mut self, sent: BatchHeader, retries: ClientRetries) -> Outcome {
        for attempt in 0..100 {
            let checked = self.replica.check_order(&sent, retries, self.unallocated, self.now_ms);
            match checked.map_err(|error| error.error_code()) {
                Ok(()) => return Outcome::PassesAfter(attempt),
                Err(ErrorCode::NotLeaderOrFollower) => {}
                Err(code) => return Outcome::FailsAfter(attempt, code),
            }
        }
        Outcome::AlwaysSentBack
    }
}
