//! Runs the automatic balancer against a controller, with time that the test sets.

use std::time::Duration;

use tidelog_types::{BrokerId, TopicIdPartition, replication_messages::IsrRequest};

use super::*;
use crate::{
    MIN_INSYNC, Reassignment,
    image::placement::DECOMMISSION,
    record::ConfigResource,
    test_controller::{ControllerTest, topic},
};

const REBUILD_SECONDS: u32 = 100;

struct BalancerTest {
    test: ControllerTest,
    balancer: AutoBalancer,
    is_enabled: bool,
    /// What each broker reports. One that is missing doesn't respond.
    disks: BTreeMap<BrokerId, DiskUsage>,
    /// Whether new replicas on unfenced brokers join the ISR after each round.
    catches_up: bool,
    skip_reasons: Vec<SkipReason>,
    now: Duration,
}

impl BalancerTest {
    /// Creates a topic on the first `used` brokers, and then lets the others join.
    fn new(used: i32, brokers: i32, partitions: i32, factor: i16) -> BalancerTest {
        let mut test = ControllerTest::with_brokers(1);
        for id in 1..=brokers {
            if id > 1 {
                test.join(id, 1, 0).expect("a valid registration");
                test.unfence(id).expect("a registered broker");
            }
            if id == used {
                test.create(&[topic("t", partitions, factor)]);
            }
        }
        BalancerTest {
            test,
            balancer: AutoBalancer::default(),
            is_enabled: true,
            disks: (1..=brokers).map(|id| (BrokerId(id), DiskUsage::default())).collect(),
            catches_up: true,
            skip_reasons: Vec::new(),
            now: Duration::ZERO,
        }
    }

    /// Runs one round a second.
    fn run(&mut self, seconds: u32) {
        for _ in 0..seconds {
            if let Some(job) = self.round() {
                let skipped = self.balancer.on_plan(job.run(&self.disks));
                self.skip_reasons.extend(skipped.first().map(|skipped| skipped.reason));
            }
            if self.catches_up {
                self.catch_up();
            }
        }
    }

    fn round(&mut self) -> Option<PlanningJob> {
        self.now += Duration::from_secs(1);
        let rebuild_delay = Duration::from_secs(REBUILD_SECONDS.into());
        let settings = AutoBalanceSettings { is_enabled: self.is_enabled, rebuild_delay };
        let (controller, index) = (&self.test.controller, self.test.image.index());
        let planned = self.balancer.run_round(controller, index, settings, self.now);
        if planned.records.is_empty() { planned.response } else { self.test.play(planned) }
    }

    fn catch_up(&mut self) {
        self.test.finish_reductions();
        for (partition, state) in (0..).zip(self.states()) {
            let cluster = self.test.image.cluster();
            let active = state.replicas.iter().filter_map(|id| cluster.broker(*id));
            let active = active.filter(|broker| broker.is_active());
            let isr: Vec<_> = active.map(|it| (it.broker_id, it.broker_epoch)).collect();
            let leader = isr.iter().find(|(id, _)| state.leader == Some(*id));
            let Some(&(leader, epoch)) = leader.filter(|_| isr.len() > state.isr.len()) else {
                continue;
            };
            let id = TopicIdPartition { topic_id: self.test.topic_id("t"), partition };
            let PartitionRegistration { leader_epoch, partition_epoch, .. } = state;
            let requests = [IsrRequest { id, leader_epoch, partition_epoch, isr }];
            let planned =
                self.test.controller.alter_isr(leader, epoch, &requests, &Default::default());
            self.test.play(planned).expect("a registered leader");
        }
    }

    fn fence(&mut self, id: i32) {
        self.test.fence(id).expect("a registered broker");
    }

    fn decommission(&mut self, id: i32) {
        self.set(ConfigResource::Broker(Some(BrokerId(id))), DECOMMISSION, "true");
    }

    fn set(&mut self, resource: ConfigResource, key: &str, value: &str) {
        let (key, value) = (key.to_owned(), Some(value.to_owned()));
        let records = vec![MetadataRecord::Config { resource, key, value }];
        self.test.play(ControllerResult { records, response: () });
    }

    fn reassign(&mut self, partition: i32, replicas: &[i32]) {
        let replicas = Some(replicas.iter().copied().map(BrokerId).collect());
        let request = Reassignment { topic: "t".to_owned(), partition, replicas };
        let planned = self.test.controller.alter_reassignments(&[request], true);
        assert_eq!(self.test.play(planned), [Ok(())]);
    }

    fn states(&self) -> Vec<PartitionRegistration> {
        let topic = self.test.image.topics().get("t").expect("the topic");
        topic.partitions().map(|(_, state)| state.as_ref().clone()).collect()
    }

