//! Tests of changes to `min.insync.replicas` and `unclean.leader.election.enable`.

use super::*;
use crate::{
    AlterConfigs, Alteration, ConfigOperation,
    controller::ControllerResult,
    test_controller::{ControllerTest, topic},
};

/// Brokers 1 to 3 and a topic with three replicas, of which one must be in sync.
fn three() -> ControllerTest {
    let mut test = ControllerTest::with_brokers(1);
    for broker_id in [2, 3] {
        test.join(broker_id, 1, 0).expect("a valid registration");
        test.unfence(broker_id).expect("its present registration");
    }
    test.create(&[topic("topic", 1, 3), topic("single", 2, 1)]);
    test
}

fn set(
    test: &mut ControllerTest,
    resource: ConfigResource,
    value: &str,
) -> Result<(), ControllerError> {
    let change = (MIN_INSYNC.to_owned(), ConfigOperation::Set(value.to_owned()));
    let wanted = AlterConfigs { resource, alteration: Alteration::Incremental(vec![change]) };
    let planned = test.controller.alter_configs(&[wanted], false);
    test.play(planned).remove(0)
}

fn of_topic() -> ConfigResource {
    ConfigResource::Topic("topic".to_owned())
}

#[test]
fn lowering_min_isr_clears_the_elr_and_raising_it_does_not_restore_it() {
    let mut test = three();
    set(&mut test, of_topic(), "3").expect("a valid value");
    test.fence(3).expect("its present registration");
    assert_eq!(test.partition("topic", 0).elr, [BrokerId(3)]);
    let epoch = test.partition("topic", 0).partition_epoch;
    set(&mut test, of_topic(), "2").expect("a valid value");
    assert_eq!(test.partition("topic", 0).elr, []);
    assert_eq!(test.partition("topic", 0).partition_epoch.0, epoch.0 + 1);
    set(&mut test, of_topic(), "3").expect("a valid value");
    assert_eq!(test.partition("topic", 0).elr, [], "it may lack records by now");
    assert_eq!(test.partition("topic", 0).partition_epoch.0, epoch.0 + 2, "the leader must know");
}

#[test]
fn a_single_replica_topic_is_unaffected_by_min_isr() {
    let mut test = three();
    let resource = ConfigResource::Topic("single".to_owned());
    set(&mut test, resource, "2").expect("a valid value");
    assert_eq!(test.partition("single", 0).partition_epoch, PartitionEpoch(0));
}

#[test]
fn all_brokers_of_a_cluster_have_one_minimum() {
    let mut test = ControllerTest::with_brokers(1);
    let own = ConfigResource::Broker(Some(BrokerId(1)));
    let record = MetadataRecord::Config {
        resource: own.clone(),
        key: MIN_INSYNC.to_owned(),
        value: Some("2".to_owned()),
    };
    test.play(ControllerResult { records: vec![record], response: () });
    test.controller.config.topic_defaults.min_insync_replicas = 2; // the broker's effective value
    test.join(2, 1, 0).expect("a valid registration");
    assert_eq!(test.image.configs().get(&own), None);
    let shared = test.image.configs().get(&ConfigResource::Broker(None)).expect("a default");
    assert_eq!(shared.get(MIN_INSYNC).map(String::as_str), Some("2"));
    let text = "min.insync.replicas is the same for all brokers of a cluster, so broker 1 cannot \
                have its own. Set it for the whole cluster, or for topics.";
    let rejected = test.controller.check_per_broker_key(BrokerId(1), MIN_INSYNC);
    assert_eq!(rejected, Err(ControllerError::InvalidRequest(text.to_owned())));
}

#[test]
fn a_replica_that_lacks_records_leads_only_where_the_topic_allows_it() {
    let mut test = three();
    test.register(3, 1).expect("another one leads the metadata");
    for broker_id in [2, 1] {
        test.fence(broker_id).expect("its present registration");
    }
    let wanted = [crate::Reassignment {
        topic: "topic".to_owned(),
        partition: 0,
        replicas: Some([1, 2].map(BrokerId).to_vec()),
    }];
    let planned = test.controller.alter_reassignments(&wanted, true);
    assert_eq!(test.play(planned), [Ok(())]);
    assert_eq!(test.partition("topic", 0).leader, Some(BrokerId(3)), "it waits for the others");
    test.register(1, 2).expect("another one leads the metadata");
    test.fence(3).expect("its present registration");
    assert_eq!(test.partition("topic", 0).leader, None);
    assert_eq!(test.partition("topic", 0).elr, [BrokerId(3)]);

    let records = vec![MetadataRecord::Config {
        resource: of_topic(),
        key: UNCLEAN.to_owned(),
        value: Some("true".to_owned()),
    }];
    let mut planned = ControllerResult { records, response: () };
    test.controller.add_config_effects(&mut planned.records);
    test.play(planned);
    test.elect_among_empty_logs();
    let state = test.partition("topic", 0);
    assert_eq!((state.leader, &*state.isr), (Some(BrokerId(1)), &[BrokerId(1)][..]));
    assert_eq!(state.elr, [], "what broker 3 has beyond it is lost");
}

#[test]
fn the_elr_is_kept_while_all_replicas_are_fenced() {
    let mut test = three();
    let record = MetadataRecord::Config {
        resource: ConfigResource::Topic("single".to_owned()),
        key: UNCLEAN.to_owned(),
        value: Some("true".to_owned()),
    };
    test.play(ControllerResult { records: vec![record], response: () });
    let holder = test.partition("single", 1).leader.expect("a leader");
    assert_ne!(holder, BrokerId(1), "which leads the metadata");
    test.fence(holder.0).expect("its present registration");
    assert_eq!(
        (test.partition("single", 1).leader, &test.partition("single", 1).elr),
        (None, &vec![holder])
    );
    test.unfence(holder.0).expect("its present registration");
    assert_eq!(test.partition("single", 1).leader, Some(holder));
}

/// A large plan is committed in parts, and no leader may use a lower minimum while an ELR remains.
#[test]
fn partitions_change_before_a_lower_minimum_and_after_a_higher_one() {
    let mut test = three();
    set(&mut test, of_topic(), "2").expect("a valid value");
    for (minimum, expected) in [("1", [true, false]), ("3", [false, true])] {
        let value = Some(minimum.to_owned());
        let mut records =
            vec![MetadataRecord::Config { resource: of_topic(), key: MIN_INSYNC.into(), value }];
        test.controller.add_config_effects(&mut records);
        let is_change = records.iter().map(|it| matches!(it, MetadataRecord::PartitionChange(_)));
        assert_eq!(Vec::from_iter(is_change), expected, "a minimum of {minimum}");
    }
}
