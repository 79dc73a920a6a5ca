//! Tests of dynamic changes to topic and broker settings, and of their effect.

use tidelog_protocol::kafka_protocol::messages::{
    AlterConfigsRequest, CreateTopicsRequest, DescribeConfigsRequest,
    IncrementalAlterConfigsRequest, ListConfigResourcesRequest, MetadataRequest, TopicName,
    alter_configs_request,
    create_topics_request::{CreatableTopic, CreatableTopicConfig},
    describe_configs_request::DescribeConfigsResource,
    incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
    metadata_request::MetadataRequestTopic,
};

use crate::{
    harness::{BrokerTest, text},
    record_helpers::{batch, produce},
};

pub const TOPIC: i8 = 2;
pub const BROKER: i8 = 4;
pub const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

type Change<'a> = (&'a str, i8, Option<&'a str>);

fn resource(kind: i8, name: &str, changes: &[Change<'_>]) -> AlterConfigsResource {
    let config = |(key, operation, value): &Change<'_>| {
        AlterableConfig::default()
            .with_name(text(key))
            .with_config_operation(*operation)
            .with_value(value.map(text))
    };
    AlterConfigsResource::default()
        .with_resource_type(kind)
        .with_resource_name(text(name))
        .with_configs(changes.iter().map(config).collect())
}

/// Alters one resource, and returns the error code and message.
pub fn alter(test: &BrokerTest, kind: i8, name: &str, changes: &[Change<'_>]) -> (i16, String) {
    let request = IncrementalAlterConfigsRequest::default()
        .with_resources(vec![resource(kind, name, changes)]);
    let dry = test.call(1, &request.clone().with_validate_only(true)).responses.remove(0);
    let answer = test.call(1, &request).responses.remove(0);
    assert_eq!((answer.resource_type, &*answer.resource_name), (kind, name));
    assert_eq!((dry.error_code, &dry.error_message), (answer.error_code, &answer.error_message));
    (answer.error_code, answer.error_message.map(|text| text.to_string()).unwrap_or_default())
}

/// Returns a setting's value, source and read-only flag from DescribeConfigs.
pub fn described(test: &BrokerTest, kind: i8, name: &str, key: &str) -> Option<(String, i8, bool)> {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(kind)
        .with_resource_name(text(name))
        .with_configuration_keys(Some(vec![text(key)]));
    let request = DescribeConfigsRequest::default()
        .with_resources(vec![resource])
        .with_include_synonyms(true);
    let mut result = test.call(4, &request).results.remove(0);
    assert_eq!(result.error_code, 0, "{:?}", result.error_message);
    let config = result.configs.pop()?;
    let value = config.value.map(|value| value.to_string()).unwrap_or_default();
    assert_eq!(config.synonyms[0].value.as_deref(), Some(value.as_str()));
    Some((value, config.config_source, config.read_only))
}

fn config_entry(value: &str, source: i8, read_only: bool) -> Option<(String, i8, bool)> {
    Some((value.to_owned(), source, read_only))
}

#[test]
fn a_topic_setting_changes_immediately_and_survives_a_power_loss() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let key = "max.message.bytes";
    assert_eq!(produce(&test, "topic", batch(&["value"])).0, 0);
    assert_eq!(alter(&test, TOPIC, "topic", &[(key, SET, Some("10"))]).0, 0);
    assert_eq!(produce(&test, "topic", batch(&["value"])).0, 10, "too large now");
    let test = test.after_power_loss(1);
    assert_eq!(described(&test, TOPIC, "topic", key), config_entry("10", 1, false));
    assert_eq!(produce(&test, "topic", batch(&["value"])).0, 10);
    assert_eq!(alter(&test, TOPIC, "topic", &[(key, DELETE, None)]).0, 0);
    assert_eq!(described(&test, TOPIC, "topic", key), config_entry("1048588", 5, false));
    assert_eq!(produce(&test, "topic", batch(&["value"])).0, 0);
}