    /// Returns each broker's number of replicas, including those that are being added or removed.
    fn counts(&self) -> Vec<usize> {
        let states = self.states();
        let count = |id| states.iter().filter(|it| it.replicas.contains(&BrokerId(id))).count();
        (1..=self.test.image.cluster().brokers().count() as i32).map(count).collect()
    }
}

#[test]
fn a_growing_topic_gives_up_its_unfinished_copy_on_a_decommissioned_broker() {
    for factor in [1, 2] {
        let joined = i32::from(factor) + 1;
        let mut cluster = BalancerTest::new(factor.into(), joined, 1, factor);
        let topic_id = cluster.test.topic_id("t");
        let records = vec![MetadataRecord::GrowTopic { topic_id, is_pending: true }];
        cluster.test.play(ControllerResult { records, response: () });
        cluster.test.play(cluster.test.controller.grow_early_topics());
        assert_eq!(cluster.states()[0].adding_replicas, [BrokerId(joined)]);
        cluster.fence(joined);
        cluster.decommission(joined);
        cluster.run(10);
        let state = cluster.states().remove(0);
        assert!(
            !state.is_reassigning() && !state.replicas.contains(&BrokerId(joined)),
            "{state:?}"
        );
        assert_eq!(state.isr.len(), factor as usize);
        assert!(cluster.test.image.configs().is_growing(topic_id));
    }
}

#[test]
fn a_new_broker_gets_its_share_only_if_balancing_is_enabled() {
    let mut cluster = BalancerTest::new(3, 4, 4, 3);
    cluster.is_enabled = false;
    cluster.run(2 * REBUILD_SECONDS);
    assert_eq!(cluster.counts(), [4, 4, 4, 0]);
    cluster.is_enabled = true;
    cluster.run(10);
    let balanced = cluster.states();
    assert_eq!(cluster.counts(), [3, 3, 3, 3]);
    cluster.run(2 * REBUILD_SECONDS);
    assert_eq!(cluster.states(), balanced);
}

#[test]
fn balancing_waits_for_a_broker_that_is_down_or_does_not_report_its_disk() {
    let mut cluster = BalancerTest::new(3, 4, 8, 1);
    cluster.fence(3);
    cluster.run(20);
    assert_eq!(cluster.counts()[3], 0);
    cluster.test.unfence(3).unwrap();
    cluster.disks.remove(&BrokerId(2));
    cluster.run(20);
    assert_eq!(cluster.counts()[3], 0);
    cluster.disks.insert(BrokerId(2), DiskUsage::default());
    cluster.run(5);
    assert_eq!(cluster.counts(), [2, 2, 2, 2]);
}

#[test]
fn reported_sizes_and_free_space_decide_what_moves() {
    let mut cluster = BalancerTest::new(1, 3, 4, 1);
    let topic_id = cluster.test.topic_id("t");
    let sizes = (0..).map(|partition| TopicIdPartition { topic_id, partition });
    let replica_bytes = sizes.zip([9 << 30, 1 << 30, 4 << 30, 6 << 30]).collect();
    cluster.disks.insert(BrokerId(1), DiskUsage { free_bytes: None, replica_bytes });
    cluster.disks.insert(BrokerId(3), DiskUsage { free_bytes: Some(0), ..DiskUsage::default() });
    cluster.run(20);
    let homes: Vec<_> = cluster.states().iter().map(|state| state.replicas[0]).collect();
    assert_eq!(cluster.counts(), [2, 2, 0]);
    assert_eq!((homes[0], homes[2]), (homes[1], homes[3]), "10 GiB on each broker");
}

#[test]
fn replicas_are_rebuilt_once_their_broker_has_been_down_for_the_whole_delay() {
    let mut cluster = BalancerTest::new(4, 4, 4, 3);
    for _ in 0..2 {
        cluster.test.unfence(4).unwrap();
        cluster.run(1);
        cluster.fence(4);
        cluster.run(REBUILD_SECONDS);
        assert_eq!(cluster.counts(), [3, 3, 3, 3]);
    }
    cluster.run(3);
    assert_eq!(cluster.counts(), [4, 4, 4, 0]);
}

/// Puts a partition on brokers 1, 3 and 4, and stops rack c. Its broker 5 has no replica.
fn rack_outage() -> BalancerTest {
    let mut cluster = BalancerTest::new(1, 1, 1, 1);
    for (id, rack) in [(2, "b"), (3, "b"), (4, "c"), (5, "c")] {
        cluster.test.join_rack(id, Some(rack), false);
        cluster.disks.insert(BrokerId(id), DiskUsage::default());
    }
    cluster.reassign(0, &[1, 3, 4]);
    cluster.catch_up();
    cluster.fence(4);
    cluster.fence(5);
    cluster
}

#[test]
fn a_removal_waits_for_a_rack_that_is_down_until_all_its_brokers_are_removed() {
    let mut cluster = rack_outage();
    cluster.is_enabled = false;
    cluster.decommission(4);
    cluster.run(2 * REBUILD_SECONDS);
    assert_eq!(cluster.counts(), [1, 0, 1, 1, 0]);
    assert_eq!(cluster.skip_reasons, [SkipReason::RackDown]);
    cluster.decommission(5);
    cluster.run(10);
    assert_eq!(cluster.counts(), [1, 1, 1, 0, 0]);
}

