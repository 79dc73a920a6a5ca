//! librdkafka through confluent-kafka, and the clients that are written in Python: kafka-python and
//! aiokafka.

use std::process::Command;

use tidelog_tests::{
    external_programs::{python, root, run, tidelog, tool},
    node::{Node, Options},
};

use crate::{assert_passes, grouping_node, spilling_node};

#[test]
fn every_codec_acks_and_idempotence_round_trips() {
    let node = Node::start(Options::default());
    confluent(&node, "every_producer.py", &[]);
}

#[test]
fn records_are_found_by_offset_and_time_across_segments() {
    let node = Node::start(Options::default().small_bounds());
    confluent(&node, "segments_and_times.py", &["20000"]);
}

#[test]
fn records_are_found_again_by_offset_and_time_after_a_restart() {
    let mut node = Node::start(Options::default().small_bounds().expect_torn_tails());
    confluent(&node, "segments_and_times.py", &["20000"]);
    node.kill();
    node.restart();
    confluent(&node, "segments_and_times.py", &["20000", "--only-read"]);
}

#[test]
fn topics_are_created_described_deleted_and_created_again() {
    let node = Node::start(Options::default());
    confluent(&node, "topics.py", &[]);
}

#[test]
fn settings_records_and_partitions_of_a_topic_are_changed() {
    confluent(&spilling_node(), "changes.py", &[]);
}

#[test]
fn confluents_serializers_and_deserializers_agree_with_consume_and_produce() {
    let mut program = Command::new(tool("serializers/bin/python"));
    program.arg(root().join("tests/clients/python/serializers.py")).arg(tidelog());
    assert_passes(program, &Node::start(Options::default()));
}

#[test]
fn members_share_leave_die_and_come_back() {
    confluent(&grouping_node(), "groups.py", &[]);
}

#[test]
fn kafka_python_passes_the_basic_checks() {
    assert_passes(python("tests/clients/python/kafka_python_program.py"), &spilling_node());
}

#[test]
fn kafka_python_consumes_in_a_group() {
    assert_passes(python("tests/clients/python/kafka_python_groups.py"), &grouping_node());
}

#[test]
fn kafka_python_detects_the_broker_as_kafka_4_3() {
    let node = Node::start(Options::default());
    let mut program = python("tests/clients/python/kafka_python_version.py");
    program.arg(node.bootstrap());
    assert_eq!(run(program, ""), "4.3\n");
}

#[test]
fn aiokafka_passes_the_basic_checks() {
    assert_passes(python("tests/clients/python/aiokafka_program.py"), &spilling_node());
}

#[test]
fn aiokafka_consumes_in_a_group() {
    assert_passes(python("tests/clients/python/aiokafka_groups.py"), &grouping_node());
}

#[test]
fn the_checker_of_consumption_finds_planted_anomalies() {
    unittest("test_verify_consumption");
}

#[test]
fn the_tables_of_a_comparison_hold_for_brokers_that_collapse() {
    unittest("test_compare_tables");
}

#[test]
fn a_comparison_is_fair_and_the_readme_has_its_figures() {
    unittest("test_compare");
}

#[test]
fn a_comparison_publishes_only_three_undisturbed_rounds() {
    unittest("test_compare_publish");
}

#[test]
fn ci_rebuilds_a_changed_file_whatever_its_date() {
    unittest("test_update_checkout");
}

#[test]
fn the_test_scripts_hide_no_failure() {
    unittest("test_test_scripts");
}

#[test]
fn each_check_of_the_soak_can_fail() {
    unittest("test_soak");
    unittest("test_soak_ledger");
}

#[test]
fn each_check_of_the_fault_enumeration_can_fail() {
    unittest("test_enumeration");
}

#[test]
fn each_check_of_the_twin_runs_can_fail() {
    unittest("test_twin");
}

#[test]
#[ignore = "takes over a minute"]
fn quotas_hold_over_a_minute_and_no_consumer_leaves_its_group() {
    const BYTES_PER_SECOND: &str = "500000";
    let node = grouping_node();
    for topic in ["backlog", "throttled"] {
        assert_eq!(node.wire().create_topic(topic, &[]).unwrap(), 0);
    }
    for client_id in ["producer", "librdkafka", "kafka-python"] {
        let mut set = Command::new(tidelog());
        set.args(["quota", "set", "-b", &node.bootstrap(), "--client-id", client_id]);
        set.args(["--produce", BYTES_PER_SECOND, "--fetch", BYTES_PER_SECOND]);
        run(set, "");
    }
    confluent(&node, "quota_over_a_minute.py", &[BYTES_PER_SECOND]);
}

fn unittest(module: &str) {
    let mut command = std::process::Command::new(tool("python/bin/python"));
    command.args(["-m", "unittest", "-q", module]);
    command.current_dir(root().join("tests/clients/python")).env("PYTHONDONTWRITEBYTECODE", "1");
    run(command, "");
}

fn confluent(node: &Node, script: &str, arguments: &[&str]) {
    let mut command = python(&format!("tests/clients/python/{script}"));
    command.arg(node.bootstrap()).args(arguments);
    let output = run(command, "");
    assert!(output.ends_with("all good\n"), "{script}: {output}");
}
