//! Tests `cluster rebalance`, `remove`, `moves` and `topic move`, and the page on clusters.

mod on_apache_kafka;
mod page;

use std::{
    fs,
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{finish, run, tidelog, wait_until},
    topics::{NewTopic, Partition, partitions, wait_until_all, wait_until_in_sync},
};

use crate::options;

/// The size of each record. A fetch returns about eight of them from one partition.
const RECORD_BYTES: usize = 128 << 10;
/// So many records take several fetches, and under a throttle of 1KB most of an hour.
const RECORDS: usize = 24;

#[test]
fn moves_outlast_their_command_and_the_death_of_nodes() {
    let mut cluster = Cluster::start(3, options());
    NewTopic::on("orders", &[&[1, 2, 3][..]; 4]).create(&cluster[1]);
    wait_until_in_sync(&cluster, "orders", 3);
    let cli = Cli(cluster.bootstrap());
    cli.fill("orders", 4, RECORDS);
    cluster.join(options());
    wait_until("the commands know node 4", CLUSTER_TIMEOUT, || {
        cli.ok("cluster rebalance --dry-run").contains("\n3 moves, ")
    });
    cli.fails("cluster rebalance", 2, "--yes skips the confirmation");
    assert_eq!(replicas_by_node(&orders(&cluster)), [4, 4, 4, 0]);

    interrupt_and_cancel_a_rebalance(&cluster, &cli);
    rebalance_while_nodes_die(&mut cluster, &cli);
    cancel_a_removal(&cluster, &cli);
    remove_a_dead_node(&mut cluster, &cli);
    assert_eq!(cli.ok(r"consume orders --format %o\n").lines().count(), 4 * RECORDS);
}

#[test]
fn one_partition_and_one_leader_are_moved() {
    let cluster = Cluster::start(3, options());
    NewTopic::on("orders", &[&[1, 2][..]; 2]).create(&cluster[1]);
    wait_until_in_sync(&cluster, "orders", 2);
    let cli = Cli(cluster.bootstrap());
    cli.fill("orders", 2, 1);
    let preview = |line: &str| -> Value {
        serde_json::from_str(&cli.ok(&format!("{line} -o json"))).expect("one JSON object")
    };
    assert_eq!(preview("cluster remove 1 --dry-run")["moves"].as_array().map(Vec::len), Some(2));
    let moves = &preview("topic move orders -p 1 --to 3,2 --yes")["moves"];
    assert_eq!((&moves[0]["from"], &moves[0]["to"]), (&json!([1, 2]), &json!([3, 2])));
    cli.ok("topic move orders -p 0 --leader 2 --yes");
    wait_until("node 1 knows both moves", CLUSTER_TIMEOUT, || {
        let placed = orders(&cluster).into_iter().map(|it| (it.leader, it.replicas));
        placed.eq([(Some(2), vec![2, 1]), (Some(3), vec![3, 2])])
    });
    assert_eq!(cli.ok(r"consume orders --format %o\n"), "0\n0\n");
}

fn interrupt_and_cancel_a_rebalance(cluster: &Cluster, cli: &Cli) {
    let mut rebalance = cli.spawn("cluster rebalance --yes --throttle 1KB");
    rebalance.wait_for("moves done");
    kill_process(Pid::from_child(&rebalance.child), Signal::INT).expect("a child process");
    assert_eq!(rebalance.exit_code(), Some(130));
    rebalance.wait_for("the reassignments continue in the cluster: `tidelog cluster moves`");

    let listed = cli.moves();
    assert_eq!(listed["moves"].as_array().map(Vec::len), Some(3), "{listed}");
    assert_eq!(listed["throttle_bytes_per_second"], 1000, "{listed}");
    assert!(cli.ok("cluster moves --cancel --yes").ends_with("cancelled 3 moves\n"));
    wait_until_all(cluster, "orders", "off node 4", |it| !it.replicas.contains(&4));
}

fn rebalance_while_nodes_die(cluster: &mut Cluster, cli: &Cli) {
    let through_node_1 = Cli(cluster[1].bootstrap());
    let mut rebalance = through_node_1.spawn("cluster rebalance --yes --throttle 1KB --timeout 2m");
    rebalance.wait_for("moves done");
    cluster[1].kill();
    cluster[4].kill();
    rebalance.wait_for("waits for node 4, which is down");
    cluster.restart();
    cli.ok("cluster moves --throttle off");
    assert_eq!(rebalance.exit_code(), Some(0), "{}", rebalance.output());
    wait_until_in_sync(cluster, "orders", 3);
    wait_until_all(cluster, "orders", "balanced", |it| it.leader == Some(it.replicas[0]));
    assert_eq!(replicas_by_node(&orders(cluster)), [3, 3, 3, 3]);
    assert_eq!(cli.ok("cluster rebalance"), "nothing to move: the cluster is balanced\n");
}