#[test]
fn an_invalid_setting_is_rejected_with_kafkas_error() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    for (kind, name, change, code, words) in [
        (TOPIC, "none", ("flush.ms", SET, Some("1")), 3, "does not host"),
        (TOPIC, "topic", ("flush.mz", SET, Some("1")), 40, "did you mean \"flush.ms\"?"),
        (TOPIC, "topic", ("flush.ms", SET, Some("x")), 40, "a whole number"),
        (TOPIC, "topic", ("flush.ms", SET, None), 42, "Null value not supported for : flush.ms"),
        (TOPIC, "topic", ("flush.ms", APPEND, Some("1")), 40, "its type is not LIST"),
        (TOPIC, "topic", ("flush.ms", SUBTRACT, Some("1")), 40, "its type is not LIST"),
        (TOPIC, "topic", ("flush.ms", 7, Some("1")), 42, "Unknown operation type 7"),
        (BROKER, "1", ("node.id", SET, Some("2")), 42, "cannot be changed while the broker runs"),
        (BROKER, "1", ("message.max.bytes", SET, Some("-1")), 42, "a whole number"),
        (BROKER, "1", ("no.such.key", SET, Some("1")), 40, "unknown setting"),
        (BROKER, "2", ("message.max.bytes", SET, Some("1")), 102, "is not registered"),
        (BROKER, "01", ("message.max.bytes", SET, Some("1")), 42, "must be an integer"),
        (BROKER, "one", ("message.max.bytes", SET, Some("1")), 42, "must be an integer"),
        (8, "1", ("root", SET, Some("DEBUG")), 42, "set the broker's logging.level"),
        (16, "m", ("metrics", SET, Some("*")), 42, "client metrics"),
        (32, "g", ("key", SET, Some("1")), 40, "unknown setting"),
        (1, "x", ("key", SET, Some("1")), 42, "Unknown resource type 1"),
    ] {
        let (found, text) = alter(&test, kind, name, &[change]);
        assert_eq!(found, code, "{kind} {name} {change:?}: {text}");
        assert!(text.contains(words), "{text}");
    }
    let twice = [("flush.ms", SET, Some("1")), ("flush.ms", DELETE, None)];
    assert_eq!(alter(&test, TOPIC, "topic", &twice).0, 42);
    assert_eq!(
        described(&test, TOPIC, "topic", "flush.ms"),
        config_entry("9223372036854775807", 5, false)
    );
}

#[test]
fn a_resource_named_twice_is_not_altered_and_the_others_are() {
    let test = BrokerTest::new();
    test.create_topic("twice", 1, &[]);
    test.create_topic("once", 1, &[]);
    let set = |value| [("flush.ms", SET, Some(value))];
    let resources = [("twice", "1"), ("once", "2"), ("twice", "3"), ("none", "4")]
        .map(|(name, value)| resource(TOPIC, name, &set(value)));
    let request = IncrementalAlterConfigsRequest::default().with_resources(resources.into());
    let results = test.call(0, &request).responses;
    let codes: Vec<_> = results.iter().map(|answer| answer.error_code).collect();
    assert_eq!(codes, [42, 0, 42, 3]);
    assert_eq!(described(&test, TOPIC, "once", "flush.ms"), config_entry("2", 1, false));
    assert_eq!(described(&test, TOPIC, "twice", "flush.ms").map(|told| told.1), Some(5));
}

