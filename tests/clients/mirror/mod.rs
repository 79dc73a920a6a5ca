//! Tests mirrors whose source is Apache Kafka, with stock clients on both sides.

mod applications;
mod check;
mod restarts;
mod under_load;
mod versions;

use std::process::Command;

use tidelog_tests::{
    apache_kafka::ApacheKafka,
    cluster::Cluster,
    external_programs::{on_path, python, run},
    mirror::{Commands, SourceFiles},
    node::Options,
};

/// The topics that `keyed_transactions.py` writes.
const WORK: &str = "work";
const STATE: &str = "state";
const COMMITTED: &str = "read_committed";
const UNCOMMITTED: &str = "read_uncommitted";
/// Settings for a Kafka with one broker, which cleans compacted topics soon.
pub const KAFKA_SETTINGS: [(&str, &str); 8] = [
    ("offsets.topic.replication.factor", "1"),
    ("offsets.topic.num.partitions", "1"),
    ("transaction.state.log.replication.factor", "1"),
    ("transaction.state.log.min.isr", "1"),
    ("transaction.state.log.num.partitions", "1"),
    ("group.initial.rebalance.delay.ms", "0"),
    ("auto.create.topics.enable", "false"),
    ("log.cleaner.backoff.ms", "500"),
];

/// A Kafka, and the cluster that copies it with the mirror `kafka`.
struct Migration {
    /// Dropped before the source, so that it logs no failed fetch.
    cluster: Cluster,
    kafka: Option<ApacheKafka>,
    old: Servers,
    new: Servers,
    sources: SourceFiles,
}

/// The bootstrap servers of one cluster.
#[derive(Clone)]
struct Servers(String);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Record {
    partition: i32,
    offset: i64,
    timestamp: String,
    headers: String,
    key: String,
    value: String,
}

impl Migration {
    /// Creates the nodes without starting them.
    fn new(kafka: ApacheKafka, options: Options) -> Migration {
        let (sources, options) = SourceFiles::new(options);
        let options = options
            .set("offsets.topic.num.partitions", "3")
            .set("transaction.state.log.num.partitions", "3")
            .set("log.cleaner.backoff.ms", "500");
        let cluster = Cluster::new(3, options);
        let (old, new) = (Servers(kafka.bootstrap()), Servers(cluster.bootstrap()));
        sources.write("kafka", &format!("bootstrap.servers={}", old.0));
        Migration { cluster, kafka: Some(kafka), old, new, sources }
    }

    /// Returns the output of a planned promotion.
    fn promote(&self) -> String {
        self.new.tidelog("mirror promote kafka --timeout 3m --yes")
    }

    /// Asserts that both clusters have the same records at the same offsets.
    fn assert_copied(&self, topic: &str) {
        for isolation in [COMMITTED, UNCOMMITTED] {
            let [old, new] = [&self.old, &self.new].map(|it| it.records(topic, isolation));
            assert!(!old.is_empty(), "{topic} has records");
            assert_eq!(old.iter().zip(&new).find(|(old, new)| old != new), None, "{isolation}");
            assert_eq!(old.len(), new.len(), "{isolation}");
        }
    }
}

impl Servers {
    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    fn tidelog(&self, arguments: &str) -> String {
        Commands(self.0.clone()).check(&format!("tidelog {arguments}"), 0, "")
    }

    /// Repeats a command until it prints this text.
    fn wait_for(&self, arguments: &str, text: &str) {
        Commands(self.0.clone()).wait_for(&format!("tidelog {arguments}"), |it| it.contains(text));
    }

    /// Returns a transactional producer for [`WORK`] and [`STATE`], whose values have this name.
    fn transactions(&self, name: &str) -> Command {
        let mut command = python("tests/clients/python/keyed_transactions.py");
        command.args([&self.0, name]);
        command
    }

    /// Returns an idempotent librdkafka producer.
    fn producer(&self, topic: &str) -> Command {
        let mut kcat = on_path("kcat");
        kcat.args(["-b", &self.0, "-P", "-t", topic, "-X", "enable.idempotence=true"]);
        kcat
    }

    /// Reads a topic with librdkafka. Returns its records in the order of partitions and offsets.
    fn records(&self, topic: &str, isolation: &str) -> Vec<Record> {
        let mut kcat = on_path("kcat");
        kcat.args(["-b", &self.0, "-C", "-t", topic, "-e", "-Z", "-f", "%p|%o|%T|%h|%k|%s\n"]);
        kcat.args(["-X", &format!("isolation.level={isolation}"), "-X", "check.crcs=true"]);
        // Only an empty response shows the end of a partition that is still written.
        kcat.args(["-X", "fetch.wait.max.ms=1"]);
        let parse = |line: &str| {
            let mut fields = line.split('|').map(str::to_owned);
            let mut next = || fields.next().expect("six fields");
            let (partition, offset) = (next().parse(), next().parse());
            let (partition, offset) = (partition.expect("a number"), offset.expect("a number"));
            let [timestamp, headers, key, value] = [next(), next(), next(), next()];
            Record { partition, offset, timestamp, headers, key, value }
        };
        let mut records = Vec::from_iter(run(kcat, "").lines().map(parse));
        records.sort();
        records
    }

    /// Returns the committed values of [`WORK`], sorted.
    fn values(&self) -> Vec<String> {
        sorted(self.records(WORK, COMMITTED).into_iter().map(|record| record.value))
    }
}

fn start_kafka(version: &'static str, listener: &str, more: &[(&str, &str)]) -> ApacheKafka {
    let settings = KAFKA_SETTINGS.iter().chain(more).map(|&(key, value)| (key, value.to_owned()));
    ApacheKafka::start_version(version, listener, &Vec::from_iter(settings))
}

fn sorted(values: impl IntoIterator<Item: Into<String>>) -> Vec<String> {
    let mut values = Vec::from_iter(values.into_iter().map(Into::into));
    values.sort();
    values
}
