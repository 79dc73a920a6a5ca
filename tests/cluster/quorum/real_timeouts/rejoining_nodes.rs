//! Tests that nodes rejoin the cluster after being partitioned off, wiped or paused.

use std::{fs, io, path::PathBuf, process::Command};

use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{files_below, finish, tidelog, wait_until},
    network_faults::LinkState,
    node::{Node, Options},
    producer_load::Load,
    seeded_random::Random,
    status::unwrapped,
    topics::{NewTopic, partitions},
    wire::Wire,
};

use super::cluster_restore::expect_restore;
use crate::{
    metadata_comparison::{assert_same_logs, common_image},
    metadata_load::alter_config_repeatedly,
    partition_requests::{fetch, leaders, partition_of, produce, record, wait_until_fenced},
    voter_changes::voters,
};

/// Metadata log entries kept in memory. The next two are the entries between snapshots, and the
/// entries retained before a snapshot.
const WINDOW: u64 = 50;
const SNAPSHOT_EVERY: u64 = 100;
const TAIL: u64 = 600;

/// Log lines expected while an empty directory claims a `node.id` whose previous owner may be
/// alive.
const WIPED_NODE_LOGS: [&str; 2] = ["rejected a broker", "has no cluster yet"];

fn expect_wiped(options: Options) -> Options {
    let options =
        options.expect_torn_tails().expect_node_failures().set("node.accept.loss", "true");
    WIPED_NODE_LOGS.iter().fold(options, |options, line| options.expect_log(line))
}

fn small_log() -> Options {
    Options::default()
        .short_sessions()
        .set("raft.entries.memory.max", &WINDOW.to_string())
        .set("raft.snapshot.entries", &SNAPSHOT_EVERY.to_string())
        .set("raft.log.tail.entries", &TAIL.to_string())
}

#[test]
fn a_node_that_was_cut_off_catches_up_from_the_log_and_after_compaction_from_one_snapshot() {
    let options = small_log().expect_node_failures();
    let cluster = Cluster::start_linked(3, options);
    NewTopic::new("changed", 1, 1).create(&cluster[1]);
    let (controller, isolated) = (cluster.leader(), cluster.follower());
    let installed = || metric(&cluster[isolated], "tidelog_raft_snapshots_installed_total");
    let sent = || {
        let sent = |node| metric(&cluster[node], "tidelog_peer_snapshots_sent_total");
        cluster.numbers().map(sent).sum::<u64>()
    };
    // First fall behind the in-memory window, then behind the start of the compacted log.
    for (changes, snapshots) in [(8 * WINDOW, 0), (3 * TAIL, 1)] {
        let (before, from_files) = ((installed(), sent()), read_from_files(&cluster));
        cluster.links().set_links_of(isolated, LinkState::Silent);
        // Wait until the node is fenced, or the changes would already be in flight to it.
        wait_until_fenced(&cluster, controller, &[isolated]);
        alter_config_repeatedly(&mut cluster[controller].wire(), "changed", changes);
        // The log is compacted only while changes keep coming.
        wait_until("the log is as short as it should be", CLUSTER_TIMEOUT, || {
            alter_config_repeatedly(&mut cluster[controller].wire(), "changed", SNAPSHOT_EVERY);
            let next = metric(&cluster[isolated], "tidelog_raft_applied_index") + 1;
            // After a stall, either of the connected nodes may be the controller.
            let mut connected = cluster.numbers().filter(|node| *node != isolated);
            let is_compacted = |node| metric(&cluster[node], "tidelog_raft_first_index") > next;
            snapshots == 0 || connected.all(is_compacted)
        });
        let end = metric(&cluster[controller], "tidelog_raft_commit_index");
        assert!(
            metric(&cluster[isolated], "tidelog_raft_applied_index") + changes <= end,
            "cut off"
        );
        cluster.links().set_links_of(isolated, LinkState::Open);
        wait_until("it catches up", CLUSTER_TIMEOUT, || {
            metric(&cluster[isolated], "tidelog_raft_applied_index") >= end
        });
        assert_eq!(installed() - before.0, snapshots, "after {changes} changes");
        // The controller may repeat a snapshot until the follower's response arrives. The follower
        // ignores the copy. The sender counts a snapshot only after the transfer has ended.
        wait_until("a snapshot is sent only if one is needed", CLUSTER_TIMEOUT, || {
            (sent() - before.1).min(1) == snapshots
        });
        let is_from_files = read_from_files(&cluster) > from_files;
        assert!(is_from_files || snapshots > 0, "memory can't have had all of it");
    }
    wait_until_fenced(&cluster, isolated, &[]);
    common_image(&cluster);
}