#[test]
fn alter_configs_resets_the_settings_that_it_omits() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[("flush.ms", "7"), ("flush.messages", "9")]);
    let replace = |values: &[(&str, Option<&str>)]| {
        let config = |(key, value): &(&str, Option<&str>)| {
            let config = alter_configs_request::AlterableConfig::default();
            config.with_name(text(key)).with_value(value.map(text))
        };
        let resource = alter_configs_request::AlterConfigsResource::default()
            .with_resource_type(TOPIC)
            .with_resource_name(text("topic"))
            .with_configs(values.iter().map(config).collect());
        let request = AlterConfigsRequest::default().with_resources(vec![resource]);
        test.call(2, &request).responses[0].error_code
    };
    let value_of =
        |key| described(&test, TOPIC, "topic", key).map(|(value, source, _)| (value, source));
    let own = |value: &str| Some((value.to_owned(), 1));
    assert_eq!(replace(&[("flush.ms", None)]), 42);
    assert_eq!(replace(&[("flush.ms", Some("x"))]), 40);
    assert_eq!((value_of("flush.ms"), value_of("flush.messages")), (own("7"), own("9")));
    assert_eq!(replace(&[("flush.ms", Some("8"))]), 0);
    assert_eq!(
        (value_of("flush.ms"), value_of("flush.messages").map(|t| t.1)),
        (own("8"), Some(5))
    );
    assert_eq!(replace(&[]), 0);
    assert_eq!(value_of("flush.ms").map(|value_of| value_of.1), Some(5));
}

#[test]
fn a_broker_setting_changes_for_all_topics_without_an_override() {
    let test = BrokerTest::with(&[("message.max.bytes", "5000")]);
    test.create_topic("topic", 1, &[]);
    test.create_topic("own", 1, &[("max.message.bytes", "4000")]);
    let key = "message.max.bytes";
    let of_topic = || described(&test, TOPIC, "topic", "max.message.bytes");
    let large = || produce(&test, "topic", batch(&["value"])).0;
    for (name, operation, value, broker, topic, code) in [
        ("", SET, Some("10"), config_entry("10", 3, false), config_entry("10", 3, false), 10),
        ("1", SET, Some("20"), config_entry("20", 2, false), config_entry("20", 2, false), 10),
        ("1", SET, Some("1000"), config_entry("1000", 2, false), config_entry("1000", 2, false), 0),
        ("1", DELETE, None, config_entry("10", 3, false), config_entry("10", 3, false), 10),
        ("", DELETE, None, config_entry("5000", 4, false), config_entry("5000", 4, false), 0),
    ] {
        assert_eq!(alter(&test, BROKER, name, &[(key, operation, value)]), (0, String::new()));
        assert_eq!(described(&test, BROKER, "1", key), broker, "{name:?} {value:?}");
        assert_eq!(of_topic(), topic, "{name:?} {value:?}");
        assert_eq!(large(), code, "{name:?} {value:?}");
        let own = described(&test, TOPIC, "own", "max.message.bytes");
        assert_eq!(own, config_entry("4000", 1, false));
    }
    assert_eq!(described(&test, BROKER, "1", "node.id"), config_entry("1", 5, true));
    assert_eq!(described(&test, BROKER, "", key), None, "nothing is set for all brokers");
}

#[test]
fn cluster_wide_defaults_are_described_separately_and_survive_a_power_loss() {
    let test = BrokerTest::new();
    let changes = [("auto.create.topics.enable", SET, Some("false"))];
    assert_eq!(alter(&test, BROKER, "", &changes).0, 0);
    let test = test.after_power_loss(4);
    let key = "auto.create.topics.enable";
    assert_eq!(described(&test, BROKER, "", key), config_entry("false", 3, false));
    assert_eq!(described(&test, BROKER, "", "message.max.bytes"), None);
    assert_eq!(test.metadata_of("new"), 3, "topics are no longer created by asking for them");
    assert_eq!(alter(&test, BROKER, "", &[(key, DELETE, None)]).0, 0);
    assert_eq!(test.metadata_of("new"), 0);
}

