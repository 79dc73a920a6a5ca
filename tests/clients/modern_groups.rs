//! Tests consumer groups (KIP-848) and share groups (KIP-932) with stock clients on three nodes.
//!
//! The topic holds the numbers from 0 on. Each worker prints those that it has processed.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use serde_json::Value;
use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::Cluster,
    external_programs::{
        PROGRAM_TIMEOUT, finish, java, kafka_tools, on_path, python, run, tidelog, tool, wait_until,
    },
    failure_report::show_file_if_failing,
    machine::expect_jvms,
    node::Options,
    topics::{NewTopic, leader_of, wait_until_in_sync},
};

const TOPIC: &str = "work";
const OFFSETS: &str = "__consumer_offsets";
const DEAD_LETTERS: &str = "dlq.work";

#[derive(Debug, Clone, Copy)]
enum Library {
    Java,
    Librdkafka,
    FranzGo,
}

#[test]
fn three_libraries_skip_nothing_while_members_and_nodes_are_killed() {
    let libraries = [Library::Java, Library::Librdkafka, Library::FranzGo];
    let mut job = Job::start();
    let mut workers = libraries.map(|library| job.worker(library, "consumer", 1));
    for round in 0..sized(3, 9) {
        job.await_group("consumer", 3);
        job.feed_until_busy(3_000);
        job.kill_node(round);
        job.await_processed();
        job.feed_until_busy(3_000);
        workers[round % 3] = job.worker(libraries[round % 3], "consumer", 1);
    }
    job.await_processed();
    job.await_group("consumer", 3);
    let [listed] =
        job.kafka_tools(["kafka-consumer-groups --describe --group workers --members --verbose"]);
    assert!(listed.contains("work:"), "no member has partitions: {listed}");
    assert!(!listed.contains("UPGRADED"), "a member has fallen back to classic: {listed}");
    workers.into_iter().for_each(Worker::stop);
}

#[test]
#[ignore = "slow"]
fn a_group_migrates_from_classic_and_back_under_load() {
    let mut job = Job::start();
    let mut pair = job.worker(Library::Java, "classic", 2);
    job.await_group("classic", 2);
    job.feed_until_busy(3_000);
    let mut other = job.worker(Library::FranzGo, "consumer", 1);
    job.feed_until_group("consumer", 3);
    for protocol in ["consumer", "classic"] {
        std::mem::replace(&mut pair, job.worker(Library::Java, protocol, 2)).stop();
        job.feed_until_group("consumer", 3);
    }
    std::mem::replace(&mut other, job.worker(Library::Librdkafka, "classic", 1)).stop();
    job.feed_until_group("classic", 3);
    job.await_processed();
}

#[test]
#[ignore = "slow"]
fn sixteen_share_consumers_accept_each_record_or_give_it_up_as_a_dead_letter() {
    let mut job = Job::start();
    NewTopic::new(DEAD_LETTERS, 2, 3)
        .set("errors.deadletterqueue.group.enable", "true")
        .create(&job.cluster[1]);
    job.command(
        "group config workers share.auto.offset.reset=earliest share.record.lock.duration.ms=5000 \
         errors.deadletterqueue.topic.name=dlq.work errors.deadletterqueue.copy.record.enable=true",
    );
    let libraries = [Library::FranzGo, Library::Java];
    let mut workers = libraries.map(|library| job.worker(library, "share", 8));
    job.await_group("share", 16);
    for kill in 0..sized(3, 20) {
        job.feed_until_busy(10_000);
        match kill % 2 {
            0 => job.kill_node(kill / 2),
            _ => workers[kill / 2 % 2] = job.worker(libraries[kill / 2 % 2], "share", 8),
        }
    }
    wait_until("all records are finished", PROGRAM_TIMEOUT, || job.group()["lag"] == 0);
    let (accepted, dead) = (job.processed(), numbers(&job.command("consume dlq.work")));
    eprintln!("{} records: {} accepted, {} dead letters", job.written, accepted.len(), dead.len());
    assert_eq!((0..job.written).find(|it| !accepted.contains(it) && !dead.contains(it)), None);
    assert!(dead.len() < job.written / 20, "only 1 in 500 fails by itself");
    workers.into_iter().for_each(Worker::stop);

    wait_until("the group is empty", PROGRAM_TIMEOUT, || job.group()["state"] == "Empty");
    let commands = [
        "kafka-groups --list",
        "kafka-share-groups --group workers --reset-offsets --topic work --to-earliest --execute",
        "kafka-share-groups --group workers --describe",
        "kafka-share-groups --group workers --delete-offsets --topic work",
        "kafka-share-groups --group workers --delete",
    ];
    let [listed, _, described, emptied, deleted] = job.kafka_tools(commands);
    assert!(listed.contains("Share"), "{listed}");
    let lags =
        described.lines().filter_map(|it| it.split_whitespace().last()?.parse::<usize>().ok());
    assert_eq!(lags.sum::<usize>(), job.written, "{described}");
    assert!(emptied.contains("Successful") && deleted.contains("successful"), "{emptied}{deleted}");
}

/// A cluster, and the output files of all workers that it has had.
struct Job {
    cluster: Cluster,
    outputs: Vec<PathBuf>,
    written: usize,
}

/// A process with members of the group. Dropping it kills the process.
struct Worker(Child);

