//! Compares Streams groups (KIP-1071) with those of Apache Kafka. `exactly_once.rs` has the faults.

use tempfile::TempDir;
use tidelog_tests::{
    apache_kafka::ApacheKafka,
    external_programs::{java, run},
    machine::expect_jvms,
    node::{Node, Options},
    seeded_random::Random,
};

const TOPOLOGIES: usize = 200;
/// One coordinator that assigns a new group's tasks at once.
const SETTINGS: [(&str, &str); 3] = [
    ("offsets.topic.num.partitions", "1"),
    ("offsets.topic.replication.factor", "1"),
    ("group.streams.initial.rebalance.delay.ms", "0"),
];

#[test]
fn a_new_instance_gets_half_of_the_tasks_and_both_learn_the_endpoints() {
    expect_jvms(1);
    let node = start_node(&SETTINGS);
    assert_eq!(add_instances(1, &[node.bootstrap()]).len(), 1);
}

#[test]
#[ignore = "slow, and needs Apache Kafka"]
fn a_new_instance_has_its_tasks_sooner_than_with_kafka() {
    expect_jvms(1);
    let (node, kafka) = (start_node(&SETTINGS), start_kafka(&SETTINGS));
    let rounds = add_instances(6, &[node.bootstrap(), kafka.bootstrap()]);
    let [ours, kafkas] = [0, 1].map(|cluster| {
        // The first round warms the JVMs up.
        let mut times = Vec::from_iter(rounds[1..].iter().map(|round| round[cluster]));
        times.sort_unstable();
        times
    });
    eprintln!("milliseconds until a new instance runs its tasks: {ours:?}, with Kafka {kafkas:?}");
    assert!(ours[2] < kafkas[2]);
}

#[test]
#[ignore = "slow, and needs Apache Kafka"]
fn random_topologies_get_the_same_statuses_and_internal_topics_as_from_kafka() {
    expect_jvms(1);
    let settings = [&SETTINGS[..], &[("group.streams.assignment.interval.ms", "0")]].concat();
    let (node, kafka) = (start_node(&settings), start_kafka(&settings));
    let seed = Random::new("random_topologies").below(1 << 48);
    let [ours, kafkas] = [node.port(), kafka.port()].map(|port| {
        let mut program = java("streams", "RandomTopologies");
        program.args([port.to_string(), seed.to_string(), TOPOLOGIES.to_string()]);
        run(program, "")
    });
    let different = Vec::from_iter(ours.lines().zip(kafkas.lines()).filter(|(a, b)| a != b));
    assert!(different.is_empty(), "Tidelog, then Kafka, with the argument {seed}: {different:#?}");
    assert_eq!([&ours, &kafkas].map(|it| it.lines().count()), [TOPOLOGIES; 2]);
    for outcome in ["[3] then []", "[2] then [2]", "STREAMS_INVALID_TOPOLOGY"] {
        assert!(ours.contains(outcome), "no topology led to {outcome}");
    }
}

/// Returns the milliseconds of each round, for each cluster.
fn add_instances(rounds: usize, clusters: &[String]) -> Vec<Vec<u64>> {
    let state = TempDir::new().expect("a temporary folder");
    let mut program = java("streams", "NewInstance");
    program.arg(state.path()).arg(rounds.to_string()).args(clusters);
    let times =
        |line: &str| line.split_whitespace().map(|it| it.parse().expect("a time")).collect();
    run(program, "").lines().map(times).collect()
}

fn start_node(settings: &[(&str, &str)]) -> Node {
    Node::start(settings.iter().fold(Options::default(), |all, (key, value)| all.set(key, value)))
}

fn start_kafka(settings: &[(&str, &str)]) -> ApacheKafka {
    let owned = settings.iter().map(|&(key, value)| (key, value.to_owned()));
    ApacheKafka::start("", &Vec::from_iter(owned))
}
