//! Tests that large but valid requests are served in bounded time and memory.

use std::time::{Duration, Instant};

use kafka_protocol::{
    messages::{
        DeleteTopicsRequest, DescribeConfigsRequest, ListOffsetsRequest, MetadataRequest,
        describe_configs_request::DescribeConfigsResource,
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        metadata_request::MetadataRequestTopic,
    },
    protocol::{Request, StrBytes},
};
use tidelog_testkit::check_speed;
use tidelog_tests::{
    node::{Node, Options},
    wire::{Wire, topic_name},
};

const MIB: u64 = 1024 * 1024;
const NAMES: usize = 50_000;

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