/// Returns how often a controller read entries that were no longer in memory to send them.
fn read_from_files(cluster: &Cluster) -> u64 {
    let reads = |node, result| {
        metric(&cluster[node], &format!("tidelog_raft_wal_fallback_total{{result=\"{result}\"}}"))
    };
    cluster.numbers().map(|node| reads(node, "disk") + reads(node, "cache")).sum()
}

#[test]
fn a_wiped_voter_rejoins_and_its_partitions_are_not_served_empty() {
    let options = expect_wiped(Options::default().short_sessions());
    let mut cluster = Cluster::start(3, options);
    NewTopic::new("kept", 6, 1).create(&cluster[1]);
    for (partition, leader) in leaders(&mut cluster[1].wire(), "kept").into_iter().enumerate() {
        let mut wire = cluster[leader.expect("all are led")].wire();
        let response = produce(&mut wire, "kept", partition as i32, record("kept"));
        assert_eq!(response.expect("a response"), (0, 0));
    }
    let before = cluster[1].wire().describe().expect("a response");
    let wiped = cluster.follower();
    let survivor = wiped % 3 + 1;
    let (_, directories) = voters(&mut cluster[survivor].wire());
    cluster[wiped].kill();
    cluster[wiped].wipe();
    cluster.restart();
    let (_, directories_now) = voters(&mut cluster[survivor].wire());
    assert_eq!(directories_now.len(), 3);
    assert_ne!(directories_now[&wiped], directories[&wiped], "an empty disk remembers no votes");
    assert_eq!(directories_now[&survivor], directories[&survivor]);
    for node in cluster.numbers() {
        assert_eq!(
            cluster[node].wire().describe().expect("a response"),
            before,
            "the same cluster"
        );
    }
    let partitions = partitions(&cluster[wiped], "kept").expect("a response");
    let mut status = Command::new(tidelog());
    status.args(["status", "-b", &cluster.bootstrap()]);
    let status = String::from_utf8(finish(status, "").stdout).expect("text");
    let status = unwrapped(&status);
    for (number, partition) in (0..).zip(partitions) {
        let was_there = partition.replicas == [wiped];
        let mut wire = cluster[partition.replicas[0]].wire();
        let (code, end) = fetch(&mut wire, "kept", number).expect("a response");
        let (produce_code, _) =
            produce(&mut wire, "kept", number, record("more")).expect("a response");
        if was_there {
            assert_eq!(partition.leader, None, "kept-{number} is offline");
            let named = status.lines().find(|line| line.contains("without a leader: kept-"));
            let named = named.is_some_and(|line| line.contains(&format!("kept-{number}")));
            assert!(named, "kept-{number} is named: {status}");
            assert!(code != 0 && produce_code != 0, "kept-{number}: {code} {produce_code}");
        } else {
            assert_eq!((code, end, produce_code), (0, 1, 0), "kept-{number}");
        }
    }
}

