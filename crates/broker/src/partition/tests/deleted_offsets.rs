//! Tests of a follower that returns after its leader has deleted the offsets of its last records.

use std::sync::Arc;

use bytes::Bytes;
use tidelog_journal::env::mem::MemFileSystem;
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{Entry, Offset, replication_messages::FetchOutcome};

use super::{ONE, TWO, TestBroker, batch};
use crate::partition::{
    ApplyOutcome,
    purgatory::{ProduceWait, ProduceWaiter},
};

fn plain_batch(count: usize) -> Entry {
    (0..count).fold(BatchBuilder::new(1000), |batch, _| batch.record(1000, None, None)).entry()
}

impl TestBroker {
    fn trim(&mut self, to: i64) {
        let waiter = ProduceWaiter { wait: ProduceWait::new(1), slot: 0 };
        self.partition.delete_records(Some(Offset(to)), waiter).expect("it leads");
        self.wal.run_until_idle().expect("a healthy disk");
    }

    fn save_state(&mut self) {
        assert!(self.partition.awaits_state_snapshot());
        self.wal.run_until_idle().expect("a healthy disk");
        assert!(!self.partition.awaits_state_snapshot());
    }
}

/// Returns a former leader that has written these batches alone, and has then caught up with a
/// successor that has written and deleted two other records. Also returns the names of its copies.
fn former_leader(batches: Vec<Entry>) -> (TestBroker, Vec<String>) {
    let fs = Arc::new(MemFileSystem::new());
    let (mut old, mut new) = (TestBroker::start(ONE, fs.clone(), || ()), TestBroker::new(TWO));
    old.lead(0);
    for batch in batches {
        old.append(batch, None).unwrap();
    }
    old.sync();
    new.lead_alone(1);
    new.append(plain_batch(2), None).unwrap();
    new.sync();
    new.trim(2);
    old.follow(1);
    old.catch_up(&new, 1);
    old.wal.run_until_idle().expect("a healthy disk");
    let paths = fs.files().into_iter().map(|path| path.display().to_string());
    (old, paths.filter(|path| path.contains("/truncated/")).collect())
}

#[test]
fn a_former_leader_forgets_the_sequences_of_its_unreplicated_batches() {
    let (old, _) = former_leader((0..3).map(batch).collect());
    old.lead(2);
    let retried = old.append(batch(0), None).unwrap();
    assert_eq!(retried.base_offset, Offset(2), "no committed log has had this batch");
}

#[test]
fn a_former_leader_saves_its_unreplicated_records() {
    // The batch ends below, at and above the leader's log start.
    for count in [1, 2, 3] {
        let (_, copies) = former_leader(vec![plain_batch(count)]);
        let suffix = format!(".0.{count}.0.precaution.log"); // the offsets, and the leader epoch
        assert!(matches!(&copies[..], [copy] if copy.ends_with(&suffix)), "{count}: {copies:?}");
    }
}

#[test]
fn a_follower_that_has_missed_a_commit_keeps_the_sequences_of_the_deleted_batches() {
    for leader_restarts in [false, true] {
        let fs = Arc::new(MemFileSystem::new());
        let mut leader = TestBroker::start(ONE, fs.clone(), || ());
        let mut follower = TestBroker::new(TWO);
        leader.lead(0);
        leader.append(batch(0), None).unwrap();
        leader.sync();
        follower.follow(0);
        follower.catch_up(&leader, 0);
        follower.sync();
        leader.lead_alone(1);
        leader.trim(1);
        if leader_restarts {
            leader.wal.close().expect("a healthy disk");
            leader = TestBroker::start(ONE, Arc::new(fs.fork()), || ());
        }
        leader.lead_alone(2);
        follower.follow(2);
        follower.catch_up(&leader, 2);
        follower.wal.run_until_idle().expect("a healthy disk");

        follower.lead(3);
        let retried = follower.append(batch(0), None).unwrap();
        assert_eq!(retried.base_offset, Offset(0), "the leader restarts: {leader_restarts}");
    }
}

/// Returns a replica that has copied its leader's log from `start`, and has crashed after its first
/// sync. The leader has deleted an idempotent record at offset 1.
fn follower_after_trim(start: i64, has_directory: bool) -> TestBroker {
    let fs = Arc::new(MemFileSystem::new());
    let (mut leader, mut follower) =
        (TestBroker::new(ONE), TestBroker::start(TWO, fs.clone(), || ()));
    leader.lead_alone(0);
    follower.follow(0);
    leader.append(plain_batch(1), None).unwrap();
    if has_directory {
        follower.catch_up(&leader, 0);
        follower.sync();
        follower.partition.log().request_snapshot();
        follower.wal.run_until_idle().expect("a healthy disk");
    }
    for entry in [batch(0), plain_batch(2)] {
        leader.append(entry, None).unwrap();
    }
    leader.sync();
    leader.trim(start);
    follower.apply(leader.answer(&follower), 0).expect("a valid leader");
    // A snapshot that is due for another reason must not take the place of the copied state.
    follower.partition.log().request_snapshot();
    follower.wal.run_until_idle().expect("a healthy disk");
    assert!(follower.partition.lacks_log_start_state());
    let position = follower.partition.position().expect("it follows");
    let response = leader.partition.read_state_below(position.fetch_offset).expect("it leads");
    follower.partition.adopt_log_start_state(position, &response);
    follower.save_state();
    let outcome = FetchOutcome::Records {
        high_watermark: Offset(4),
        log_start_offset: Offset(start),
        min_replica_offset: Offset::ZERO,
        last_deleted_epoch: None,
        batches: if start < 4 { vec![last_batch()] } else { Vec::new() },
    };
    if follower.partition.needs_disk(&outcome) {
        follower.apply(outcome.clone(), 0).expect("a valid leader");
        follower.save_state();
    }
    assert_eq!(follower.apply(outcome, 0).expect("a valid leader"), ApplyOutcome::Appended);
    follower.sync();
    let disk = fs.fork();
    disk.crash(0);
    TestBroker::start(TWO, Arc::new(disk), || ())
}

/// Returns a batch of leader epoch 0 with the offsets 2 and 3.
fn last_batch() -> Bytes {
    let leader = TestBroker::new(ONE);
    leader.lead(0);
    for _ in 0..2 {
        leader.append(plain_batch(2), None).unwrap();
    }
    leader.bytes().remove(1)
}

#[test]
fn a_follower_that_starts_at_the_log_start_detects_retries_also_after_a_crash() {
    // The log starts at a batch, inside it, or after it.
    for (start, has_directory) in
        [2, 3, 4].into_iter().flat_map(|start| [(start, true), (start, false)])
    {
        let replica = follower_after_trim(start, has_directory);
        replica.lead(1);
        let retried = replica.append(batch(0), None).unwrap();
        let outcome = (retried.base_offset, retried.duplicate);
        assert_eq!(outcome, (Offset(1), true), "{start}, {has_directory}");
    }
}
