//! Property tests with random cluster histories: no leader lacks an acknowledged record, and every
//! partition that can have a leader has one.

use std::sync::Arc;

use proptest::prelude::*;
use tidelog_types::BrokerId;

use super::{
    Election, Reassignment,
    test_cluster::{TestCluster, partitions},
};
use crate::{
    AlterConfigs, Alteration, ConfigOperation, MetadataImage, record::ConfigResource,
    test_controller::topic,
};

const BROKERS: i32 = 4;

/// A random event in the model cluster. Broker ids start at 1.
#[derive(Debug, Clone)]
enum Step {
    ApplyMetadata(i32),
    Write(i32),
    Fetch(i32),
    ProposeIsr { leader: i32, keeps: bool },
    DeliverIsrResponses(i32),
    Kill(i32),
    Start { broker: i32, is_empty: bool },
    Replace(i32),
    Fence(i32),
    Unfence(i32),
    Stop(i32),
    Reassign { partition: i32, replicas: Vec<i32> },
    Cancel { partition: i32 },
    Prefer { partition: i32 },
    Balance,
    SetMinIsr { topic: bool, value: Option<u32> },
}

fn step() -> impl Strategy<Value = Step> {
    let broker = || 1..=BROKERS;
    let replicas = prop::sample::subsequence((1..=BROKERS).collect::<Vec<_>>(), 1..=3);
    prop_oneof![
        12 => broker().prop_map(Step::ApplyMetadata),
        8 => broker().prop_map(Step::Write),
        12 => broker().prop_map(Step::Fetch),
        10 => (broker(), any::<bool>())
            .prop_map(|(leader, keeps)| Step::ProposeIsr { leader, keeps }),
        8 => broker().prop_map(Step::DeliverIsrResponses),
        3 => broker().prop_map(Step::Kill),
        6 => (broker(), prop::bool::weighted(0.2))
            .prop_map(|(broker, is_empty)| Step::Start { broker, is_empty }),
        2 => broker().prop_map(Step::Replace),
        4 => broker().prop_map(Step::Fence),
        10 => broker().prop_map(Step::Unfence),
        1 => broker().prop_map(Step::Stop),
        2 => (0..2_i32, replicas.prop_shuffle())
            .prop_map(|(partition, replicas)| Step::Reassign { partition, replicas }),
        1 => (0..2_i32).prop_map(|partition| Step::Cancel { partition }),
        1 => (0..2_i32).prop_map(|partition| Step::Prefer { partition }),
        1 => Just(Step::Balance),
        2 => (any::<bool>(), prop::option::of(1..4_u32))
            .prop_map(|(topic, value)| Step::SetMinIsr { topic, value }),
    ]
}