/// Simulates a mistyped `--data-dir`.
#[test]
fn an_empty_directory_does_not_replace_one_with_the_only_replica() {
    const REJECTED: &str = "has the only complete replica of kept-";
    let options =
        expect_wiped(Options::default().short_sessions()).set("node.accept.loss", "false");
    let mut cluster = Cluster::start(3, options.expect_log(REJECTED));
    NewTopic::new("kept", 3, 1).create(&cluster[1]);
    let follower = cluster.follower();
    let partition = partition_of(&cluster, follower, "kept");
    let mut wire = cluster[follower].wire();
    let kept = produce(&mut wire, "kept", partition, record("kept"));
    assert_eq!(kept.expect("a response"), (0, 0));
    let (dir, aside) = (cluster[follower].dir().to_owned(), cluster.scratch_path("aside"));
    cluster[follower].kill();
    fs::rename(&dir, &aside).expect("the same file system");
    cluster[follower].spawn();
    assert!(!cluster[follower].wait_for_exit(CLUSTER_TIMEOUT).success());
    assert!(cluster[follower].log_text().contains(REJECTED));
    cluster[follower].wipe();
    fs::rename(&aside, &dir).expect("the same file system");
    cluster.restart();
    let fetched = fetch(&mut cluster[follower].wire(), "kept", partition);
    assert_eq!(fetched.expect("a response"), (0, 1));
}

#[test]
fn a_broker_that_was_paused_until_it_was_fenced_leads_again_from_its_real_end() {
    let mut random = Random::new("a_broker_that_was_paused");
    let mut cluster = Cluster::start(3, Options::default().short_sessions().expect_node_failures());
    NewTopic::new("by-hand", 3, 1).create(&cluster[1]);
    let mut load = Load::start(&cluster.bootstrap(), "bulk");
    load.wait_for_more(&mut random);
    let leader = cluster.leader();
    // Pause a follower of the metadata log first, then the active controller.
    for paused in [leader % 3 + 1, leader] {
        let partition = partition_of(&cluster, paused, "by-hand");
        let mut wire = cluster[paused].wire();
        let mut producer = Producer::new(&mut wire, partition);
        let end = producer.next(&mut wire);
        let (_, epoch) = leadership(&cluster[paused], partition).expect("a response");
        cluster[paused].pause();
        wait_until_fenced(&cluster, paused % 3 + 1, &[paused]);
        cluster[paused].resume();
        // Right after it resumes, the broker still has stale metadata.
        wait_until("it leads again", CLUSTER_TIMEOUT, || {
            let known = leadership(&cluster[paused], partition);
            known.is_ok_and(|(leader, now)| leader == Some(paused) && now > epoch)
        });
        // While its lease was expired, the broker may have closed its client connections.
        cluster[paused].wait_until_ready();
        wire.reconnect().expect("the broker accepts connections");
        assert_eq!(producer.retry(&mut wire), end, "a retry is a duplicate");
        assert_eq!(producer.next(&mut wire), end + 1, "it goes on at the real end");
        load.wait_for_more(&mut random);
    }
    load.finish_and_verify(&cluster.bootstrap());
    common_image(&cluster);
}

/// Returns the partition's leader and leader epoch, as the connected node reports them.
fn leadership(node: &Node, partition: i32) -> io::Result<(Option<usize>, i32)> {
    let known = &partitions(node, "by-hand")?[partition as usize];
    Ok((known.leader, known.leader_epoch))
}

/// A minimal idempotent producer that sends one record per batch.
struct Producer {
    id: i64,
    partition: i32,
    next: i32,
}

impl Producer {
    fn new(wire: &mut Wire, partition: i32) -> Producer {
        Producer { id: wire.init_producer_id().expect("a response"), partition, next: 0 }
    }

    /// Produces the next record and returns its offset.
    fn next(&mut self, wire: &mut Wire) -> i64 {
        self.next += 1;
        self.retry(wire)
    }

    /// Produces the same record again.
    fn retry(&self, wire: &mut Wire) -> i64 {
        let batch = Batch {
            producer_id: self.id,
            producer_epoch: 0,
            base_sequence: self.next - 1,
            ..Batch::new(vec![b"once".to_vec()])
        };
        let records = batch.encode().freeze();
        let (code, offset) = produce(wire, "by-hand", self.partition, records).expect("a response");
        assert_eq!(code, 0, "batch {}", self.next);
        offset
    }
}

