//! Tests of when a replica wakes the fetches and produces that wait for it.

use std::time::Duration;

use tidelog_types::{
    Acks, BrokerId, LeaderEpoch, Offset,
    transaction_messages::{TransactionResult::Commit, TransactionVersion::V1},
};

use super::{batch, leader_metadata, transactions::header};
use crate::{Replica, WatchAction, delayed_requests::FetchWatcher};

const NOW: Duration = Duration::ZERO;

/// A fetch that wakes when 10 bytes become readable.
#[derive(Debug, Clone, PartialEq)]
enum Fetch {
    Follower,
    Uncommitted,
    Committed,
}

impl FetchWatcher for Fetch {
    fn is_read_committed(&self) -> bool {
        *self == Fetch::Committed
    }

    fn on_readable(&self, bytes: u64) -> WatchAction {
        if bytes >= 10 { WatchAction::Wake } else { WatchAction::KeepWaiting }
    }

    fn on_change(&self) {}
}

fn leader(isr: &[i32]) -> Replica<u64, Fetch> {
    let mut replica = Replica::default();
    let _ = replica.lead(BrokerId(1), &leader_metadata((0, 0), isr, isr, 1), NOW);
    replica
}

#[test]
fn each_kind_of_fetch_wakes_when_it_may_read_a_transaction() {
    let mut replica = leader(&[1]);
    replica.purgatory_mut().follower_fetches.add(Fetch::Follower);
    replica.purgatory_mut().fetches.add(Fetch::Uncommitted);
    replica.purgatory_mut().fetches.add(Fetch::Committed);
    assert_eq!(replica.on_append(&header(0, (1, None)).0, 10, 0, NOW), [Fetch::Follower]);
    assert_eq!(replica.on_durable(Offset(1)).fetches, [Fetch::Uncommitted]);
    let (control, marker) = header(1, (1, Some(Commit)));
    assert_eq!(replica.on_marker_append(&control, (marker.unwrap(), V1), 1, 0, NOW), []);
    assert_eq!(replica.on_durable(Offset(2)).fetches, [Fetch::Committed]);
    assert_eq!(replica.on_log_start(Offset(1)).fetches.len(), 3);
}

#[test]
fn a_fetch_from_a_follower_wakes_when_the_high_watermark_moves() {
    let mut replica = Replica::<u64, Fetch>::default();
    let _ = replica.follow(LeaderEpoch(0));
    replica.purgatory_mut().fetches.add(Fetch::Uncommitted);
    replica.on_follower_append(&batch(Offset(0), 1, LeaderEpoch(0)), None, 0);
    let _ = replica.on_durable(Offset(1));
    for (high_watermark, woken) in [(0, 0), (1, 1), (1, 0)] {
        let _ = replica.on_fetch_applied(Offset(high_watermark));
        assert_eq!(replica.wake_consumer_fetches().len(), woken);
    }
}

#[test]
fn only_produces_that_are_not_synced_are_aborted() {
    let mut replica = leader(&[1, 2]);
    let _ = replica.on_append(&batch(Offset(0), 2, LeaderEpoch(0)), 1, 0, NOW);
    let waits = [(Acks::Leader, 1), (Acks::All, 1), (Acks::Leader, 2), (Acks::All, 2)];
    for (produce, (acks, end)) in (0..).zip(waits) {
        assert_eq!(replica.wait(acks, Offset(end), produce), None);
    }
    assert_eq!(replica.on_durable(Offset(1)).produces, [], "the follower lacks the record");
    assert_eq!(replica.abort_unsynced_produces(), [2, 3]);
    assert_eq!(replica.resign().produces, [0, 1]);
}
