//! Tests the rules that provide Kafka's metric names. One scenario states the figures, and a real
//! Kafka with the JMX exporter confirms them.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use rustix::process::Signal;
use tidelog_tests::{
    apache_kafka::ApacheKafka,
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{PROGRAM_TIMEOUT, root, tool, wait_until},
    machine, ports,
    topics::{NewTopic, wait_until_in_sync},
    wire::Wire,
};

use super::prometheus::{Prometheus, configuration, shipped};
use crate::{REPLICAS, options};

/// Alerts as operators have them for Kafka. They stay silent if their series are absent.
const ALERTS: &str = "
groups:
  - name: kafka
    rules:
      - {alert: Offline, expr: kafka_controller_kafkacontroller_offlinepartitionscount > 0}
      - {alert: UnderReplicated, expr: kafka_server_replicamanager_underreplicatedpartitions > 0}
      - {alert: UnderMinimum, expr: kafka_server_replicamanager_underminisrpartitioncount > 0}
      - alert: Controller
        expr: sum without (instance) (kafka_controller_kafkacontroller_activecontrollercount) != 1
";
const BATCHES: u32 = 20;
const BATCH_RECORDS: u32 = 3;
const NOT_ENOUGH_REPLICAS: i16 = 19;
const OFFSET_OUT_OF_RANGE: i16 = 1;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[test]
fn kafkas_names_show_a_load_and_dead_nodes() {
    let cluster = Cluster::start(3, options());
    let prometheus = start_prometheus(&cluster, "");
    Scenario { prometheus, clusters: vec![Product::Tidelog(Box::new(cluster))] }.run();
}

#[test]
#[ignore = "runs three brokers of Apache Kafka"]
fn kafkas_names_show_the_same_as_the_jmx_exporter() {
    machine::expect_jvms(6);
    let agent = tool("jmx-exporter/jmx_prometheus_javaagent.jar");
    let rules = root().join("tests/cluster/replication/alerts_fire_and_resolve/jmx_exporter.yml");
    let targets = [(); 3].map(|()| format!("127.0.0.1:{}", ports::free()));
    let agent = |target| format!("{}={target}:{}", agent.display(), rules.display());
    let kafka = ApacheKafka::start_quorum(&targets.each_ref().map(agent));
    let cluster = Cluster::start(3, options());
    let labels = "{namespace: kafka, strimzi_io_cluster: apache, strimzi_io_name: apache-kafka, \
                  kubernetes_pod_name: apache-0}";
    let job = format!(
        "  - job_name: kafka\n    scrape_interval: 5s\n    \
         static_configs: [{{targets: {targets:?}, labels: {labels}}}]\n"
    );
    let prometheus = start_prometheus(&cluster, &job);
    let clusters = vec![Product::Tidelog(Box::new(cluster)), Product::Kafka(kafka)];
    Scenario { prometheus, clusters }.run();
}

