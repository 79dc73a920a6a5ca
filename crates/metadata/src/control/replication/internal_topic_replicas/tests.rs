//! Tests of how the offsets topic of a single node gains replicas as other nodes join, and of
//! the racks that new replicas go to.

use std::collections::BTreeSet;

use proptest::prelude::*;
use tidelog_types::setting_definition::{Kind, Property};

use super::*;
use crate::{
    BrokerSetting, CreatePartitions, CreateTopic,
    test_controller::{ControllerTest, topic},
};

const TOPIC: &str = "__consumer_offsets";

/// A node that is alone, with six partitions of offsets. Three replicas of each are configured.
fn alone() -> ControllerTest {
    let mut test = ControllerTest::with_brokers(1);
    let kind = Kind::Int { min: 1, max: 9 };
    let key = "offsets.topic.replication.factor";
    let property =
        Box::leak(Box::new(Property { key, kind, default: "3", doc: "", dynamic: false }));
    test.controller.config.broker_settings =
        vec![BrokerSetting { property, value: "3".to_owned() }];
    test.create(&[CreateTopic { is_internal: true, ..topic(TOPIC, 6, 1) }, topic("other", 1, 1)]);
    test
}

fn join(test: &mut ControllerTest, broker_id: i32) {
    test.join(broker_id, 1, 0).expect("a valid registration");
    test.unfence(broker_id).expect("its present registration");
}

/// Returns the distinct (replica count, adding replica count) pairs of the topic's partitions.
fn factors(test: &ControllerTest) -> BTreeSet<(usize, usize)> {
    let topic = test.image.topics().get(TOPIC).expect("a topic");
    topic.partitions().map(|(_, p)| (p.replicas.len(), p.adding_replicas.len())).collect()
}

/// Makes every leader add all of its followers to the ISR.
fn catch_up(test: &mut ControllerTest) {
    let topic_id = test.topic_id(TOPIC);
    for partition in 0..6 {
        let state = test.partition(TOPIC, partition);
        let epoch = |id: BrokerId| test.image.cluster().broker(id).expect("known").broker_epoch;
        let leader = state.leader.expect("a leader");
        let isr_change = tidelog_types::replication_messages::IsrRequest {
            id: tidelog_types::TopicIdPartition { topic_id, partition },
            leader_epoch: state.leader_epoch,
            partition_epoch: state.partition_epoch,
            isr: state.replicas.iter().map(|id| (*id, epoch(*id))).collect(),
        };
        let planned =
            test.controller.alter_isr(leader, epoch(leader), &[isr_change], &Default::default());
        let responses = test.play(planned).expect("its present registration");
        assert!(responses[0].result.is_ok(), "{responses:?}");
    }
}

#[test]
fn internal_topics_reach_their_replication_factor_as_brokers_join() {
    let mut test = alone();
    assert_eq!(test.controller.grow_internal_topics().records, []);
    for (broker_id, growing, grown) in [(2, (2, 1), (2, 0)), (3, (3, 1), (3, 0))] {
        join(&mut test, broker_id);
        let planned = test.controller.grow_internal_topics();
        test.play(planned);
        assert_eq!(factors(&test), [growing].into());
        assert_eq!(test.controller.grow_internal_topics().records, [], "they are on their way");
        catch_up(&mut test);
        assert_eq!(factors(&test), [grown].into());
    }
    join(&mut test, 4);
    assert_eq!(test.controller.grow_internal_topics().records, [], "three are enough");
    assert_eq!(test.partition("other", 0).replicas, [BrokerId(1)]);

    assert_eq!(test.controller.balance_leaders(10, 100, &Default::default(), |_| true).response, 4);
    let planned = test.controller.balance_leaders(10, 100, &Default::default(), |_| true);
    test.play(planned);
    let leaders = (0..6).map(|number| test.partition(TOPIC, number).leader.expect("a leader").0);
    let mut leaders: Vec<_> = leaders.collect();
    leaders.sort_unstable();
    assert_eq!(leaders, [1, 1, 2, 2, 3, 3], "each leads a third");
}

#[test]
fn a_third_replica_waits_for_the_rack_that_is_down() {
    let mut test = alone();
    // Broker 2 shares the first broker's lack of a rack.
    for (broker_id, rack) in [(2, None), (3, Some("b")), (4, Some("c"))] {
        test.join_rack(broker_id, rack, false);
    }
    test.fence(4).expect("its present registration");
    for (is_back, expected) in [(false, &[1, 3][..]), (true, &[1, 3, 4])] {
        if is_back {
            test.unfence(4).expect("its present registration");
        }
        let planned = test.controller.grow_internal_topics();
        test.play(planned);
        catch_up(&mut test);
        assert_eq!(test.controller.grow_internal_topics().records, []);
        for partition in 0..6 {
            let replicas = test.partition(TOPIC, partition).replicas.iter().map(|id| id.0);
            assert_eq!(Vec::from_iter(BTreeSet::from_iter(replicas)), expected);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn new_partitions_use_every_rack_with_a_node_that_is_not_cordoned(
        nodes in prop::collection::vec(("[a-d]", any::<bool>(), prop::bool::weighted(0.2)), 2..8),
    ) {
        let mut test = ControllerTest::with_brokers(1);
        let mut open = BTreeMap::from([(BrokerId(1), None)]);
        for (broker_id, (rack, is_down, is_cordoned)) in (2..).zip(&nodes) {
            test.join_rack(broker_id, Some(rack), *is_cordoned);
            if *is_down {
                test.fence(broker_id).expect("its present registration");
            }
            if !is_cordoned {
                open.insert(BrokerId(broker_id), Some(rack));
            }
        }
        let factor = open.len().min(3);
        test.create(&[topic("t", 4, factor as i16)]);
        let more = CreatePartitions { name: "t".to_owned(), count: 8, assignments: None };
        let planned = test.controller.create_partitions(&[more], false);
        test.play(planned);
        let racks = BTreeSet::from_iter(open.values()).len();
        for partition in 0..8 {
            let state = test.partition("t", partition);
            prop_assert!(state.replicas.iter().all(|id| open.contains_key(id)), "{:?}", state);
            let used = BTreeSet::from_iter(state.replicas.iter().map(|id| open[id]));
            prop_assert_eq!(used.len(), racks.min(factor));
            let active = state.replicas.iter().filter(|id| test.image.cluster().is_active(**id));
            prop_assert_eq!(&state.isr, &Vec::from_iter(active.copied()));
            prop_assert!(state.elr.is_empty() && state.leader == Some(state.replicas[0]));
        }
    }
}
