//! Finds the leader changes in a plan and their reasons, for the controller's log.

use std::{collections::BTreeMap, fmt};

use tidelog_types::{BrokerId, LeaderEpoch};

use crate::{
    image::MetadataImage,
    record::{LeaderRecoveryState, MetadataRecord, PartitionChange, PartitionRegistration},
};

/// A change of one partition's leader, including to or from no leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderChange {
    /// The partition, formatted as `topic-partition`.
    pub partition: String,
    /// The previous leader.
    pub from: Option<BrokerId>,
    /// The new leader.
    pub to: Option<BrokerId>,
    /// The new leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// Why the leader changes.
    pub reason: ElectionReason,
}

/// Why a partition's leader changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "`Display` describes each variant")]
pub enum ElectionReason {
    Fenced,
    ControlledShutdown,
    Restarted,
    Unregistered,
    Reassigned,
    Preferred,
    ReplicaReturned,
    Unclean,
    Isolated,
    CannotWrite,
    SlowDisk,
    Damaged,
    LeftIsr,
    LogConflict,
    BestLog,
}

impl fmt::Display for ElectionReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            ElectionReason::Fenced => "the leader was fenced",
            ElectionReason::ControlledShutdown => "the leader is shutting down",
            ElectionReason::Restarted => "the leader restarted",
            ElectionReason::Unregistered => "the leader was unregistered",
            ElectionReason::Reassigned => "a reassignment removed the leader's replica",
            ElectionReason::Preferred => "preferred leader election",
            ElectionReason::ReplicaReturned => "a replica with all acknowledged records is back",
            ElectionReason::Unclean => {
                "no available replica is known to have all acknowledged records"
            }
            ElectionReason::Isolated => "the followers stopped fetching from the leader",
            ElectionReason::CannotWrite => "the leader's disk is full or hangs",
            ElectionReason::SlowDisk => "the leader's disk is slow",
            ElectionReason::Damaged => "the leader's log is damaged",
            ElectionReason::LeftIsr => "the leader left the ISR",
            ElectionReason::LogConflict => "another replica has records that the leader lacks",
            ElectionReason::BestLog => {
                "the new leader has the most recent log, by leader epoch and then end offset"
            }
        })
    }
}

impl MetadataImage {
    /// The leader changes that `records` make to this image. `cause` is the reason for those that
    /// the records don't explain, because they change nothing about the old leader's broker.
    #[must_use]
    pub fn leader_changes(
        &self,
        records: &[MetadataRecord],
        cause: Option<ElectionReason>,
    ) -> Vec<LeaderChange> {
        let brokers: BTreeMap<_, _> = records.iter().filter_map(broker_event).collect();
        let describe = |record: &MetadataRecord| {
            let MetadataRecord::PartitionChange(change) = record else { return None };
            let to = change.leader?;
            let topic = self.topics().get_by_id(change.topic_id)?;
            let before = topic.partition(change.partition)?;
            let event = before.leader.and_then(|id| brokers.get(&id).copied());
            Some(LeaderChange {
                partition: format!("{}-{}", topic.name(), change.partition),
                from: before.leader,
                to,
                leader_epoch: change.leader_epoch.unwrap_or(before.leader_epoch),
                reason: self.election_reason(before, change, event, cause),
            })
        };
        records.iter().filter_map(describe).collect()
    }

