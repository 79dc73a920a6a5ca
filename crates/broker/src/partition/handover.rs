//! A leader's side of a handover: it pauses new writes, finishes those that wait, and checks that
//! each successor has every acknowledged record.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_metadata::{Handover, MetadataImage};
use tidelog_protocol::extensions::node_report::UNREPLICATED_AGE_MAX;
use tidelog_replica::{
    Leader, SuccessorState,
    replica::SUCCESSOR_WAIT_MAX,
    write_pause::{WritePause, finish_writes_timeout},
};
use tidelog_types::{
    Acks, BrokerId, Entry, ErrorCode, LeaderEpoch, TopicIdPartition,
    replication_messages::Successor,
};
use tokio::time::timeout;
use tracing::{info, warn};

use super::{
    LockedReplica, Partition,
    damaged_partition_report::PartitionNames,
    purgatory::{ProduceWait, ProduceWaiter},
    replica_manager::ReplicaManager,
};

/// How long a node that stops, or whose disk is full, waits for followers that lack acknowledged
/// records.
pub(crate) const STOP_WAIT_MAX: Duration = Duration::from_secs(20);
/// How long a leader reports a rejected successor. If the controller still wants the election, it
/// then asks again, before writes with `acks=1` stop waiting for that successor.
const REJECTION_LASTS: Duration = SUCCESSOR_WAIT_MAX.checked_div(2).expect("2 is not 0");

/// How a leader has answered the request to finish its writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HandoverOutcome {
    Finished,
    /// No acknowledged record is at risk, but some writes still wait for a replica.
    WritesWaiting,
    /// The election must wait for these successors.
    SuccessorsBehind(Vec<Successor>),
}

/// The planned elections that wait for this leader's followers.
#[derive(Default)]
pub(crate) struct WaitingHandovers(Mutex<HandoverState>);

#[derive(Default)]
struct HandoverState {
    rejected: BTreeMap<Successor, Rejection>,
    /// Set once this node is stopping. After this time, it rejects no successor.
    stop_deadline: Option<Duration>,
    /// The partitions for which the stop has waited.
    delayed_stop: BTreeSet<TopicIdPartition>,
    /// Set while the disk is full.
    disk_full_since: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
struct Rejection {
    until: Duration,
    /// Whether writes with `acks=1` wait for the successor, which is then sure to catch up.
    is_awaited: bool,
}

impl ReplicaManager {
    /// Pauses the leader epochs that end, and waits until all in-sync replicas have their records.
    /// `image` is the published metadata.
    pub(crate) async fn finish_writes(
        &self,
        Handover { epochs, successors }: &Handover,
        is_disk_slow: bool,
        image: &MetadataImage,
    ) -> HandoverOutcome {
        let now = self.clock.elapsed();
        let stop_deadline = lock(&self.handovers.0).stop_deadline;
        let may_reject = !is_disk_slow && stop_deadline.is_none_or(|deadline| now < deadline);
        if may_reject {
            let unknown = with_unknown_epochs(epochs, successors, image);
            if !unknown.is_empty() {
                return HandoverOutcome::SuccessorsBehind(unknown);
            }
        }
        // A pause would be in vain. Only a stop doesn't wait until its successors are close.
        if may_reject && stop_deadline.is_none() {
            let behind = self.successors_in(successors, |state| state == SuccessorState::Behind);
            if !behind.is_empty() {
                return self.reject(behind, false);
            }
        }
        for Successor { id, broker_id } in successors {
            self.local_replica(*id).inspect(|partition| partition.await_successor(*broker_id));
        }
        let is_finished = self.pause_and_commit(epochs, is_disk_slow).await;
        let lacking = self.successors_in(successors, |state| state != SuccessorState::Complete);
        if !lacking.is_empty() {
            if may_reject {
                return self.reject(lacking, true);
            }
            warn!(
                partitions = lacking.len(),
                "handing over to replicas that lack records acknowledged with acks=1, because this \
                 node can't wait longer; `tidelog loss list` shows what is lost"
            );
        }
        if is_finished { HandoverOutcome::Finished } else { HandoverOutcome::WritesWaiting }
    }

    /// Returns the successors that this leader has rejected, and would still reject.
    pub(crate) fn successors_behind(&self) -> Vec<Successor> {
        let now = self.clock.elapsed();
        let mut state = lock(&self.handovers.0);
        if state.stop_deadline.is_some_and(|deadline| now >= deadline) {
            state.rejected.clear();
        }
        state.rejected.retain(|successor, Rejection { until, is_awaited }| {
            let must_wait = match self.successor_state(*successor) {
                SuccessorState::Complete => false,
                SuccessorState::Close => *is_awaited,
                SuccessorState::Behind => true,
            };
            must_wait && now < *until
        });
        state.rejected.keys().copied().collect()
    }

    /// Starts the time for which a stopping node waits for its successors.
    pub(crate) fn begin_stop(&self) {
        let mut state = lock(&self.handovers.0);
        state.stop_deadline.get_or_insert(self.clock.elapsed() + STOP_WAIT_MAX);
        state.rejected.clear();
    }

