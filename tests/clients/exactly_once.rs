//! Tests that stock clients and applications process every record exactly once, while nodes and
//! the programs themselves are killed.
//!
//! Each program reads `input`, where every key has the values 1, 2, 3 and so on. It writes either a
//! copy of each record or the running count of its key, so its output must equal its input.

use std::{
    collections::BTreeMap,
    fs::File,
    process::{Child, Command, Stdio},
};

use serde_json::Value;
use tempfile::TempDir;
use tidelog_tests::{
    cluster::Cluster,
    external_programs::{PROGRAM_TIMEOUT, java, on_path, python, root, run, tool, wait_until},
    failure_report::show_file_if_failing,
    machine::expect_jvms,
    mirror::Commands,
    node::{Node, Options},
    replica_comparison::{CompareMode, assert_agree},
    status::{assert_no_group_misses_records, run_line},
    topics::{NewTopic, leader_of, wait_until_in_sync},
    wire::Wire,
};

use crate::running::Running;

const INPUT: &str = "input";
/// The name that MirrorMaker 2 gives a copy of [`INPUT`]. All programs use it.
const OUTPUT: &str = "copy.input";
const STATE: &str = "__transaction_state";
const OFFSETS: &str = "__consumer_offsets";
const KEYS: usize = 25;
/// The records that are written before each fault, and after the last one.
const ROUND_RECORDS: usize = 12_500;

