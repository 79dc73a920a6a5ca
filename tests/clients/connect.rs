//! Tests distributed Kafka Connect by copying a file's lines into a topic and from there into
//! another file.

use std::{
    fs::{self, File, OpenOptions},
    io::Write as _,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tidelog_tests::{
    cluster::Cluster,
    external_programs::{java, page_blocks, wait_until},
    failure_report::show_file_if_failing,
    http,
    machine::expect_jvms,
    mirror::Commands,
    node::{Node, Options},
    ports,
    status::{assert_no_group_misses_records, run_line},
};

use crate::running::Running;

/// The timeout for each wait, longer than two workers take to start on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "needs Kafka Connect"]
fn connect_copies_every_line_while_its_workers_and_its_broker_come_and_go() {
    expect_jvms(2);
    let mut node = Node::start(Options::default().set("group.initial.rebalance.delay.ms", "100"));
    let mut lines = Lines::next_to(node.dir());
    let first = Worker::start("first", &node);
    let second = Worker::start("second", &node);
    lines.write();
    first.create("source", "lines", &lines.source);
    second.create("sink", "lines", &lines.sink);
    lines.wait_until_copied();
    wait_until("each worker has a task", TIMEOUT, || {
        let tasks = [second.worker_of("source"), first.worker_of("sink")];
        [&first, &second].iter().all(|worker| tasks.contains(&worker.address()))
    });

    first.stop();
    lines.write();
    lines.wait_until_copied();

    second.stop();
    lines.write();
    let third = Worker::start("third", &node);
    lines.wait_until_copied();

    node.kill();
    lines.may_repeat = true;
    lines.write();
    node.restart();
    lines.write();
    lines.wait_until_copied();
    // The sink has read these records, but may commit them only when it stops.
    let trim = format!("tidelog topic trim lines --before end --yes -b {}", node.bootstrap());
    assert_eq!(run_line(&trim).0, 0);
    third.stop();
    assert_no_group_misses_records(&[&node]);
}

#[test]
#[ignore = "needs Kafka Connect"]
fn connect_and_streams_run_under_the_topic_policy_of_the_manual() {
    expect_jvms(2);
    let cluster = Cluster::start(3, crate::quick_groups().expect_node_failures());
    let (node, commands) = (&cluster[1], Commands(cluster.bootstrap()));
    let policy = cluster.scratch_path("policy");
    fs::write(&policy, page_blocks("docs/operations/teams.md", "ini").concat()).unwrap();
    commands.succeed(&[&format!("tidelog topic policy set {policy:?} --yes")]);

    // With Connect's default numbers of partitions and replicas.
    let worker = Worker::start_with("worker", node, |line| !line.ends_with("=1"));
    let mut lines = Lines::next_to(node.dir());
    lines.write();
    worker.create("source", "payments.in", &lines.source);
    commands.wait_for("tidelog topic list", |topics| topics.contains("payments.in"));
    let mut streams = java("streams", "StreamsWindows");
    streams.arg(cluster.bootstrap());
    Running::start(streams).wait_for_lines(lines.written);
    commands.check("tidelog topic policy check", 0, "0 violations in the 6 topics");
}

/// The file that is copied, and the copy. Each line is its own number.
struct Lines {
    source: PathBuf,
    sink: PathBuf,
    written: usize,
    /// Whether duplicate lines are allowed. A worker that can't reach its group for three seconds
    /// drops its tasks without committing offsets, and Connect guarantees only at-least-once
    /// delivery.
    may_repeat: bool,
}

impl Lines {
    fn next_to(data: &Path) -> Lines {
        let (source, sink) = (data.with_file_name("source.txt"), data.with_file_name("sink.txt"));
        Lines { source, sink, written: 0, may_repeat: false }
    }

    /// Adds a hundred lines.
    fn write(&mut self) {
        let end = self.written + 100;
        let more: String = (self.written..end).map(|line| format!("{line}\n")).collect();
        let file = OpenOptions::new().create(true).append(true).open(&self.source);
        file.and_then(|mut file| file.write_all(more.as_bytes())).expect("a file of ours");
        self.written = end;
    }

    /// Waits until the sink file has all written lines, in order.
    fn wait_until_copied(&self) {
        wait_until("the sink has every line", TIMEOUT, || {
            let copied = fs::read_to_string(&self.sink).unwrap_or_default();
            let mut next = 0;
            // The last line may be half written.
            for line in copied.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
                let line: usize = line.parse().expect("a number");
                let repeats = line < next && self.may_repeat;
                assert!(line == next || repeats, "line {line} where {next} is due");
                next = next.max(line + 1);
            }
            next == self.written
        });
    }
}

