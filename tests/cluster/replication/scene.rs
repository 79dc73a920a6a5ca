//! A cluster whose replicated topics stock clients write without a pause.

use tidelog_tests::{
    cluster::Cluster,
    load::{Load, PARTITIONS},
    replicas::{Common, assert_agree},
    service::Service,
    topics::{NewTopic, leader_of, partitions, wait_until_in_sync},
};

use crate::{REPLICAS, sized};

/// The topic under load.
pub const TOPIC: &str = "load";
/// The topic of Java's clients.
pub const JAVA_TOPIC: &str = "served";
/// Where groups keep their offsets.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// Records a second: enough that every moment has some, and the machine has time for the rest.
pub const RATE: u64 = 4000;

pub struct Scene {
    pub cluster: Cluster,
    pub load: Load,
    java: Option<Service>,
}

impl Scene {
    /// Begins to write. Takes more arguments for the producer.
    pub fn start(cluster: Cluster, arguments: &[&str]) -> Scene {
        NewTopic::new(TOPIC, PARTITIONS, REPLICAS).create(&cluster[1]);
        Scene::start_on(cluster, arguments)
    }

    /// As [`Scene::start`], where the topic exists.
    pub fn start_on(cluster: Cluster, arguments: &[&str]) -> Scene {
        let rate = RATE.to_string();
        let arguments = [&["--rate", &rate], arguments].concat();
        let mut load = Load::start_with(&cluster.bootstrap(), TOPIC, &arguments);
        load.wait_for_each(1);
        Scene { cluster, load, java: None }
    }

    /// Java's producer and consumer work too, with these settings. Their topic has the same
    /// replicas and leaders as librdkafka's, so that the same failures hit it.
    pub fn with_java(mut self, settings: &[&str]) -> Scene {
        self.wait_until_in_sync();
        let known = partitions(&self.cluster[1], TOPIC).expect("an answer");
        let replicas: Vec<&[usize]> = known.iter().map(|it| it.replicas.as_slice()).collect();
        NewTopic::on(JAVA_TOPIC, &replicas).create(&self.cluster[1]);
        // Without it, the producer takes all the processor time that there is.
        let settings = [&["linger.ms=50"], settings].concat();
        let bootstrap = self.cluster.bootstrap();
        self.java = Some(Service::start_with(&bootstrap, JAVA_TOPIC, "service", &settings));
        self.wait_for_each(1);
        self
    }

    /// As [`Scene::with_java`], but not in an ordinary run: starting Java takes seconds.
    pub fn with_java_at_full_size(self, settings: &[&str]) -> Scene {
        if sized(false, true) { self.with_java(settings) } else { self }
    }

    /// Waits until librdkafka has so many more acknowledgements in each partition, and Java has
    /// written and read something new in each of its own.
    pub fn wait_for_each(&mut self, records: u64) {
        self.load.wait_for_each(records);
        if let Some(java) = &mut self.java {
            java.expect_news(&Vec::from_iter(0..PARTITIONS));
        }
    }

    /// Waits until every replica of every partition is in sync.
    pub fn wait_until_in_sync(&self) {
        for topic in self.topics() {
            wait_until_in_sync(&self.cluster, topic, REPLICAS);
        }
    }

    /// All that the clients write to.
    pub fn topics(&self) -> &'static [&'static str] {
        if self.java.is_some() { &[TOPIC, JAVA_TOPIC, OFFSETS_TOPIC] } else { &[TOPIC] }
    }

    /// The node that leads a partition, as another one knows.
    pub fn leader_of(&self, partition: usize) -> usize {
        let mut running = self.cluster.numbers().filter(|node| self.cluster[*node].is_running());
        let asked = running.next().expect("some node runs");
        leader_of(&self.cluster[asked], TOPIC, partition)
    }

    /// Ends the clients: each acknowledged record is there once and in order, and all replicas of
    /// their topics and the others are the same.
    pub fn finish(mut self, others: &[(&str, Common)]) {
        let own = self.topics().iter().map(|topic| (*topic, Common::Bytes));
        let topics: Vec<_> = own.chain(others.iter().copied()).collect();
        if let Some(java) = self.java.take() {
            java.finish();
        }
        self.load.finish_and_verify(&self.cluster.bootstrap());
        assert_agree(&mut self.cluster, &topics);
    }
}
