//! Tests a cluster's life cycle with `tidelog` commands alone, while `tidelog bench verify` runs.

use std::{
    process::Command,
    sync::mpsc::{self, SyncSender, TryRecvError},
    thread::{self, JoinHandle},
};

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{run, tidelog, wait_until},
    topics::{partitions, wait_until_all, wait_until_in_sync},
};

use crate::{REPLICAS, options};

const TOPIC: &str = "orders";
const LOAD: &str = "bench verify --concurrency 4 --partitions 4 --rate 100 --duration 15s";
const NO_FAILED_WRITE: &str = " 0 refused, 0 without a final response";

#[test]
#[ignore = "takes minutes"]
fn no_write_fails_while_a_cluster_grows_shrinks_and_restarts() {
    run_life_cycle(|cluster, command, _| drop(tidelog_at(cluster, command, "")));
}

#[test]
#[ignore = "takes minutes"]
fn no_write_fails_if_a_node_dies_during_each_move() {
    run_life_cycle(|cluster, command, victim| {
        tidelog_at(cluster, &format!("{command} --throttle 1KB --no-wait"), "");
        wait_for_a_move(cluster);
        cluster[victim].kill();
        wait_until_all(cluster, TOPIC, "without the dead node", |it| !it.isr.contains(&victim));
        cluster[victim].restart();
        tidelog_at(cluster, "cluster moves --throttle off --yes", "");
        tidelog_at(cluster, "cluster moves --watch", "");
    });
}

/// `move_replicas` runs a command that moves replicas to its end. Its last argument is a node
/// that it may kill meanwhile.
fn run_life_cycle(move_replicas: impl Fn(&mut Cluster, &str, usize)) {
    let mut cluster = Cluster::new(3, options().real_timeouts());
    let alone = cluster.address(1);
    cluster[1].change(|options| options.set("cluster.seeds", &alone));
    cluster[1].restart();
    let records: Vec<_> = (0..6000).map(|number| format!("{number:01000}")).collect();
    tidelog_at(&cluster, &format!("topic create {TOPIC} --partitions 6"), "");
    for (partition, records) in records.chunks(1000).enumerate() {
        tidelog_at(&cluster, &format!("produce {TOPIC} -p {partition}"), &records.join("\n"));
    }
    let early_load = Load::start(&cluster, 1);

    assert!(cluster[1].terminate().success());
    cluster.configure_node(1);
    cluster.restart();
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    tidelog_at(&cluster, "topic alter --all --replicas 3 --yes", "");
    let load = Load::start(&cluster, REPLICAS);
    early_load.finish();

    let added = cluster.join(options().real_timeouts());
    move_replicas(&mut cluster, "cluster rebalance --yes", added);
    let states = partitions(&cluster[added], TOPIC).expect("the topic");
    assert!(states.iter().any(|it| it.replicas.contains(&added)), "{states:?}");

    let controller = cluster.leader();
    move_replicas(&mut cluster, "cluster remove 1 --yes", controller);
    assert!(cluster[1].wait_for_exit(CLUSTER_TIMEOUT).success());
    cluster.remove_first();

    for node in cluster.numbers() {
        tidelog_at(&cluster, &format!("cluster can-stop {node} --wait"), "");
        assert!(cluster[node].terminate().success());
        cluster[node].spawn();
    }
    tidelog_at(&cluster, "status --wait", "");
    load.finish();
    wait_until_all(&cluster, TOPIC, "on nodes 2 to 4", |it| it.isr.len() == REPLICAS);
    let consumed = tidelog_at(&cluster, &format!("consume {TOPIC}"), "");
    let mut consumed: Vec<_> = consumed.lines().collect();
    consumed.sort_unstable();
    assert!(consumed == records, "{} of {} records", consumed.len(), records.len());
}

fn wait_for_a_move(cluster: &Cluster) {
    wait_until("a replica moves", CLUSTER_TIMEOUT, || {
        let states = partitions(&cluster[2], TOPIC).unwrap_or_default();
        states.iter().any(|it| it.replicas.len() > REPLICAS)
    });
}

/// Runs a command that must succeed, and returns its output.
fn tidelog_at(cluster: &Cluster, arguments: &str, input: &str) -> String {
    eprintln!("tidelog {arguments}");
    run(command(&cluster.bootstrap(), arguments), input)
}

fn command(bootstrap: &str, arguments: &str) -> Command {
    let mut command = Command::new(tidelog());
    command.args(arguments.split_whitespace()).args(["--bootstrap-servers", bootstrap]);
    command
}

/// Runs of `bench verify`, one after the other. Each creates and deletes a topic.
struct Load {
    /// The runs go on until this is dropped.
    is_wanted: SyncSender<()>,
    thread: JoinHandle<()>,
}

impl Load {
    fn start(cluster: &Cluster, replicas: usize) -> Load {
        let (is_wanted, wanted) = mpsc::sync_channel(0);
        let arguments = format!("{LOAD} --replication-factor {replicas} --topic of-{replicas}");
        let bootstrap = cluster.bootstrap();
        let thread = thread::spawn(move || {
            while wanted.try_recv() == Err(TryRecvError::Empty) {
                let verdict = run(command(&bootstrap, &arguments), "");
                eprintln!("{verdict}");
                assert!(verdict.contains("PASSED") && verdict.contains(NO_FAILED_WRITE));
            }
        });
        Load { is_wanted, thread }
    }

    fn finish(self) {
        drop(self.is_wanted);
        self.thread.join().expect("every write was acknowledged and kept");
    }
}
