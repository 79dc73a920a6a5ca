//! Tests the metrics whose labels users choose: what they count, their limits, and when they go.

use bytes::Bytes;
use kafka_protocol::messages::ApiVersionsRequest;
use tidelog_tests::{
    batch::Batch,
    external_programs::wait_until,
    groups::{await_coordinator, commit},
    http,
    node::{NODE_TIMEOUT, Node, Options},
    wire::{Wire, fetch_request, text},
};

#[test]
fn topics_have_their_own_traffic_and_sizes_until_they_are_deleted() {
    let node = Node::start(Options::default());
    let mut wire = node.wire();
    for topic in ["busy", "idle"] {
        assert_eq!(wire.create_topic(topic, &[]).unwrap(), 0);
    }
    let bytes = batch(3).len();
    assert_eq!(wire.produce("busy", batch(3)).unwrap(), (0, 0));
    assert_ne!(wire.produce("busy", batch(3).slice(1..)).unwrap().0, 0);
    assert_ne!(wire.produce("unknown\"\n", batch(3)).unwrap().0, 0);
    for _ in 0..2 {
        assert_ne!(wire.fetch("busy", 99, 1000).unwrap().error_code, 0);
    }
    // A full fetch that creates a session, and an incremental one.
    let fetch = fetch_request("busy", 0, 1000);
    let session = wire.call(&fetch.clone().with_session_epoch(0), 11).unwrap().session_id;
    wire.call(&fetch.with_session_id(session).with_session_epoch(1), 11).unwrap();
    for (name, busy) in [
        ("produce_bytes_total", bytes),
        ("produce_records_total", 3),
        ("produce_errors_total", 1),
        ("fetch_bytes_total", 2 * bytes),
        ("fetch_errors_total", 2),
        ("size_bytes", bytes),
    ] {
        let expected = [format!("{{topic=\"busy\"}} {busy}"), "{topic=\"idle\"} 0".to_owned()];
        wait_for_series(&node, &format!("tidelog_topic_{name}"), &expected);
    }
    let size = |topic, bytes| format!("{{partition=\"0\",topic=\"{topic}\"}} {bytes}");
    wait_for_series(&node, "tidelog_partition_size_bytes", &[size("busy", bytes), size("idle", 0)]);

    assert_eq!(wire.delete_topic("busy").unwrap(), 0);
    wait_until("the topic's series go", NODE_TIMEOUT, || !page(&node).contains("\"busy\""));
}

#[test]
fn limits_keep_the_largest_and_a_gauge_counts_the_others() {
    let limits = ["topic.metrics.max", "partition.metrics.max", "group.lag.metrics.max"];
    let options = limits.iter().fold(Options::default(), |options, key| options.set(key, "1"));
    let node = Node::start(options.set("offsets.topic.num.partitions", "1"));
    let mut wire = node.wire();
    for (topic, records) in [("a", 1), ("b", 500), ("c", 2)] {
        assert_eq!(wire.create_topic(topic, &[]).unwrap(), 0);
        assert_eq!(wire.produce(topic, batch(records)).unwrap(), (0, 0));
    }
    await_coordinator(&mut wire, "a");
    assert_eq!(commit(&mut wire, "g", "b", 0).unwrap(), 0);
    let bytes = batch(500).len();
    for (name, series) in [
        ("topic_produce_records_total", "{topic=\"b\"} 500".to_owned()),
        ("topic_size_bytes", format!("{{topic=\"b\"}} {bytes}")),
        ("partition_size_bytes", format!("{{partition=\"0\",topic=\"b\"}} {bytes}")),
        ("group_lag_records", "{group=\"g\",partition=\"0\",topic=\"b\"} 500".to_owned()),
    ] {
        wait_for_series(&node, &format!("tidelog_{name}"), &[series]);
    }
    // The offsets topic is the fourth.
    let omitted = [
        ("client_connections", 0),
        ("group_lags", 1),
        ("partition_sizes", 3),
        ("topic_sizes", 3),
        ("topic_traffic", 3),
    ];
    let omitted = omitted.map(|(kind, count)| format!("{{kind=\"{kind}\"}} {count}"));
    wait_for_series(&node, "tidelog_metrics_omitted", &omitted);
}

#[test]
fn open_connections_are_counted_by_software_for_at_most_a_hundred_names() {
    const NAME: &str = "tidelog_client_connections";
    let node = Node::start(Options::default());
    let omitted = || node.metric("tidelog_metrics_omitted{kind=\"client_connections\"}").unwrap();
    let [mut unnamed, mut named_late] = [node.wire(), node.wire()];
    unnamed.api_versions().unwrap();
    named_late.api_versions().unwrap();
    let _kept = [
        name_software(name_software(named_late, "java"), "renamed"),
        name_software(node.wire(), "java"),
        name_software(node.wire(), &"x".repeat(1000)),
        name_software(node.wire(), "refused\"} 1\n"),
    ];
    let expected = [("java", "1.0", 2), ("unknown", "unknown", 2), (&"x".repeat(64), "1.0", 1)];
    let expected = expected.map(|(name, version, count)| {
        format!("{{software_name=\"{name}\",software_version=\"{version}\"}} {count}")
    });
    assert_eq!(series(&node, NAME), expected);

    let many = Vec::from_iter((0..110).map(|it| name_software(node.wire(), &format!("c{it}"))));
    assert_eq!((series(&node, NAME).len(), omitted()), (100, 13.0));
    drop(many);
    wait_for_series(&node, NAME, &expected);
    wait_until("no connection is omitted", NODE_TIMEOUT, || omitted() == 0.0);
}

fn name_software(mut wire: Wire, name: &str) -> Wire {
    let request = ApiVersionsRequest::default().with_client_software_name(text(name));
    wire.call(&request.with_client_software_version(text("1.0")), 3).expect("a response");
    wire
}

fn batch(records: usize) -> Bytes {
    Batch::new(vec![vec![7]; records]).encode().freeze()
}

fn page(node: &Node) -> String {
    http::get(node.admin_port(), "/metrics").expect("a response").1
}

/// Returns the labels and the value of each series of a metric.
fn series(node: &Node, name: &str) -> Vec<String> {
    page(node).lines().filter_map(|line| line.strip_prefix(name)).map(str::to_owned).collect()
}

fn wait_for_series(node: &Node, name: &str, expected: &[String]) {
    wait_until(&format!("{name} is {expected:?}"), NODE_TIMEOUT, || series(node, name) == expected);
}
