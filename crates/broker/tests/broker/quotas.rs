//! Tests of client quotas: their APIs, and what a client over its quota gets.

use tidelog_protocol::kafka_protocol::messages::{
    AlterClientQuotasRequest, CreateTopicsRequest, DeleteTopicsRequest,
    DescribeClientQuotasRequest, FetchRequest, TopicName,
    alter_client_quotas_request::{EntityData, EntryData, OpData},
    create_topics_request::CreatableTopic,
    describe_client_quotas_request::ComponentData,
};

use crate::{
    harness::{BrokerTest, decode, resolve, text},
    record_helpers::{Fetch, batch, batches, first, partition_of, produce, produce_request},
};

const UNSUPPORTED_VERSION: i16 = 35;
const INVALID_REQUEST: i16 = 42;
const THROTTLING_QUOTA_EXCEEDED: i16 = 89;

/// Sets or removes a quota of an entity such as `["user=a", "client-id"]`, in which a type alone is
/// its default.
pub fn set(test: &BrokerTest, entity: &[&str], key: &str, value: Option<f64>) {
    assert_eq!(alter(test, 1, entity, key, value), 0);
}

fn alter(test: &BrokerTest, version: i16, entity: &[&str], key: &str, value: Option<f64>) -> i16 {
    let component = |component: &&str| {
        let mut parts = component.split('=').map(text);
        let entity_type = parts.next().expect("a type");
        EntityData::default().with_entity_type(entity_type).with_entity_name(parts.next())
    };
    let op = OpData::default().with_key(text(key)).with_value(value.unwrap_or(0.0));
    let entry = EntryData::default()
        .with_entity(entity.iter().map(component).collect())
        .with_ops(vec![op.with_remove(value.is_none())]);
    let request = AlterClientQuotasRequest::default().with_entries(vec![entry]);
    test.call(version, &request).entries[0].error_code
}

/// Checks both quota APIs in one version.
pub fn check_api(test: &BrokerTest, version: i16) {
    assert_eq!(alter(test, version, &["ip"], "connection_creation_rate", Some(7.0)), 0);
    let request =
        DescribeClientQuotasRequest::default().with_components(vec![filter("ip", 1, None)]);
    let entries = test.call(version, &request).entries.expect("entries");
    assert_eq!(entries[0].values[0].value, 7.0, "v{version}");
}

fn filter(entity_type: &str, match_type: i8, name: Option<&str>) -> ComponentData {
    ComponentData::default()
        .with_entity_type(text(entity_type))
        .with_match_type(match_type)
        .with_match(name.map(text))
}

#[test]
fn quotas_survive_a_restart_and_are_found_by_filters() {
    let test = BrokerTest::new();
    let entities = [&["user=a"][..], &["user=a", "client-id"], &["user"], &["client-id=c"]];
    for (value, entity) in (1..).zip(entities) {
        set(&test, entity, "consumer_byte_rate", Some(f64::from(value)));
    }
    assert_eq!(alter(&test, 1, &["group=g"], "consumer_byte_rate", None), INVALID_REQUEST);
    let test = test.restart();
    let (exact, default, any) = (0, 1, 2);
    for (components, strict, expected) in [
        (vec![], false, Ok(vec![1, 2, 3, 4])),
        (vec![], true, Ok(vec![])),
        (vec![filter("user", exact, Some("a"))], false, Ok(vec![1, 2])),
        (vec![filter("user", exact, Some("a"))], true, Ok(vec![1])),
        (vec![filter("user", default, None)], false, Ok(vec![3])),
        (vec![filter("client-id", any, None)], false, Ok(vec![2, 4])),
        (vec![filter("user", any, None), filter("client-id", default, None)], true, Ok(vec![2])),
        (vec![filter("user", any, None), filter("ip", any, None)], false, Err(INVALID_REQUEST)),
        (vec![filter("user", any, None), filter("user", any, None)], false, Err(INVALID_REQUEST)),
        (vec![filter("user", exact, None)], false, Err(INVALID_REQUEST)),
        (vec![filter("user", default, Some("a"))], false, Err(INVALID_REQUEST)),
        (vec![filter("user", 3, None)], false, Err(INVALID_REQUEST)),
        (vec![filter("group", any, None)], false, Err(UNSUPPORTED_VERSION)),
    ] {
        let request =
            DescribeClientQuotasRequest::default().with_components(components).with_strict(strict);
        let response = test.call(1, &request);
        let found = response.entries.ok_or(response.error_code).map(|entries| {
            let mut values: Vec<i32> = entries.iter().map(|it| it.values[0].value as i32).collect();
            values.sort_unstable();
            values
        });
        assert_eq!(found, expected, "{request:?}");
    }
}

