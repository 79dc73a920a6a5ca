//! What a broker's coming and going means for the partitions that it holds.

use std::collections::BTreeSet;

use tidelog_types::{BrokerId, PartitionEpoch, TopicIdPartition};

use super::settle::{change, next_leader_epoch, settle};
use crate::{
    controller::Controller,
    image::ClusterImage,
    record::{MetadataRecord, PartitionChange, PartitionRegistration},
};

/// What became of a broker, beside what the cluster says of it from then on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BrokerNews {
    /// Nothing more: it was fenced, let in, or is about to stop.
    Changed,
    /// A new process leads what the last one led.
    Restarted,
    /// Its disk takes nothing, so that others are to lead what it leads.
    Stuck,
    /// Its directory was put back from a copy: newer records are lost.
    Rewound,
    /// What it held is lost.
    Emptied,
}

impl Controller {
    /// Adds what follows for partitions. `suspects` are those of which the broker may have lost
    /// records without a trace, `cluster` is how the brokers stand from then on.
    ///
    /// It also finishes what an earlier metadata leader left half done: a large plan takes several
    /// Raft entries.
    pub(crate) fn follow_broker(
        &self,
        broker_id: BrokerId,
        news: BrokerNews,
        suspects: Option<&BTreeSet<TopicIdPartition>>,
        cluster: &ClusterImage,
        records: &mut Vec<MetadataRecord>,
    ) {
        for topic in self.image.topics().iter() {
            let is_concerned = |state: &PartitionRegistration| match news {
                BrokerNews::Changed => false,
                BrokerNews::Restarted | BrokerNews::Stuck => state.leader == Some(broker_id),
                BrokerNews::Rewound | BrokerNews::Emptied => state.replicas.contains(&broker_id),
            };
            // What a stuck broker follows stays as it is: its leaders look after that.
            let is_unsettled = |state: &PartitionRegistration| {
                news != BrokerNews::Stuck && is_unsettled(state, cluster)
            };
            let is_suspect = |partition: i32| {
                let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
                suspects.is_some_and(|suspects| suspects.contains(&id))
            };
            let concerned = topic.partitions().filter(|(number, state)| {
                is_concerned(state) || is_unsettled(state) || is_suspect(*number)
            });
            let mut rules = None;
            for (number, before) in concerned {
                let rules = *rules.get_or_insert_with(|| self.election_rules(topic.name()));
                let mut after = before.as_ref().clone();
                // Others may have more than a copy, also those that are not complete.
                let is_behind = match news {
                    BrokerNews::Emptied => true,
                    BrokerNews::Rewound => before.replicas != [broker_id],
                    BrokerNews::Changed | BrokerNews::Restarted | BrokerNews::Stuck => false,
                };
                let has_heirs = || before.complete().any(|id| id != broker_id);
                if is_behind || is_suspect(number) && has_heirs() {
                    forget(&mut after, broker_id);
                }
                settle(&mut after, cluster, rules);
                let mut change = change(topic.topic_id(), number, before, &after);
                let leads_on = [before.leader, after.leader] == [Some(broker_id); 2];
                if news == BrokerNews::Restarted && leads_on {
                    // What its last process had appended but not synced may have been sent to
                    // followers and is gone here: what this one appends must not look the same.
                    let next = PartitionEpoch(before.partition_epoch.0 + 1);
                    let unchanged = PartitionChange::new(topic.topic_id(), number, next);
                    change.get_or_insert(unchanged).leader_epoch = Some(next_leader_epoch(before));
                }
                records.extend(change.map(MetadataRecord::PartitionChange));
            }
        }
    }

    /// Partitions that a broker holds.
    pub(crate) fn held_by(&self, broker_id: BrokerId) -> impl Iterator<Item = Held> {
        self.image.topics().iter().flat_map(move |topic| {
            let held = topic.partitions().filter(move |(_, p)| p.replicas.contains(&broker_id));
            held.map(move |(number, state)| Held {
                name: format!("{}-{number}", topic.name()),
                is_needed: state.complete().all(|id| id == broker_id),
                is_last_complete: state.complete().eq([broker_id]),
            })
        })
    }
}

/// A partition that some broker holds.
pub(crate) struct Held {
    /// As `topic-partition`.
    pub name: String,
    /// Nobody could lead it without this broker.
    pub is_needed: bool,
    /// This broker has all acknowledged records, and nobody else may.
    pub is_last_complete: bool,
}

/// Whether somebody else might have to lead.
fn is_unsettled(state: &PartitionRegistration, cluster: &ClusterImage) -> bool {
    state.leader.is_none() || !state.isr.iter().all(|id| cluster.is_active(*id))
}

/// Nobody may take the broker for complete. If nobody else is, the others are at least not empty.
pub(super) fn forget(state: &mut PartitionRegistration, broker_id: BrokerId) {
    let was_lost = state.complete().next().is_none();
    state.isr.retain(|id| *id != broker_id);
    state.elr.retain(|id| *id != broker_id);
    // Under a leader, the list says which replicas must keep what they truncate.
    if state.leader.is_none() {
        state.last_known_elr.retain(|id| *id != broker_id);
    }
    if !was_lost && state.complete().next().is_none() {
        let others = state.replicas.iter().copied().filter(|id| *id != broker_id);
        state.last_known_elr = others.collect();
    }
}
