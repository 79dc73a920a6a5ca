//! Tests of config validation and of incremental and full config changes.

use tidelog_types::{BrokerId, ErrorCode, TopicSettings};

use super::{Alteration::*, ConfigOperation::*, *};
use crate::{
    CreateTopic,
    test_controller::{ControllerTest, topic},
};

fn property(key: &'static str, kind: Kind, dynamic: bool) -> &'static Property {
    Box::leak(Box::new(Property { key, kind, default: "1", doc: "", dynamic }))
}

/// One broker, with a few settings, and a topic `t`.
fn cluster() -> ControllerTest {
    let mut test = ControllerTest::with_brokers(1);
    let number = Kind::Int { min: 1, max: 9 };
    let setting = |property, value: &str| BrokerSetting { property, value: value.to_owned() };
    test.controller.config.broker_settings = vec![
        setting(property("node.id", number, false), "1"),
        setting(property("some.number", number, true), "3"),
        setting(property("some.list", Kind::List(&["a", "b", "c"]), true), "a"),
    ];
    test.create(&[topic("t", 1, 1)]);
    test
}

fn of_topic() -> ConfigResource {
    ConfigResource::Topic("t".to_owned())
}

fn of_broker() -> ConfigResource {
    ConfigResource::Broker(Some(BrokerId(1)))
}

fn each(changes: &[(&str, ConfigOperation)]) -> Alteration {
    Incremental(
        changes.iter().map(|(key, operation)| ((*key).to_owned(), operation.clone())).collect(),
    )
}

fn alter(
    test: &mut ControllerTest,
    resource: &ConfigResource,
    alteration: Alteration,
) -> Result<(), ControllerError> {
    let wanted = [AlterConfigs { resource: resource.clone(), alteration }];
    let dry = test.controller.alter_configs(&wanted, true);
    let planned = test.controller.alter_configs(&wanted, false);
    assert_eq!((dry.records.len(), &dry.response), (0, &planned.response));
    test.play(planned).remove(0)
}

fn set(test: &ControllerTest, resource: &ConfigResource) -> Vec<(String, String)> {
    let set = test.image.configs().get(resource);
    set.map(|set| set.as_ref().clone()).unwrap_or_default().into_iter().collect()
}

fn owned(values: &[(&str, &str)]) -> Vec<(String, String)> {
    values.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn to(value: &str) -> ConfigOperation {
    Set(value.to_owned())
}

#[test]
fn settings_change_one_by_one_or_all_together() {
    let mut test = cluster();
    let topic = of_topic();
    for (alteration, expected) in [
        (
            each(&[("segment.bytes", to("4096")), ("max.message.bytes", to("100"))]),
            &[("max.message.bytes", "100"), ("segment.bytes", "4096")][..],
        ),
        (
            each(&[("segment.bytes", to("8192"))]),
            &[("max.message.bytes", "100"), ("segment.bytes", "8192")],
        ),
        (each(&[("max.message.bytes", Delete)]), &[("segment.bytes", "8192")]),
        (each(&[("retention.ms", Delete)]), &[("segment.bytes", "8192")]),
        (
            ReplaceAll(owned(&[("flush.ms", "7"), ("min.insync.replicas", "2")])),
            &[("flush.ms", "7"), ("min.insync.replicas", "2")],
        ),
        (ReplaceAll(vec![]), &[]),
    ] {
        assert_eq!(alter(&mut test, &topic, alteration.clone()), Ok(()), "{alteration:?}");
        assert_eq!(set(&test, &topic), owned(expected), "{alteration:?}");
    }
}

#[test]
fn append_and_subtract_apply_to_the_current_list() {
    let mut test = cluster();
    let broker = of_broker();
    let (append, subtract) =
        (|words: &str| Append(words.to_owned()), |words: &str| Subtract(words.to_owned()));
    for (operation, expected) in [
        (append("b"), "a,b"), // appends to the broker's static value
        (append("c, b"), "a,b,c"),
        (subtract("b,a"), "c"),
        (subtract("a"), "c"),
        (append(""), "c"),
    ] {
        assert_eq!(alter(&mut test, &broker, each(&[("some.list", operation)])), Ok(()));
        assert_eq!(set(&test, &broker), owned(&[("some.list", expected)]));
    }
}

#[test]
fn compaction_lags_are_checked_against_current_defaults_except_for_internal_topics() {
    let mut test = cluster();
    let [min, max] = ["min.compaction.lag.ms", "max.compaction.lag.ms"];
    for (default, is_valid) in [("9", false), ("10", true)] {
        let defaults = TopicSettings::default().with_overrides([(max, default)]);
        test.controller.set_topic_defaults(defaults.expect("a valid number"));
        let altered = alter(&mut test, &of_topic(), each(&[(min, to("10"))]));
        assert_eq!(altered.is_ok(), is_valid, "{default}: {altered:?}");
    }
    let contradictory = TopicSettings::default().with_overrides([(min, "2"), (max, "1")]);
    test.controller.set_topic_defaults(contradictory.expect("valid numbers"));
    let own = CreateTopic { is_internal: true, ..topic("__consumer_offsets", 1, 1) };
    let created = test.create(&[topic("other", 1, 1), own]);
    let are_made: Vec<bool> = created.iter().map(|topic| topic.result.is_ok()).collect();
    assert_eq!(are_made, [false, true]);
}

#[test]
fn conflicting_settings_are_rejected() {
    let mut test = cluster();
    let topic = of_topic();
    let [min, max] = ["min.compaction.lag.ms", "max.compaction.lag.ms"];
    for (changes, is_valid) in [
        (&[(min, to("10"))][..], true),
        (&[(max, to("9"))], false),
        (&[(max, to("10"))], true),
        (&[(min, to("11"))], false),
        (&[(min, to("12")), (max, to("12"))], true),
        (&[(max, Delete)], true),
        (&[(min, to("13"))], true),
    ] {
        let altered = alter(&mut test, &topic, each(changes));
        assert_eq!(altered.is_ok(), is_valid, "{changes:?}: {altered:?}");
    }
    let configs = [(min, "2"), (max, "1")];
    let configs = configs.map(|(key, value)| (key.to_owned(), Some(value.to_owned()))).into();
    let created = test.create(&[crate::CreateTopic { configs, ..self::topic("new", 1, 1) }]);
    let rejected = created[0].result.as_ref().expect_err("a contradiction");
    assert_eq!(rejected.error_code(), ErrorCode::InvalidConfig);
    assert!(rejected.to_string().contains("min.compaction.lag.ms = 2 is more than"), "{rejected}");
}

#[test]
fn a_value_that_is_set_already_is_not_written_again() {
    let mut test = cluster();
    let wanted = || each(&[("segment.bytes", to("4096"))]);
    assert_eq!(alter(&mut test, &of_topic(), wanted()), Ok(()));
    let again = [AlterConfigs { resource: of_topic(), alteration: wanted() }];
    assert_eq!(test.controller.alter_configs(&again, false).records, vec![]);
}

#[test]
fn an_invalid_config_is_rejected_and_its_resource_is_unchanged() {
    let mut test = cluster();
    let long = "x".repeat(VALUE_BYTES_MAX + 1);
    let unregistered = ConfigResource::Broker(Some(BrokerId(9)));
    let missing = ConfigResource::Topic("missing".to_owned());
    let default = ConfigResource::Broker(None);
    let (config, request) = (ErrorCode::InvalidConfig, ErrorCode::InvalidRequest);
    let unknown = ErrorCode::UnknownTopicOrPartition;
    for (resource, change, code, text) in [
        (of_topic(), ("segment.byte", to("4096")), config, "did you mean \"segment.bytes\""),
        (of_topic(), ("segment.bytes", to("x")), config, "expected a whole number"),
        (of_topic(), ("flush.ms", to(&long)), config, "the limit is 4096"),
        (
            of_topic(),
            ("flush.ms", Append("1".to_owned())),
            config,
            "Can't APPEND to key flush.ms because its type is not LIST.",
        ),
        (
            of_topic(),
            ("flush.ms", Subtract("1".to_owned())),
            config,
            "Can't SUBTRACT to key flush.ms",
        ),
        (missing, ("flush.ms", to("1")), unknown, "does not host"),
        (unregistered, ("some.number", to("1")), ErrorCode::BrokerIdNotRegistered, "9"),
        (of_broker(), ("node.id", to("2")), request, "cannot be changed while the broker runs"),
        (of_broker(), ("some.number", to("10")), request, "from 1 to 9"),
        (default.clone(), ("some.nmber", to("1")), config, "did you mean \"some.number\""),
        (default, ("some.list", Append("d".to_owned())), request, "list of a, b, c"),
    ] {
        let valid = match resource {
            ConfigResource::Topic(_) => ("segment.bytes", to("4096")),
            _ => ("some.number", to("5")),
        };
        let key = change.0;
        let mut changes = vec![change];
        if key != valid.0 {
            changes.insert(0, valid);
        }
        let rejected = alter(&mut test, &resource, each(&changes)).expect_err("a refusal");
        assert_eq!(rejected.error_code(), code, "{key}");
        assert!(rejected.to_string().contains(text), "{rejected}");
        assert_eq!(set(&test, &resource), vec![], "{key}");
    }
}

#[test]
fn a_duplicate_key_is_rejected_without_failing_other_resources() {
    let mut test = cluster();
    let twice = each(&[("flush.ms", to("1")), ("flush.ms", Delete)]);
    let once = each(&[("some.number", to("2"))]);
    let wanted = [
        AlterConfigs { resource: of_topic(), alteration: twice },
        AlterConfigs { resource: ConfigResource::Broker(None), alteration: once },
    ];
    let planned = test.controller.alter_configs(&wanted, false);
    let duplicate = "Error due to duplicate config keys: flush.ms".to_owned();
    let rejected = Err(ControllerError::InvalidRequest(duplicate));
    assert_eq!(test.play(planned), [rejected, Ok(())]);
    assert_eq!(set(&test, &of_topic()), vec![]);
    let default = ConfigResource::Broker(None);
    assert_eq!(set(&test, &default), owned(&[("some.number", "2")]));
}

#[test]
fn settings_end_with_their_topic() {
    let mut test = cluster();
    assert_eq!(alter(&mut test, &of_topic(), each(&[("flush.ms", to("1"))])), Ok(()));
    test.delete(&[crate::TopicReference::Name("t".to_owned())]);
    test.create(&[topic("t", 1, 1)]);
    assert_eq!(set(&test, &of_topic()), vec![]);
}
