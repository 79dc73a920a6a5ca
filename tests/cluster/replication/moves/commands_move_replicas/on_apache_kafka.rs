//! Runs the commands that move replicas against three brokers of Apache Kafka.

use kafka_protocol::messages::{
    DescribeConfigsRequest, describe_configs_request::DescribeConfigsResource,
};
use serde_json::json;
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    apache_kafka::ApacheKafka,
    external_programs::{PROGRAM_TIMEOUT, wait_until},
    topics::{Partition, partitions_by},
    wire::{Wire, text},
};

use super::{Cli, replicas_by_node};

const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const THROTTLED_REPLICAS: &str = "leader.replication.throttled.replicas";
const THROTTLED_RATE: &str = "leader.replication.throttled.rate";
const CORDONED: &str = "cordoned.log.dirs";

#[test]
#[ignore = "needs Apache Kafka"]
fn the_commands_move_the_replicas_of_apache_kafka() {
    let settings = [("log.cleaner.dedupe.buffer.size", "2097152".to_owned())];
    let first = ApacheKafka::start("", &settings);
    let cli = Cli(format!("127.0.0.1:{}", first.port()));
    cli.ok("topic create orders --partitions 3");
    cli.ok("topic create other --partitions 3");
    // Kafka's throttle lets a fetch pass every 11 s.
    cli.fill("orders", 3, 128);
    let _second = first.add_broker(2, &settings);
    let third = first.add_broker(3, &settings);
    wait_until("three brokers run", PROGRAM_TIMEOUT, || {
        cli.ok("cluster rebalance --dry-run").matches(" up ").count() == 3
    });

    only_the_own_throttle_is_removed(&first, &cli);
    cli.ok("cluster rebalance --yes --throttle 1GB");
    let all = || [topic(&first, "orders"), topic(&first, "other")].concat();
    assert_eq!(replicas_by_node(&all()), [3, 3, 3, 0]);
    assert!(all().iter().all(|it| it.leader == Some(it.replicas[0])), "{:?}", all());
    wait_for_setting(&first, (BROKER, ""), THROTTLED_RATE, "");

    assert!(cli.ok("cluster remove 3 --yes").contains("node 3 has no replicas. Stop it"));
    assert_eq!(replicas_by_node(&all())[2], 0);
    wait_for_setting(&third, (BROKER, "3"), CORDONED, "*");
    cli.ok("cluster remove 3 --cancel --yes");
    wait_for_setting(&third, (BROKER, "3"), CORDONED, "");

    drop(third);
    assert!(cli.ok("cluster remove 3 --yes --timeout 2m").contains("removed node 3"));
    wait_until("broker 3 is unregistered", PROGRAM_TIMEOUT, || {
        !cli.ok("cluster rebalance --dry-run").contains("down")
    });
    cli.fails("cluster remove 3 --yes", 3, "its nodes are 1, 2");
    assert_eq!(cli.ok(r"consume orders --format %o\n").lines().count(), 3 * 128);
}

fn only_the_own_throttle_is_removed(kafka: &ApacheKafka, cli: &Cli) {
    cli.ok("topic alter orders --replicas 2 --yes --throttle 1KB --no-wait");
    wait_until("the throttle is listed", PROGRAM_TIMEOUT, || {
        cli.moves()["throttle_bytes_per_second"] == 1000
    });
    assert_eq!(cli.moves()["moves"].as_array().map(Vec::len), Some(3));
    cli.ok("cluster moves --throttle 1GB");
    let foreign = |value| {
        let code =
            alter(&mut wire(kafka), ConfigResource::Topic("other"), THROTTLED_REPLICAS, value);
        assert_eq!(code, 0);
        wait_for_setting(kafka, (TOPIC, "other"), THROTTLED_REPLICAS, value.unwrap_or_default());
    };
    foreign(Some("0:1"));
    wait_until("the moves end", PROGRAM_TIMEOUT, || cli.moves()["moves"] == json!([]));
    wait_for_setting(kafka, (BROKER, ""), THROTTLED_RATE, "");
    wait_for_setting(kafka, (TOPIC, "orders"), THROTTLED_REPLICAS, "");
    cli.fails("cluster rebalance --yes --throttle 1GB", 1, "of topic other");
    foreign(None);
}

fn wire(kafka: &ApacheKafka) -> Wire {
    Wire::connect(kafka.port()).expect("Kafka runs")
}

fn topic(kafka: &ApacheKafka, name: &str) -> Vec<Partition> {
    partitions_by(&mut wire(kafka), name).expect("Kafka has the topic")
}

/// Waits until a setting has this value. One that isn't set counts as empty.
fn wait_for_setting(kafka: &ApacheKafka, (kind, name): (i8, &str), key: &str, expected: &str) {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(kind)
        .with_resource_name(text(name))
        .with_configuration_keys(Some(vec![text(key)]));
    let (mut wire, request) =
        (wire(kafka), DescribeConfigsRequest::default().with_resources(vec![resource]));
    wait_until(&format!("{key} of {name:?} is {expected:?}"), PROGRAM_TIMEOUT, || {
        let result = wire.call(&request, 4).expect("a response").results.remove(0);
        assert_eq!(result.error_code, 0);
        result.configs.first().and_then(|it| it.value.as_deref()).unwrap_or_default() == expected
    });
}
