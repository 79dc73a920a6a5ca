//! Measures how long writes pause when a node fails, on loopback and between distant nodes.

use std::time::{Duration, Instant};

use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::Cluster,
    network_faults::LinkState,
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{
    REPLICAS, options,
    requests::{ONE_ON_EACH, elect_preferred, write_anywhere, write_at},
};

const TOPIC: &str = "measured";
/// The one-way link latencies to measure with.
const LATENCIES: [Duration; 2] = [Duration::ZERO, Duration::from_millis(20)];
/// The availability goal: the longest that writes may pause after a single failure.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// A failure of a partition's leader.
#[derive(Debug, Clone, Copy)]
struct Fault {
    is_killed: bool,
    is_controller: bool,
}

const FAULTS: [(&str, Fault); 4] = [
    ("leader killed", Fault { is_killed: true, is_controller: false }),
    ("leader and controller killed", Fault { is_killed: true, is_controller: true }),
    ("leader silent", Fault { is_killed: false, is_controller: false }),
    ("leader and controller silent", Fault { is_killed: false, is_controller: true }),
];

/// `docs/internals/measuring.md` says how to run it with a release build.
#[test]
#[ignore = "a measurement, for a machine that does nothing else"]
fn writes_pause_for_less_than_five_seconds_after_any_single_failure() {
    eprintln!("| fault | between nodes, ms | median, ms | longest, ms |\n|---|--:|--:|--:|");
    for latency in LATENCIES {
        let mut cluster = start(latency);
        for (name, fault) in FAULTS {
            let mut pauses: Vec<_> =
                (0..sized(3, 11)).map(|_| measure_failover(&mut cluster, fault)).collect();
            pauses.sort_unstable();
            let (median, longest) = (pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
            let [apart, median_ms, longest_ms] =
                [latency, median, longest].map(|it| it.as_millis());
            eprintln!("| {name} | {apart} | {median_ms} | {longest_ms} |");
            assert!(longest < PAUSE_MAX, "{name}: {pauses:?}");
        }
    }
}

fn start(latency: Duration) -> Cluster {
    let mut cluster = match latency {
        Duration::ZERO => Cluster::new(3, options().real_timeouts()),
        _ => {
            let cluster = Cluster::new_linked(3, options().real_timeouts());
            cluster
                .numbers()
                .for_each(|node| cluster.links().set_links_of(node, LinkState::Slow(latency)));
            cluster
        }
    };
    cluster.restart();
    NewTopic::on(TOPIC, &ONE_ON_EACH).create(&cluster[1]);
    cluster
}

/// Injects a fault, and returns the time until another node acknowledges a write with `acks=all`.
fn measure_failover(cluster: &mut Cluster, fault: Fault) -> Duration {
    wait_until_in_sync(cluster, TOPIC, REPLICAS);
    elect_preferred(&mut cluster[cluster.leader()].wire(), TOPIC, ONE_ON_EACH.len());
    let node = if fault.is_controller { cluster.leader() } else { cluster.follower() };
    let others: Vec<usize> = cluster.numbers().filter(|other| *other != node).collect();
    write_anywhere(cluster, TOPIC, node - 1);
    let began = Instant::now();
    match fault.is_killed {
        true => cluster[node].kill(),
        false => cluster[node].pause(),
    }
    write_at(cluster, &others, TOPIC, node - 1);
    let pause = began.elapsed();
    if !fault.is_killed {
        cluster[node].resume();
    }
    cluster.restart();
    pause
}
