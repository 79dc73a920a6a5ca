//! A leader's side of a handover: it pauses new writes, and finishes those that wait.

use std::{
    future::poll_fn,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tidelog_replica::{
    Leader,
    write_pause::{WritePause, finish_writes_timeout},
};
use tidelog_types::{Acks, Entry, ErrorCode, LeaderEpoch, TopicIdPartition};
use tokio::time::timeout;

use super::{
    LockedReplica, Partition,
    purgatory::{ProduceWait, ProduceWaiter},
    replica_manager::ReplicaManager,
};

impl ReplicaManager {
    /// Pauses the leader epochs that end, and waits until all in-sync replicas have their records.
    /// Returns whether that happened in time.
    pub(crate) async fn finish_writes(
        &self,
        epochs: &[(TopicIdPartition, LeaderEpoch)],
        is_disk_slow: bool,
    ) -> bool {
        let wait = ProduceWait::new(epochs.len());
        for (slot, (id, last_epoch)) in epochs.iter().enumerate() {
            let waiter = ProduceWaiter { wait: Arc::clone(&wait), slot };
            match self.local_replica(*id) {
                Some(partition) => {
                    partition.pause_writes(*last_epoch, is_disk_slow);
                    partition.await_committed(LeaderEpoch::NONE, waiter);
                }
                None => waiter.complete(ErrorCode::NotLeaderOrFollower),
            }
        }
        timeout(finish_writes_timeout(is_disk_slow), poll_fn(|task| wait.poll(task))).await.is_ok()
    }
}

impl Partition {
    /// Returns the longest time for which a handover keeps this batch out, if it does.
    pub(crate) fn paused_for(&self, entry: &Entry, acks: Acks) -> Option<Duration> {
        if !self.shared.may_be_paused.load(Ordering::Relaxed) {
            return None;
        }
        let now = self.shared.clock.elapsed();
        let state = self.shared.lock();
        let remaining = state.remaining_pause(now);
        self.shared.may_be_paused.store(remaining.is_some(), Ordering::Relaxed);
        remaining.filter(|_| WritePause::applies_to(&entry.batch_header(), acks))
    }

    fn pause_writes(&self, last_epoch: LeaderEpoch, is_disk_slow: bool) {
        let now = self.shared.clock.elapsed();
        let mut state = self.shared.lock();
        let is_under_min_isr = state.replica.leader().is_some_and(Leader::is_under_min_isr);
        state.write_pause.begin(last_epoch, is_under_min_isr, is_disk_slow, now);
        self.shared.may_be_paused.store(true, Ordering::Relaxed);
    }
}

impl LockedReplica {
    pub(super) fn remaining_pause(&self, now: Duration) -> Option<Duration> {
        let leader = self.replica.leader()?;
        self.write_pause.remaining(leader.leader_epoch(), leader.is_under_min_isr(), now)
    }
}
