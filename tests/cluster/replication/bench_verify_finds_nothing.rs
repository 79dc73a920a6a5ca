//! `tidelog bench verify` while one thing after the other befalls the nodes.

use std::{
    process::{Command, Stdio},
    sync::mpsc::{self, Receiver, TryRecvError},
    thread,
};

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    node::Options,
    programs::{tidelog, wait_until},
    seed::Random,
};

use crate::{
    faults::{OF_THE_WIPED, Silence, heal, isolate},
    requests::{move_away, unregister},
    short_sessions, sized,
};

const LOAD: &str = "bench verify --concurrency 6 --partitions 3 --replication-factor 3 \
                    --consumers 2 --rate 500 --round 4s --request-timeout 2s --duration";

/// What befalls a node, or all of them.
#[derive(Debug, Clone, Copy)]
enum Trouble {
    /// It loses power.
    Dies,
    Falls(Silence),
    /// Its disk is replaced.
    Wiped,
    /// All lose power at the same moment.
    AllDie,
    /// A fourth node joins, and the first one is emptied and removed.
    Churn,
}

/// In this order, again and again.
const TROUBLES: [Trouble; 7] = [
    Trouble::Dies,
    Trouble::Falls(Silence::Stopped),
    Trouble::AllDie,
    Trouble::Falls(Silence::Mute),
    Trouble::Wiped,
    Trouble::Falls(Silence::Deaf),
    Trouble::Falls(Silence::CutOff),
];

#[test]
fn bench_verify_finds_everything_there_whatever_befalls_the_nodes() {
    let mut random = Random::new("bench_verify_finds_everything_there_whatever_befalls");
    let options = short_sessions().small_bounds().held();
    let options = OF_THE_WIPED.iter().fold(options, |options, said| options.expect_log(said));
    let mut cluster = Cluster::start_linked(3, options.clone());
    let (more_load, is_wanted) = mpsc::sync_channel(0);
    let bootstrap = cluster.bootstrap();
    let load = thread::spawn(move || verify_while(&is_wanted, &bootstrap));
    let round = &TROUBLES[..sized(1, TROUBLES.len())];
    // Churn happens once. Each other trouble befalls the nodes before it, and again after it.
    let troubles = round.iter().chain(&[Trouble::Churn]).chain(round.iter().cycle());
    let (mut more_load, mut count) = (Some(more_load), 0);
    for &trouble in troubles {
        let victim = cluster.numbers().start() + random.index(3);
        let others: Vec<usize> = cluster.numbers().filter(|node| *node != victim).collect();
        let mut go_on = |cluster: &Cluster| {
            let requests =
                || others.iter().map(|node| produce_requests(cluster, *node)).sum::<f64>();
            let wanted = requests() + 1.0 + random.below(200) as f64;
            wait_until("more produce requests, or the end", PATIENCE, || {
                load.is_finished() || requests() >= wanted
            });
        };
        go_on(&cluster);
        if load.is_finished() {
            break;
        }
        eprintln!("{trouble:?}: node {victim}");
        match trouble {
            Trouble::Dies => cluster[victim].kill(),
            Trouble::Falls(silence) => {
                isolate(&mut cluster, victim, silence);
                go_on(&cluster);
                heal(&mut cluster, victim, silence);
            }
            Trouble::Wiped => {
                cluster[victim].kill();
                cluster[victim].wipe();
            }
            Trouble::AllDie => cluster.kill(),
            Trouble::Churn => replace_first(&mut cluster, options.clone()),
        }
        cluster.restart();
        count += 1;
        more_load.take_if(|_| count > 2 * round.len());
    }
    load.join().expect("it finds nothing wrong");
    eprintln!("{count} troubles");
}

/// Runs the load again and again until the sender is dropped. One run of the full size outlasts
/// the troubles that must happen; a short one may not.
fn verify_while(is_wanted: &Receiver<()>, bootstrap: &str) {
    let mut command = Command::new(tidelog());
    command.args(LOAD.split_whitespace()).arg(sized("4s", "10m"));
    // What it complains of belongs to a failure.
    command.args(["--bootstrap-servers", bootstrap]).stderr(Stdio::inherit());
    while is_wanted.try_recv() == Err(TryRecvError::Empty) {
        let output = command.output().expect("it runs");
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && said.contains("PASSED"), "{said}");
        eprintln!("{said}");
    }
}

fn replace_first(cluster: &mut Cluster, options: Options) {
    let new = cluster.join(options);
    let others = [2, 3, 4];
    let mut wire = cluster[new].wire();
    wait_until("node 1 is empty", PATIENCE, || move_away(&mut wire, 1, &others));
    assert!(cluster[1].terminate().success());
    // Each round of the load has a new topic, which may have got replicas there in between.
    wait_until("node 1 is unregistered", PATIENCE, || {
        move_away(&mut wire, 1, &others) && unregister(&mut wire, 1)
    });
    cluster.remove_first();
}

/// Those answered since the node started.
fn produce_requests(cluster: &Cluster, node: usize) -> f64 {
    cluster[node].metric("tidelog_requests_total{api=\"Produce\"}").unwrap_or(0.0)
}
