//! A plan for some partitions of a cluster, and what follows from it.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    offset_lookup::Partition as PartitionKey,
    reassignment::snapshot::{Snapshot, key_of, partition_name},
    text::{abbreviated_list, bytes, count},
};
use tidelog_balancer::{Goal, Partition, Plan, SkipReason};
use tidelog_types::BrokerId;

/// The moves that a command proposes.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub snapshot: Snapshot,
    pub plan: Plan,
    /// The partitions that the command is about. It moves only these, waits for their moves, also
    /// for those that were running already, and makes their preferred replicas lead.
    pub scope: BTreeSet<PartitionKey>,
}

impl Proposal {
    pub fn new(mut snapshot: Snapshot, goal: Goal, scope: BTreeSet<PartitionKey>) -> Proposal {
        for partition in &mut snapshot.layout.partitions {
            partition.is_movable &= scope.contains(&key_of(partition));
        }
        let mut plan = tidelog_balancer::plan(&snapshot.layout, goal);
        plan.moves.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        Proposal { snapshot, plan, scope }
    }

    /// Returns the target replicas of the planned moves, and of the running ones in scope.
    pub fn targets(&self) -> BTreeMap<PartitionKey, Vec<BrokerId>> {
        let running = self.snapshot.running.iter().filter(|(key, _)| self.scope.contains(key));
        let running = running.map(|(key, running)| (key.clone(), running.target_replicas()));
        let planned = self.plan.moves.iter();
        running.chain(planned.map(|it| ((it.topic.clone(), it.partition), it.to.clone()))).collect()
    }

    /// Returns each partition with the replicas and the leader that it will have.
    pub(super) fn outcomes(&self) -> Vec<(&Partition, Vec<BrokerId>, Option<BrokerId>)> {
        let mut targets = self.targets();
        let outcomes = self.snapshot.layout.partitions.iter().map(|partition| {
            let key = key_of(partition);
            let target = targets.remove(&key);
            let moves = target.is_some();
            let replicas = target.unwrap_or_else(|| partition.replicas.clone());
            let can_lead = |id: &BrokerId| {
                self.snapshot.is_alive(*id) && (moves || partition.isr.contains(id))
            };
            let preferred = replicas.first().copied().filter(|_| self.scope.contains(&key));
            let current = partition.leader.filter(|id| replicas.contains(id));
            let mut candidates = preferred.into_iter().chain(current).chain(replicas.clone());
            let leader = partition.leader.and(candidates.find(can_lead));
            (partition, replicas, leader)
        });
        outcomes.collect()
    }

    pub(super) fn leader_changes(&self) -> usize {
        self.outcomes().iter().filter(|(partition, _, leader)| partition.leader != *leader).count()
    }

    /// Returns the partitions that the plan skips for this reason.
    pub fn skipped(&self, reason: SkipReason) -> Vec<PartitionKey> {
        let skipped = self.plan.skipped.iter().filter(|skipped| skipped.reason == reason);
        skipped.map(|skipped| (skipped.topic.clone(), skipped.partition)).collect()
    }

    /// Fails if a node lacks the room for the replicas that it would get. It would pause the moves.
    pub fn check_room(&self) -> Result<(), Failure> {
        let mut needed = BTreeMap::<BrokerId, u64>::new();
        for planned in &self.plan.moves {
            let added = Vec::from_iter(planned.to.iter().filter(|id| !planned.from.contains(id)));
            for id in &added {
                *needed.entry(**id).or_default() += planned.copied_bytes / added.len() as u64;
            }
        }
        for (id, needed_bytes) in needed {
            let room = self.snapshot.room_for_copies(id);
            if let Some(room) = room.filter(|room| *room < needed_bytes) {
                let message = format!(
                    "nothing was changed: node {id} would receive {}, but has room for only {} \
                     beside its other partitions",
                    bytes(needed_bytes),
                    bytes(room)
                );
                let tip = "free disk space there or grow the disk, or choose another node";
                return Err(Failure::new(Exit::Failed, message).tip(tip));
            }
        }
        Ok(())
    }

    /// Fails if the plan skips partitions, with the remedy for the first one.
    pub fn check_complete(&self) -> Result<(), Failure> {
        let Some(reason) = self.plan.skipped.first().map(|it| it.reason) else { return Ok(()) };
        let all = count(self.plan.skipped.len() as u64, "partition");
        let first = partition_name(&self.skipped(reason)[0]);
        let remedy = match reason {
            SkipReason::NoLeader => advice![
                "start the node that has the partition, or list the remaining replicas with ",
                suggest("cluster recover"),
                ". If the only copy is lost, start that node on an empty directory with --set \
                 node.accept.loss=true and run ",
                suggest("cluster recover"),
                ", which keeps tiered records and the topic's other partitions"
            ],
            SkipReason::TooFewBrokers => "start or add a node".into(),
            SkipReason::RackDown => advice![
                "start a node of that rack. If the rack won't return, remove each of its nodes \
                 with ",
                suggest("cluster remove NODE")
            ],
            SkipReason::LastInSyncReplica => {
                "wait until the partition's other replicas are in sync".into()
            }
            SkipReason::NoSpace => "free disk space or add a node".into(),
        };
        Err(Failure::new(Exit::Failed, format!("{all} could not move; {first}: {reason}"))
            .tip(remedy.and(". Then run the command again")))
    }
}

/// Names the first few of some partitions.
pub(crate) fn partition_names(keys: &[PartitionKey]) -> String {
    abbreviated_list(&keys.iter().map(partition_name).collect::<Vec<_>>())
}

/// Formats replicas as `1,2,3`.
pub(crate) fn replica_list(ids: &[impl ToString]) -> String {
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
