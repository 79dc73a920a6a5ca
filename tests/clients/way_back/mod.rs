//! Tests the way back to Apache Kafka. The scenarios are in `python/way_back`.
//!
//! This side owns the brokers of both clusters, and stops and starts them when a scenario asks.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    process::{Command, Stdio},
};

use rustix::process::Signal;
use serde_json::{Value, json};
use tidelog_tests::{
    apache_kafka::{ApacheKafka, NEWEST_VERSION},
    cluster::Cluster,
    external_programs::{java, root, tidelog, tool},
    machine,
    mirror::SourceFiles,
    node::STANDARD_AUTHORIZER,
    ports,
};

use crate::{mirror::KAFKA_SETTINGS, quick_groups};

/// In both clusters, the plain listener is for a super user, and the other one for `mirror`.
const SECURITY: [(&str, &str); 4] = [
    ("authorizer.class.name", STANDARD_AUTHORIZER),
    ("super.users", "User:ANONYMOUS"),
    ("sasl.enabled.mechanisms", "PLAIN"),
    (
        "listener.name.sasl_plaintext.plain.sasl.jaas.config",
        "org.apache.kafka.common.security.plain.PlainLoginModule required user_mirror=\"mirror\";",
    ),
];
const CONSOLE_CONSUMER: &str = "org.apache.kafka.tools.consumer.ConsoleConsumer";
/// A scenario prints this before a request, and then waits for a line.
const REQUEST: &str = "request: ";

#[test]
fn every_committed_record_and_a_lagging_group_return_to_kafka_with_their_offsets() {
    Brokers::start(NEWEST_VERSION, 1).run("round_trip", json!({}));
}

#[test]
#[ignore = "slow"]
fn each_obstacle_is_reported_and_its_remedy_works() {
    Brokers::start(NEWEST_VERSION, 1).run("obstacles", json!({}));
}

#[test]
#[ignore = "slow"]
fn groups_kafka_streams_and_flink_continue_on_kafka_4() {
    machine::expect_jvms(8);
    let programs = json!({
        "consumer": words(&java("java", CONSOLE_CONSUMER)),
        "streams": words(&java("streams", "StreamsCounter")),
        "flink": words(&java("flink", "FlinkCopier")),
    });
    Brokers::start(NEWEST_VERSION, 3).run("applications", programs);
}

#[test]
#[ignore = "slow"]
fn groups_continue_on_kafka_3_9() {
    machine::expect_jvms(7);
    let programs = json!({ "consumer": words(&java("java", CONSOLE_CONSUMER)) });
    Brokers::start("3.9.2", 3).run("groups", programs);
}

#[test]
#[ignore = "slow"]
fn the_copy_is_exact_after_fifty_random_faults() {
    Brokers::start(NEWEST_VERSION, 3).run("faults", json!({}));
}

#[test]
#[ignore = "slow"]
fn a_request_that_is_delayed_across_a_takeover_shifts_no_offset_unnoticed() {
    Brokers::start(NEWEST_VERSION, 1).run("delayed_requests", json!({}));
}

#[test]
#[ignore = "slow"]
fn the_export_supplies_exactly_what_kafka_lacks_after_all_nodes_are_killed() {
    Brokers::start(NEWEST_VERSION, 3).run("lost_cluster", json!({}));
}

/// Two clusters of the same size.
struct Brokers {
    /// Dropped before the source, so that it logs no failed fetch.
    cluster: Cluster,
    node_login_ports: Vec<u16>,
    kafka: Vec<ApacheKafka>,
    kafka_login_ports: Vec<u16>,
    sources: SourceFiles,
}

impl Brokers {
    fn start(version: &'static str, size: usize) -> Brokers {
        machine::expect_jvms(2 * size);
        let kafka_login_ports = Vec::from_iter((0..size).map(|_| ports::free()));
        let kafka = start_kafka(version, &kafka_login_ports);

        let (sources, mut options) = SourceFiles::new(quick_groups());
        for (key, value) in SECURITY {
            options = options.set(key, value);
        }
        let options = options
            .set("offsets.topic.num.partitions", "3")
            .set("transaction.state.log.num.partitions", "3")
            .set("log.cleaner.backoff.ms", "500")
            .power_loss()
            .expect_node_failures()
            .expect_torn_tails();
        let mut cluster = Cluster::new(size, options);
        let node_login_ports = cluster.numbers().map(|it| cluster.add_sasl_listener(it)).collect();
        cluster.restart();
        Brokers { cluster, node_login_ports, kafka, kafka_login_ports, sources }
    }

