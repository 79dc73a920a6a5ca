//! Tests a move from a busy Kafka into three nodes that are killed meanwhile.

use std::{collections::BTreeMap, process::Command};

use tidelog_tests::{
    apache_kafka::NEWEST_VERSION,
    external_programs::{PROGRAM_TIMEOUT, java, python, run, tool, wait_until},
    replica_comparison::{CompareMode, assert_agree},
    topics::{leader_of, wait_until_in_sync},
};

use super::{COMMITTED, Migration, Record, STATE, Servers, UNCOMMITTED, WORK, sorted, start_kafka};
use crate::{quick_groups, running::Running};

const LIBRARIES: [Library; 3] = [Library::Java, Library::Librdkafka, Library::FranzGo];
const VICTIMS: [Victim; 3] = [Victim::Controller, Victim::Leader, Victim::AllNodes];
/// The records that each group reads at the source, at least.
const READ_AT_SOURCE: usize = 150;

#[derive(Debug, Clone, Copy)]
enum Library {
    Java,
    Librdkafka,
    FranzGo,
}

#[derive(Debug, Clone, Copy)]
enum Victim {
    Controller,
    Leader,
    AllNodes,
}

#[test]
#[ignore = "slow"]
fn three_libraries_continue_exactly_after_a_move_during_which_nodes_are_killed() {
    let options = quick_groups().power_loss().expect_node_failures().expect_torn_tails();
    let mut migration = Migration::new(start_kafka(NEWEST_VERSION, "", &[]), options);
    let (old, new) = (migration.old.clone(), migration.new.clone());
    old.tidelog(&format!("topic create {WORK} --partitions 3"));
    old.tidelog(&format!(
        "topic create {STATE} --partitions 2 -c cleanup.policy=compact -c segment.ms=1000 \
         -c min.cleanable.dirty.ratio=0.01 -c delete.retention.ms=100"
    ));
    let load = Running::start(old.transactions("old"));
    let mut survivor = start_survivor(&migration);
    // The copy begins with gaps and with markers that have lost their record. Later tombstones
    // stay, because a mirror that misses one rightly differs from its source.
    wait_until_cleaned(&old);
    old.tidelog(&format!("topic alter {STATE} -c delete.retention.ms=86400000 --yes"));

    migration.cluster.restart();
    new.tidelog("mirror create kafka --yes");
    wait_until_in_sync(&migration.cluster, STATE, 3);
    let mut read = Vec::new();
    for (library, victim) in LIBRARIES.into_iter().zip(VICTIMS) {
        read.push(library.consume(&old, READ_AT_SOURCE));
        kill(&mut migration, victim);
    }
    wait_until_cleaned(&old);
    new.tidelog("mirror verify kafka");
    let written: usize = load.finish().trim().parse().expect("a number");
    new.tidelog("mirror verify kafka");
    migration.promote();

    migration.assert_copied(WORK);
    assert_compacted_copy(&migration);
    let mut expected = old.values();
    assert_eq!(expected.len(), written);
    assert!(expected.iter().all(|value| value.starts_with("committed")));
    new.tidelog("mirror verify kafka");

    migration.kafka = None;
    for library in LIBRARIES {
        let values = Vec::from_iter((0..10).map(|number| format!("{library:?} {number}")));
        run(library.producer(&new), &(values.join("\n") + "\n"));
        expected.extend(values);
    }
    let transactional: usize = run(new.transactions("new"), "").trim().parse().expect("a number");
    let all = new.values();
    let (committed, others): (Vec<_>, Vec<_>) =
        all.iter().cloned().partition(|value| value.starts_with("committed new"));
    assert_eq!((committed.len(), others), (transactional, sorted(expected)));

    for (library, mut read) in LIBRARIES.into_iter().zip(read) {
        assert!(read.len() < written, "{library:?} has left records at the source");
        read.extend(library.consume(&new, all.len() - read.len()));
        assert_eq!(sorted(read), all, "{library:?}");
    }
    let first = new.records(WORK, UNCOMMITTED).into_iter().filter(|it| it.partition == 0);
    let first = Vec::from_iter(first.map(|record| record.value));
    survivor.wait_for_lines(first.len());
    assert_eq!(Vec::from_iter(survivor.output().lines()), first);
    assert_agree(&mut migration.cluster, &[(WORK, CompareMode::Bytes)]);
}

