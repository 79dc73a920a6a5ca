//! Moves leadership away from a broker that begins a controlled shutdown or whose disk is full.

use std::collections::BTreeSet;

use tidelog_types::{BrokerEpoch, BrokerId};

use super::replication::BrokerEvent;
use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    record::MetadataRecord,
};

impl Controller {
    /// Plans a controlled shutdown: the broker gives up its leaderships and ISR memberships
    /// wherever another replica can take over. Returns the number of partitions that only this
    /// broker can lead, which it serves until it is fenced.
    ///
    /// The broker may repeat the request, because another replica may have caught up since.
    pub fn begin_shutdown(
        &self,
        broker_id: BrokerId,
        broker_epoch: BrokerEpoch,
    ) -> ControllerResult<Result<usize, ControllerError>> {
        if let Err(error) = self.check_broker_epoch(broker_id, broker_epoch) {
            return ControllerResult::unchanged(Err(error));
        }
        let broker = self
            .image
            .cluster()
            .broker(broker_id)
            .expect("a broker with a valid epoch must be registered");
        let (mut records, still_led) =
            self.move_leaderships(broker_id, BrokerEvent::StateChanged, &BTreeSet::new());
        if !broker.in_controlled_shutdown {
            records.push(MetadataRecord::BrokerChange {
                broker_id,
                broker_epoch,
                fenced: None,
                in_controlled_shutdown: Some(true),
            });
        }
        ControllerResult { records, response: Ok(still_led) }
    }

    /// Records whether a broker can't write to its disk, as its heartbeat says.
    pub fn report_cannot_write(&mut self, broker_id: BrokerId, cannot_write: bool) {
        if cannot_write {
            self.unwritable.insert(broker_id);
        } else {
            self.unwritable.remove(&broker_id);
        }
    }

    /// Plans moving leadership away from a broker that can't write, wherever another replica can
    /// take over. Returns the number of partitions that only this broker can lead, which it keeps
    /// serving. No other such broker takes over, because it would hand back at once.
    ///
    /// The condition is not stored in the metadata. Once the broker can write again, it catches up
    /// and regains its preferred leaderships.
    pub fn hand_over_leaders(
        &self,
        broker_id: BrokerId,
        broker_epoch: BrokerEpoch,
    ) -> ControllerResult<Result<usize, ControllerError>> {
        if let Err(error) = self.check_broker_epoch(broker_id, broker_epoch) {
            return ControllerResult::unchanged(Err(error));
        }
        let (mut records, still_led) =
            self.move_leaderships(broker_id, BrokerEvent::CannotWrite, &self.unwritable);
        records.retain(|record| self.moves_from(broker_id, record));
        ControllerResult { records, response: Ok(still_led) }
    }

    /// Returns the partition changes that move a broker's leaderships, and the number of
    /// leaderships that could not be moved.
    fn move_leaderships(
        &self,
        broker_id: BrokerId,
        event: BrokerEvent,
        excluded: &BTreeSet<BrokerId>,
    ) -> (Vec<MetadataRecord>, usize) {
        let mut cluster = self.image.cluster().clone();
        cluster.replay_change(broker_id, None, Some(true));
        for id in excluded.iter().filter(|id| self.image.cluster().is_active(**id)) {
            cluster.replay_change(*id, None, Some(true));
        }
        let mut records = Vec::new();
        self.plan_broker_event(broker_id, event, None, &cluster, &mut records);
        let moved = records.iter().filter(|record| self.moves_from(broker_id, record)).count();
        (records, self.led_by(broker_id) - moved)
    }

    fn led_by(&self, broker_id: BrokerId) -> usize {
        let partitions = self.image.topics().iter().flat_map(|topic| topic.partitions());
        partitions.filter(|(_, state)| state.leader == Some(broker_id)).count()
    }

    /// Returns whether a record takes a partition's leadership away from this broker.
    fn moves_from(&self, broker_id: BrokerId, record: &MetadataRecord) -> bool {
        let MetadataRecord::PartitionChange(change) = record else { return false };
        let topic = self.image.topics().get_by_id(change.topic_id);
        let state = topic.and_then(|topic| topic.partition(change.partition));
        change.leader.is_some() && state.is_some_and(|state| state.leader == Some(broker_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_controller::{ControllerTest, topic};

    #[test]
    fn new_partitions_avoid_a_full_disk_unless_every_disk_is_full() {
        let mut test = ControllerTest::with_brokers(1);
        for (broker_id, rack) in [(2, "b"), (3, "c"), (4, "c")] {
            test.join_rack(broker_id, Some(rack), false);
        }
        test.fence(2).expect("its present registration");
        test.controller.report_cannot_write(BrokerId(4), true);
        test.create(&[topic("t", 6, 3)]);
        for number in 0..6 {
            let state = test.partition("t", number);
            let replicas = BTreeSet::from_iter(state.replicas.iter().map(|id| id.0));
            assert_eq!(replicas, BTreeSet::from([1, 2, 3]));
        }
        test.controller.report_cannot_write(BrokerId(1), true);
        test.controller.report_cannot_write(BrokerId(3), true);
        test.create(&[topic("all-full", 1, 3)]);
        assert_eq!(test.partition("all-full", 0).isr.len(), 2);
    }

    #[test]
    fn a_broker_with_a_full_disk_keeps_only_leaderships_that_cannot_move() {
        let mut test = ControllerTest::with_brokers(1);
        test.join(2, 1, 0).expect("a valid registration");
        test.unfence(2).expect("its present registration");
        test.create(&[topic("copied", 4, 2), topic("single", 4, 1)]);
        let epoch = test.image.cluster().broker(BrokerId(2)).expect("registered").broker_epoch;
        let led_by_1 = |test: &ControllerTest, number: i32| {
            test.partition("copied", number).leader == Some(BrokerId(1))
        };
        let followed: Vec<_> = (0..4).filter(|number| led_by_1(&test, *number)).collect();
        assert_eq!(followed.len(), 2);
        test.controller.report_cannot_write(BrokerId(1), true);
        test.controller.report_cannot_write(BrokerId(2), true);
        let planned = test.controller.hand_over_leaders(BrokerId(2), epoch);
        assert_eq!((planned.records.len(), planned.response), (0, Ok(4)));
        test.controller.report_cannot_write(BrokerId(1), false);
        for records in [2, 0] {
            let planned = test.controller.hand_over_leaders(BrokerId(2), epoch);
            assert_eq!(planned.records.len(), records);
            assert_eq!(test.play(planned), Ok(2));
        }
        for number in 0..4 {
            assert!(led_by_1(&test, number));
            let in_sync = test.partition("copied", number).isr.len();
            assert_eq!(in_sync, if followed.contains(&number) { 2 } else { 1 });
            let single = test.partition("single", number);
            assert_eq!(single.leader, Some(single.replicas[0]));
        }
        assert!(test.image.cluster().is_active(BrokerId(2)), "it may lead again");
        let stale = test.controller.hand_over_leaders(BrokerId(2), BrokerEpoch(0)).response;
        assert_eq!(stale, Err(ControllerError::StaleBrokerEpoch { broker_id: BrokerId(2) }));
    }
}
