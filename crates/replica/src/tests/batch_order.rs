//! Tests of batches that arrive before their predecessors, or long after their successors.

use std::{ops::Range, time::Duration};

use tidelog_types::{
    BatchHeader, BrokerId, ErrorCode, LeaderEpoch,
    batch_header::{CONTROL_BIT, TRANSACTIONAL_BIT},
    transaction_messages::{EndTxnMarker, TransactionResult, TransactionVersion},
};

use super::leader_metadata;
use crate::{
    ClientRetries::{self, InOrder, Unlimited, Unreliable},
    Replica,
    overtaking::{STALE_METADATA_MAX, WAIT_MAX},
    producer_state::tests::batch,
};

const ID: i64 = 150;
/// The time between two attempts of a batch.
const BACKOFF: Duration = Duration::from_millis(250);

/// How the leader treats a batch that is repeated many times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// After this many rejections, Kafka's rules apply.
    PassesAfter(usize),
    Fails(ErrorCode),
}

const KAFKAS_RULES: Outcome = Outcome::PassesAfter(0);
const WAITS_5_S: Outcome = Outcome::PassesAfter(20);
const WAITS_750_MS: Outcome = Outcome::PassesAfter(3);
const CONFIRMED: Outcome = Outcome::Fails(ErrorCode::DuplicateSequenceNumber);

/// Something that happens to a replica.
type Event = fn(&mut TestLeader);

#[test]
fn a_gap_is_sent_back_only_if_another_broker_may_have_led_recently() {
    let events: [(&str, Event, Outcome); 9] = [
        ("a new topic", |leader| leader.lead(0, &[1, 2]), KAFKAS_RULES),
        ("the start of the only replica", |leader| leader.lead(7, &[1]), KAFKAS_RULES),
        ("the start of one of two", |leader| leader.lead(7, &[1, 2]), WAITS_5_S),
        (
            "a new epoch with the same leader",
            |leader| (0..3).for_each(|epoch| leader.lead(epoch, &[1, 2])),
            KAFKAS_RULES,
        ),
        (
            "a missed epoch",
            |leader| [0, 2].into_iter().for_each(|epoch| leader.lead(epoch, &[1, 2])),
            WAITS_5_S,
        ),
        ("an election", TestLeader::take_over, WAITS_5_S),
        (
            "a move of the only replica",
            |leader| {
                let _ = leader.replica.follow(LeaderEpoch(0));
                leader.lead(1, &[1]);
            },
            WAITS_5_S,
        ),
        (
            "an election, and a new epoch a minute later",
            |leader| {
                leader.take_over();
                leader.now += Duration::from_secs(60);
                leader.lead(leader.replica.leader_epoch().0 + 1, &[1]);
            },
            WAITS_5_S,
        ),
        (
            "an election that every client knows of",
            |leader| {
                leader.take_over();
                leader.now += STALE_METADATA_MAX;
            },
            KAFKAS_RULES,
        ),
    ];
    for (name, event, expected) in events {
        for stored in [0..0, 0..1] {
            let mut leader = TestLeader::default();
            event(&mut leader);
            leader.write(stored.clone());
            assert_eq!(leader.repeat(sent(5), Unlimited), expected, "{name} {stored:?}");
        }
    }
}

#[test]
fn the_wait_depends_on_the_client_and_is_short_in_a_transaction() {
    let in_transaction = BatchHeader { attributes: TRANSACTIONAL_BIT, ..sent(5) };
    for (stored, batch, retries, expected) in [
        (0..1, sent(1), Unlimited, KAFKAS_RULES),
        (0..0, sent(0), Unlimited, KAFKAS_RULES),
        (0..1, in_transaction, Unlimited, WAITS_750_MS),
        (0..0, in_transaction, Unlimited, WAITS_750_MS),
        (0..1, sent(5), InOrder, Outcome::PassesAfter(3)),
        (0..1, batch(ID, 1, 1, 1, 0), InOrder, Outcome::PassesAfter(3)),
        (0..0, sent(5), InOrder, Outcome::PassesAfter(1)),
        (0..1, sent(5), Unreliable, KAFKAS_RULES),
    ] {
        let mut leader = TestLeader::after_takeover();
        leader.write(stored.clone());
        assert_eq!(leader.repeat(batch, retries), expected, "{stored:?} {batch:?} {retries:?}");
    }
}

#[test]
fn a_producer_that_has_moved_to_the_new_leader_gets_kafkas_response() {
    // Columns: the batches that the new leader has appended, and the time since the election.
    for (appended, elapsed, expected) in
        [(5, WAIT_MAX, KAFKAS_RULES), (4, WAIT_MAX, WAITS_5_S), (5, Duration::ZERO, WAITS_5_S)]
    {
        let mut leader = TestLeader::default();
        leader.lead(0, &[1]);
        leader.write(0..8);
        leader.take_over();
        leader.write(8..8 + appended);
        leader.now += elapsed;
        assert_eq!(leader.repeat(sent(20), Unlimited), expected, "{appended} {elapsed:?}");
    }
}