/// Starts a Java consumer of one partition, which finds the new cluster when Kafka is gone. Its
/// position then has Kafka's leader epoch.
fn start_survivor(migration: &Migration) -> Running {
    let mut command = console_consumer(&format!("{},{}", migration.old.0, migration.new.0));
    command.args(["--partition", "0", "--offset", "earliest"]);
    let mut survivor = Running::start(command);
    survivor.wait_for_lines(1);
    survivor
}

/// Waits until Kafka has removed most of the records that the compacted topic has now.
fn wait_until_cleaned(old: &Servers) {
    let mut written = Vec::new();
    wait_until("the compacted topic has many old values", PROGRAM_TIMEOUT, || {
        written = old.records(STATE, UNCOMMITTED);
        written.len() >= 100
    });
    wait_until("Kafka has cleaned the compacted topic", PROGRAM_TIMEOUT, || {
        let left = old.records(STATE, UNCOMMITTED);
        left.iter().filter(|record| written.contains(record)).count() < written.len() / 4
    });
}

/// Kills and restarts nodes, and waits until the copy continues.
fn kill(migration: &mut Migration, victim: Victim) {
    let cluster = &mut migration.cluster;
    let node = match victim {
        Victim::Controller => Some(cluster.leader()),
        Victim::Leader => Some(leader_of(&cluster[1], STATE, 0)),
        Victim::AllNodes => None,
    };
    match node {
        Some(node) => cluster[node].kill(),
        None => cluster.kill(),
    }
    cluster.restart();
    for topic in [WORK, STATE] {
        wait_until_in_sync(cluster, topic, 3);
    }
    let count = migration.old.values().len();
    wait_until("the copy continues", PROGRAM_TIMEOUT, || migration.new.values().len() > count);
}

/// Both clusters compact on their own, so each may lack records that the other still has.
fn assert_compacted_copy(migration: &Migration) {
    let [old, new] = [&migration.old, &migration.new].map(|it| it.records(STATE, COMMITTED));
    let by_offset = BTreeMap::from_iter(old.iter().map(|it| ((it.partition, it.offset), it)));
    for record in &new {
        assert!(!record.value.starts_with("aborted"), "{record:?}");
        let source = by_offset.get(&(record.partition, record.offset));
        assert!(source.is_none_or(|source| *source == record), "{source:?} and {record:?}");
    }
    let last = |records: &[Record]| {
        BTreeMap::from_iter(records.iter().map(|record| (record.key.clone(), record.clone())))
    };
    assert_eq!(last(&new), last(&old));
}

impl Library {
    /// Reads at least so many committed values in the library's own group, and commits them.
    fn consume(self, servers: &Servers, count: usize) -> Vec<String> {
        let output = match self {
            Library::Java => {
                let mut command = console_consumer(&servers.0);
                command.args(["--group", "java", "--from-beginning", "--isolation-level"]);
                command.args([COMMITTED, "--max-messages", &count.to_string()]);
                run(command, "")
            }
            Library::Librdkafka => {
                let mut command = python("tests/clients/python/worker.py");
                command.args([&servers.0, "consumer", "1"]);
                let mut worker = Running::start(command);
                worker.wait_for_lines(count);
                worker.finish()
            }
            Library::FranzGo => {
                let mut command = Command::new(tool("go/franz-reader"));
                command.args([&servers.0, WORK, &count.to_string(), "franz"]);
                run(command, "")
            }
        };
        output.lines().map(str::to_owned).collect()
    }

    /// Returns an idempotent producer that writes the lines of its input.
    fn producer(self, servers: &Servers) -> Command {
        match self {
            Library::Java => {
                let mut command = java("java", "org.apache.kafka.tools.ConsoleProducer");
                command.args(["--bootstrap-server", &servers.0, "--topic", WORK]);
                command.args(["--command-property", "enable.idempotence=true"]);
                command
            }
            Library::Librdkafka => servers.producer(WORK),
            Library::FranzGo => {
                let mut command = Command::new(tool("go/franz-writer"));
                command.args([&servers.0, WORK]);
                command
            }
        }
    }
}

fn console_consumer(servers: &str) -> Command {
    let mut command = java("java", "org.apache.kafka.tools.consumer.ConsoleConsumer");
    command.args(["--bootstrap-server", servers, "--topic", WORK]);
    command
}
