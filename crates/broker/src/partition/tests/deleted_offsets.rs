//! Tests of a follower that returns after its leader has deleted the offsets of its last records.

use std::sync::Arc;

use tidelog_journal::env::mem::MemFileSystem;
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{Entry, Offset};

use super::{ONE, TWO, TestBroker, batch};
use crate::partition::purgatory::{ProduceWait, ProduceWaiter};

fn plain_batch(count: usize) -> Entry {
    (0..count).fold(BatchBuilder::new(1000), |batch, _| batch.record(1000, None, None)).entry()
}

impl TestBroker {
    fn trim(&mut self, to: i64) {
        let waiter = ProduceWaiter { wait: ProduceWait::new(1), slot: 0 };
        self.partition.delete_records(Some(Offset(to)), waiter).expect("it leads");
        self.wal.run_until_idle().expect("a healthy disk");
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