    /// Runs a scenario and serves its requests. Each of its waits has a timeout.
    fn run(mut self, scenario: &str, programs: Value) {
        let (output, writer) = io::pipe().expect("a pipe");
        let mut python = Command::new(tool("python/bin/python"));
        python.current_dir(root().join("tests/clients/python"));
        python.args(["-B", "-m", "way_back", scenario, &self.describe(programs).to_string()]);
        python.stdin(Stdio::piped()).stdout(writer.try_clone().expect("a pipe")).stderr(writer);
        let mut child = python.spawn().expect("Python starts");
        drop(python); // it holds the pipe open
        let mut responses = child.stdin.take().expect("a pipe");
        for line in BufReader::new(output).lines() {
            let line = line.expect("text");
            eprintln!("{line}");
            if let Some((_, request)) = line.split_once(REQUEST) {
                self.serve(request);
                writeln!(responses, "done").expect("the scenario waits");
            }
        }
        let status = child.wait().expect("a child process");
        assert!(status.success(), "the scenario {scenario} has failed: {status}");
    }

    fn describe(&self, programs: Value) -> Value {
        let dirs = Vec::from_iter(self.cluster.numbers().map(|it| self.cluster[it].dir()));
        json!({
            "binary": tidelog(),
            "seed": tidelog_testkit::seed(),
            "programs": programs,
            "sources_dir": self.sources.dir(),
            "kafka": Vec::from_iter(self.kafka.iter().map(ApacheKafka::bootstrap)).join(","),
            "kafka_login_ports": self.kafka_login_ports,
            "proxy_ports": Vec::from_iter(self.kafka.iter().map(|_| ports::free())),
            "tidelog": self.cluster.bootstrap(),
            "tidelog_login_ports": self.node_login_ports,
            "data_dirs": dirs,
        })
    }

    fn serve(&mut self, request: &str) {
        let (action, argument) = request.split_once(' ').unwrap_or((request, ""));
        let id = || argument.parse::<usize>().expect("a broker's id");
        match action {
            "kill-kafka" => self.kafka[id() - 1].stop(Signal::KILL),
            "terminate-kafka" => self.kafka[id() - 1].stop(Signal::TERM),
            "start-kafka" => self.kafka[id() - 1].respawn(),
            "kill-tidelog" => self.cluster[id()].kill(),
            "terminate-tidelog" => assert!(self.cluster[id()].terminate().success()),
            "start-tidelog" => self.cluster[id()].restart(),
            "kill-all-nodes" => self.cluster.kill(),
            "expect-log" => {
                for number in self.cluster.numbers() {
                    self.cluster[number].change(|options| options.expect_log(argument));
                }
            }
            _ => panic!("an unknown request: {request}"),
        }
    }
}

/// Starts a broker for each of these ports for logins.
fn start_kafka(version: &'static str, login_ports: &[u16]) -> Vec<ApacheKafka> {
    let (replicas, majority) = (login_ports.len(), login_ports.len() / 2 + 1);
    let numbers = [
        ("default.replication.factor", replicas),
        ("offsets.topic.replication.factor", replicas),
        ("transaction.state.log.replication.factor", replicas),
        ("min.insync.replicas", majority),
        ("transaction.state.log.min.isr", majority),
        ("log.cleaner.dedupe.buffer.size", 4 << 20),
    ];
    let texts = KAFKA_SETTINGS.into_iter().chain(SECURITY);
    let mut settings = Vec::from_iter(texts.map(|(key, value)| (key, value.to_owned())));
    settings.extend(numbers.map(|(key, number)| (key, number.to_string())));
    let listener = |id: usize| format!("SASL_PLAINTEXT://127.0.0.1:{}", login_ports[id - 1]);
    let mut kafka = vec![ApacheKafka::start_version(version, &listener(1), &settings)];
    for id in 2..=login_ports.len() {
        let broker = kafka[0].add_broker_with_listener(id, &listener(id), &settings);
        kafka.push(broker);
    }
    kafka
}

/// Returns a command's program and arguments.
fn words(command: &Command) -> Vec<String> {
    let words = [command.get_program()].into_iter().chain(command.get_args());
    words.map(|word| word.to_string_lossy().into_owned()).collect()
}
