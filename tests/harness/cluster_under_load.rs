//! A test fixture: a cluster with replicated topics that stock clients produce to continuously.

use tidelog_testkit::is_full;

use crate::{
    cluster::Cluster,
    java_service::Service,
    node::Options,
    producer_load::{Load, PARTITIONS},
    replica_comparison::{CompareMode, assert_agree},
    topics::{NewTopic, leader_of, partitions, wait_until_in_sync},
};

/// The topic under load.
pub const TOPIC: &str = "load";
/// The topic that the Java clients use.
pub const JAVA_TOPIC: &str = "served";
/// The internal topic that stores committed offsets.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// Records produced per second: enough to keep writes in flight at all times, without saturating
/// the machine.
pub const RATE: u64 = 4000;
/// The replication factor of the test topics.
pub const REPLICAS: usize = 3;

/// Returns options with `min.insync.replicas=2` that tolerate log lines about torn tails and absent
/// nodes.
pub fn options() -> Options {
    let options = Options::default().set("min.insync.replicas", "2");
    options.set("group.initial.rebalance.delay.ms", "0").expect_torn_tails().expect_node_failures()
}

/// A cluster and its clients.
pub struct Scenario {
    /// The nodes.
    pub cluster: Cluster,
    /// The librdkafka producer.
    pub load: Load,
    java: Option<Service>,
}

impl Scenario {
    /// Creates the topic and starts producing. `arguments` are passed on to the producer.
    pub fn start(cluster: Cluster, arguments: &[&str]) -> Scenario {
        NewTopic::new(TOPIC, PARTITIONS, REPLICAS).create(&cluster[1]);
        Scenario::start_on(cluster, arguments)
    }

    /// Like [`Scenario::start`], for a topic that already exists.
    pub fn start_on(cluster: Cluster, arguments: &[&str]) -> Scenario {
        let rate = RATE.to_string();
        let arguments = [&["--rate", &rate], arguments].concat();
        let mut load = Load::start_with(&cluster.bootstrap(), TOPIC, &arguments);
        load.wait_for_each(1);
        Scenario { cluster, load, java: None }
    }

    /// Also starts a Java producer and consumer with `settings`. Their topic has the same replicas
    /// and leaders as librdkafka's, so the same failures affect it.
    pub fn with_java(mut self, settings: &[&str]) -> Scenario {
        self.wait_until_in_sync();
        let known = partitions(&self.cluster[1], TOPIC).expect("a response");
        let replicas: Vec<&[usize]> = known.iter().map(|it| it.replicas.as_slice()).collect();
        NewTopic::on(JAVA_TOPIC, &replicas).create(&self.cluster[1]);
        // Without `linger.ms`, the producer uses all available CPU time.
        let settings = [&["linger.ms=50"], settings].concat();
        let bootstrap = self.cluster.bootstrap();
        self.java = Some(Service::start_with(&bootstrap, JAVA_TOPIC, "service", &settings));
        self.wait_for_each(1);
        self
    }

    /// Like [`Scenario::with_java`], but only in a full-size run, because starting Java takes
    /// seconds.
    pub fn with_java_at_full_size(self, settings: &[&str]) -> Scenario {
        if is_full() { self.with_java(settings) } else { self }
    }

    /// Waits until librdkafka has `records` more acknowledgements in each partition, and the Java
    /// clients have produced and consumed new records in each of theirs.
    pub fn wait_for_each(&mut self, records: u64) {
        self.load.wait_for_each(records);
        if let Some(java) = &mut self.java {
            java.expect_progress(&Vec::from_iter(0..PARTITIONS));
        }
    }

    /// Waits until every replica of every partition is in sync.
    pub fn wait_until_in_sync(&self) {
        for topic in self.topics() {
            wait_until_in_sync(&self.cluster, topic, REPLICAS);
        }
    }

    /// Returns all topics that the clients write to.
    pub fn topics(&self) -> &'static [&'static str] {
        if self.java.is_some() { &[TOPIC, JAVA_TOPIC, OFFSETS_TOPIC] } else { &[TOPIC] }
    }

    /// Returns a partition's leader, as the first running node reports it.
    pub fn leader_of(&self, partition: usize) -> usize {
        let mut running = self.cluster.numbers().filter(|node| self.cluster[*node].is_running());
        let observer = running.next().expect("some node runs");
        leader_of(&self.cluster[observer], TOPIC, partition)
    }

    /// Stops the clients, and verifies that each acknowledged record is present once and in order.
    /// Also checks that all replicas of the clients' topics and of `others` are identical.
    pub fn finish(mut self, others: &[(&str, CompareMode)]) {
        let own = self.topics().iter().map(|topic| (*topic, CompareMode::Bytes));
        let topics: Vec<_> = own.chain(others.iter().copied()).collect();
        if let Some(java) = self.java.take() {
            java.finish();
        }
        self.load.finish_and_verify(&self.cluster.bootstrap());
        assert_agree(&mut self.cluster, &topics);
    }
}