#[test]
fn a_leader_counts_the_shrink_and_the_expansion_for_a_follower_that_stalls() {
    let mut cluster = Cluster::start(3, options().set("replica.lag.time.max.ms", "2000"));
    NewTopic::on("orders", &[&[1, 2, 3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, "orders", REPLICAS);
    let count = |cluster: &Cluster, change: &str| {
        cluster[1].metric(&format!("tidelog_replication_isr_{change}_total")).expect("metrics")
    };
    let shrinks = count(&cluster, "shrinks");
    let expansions = count(&cluster, "expansions");
    cluster[3].pause();
    wait_until("a write without node 3", CLUSTER_TIMEOUT, || {
        cluster[1].wire().produce("orders", batch()).is_ok_and(|(code, _)| code == 0)
    });
    wait_until("a shrink", CLUSTER_TIMEOUT, || count(&cluster, "shrinks") > shrinks);
    cluster[3].resume();
    wait_until("an expansion", CLUSTER_TIMEOUT, || count(&cluster, "expansions") > expansions);
}

/// Starts a Prometheus with the manual's configuration for Kafka's names, and `more_jobs`.
fn start_prometheus(cluster: &Cluster, more_jobs: &str) -> Prometheus {
    let nodes = cluster.numbers().map(|number| &cluster[number]);
    Prometheus::with_files(&[
        ("prometheus.yml", configuration(1, nodes) + more_jobs),
        ("kafka-metrics.yml", shipped("kafka-metrics.yml")),
        ("alerts.yml", ALERTS.to_owned()),
    ])
}

/// Does the same to each cluster, and expects the same figures of each.
struct Scenario {
    prometheus: Prometheus,
    clusters: Vec<Product>,
}

/// A cluster of three nodes.
enum Product {
    Tidelog(Box<Cluster>),
    Kafka(Vec<ApacheKafka>),
}

impl Scenario {
    fn run(mut self) {
        self.create_topics();
        self.produce_and_fetch();
        self.check_rates();
        self.lose_a_node();
        self.check_names();
        self.restart_the_node();
        for cluster in &mut self.clusters {
            cluster.kill(3);
            cluster.kill(2);
        }
        self.expect(&[("count(ALERTS{$,alertname='Controller',alertstate='firing'})", 1)]);
    }

    fn create_topics(&self) {
        self.expect(&[("max(kafka_controller_kafkacontroller_activebrokercount{$})", 3)]);
        for cluster in &self.clusters {
            for topic in [
                NewTopic::on("orders", &[&[1, 2, 3]]).set("min.insync.replicas", "2"),
                NewTopic::on("pair", &[&[1, 3]]).set("min.insync.replicas", "2"),
                NewTopic::on("single", &[&[3]]).set("min.insync.replicas", "1"),
            ] {
                let created = topic.try_to_create(&mut cluster.wire(1)).expect("a response");
                assert_eq!(created.error_code, 0, "{created:?}");
            }
        }
        self.expect_health();
        // Not after a crash: Kafka may have lost unsynced records, so it counts the return of a
        // partition's only replica as an unclean election.
        let unclean = "sum(kafka_controller_controllerstats_uncleanleaderelections_total{$})";
        self.expect(&[(unclean, 0)]);
    }

    fn expect_health(&self) {
        self.expect(&[
            ("count(kafka_server_replicamanager_leadercount{$})", 3),
            ("sum(kafka_server_replicamanager_leadercount{$})", 3),
            ("sum(kafka_server_replicamanager_partitioncount{$})", 6),
            ("sum(kafka_server_replicamanager_underreplicatedpartitions{$})", 0),
            ("sum(kafka_server_replicamanager_underminisrpartitioncount{$})", 0),
            ("sum(kafka_server_replicamanager_atminisrpartitioncount{$})", 2),
            ("sum(kafka_server_replicamanager_offlinereplicacount{$})", 0),
            ("sum(kafka_server_replicamanager_reassigningpartitions{$})", 0),
            ("sum(kafka_cluster_partition_atminisr{$})", 2),
            ("sum(kafka_cluster_partition_underminisr{$})", 0),
            ("sum(kafka_cluster_partition_replicascount{$,topic='orders',partition='0'})", 3),
            ("count(kafka_cluster_partition_replicascount{$})", 6),
            ("sum(kafka_log_logmanager_offlinelogdirectorycount{$})", 0),
            ("sum(kafka_controller_kafkacontroller_activecontrollercount{$})", 1),
            ("sum(kafka_controller_kafkacontroller_offlinepartitionscount{$})", 0),
            ("sum(kafka_controller_kafkacontroller_preferredreplicaimbalancecount{$})", 0),
            ("sum(kafka_controller_kafkacontroller_fencedbrokercount{$})", 0),
            ("sum(kafka_controller_kafkacontroller_globalpartitioncount{$})", 9),
            ("max(kafka_controller_kafkacontroller_globaltopiccount{$})", 3),
            ("count(ALERTS{$}) or vector(0)", 0),
        ]);
    }

    fn produce_and_fetch(&self) {
        for cluster in &self.clusters {
            for (topic, leader) in [("orders", 1), ("single", 3)] {
                let mut wire = cluster.wire(leader);
                for _ in 0..BATCHES {
                    let (code, offset) = wire.produce(topic, batch()).expect("a response");
                    let fetched = wire.fetch(topic, offset, 10_000).expect("a response");
                    assert_eq!((code, fetched.records.len()), (0, batch().len()));
                }
                let beyond = wire.fetch(topic, 1_000_000, 10_000).expect("a response");
                assert_eq!(beyond.error_code, OFFSET_OUT_OF_RANGE);
            }
        }
        let bytes = BATCHES * u32::try_from(batch().len()).expect("a small batch");
        let traffic = |name: &str, topic: &str| {
            format!("sum(kafka_server_brokertopicmetrics_{name}_total{{$,topic='{topic}'}})")
        };
        self.expect(&[
            (&traffic("messagesin", "orders"), BATCHES * BATCH_RECORDS),
            (&traffic("messagesin", ""), 2 * BATCHES * BATCH_RECORDS),
            (&traffic("bytesin", "orders"), bytes),
            (&traffic("bytesin", ""), 2 * bytes),
            (&traffic("bytesout", "orders"), bytes),
            (&traffic("bytesout", ""), 2 * bytes),
            (&traffic("replicationbytesin", ""), 2 * bytes),
            (&traffic("replicationbytesout", ""), 2 * bytes),
            (&traffic("totalproducerequests", "orders"), BATCHES),
            (&traffic("totalproducerequests", ""), 2 * BATCHES),
            // Kafka counts the fetches of followers too, and this topic has none.
            (&traffic("totalfetchrequests", "single"), BATCHES + 1),
            (&traffic("failedproducerequests", ""), 0),
            (&traffic("failedfetchrequests", ""), 0),
            ("sum(kafka_log_log_size{$,topic='orders',partition='0'})", 3 * bytes),
            ("sum(kafka_network_requestmetrics_requests_total{$,request='Produce'})", 2 * BATCHES),
            (
                "sum(kafka_network_requestmetrics_requests_total{$,request='FetchConsumer'})",
                2 * (BATCHES + 1),
            ),
            (
                "sum(kafka_network_requestmetrics_errors_total\
                 {$,request='Fetch',error='OFFSET_OUT_OF_RANGE'})",
                2,
            ),
        ]);
    }

    /// Writes to the clusters in turn, until each has a rate and they differ by under a tenth.
    fn check_rates(&self) {
        let mut wires = Vec::from_iter(self.clusters.iter().map(|cluster| cluster.wire(1)));
        let mut load = || {
            for wire in &mut wires {
                assert_eq!(wire.produce("orders", batch()).expect("a response").0, 0);
            }
        };
        let bytes = "kafka_server_brokertopicmetrics_bytesin_total{topic='orders'}";
        let rates = format!("sum by (job) (irate({bytes}[5m]))");
        let clusters = self.clusters.len();
        let agree =
            format!("count({rates} > 0) == {clusters} and min({rates}) / max({rates}) > 0.9");
        self.prometheus.wait_for(&agree, &mut load);
    }

    fn lose_a_node(&mut self) {
        self.clusters.iter_mut().for_each(|cluster| cluster.kill(3));
        self.expect(&[
            ("count(kafka_server_replicamanager_leadercount{$})", 2),
            ("sum(kafka_server_replicamanager_partitioncount{$})", 3),
            ("sum(kafka_server_replicamanager_underreplicatedpartitions{$})", 2),
            ("sum(kafka_server_replicamanager_underminisrpartitioncount{$})", 1),
            ("sum(kafka_server_replicamanager_atminisrpartitioncount{$})", 1),
            ("sum(kafka_server_replicamanager_isrshrinks_total{$})", 0),
            ("sum(kafka_cluster_partition_atminisr{$,topic='orders',partition='0'})", 1),
            ("sum(kafka_cluster_partition_underminisr{$,topic='pair',partition='0'})", 1),
            ("sum(kafka_controller_kafkacontroller_activecontrollercount{$})", 1),
            // Each of the two voters reports it.
            ("sum(kafka_controller_kafkacontroller_offlinepartitionscount{$})", 2),
            ("max(kafka_controller_kafkacontroller_preferredreplicaimbalancecount{$})", 1),
            ("max(kafka_controller_kafkacontroller_activebrokercount{$})", 2),
            ("max(kafka_controller_kafkacontroller_fencedbrokercount{$})", 1),
            ("count(ALERTS{$,alertstate='firing',alertname='Offline'})", 2),
            ("count(ALERTS{$,alertstate='firing',alertname='UnderReplicated'})", 1),
            ("count(ALERTS{$,alertstate='firing',alertname='UnderMinimum'})", 1),
        ]);
        for cluster in &self.clusters {
            let (code, _) = cluster.wire(1).produce("pair", batch()).expect("a response");
            assert_eq!(code, NOT_ENOUGH_REPLICAS);
        }
        self.expect(&[
            ("sum(kafka_server_brokertopicmetrics_failedproducerequests_total{$,topic='pair'})", 1),
            ("sum(kafka_server_brokertopicmetrics_failedproducerequests_total{$,topic=''})", 1),
        ]);
    }

    /// Checks that each rule has series with the target's labels, and no label that Kafka lacks.
    fn check_names(&self) {
        let rules = shipped("kafka-metrics.yml");
        let names = rules.lines().filter_map(|line| line.trim().strip_prefix("- record: "));
        let names = Vec::from_iter(names);
        assert!(names.len() > 40, "found only {} rules", names.len());
        for name in names {
            let tidelog = self.label_names(&self.clusters[0], name);
            // The exporter gives an MBean only one name, here Strimzi's.
            let name = name.replace("raft_metrics", "raftmetrics");
            for cluster in &self.clusters[1..] {
                let mut kafka = self.label_names(cluster, &name);
                // Kafka creates a topic's series at its first failure, and no fetch fails here.
                if name.ends_with("failedfetchrequests_total") {
                    kafka.insert("topic".to_owned());
                }
                assert!(tidelog.is_subset(&kafka), "{name}: {tidelog:?}, Kafka has {kafka:?}");
            }
        }
    }

    fn label_names(&self, cluster: &Product, metric: &str) -> BTreeSet<String> {
        let query = format!("{metric}{{{},kubernetes_pod_name!=''}}", cluster.matchers());
        self.prometheus.wait_for(&query, || ());
        let series = self.prometheus.query(&query);
        let labels = series.iter().map(|series| series["metric"].as_object().expect("labels"));
        labels.flat_map(|labels| labels.keys().cloned()).collect()
    }

    fn restart_the_node(&mut self) {
        for cluster in &mut self.clusters {
            match cluster {
                Product::Tidelog(cluster) => cluster[3].restart(),
                Product::Kafka(nodes) => nodes[2].respawn(),
            }
        }
        self.expect_health();
        // Only Tidelog's count is certain. Kafka's leader counts no expansion if the new ISR
        // reaches it through the metadata log before the response to AlterPartition does.
        let expansions = "sum(kafka_server_replicamanager_isrexpands_total{$})";
        self.expect_in(&self.clusters[..1], &[(expansions, 2)]);
    }

    fn expect(&self, figures: &[(&str, u32)]) {
        self.expect_in(&self.clusters, figures);
    }

    /// Waits until each query has its value in each of these clusters. `$` selects the cluster.
    fn expect_in(&self, clusters: &[Product], figures: &[(&str, u32)]) {
        let deadline = Instant::now() + PROGRAM_TIMEOUT;
        loop {
            let mut differences = Vec::new();
            for cluster in clusters {
                for (query, expected) in figures {
                    let query = query.replace('$', &cluster.matchers());
                    let samples = self.prometheus.query(&query);
                    let found = samples.first().and_then(|sample| sample["value"][1].as_str());
                    if found != Some(&expected.to_string()) {
                        differences.push(format!("{query} is {found:?}, not {expected}"));
                    }
                }
            }
            if differences.is_empty() {
                return;
            }
            assert!(Instant::now() < deadline, "{differences:#?}");
            thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Product {
    /// Returns the matchers by which Strimzi's dashboards select this cluster.
    fn matchers(&self) -> String {
        let name = match self {
            Product::Tidelog(_) => "main",
            Product::Kafka(_) => "apache",
        };
        format!("namespace='kafka',strimzi_io_cluster='{name}'")
    }

    fn wire(&self, node: usize) -> Wire {
        match self {
            Product::Tidelog(cluster) => cluster[node].wire(),
            Product::Kafka(nodes) => Wire::connect(nodes[node - 1].port()).expect("Kafka runs"),
        }
    }

    fn kill(&mut self, node: usize) {
        match self {
            Product::Tidelog(cluster) => cluster[node].kill(),
            Product::Kafka(nodes) => nodes[node - 1].stop(Signal::KILL),
        }
    }
}

fn batch() -> Bytes {
    Batch::new(vec![vec![7; 100]; BATCH_RECORDS as usize]).encode().freeze()
}
