//! Decides which leaders may finish their writes before a plan ends their leader epochs.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::{BrokerId, LeaderEpoch, TopicIdPartition, replication_messages::Successor};

use crate::{
    image::MetadataImage,
    record::{MetadataRecord, PartitionChange, PartitionRegistration},
};

/// What a plan takes from each working leader.
pub type Handovers = BTreeMap<BrokerId, Handover>;

/// What a plan takes from one working leader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Handover {
    /// The leader epochs that end.
    pub epochs: Vec<(TopicIdPartition, LeaderEpoch)>,
    /// The next leaders of the partitions that another broker takes over.
    pub successors: Vec<Successor>,
}

/// When the controller proposes a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlanTiming {
    /// At once. The plan replaces a failed replica, for which writes may be waiting.
    Failover,
    /// Once these leaders have finished their writes, which would otherwise fail and yet be stored,
    /// and their successors have every acknowledged record.
    AfterHandover(Handovers),
    /// After the earlier plans.
    InOrder,
}

impl MetadataImage {
    /// Returns when to propose `records`, which were planned against this image. `still_works`
    /// says whether a broker that the plan removes from a partition's ISR can finish its writes.
    ///
    /// A plan that replaces both a failed replica and a working leader waits for the handover.
    #[must_use]
    pub fn plan_timing(
        &self,
        records: &[MetadataRecord],
        still_works: impl Fn(BrokerId, &PartitionRegistration) -> bool,
    ) -> PlanTiming {
        let mut stopping = BTreeSet::new();
        let (mut restarted, mut fenced) = (BTreeSet::new(), BTreeSet::new());
        for record in records {
            match record {
                MetadataRecord::BrokerChange {
                    broker_id,
                    in_controlled_shutdown: Some(true),
                    ..
                } => stopping.insert(*broker_id),
                MetadataRecord::BrokerChange { broker_id, fenced: Some(true), .. } => {
                    fenced.insert(*broker_id)
                }
                MetadataRecord::RegisterBroker(broker) => restarted.insert(broker.broker_id),
                _ => continue,
            };
        }
        let is_stopping = |id: BrokerId| {
            stopping.contains(&id)
                || self.cluster().broker(id).is_some_and(|it| it.in_controlled_shutdown)
        };
        let (mut handovers, mut has_failure) = (Handovers::new(), false);
        for record in records {
            let MetadataRecord::PartitionChange(change) = record else { continue };
            let id = TopicIdPartition { topic_id: change.topic_id, partition: change.partition };
            let Some(before) = self.topics().partition(id) else { continue };
            let has_failed = |id: &BrokerId| {
                falls_out_of_sync(*id, before, change)
                    && !is_stopping(*id)
                    && !still_works(*id, before)
            };
            has_failure |= before.isr.iter().any(has_failed);
            let Some(leader) = before.leader.filter(|_| fails_waiting_writes(before, change))
            else {
                continue;
            };
            if has_failed(&leader) || restarted.contains(&leader) {
                has_failure = true;
                continue;
            }
            let handover = handovers.entry(leader).or_default();
            handover.epochs.push((id, before.leader_epoch));
            // A broker can die during its controlled shutdown, and then confirms no successor.
            if let Some(Some(broker_id)) = change.leader
                && !fenced.contains(&leader)
            {
                handover.successors.push(Successor { id, broker_id });
            }
        }
        let has_successor = handovers.values().any(|handover| !handover.successors.is_empty());
        if has_failure && !has_successor {
            PlanTiming::Failover
        } else if handovers.is_empty() {
            PlanTiming::InOrder
        } else {
            PlanTiming::AfterHandover(handovers)
        }
    }
}

/// Returns whether the leader epoch ends, or the ISR falls below its minimum, which starts an ELR.
fn fails_waiting_writes(before: &PartitionRegistration, change: &PartitionChange) -> bool {
    change.leader_epoch.is_some() || (before.elr.is_empty() && change.elr.is_some())
}

/// Returns whether a member of the ISR leaves it, but remains a replica.
fn falls_out_of_sync(
    id: BrokerId,
    before: &PartitionRegistration,
    change: &PartitionChange,
) -> bool {
    change.isr.as_ref().is_some_and(|isr| !isr.contains(&id))
        && change.replicas.as_ref().unwrap_or(&before.replicas).contains(&id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ControllerResult, Election, Reassignment,
        record::ConfigResource,
        test_controller::{ControllerTest, topic},
    };

    #[test]
    fn a_planned_end_of_a_leader_epoch_has_a_handover_and_a_failure_has_none() {
        let mut test = ControllerTest::with_brokers(1);
        test.join(2, 1, 0).expect("a valid registration");
        test.unfence(2).expect("its present registration");
        test.create(&[topic("topic", 1, 2)]);
        let [leader, follower] = [1, 2].map(BrokerId);
        let reassign = |test: &ControllerTest, replicas: &[BrokerId]| {
            let replicas = Some(replicas.to_vec());
            let wanted = Reassignment { topic: "topic".to_owned(), partition: 0, replicas };
            test.controller.alter_reassignments(&[wanted], true)
        };
        let reordered = reassign(&test, &[follower, leader]);
        test.play(reordered);
        let topic_id = test.image.topics().get("topic").expect("a topic").topic_id();
        let id = TopicIdPartition { topic_id, partition: 0 };
        let after_handover = |successors| {
            let handover = Handover { epochs: vec![(id, LeaderEpoch(0))], successors };
            PlanTiming::AfterHandover([(leader, handover)].into())
        };
        let handover = after_handover(vec![Successor { id, broker_id: follower }]);
        let same_leader = after_handover(Vec::new());
        let epoch = |id| test.image.cluster().broker(id).expect("registered").broker_epoch;
        let controller = &test.controller;
        let preferred = controller.elect_leaders(&[("topic".to_owned(), 0)], Election::Preferred);
        for (records, expected) in [
            (preferred.records, &handover),
            (test.plan_reduction("topic", follower), &handover),
            (test.plan_reduction("topic", leader), &same_leader),
            (controller.begin_shutdown(leader, epoch(leader)).records, &handover),
            (controller.begin_shutdown(follower, epoch(follower)).records, &PlanTiming::InOrder),
            (controller.set_fenced(leader, epoch(leader), true).records, &PlanTiming::Failover),
            (controller.set_fenced(follower, epoch(follower), true).records, &PlanTiming::Failover),
            (controller.hand_over_leaders(leader, epoch(leader)).records, &PlanTiming::Failover),
        ] {
            assert_eq!(&test.image.plan_timing(&records, |_, _| false), expected, "{records:?}");
        }
        let slow = controller.replace_slow_leader(leader, &[follower]);
        assert_eq!(test.image.plan_timing(&slow, |id, _| id == leader), handover);

        let follower_epoch = epoch(follower);
        let minimum = MetadataRecord::Config {
            resource: ConfigResource::Topic("topic".to_owned()),
            key: "min.insync.replicas".to_owned(),
            value: Some("2".to_owned()),
        };
        test.play(ControllerResult { records: vec![minimum], response: () });
        let below_minimum = test.controller.begin_shutdown(follower, follower_epoch);
        assert_eq!(test.image.plan_timing(&below_minimum.records, |_, _| false), same_leader);
    }
}
