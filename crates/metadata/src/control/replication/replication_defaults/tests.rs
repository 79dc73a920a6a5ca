//! New clusters with and without stored defaults.

use tidelog_types::topic_settings::TopicSettings;

use super::*;
use crate::{
    AlterConfigs, Alteration, BrokerSetting, ConfigOperation, CreateTopic, TopicReference,
    test_controller::{CLUSTER, ControllerTest, topic},
};

/// A cluster that node 1 formed from `seeds` seeds with these explicit settings. Brokers 1 to
/// `brokers` have registered.
fn formed(seeds: usize, brokers: i32, explicit: &[(&'static str, u8)]) -> ControllerTest {
    let mut test = ControllerTest::empty();
    let config = &mut test.controller.config;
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
    let mut planned = test.controller.bootstrap(CLUSTER);
    planned.records.extend(test.controller.store_cluster_defaults(seeds));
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
fn three_seeds_give_three_replicas_and_a_minimum_of_two_unless_settings_are_explicit() {
    for (seeds, explicit, default, pair) in [
        (3, &[][..], (3, 2), (2, 1)),
        (5, &[], (3, 2), (2, 1)),
        (2, &[], (1, 1), (2, 1)),
        (0, &[], (1, 1), (2, 1)),
        (3, &[(MIN_INSYNC, 1)], (3, 1), (2, 1)),
        (3, &[(MIN_INSYNC, 2)], (3, 2), (2, 2)),
        (3, &[(REPLICATION_FACTOR, 1)], (1, 1), (2, 1)),
    ] {
        let mut test = formed(seeds, 3, explicit);
        test.create(&[CreateTopic::with_defaults("default"), topic("pair", 1, 2)]);
        let found = (replication(&test, "default"), replication(&test, "pair"));
        assert_eq!(found, (default, pair), "{seeds} seeds, {explicit:?}");
    }
}

#[test]
fn a_dynamic_minimum_overrides_the_default_until_it_is_deleted() {
    for resource in [ConfigResource::Broker(None), ConfigResource::Topic("pair".to_owned())] {
        let mut test = formed(3, 3, &[]);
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
    let mut test = formed(3, 3, &[]);
    test.fence(3).expect("its present registration");
    test.create(&[CreateTopic::with_defaults("orders")]);
    assert_eq!(replication(&test, "orders"), (3, 2));
    assert_eq!(test.partition("orders", 0).isr.len(), 2);
}

#[test]
fn a_topic_created_before_all_brokers_registered_grows_unless_its_factor_was_explicit() {
    let mut test = formed(3, 2, &[]);
    let defaults = ["early", "deleted"].map(CreateTopic::with_defaults);
    test.create(&[&defaults[..], &[topic("single", 1, 1)]].concat());
    test.delete(&[TopicReference::Name("deleted".to_owned())]);
    grow(&mut test);
    assert_eq!(replication(&test, "early"), (2, 1));

    test.restart();
    join(&mut test, 3);
    grow(&mut test);
    assert_eq!(replication(&test, "early"), (3, 1), "the new replica is still being added");
    assert_eq!(replication(&test, "single"), (1, 1));
    grow(&mut test);
    assert_eq!(test.image.configs().growing_topics().count(), 0);
}

#[test]
fn an_explicit_default_factor_is_refused_while_brokers_are_missing() {
    let mut test = formed(3, 2, &[(REPLICATION_FACTOR, 3)]);
    let created = test.create(&[CreateTopic::with_defaults("orders")]).remove(0);
    let rejection = created.result.expect_err("two brokers cannot hold three replicas");
    assert!(rejection.to_string().contains("only 2 broker(s) are registered"), "{rejection}");
}
