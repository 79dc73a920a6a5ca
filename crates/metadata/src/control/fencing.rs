//! Fencing, unfencing and unregistering brokers (KIP-631).

use tidelog_types::{BrokerEpoch, BrokerId};

use super::replication::{AssignedReplica, BrokerEvent};
use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    record::MetadataRecord,
};

/// The maximum number of partitions listed in an error message. There may be thousands.
const NAMED_MAX: usize = 3;

impl Controller {
    /// Plans fencing a broker whose session has expired, or unfencing one that has caught up,
    /// together with the resulting partition changes. A fenced broker loses its leaderships, and an
    /// unfenced one becomes leader of the partitions that waited for it.
    pub fn set_fenced(
        &self,
        broker_id: BrokerId,
        broker_epoch: BrokerEpoch,
        fenced: bool,
    ) -> ControllerResult<Result<(), ControllerError>> {
        if let Err(error) = self.check_broker_epoch(broker_id, broker_epoch) {
            return ControllerResult::unchanged(Err(error));
        }
        let broker = self
            .image
            .cluster()
            .broker(broker_id)
            .expect("a broker with a valid epoch must be registered");
        if broker.fenced == fenced {
            return ControllerResult::unchanged(Ok(()));
        }
        if let (false, Err(error)) = (fenced, self.check_addresses(broker_id, &broker.endpoints)) {
            return ControllerResult::unchanged(Err(error));
        }
        let change = MetadataRecord::BrokerChange {
            broker_id,
            broker_epoch,
            fenced: Some(fenced),
            in_controlled_shutdown: None,
        };
        let mut cluster = self.image.cluster().clone();
        cluster.replay_change(broker_id, Some(fenced), None);
        let mut records = Vec::new();
        self.plan_broker_event(broker_id, BrokerEvent::StateChanged, None, &cluster, &mut records);
        // Order the records so that no fenced broker is a leader even if only a prefix is
        // committed.
        let index = if fenced { records.len() } else { 0 };
        records.insert(index, change);
        ControllerResult { records, response: Ok(()) }
    }

    /// Plans fencing several dead brokers at once, together with the resulting partition changes.
    /// If they were fenced one by one, only the last would stay eligible for a partition that they
    /// share. Brokers that have re-registered meanwhile are skipped.
    pub fn fence_all(
        &self,
        brokers: &[(BrokerId, BrokerEpoch)],
    ) -> ControllerResult<Vec<BrokerId>> {
        let mut cluster = self.image.cluster().clone();
        let (mut fenced, mut changes) = (Vec::new(), Vec::new());
        for (broker_id, broker_epoch) in brokers.iter().copied() {
            let broker = self.image.cluster().broker(broker_id);
            if broker.is_none_or(|broker| broker.fenced || broker.broker_epoch != broker_epoch) {
                continue;
            }
            cluster.replay_change(broker_id, Some(true), None);
            fenced.push(broker_id);
            changes.push(MetadataRecord::BrokerChange {
                broker_id,
                broker_epoch,
                fenced: Some(true),
                in_controlled_shutdown: None,
            });
        }
        let mut records = Vec::new();
        if let Some(broker_id) = fenced.first() {
            self.plan_broker_event(
                *broker_id,
                BrokerEvent::StateChanged,
                None,
                &cluster,
                &mut records,
            );
        }
        records.append(&mut changes); // last, as in `set_fenced`
        ControllerResult { records, response: fenced }
    }

    /// Plans the permanent removal of a broker's registration. The broker must be fenced and have
    /// no replicas.
    pub fn unregister_broker(
        &self,
        broker_id: BrokerId,
    ) -> ControllerResult<Result<(), ControllerError>> {
        let rejected = |error| ControllerResult::unchanged(Err(error));
        let Some(broker) = self.image.cluster().broker(broker_id) else {
            return rejected(ControllerError::UnknownBroker { broker_id });
        };
        if !broker.fenced {
            return rejected(ControllerError::InvalidRequest(format!(
                "Broker {broker_id} is alive. Stop it first; it can be unregistered once the \
                 controller has fenced it."
            )));
        }
        let (only_here, elsewhere): (Vec<_>, Vec<_>) =
            self.replicas_on(broker_id).partition(|replica| replica.is_needed);
        let names = |replica: Vec<AssignedReplica>| {
            replica.into_iter().map(|replica| replica.name).collect::<Vec<_>>()
        };
        let (only_here, elsewhere) = (names(only_here), names(elsewhere));
        if !only_here.is_empty() {
            return rejected(ControllerError::InvalidRequest(format!(
                "Broker {broker_id} has the only replica of {}. Start it again, or delete these \
                 topics.",
                format_partitions(&only_here)
            )));
        }
        if !elsewhere.is_empty() {
            return rejected(ControllerError::InvalidRequest(format!(
                "Broker {broker_id} has replicas of {}. `tidelog cluster remove {broker_id}` moves \
                 them and unregisters the broker.",
                format_partitions(&elsewhere)
            )));
        }
        let broker_epoch = broker.broker_epoch;
        let records = match self.image.is_drained(broker_id) {
            // If its settings stayed, the next broker with this id would be decommissioned too.
            true => self.decommission_records(broker),
            false => vec![MetadataRecord::UnregisterBroker { broker_id, broker_epoch }],
        };
        ControllerResult { records, response: Ok(()) }
    }