#[test]
fn config_resources_are_listed_by_type() {
    let test = BrokerTest::new();
    test.create_topic("b", 1, &[]);
    test.create_topic("a", 1, &[]);
    let list = |version, types: &[i8]| {
        let request = ListConfigResourcesRequest::default().with_resource_types(types.into());
        let response = test.call(version, &request);
        let resources = response.config_resources.into_iter();
        let listed: Vec<_> =
            resources.map(|r| (r.resource_type, r.resource_name.to_string())).collect();
        (response.error_code, listed)
    };
    let topics = [(TOPIC, "a".to_owned()), (TOPIC, "b".to_owned())];
    let broker = (BROKER, "1".to_owned());
    let all = [&topics[..], std::slice::from_ref(&broker)].concat();
    assert_eq!(list(0, &[]), (0, vec![]), "there are no client metrics");
    for (types, expected) in [
        (&[][..], (0, all.clone())),
        (&[4, 2, 4], (0, all)),
        (&[2], (0, topics.to_vec())),
        (&[4], (0, vec![broker])),
        (&[8, 16, 32], (0, vec![])),
        (&[2, 1], (35, vec![])),
    ] {
        assert_eq!(list(1, types), expected, "{types:?}");
    }
}

#[test]
fn a_client_may_create_a_coordinators_topic_but_not_choose_its_settings() {
    let test = BrokerTest::new();
    let create = |name, policy, partitions| {
        let policy = CreatableTopicConfig::default()
            .with_name(text("cleanup.policy"))
            .with_value(Some(text(policy)));
        let topic = CreatableTopic::default()
            .with_name(TopicName(text(name)))
            .with_num_partitions(partitions)
            .with_replication_factor(-1)
            .with_configs(vec![policy]);
        let created = test.call(7, &CreateTopicsRequest::default().with_topics(vec![topic]));
        (created.topics[0].error_code, created.topics[0].num_partitions)
    };
    assert_eq!(create("__share_group_state", "compact", 2), (17, -1));
    for name in ["__consumer_offsets", "__transaction_state"] {
        assert_eq!(create(name, "delete", 2), (17, -1), "{name}");
        assert_eq!(create(name, "compact", 51), (17, -1), "{name}");
        assert_eq!(create(name, "compact", 2), (0, 2), "{name}");
        assert_eq!(create(name, "compact", 2), (36, -1), "{name}");
        assert_eq!(described(&test, TOPIC, name, "segment.bytes").map(|it| it.1), Some(1));
        assert_eq!(produce(&test, name, batch(&["value"])).0, 17, "{name}");
    }
}

#[test]
fn a_metadata_request_creates_the_offsets_topic_with_the_brokers_settings() {
    let test = BrokerTest::with(&[("offsets.topic.num.partitions", "3"), ("num.partitions", "2")]);
    let topic = MetadataRequestTopic::default().with_name(Some(text("__consumer_offsets").into()));
    let found = test.call(12, &MetadataRequest::default().with_topics(Some(vec![topic])));
    assert_eq!(found.topics[0].partitions.len(), 3);
    let policy = described(&test, TOPIC, "__consumer_offsets", "cleanup.policy");
    assert_eq!(policy, config_entry("compact", 1, false));
}

#[test]
fn a_replication_throttle_is_described_only_while_it_is_set() {
    let (test, key) = (BrokerTest::new(), "leader.replication.throttled.rate");
    assert_eq!(alter(&test, BROKER, "1", &[(key, SET, Some("1000"))]).0, 0);
    assert_eq!(described(&test, BROKER, "1", key), config_entry("1000", 2, false));
    assert_eq!(alter(&test, BROKER, "1", &[(key, DELETE, None)]).0, 0);
    assert_eq!(described(&test, BROKER, "1", key), None);
}

