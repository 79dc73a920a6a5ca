//! Moves leadership away from replicas with unreadable records, and removes them from the ISR so
//! that they replicate the log again.

use std::collections::BTreeMap;

use tidelog_types::{BrokerId, TopicIdPartition, replication_messages::DamagedReplica};

use super::{
    broker_state_changes::remove_from_isr_and_elr,
    partition_change::{diff_partition, next_leader_epoch, update_leader_and_isr},
};
use crate::{
    controller::{Controller, ControllerResult},
    record::{MetadataRecord, PartitionChange, PartitionRegistration},
};

/// The damaged replicas that each broker has reported. Only the active controller has this state; a
/// new controller rebuilds it from heartbeats.
#[derive(Debug, Clone, Default)]
pub struct DamagedReplicas(BTreeMap<BrokerId, BTreeMap<TopicIdPartition, DamagedReplica>>);

impl DamagedReplicas {
    /// Replaces a broker's reported set of damaged replicas.
    pub fn report(&mut self, broker_id: BrokerId, damaged: &[DamagedReplica]) {
        self.0.insert(broker_id, damaged.iter().map(|one| (one.id, *one)).collect());
    }

    /// Returns whether the broker has sent a report and it doesn't list this replica as damaged.
    fn is_intact(&self, broker_id: BrokerId, id: TopicIdPartition) -> bool {
        self.0.get(&broker_id).is_some_and(|damaged| !damaged.contains_key(&id))
    }

    /// Returns whether the broker has reported this replica as damaged.
    pub(super) fn is_damaged(&self, broker_id: BrokerId, id: TopicIdPartition) -> bool {
        self.0.get(&broker_id).is_some_and(|damaged| damaged.contains_key(&id))
    }

    /// Returns whether this replica is fetching its damaged batches from the others.
    pub(super) fn is_repairing(&self, broker_id: BrokerId, id: TopicIdPartition) -> bool {
        self.0
            .get(&broker_id)
            .and_then(|damaged| damaged.get(&id))
            .is_some_and(|it| it.is_repairing)
    }

    fn of(&self, broker_id: BrokerId) -> impl Iterator<Item = &DamagedReplica> {
        self.0.get(&broker_id).into_iter().flat_map(BTreeMap::values)
    }
}

impl Controller {
    /// Plans moving leadership away from a broker's damaged replicas and removing them from the ISR
    /// and ELR, where other replicas are intact. Returns the number of partitions changed.
    pub fn replace_damaged(
        &self,
        broker_id: BrokerId,
        damaged: &DamagedReplicas,
    ) -> ControllerResult<usize> {
        let plan = |one| self.plan_damaged_replica(broker_id, one, damaged);
        let changes = damaged.of(broker_id).filter(|one| !one.is_repairing).filter_map(plan);
        let records: Vec<_> = changes.map(MetadataRecord::PartitionChange).collect();
        let response = records.len();
        ControllerResult { records, response }
    }

    fn plan_damaged_replica(
        &self,
        broker_id: BrokerId,
        replica: &DamagedReplica,
        damaged: &DamagedReplicas,
    ) -> Option<PartitionChange> {
        let DamagedReplica { id, is_suspect, .. } = *replica;
        let topic = self.image.topics().get_by_id(id.topic_id)?;
        let before = topic.partition(id.partition)?;
        let (cluster, rules) = (self.image.cluster(), self.election_rules(topic.name()));
        let is_intact = |other: &BrokerId| damaged.is_intact(*other, id);
        before.isr_and_elr().find(|id| *id == broker_id)?;
        // Any other ISR or ELR member can replace a suspect replica. A merely damaged one needs an
        // intact replacement, because it may hold the last copy of some records.
        before.isr_and_elr().find(|other| is_suspect && *other != broker_id || is_intact(other))?;
        let minimum = before.min_insync_replicas(rules.min_insync_replicas);
        let resets_log = is_suspect || can_reset_replica(before, minimum);
        let mut after = before.as_ref().clone();
        if resets_log {
            remove_from_isr_and_elr(&mut after, broker_id);
        }
        if before.leader == Some(broker_id)
            && let Some(successor) = self.intact_successor(id, before, damaged)
        {
            after.leader = Some(successor);
            if !after.isr.contains(&successor) {
                after.isr.push(successor); // a member of the ELR has every committed record
            }
        }
        update_leader_and_isr(&mut after, cluster, rules);
        let mut change = diff_partition(id.topic_id, id.partition, before, &after)?;
        if resets_log {
            // A new leader epoch invalidates the offsets that the replica has reported. Otherwise
            // it could rejoin the ISR based on them while it resets its log.
            change.leader_epoch = Some(next_leader_epoch(before));
        }
        Some(change)
    }

    /// Returns an intact member of the ISR that can lead, or else one of the ELR.
    fn intact_successor(
        &self,
        id: TopicIdPartition,
        state: &PartitionRegistration,
        damaged: &DamagedReplicas,
    ) -> Option<BrokerId> {
        let cluster = self.image.cluster();
        let can_lead =
            |other: &BrokerId| damaged.is_intact(*other, id) && cluster.is_active(*other);
        let best_of = |members: &[BrokerId]| {
            let members = state.replicas.iter().copied().filter(|other| members.contains(other));
            self.reachability.best_leader(members.filter(can_lead), state, cluster)
        };
        best_of(&state.isr).or_else(|| best_of(&state.elr))
    }
}