    /// Checks that a request's broker epoch matches the broker's current registration.
    pub(crate) fn check_broker_epoch(
        &self,
        broker_id: BrokerId,
        broker_epoch: BrokerEpoch,
    ) -> Result<(), ControllerError> {
        match self.image.cluster().broker(broker_id) {
            None => Err(ControllerError::UnknownBroker { broker_id }),
            Some(known) if known.broker_epoch != broker_epoch => {
                Err(ControllerError::StaleBrokerEpoch { broker_id })
            }
            Some(_) => Ok(()),
        }
    }
}

/// Formats the first few partition names and the number of remaining ones.
pub(super) fn format_partitions(partitions: &[String]) -> String {
    let named: Vec<_> = partitions.iter().take(NAMED_MAX).map(String::as_str).collect();
    let more = match partitions.len() - named.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    named.join(", ") + &more
}

#[cfg(test)]
mod tests {
    use tidelog_types::{ErrorCode, LeaderEpoch};

    use super::*;
    use crate::test_controller::{ControllerTest, topic};

    /// Builds a cluster of brokers 1, 2 and 3, with broker 1 as the controller.
    fn three_brokers() -> ControllerTest {
        let mut test = ControllerTest::with_brokers(1);
        for broker_id in [2, 3] {
            test.join(broker_id, 1, 0).expect("a valid registration");
            test.unfence(broker_id).expect("its present registration");
        }
        test
    }

    /// Leader, leader epoch and ISR of a topic's partitions.
    fn states(test: &ControllerTest, name: &str) -> Vec<(Option<i32>, i32, Vec<i32>)> {
        let topic = test.image.topics().get(name).expect("a topic");
        let ids = |ids: &[BrokerId]| ids.iter().map(|id| id.0).collect();
        let states = topic.partitions();
        states.map(|(_, p)| (p.leader.map(|id| id.0), p.leader_epoch.0, ids(&p.isr))).collect()
    }

    #[test]
    fn a_fenced_broker_leads_nothing_until_it_returns() {
        let mut test = three_brokers();
        test.create(&[topic("one", 3, 1)]);
        let led = |leader, epoch, isr: i32| (leader, epoch, vec![isr]);
        let before = [led(Some(1), 0, 1), led(Some(2), 0, 2), led(Some(3), 0, 3)];
        assert_eq!(states(&test, "one"), before);
        test.fence(2).expect("its present registration");
        assert_eq!(states(&test, "one")[1], (None, 1, vec![]));
        assert_eq!(test.partition("one", 1).elr, [BrokerId(2)], "it has all records");
        test.restart();
        test.fence(2).expect("it is fenced already");
        test.unfence(2).expect("its present registration");
        assert_eq!(states(&test, "one")[1], led(Some(2), 2, 2));
        assert_eq!(
            [0, 2].map(|n| states(&test, "one")[n].clone()),
            [0, 2].map(|n| before[n].clone())
        );
    }

    #[test]
    fn another_replica_that_is_in_sync_takes_over() {
        let mut test = three_brokers();
        test.create(&[topic("two", 3, 2)]);
        let before = states(&test, "two");
        assert_eq!(before[1], (Some(2), 0, vec![2, 3]));
        test.fence(2).expect("its present registration");
        assert_eq!(states(&test, "two")[1], (Some(3), 1, vec![3]));
        test.fence(3).expect("its present registration");
        assert_eq!(states(&test, "two")[1], (None, 2, vec![]));
        test.unfence(2).expect("its present registration");
        assert_eq!(states(&test, "two")[1], (None, 2, vec![]), "broker 2 may lack records");
        test.unfence(3).expect("its present registration");
        assert_eq!(states(&test, "two")[1], (Some(3), 3, vec![3]));
    }