#[test]
fn one_request_describes_more_topics_than_a_mebibyte_can_name() {
    let test = BrokerTest::new();
    let name = |number: usize| format!("{number:0249}");
    test.create_topic(&name(4999), 1, &[("retention.ms", "7")]);
    let resources = (0..5000).map(|number| {
        let resource = DescribeConfigsResource::default().with_resource_type(TOPIC);
        resource.with_resource_name(text(&name(number))).with_configuration_keys(None)
    });
    let request = DescribeConfigsRequest::default().with_resources(resources.collect());
    let mut results = test.call(4, &request).results;
    let mut configs = results.pop().expect("a result").configs.into_iter();
    assert_eq!(
        configs.find(|it| *it.name == *"retention.ms").map(|it| it.value),
        Some(Some(text("7")))
    );
    assert_eq!(Vec::from_iter(results.iter().map(|it| it.error_code)), [3; 4999]);
}

#[test]
fn malformed_lists_are_rejected_and_spaces_around_a_value_are_removed() {
    const REPLICAS: &str = "follower.replication.throttled.replicas";
    const OVERRIDES: &str = "max.connections.per.ip.overrides";
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let cases = [
        (TOPIC, "topic", REPLICAS, "0:1,2", Err(40)),
        (TOPIC, "topic", REPLICAS, "*,0:1", Err(40)),
        (TOPIC, "topic", REPLICAS, "0:-1", Err(40)),
        (TOPIC, "topic", REPLICAS, "0:1, 1:2,", Ok("0:1, 1:2,")),
        (TOPIC, "topic", "retention.ms", " 5\n", Ok("5")),
        (BROKER, "", OVERRIDES, "127.0.0.1", Err(42)),
        (BROKER, "", OVERRIDES, " 127.0.0.1:5 ", Ok("127.0.0.1:5")),
    ];
    let found = cases.map(|(kind, name, key, value, _)| {
        match alter(&test, kind, name, &[(key, SET, Some(value))]).0 {
            0 => Ok(described(&test, kind, name, key).unwrap().0),
            code => Err(code),
        }
    });
    assert_eq!(found, cases.map(|(.., expected)| expected.map(str::to_owned)));
    test.create_topic("spaces", 1, &[("retention.ms", " 5 ")]);
    assert_eq!(described(&test, TOPIC, "spaces", "retention.ms"), config_entry("5", 1, false));
}

#[test]
fn a_list_of_throttled_replicas_may_be_as_long_as_a_response_can_hold() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let (key, list) = ("leader.replication.throttled.replicas", ["0:1"; 8192].join(","));
    assert_eq!(alter(&test, TOPIC, "topic", &[(key, SET, Some(&list))]), (0, String::new()));
    let too_long = format!("{key}: the value has 32771 bytes; the limit is 32767");
    assert_eq!(alter(&test, TOPIC, "topic", &[(key, APPEND, Some("1:1"))]), (40, too_long));
    let test = test.after_power_loss(1);
    assert_eq!(described(&test, TOPIC, "topic", key), config_entry(&list, 1, false));
}

#[test]
fn kafkas_dynamic_settings_without_effect_are_stored_and_described() {
    let test = BrokerTest::new();
    for (name, key, value, source) in [
        ("", "num.io.threads", "16", 3),
        ("", "unclean.leader.election.enable", "false", 3),
        ("1", "listener.name.plaintext.num.network.threads", "4", 2),
        ("1", "metric.reporters", "${env:PATH}", 2),
    ] {
        assert_eq!(alter(&test, BROKER, name, &[(key, SET, Some(value))]), (0, String::new()));
        assert_eq!(described(&test, BROKER, name, key), config_entry(value, source, false));
        assert_eq!(alter(&test, BROKER, name, &[(key, DELETE, None)]).0, 0);
        assert_eq!(described(&test, BROKER, name, key), None);
    }
    for (key, value, advice) in [
        ("num.io.threads", "many", "a whole number"),
        ("unclean.leader.election.enable", "true", "per topic"),
        ("config.providers", "env", "restart the broker"),
    ] {
        let (code, message) = alter(&test, BROKER, "", &[(key, SET, Some(value))]);
        assert!(code == 42 && message.contains(advice), "{code} {message}");
    }
}
