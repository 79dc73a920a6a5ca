//! Tests that the groups of clients which commit unusual leader epochs continue exactly.

use std::{ops::Range, process::Command};

use tidelog_tests::{
    apache_kafka::NEWEST_VERSION,
    external_programs::{python, run, tool},
};

use super::{COMMITTED, Migration, Servers, WORK, start_kafka};
use crate::{kafkajs::kafkajs, quick_groups};

/// Lets each library's group, and sarama's exactly-once copier, read these values.
fn read(servers: &Servers, values: Range<usize>) {
    let (sarama, count) = (|| Command::new(tool("go/sarama-reader")), values.len().to_string());
    for (group, mut command, output) in [
        ("sarama", sarama(), None),
        ("copier", sarama(), Some("copies")),
        ("kafkajs", kafkajs("reader.js"), None),
        ("kafka-python", python("tests/clients/python/kafka_python_reader.py"), None),
    ] {
        command.args([&servers.0, group, &count]).args(output);
        assert_eq!(run(command, ""), lines(values.clone()), "{group}");
    }
}

fn lines(values: Range<usize>) -> String {
    values.map(|value| format!("{value}\n")).collect()
}

#[test]
#[ignore = "slow"]
fn sarama_kafkajs_and_kafka_python_continue_exactly_through_two_restarts() {
    let mut migration = Migration::new(start_kafka(NEWEST_VERSION, "", &[]), quick_groups());
    let (old, new) = (migration.old.clone(), migration.new.clone());
    migration.cluster.restart();
    old.tidelog(&format!("topic create {WORK} copies --partitions 1"));
    run(old.producer(WORK), &lines(0..15));
    new.tidelog("mirror create kafka --yes");
    read(&old, 0..10);
    new.tidelog("mirror verify kafka --group sarama");
    assert!(migration.promote().contains("4 groups: copier, kafka-python, kafkajs, sarama"));

    run(new.producer(WORK), &lines(15..40));
    read(&new, 10..20);
    read(&new, 20..30);
    new.tidelog("mirror verify kafka");
    new.tidelog("mirror delete kafka --yes");
    read(&new, 30..40);
    let copies = new.records("copies", COMMITTED).into_iter().map(|record| record.value + "\n");
    assert_eq!(copies.collect::<String>(), lines(0..40));
}
