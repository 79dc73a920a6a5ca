//! Rewrites the metadata for a node that becomes the sole voter, after `lead-alone` or after a
//! restore.

use std::sync::Arc;

use tidelog_types::{BrokerId, LeaderEpoch, Uuid};

use super::{ClusterImage, MetadataImage};
use crate::{Controller, record::MetadataRecord};

/// The jump in epochs after a forced recovery. It exceeds what a cluster can use up while one node
/// is offline. It also exceeds `LeaderEpoch::UNCLEAN_GAP`, since any log may have lost records.
pub const EPOCH_JUMP: i32 = LeaderEpoch::JUMP;
/// The smallest jump in producer ids after a forced recovery or a restore.
pub const PRODUCER_ID_JUMP: i64 = 1_000_000_000;

impl MetadataImage {
    /// The metadata with which the broker `me` continues alone. The other brokers are fenced at
    /// once, so that they get no new partitions.
    #[must_use]
    pub fn without_others(&self, me: BrokerId, random: Uuid) -> MetadataImage {
        self.with_fenced(|id| id != me).with_counters_advanced(random, |_| {})
    }

    /// Returns the metadata with which a cluster starts after all nodes were restored. `me` becomes
    /// the controller, under a new Raft id. The backups may differ in age, so no ISR is trusted:
    /// each replicated partition waits for all of its replicas, and elects the best log.
    #[must_use]
    pub fn after_restore(&self, me: BrokerId, raft_id: u64, random: Uuid) -> MetadataImage {
        self.with_fenced(|_| true).with_counters_advanced(random, |record| match record {
            MetadataRecord::RegisterBroker(broker) => {
                broker.in_controlled_shutdown = true;
                if broker.broker_id == me {
                    broker.raft_id = broker.raft_id.map(|_| raft_id);
                }
            }
            // A partition that was lost before the backup still waits for an operator.
            MetadataRecord::Partition { registration, .. }
                if registration.replicas.len() > 1
                    && registration.isr_and_elr().next().is_some() =>
            {
                registration.await_best_log_with_loss();
                registration.last_known_elr.clone_from(&registration.replicas);
            }
            _ => {}
        })
    }

    fn with_fenced(&self, is_fenced: impl Fn(BrokerId) -> bool) -> MetadataImage {
        let brokers = self.cluster.brokers().filter(|broker| is_fenced(broker.broker_id));
        let brokers: Vec<_> = brokers.map(|it| (it.broker_id, it.broker_epoch)).collect();
        let mut controller = Controller::new(Arc::new(self.clone()));
        let records = controller.fence_all(&brokers).records;
        controller.replay_all(&records);
        controller.image().clone()
    }

    /// Returns a copy of the image with all epochs and producer ids advanced past any that the
    /// other nodes may have used. They may have elected leaders, registered brokers and allocated
    /// producer ids that this image lacks.
    ///
    /// Logs written in the same leader epoch are assumed to be equal, and a batch with a known
    /// producer id may be treated as a duplicate. So neither number may ever be reused.
    ///
    /// The brokers' endpoints are removed too, because the original cluster may still be running if
    /// this node is a clone. For the same reason, the cluster forks in the remote store.
    fn with_counters_advanced(
        &self,
        random: Uuid,
        change: impl Fn(&mut MetadataRecord),
    ) -> MetadataImage {
        let mut records = self.to_records();
        for record in &mut records {
            if let MetadataRecord::Partition { registration, .. } = record {
                registration.leader_epoch.0 += EPOCH_JUMP;
                registration.partition_epoch.0 += EPOCH_JUMP;
            }
            if let MetadataRecord::RegisterBroker(broker) = record {
                broker.endpoints.clear();
                broker.in_controlled_shutdown = false;
            }
            change(record);
        }
        let next_broker_epoch = self.cluster.next_broker_epoch().0 + i64::from(EPOCH_JUMP);
        let features_epoch = self.features.epoch();
        let mut image =
            MetadataImage::restore(&records, self.index, features_epoch, next_broker_epoch);
        image.producer_ids.replay(self.producer_ids.next_after_restore(random));
        image.with_fork_requested()
    }
}