    #[test]
    fn of_replicas_that_die_together_either_one_may_lead_again() {
        for returning in [2, 3] {
            let mut test = three_brokers();
            test.create(&[topic("two", 3, 2)]);
            assert_eq!(states(&test, "two")[1], (Some(2), 0, vec![2, 3]));
            let epoch = |id| test.image.cluster().broker(BrokerId(id)).expect("one").broker_epoch;
            let dead = [2, 3].map(|id| (BrokerId(id), epoch(id)));
            let planned = test.controller.fence_all(&dead);
            assert_eq!(test.play(planned), [2, 3].map(BrokerId));
            assert_eq!(states(&test, "two")[1], (None, 1, vec![]));
            assert_eq!(test.controller.fence_all(&dead).records, [], "they are fenced already");
            test.join(returning, 2, 0).expect("a restart");
            test.unfence(returning).expect("its present registration");
            assert_eq!(states(&test, "two")[1].0, Some(returning));
        }
    }

    #[test]
    fn new_partitions_go_to_brokers_that_are_not_fenced() {
        let mut test = three_brokers();
        test.fence(2).expect("its present registration");
        test.create(&[topic("one", 4, 1)]);
        let leaders: Vec<_> = states(&test, "one").iter().map(|state| state.0).collect();
        assert_eq!(leaders, [Some(1), Some(3), Some(1), Some(3)]);
    }

    #[test]
    fn a_request_with_a_stale_broker_epoch_changes_no_fencing() {
        let mut test = three_brokers();
        test.join(2, 2, 0).expect("a restart");
        let planned = test.controller.set_fenced(BrokerId(2), BrokerEpoch(1), false);
        let stale = ControllerError::StaleBrokerEpoch { broker_id: BrokerId(2) };
        assert_eq!((planned.records, planned.response), (vec![], Err(stale)));
    }

    #[test]
    fn a_broker_is_unregistered_only_when_fenced_and_without_replicas() {
        let mut test = three_brokers();
        test.create(&[topic("one", 14, 1), topic("two", 1, 3)]);
        let rejection = |test: &ControllerTest, id| {
            let planned = test.controller.unregister_broker(BrokerId(id));
            assert_eq!(planned.records, []);
            planned.response.expect_err("a refusal")
        };
        let alive = "Broker 2 is alive. Stop it first; it can be unregistered once the controller \
                     has fenced it.";
        assert_eq!(rejection(&test, 2).to_string(), alive);
        assert_eq!(rejection(&test, 9).error_code(), ErrorCode::BrokerIdNotRegistered);
        test.fence(2).expect("its present registration");
        let needed = "Broker 2 has the only replica of one-1, one-4, one-7 and 2 more. Start it \
                      again, or delete these topics.";
        assert_eq!(rejection(&test, 2).to_string(), needed);

        test.delete(&[crate::TopicReference::Name("one".to_owned())]);
        let copied = "Broker 2 has replicas of two-0. `tidelog cluster remove 2` moves them and \
                      unregisters the broker.";
        assert_eq!(rejection(&test, 2).to_string(), copied);
        let wanted = crate::Reassignment {
            topic: "two".to_owned(),
            partition: 0,
            replicas: Some([3, 1].map(BrokerId).to_vec()),
        };
        let planned = test.controller.alter_reassignments(&[wanted], true);
        assert_eq!(test.play(planned), [Ok(())]);
        test.finish_reductions();
        let planned = test.controller.unregister_broker(BrokerId(2));
        test.play(planned).expect("nobody needs it");
        assert!(test.image.cluster().broker(BrokerId(2)).is_none());
        let members: Vec<_> =
            test.image.desired_quorum_members().iter().map(|m| m.broker_id.0).collect();
        assert_eq!(members, [1, 3]);
        test.join(2, 3, 0).expect("a new broker");
        test.unfence(2).expect("its present registration");
        let partition = test.partition("two", 0);
        assert_eq!(partition.leader_epoch, LeaderEpoch(1), "whoever left hears of nothing");
        assert_eq!(partition.isr, [BrokerId(3), BrokerId(1)]);
    }
}