#[test]
fn a_producer_over_its_quota_is_acknowledged_with_a_throttle_time_until_the_quota_is_removed() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let request = produce_request("topic", -1, &[(0, batch(&[&"x".repeat(50_000)]))]);
    let send = || {
        let response = test.call(9, &request);
        assert_eq!(first(&response).error_code, 0);
        response.throttle_time_ms
    };
    set(&test, &["client-id=other"], "producer_byte_rate", Some(1.0));
    assert_eq!(send(), 0);
    set(&test, &["user=ANONYMOUS"], "producer_byte_rate", Some(1000.0));
    // 50 s of quota, less the burst of 3.7 s and the time that the request took.
    let throttle_time_ms = send();
    assert!((10_000..46_600).contains(&throttle_time_ms), "{throttle_time_ms}");
    set(&test, &["user=ANONYMOUS"], "producer_byte_rate", None);
    assert_eq!(send(), 0);
}

#[test]
fn a_consumer_over_its_quota_gets_no_records_and_its_session_continues_later() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    for _ in 0..2 {
        assert_eq!(produce(&test, "topic", batch(&[&"x".repeat(50_000)])).0, 0);
    }
    set(&test, &["client-id"], "consumer_byte_rate", Some(1000.0));
    let fetch = |offset| Fetch { offset, max_wait_ms: 60_000, ..Fetch::default() }.request();
    let response = test.call(12, &fetch(0).with_session_epoch(0));
    let (session_id, throttle_time_ms) = (response.session_id, response.throttle_time_ms);
    assert_eq!((throttle_time_ms, batches(&partition_of(response))), (5000, vec![(0, 1)]));

    let in_session = |request: FetchRequest, epoch| {
        let response =
            test.call(12, &request.with_session_id(session_id).with_session_epoch(epoch));
        let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        (response.error_code, response.throttle_time_ms, partitions.flat_map(batches).collect())
    };
    assert_eq!(in_session(fetch(1), 1), (0, 5000, vec![]));
    test.advance_ms(50_000);
    assert_eq!(in_session(fetch(1).with_topics(vec![]), 2), (0, 5000, vec![(1, 1)]));
}

#[test]
fn pipelined_fetches_share_one_quota() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    set(&test, &["client-id"], "consumer_byte_rate", Some(1000.0));
    let request = Fetch { max_wait_ms: 60_000, ..Fetch::default() }.request();
    let waiting = [(); 3].map(|()| test.send(12, &request));
    assert_eq!(produce(&test, "topic", batch(&[&"x".repeat(50_000)])).0, 0);
    let received = waiting.map(|handled| {
        let frame = resolve(handled).unwrap().unwrap();
        batches(&partition_of(decode::<FetchRequest>(12, frame))).len()
    });
    assert_eq!(received, [1, 0, 0]);
}

#[test]
fn created_and_deleted_partitions_count_against_the_mutation_quota() {
    let test = BrokerTest::new();
    set(&test, &["user"], "controller_mutation_rate", Some(0.01));
    let create = |version, name: &str| {
        let topic = CreatableTopic::default().with_name(TopicName(text(name)));
        let topic = topic.with_num_partitions(2).with_replication_factor(1);
        let request = CreateTopicsRequest::default().with_topics(vec![topic]);
        let response = test.call(version, &request.with_timeout_ms(60_000));
        (response.topics[0].error_code, (response.throttle_time_ms + 99_999) / 100_000)
    };
    let delete = |name: &str| {
        let request = DeleteTopicsRequest::default().with_topic_names(vec![TopicName(text(name))]);
        test.call(5, &request.with_timeout_ms(60_000)).responses[0].error_code
    };
    // Each partition takes 100 s of the quota.
    assert_eq!(create(7, "a"), (0, 2));
    assert_eq!(create(7, "b"), (THROTTLING_QUOTA_EXCEEDED, 2));
    assert_eq!(delete("a"), THROTTLING_QUOTA_EXCEEDED);
    assert_eq!(create(5, "b"), (0, 4), "an older client doesn't know the error");
    assert_eq!(test.metadata_of("automatic"), 3, "the topic is reported as unknown");
    test.advance_ms(400_000);
    assert_eq!(delete("a"), 0);
    assert_eq!(create(7, "c"), (THROTTLING_QUOTA_EXCEEDED, 2));
}