fn cancel_a_removal(cluster: &Cluster, cli: &Cli) {
    cli.ok("cluster remove 4 --yes --throttle 1KB --no-wait");
    wait_until("the replicas of node 4 move", CLUSTER_TIMEOUT, || {
        cli.moves()["moves"] != json!([])
    });
    assert_eq!(cli.moves()["removals"], json!([{ "node": 4, "replicas_left": 3 }]));
    cli.fails("cluster moves --cancel --yes", 1, "`tidelog cluster remove 4 --cancel`");
    cli.ok("cluster remove 4 --cancel --yes");
    assert_eq!(cli.ok("cluster moves"), "no partition is moving\n");
    wait_until_all(cluster, "orders", "at rest", |it| it.replicas.len() == 3);
    assert_eq!(replicas_by_node(&orders(cluster)), [3, 3, 3, 3]);
}

/// The removal also shows that the throttle of the cancelled one no longer applies.
fn remove_a_dead_node(cluster: &mut Cluster, cli: &Cli) {
    NewTopic::on("only-copy", &[&[4]]).create(&cluster[1]);
    wait_until_in_sync(cluster, "only-copy", 1);
    cluster[4].kill();
    wait_until_all(cluster, "only-copy", "offline", |it| it.leader.is_none());
    cli.fails("cluster remove 4 --yes", 1, "only-copy-0: the partition has no leader to copy from");
    assert_eq!(replicas_by_node(&orders(cluster)), [4, 4, 4, 0]);

    cli.ok("topic delete only-copy --yes");
    cli.ok("cluster moves --watch");
    cli.fails("cluster remove 4 --yes", 3, "its nodes are 1, 2, 3");
    cli.fails("cluster remove 3 --yes", 1, "`tidelog topic alter orders --replicas 2`");
}

fn orders(cluster: &Cluster) -> Vec<Partition> {
    partitions(&cluster[1], "orders").expect("node 1 has the topic")
}

fn replicas_by_node(partitions: &[Partition]) -> [usize; 4] {
    [1, 2, 3, 4].map(|node| partitions.iter().filter(|it| it.replicas.contains(&node)).count())
}

/// Runs `tidelog` commands against these bootstrap servers.
struct Cli(String);

impl Cli {
    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(tidelog());
        command.args(arguments.split_whitespace()).env("TIDELOG_BOOTSTRAP_SERVERS", &self.0);
        command
    }

    fn ok(&self, arguments: &str) -> String {
        run(self.command(arguments), "")
    }

    #[track_caller]
    fn fails(&self, arguments: &str, exit_code: i32, message: &str) {
        let output = finish(self.command(arguments), "");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(exit_code), "{arguments}: {stderr}");
        assert!(stderr.contains(message), "{arguments}: {stderr}");
    }

    fn moves(&self) -> Value {
        serde_json::from_str(&self.ok("cluster moves -o json")).expect("JSON")
    }

    fn fill(&self, topic: &str, partitions: usize, records: usize) {
        let lines = format!("{}\n", "x".repeat(RECORD_BYTES)).repeat(records);
        for partition in 0..partitions {
            run(self.command(&format!("produce {topic} -p {partition}")), &lines);
        }
    }

    fn spawn(&self, arguments: &str) -> RunningCommand {
        let stderr = NamedTempFile::new().expect("a temporary file");
        let mut command = self.command(arguments);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(stderr.reopen().expect("a temporary file"));
        RunningCommand { child: command.spawn().expect("the command starts"), stderr }
    }
}

/// A command in the background. Dropping it kills the process.
struct RunningCommand {
    child: Child,
    stderr: NamedTempFile,
}

impl RunningCommand {
    fn output(&self) -> String {
        fs::read_to_string(self.stderr.path()).expect("a temporary file")
    }

    fn wait_for(&mut self, text: &str) {
        wait_until(&format!("the command prints {text:?}"), CLUSTER_TIMEOUT, || {
            let (has_exited, output) = (self.has_exited(), self.output());
            assert!(output.contains(text) || !has_exited, "no {text:?} in: {output}");
            output.contains(text)
        });
    }

    fn exit_code(&mut self) -> Option<i32> {
        wait_until("the command exits", CLUSTER_TIMEOUT, || self.has_exited());
        self.child.wait().expect("a child process").code()
    }

    fn has_exited(&mut self) -> bool {
        self.child.try_wait().expect("a child process").is_some()
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        let _ = self.child.kill(); // it may have exited
        let _ = self.child.wait();
    }
}
