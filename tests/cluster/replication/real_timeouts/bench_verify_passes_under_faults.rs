//! Tests that `tidelog bench verify` passes while a series of faults is injected into the cluster.

use std::{
    process::{Command, Stdio},
    sync::mpsc::{self, Receiver, TryRecvError},
    thread,
};

use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{tidelog, wait_until},
    node::Options,
    seeded_random::Random,
};

use crate::{
    faults::{Isolation, WIPED_NODE_LOGS, heal, isolate},
    options,
    requests::{drain_node, unregister},
};

const LOAD: &str = "bench verify --concurrency 6 --partitions 3 --replication-factor 3 \
                    --consumers 2 --round 4s --request-timeout 2s";

/// A fault injected into one node or the whole cluster.
#[derive(Debug, Clone, Copy)]
enum Fault {
    /// One node loses power.
    PowerLoss,
    Isolated(Isolation),
    /// One node's disk is replaced with an empty one.
    Wiped,
    /// All nodes lose power at the same time.
    ClusterPowerLoss,
    /// A fourth node joins, and the first node is drained and removed.
    Churn,
}

/// The faults to inject, repeated in this order.
const FAULTS: [Fault; 7] = [
    Fault::PowerLoss,
    Fault::Isolated(Isolation::Paused),
    Fault::ClusterPowerLoss,
    Fault::Isolated(Isolation::OutboundDropped),
    Fault::Wiped,
    Fault::Isolated(Isolation::InboundDropped),
    Fault::Isolated(Isolation::Partitioned),
];

#[test]
fn bench_verify_finds_all_records_under_every_fault() {
    let random = Random::new("bench_verify_finds_everything_there_whatever_befalls");
    verify_under_faults(random, "--rate 500", 200);
}

/// The producers use both transaction versions, and commit offsets in their transactions.
#[test]
fn bench_verify_finds_all_transactions_atomic_under_every_fault() {
    let random = Random::new("bench_verify_finds_all_transactions_atomic_under_every_fault");
    let verdicts = verify_under_faults(random, "--transactions --rate 100", sized(20, 200));
    assert!(verdicts.contains("transaction version 1 and 2"), "{verdicts}");
}

/// Injects faults while the load runs with these flags, and returns its verdicts. Between two
/// faults, the cluster handles up to `requests_max` produce requests.
fn verify_under_faults(mut random: Random, flags: &'static str, requests_max: u64) -> String {
    let options = options().short_sessions().small_bounds().power_loss();
    let options = options.set("transaction.state.log.num.partitions", sized("6", "50"));
    let options = WIPED_NODE_LOGS.iter().fold(options, |options, line| options.expect_log(line));
    // An isolated leader misses markers. Until it learns that it is deposed, it may append a later
    // epoch's batch, which it can't commit. The load fails if a committed transaction is aborted.
    let options = options.expect_log("that an earlier epoch of its producer left open");
    let mut cluster = Cluster::start_linked(3, options.clone());
    let (more_load, is_wanted) = mpsc::sync_channel(0);
    let bootstrap = cluster.bootstrap();
    let load = thread::spawn(move || verify_while(&is_wanted, &bootstrap, flags));
    let round = &FAULTS[..sized(1, FAULTS.len())];
    // Churn happens once. Every other fault is injected both before and after it.
    let faults = round.iter().chain(&[Fault::Churn]).chain(round.iter().cycle());
    let (mut more_load, mut count) = (Some(more_load), 0);
    for &fault in faults {
        let victim = cluster.numbers().start() + random.index(3);
        let others: Vec<usize> = cluster.numbers().filter(|node| *node != victim).collect();
        let mut await_progress = |cluster: &Cluster| {
            let requests =
                || others.iter().map(|node| produce_requests(cluster, *node)).sum::<f64>();
            let wanted = requests() + 1.0 + random.below(requests_max) as f64;
            wait_until("more produce requests, or the end", CLUSTER_TIMEOUT, || {
                load.is_finished() || requests() >= wanted
            });
        };
        await_progress(&cluster);
        if load.is_finished() {
            break;
        }
        eprintln!("{fault:?}: node {victim}");
        match fault {
            Fault::PowerLoss => cluster[victim].kill(),
            Fault::Isolated(silence) => {
                isolate(&mut cluster, victim, silence);
                await_progress(&cluster);
                heal(&mut cluster, victim, silence);
            }
            Fault::Wiped => {
                cluster[victim].kill();
                cluster[victim].wipe();
            }
            Fault::ClusterPowerLoss => cluster.kill(),
            Fault::Churn => replace_first(&mut cluster, options.clone()),
        }
        cluster.restart();
        count += 1;
        more_load.take_if(|_| count > 2 * round.len());
    }
    eprintln!("{count} faults");
    load.join().expect("it finds nothing wrong")
}

/// Runs the load repeatedly until the sender is dropped. One full-size run outlasts the required
/// faults, but a short run may not.
fn verify_while(is_wanted: &Receiver<()>, bootstrap: &str, flags: &str) -> String {
    let mut command = Command::new(tidelog());
    command.args(LOAD.split_whitespace()).args(flags.split_whitespace());
    command.args(["--duration", sized("4s", "10m")]);
    // Inherit stderr, so that the tool's errors appear in the output of a failed test.
    command.args(["--bootstrap-servers", bootstrap]).stderr(Stdio::inherit());
    let mut verdicts = String::new();
    while is_wanted.try_recv() == Err(TryRecvError::Empty) {
        let output = command.output().expect("it runs");
        let output_text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && output_text.contains("PASSED"), "{output_text}");
        eprintln!("{output_text}");
        verdicts += &output_text;
    }
    verdicts
}

fn replace_first(cluster: &mut Cluster, options: Options) {
    let new = cluster.join(options);
    let others = [2, 3, 4];
    let mut wire = cluster[new].wire();
    wait_until("node 1 is empty", CLUSTER_TIMEOUT, || drain_node(&mut wire, 1, &others));
    assert!(cluster[1].terminate().success());
    // Each round of the load creates a topic, which may have placed new replicas on node 1 in the
    // meantime.
    wait_until("node 1 is unregistered", CLUSTER_TIMEOUT, || {
        drain_node(&mut wire, 1, &others) && unregister(&mut wire, 1)
    });
    cluster.remove_first();
}

/// Returns the number of produce requests that the node has handled since it started.
fn produce_requests(cluster: &Cluster, node: usize) -> f64 {
    cluster[node].metric("tidelog_requests_total{api=\"Produce\"}").unwrap_or(0.0)
}
