//! Tests of the defaults in clusters that grow, shrink and are upgraded.

use tidelog_types::{
    BrokerId, TopicIdPartition, replication_messages::IsrRequest, topic_settings::TopicSettings,
};

use super::*;
use crate::{
    AlterConfigs, Alteration, BrokerSetting, ConfigOperation, CreateTopic, Reassignment,
    TopicReference,
    image::placement::CORDONED_LOG_DIRS,
    test_controller::{CLUSTER, ControllerTest, topic},
};

/// A cluster that began as node 1 with these explicit settings. Brokers 2 to `brokers` have joined.
fn formed(brokers: i32, explicit: &[(&'static str, u8)]) -> ControllerTest {
    let mut test = ControllerTest::empty();
    let config = &mut test.controller.config;
    config.explicit.clear();
    for (key, value) in explicit {
        config.explicit.insert(key);
        match *key {
            MIN_INSYNC => config.topic_defaults.min_insync_replicas = (*value).into(),
            _ => config.replication_factor = (*value).into(),
        }
    }
    let property = *TopicSettings::property(MIN_INSYNC).expect("a setting");
    let property = Box::leak(Box::new(tidelog_types::setting_definition::Property {
        dynamic: true,
        ..property
    }));
    let value = config.topic_defaults.min_insync_replicas.to_string();
    config.broker_settings = vec![BrokerSetting { property, value }];
    let planned = test.controller.bootstrap(CLUSTER);
    test.play(planned);
    test.register(1, 1).expect("a valid registration");
    (2..=brokers).for_each(|broker_id| join(&mut test, broker_id));
    test
}

fn join(test: &mut ControllerTest, broker_id: i32) {
    test.join(broker_id, 1, 0).expect("a valid registration");
    test.unfence(broker_id).expect("its present registration");
}

/// The replicas and the minimum ISR size of a topic's first partition.
fn replication(test: &ControllerTest, name: &str) -> (usize, usize) {
    let state = test.partition(name, 0);
    let rules = test.controller.election_rules(name);
    (state.replicas.len(), state.min_insync_replicas(rules.min_insync_replicas))
}

fn alter(test: &mut ControllerTest, resource: ConfigResource, operation: ConfigOperation) {
    let alteration = Alteration::Incremental(vec![(MIN_INSYNC.to_owned(), operation)]);
    let planned = test.controller.alter_configs(&[AlterConfigs { resource, alteration }], false);
    assert_eq!(test.play(planned), [Ok(())]);
}

fn grow(test: &mut ControllerTest) {
    let planned = test.controller.grow_early_topics();
    test.play(planned);
}

#[test]
fn a_topic_gets_up_to_three_replicas_and_a_minimum_of_two_unless_settings_are_explicit() {
    for (brokers, explicit, default, pair) in [
        (3, &[][..], (3, 2), (2, 1)),
        (5, &[], (3, 2), (2, 1)),
        (2, &[], (2, 1), (2, 1)),
        (3, &[(MIN_INSYNC, 1)], (3, 1), (2, 1)),
        (3, &[(MIN_INSYNC, 2)], (3, 2), (2, 2)),
        (3, &[(REPLICATION_FACTOR, 1)], (1, 1), (2, 1)),
    ] {
        let mut test = formed(brokers, explicit);
        test.create(&[CreateTopic::with_defaults("default"), topic("pair", 1, 2)]);
        let found = (replication(&test, "default"), replication(&test, "pair"));
        assert_eq!(found, (default, pair), "{brokers} brokers, {explicit:?}");
    }
}

#[test]
fn a_dynamic_minimum_overrides_the_default_until_it_is_deleted() {
    for resource in [ConfigResource::Broker(None), ConfigResource::Topic("pair".to_owned())] {
        let mut test = formed(3, &[]);
        test.create(&[topic("pair", 1, 2), topic("triple", 1, 3)]);
        alter(&mut test, resource.clone(), ConfigOperation::Set("2".to_owned()));
        assert_eq!(replication(&test, "pair"), (2, 2), "{resource:?}");
        alter(&mut test, resource.clone(), ConfigOperation::Delete);
        test.register(2, 2).expect("a new controller");
        let found = (replication(&test, "pair"), replication(&test, "triple"));
        assert_eq!(found, ((2, 1), (3, 2)), "{resource:?}");
    }
}

#[test]
fn a_topic_gets_three_replicas_while_a_broker_is_down() {
    let mut test = formed(3, &[]);
    test.fence(3).expect("its present registration");
    test.create(&[CreateTopic::with_defaults("orders")]);
    assert_eq!(replication(&test, "orders"), (3, 2));
    assert_eq!(test.partition("orders", 0).isr.len(), 2);
}

#[test]
fn a_topic_created_before_all_brokers_registered_grows_unless_its_factor_was_explicit() {
    let mut test = formed(1, &[]);
    let defaults = ["early", "deleted"].map(CreateTopic::with_defaults);
    test.create(&[&defaults[..], &[topic("single", 1, 1)]].concat());
    test.delete(&[TopicReference::Name("deleted".to_owned())]);
    grow(&mut test);
    assert_eq!(replication(&test, "early"), (1, 1));

    join(&mut test, 2);
    test.restart();
    join(&mut test, 3);
    grow(&mut test);
    assert_eq!(replication(&test, "early"), (3, 1), "the new replicas are still being added");
    assert_eq!(replication(&test, "single"), (1, 1));
    grow(&mut test);
    assert_eq!(test.image.configs().growing_topics().count(), 1);

    let id = TopicIdPartition { topic_id: test.topic_id("early"), partition: 0 };
    let isr: Vec<_> =
        test.image.cluster().brokers().map(|it| (it.broker_id, it.broker_epoch)).collect();
    let (leader, epoch) = isr[0];
    let state = test.partition("early", 0);
    let (leader_epoch, partition_epoch) = (state.leader_epoch, state.partition_epoch);
    let requests = [IsrRequest { id, leader_epoch, partition_epoch, isr }];
    let planned = test.controller.alter_isr(leader, epoch, &requests, &Default::default());
    test.play(planned).expect("a registered leader");
    grow(&mut test);
    assert_eq!(test.image.configs().growing_topics().count(), 0);
}

#[test]
fn an_explicit_default_factor_is_refused_while_brokers_are_missing() {
    let mut test = formed(2, &[(REPLICATION_FACTOR, 3)]);
    let created = test.create(&[CreateTopic::with_defaults("orders")]).remove(0);
    let rejection = created.result.expect_err("two brokers cannot hold three replicas");
    assert!(rejection.to_string().contains("only 2 broker(s) are registered"), "{rejection}");
}

#[test]
fn a_cordoned_broker_gets_its_replica_once_it_is_open_again() {
    let mut test = formed(3, &[]);
    let cordon = |test: &mut ControllerTest, value: &str| {
        let resource = ConfigResource::Broker(Some(BrokerId(3)));
        store(test, resource, CORDONED_LOG_DIRS, value);
    };
    cordon(&mut test, "*");
    test.create(&[CreateTopic::with_defaults("orders")]);
    grow(&mut test);
    assert_eq!(replication(&test, "orders"), (2, 1));
    cordon(&mut test, "");
    grow(&mut test);
    assert_eq!(replication(&test, "orders"), (3, 1));
}

#[test]
fn a_topic_stops_growing_when_an_operator_lowers_its_factor_but_not_when_it_moves() {
    for (target, is_growing) in [(Some(&[1][..]), false), (None, false), (Some(&[2, 1]), true)] {
        let mut test = formed(1, &[]);
        test.create(&[CreateTopic::with_defaults("orders")]);
        join(&mut test, 2);
        grow(&mut test);
        let replicas = target.map(|ids| ids.iter().copied().map(BrokerId).collect());
        let request = Reassignment { topic: "orders".to_owned(), partition: 0, replicas };
        assert_eq!(test.play(test.controller.alter_reassignments(&[request], true)), [Ok(())]);
        assert_eq!(
            test.image.configs().is_growing(test.topic_id("orders")),
            is_growing,
            "{target:?}"
        );
    }
}

#[test]
fn an_upgrade_replaces_an_implicit_minimum_of_one_and_adds_no_replica() {
    for (stored, explicit, minimum) in
        [("1", &[][..], 2), ("1", &[(MIN_INSYNC, 1)], 1), ("3", &[], 3)]
    {
        let mut source = formed(3, explicit);
        source.create(&[topic("single", 1, 1), topic("triple", 1, 3)]);
        let mut records = source.image.to_records();
        records.retain(|record| !matches!(record, MetadataRecord::ClusterDefaults(_)));
        let mut test = ControllerTest::empty();
        test.controller.config = source.controller.config.clone();
        test.play(ControllerResult { records, response: () });
        store(&mut test, ConfigResource::Broker(None), MIN_INSYNC, stored);

        test.play(ControllerResult { records: test.controller.upgrade_metadata(), response: () });
        assert_eq!(test.controller.upgrade_metadata(), []);
        grow(&mut test);
        let found = (replication(&test, "single"), replication(&test, "triple"));
        assert_eq!(found, ((1, 1), (3, minimum)), "{stored}, {explicit:?}");
        let has_new_epoch = test.partition("triple", 0).partition_epoch.0 > 0;
        assert_eq!(has_new_epoch, minimum == 2, "the leader must learn of a new minimum");
    }
}

fn store(test: &mut ControllerTest, resource: ConfigResource, key: &str, value: &str) {
    let record = MetadataRecord::Config { resource, key: key.into(), value: Some(value.into()) };
    test.play(ControllerResult { records: vec![record], response: () });
}
