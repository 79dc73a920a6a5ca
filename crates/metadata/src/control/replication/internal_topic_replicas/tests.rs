//! Tests of how the offsets topic of a single node gains replicas as other nodes join.

use std::collections::BTreeSet;

use tidelog_types::setting_definition::{Kind, Property};

use super::*;
use crate::{
    BrokerSetting, CreateTopic,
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