    /// Determines the reason for one leader change. `event` is what the same plan does to the old
    /// leader's broker.
    fn election_reason(
        &self,
        before: &PartitionRegistration,
        change: &PartitionChange,
        event: Option<ElectionReason>,
        cause: Option<ElectionReason>,
    ) -> ElectionReason {
        if before.awaits_best_log() {
            return ElectionReason::BestLog;
        }
        // The replica that completes a reassignment joins the ISR and may lead in the same change.
        let has_caught_up = event.is_none() && before.leader.is_some() && change.replicas.is_some();
        let was_out_of_sync = |to| before.isr_and_elr().all(|id| id != to);
        if !has_caught_up && change.leader.flatten().is_some_and(was_out_of_sync) {
            return ElectionReason::Unclean;
        }
        let Some(from) = before.leader else { return ElectionReason::ReplicaReturned };
        let leaves =
            |list: &Option<Vec<BrokerId>>| list.as_ref().is_some_and(|l| !l.contains(&from));
        match (event, self.cluster().broker(from)) {
            (Some(event), _) => event,
            (None, None) => ElectionReason::Unregistered,
            (None, Some(broker)) if broker.fenced => ElectionReason::Fenced,
            (None, Some(broker)) if !broker.is_active() => ElectionReason::ControlledShutdown,
            _ if change.leader_recovery_state == Some(LeaderRecoveryState::Recovering) => {
                cause.unwrap_or(ElectionReason::LogConflict)
            }
            _ if leaves(&change.replicas) => ElectionReason::Reassigned,
            _ if leaves(&change.isr) => cause.unwrap_or(ElectionReason::LeftIsr),
            _ => cause.unwrap_or(ElectionReason::Preferred),
        }
    }
}

/// Returns the broker that loses its leaderships through this record, if any, and the reason.
fn broker_event(record: &MetadataRecord) -> Option<(BrokerId, ElectionReason)> {
    match record {
        MetadataRecord::BrokerChange { broker_id, fenced: Some(true), .. } => {
            Some((*broker_id, ElectionReason::Fenced))
        }
        MetadataRecord::BrokerChange { broker_id, in_controlled_shutdown: Some(true), .. } => {
            Some((*broker_id, ElectionReason::ControlledShutdown))
        }
        MetadataRecord::RegisterBroker(broker) => {
            Some((broker.broker_id, ElectionReason::Restarted))
        }
        MetadataRecord::UnregisterBroker { broker_id, .. } => {
            Some((*broker_id, ElectionReason::Unregistered))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Election, Reassignment,
        test_controller::{ControllerTest, topic},
    };

    #[test]
    fn each_leader_change_has_its_reason() {
        let mut test = ControllerTest::with_brokers(1);
        test.join(2, 1, 0).expect("a valid registration");
        test.unfence(2).expect("its present registration");
        test.create(&[topic("topic", 1, 2)]);
        let (one, two) = (BrokerId(1), BrokerId(2));
        let epoch = test.image.cluster().broker(one).expect("registered").broker_epoch;
        let reassign = |test: &ControllerTest, replicas: &[BrokerId]| {
            let replicas = Some(replicas.to_vec());
            let wanted = Reassignment { topic: "topic".to_owned(), partition: 0, replicas };
            test.controller.alter_reassignments(&[wanted], true)
        };
        let reordered = reassign(&test, &[two, one]);
        assert_eq!(test.image.leader_changes(&reordered.records, None), []);
        test.play(reordered);
        let controller = &test.controller;
        let preferred = controller.elect_leaders(&[("topic".to_owned(), 0)], Election::Preferred);
        let full = ElectionReason::CannotWrite;
        for (records, cause, reason) in [
            (controller.set_fenced(one, epoch, true).records, None, ElectionReason::Fenced),
            (
                controller.begin_shutdown(one, epoch).records,
                None,
                ElectionReason::ControlledShutdown,
            ),
            (controller.hand_over_leaders(one, epoch).records, Some(full), full),
            (test.plan_reduction("topic", two), Some(full), ElectionReason::Reassigned),
            (preferred.records, None, ElectionReason::Preferred),
        ] {
            let (partition, leader_epoch) = ("topic-0".to_owned(), LeaderEpoch(1));
            let expected =
                LeaderChange { partition, from: Some(one), to: Some(two), leader_epoch, reason };
            assert_eq!(test.image.leader_changes(&records, cause), [expected]);
        }

        // A replica may join the ISR in the change that completes the reassignment.
        let records = test.plan_reduction("topic", two);
        let MetadataRecord::PartitionChange(change) = &records[0] else { panic!("{records:?}") };
        let topic = test.image.topics().get_by_id(change.topic_id).unwrap();
        let mut before = PartitionRegistration::clone(topic.partition(0).unwrap());
        before.isr.retain(|id| *id == one);
        let reason = test.image.election_reason(&before, change, None, None);
        assert_eq!(reason, ElectionReason::Reassigned);
    }
}