/// What is killed in one round.
#[derive(Debug, Clone, Copy)]
enum Victim {
    Program,
    LeaderOf(&'static str),
    Controller,
}

/// With the last round, which has no fault, a program processes 100,000 records.
const VICTIMS: [Victim; 7] = [
    Victim::LeaderOf(STATE),
    Victim::Program,
    Victim::LeaderOf(OUTPUT),
    Victim::LeaderOf(OFFSETS),
    Victim::Program,
    Victim::Controller,
    Victim::LeaderOf(STATE),
];

#[test]
#[ignore = "slow, or needs the applications"]
fn java_4_copies_exactly_once() {
    on_three_nodes(|| java("java", "clients.Copier"));
}

#[test]
fn librdkafka_copies_exactly_once() {
    on_three_nodes(|| python("tests/clients/python/copier.py"));
}

#[test]
#[ignore = "slow, or needs the applications"]
fn franz_go_copies_exactly_once() {
    on_three_nodes(|| Command::new(tool("go/franz-copier")));
}

#[test]
#[ignore = "slow"]
fn kafka_streams_counts_exactly_once() {
    expect_jvms(1);
    on_three_nodes(|| java("streams", "StreamsCounter"));
}

#[test]
#[ignore = "slow, or needs the applications"]
fn java_4_copies_exactly_once_with_the_consumer_protocol() {
    on_three_nodes(|| {
        let mut command = java("java", "clients.Copier");
        command.env("GROUP_PROTOCOL", "consumer");
        command
    });
}

#[test]
#[ignore = "slow, or needs the applications"]
fn java_3_copies_exactly_once() {
    on_three_nodes(|| java("java-3", "clients.Copier"));
}

#[test]
#[ignore = "slow, or needs the applications"]
fn java_4_copies_exactly_once_on_one_node() {
    on_one_node(|| java("java", "clients.Copier"));
}

#[test]
#[ignore = "slow, or needs the applications"]
fn kafka_streams_counts_exactly_once_on_one_node() {
    on_one_node(|| java("streams", "StreamsCounter"));
}

#[test]
#[ignore = "slow, or needs the applications"]
fn a_connect_source_copies_exactly_once() {
    on_both(|| java("connect", "ConnectCopier"));
}

#[test]
#[ignore = "slow, or needs the applications"]
fn flinks_sink_copies_exactly_once() {
    on_both(|| java("flink", "FlinkCopier"));
}

#[test]
#[ignore = "slow, or needs the applications"]
fn flinks_checkpoints_outlast_the_smallest_memory_for_transactional_ids() {
    /// At least the ids that fit into 1 MiB, at about 400 bytes each.
    const IDS_THAT_FIT: f64 = 2_400.0;
    /// Long enough for a restart of the job, and short enough for its recent ids to fit.
    const TIMEOUT_MS: &str = "40000";
    expect_jvms(1);
    let node = Node::start(
        options()
            .set("transaction.memory.max.bytes", "1048576")
            .set("transaction.state.log.num.partitions", "5")
            .set("transaction.max.timeout.ms", TIMEOUT_MS),
    );
    NewTopic::new("quiet", 1, 1).create(&node);
    let mut quiet = python("tests/clients/python/quiet_producer.py");
    quiet.arg(node.bootstrap());
    let mut quiet = Running::start(quiet);
    quiet.wait_for_lines(1);

    let flink = || {
        let mut command = java("flink", "FlinkCopier");
        command.env("SUBTASKS", "4").env("CHECKPOINT_INTERVAL", "100 ms");
        command.env("TIMEOUT_MS", TIMEOUT_MS);
        command
    };
    let mut job = Job::start(flink, &node, vec![node.port()]);
    let metric = |name| node.metric(name).expect("a metric");
    for quarters in 1..=12 {
        job.feed_until_busy();
        wait_until("the job takes more ids", PROGRAM_TIMEOUT, || {
            job.assert_running();
            let evicted = metric("tidelog_transaction_evictions_total");
            evicted + metric("tidelog_transactional_ids")
                >= IDS_THAT_FIT * f64::from(quarters) / 4.0
        });
    }
    job.feed_until_busy();
    job.restart_program();
    job.finish();
    assert_eq!(metric("tidelog_transaction_memory_refusals_total"), 0.0);
    assert_eq!(quiet.finish(), "committed\ncommitted\n");
}

#[test]
#[ignore = "slow, or needs the applications"]
fn spring_kafka_copies_exactly_once() {
    on_both(|| java("spring", "SpringCopier"));
}

#[test]
#[ignore = "slow, or needs the applications"]
fn quix_streams_copies_exactly_once() {
    on_both(|| {
        let mut command = Command::new(tool("quix/bin/python"));
        command.arg(root().join("tests/clients/applications/quix_copier.py"));
        command
    });
}

#[test]
#[ignore = "slow, or needs the applications"]
fn three_instances_of_a_streams_group_join_exactly_once_between_two_runs_as_a_classic_group() {
    expect_jvms(3);
    let options = options()
        .set("group.streams.session.timeout.ms", "10000")
        .set("group.streams.num.standby.replicas", "1");
    let mut cluster = Cluster::start(3, options.expect_node_failures());
    let ports = cluster.numbers().map(|node| cluster[node].port()).collect();
    let mut job = Job::start(|| joiner("classic"), &cluster[1], ports);
    job.feed_until_busy();

    job.change_protocol(|| joiner("streams"));
    let [mut second, mut third] = ["second", "third"].map(|name| job.start_instance(name));
    job.wait_for_standbys(3);
    for victim in [Victim::LeaderOf(OFFSETS), Victim::Program, Victim::LeaderOf(OUTPUT)] {
        job.feed_and_kill(&mut cluster, victim);
    }
    job.feed_until_busy();
    third.assert_running();
    drop(third); // for good, so that standbys take over
    job.wait_for_standbys(2);
    job.wait_for_all_output();
    second.assert_running();
    drop(second);

    job.change_protocol(|| joiner("classic"));
    job.wait_for_joiners(|group| group["type"] == "classic");
    job.finish();
}

fn joiner(protocol: &str) -> Command {
    let mut command = java("streams", "StreamsJoiner");
    command.env("GROUP_PROTOCOL", protocol);
    command
}

fn on_both(command: fn() -> Command) {
    on_three_nodes(command);
    on_one_node(command);
}

fn on_three_nodes(command: fn() -> Command) {
    let mut cluster = Cluster::start(3, options().expect_node_failures());
    let ports = cluster.numbers().map(|node| cluster[node].port()).collect();
    let mut job = Job::start(command, &cluster[1], ports);
    for victim in VICTIMS {
        job.feed_and_kill(&mut cluster, victim);
    }
    job.finish();
    assert_input_is_read(&[&cluster[1], &cluster[2], &cluster[3]]);
    assert_agree(&mut cluster, &[(OUTPUT, CompareMode::Bytes)]);
}

fn on_one_node(command: fn() -> Command) {
    let mut node = Node::start(options());
    let mut job = Job::start(command, &node, vec![node.port()]);
    for _ in 0..2 {
        job.feed_until_busy();
        node.kill();
        node.restart();
        job.feed_until_busy();
        job.restart_program();
    }
    job.finish();
    assert_input_is_read(&[&node]);
}

/// Deletes the input, which must raise no alarm about the program's group.
fn assert_input_is_read(nodes: &[&Node]) {
    let trim = format!("tidelog topic trim {INPUT} --before end --yes -b {}", nodes[0].bootstrap());
    assert_eq!(run_line(&trim).0, 0);
    assert_no_group_misses_records(nodes);
}

/// Returns options with one coordinator of each kind, and with frequent compaction.
fn options() -> Options {
    Options::default()
        .set("group.initial.rebalance.delay.ms", "0")
        .set("group.consumer.session.timeout.ms", "6000")
        .set("offsets.topic.num.partitions", "1")
        .set("offsets.topic.segment.bytes", "16384")
        .set("transaction.state.log.num.partitions", "1")
        .set("transaction.state.log.segment.bytes", "16384")
        .set("log.cleaner.backoff.ms", "500")
        .expect_torn_tails()
}

/// A running program with its input. It gets the bootstrap servers and a folder for its state.
struct Job {
    command: fn() -> Command,
    ports: Vec<u16>,
    bootstrap: String,
    dir: TempDir,
    program: Option<Child>,
    written: usize,
}

impl Job {
    fn start(command: fn() -> Command, node: &Node, ports: Vec<u16>) -> Job {
        NewTopic::new(INPUT, 3, ports.len()).create(node);
        NewTopic::new(OUTPUT, 3, ports.len()).create(node);
        let addresses: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let (bootstrap, dir) = (addresses.join(","), TempDir::new().expect("a temporary folder"));
        let mut job = Job { command, ports, bootstrap, dir, program: None, written: 0 };
        job.restart_program();
        job
    }

