//! Replicas that can't be read back in full: others lead, and they copy everything anew.

use std::collections::BTreeMap;

use tidelog_types::{BrokerId, TopicIdPartition, replication::DamagedReplica};

use super::{
    leaders::forget,
    settle::{change, next_leader_epoch, settle},
};
use crate::{
    controller::{Controller, ControllerResult},
    record::{MetadataRecord, PartitionChange, PartitionRegistration},
};

/// What brokers say that is damaged. Only the metadata leader knows, and a new one hears of it with
/// the next heartbeats.
#[derive(Debug, Clone, Default)]
pub struct DamagedReplicas(BTreeMap<BrokerId, BTreeMap<TopicIdPartition, DamagedReplica>>);

impl DamagedReplicas {
    /// These replicas of a broker are damaged, and no others.
    pub fn hear(&mut self, broker_id: BrokerId, damaged: &[DamagedReplica]) {
        self.0.insert(broker_id, damaged.iter().map(|one| (one.id, *one)).collect());
    }

    /// Whether a broker has said that its replica is whole, as far as it knows.
    fn is_whole(&self, broker_id: BrokerId, id: TopicIdPartition) -> bool {
        self.0.get(&broker_id).is_some_and(|damaged| !damaged.contains_key(&id))
    }

    /// Whether a broker has said that its replica is damaged.
    pub(super) fn is_damaged(&self, broker_id: BrokerId, id: TopicIdPartition) -> bool {
        self.0.get(&broker_id).is_some_and(|damaged| damaged.contains_key(&id))
    }

    fn of(&self, broker_id: BrokerId) -> impl Iterator<Item = &DamagedReplica> {
        self.0.get(&broker_id).into_iter().flat_map(BTreeMap::values)
    }
}

impl Controller {
    /// Plans that a broker's damaged replicas lead nothing, and count as complete nowhere, as far
    /// as others are whole. Says how many partitions that concerns.
    pub fn replace_damaged(
        &self,
        broker_id: BrokerId,
        damaged: &DamagedReplicas,
    ) -> ControllerResult<usize> {
        let plan = |one| self.plan_without(broker_id, one, damaged);
        let changes = damaged.of(broker_id).filter_map(plan);
        let records: Vec<_> = changes.map(MetadataRecord::PartitionChange).collect();
        let response = records.len();
        ControllerResult { records, response }
    }

    fn plan_without(
        &self,
        broker_id: BrokerId,
        replica: &DamagedReplica,
        damaged: &DamagedReplicas,
    ) -> Option<PartitionChange> {
        let DamagedReplica { id, is_suspect } = *replica;
        let topic = self.image.topics().get_by_id(id.topic_id)?;
        let before = topic.partition(id.partition)?;
        let (cluster, rules) = (self.image.cluster(), self.election_rules(topic.name()));
        let is_whole = |other: &BrokerId| damaged.is_whole(*other, id);
        before.complete().find(|id| *id == broker_id)?;
        // What a suspect replica has is of no use. Of another one it may be the last that is left.
        before.complete().find(|other| is_suspect && *other != broker_id || is_whole(other))?;
        let minimum = before.min_insync_replicas(rules.min_insync_replicas);
        let begins_anew = is_suspect || can_spare_one(before, minimum);
        let mut after = before.as_ref().clone();
        if begins_anew {
            forget(&mut after, broker_id);
        }
        if before.leader == Some(broker_id) {
            let in_sync = before.replicas.iter().filter(|id| before.isr.contains(id));
            let whole = in_sync.copied().filter(|id| is_whole(id) && cluster.is_active(*id));
            let heir = self.reachability.best_leader(whole, before, cluster);
            after.leader = heir.or(after.leader);
        }
        settle(&mut after, cluster, rules);
        let mut change = change(id.topic_id, id.partition, before, &after)?;
        if begins_anew {
            // What it has told its leader of its log is over. Else it could be let in again for
            // that while it begins anew.
            change.leader_epoch = Some(next_leader_epoch(before));
        }
        Some(change)
    }
}

/// Whether a replica that still has almost everything may take all of it back. Two others have to
/// keep it meanwhile, for one of them may be damaged where nobody has read yet; and clients must be
/// able to go on writing.
fn can_spare_one(state: &PartitionRegistration, min_insync_replicas: usize) -> bool {
    state.isr.len() > min_insync_replicas.max(2)
}

#[cfg(test)]
mod tests {
    use tidelog_types::LeaderEpoch;

    use super::*;
    use crate::controller_test::{ControllerTest, topic};

    /// A partition on three brokers, and its replicas, the leader first.
    fn partition(min_insync_replicas: u32) -> (ControllerTest, TopicIdPartition, [BrokerId; 3]) {
        let mut test = ControllerTest::with_brokers(1);
        test.controller.config.topic_defaults.min_insync_replicas = min_insync_replicas;
        for broker_id in [2, 3] {
            test.join(broker_id, 1, 0).expect("a lawful registration");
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
            let flipped = [DamagedReplica { id, is_suspect: false }];
            let mut damaged = DamagedReplicas::default();
            damaged.hear(second, &flipped);
            assert_eq!(replace(&mut test, &damaged, second), 0, "nobody says that he is whole");
            [first, third].into_iter().for_each(|id| damaged.hear(id, &[]));
            assert_eq!(replace(&mut test, &damaged, first), 0, "it is whole");
            for expected in [1, 0] {
                assert_eq!(replace(&mut test, &damaged, second), expected);
            }
            let state = test.partition("copied", 0);
            assert_eq!((state.leader, state.leader_epoch), (Some(first), LeaderEpoch(1)));
            assert_eq!((&*state.isr, &*state.elr), (&[first, third][..], &[][..]));

            // The damaged leader follows, and stays in sync until the other one is back.
            damaged.hear(first, &flipped);
            assert_eq!(replace(&mut test, &damaged, first), 1);
            let state = test.partition("copied", 0);
            assert_eq!((state.leader, state.leader_epoch), (Some(third), LeaderEpoch(2)));
            assert_eq!(&*state.isr, [first, third]);
            damaged.hear(third, &flipped);
            assert_eq!(replace(&mut test, &damaged, third), 0, "nobody is whole");
        }
    }

    #[test]
    fn a_suspect_replica_counts_nowhere_where_another_is_complete() {
        let (mut test, id, [first, second, third]) = partition(2);
        [third, second].into_iter().for_each(|id| test.fence(id.0).expect("it is registered"));
        let state = test.partition("copied", 0);
        assert_eq!((&*state.isr, &*state.elr), (&[first][..], &[second][..]));
        test.unfence(second.0).expect("it is registered");
        let mut damaged = DamagedReplicas::default();
        damaged.hear(second, &[DamagedReplica { id, is_suspect: true }]);
        assert_eq!(replace(&mut test, &damaged, second), 1);
        let state = test.partition("copied", 0);
        assert_eq!((&*state.isr, &*state.elr), (&[first][..], &[][..]));
        damaged.hear(second, &[]);
        damaged.hear(first, &[DamagedReplica { id, is_suspect: true }]);
        assert_eq!(replace(&mut test, &damaged, first), 0, "nobody else is complete");
    }
}
