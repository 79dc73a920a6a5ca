//! Tests that applications with offsets in their own state move from Kafka with exact results.
//!
//! As in `exactly_once.rs`, each key of the input has the values 1, 2, 3 and so on, and the
//! committed output must equal the input.

use std::{collections::BTreeMap, fs};

use tempfile::TempDir;
use tidelog_tests::{
    apache_kafka::NEWEST_VERSION,
    external_programs::{PROGRAM_TIMEOUT, java, run, wait_until},
};

use super::{COMMITTED, Migration, Servers, UNCOMMITTED, start_kafka};
use crate::{quick_groups, running::Running};

const INPUT: &str = "input";
const OUTPUT: &str = "copy.input";
const KEYS: usize = 25;
const ROUND_RECORDS: usize = 500;

#[test]
#[ignore = "slow"]
fn kafka_streams_continues_with_its_state_directory() {
    let mut job = Job::start();
    // If its commits take longer than their interval, Streams processes only a few records in each.
    let settings = job.dir.path().join("streams.properties");
    fs::write(&settings, "commit.interval.ms=1000").expect("a writable folder");
    let settings = [settings.to_str().expect("UTF-8")];
    let mut streams = job.application("streams", "StreamsCounter", &settings);
    for _ in 0..2 {
        job.process_a_round(&mut streams, COMMITTED);
    }
    streams.terminate();
    job.cut_over();

    let mut streams = job.application("streams", "StreamsCounter", &settings);
    job.process_a_round(&mut streams, COMMITTED);
    let log = streams.log();
    let restores = Vec::from_iter(log.lines().filter(|it| it.contains("Finished restoring")));
    assert!(restores.len() >= 3, "each partition has a store");
    assert!(restores.iter().all(|it| it.contains("total number of 0 records")), "{restores:#?}");
}

#[test]
#[ignore = "slow"]
fn flink_continues_from_a_checkpoint_without_a_transaction() {
    let mut job = Job::start();
    let mut flink = job.application("flink", "FlinkCopier", &[]);
    job.process_a_round(&mut flink, COMMITTED);
    let checkpoints = || flink.log().matches("Completed checkpoint").count();
    let committed_by = checkpoints();
    wait_until("an idle checkpoint", PROGRAM_TIMEOUT, || checkpoints() >= committed_by + 2);
    drop(flink);
    job.cut_over();

    let mut flink = job.application("flink", "FlinkCopier", &[]);
    job.process_a_round(&mut flink, COMMITTED);
}

/// Only Kafka knows the transaction, so the restored sink can't commit it a second time.
#[test]
#[ignore = "slow"]
fn flink_continues_from_a_savepoint_with_a_transaction_only_without_the_sinks_state() {
    let mut job = Job::start();
    let settings = ["savepoint=true", "execution.checkpointing.interval=1h"];
    let mut flink = job.application("flink", "FlinkCopier", &settings);
    job.process_a_round(&mut flink, UNCOMMITTED);
    flink.finish();
    job.cut_over();

    let flink = job.application("flink", "FlinkCopier", &[]);
    wait_until("the job restarts again and again", PROGRAM_TIMEOUT, || {
        let log = flink.log();
        assert!(!log.contains("Completed checkpoint"), "the job runs");
        log.matches("RUNNING to RESTARTING").count() >= 3
    });
    assert!(flink.log().contains("InvalidPidMappingException"));
    drop(flink);

    let settings = ["sink.uid=moved", "execution.state-recovery.ignore-unclaimed-state=true"];
    let mut flink = job.application("flink", "FlinkCopier", &settings);
    job.process_a_round(&mut flink, COMMITTED);
}

/// The clusters, and an application's input and state.
struct Job {
    migration: Migration,
    /// The cluster that the clients use.
    servers: Servers,
    dir: TempDir,
    written: usize,
}

impl Job {
    fn start() -> Job {
        let mut migration = Migration::new(start_kafka(NEWEST_VERSION, "", &[]), quick_groups());
        migration.cluster.restart();
        migration.old.tidelog(&format!("topic create {INPUT} {OUTPUT} --partitions 3"));
        migration.new.tidelog("mirror create kafka --yes");
        let (servers, dir) = (migration.old.clone(), TempDir::new().expect("a temporary folder"));
        Job { migration, servers, dir, written: 0 }
    }

    fn application(&self, jars: &str, class: &str, arguments: &[&str]) -> Running {
        let mut command = java(jars, class);
        command.arg(&self.servers.0).arg(self.dir.path().join("state")).args(arguments);
        Running::start(command)
    }

    /// Leaves input that the stopped application has not read, and moves to Tidelog.
    fn cut_over(&mut self) {
        self.feed();
        self.migration.promote();
        self.migration.new.tidelog("mirror verify kafka");
        self.migration.kafka = None;
        self.servers = self.migration.new.clone();
    }

    /// Writes more input, and waits until the output equals all input.
    fn process_a_round(&mut self, application: &mut Running, isolation: &str) {
        self.feed();
        wait_until("all input is processed", PROGRAM_TIMEOUT, || {
            application.assert_running();
            let mut counts = BTreeMap::new();
            for record in self.servers.records(OUTPUT, isolation) {
                let count = counts.entry(record.key.clone()).or_insert(0_usize);
                *count += 1;
                assert_eq!(record.value, count.to_string(), "{record:?}");
            }
            counts.values().sum::<usize>() == self.written
        });
    }

    fn feed(&mut self) {
        let numbers = self.written..self.written + ROUND_RECORDS;
        let lines: String = numbers.map(|n| format!("{} {}\n", n % KEYS, n / KEYS + 1)).collect();
        let mut kcat = self.servers.producer(INPUT);
        kcat.args(["-K", " "]);
        run(kcat, &lines);
        self.written += ROUND_RECORDS;
    }
}