/// A process of `ConnectDistributed`, which finds the others through the broker.
struct Worker {
    process: Child,
    port: u16,
    log: PathBuf,
}

impl Worker {
    fn start(name: &str, node: &Node) -> Worker {
        Worker::start_with(name, node, |_| true)
    }

    /// Starts a worker with those lines of [`settings`] that `is_kept` selects.
    fn start_with(name: &str, node: &Node, is_kept: fn(&&str) -> bool) -> Worker {
        let port = ports::free();
        let properties = node.dir().with_file_name(format!("{name}.properties"));
        let settings = settings(&node.bootstrap(), port);
        let settings = Vec::from_iter(settings.lines().filter(is_kept)).join("\n");
        fs::write(&properties, settings).expect("a file of ours");
        let log = properties.with_extension("log");
        let output = File::create(&log).expect("a file of ours");
        let mut command = java("connect", "org.apache.kafka.connect.cli.ConnectDistributed");
        command.arg(properties).stdin(Stdio::null()).stdout(Stdio::null()).stderr(output);
        Worker { process: command.spawn().expect("java runs"), port, log }
    }

    /// Creates a connector with one task. Retries, because a worker rejects the request before its
    /// group has formed and during rebalances.
    fn create(&self, name: &str, topic: &str, file: &Path) {
        let (class, key) = if name == "source" {
            ("FileStreamSourceConnector", "topic")
        } else {
            ("FileStreamSinkConnector", "topics")
        };
        let config = format!(
            r#"{{"connector.class": "{class}", "{key}": "{topic}", "file": "{}",
            "topic.creation.default.partitions": "1",
            "topic.creation.default.replication.factor": "-1",
            "producer.override.enable.idempotence": "true"}}"#,
            file.display()
        );
        wait_until("the workers take a connector", TIMEOUT, || {
            let response = http::put(self.port, &format!("/connectors/{name}/config"), &config);
            // The status is 200 if an earlier, timed-out request created the connector.
            response.is_ok_and(|(status, _)| status == 201 || status == 200)
        });
    }

    /// The address of the worker that runs a connector's task.
    fn worker_of(&self, connector: &str) -> String {
        let path = format!("/connectors/{connector}/status");
        let (_, status) = http::get(self.port, &path).unwrap_or_default();
        let tasks = status.split(r#""tasks":"#).nth(1).unwrap_or_default();
        let worker = tasks.split(r#""worker_id":""#).nth(1).unwrap_or_default();
        worker.split('"').next().unwrap_or_default().to_owned()
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Sends `SIGTERM` to the worker, and waits until it has handed over its tasks and exited.
    fn stop(mut self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).expect("a child of ours");
        wait_until("the worker ends", TIMEOUT, || {
            self.process.try_wait().expect("a child of ours").is_some()
        });
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // The worker may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
        show_file_if_failing("a worker of Kafka Connect", &self.log);
    }
}

/// Returns a worker's properties. Tasks are reassigned immediately instead of after minutes, and
/// get time to commit offsets on shutdown.
fn settings(bootstrap: &str, port: u16) -> String {
    format!(
        "bootstrap.servers={bootstrap}
listeners=http://127.0.0.1:{port}
group.id=connect
key.converter=org.apache.kafka.connect.storage.StringConverter
value.converter=org.apache.kafka.connect.storage.StringConverter
config.storage.topic=connect-configs
config.storage.replication.factor=1
offset.storage.topic=connect-offsets
offset.storage.replication.factor=1
offset.storage.partitions=1
status.storage.topic=connect-status
status.storage.replication.factor=1
status.storage.partitions=1
offset.flush.interval.ms=1000
scheduled.rebalance.max.delay.ms=0
task.shutdown.graceful.timeout.ms=60000
plugin.discovery=service_load
"
    )
}