fn play(world: &mut TestCluster, step: Step) {
    let is_alive = |world: &TestCluster, id: i32| world.nodes[&BrokerId(id)].is_alive;
    // Broker 1 is the active controller: it is never fenced, and has every metadata entry.
    let is_other = |id: i32| id != 1;
    match step {
        Step::ApplyMetadata(id) => world.apply_metadata(BrokerId(id)),
        Step::Write(id) if is_alive(world, id) => world.write(BrokerId(id)),
        Step::Fetch(id) if is_alive(world, id) => world.fetch(BrokerId(id)),
        Step::ProposeIsr { leader, keeps } if is_alive(world, leader) => {
            world.propose_isr(BrokerId(leader), keeps);
        }
        Step::DeliverIsrResponses(id) => world.deliver_isr_responses(BrokerId(id)),
        Step::Kill(id) if is_other(id) => world.kill(BrokerId(id)),
        Step::Start { broker, is_empty } if is_other(broker) => {
            world.start(BrokerId(broker), is_empty);
        }
        // Replace the broker's disk, with no other event in between.
        Step::Replace(id) if is_other(id) => {
            world.kill(BrokerId(id));
            world.test.fence(id).expect("its present registration");
            world.start(BrokerId(id), true);
            world.test.unfence(id).expect("its present registration");
        }
        Step::Fence(id) if is_other(id) => {
            world.test.fence(id).expect("its present registration");
        }
        Step::Unfence(id) if is_alive(world, id) => {
            world.test.unfence(id).expect("its present registration");
        }
        Step::Stop(id) if is_other(id) => {
            let known = world.test.image.cluster().broker(BrokerId(id)).expect("registered");
            let epoch = known.broker_epoch;
            let planned = world.test.controller.begin_shutdown(BrokerId(id), epoch);
            let led = world.test.play(planned).expect("its present registration");
            let states = partitions(&world.test.image);
            assert_eq!(states.values().filter(|s| s.leader == Some(BrokerId(id))).count(), led);
        }
        Step::Reassign { partition, replicas } => {
            let replicas = Some(replicas.into_iter().map(BrokerId).collect());
            reassign(world, partition, replicas);
        }
        Step::Cancel { partition } => reassign(world, partition, None),
        Step::Prefer { partition } => {
            let wanted = [("topic".to_owned(), partition)];
            let planned = world.test.controller.elect_leaders(&wanted, Election::Preferred);
            let _ = world.test.play(planned); // the preferred replica may not be in sync
        }
        Step::Balance => {
            let planned =
                world.test.controller.balance_leaders(0, 10, &Default::default(), |_| true);
            world.test.play(planned);
        }
        Step::SetMinIsr { topic, value } => configure(world, topic, value),
        _ => {}
    }
}

fn reassign(world: &mut TestCluster, partition: i32, replicas: Option<Vec<BrokerId>>) {
    let is_cancel = replicas.is_none();
    let wanted = [Reassignment { topic: "topic".to_owned(), partition, replicas }];
    let planned = world.test.controller.alter_reassignments(&wanted, true);
    let results = world.test.play(planned);
    world.test.finish_reductions();
    let topic = world.test.image.topics().get("topic").expect("created");
    let state = topic.partition(partition).expect("created");
    assert!(!is_cancel || !state.is_reassigning(), "cancelling waits for nobody");
    assert!(is_cancel || results == [Ok(())], "{results:?}");
}

fn configure(world: &mut TestCluster, of_topic: bool, value: Option<u32>) {
    let resource = match of_topic {
        true => ConfigResource::Topic("topic".to_owned()),
        false => ConfigResource::Broker(None),
    };
    let operation = match value {
        Some(value) => ConfigOperation::Set(value.to_string()),
        None => ConfigOperation::Delete,
    };
    let change = ("min.insync.replicas".to_owned(), operation);
    let wanted = AlterConfigs { resource, alteration: Alteration::Incremental(vec![change]) };
    let planned = world.test.controller.alter_configs(&[wanted], false);
    assert_eq!(world.test.play(planned), [Ok(())]);
}

fn assert_epochs_rise(before: &MetadataImage, after: &MetadataImage) {
    let old = partitions(before);
    for (id, new) in partitions(after) {
        let Some(old) = old.get(&id) else { continue };
        assert!(new.partition_epoch >= old.partition_epoch, "a partition epoch went back");
        assert!(new.leader_epoch >= old.leader_epoch, "a leader epoch went back");
        let same_epoch = new.leader_epoch == old.leader_epoch;
        assert!(!same_epoch || new.leader == old.leader, "two leaders in one epoch");
        assert!(
            new == *old || new.partition_epoch > old.partition_epoch,
            "an epoch for each state"
        );
    }
}

/// Builds a cluster with two partitions of three replicas each, with current metadata on all
/// brokers.
fn world() -> TestCluster {
    let mut world = TestCluster::new(BROKERS);
    world.test.create(&[topic("topic", 2, 3)]);
    (1..=BROKERS).for_each(|id| world.apply_metadata(BrokerId(id)));
    world
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    #[test]
    fn no_leader_lacks_an_acknowledged_record(
        steps in prop::collection::vec(step(), 1..200),
    ) {
        let mut world = world();
        for step in steps {
            let before = Arc::clone(&world.test.image);
            play(&mut world, step);
            assert_epochs_rise(&before, &world.test.image);
            world.check();
        }
    }
}