/// A wiped voter that joined through a snapshot must restart even if it is killed right afterwards.
#[test]
fn a_node_that_is_killed_right_after_its_first_snapshot_starts_again() {
    const INSTALLED: &str = "installed a snapshot from the leader";
    let options = Options::default()
        .short_sessions()
        .set("raft.snapshot.entries", "50")
        .set("raft.log.tail.entries", "10");
    let options = expect_wiped(options);
    let mut cluster = Cluster::start(3, options);
    NewTopic::new("changed", 1, 1).create(&cluster[1]);
    alter_config_repeatedly(&mut cluster[1].wire(), "changed", 200);
    let wiped = cluster.follower();
    cluster[wiped].kill();
    cluster[wiped].wipe();
    let installed = |node: &Node| node.log().iter().filter(|line| line.contains(INSTALLED)).count();
    let before = installed(&cluster[wiped]);
    cluster[wiped].spawn();
    wait_until(INSTALLED, CLUSTER_TIMEOUT, || installed(&cluster[wiped]) > before);
    for _ in 0..2 {
        cluster[wiped].kill();
        cluster.restart();
    }
    alter_config_repeatedly(&mut cluster[wiped].wire(), "changed", 10);
    common_image(&cluster);
    cluster.terminate();
    assert_same_logs(&cluster);
}

/// A node whose metadata is older than its logs must not mistake them for a deleted topic's.
#[test]
fn records_that_older_metadata_does_not_know_are_kept_and_named() {
    const ASIDE: &str = "this partition is not in the metadata: its log was set aside";
    let options = expect_restore().expect_log(ASIDE).expect_node_failures();
    let mut cluster = Cluster::start(3, options);
    NewTopic::new("old", 3, 1).create(&cluster[1]);
    cluster.terminate();
    for node in cluster.numbers() {
        copy(&cluster, node, "raft", "copy");
    }
    cluster.restart();
    NewTopic::new("new", 3, 1).create(&cluster[1]);
    for node in cluster.numbers() {
        let partition = partition_of(&cluster, node, "new");
        let response = produce(&mut cluster[node].wire(), "new", partition, record(&needle(node)));
        assert_eq!(response.expect("a response"), (0, 0));
    }
    cluster.terminate();
    cluster.forget_votes();
    for node in cluster.numbers() {
        fs::remove_dir_all(cluster[node].dir().join("raft")).expect("a directory of ours");
        copy(&cluster, node, "copy", "raft");
    }
    cluster.restart();
    for node in cluster.numbers() {
        cluster[node].wait_for_log(ASIDE);
    }
    assert_eq!(common_image(&cluster).topics.keys().collect::<Vec<_>>(), ["old"]);
    // A running node can move a file during the search.
    cluster.terminate();
    for node in cluster.numbers() {
        let files = files_below(cluster[node].dir());
        let holds = |path: &PathBuf| {
            let bytes = fs::read(path).expect("a file");
            bytes.windows(needle(node).len()).any(|window| window == needle(node).as_bytes())
        };
        assert!(files.iter().any(holds), "node {node} has its record");
    }
}

fn needle(node: usize) -> String {
    format!("the only record of node {node}")
}

/// Copies a folder between a node's data directory (`raft`) and a backup location next to it.
fn copy(cluster: &Cluster, node: usize, from: &str, to: &str) {
    let path_of = |name: &str| match name {
        "raft" => cluster[node].dir().join(name),
        _ => cluster.scratch_path(&format!("{name}-{node}")),
    };
    let copied = Command::new("cp").arg("-r").arg(path_of(from)).arg(path_of(to)).status();
    assert!(copied.expect("cp runs").success());
}

fn metric(node: &Node, series: &str) -> u64 {
    node.metric(series).expect("a metric") as u64
}
