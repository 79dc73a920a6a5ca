//! Tests that large but valid requests are served in bounded time and memory.

use std::time::{Duration, Instant};

use kafka_protocol::{
    messages::{
        CreateTopicsRequest, DeleteGroupsRequest, DeleteTopicsRequest, DescribeConfigsRequest,
        GroupId, ListOffsetsRequest, MetadataRequest,
        create_topics_request::{CreatableTopic, CreatableTopicConfig},
        describe_configs_request::DescribeConfigsResource,
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        metadata_request::MetadataRequestTopic,
    },
    protocol::{Request, StrBytes},
};
use tidelog_testkit::check_speed;
use tidelog_tests::{
    batch::Batch,
    node::{Node, Options},
    wire::{Wire, produce_request, text, topic_name},
};

const MIB: u64 = 1024 * 1024;
const NAMES: usize = 50_000;
const CODECS: [&str; 5] = ["uncompressed", "gzip", "snappy", "lz4", "zstd"];
const PARTITIONS: i32 = 80;

#[test]
fn fifty_thousand_names_in_one_request_cost_little_time_and_memory() {
    let node = Node::start(Options::default());
    let mut wire = node.wire();
    assert_eq!(wire.create_topic("real", &[]).expect("a response"), 0);
    let idle = node.resident_bytes();
    let outcomes = [
        ("Metadata", timed_call(&mut wire, &metadata(), 12, |it| it.topics.len())),
        ("DeleteTopics", timed_call(&mut wire, &delete_topics(), 5, |it| it.responses.len())),
        ("ListOffsets", timed_call(&mut wire, &list_offsets(), 7, |it| it.topics.len())),
        ("DescribeConfigs", timed_call(&mut wire, &describe_configs(), 4, |it| it.results.len())),
    ];
    for (api, (results, took)) in outcomes {
        check_speed(&format!("{api} with {results} results"), took, Duration::from_secs(20));
    }
    assert_eq!(outcomes.map(|(_, (results, _))| results), [NAMES; 4]);
    let peak = node.peak_resident_bytes();
    eprintln!("idle {} MiB, peak {} MiB", idle / MIB, peak / MIB);
    assert!(peak < idle + 200 * MIB, "peak {} MiB", peak / MIB);
    node.wire().api_versions().expect("others are served");
}

#[test]
fn a_request_with_too_many_items_is_explained_in_the_log() {
    let node = Node::start(Options::default());
    let request =
        DeleteGroupsRequest::default().with_groups_names(vec![GroupId(text("group")); 100_001]);
    assert!(node.wire().call(&request, 1).is_err(), "the connection must be closed");
    node.wait_for_log("the DeleteGroups request has 100001 items");
}

#[test]
fn one_request_finds_records_by_time_in_many_partitions_before_and_after_a_restart() {
    let mut node = Node::start(Options::default());
    let now_ms = Batch::new(Vec::new()).timestamp_ms;
    for codec in CODECS {
        fill_topic(&mut node.wire(), codec, now_ms);
    }
    let check = |node: &Node| {
        for (timestamp, first_match) in [(now_ms, 0), (-3, 0), (now_ms + 50, 50)] {
            let wanted = ListOffsetsPartition::default().with_timestamp(timestamp);
            let wanted = (0..PARTITIONS).map(|index| wanted.clone().with_partition_index(index));
            let topic = ListOffsetsTopic::default().with_partitions(wanted.collect());
            let topics = CODECS.map(|codec| topic.clone().with_name(topic_name(codec)));
            let request = ListOffsetsRequest::default().with_replica_id((-1).into());
            let response = node.wire().call(&request.with_topics(topics.into()), 7);
            let found = response.expect("a response").topics.into_iter();
            let found = found.flat_map(|topic| topic.partitions);
            let found = Vec::from_iter(found.map(|it| (it.error_code, it.offset, it.timestamp)));
            let expected = (0..i64::from(PARTITIONS)).map(|index| match index >= first_match {
                true => (0, index % 7, now_ms + index),
                false => (0, -1, -1),
            });
            assert_eq!(found, Vec::from_iter(expected).repeat(CODECS.len()), "{timestamp}");
        }
    };
    check(&node);
    assert!(node.terminate().success());
    node.restart();
    check(&node);
}

/// Creates a topic with the name of its codec. Partition `n` has `n % 7` records before `now_ms`,
/// and then its latest one. Some batches are so large that they end a round of searches.
fn fill_topic(wire: &mut Wire, codec: &str, now_ms: i64) {
    let setting = CreatableTopicConfig::default().with_name(text("compression.type"));
    let topic = CreatableTopic::default()
        .with_name(topic_name(codec))
        .with_num_partitions(PARTITIONS)
        .with_replication_factor(1)
        .with_configs(vec![setting.with_value(Some(text(codec)))]);
    let create = CreateTopicsRequest::default().with_topics(vec![topic]).with_timeout_ms(30_000);
    assert_eq!(wire.call(&create, 7).expect("a response").topics[0].error_code, 0);

    let mut produce = produce_request(codec, Default::default(), -1);
    let template = produce.topic_data[0].partition_data.remove(0);
    for index in 0..PARTITIONS {
        let mut times_ms = vec![now_ms - 1; (index % 7) as usize];
        times_ms.push(now_ms + i64::from(index));
        let value = vec![0; if index % 10 == 0 { 100_000 } else { 10 }];
        let batch = Batch::new(vec![value; times_ms.len()]).encode_with(&times_ms);
        let data = template.clone().with_index(index).with_records(Some(batch.into()));
        produce.topic_data[0].partition_data.push(data);
    }
    let produced = wire.call(&produce, 9).expect("a response").responses.remove(0);
    assert!(produced.partition_responses.iter().all(|it| it.error_code == 0), "{produced:?}");
}

/// Sends `request` and returns the number of results and the elapsed time.
fn timed_call<R: Request>(
    wire: &mut Wire,
    request: &R,
    version: i16,
    count: impl Fn(&R::Response) -> usize,
) -> (usize, Duration) {
    let started = Instant::now();
    let results = count(&wire.call(request, version).expect("a response"));
    (results, started.elapsed())
}

fn names() -> impl Iterator<Item = String> {
    (0..NAMES).map(|number| format!("no-such-topic-{number}"))
}

fn metadata() -> MetadataRequest {
    let topics =
        names().map(|name| MetadataRequestTopic::default().with_name(Some(topic_name(&name))));
    let request = MetadataRequest::default().with_allow_auto_topic_creation(false);
    request.with_topics(Some(topics.collect()))
}

fn delete_topics() -> DeleteTopicsRequest {
    let names = names().map(|name| topic_name(&name));
    DeleteTopicsRequest::default().with_topic_names(names.collect()).with_timeout_ms(1_000)
}

fn list_offsets() -> ListOffsetsRequest {
    let topics = names().map(|name| {
        ListOffsetsTopic::default()
            .with_name(topic_name(&name))
            .with_partitions(vec![ListOffsetsPartition::default().with_timestamp(-1)])
    });
    let request = ListOffsetsRequest::default().with_replica_id((-1).into());
    request.with_topics(topics.collect())
}

fn describe_configs() -> DescribeConfigsRequest {
    let resources = names().map(|name| {
        DescribeConfigsResource::default()
            .with_resource_type(2)
            .with_resource_name(StrBytes::from_string(name))
            .with_configuration_keys(None)
    });
    DescribeConfigsRequest::default().with_resources(resources.collect())
}