#[test]
fn a_producer_waits_in_vain_only_once_in_a_leader_epoch() {
    let events: [(Event, Outcome); 3] = [
        (|_| {}, KAFKAS_RULES),
        (|leader| leader.write(0..1), KAFKAS_RULES),
        (TestLeader::take_over, WAITS_5_S),
    ];
    for (event, expected) in events {
        let mut leader = TestLeader::after_takeover();
        assert_eq!(leader.repeat(sent(5), Unlimited), WAITS_5_S);
        event(&mut leader);
        assert_eq!(leader.repeat(sent(6), Unlimited), expected);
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
        let mut leader = TestLeader::after_takeover();
        leader.write(stored.clone());
        leader.commit();
        let outcome = leader.repeat(batch(ID, 0, sequence, count, 0), retries);
        assert_eq!(outcome, expected, "{stored:?} {sequence} {count} {retries:?}");
    }
}

#[test]
fn an_old_batch_is_not_confirmed_before_its_commit_or_if_it_may_have_new_records() {
    let mut leader = TestLeader::after_takeover();
    leader.write(0..8);
    let uncommitted = Outcome::Fails(ErrorCode::NotEnoughReplicasAfterAppend);
    assert_eq!(leader.repeat(sent(1), Unlimited), uncommitted);

    leader.commit();
    for sequence in 0..3 {
        let restarted = BatchHeader { max_timestamp: 5000, ..sent(sequence) };
        assert_eq!(leader.repeat(restarted, Unlimited), KAFKAS_RULES, "{sequence}");
    }

    leader.abort();
    leader.write(8..15);
    leader.commit();
    let outcomes = [1, 7, 8].map(|sequence| leader.repeat(sent(sequence), Unlimited));
    assert_eq!(outcomes, [KAFKAS_RULES, KAFKAS_RULES, CONFIRMED], "a sequence may be reused");

    leader.now += STALE_METADATA_MAX;
    assert_eq!(leader.repeat(sent(8), Unlimited), KAFKAS_RULES, "no retry is that late");
}

fn sent(sequence: i32) -> BatchHeader {
    batch(ID, 0, sequence, 1, 0)
}

#[derive(Default)]
struct TestLeader {
    replica: Replica<u64, ()>,
    now: Duration,
}

impl TestLeader {
    fn after_takeover() -> TestLeader {
        let mut leader = TestLeader::default();
        leader.take_over();
        leader
    }

    fn lead(&mut self, epoch: i32, replicas: &[i32]) {
        let leadership = leader_metadata((epoch, epoch), &[1], replicas, 1);
        let _ = self.replica.lead(BrokerId(1), &leadership, self.now);
    }

    /// Follows for one epoch, and leads in the next.
    fn take_over(&mut self) {
        let followed = self.replica.leader_epoch().0 + 1;
        let _ = self.replica.follow(LeaderEpoch(followed));
        self.lead(followed + 1, &[1, 2]);
    }

    /// Appends one record for each sequence.
    fn write(&mut self, sequences: Range<i32>) {
        for sequence in sequences {
            let header = batch(ID, 0, sequence, 1, self.replica.log_end_offset().0);
            let _ = self.replica.on_append(&header, 1, 0, self.now);
        }
    }

    fn abort(&mut self) {
        let mut header = batch(ID, 0, -1, 1, self.replica.log_end_offset().0);
        header.attributes |= TRANSACTIONAL_BIT | CONTROL_BIT;
        let coordinator_epoch = LeaderEpoch(0);
        let marker = EndTxnMarker { result: TransactionResult::Abort, coordinator_epoch };
        let marker = (marker, TransactionVersion::V1);
        let _ = self.replica.on_marker_append(&header, marker, 1, 0, self.now);
    }

    fn commit(&mut self) {
        let _ = self.replica.on_durable(self.replica.log_end_offset());
    }

    fn repeat(&mut self, sent: BatchHeader, retries: ClientRetries) -> Outcome {
        for attempt in 0..100 {
            let checked = self.replica.check_order(&sent, retries, 0, self.now);
            match checked.map_err(|error| error.error_code()) {
                Ok(()) => return Outcome::PassesAfter(attempt),
                Err(ErrorCode::NotLeaderOrFollower) => self.now += BACKOFF,
                Err(code) => return Outcome::Fails(code),
            }
        }
        panic!("{sent:?} is sent back without a limit");
    }
}
