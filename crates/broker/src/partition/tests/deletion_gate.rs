//! Tests of the order between a deletion at the leader's gate and the cuts of backups.

use tidelog_remote::restore_point::CopyFailure;

use super::*;
use crate::partition::{backup_cut::Pause, pending_deletion::DeletionGate};

const EPOCH: LeaderEpoch = LeaderEpoch(0);

/// Returns a leader with three committed records, and a trim to offset 2 at its gate.
fn leader_with_a_trim() -> (SteppedWal, Arc<Partition>) {
    let mut broker = TestBroker::new(ONE);
    broker.lead_alone(EPOCH.0);
    for sequence in 0..3 {
        broker.append(batch(sequence), None).unwrap();
    }
    broker.sync();
    let mut gate = DeletionGate::new(broker.partition.id(), &Arc::default());
    gate.pending.request_trim(Offset(2));
    broker.partition.shared.lock().deletions = Some(Box::new(gate));
    (broker.wal, Arc::new(broker.partition))
}

#[test]
fn a_deletion_that_has_waited_for_a_cut_goes_before_the_next_cut() {
    let (_wal, partition) = leader_with_a_trim();
    let first = partition.cut(EPOCH, &Pause::begin()).unwrap();
    let due = partition.due_deletion().unwrap();
    assert!(!partition.finish_deletion(&due), "the cut keeps the log start");
    assert!(partition.queue_behind_cut().is_some());
    drop(first);

    assert_eq!(partition.cut(EPOCH, &Pause::begin()).err(), Some(CopyFailure::Changed));
    assert!(partition.finish_deletion(&due));
    partition.end_deletion_attempts();
    let next = partition.cut(EPOCH, &Pause::begin()).unwrap();
    assert_eq!((next.log.start, next.log.cut), (Offset(2), Offset(3)));
}

#[test]
fn a_deletion_whose_attempt_fails_lets_the_next_cut_go_first() {
    let (_wal, partition) = leader_with_a_trim();
    let first = partition.cut(EPOCH, &Pause::begin()).unwrap();
    assert!(partition.queue_behind_cut().is_some());
    drop(first);

    // The attempt without a cut ends, as when the group's coordinator is down.
    assert!(partition.queue_behind_cut().is_none());
    let next = partition.cut(EPOCH, &Pause::begin()).unwrap();
    assert_eq!((next.log.start, next.log.cut), (Offset::ZERO, Offset(3)));
}
