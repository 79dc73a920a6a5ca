//! The partition changes that result when a broker is fenced, restarts, shuts down or loses its
//! data.

use std::collections::BTreeSet;

use tidelog_types::{BrokerId, PartitionEpoch, TopicIdPartition};

use super::partition_change::{diff_partition, next_leader_epoch, update_leader_and_isr};
use crate::{
    controller::Controller,
    image::ClusterImage,
    record::{MetadataRecord, PartitionChange, PartitionRegistration},
};

/// An event that affects a broker's partitions, in addition to its new registration state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BrokerEvent {
    /// Only the registration state changed: the broker was fenced, unfenced or began a controlled
    /// shutdown.
    StateChanged,
    /// A new broker process keeps the leaderships of the previous one.
    Restarted,
    /// The broker's disk accepts no writes, so its leaderships must move.
    CannotWrite,
    /// The broker's data directory was restored from a backup, so newer records are lost.
    Restored,
    /// The broker has a new data directory, so all of its records are lost.
    DiskReplaced,
}

impl Controller {
    /// Adds the partition changes that result from a broker event. `suspects` are the partitions in
    /// which the broker may have lost records undetectably. `cluster` is the state of the brokers
    /// after the event.
    ///
    /// This also completes changes that an earlier controller only partly committed, since a large
    /// plan spans several Raft entries.
    pub(crate) fn plan_broker_event(
        &self,
        broker_id: BrokerId,
        event: BrokerEvent,
        suspects: Option<&BTreeSet<TopicIdPartition>>,
        cluster: &ClusterImage,
        records: &mut Vec<MetadataRecord>,
    ) {
        for topic in self.image.topics().iter() {
            let is_affected = |state: &PartitionRegistration| match event {
                BrokerEvent::StateChanged => false,
                BrokerEvent::Restarted | BrokerEvent::CannotWrite => {
                    state.leader == Some(broker_id)
                }
                BrokerEvent::Restored | BrokerEvent::DiskReplaced => {
                    state.replicas.contains(&broker_id)
                }
            };
            // A broker that can't write stays in the ISRs of the partitions that it follows. Their
            // leaders remove it if it lags.
            let needs_update = |state: &PartitionRegistration| {
                event != BrokerEvent::CannotWrite && needs_leader_or_isr_update(state, cluster)
            };
            let is_suspect = |partition: i32| {
                let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
                suspects.is_some_and(|suspects| suspects.contains(&id))
            };
            let affected = topic.partitions().filter(|(number, state)| {
                is_affected(state) || needs_update(state) || is_suspect(*number)
            });
            let mut rules = None;
            for (number, before) in affected {
                let rules = *rules.get_or_insert_with(|| self.election_rules(topic.name()));
                let mut after = before.as_ref().clone();
                // Any other replica, even outside the ISR and ELR, may have more records than a
                // restored backup.
                let is_behind = match event {
                    BrokerEvent::DiskReplaced => true,
                    BrokerEvent::Restored => before.replicas != [broker_id],
                    BrokerEvent::StateChanged
                    | BrokerEvent::Restarted
                    | BrokerEvent::CannotWrite => false,
                };
                let has_other_candidates = || before.isr_and_elr().any(|id| id != broker_id);
                if is_behind || is_suspect(number) && has_other_candidates() {
                    remove_from_isr_and_elr(&mut after, broker_id);
                }
                update_leader_and_isr(&mut after, cluster, rules);
                let mut change = diff_partition(topic.topic_id(), number, before, &after);
                let stays_leader = [before.leader, after.leader] == [Some(broker_id); 2];
                if event == BrokerEvent::Restarted && stays_leader {
                    // Bump the leader epoch. The previous process may have sent unsynced records to
                    // followers and then lost them, so new appends at those offsets must be
                    // distinguishable.
                    let next = PartitionEpoch(before.partition_epoch.0 + 1);
                    let unchanged = PartitionChange::new(topic.topic_id(), number, next);
                    change.get_or_insert(unchanged).leader_epoch = Some(next_leader_epoch(before));
                }
                records.extend(change.map(MetadataRecord::PartitionChange));
            }
        }
    }

    /// Returns the replicas assigned to a broker.
    pub(crate) fn replicas_on(&self, broker_id: BrokerId) -> impl Iterator<Item = AssignedReplica> {
        self.image.topics().iter().flat_map(move |topic| {
            let assigned = topic.partitions().filter(move |(_, p)| p.replicas.contains(&broker_id));
            assigned.map(move |(number, state)| AssignedReplica {
                name: format!("{}-{number}", topic.name()),
                is_needed: state.isr_and_elr().all(|id| id == broker_id),
                is_last_complete: state.isr_and_elr().eq([broker_id]),
            })
        })
    }
}

/// A partition replica assigned to a particular broker.
pub(crate) struct AssignedReplica {
    /// The partition, formatted as `topic-partition`.
    pub name: String,
    /// Whether no other broker is in the partition's ISR or ELR.
    pub is_needed: bool,
    /// Whether this broker is the only member of the partition's ISR and ELR.
    pub is_last_complete: bool,
}

/// Returns whether the partition has no leader, or an inactive broker in its ISR.
fn needs_leader_or_isr_update(state: &PartitionRegistration, cluster: &ClusterImage) -> bool {
    state.leader.is_none() || !state.isr.iter().all(|id| cluster.is_active(*id))
}

/// Removes a broker that has lost records from the ISR and ELR. If that empties both, the other
/// replicas become the last known ELR, since they at least have some data.
pub(super) fn remove_from_isr_and_elr(state: &mut PartitionRegistration, broker_id: BrokerId) {
    let was_lost = state.isr_and_elr().next().is_none();
    state.isr.retain(|id| *id != broker_id);
    state.elr.retain(|id| *id != broker_id);
    // After an election with possible data loss, only replicas in the last known ELR may truncate
    // below their high watermark, and they save a copy of those records. This broker may still need
    // to truncate, so it stays listed while there is a leader.
    if state.leader.is_none() {
        state.last_known_elr.retain(|id| *id != broker_id);
    }
    if !was_lost && state.isr_and_elr().next().is_none() {
        let others = state.replicas.iter().copied().filter(|id| *id != broker_id);
        state.last_known_elr = others.collect();
    }
}