impl ClusterImage {
    /// Whether all nodes were restored, and this broker has not registered since. Its node has
    /// responded, but may take long to recover its logs.
    pub(crate) fn is_being_restored(&self, id: BrokerId) -> bool {
        self.broker(id).is_some_and(|broker| {
            broker.fenced && broker.in_controlled_shutdown && broker.endpoints.is_empty()
        })
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{BrokerId, Uuid};

    use crate::{
        RegisterBrokerRequest,
        test_controller::{ControllerTest, raft_id, registration, topic},
    };

    /// Returns the leader epoch, the partition epoch, the next broker epoch and the next producer
    /// id.
    fn counters(test: &ControllerTest) -> [i64; 4] {
        let state = test.partition("one", 0);
        let cluster = test.image.cluster();
        [
            state.leader_epoch.0.into(),
            state.partition_epoch.0.into(),
            cluster.next_broker_epoch().0,
            test.image.producer_ids().next().0,
        ]
    }

    /// Three brokers with the topics `one`, on all of them, and `single`.
    fn three_brokers() -> ControllerTest {
        let mut test = ControllerTest::with_brokers(1);
        for id in [2, 3] {
            test.join(id, 1, 0).expect("a valid registration");
            test.unfence(id).expect("its present registration");
        }
        test.create(&[topic("one", 1, 3), topic("single", 3, 1)]);
        test
    }

    #[test]
    fn brokers_that_were_left_out_get_no_new_partitions_and_are_not_contacted() {
        let mut test = three_brokers();
        test.image = test.image.without_others(BrokerId(2), Uuid::ZERO).into();
        assert!(test.image.cluster().brokers().all(|broker| broker.endpoints.is_empty()));
        assert!(!(1..=3).any(|id| test.image.cluster().is_being_restored(BrokerId(id))));
        test.restart();
        test.register(2, 2).expect("a restart");
        test.create(&[topic("new", 3, 1)]);
        let leaders = [0, 1, 2].map(|number| test.partition("new", number).leader);
        assert_eq!(leaders, [Some(BrokerId(2)); 3]);
        assert_eq!(test.partition("one", 0).isr, [BrokerId(2)]);
    }

    #[test]
    fn after_a_restore_only_replicated_partitions_wait_for_the_best_log() {
        let mut test = three_brokers();
        let before = counters(&test);
        test.image = test.image.after_restore(BrokerId(1), raft_id(1, 0), Uuid::ZERO).into();
        assert!(counters(&test).iter().zip(before).all(|(now, before)| *now > before + 100_000));
        assert!((1..=3).all(|id| test.image.cluster().is_being_restored(BrokerId(id))));
        test.restart();
        test.register(1, 2).expect("a restart");
        for id in [2, 3] {
            let copy = RegisterBrokerRequest { raft_id: 900 + id as u64, ..registration(id, 2) };
            let planned = test.controller.register_broker(&copy, &test.own);
            test.play(planned).expect("a restored directory");
            test.unfence(id).expect("its present registration");
        }
        assert!(!(1..=3).any(|id| test.image.cluster().is_being_restored(BrokerId(id))));
        assert!(test.partition("one", 0).awaits_best_log());
        assert!((0..3).all(|number| test.partition("single", number).leader.is_some()));
    }

    #[test]
    fn two_recoveries_from_one_copy_give_out_different_producer_ids() {
        let copy = three_brokers().image;
        let recover = |byte| copy.without_others(BrokerId(1), Uuid([byte; 16]));
        let [first, second] = [1, 2].map(|byte| recover(byte).producer_ids().next().0);
        assert!(first.abs_diff(second) > 1_000_000, "{first}, {second}");
    }

    #[test]
    fn counters_jump_past_those_that_other_nodes_may_have_used() {
        let mut test = ControllerTest::with_brokers(2);
        test.create(&[topic("one", 1, 2)]);
        let left_behind = test.image.clone();
        for incarnation in 2..50 {
            test.register(1, incarnation).expect("a restart");
            let epoch = test.image.cluster().broker(BrokerId(1)).expect("it is there").broker_epoch;
            let planned = test.controller.allocate_producer_ids(BrokerId(1), epoch);
            test.play(planned).expect("its present registration");
        }
        let by_the_others = counters(&test);
        test.image = left_behind.without_others(BrokerId(2), Uuid::ZERO).into();
        test.restart();
        let (own, others) = (counters(&test), by_the_others);
        assert!(own.iter().zip(&others).all(|(own, others)| own > others), "{own:?} {others:?}");
        assert_eq!(test.image.index(), left_behind.index());
        let restarted = registration(2, 99);
        let planned = test.controller.register_broker(&restarted, &restarted);
        test.play(planned).expect("a valid registration");
    }
}