    fn feed_and_kill(&mut self, cluster: &mut Cluster, victim: Victim) {
        self.feed_until_busy();
        let node = match victim {
            Victim::Program => return self.restart_program(),
            Victim::LeaderOf(topic) => leader_of(&cluster[1], topic, 0),
            Victim::Controller => cluster.leader(),
        };
        cluster[node].kill();
        cluster.restart();
        for topic in [INPUT, OUTPUT, STATE, OFFSETS] {
            wait_until_in_sync(cluster, topic, 3);
        }
    }

    /// Starts another instance of the program, with a state folder of this name.
    fn start_instance(&self, name: &str) -> Running {
        let mut command = (self.command)();
        command.arg(&self.bootstrap).arg(self.dir.path().join(name));
        Running::start(command)
    }

    /// Replaces the program once it has committed all input, and its group is empty.
    fn change_protocol(&mut self, command: fn() -> Command) {
        self.wait_for_all_output();
        self.kill_program();
        self.wait_for_joiners(|group| group["state"] == "Empty");
        self.command = command;
        self.restart_program();
    }

    /// Waits until all nine tasks are active, and the six with state have a standby.
    fn wait_for_standbys(&self, instances: usize) {
        self.wait_for_joiners(|group| {
            let members = group["members"].as_array().expect("members");
            let tasks = ["active_tasks", "standby_tasks"]
                .map(|role| members.iter().filter_map(|it| it[role].as_array()).flatten().count());
            group["state"] == "Stable" && members.len() == instances && tasks == [9, 6]
        });
    }