/// Returns whether a slightly damaged replica may discard its log. Two other in-sync replicas must
/// remain, because one of them may have undetected damage, and the ISR must stay large enough for
/// writes.
fn can_reset_replica(state: &PartitionRegistration, min_insync_replicas: usize) -> bool {
    state.isr.len() > min_insync_replicas.max(2)
}

#[cfg(test)]
mod tests {
    use tidelog_types::LeaderEpoch;

    use super::*;
    use crate::test_controller::{ControllerTest, topic};

    /// Creates a partition on three brokers, and returns it with its replicas, the leader first.
    fn partition(min_insync_replicas: u32) -> (ControllerTest, TopicIdPartition, [BrokerId; 3]) {
        let mut test = ControllerTest::with_brokers(1);
        test.controller.config.topic_defaults.min_insync_replicas = min_insync_replicas;
        for broker_id in [2, 3] {
            test.join(broker_id, 1, 0).expect("a valid registration");
            test.unfence(broker_id).expect("its present registration");
        }
        test.create(&[topic("copied", 1, 3)]);
        let id = TopicIdPartition { topic_id: test.topic_id("copied"), partition: 0 };
        let replicas = test.partition("copied", 0).replicas.clone();
        (test, id, replicas.try_into().expect("three"))
    }

    fn replace(test: &mut ControllerTest, damaged: &DamagedReplicas, broker_id: BrokerId) -> usize {
        let planned = test.controller.replace_damaged(broker_id, damaged);
        test.play(planned)
    }

    #[test]
    fn a_damaged_replica_is_replaced_in_a_new_epoch_while_two_others_stay() {
        for min_insync_replicas in [1, 2] {
            let (mut test, id, [first, second, third]) = partition(min_insync_replicas);
            let flipped = [DamagedReplica::new(id, false)];
            let mut damaged = DamagedReplicas::default();
            damaged.report(second, &flipped);
            assert_eq!(replace(&mut test, &damaged, second), 0, "nobody says that he is whole");
            [first, third].into_iter().for_each(|id| damaged.report(id, &[]));
            assert_eq!(replace(&mut test, &damaged, first), 0, "it is whole");
            let mut repairing = damaged.clone();
            repairing.report(second, &[DamagedReplica { is_repairing: true, ..flipped[0] }]);
            assert_eq!(replace(&mut test, &repairing, second), 0, "it repairs itself");
            for expected in [1, 0] {
                assert_eq!(replace(&mut test, &damaged, second), expected);
            }
            let state = test.partition("copied", 0);
            assert_eq!((state.leader, state.leader_epoch), (Some(first), LeaderEpoch(1)));
            assert_eq!((&*state.isr, &*state.elr), (&[first, third][..], &[][..]));

            // The damaged leader becomes a follower, but stays in the ISR until the other damaged
            // replica has rejoined.
            damaged.report(first, &flipped);
            assert_eq!(replace(&mut test, &damaged, first), 1);
            let state = test.partition("copied", 0);
            assert_eq!((state.leader, state.leader_epoch), (Some(third), LeaderEpoch(2)));
            assert_eq!(&*state.isr, [first, third]);
            damaged.report(third, &flipped);
            assert_eq!(replace(&mut test, &damaged, third), 0, "nobody is whole");
        }
    }

    #[test]
    fn a_damaged_leader_yields_to_an_intact_member_of_the_elr() {
        let (mut test, id, [first, second, third]) = partition(2);
        [third, second].into_iter().for_each(|id| test.fence(id.0).expect("it is registered"));
        let mut damaged = DamagedReplicas::default();
        damaged.report(first, &[DamagedReplica::new(id, false)]);
        damaged.report(second, &[]);
        assert_eq!(replace(&mut test, &damaged, first), 0, "the intact replica is down");
        test.unfence(second.0).expect("it is registered");
        assert_eq!(replace(&mut test, &damaged, first), 1);
        let state = test.partition("copied", 0);
        assert_eq!((state.leader, &*state.isr), (Some(second), &[first, second][..]));
    }

    #[test]
    fn a_suspect_replica_leaves_isr_and_elr_unless_it_is_the_last_member() {
        let (mut test, id, [first, second, third]) = partition(2);
        [third, second].into_iter().for_each(|id| test.fence(id.0).expect("it is registered"));
        let state = test.partition("copied", 0);
        assert_eq!((&*state.isr, &*state.elr), (&[first][..], &[second][..]));
        test.unfence(second.0).expect("it is registered");
        let mut damaged = DamagedReplicas::default();
        damaged.report(second, &[DamagedReplica::new(id, true)]);
        assert_eq!(replace(&mut test, &damaged, second), 1);
        let state = test.partition("copied", 0);
        assert_eq!((&*state.isr, &*state.elr), (&[first][..], &[][..]));
        damaged.report(second, &[]);
        damaged.report(first, &[DamagedReplica::new(id, true)]);
        assert_eq!(replace(&mut test, &damaged, first), 0, "nobody else is complete");
    }
}