#[test]
fn a_rebuild_uses_another_rack_until_the_gone_one_returns() {
    let mut cluster = rack_outage();
    cluster.run(REBUILD_SECONDS + 10);
    assert_eq!(cluster.counts(), [1, 1, 1, 0, 0]);
    cluster.test.unfence(5).unwrap();
    cluster.run(20);
    assert_eq!([cluster.counts()[0], cluster.counts()[4]], [1, 1]);
}

#[test]
fn the_last_replica_of_a_gone_broker_stays_and_is_reported_once() {
    let mut cluster = BalancerTest::new(3, 3, 3, 1);
    cluster.fence(3);
    cluster.run(3 * REBUILD_SECONDS);
    assert_eq!((cluster.counts(), cluster.skip_reasons), (vec![1; 3], vec![SkipReason::NoLeader]));
}

#[test]
fn nothing_is_rebuilt_while_half_of_the_brokers_are_down_or_right_after() {
    let mut cluster = BalancerTest::new(4, 4, 4, 2);
    cluster.fence(4);
    cluster.fence(3);
    cluster.run(2 * REBUILD_SECONDS);
    cluster.test.unfence(3).unwrap();
    cluster.run(REBUILD_SECONDS - 1);
    assert_eq!(cluster.counts(), [2, 2, 2, 2]);
    cluster.run(5);
    assert_eq!(cluster.counts()[3], 0);
}

#[test]
fn copies_to_one_broker_are_bounded_also_across_a_controller_change() {
    let mut cluster = BalancerTest::new(2, 3, 50, 2);
    (cluster.is_enabled, cluster.catches_up) = (false, false);
    cluster.decommission(2);
    for _ in 0..2 {
        cluster.balancer = AutoBalancer::default();
        cluster.run(10);
        assert_eq!(cluster.counts(), [50, 50, COPIES_PER_BROKER_MAX]);
    }
    cluster.catches_up = true;
    cluster.run(5);
    assert_eq!(cluster.counts(), [50, 0, 50]);
}

#[test]
fn a_required_move_gets_another_target_if_its_own_stays_down() {
    for factor in [1, 2] {
        let mut cluster = BalancerTest::new(2, 4, 2, factor);
        (cluster.is_enabled, cluster.catches_up) = (false, false);
        cluster.decommission(2);
        cluster.run(3);
        assert_eq!(cluster.counts()[2], 1);
        cluster.fence(3);
        cluster.balancer = AutoBalancer::default();
        cluster.catches_up = true;
        cluster.run(9);
        assert_eq!(cluster.counts()[1..3], [1, 1], "the target may only be restarting");
        cluster.run(5);
        assert_eq!(cluster.counts()[1..], [0, 0, factor as usize]);
    }
}

#[test]
fn an_operators_reassignment_changes_only_if_its_target_is_gone() {
    let mut cluster = BalancerTest::new(1, 4, 4, 1);
    cluster.catches_up = false;
    cluster.reassign(0, &[1, 2]);
    cluster.run(2 * REBUILD_SECONDS);
    cluster.fence(2);
    cluster.run(REBUILD_SECONDS);
    assert_eq!(cluster.counts(), [4, 1, 0, 0]);
    cluster.run(3);
    assert_eq!(cluster.counts(), [4, 0, 1, 0], "it still gets two replicas");
}

#[test]
fn a_reassignment_that_waits_for_a_gone_replica_gets_another() {
    let mut cluster = BalancerTest::new(2, 5, 1, 2);
    cluster.set(ConfigResource::Topic("t".to_owned()), MIN_INSYNC, "2");
    cluster.fence(2);
    cluster.reassign(0, &[3, 2]);
    cluster.run(REBUILD_SECONDS);
    assert_eq!(cluster.counts(), [1, 1, 1, 0, 0]);
    cluster.run(3);
    assert_eq!(cluster.counts(), [1, 0, 1, 0, 0]);
}

#[test]
fn a_plan_is_dropped_if_its_partition_or_a_broker_has_changed_meanwhile() {
    let changes: [fn(&mut BalancerTest); 2] =
        [|cluster| cluster.reassign(0, &[1, 2, 4]), |cluster| cluster.fence(3)];
    for change in changes {
        let mut cluster = BalancerTest::new(2, 4, 1, 2);
        cluster.decommission(2);
        let plan = cluster.round().unwrap().run(&cluster.disks);
        change(&mut cluster);
        assert!(cluster.round().is_none(), "one job runs at a time");
        cluster.balancer.on_plan(plan);
        cluster.round();
        assert_eq!(cluster.counts()[2], 0);
    }
}