    fn wait_for_joiners(&self, condition: impl Fn(&Value) -> bool) {
        Commands(self.bootstrap.clone())
            .wait_for("tidelog group describe joiner -o json", |text| {
                serde_json::from_str::<Value>(text).is_ok_and(|groups| condition(&groups[0]))
            });
    }

    fn restart_program(&mut self) {
        self.kill_program();
        let log = File::options().create(true).append(true).open(self.dir.path().join("log"));
        let (mut command, log) = ((self.command)(), log.expect("a log file"));
        command.arg(&self.bootstrap).arg(self.dir.path().join("state"));
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("another descriptor"))
            .stderr(log);
        self.program = Some(command.spawn().expect("the program starts"));
    }

    fn kill_program(&mut self) {
        if let Some(mut program) = self.program.take() {
            let _ = program.kill(); // it may have failed already
            program.wait().expect("a child process");
        }
    }

    fn assert_running(&mut self) {
        let status = self.program.as_mut().expect("a program").try_wait().expect("a child process");
        assert_eq!(status, None, "the program has ended");
    }

    /// Writes a round of input, and returns when the program is in the middle of processing.
    fn feed_until_busy(&mut self) {
        let mut wires: Vec<_> =
            self.ports.iter().map(|port| Wire::connect(*port).expect("a running node")).collect();
        let mut first_end = None;
        wait_until("the output has a leader", PROGRAM_TIMEOUT, || {
            first_end = output_end(&mut wires);
            first_end.is_some()
        });
        self.feed();
        // A partition gets about a third of the round.
        let busy_at =
            first_end.map(|end| end + i64::try_from(ROUND_RECORDS / 10).expect("a small number"));
        wait_until("the program writes output", PROGRAM_TIMEOUT, || {
            self.assert_running();
            output_end(&mut wires) >= busy_at
        });
    }

    fn feed(&mut self) {
        let numbers = self.written..self.written + ROUND_RECORDS;
        let lines: String = numbers.map(|n| format!("{} {}\n", n % KEYS, n / KEYS + 1)).collect();
        let mut kcat = self.kcat(["-P", "-t", INPUT]);
        kcat.args(["-K", " ", "-X", "enable.idempotence=true", "-X", "batch.num.messages=500"]);
        run(kcat, &lines);
        self.written += ROUND_RECORDS;
    }

    /// Writes the last round, and waits until the committed output equals the input.
    fn finish(mut self) {
        self.feed();
        self.wait_for_all_output();
        self.kill_program();
        assert_eq!(self.checked_output_records(), self.written);
    }

    fn wait_for_all_output(&mut self) {
        wait_until("all input is processed", PROGRAM_TIMEOUT, || {
            self.assert_running();
            self.checked_output_records() == self.written
        });
    }

    /// Reads all committed output, and asserts that no key has a gap or a repetition.
    fn checked_output_records(&self) -> usize {
        let mut kcat = self.kcat(["-C", "-t", OUTPUT]);
        kcat.args(["-e", "-f", "%k %s\n", "-X", "isolation.level=read_committed"]);
        let mut counts = BTreeMap::new();
        let output = run(kcat, "");
        for line in output.lines() {
            let (key, value) = line.split_once(' ').expect("a key and a value");
            let count = counts.entry(key).or_insert(0_usize);
            *count += 1;
            assert_eq!(value, count.to_string(), "the next value of key {key}");
        }
        counts.values().sum()
    }

    fn kcat(&self, mode: [&str; 3]) -> Command {
        let mut kcat = on_path("kcat");
        kcat.args(["-b", &self.bootstrap]).args(mode);
        kcat
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.kill_program();
        show_file_if_failing("the application", &self.dir.path().join("log"));
    }
}

/// Returns the high watermark of the output's first partition, which counts open transactions.
fn output_end(wires: &mut [Wire]) -> Option<i64> {
    wires.iter_mut().find_map(|wire| match wire.list_offset(OUTPUT, -1) {
        Ok((0, offset)) => Some(offset),
        Ok(_) => None,
        Err(_) => wire.reconnect().ok().and(None), // a fenced broker closes its connections
    })
}
