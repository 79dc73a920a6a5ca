//! Tests of the budget for producer state on leaders, on followers and across restarts.

use std::{
    sync::atomic::{AtomicI64, Ordering},
    time::Duration,
};

use tidelog_replica::{
    ProducerError,
    producer_state::{EVICTABLE_AFTER_MS, EXPIRATION_MS, PRODUCER_BYTES},
};

use super::*;
use crate::partition::producer_budget::ProducerBudget;

#[derive(Default)]
struct ManualClock(AtomicI64);

impl Clock for ManualClock {
    fn wall_ms(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }

    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }
}

/// A clock, and a budget of 32 producers of which 4 are its reserve.
struct Fixture {
    clock: Arc<ManualClock>,
    budget: Arc<ProducerBudget>,
}

impl Fixture {
    fn new(expiration_ms: i64) -> Fixture {
        let budget = Arc::new(ProducerBudget::new(32 * PRODUCER_BYTES, expiration_ms));
        Fixture { clock: Arc::default(), budget }
    }

    fn leader(&self, disk: &MemFileSystem) -> TestBroker {
        let (fs, clock) = (Arc::new(disk.clone()), Arc::clone(&self.clock));
        let broker = TestBroker::start_with_clock(ONE, fs, clock, || ());
        broker.partition.join_producer_budget(&self.budget);
        broker.lead(0);
        broker
    }

    fn set_time(&self, now_ms: i64) {
        self.clock.0.store(now_ms, Ordering::Relaxed);
    }

    fn producers(&self) -> usize {
        self.budget.used_bytes() / PRODUCER_BYTES
    }
}

fn batch_of(producer_id: i64, sequence: i32) -> Entry {
    let batch = BatchBuilder::new(0).producer(ProducerId(producer_id), ProducerEpoch(0), sequence);
    batch.record(0, None, None).entry()
}

/// Sends the first batches of 40 producers, and returns how many the leader accepts.
fn flood(leader: &TestBroker) -> usize {
    (0..40).filter(|id| leader.append(batch_of(*id, 0), None).is_ok()).count()
}

#[test]
fn a_full_budget_rejects_only_new_producers_and_leaves_room_for_other_partitions() {
    let test = Fixture::new(EXPIRATION_MS);
    let [flooded, other] = [(); 2].map(|()| test.leader(&MemFileSystem::new()));
    assert_eq!((flood(&flooded), flood(&other)), (28, 3));
    assert_eq!(flooded.append(batch_of(99, 0), None), Err(ProducerError::BudgetFull.into()));
    for (id, sequence, is_duplicate) in [(0, 0, true), (0, 1, false), (-1, -1, false)] {
        assert_eq!(flooded.append(batch_of(id, sequence), None).unwrap().duplicate, is_duplicate);
    }
    flooded.wal.wal().remove_log(flooded.partition.id()).unwrap();
    drop(flooded);
    assert_eq!(test.producers(), 3);
}

#[test]
fn only_idle_producers_are_evicted_and_a_restart_does_not_bring_them_back() {
    let (test, disk) = (Fixture::new(EXPIRATION_MS), MemFileSystem::new());
    let mut leader = test.leader(&disk);
    flood(&leader);
    for (sequence, now_ms, left) in [(1, EVICTABLE_AFTER_MS - 1, 28), (2, EVICTABLE_AFTER_MS, 1)] {
        test.set_time(now_ms);
        leader.append(batch_of(0, sequence), None).unwrap();
        leader.sync();
        leader.partition.remove_idle_producers();
        assert_eq!(test.producers(), left);
    }
    leader.wal.run_background().unwrap();
    drop(leader);
    disk.crash(1);
    assert_eq!(test.leader(&disk).partition.producers().len(), 1);
}

#[test]
fn a_follower_evicts_the_producers_of_old_batches_only_while_it_catches_up() {
    for (high_watermark, left) in [(0, 40), (35, 5)] {
        let test = Fixture::new(EXPIRATION_MS);
        let follower = test.leader(&MemFileSystem::new());
        follower.follow(1);
        test.set_time(EVICTABLE_AFTER_MS);
        let fetched = |id| {
            let mut entry = batch_of(id, 0);
            entry.assign_offset_and_epoch(Offset(id), LeaderEpoch(1));
            bytes_of(&entry)
        };
        let records = FetchOutcome::Records {
            high_watermark: Offset(high_watermark),
            log_start_offset: Offset::ZERO,
            min_replica_offset: Offset::ZERO,
            last_deleted_epoch: None,
            batches: (0..40).map(fetched).collect(),
        };
        follower.apply(records, 1).unwrap();
        assert_eq!(test.producers(), left);
    }
}

#[test]
fn a_producer_expires_after_the_configured_time_also_across_a_restart() {
    for expiration_ms in [1000, 7 * EXPIRATION_MS] {
        let (test, disk) = (Fixture::new(expiration_ms), MemFileSystem::new());
        let leader = test.leader(&disk);
        leader.append(batch_of(0, 0), None).unwrap();
        leader.wal.close().unwrap();
        test.set_time(expiration_ms - 1);
        let restarted = test.leader(&disk);
        assert_eq!(restarted.partition.producers().len(), 1);
        test.set_time(expiration_ms);
        assert_eq!(restarted.partition.producers(), []);
    }
}