impl Job {
    fn start() -> Job {
        expect_jvms(2);
        let options = Options::default()
            .set("group.initial.rebalance.delay.ms", "0")
            .set("group.consumer.session.timeout.ms", "6000")
            .set("group.share.session.timeout.ms", "6000")
            .set("offsets.topic.num.partitions", "1")
            .set("offsets.topic.segment.bytes", "65536")
            .set("log.cleaner.backoff.ms", "500");
        let cluster = Cluster::start(3, options.expect_torn_tails().expect_node_failures());
        NewTopic::new(TOPIC, 6, 3).create(&cluster[1]);
        Job { cluster, outputs: Vec::new(), written: 0 }
    }

    fn worker(&mut self, library: Library, protocol: &str, members: usize) -> Worker {
        let mut command = match library {
            Library::Java => java("java", "clients.Worker"),
            Library::Librdkafka => python("tests/clients/python/worker.py"),
            Library::FranzGo => Command::new(tool("go/franz-worker")),
        };
        let output = self.cluster.scratch_path(&format!("{library:?}-{}", self.outputs.len()));
        command.args([&self.cluster.bootstrap(), protocol, &members.to_string()]);
        command.stdout(File::create(&output).expect("a new file"));
        command.stderr(File::create(output.with_extension("log")).expect("a new file"));
        self.outputs.push(output);
        Worker(command.stdin(Stdio::piped()).spawn().expect("the worker starts"))
    }

    /// Kills and restarts the coordinator in round 0, and the other nodes in the next two.
    fn kill_node(&mut self, round: usize) {
        let node = 1 + (leader_of(&self.cluster[1], OFFSETS, 0) - 1 + round) % 3;
        self.cluster[node].kill();
        self.cluster.restart();
        [TOPIC, OFFSETS].into_iter().for_each(|topic| wait_until_in_sync(&self.cluster, topic, 3));
    }

    fn feed(&mut self, count: usize) {
        let lines: String =
            (self.written..self.written + count).map(|n| format!("{n} {n}\n")).collect();
        let mut kcat = on_path("kcat");
        kcat.args(["-P", "-b", &self.cluster.bootstrap(), "-t", TOPIC, "-K", " "]);
        kcat.args(["-X", "enable.idempotence=true", "-X", "batch.num.messages=100"]);
        run(kcat, &lines);
        self.written += count;
    }

    /// Writes records, and returns once the workers have begun to process them.
    fn feed_until_busy(&mut self, count: usize) {
        let size = |file| fs::metadata(file).expect("an output file").len();
        let outputs = self.outputs.clone();
        let before: u64 = outputs.iter().map(size).sum();
        self.feed(count);
        wait_until("a worker prints", PROGRAM_TIMEOUT, || {
            outputs.iter().map(size).sum::<u64>() > before
        });
    }

    fn feed_until_group(&mut self, kind: &str, members: usize) {
        wait_until("the group is stable", PROGRAM_TIMEOUT, || {
            self.feed(100);
            self.is_stable(kind, members)
        });
    }

    fn await_group(&self, kind: &str, members: usize) {
        wait_until("the group is stable", PROGRAM_TIMEOUT, || self.is_stable(kind, members));
    }

    fn is_stable(&self, kind: &str, members: usize) -> bool {
        let group = self.group();
        let count = group["members"].as_array().map(Vec::len);
        group["type"] == kind && group["state"] == "Stable" && count == Some(members)
    }

    fn await_processed(&self) {
        wait_until("all records are processed", PROGRAM_TIMEOUT, || {
            self.processed().len() == self.written
        });
    }

    fn processed(&self) -> BTreeSet<usize> {
        self.outputs
            .iter()
            .flat_map(|it| numbers(&fs::read_to_string(it).expect("a file")))
            .collect()
    }

    /// Returns what `tidelog group describe` prints, or null while the group doesn't exist.
    fn group(&self) -> Value {
        let output = finish(self.tidelog("group describe workers -o json"), "");
        serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()[0].clone()
    }

    fn command(&self, arguments: &str) -> String {
        run(self.tidelog(arguments), "")
    }

    fn tidelog(&self, arguments: &str) -> Command {
        let mut command = Command::new(tidelog());
        command.args(arguments.split(' ')).args(["-b", &self.cluster.bootstrap()]);
        command
    }

    fn kafka_tools<const N: usize>(&self, commands: [&str; N]) -> [String; N] {
        let commands =
            commands.map(|it| format!("{it} --bootstrap-server {}", self.cluster.bootstrap()));
        let results = kafka_tools(&commands.map(|it| it.replace(' ', "\t")));
        assert!(results.iter().all(|(status, _)| *status == 0), "{results:?}");
        std::array::from_fn(|index| results[index].1.clone())
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        for output in &self.outputs {
            let log = output.with_extension("log");
            show_file_if_failing(&format!("the worker in {}", log.display()), &log);
        }
    }
}

impl Worker {
    /// Lets the members leave their group.
    fn stop(mut self) {
        drop(self.0.stdin.take());
        wait_until("the worker ends", PROGRAM_TIMEOUT, || {
            self.0.try_wait().expect("a child").is_some()
        });
        assert!(self.0.wait().expect("a child").success());
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill(); // it may have ended already
        let _ = self.0.wait();
    }
}

/// Parses the complete lines. A killed worker may have left half of one.
fn numbers(text: &str) -> BTreeSet<usize> {
    let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
    lines.map(|line| line.parse().expect("a number")).collect()
}