    /// Returns whether this node's stop has had to wait for a successor.
    pub(crate) fn is_stop_delayed(&self) -> bool {
        !lock(&self.handovers.0).delayed_stop.is_empty()
    }

    /// Returns whether a partition that has delayed the stop has yet to compare its log with the
    /// new leader's. That records any loss, even if the node never starts again.
    pub(crate) fn may_truncate_after_stop(&self) -> bool {
        let delayed = lock(&self.handovers.0).delayed_stop.clone();
        let mut partitions = delayed.into_iter().filter_map(|id| self.local_replica(id));
        partitions.any(|partition| partition.durable_offsets().is_none())
    }

    /// Returns whether the controller should replace this leader for a full disk. Such a disk has
    /// no room for a copy of truncated records, so the followers first get time to fetch them.
    pub(crate) fn yields_to_full_disk(&self, is_disk_full: bool) -> bool {
        let now = self.clock.elapsed();
        let mut state = lock(&self.handovers.0);
        if !is_disk_full {
            state.disk_full_since = None;
            return false;
        }
        let deadline = *state.disk_full_since.get_or_insert(now) + STOP_WAIT_MAX;
        drop(state);
        now >= deadline || !self.has_unreplicated()
    }

    /// Returns whether an in-sync follower lacks a record that was acknowledged with `acks=1`.
    pub(crate) fn has_unreplicated(&self) -> bool {
        let topics = self.topics();
        let mut led = topics.iter().flat_map(|topic| topic.led_partitions());
        led.any(|partition| !partition.followers_lacking_acknowledged(Duration::ZERO).is_empty())
    }

    /// Describes the acknowledged records that in-sync followers have lacked for a while, if any.
    pub(crate) fn describe_unreplicated(
        &self,
        is_visible: &dyn Fn(&str) -> bool,
    ) -> Option<String> {
        let (mut partitions, mut followers) = (PartitionNames::default(), BTreeSet::new());
        for topic in self.topics().iter() {
            for partition in topic.led_partitions() {
                let lacking = partition.followers_lacking_acknowledged(UNREPLICATED_AGE_MAX);
                if !lacking.is_empty() && is_visible(&topic.name) {
                    partitions.add(&topic.name, partition.id().partition);
                }
                followers.extend(lacking.into_iter().map(|id| id.to_string()));
            }
        }
        followers.first()?;
        let names = if partitions.count > 0 { format!(": {partitions}") } else { String::new() };
        Some(format!(
            "its in-sync followers on broker {} lack records that it or an earlier leader may have \
             acknowledged with acks=1. A planned change of leader waits for them, and a crash of \
             this node would lose those records{names}",
            Vec::from_iter(followers).join(" and ")
        ))
    }

    /// Returns whether the records of these epochs were committed in time.
    async fn pause_and_commit(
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

    fn successors_in(
        &self,
        successors: &[Successor],
        is_selected: impl Fn(SuccessorState) -> bool,
    ) -> Vec<Successor> {
        successors.iter().copied().filter(|it| is_selected(self.successor_state(*it))).collect()
    }

    fn successor_state(&self, Successor { id, broker_id }: Successor) -> SuccessorState {
        let Some(partition) = self.local_replica(id) else { return SuccessorState::Complete };
        let mut state = partition.shared.lock();
        state.replica.on_damage(&partition.damaged_ranges());
        state.replica.successor_state(broker_id, self.clock.elapsed())
    }

    fn reject(&self, successors: Vec<Successor>, is_awaited: bool) -> HandoverOutcome {
        let rejection = Rejection { until: self.clock.elapsed() + REJECTION_LASTS, is_awaited };
        let mut state = lock(&self.handovers.0);
        state.rejected.extend(successors.iter().map(|successor| (*successor, rejection)));
        if state.stop_deadline.is_some() {
            state.delayed_stop.extend(successors.iter().map(|successor| successor.id));
        }
        info!(
            partitions = successors.len(),
            "a planned election waits, because the next leader lacks records that were \
             acknowledged with acks=1"
        );
        HandoverOutcome::SuccessorsBehind(successors)
    }
}

/// Returns the successors of the leader epochs that this broker has not begun yet. It can't tell
/// what they lack.
fn with_unknown_epochs(
    epochs: &[(TopicIdPartition, LeaderEpoch)],
    successors: &[Successor],
    image: &MetadataImage,
) -> Vec<Successor> {
    let mut unknown = BTreeSet::new();
    for (id, last_epoch) in epochs {
        if image.topics().partition(*id).is_none_or(|state| state.leader_epoch < *last_epoch) {
            unknown.insert(*id);
        }
    }
    successors.iter().copied().filter(|successor| unknown.contains(&successor.id)).collect()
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

    /// Returns the in-sync followers that have lacked acknowledged records for at least `age_min`.
    fn followers_lacking_acknowledged(&self, age_min: Duration) -> Vec<BrokerId> {
        let (now, state) = (self.shared.clock.elapsed(), self.shared.lock());
        state.replica.followers_lacking_acknowledged(age_min, now).collect()
    }

    fn await_successor(&self, successor: BrokerId) {
        let (now, mut state) = (self.shared.clock.elapsed(), self.shared.lock());
        state.replica.await_successor(successor, now);
        state.schedule_isr_check(); // it ends the wait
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
