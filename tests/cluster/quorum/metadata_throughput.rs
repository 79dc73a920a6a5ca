//! Measures metadata changes per second and per sync.

use std::{
    thread,
    time::{Duration, Instant},
};

use tidelog_tests::{
    cluster::Cluster,
    network_faults::LinkState,
    node::{Node, Options},
    topics::NewTopic,
};

use crate::metadata_load::alter_config_repeatedly;

const CLIENTS: usize = 32;
const CHANGES_PER_CLIENT: u64 = 2_000;
const ROUNDS: usize = 9;
/// The latency between two nodes. Without one, the speed of this machine's disk would decide how
/// many changes wait for each sync.
const LATENCY: Duration = Duration::from_millis(1);

/// The controller's throughput while clients change configs as fast as they can.
struct Measurement {
    changes_per_second: f64,
    changes_per_sync: f64,
    elections: f64,
}

/// `scripts/test --full measurements` runs it alone, with a release build.
#[test]
#[ignore = "a measurement, for a machine that does nothing else"]
fn a_sync_carries_many_metadata_changes_and_three_nodes_1_ms_apart_are_half_as_fast_as_one() {
    let alone = Node::start(Options::default());
    let cluster = Cluster::start_linked(3, Options::default());
    cluster.numbers().for_each(|node| cluster.links().set_links_of(node, LinkState::Slow(LATENCY)));
    let rounds: Vec<[Measurement; 2]> = (0..ROUNDS)
        .map(|round| {
            let alone = measure("one node", round, &alone);
            [alone, measure("three nodes", round, &cluster[cluster.leader()])]
        })
        .collect();
    let share =
        median(&rounds, |[alone, three]| three.changes_per_second / alone.changes_per_second);
    let changes_per_sync = median(&rounds, |[_, three]| three.changes_per_sync);
    eprintln!(
        "medians: {share:.2} of one node's rate, {changes_per_sync:.0} changes for each sync"
    );
    assert!(rounds.iter().all(|[_, three]| three.elections == 0.0), "a busy leader is alive");
    assert!(changes_per_sync >= 50.0 && share >= 0.5);
}

fn median(rounds: &[[Measurement; 2]], figure: impl Fn(&[Measurement; 2]) -> f64) -> f64 {
    let mut figures: Vec<f64> = rounds.iter().map(figure).collect();
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

fn measure(what: &str, round: usize, leader: &Node) -> Measurement {
    let name = |client| format!("measured-{round}-{client}");
    let names: Vec<String> = (0..CLIENTS).map(name).collect();
    names.iter().for_each(|name| NewTopic::new(name, 1, 1).create(leader));
    let counters = || {
        ["commit_index", "log_sync_duration_seconds_count", "term"]
            .map(|name| leader.metric(&format!("tidelog_raft_{name}")).expect("a metric"))
    };
    let (began, before) = (Instant::now(), counters());
    thread::scope(|scope| {
        for name in &names {
            scope.spawn(|| alter_config_repeatedly(&mut leader.wire(), name, CHANGES_PER_CLIENT));
        }
    });
    let (after, seconds) = (counters(), began.elapsed().as_secs_f64());
    let [changes, syncs, elections] =
        std::array::from_fn(|counter| after[counter] - before[counter]);
    let measured = Measurement {
        changes_per_second: changes / seconds,
        changes_per_sync: changes / syncs,
        elections,
    };
    let Measurement { changes_per_second, changes_per_sync, .. } = measured;
    eprintln!(
        "{what}: {changes_per_second:.0} changes a second, {changes_per_sync:.0} for each sync"
    );
    measured
}
