//! Nodes that were away: cut off, wiped or paused. Each comes back as what it was.

use std::{fs, io, path::PathBuf, process::Command};

use tidelog_tests::{
    batch::Batch,
    cluster::{Cluster, PATIENCE},
    links::Way,
    load::Load,
    node::{Node, Options},
    programs::{files_below, finish, tidelog, wait_until},
    seed::Random,
    topics::{NewTopic, partitions},
    wire::Wire,
};

use crate::{
    changes::change,
    image::{assert_same_logs, common_image},
    partitions::{fetch, leaders, partition_of, produce, record, wait_until_fenced},
    restore::expect_restore,
    short_sessions,
    voters::voters,
};

/// Entries of the metadata log in memory, between snapshots, and behind a snapshot.
const WINDOW: u64 = 50;
const SNAPSHOT_EVERY: u64 = 100;
const TAIL: u64 = 600;

/// What is said while an empty directory wants a `node.id` whose old owner may be alive.
const OF_THE_WIPED: [&str; 2] = ["a broker is refused", "has no cluster yet"];

fn expect_wiped(options: Options) -> Options {
    let options = options.expect_torn_tails().expect_absences().set("node.accept.loss", "true");
    OF_THE_WIPED.iter().fold(options, |options, said| options.expect_log(said))
}

fn small_log() -> Options {
    short_sessions()
        .set("raft.entries.memory.max", &WINDOW.to_string())
        .set("raft.snapshot.entries", &SNAPSHOT_EVERY.to_string())
        .set("raft.log.tail.entries", &TAIL.to_string())
}

#[test]
fn a_node_that_was_cut_off_catches_up_from_the_log_and_after_compaction_from_one_snapshot() {
    let options = small_log().expect_absences();
    let cluster = Cluster::start_linked(3, options);
    NewTopic::new("changed", 1, 1).create(&cluster[1]);
    let (near, away) = (cluster.leader(), cluster.follower());
    let installed = || metric(&cluster[away], "tidelog_raft_snapshots_installed_total");
    let sent = || {
        let sent = |node| metric(&cluster[node], "tidelog_peer_snapshots_sent_total");
        cluster.numbers().map(sent).sum::<u64>()
    };
    // Past the memory window, and past what the log keeps.
    for (changes, snapshots) in [(8 * WINDOW, 0), (3 * TAIL, 1)] {
        let (before, from_files) = ((installed(), sent()), read_from_files(&cluster[near]));
        cluster.links().set_around(away, Way::Silent);
        // Else the changes would be on their way to it already.
        wait_until_fenced(&cluster, near, &[away]);
        change(&mut cluster[near].wire(), "changed", changes);
        // The log gets shorter only while there are changes.
        wait_until("the log is as short as it should be", PATIENCE, || {
            change(&mut cluster[near].wire(), "changed", SNAPSHOT_EVERY);
            let first = metric(&cluster[near], "tidelog_raft_first_index");
            snapshots == 0 || first > metric(&cluster[away], "tidelog_raft_applied_index") + 1
        });
        let end = metric(&cluster[near], "tidelog_raft_commit_index");
        assert!(metric(&cluster[away], "tidelog_raft_applied_index") + changes <= end, "cut off");
        cluster.links().set_around(away, Way::Open);
        wait_until("it catches up", PATIENCE, || {
            metric(&cluster[away], "tidelog_raft_applied_index") >= end
        });
        let after = (installed(), sent());
        assert_eq!((after.0 - before.0, after.1 - before.1), (snapshots, snapshots), "{changes}");
        let is_from_files = read_from_files(&cluster[near]) > from_files;
        assert!(is_from_files || snapshots > 0, "memory can't have had all of it");
    }
    wait_until_fenced(&cluster, away, &[]);
    common_image(&cluster);
}

/// How often the metadata leader sent entries that had left its memory.
fn read_from_files(leader: &Node) -> u64 {
    let reads =
        |result| metric(leader, &format!("tidelog_raft_wal_fallback_total{{result=\"{result}\"}}"));
    reads("disk") + reads("cache")
}

#[test]
fn a_wiped_voter_returns_to_its_place_and_nothing_of_it_is_served_empty() {
    let options = expect_wiped(short_sessions());
    let mut cluster = Cluster::start(3, options);
    NewTopic::new("kept", 6, 1).create(&cluster[1]);
    for (partition, leader) in leaders(&mut cluster[1].wire(), "kept").into_iter().enumerate() {
        let mut wire = cluster[leader.expect("all are led")].wire();
        let answer = produce(&mut wire, "kept", partition as i32, record("kept"));
        assert_eq!(answer.expect("an answer"), (0, 0));
    }
    let before = cluster[1].wire().describe().expect("an answer");
    let wiped = cluster.follower();
    let near = wiped % 3 + 1;
    let (_, directories) = voters(&mut cluster[near].wire());
    cluster[wiped].kill();
    cluster[wiped].wipe();
    cluster.restart();
    let (_, directories_now) = voters(&mut cluster[near].wire());
    assert_eq!(directories_now.len(), 3);
    assert_ne!(directories_now[&wiped], directories[&wiped], "an empty disk remembers no votes");
    assert_eq!(directories_now[&near], directories[&near]);
    for node in cluster.numbers() {
        assert_eq!(cluster[node].wire().describe().expect("an answer"), before, "the same cluster");
    }
    let partitions = partitions(&cluster[wiped], "kept").expect("an answer");
    let mut status = Command::new(tidelog());
    status.args(["status", "-b", &cluster.bootstrap()]);
    let status = String::from_utf8(finish(status, "").stdout).expect("text");
    for (number, partition) in (0..).zip(partitions) {
        let was_there = partition.replicas == [wiped];
        let mut wire = cluster[partition.replicas[0]].wire();
        let (code, end) = fetch(&mut wire, "kept", number).expect("an answer");
        let (refusal, _) = produce(&mut wire, "kept", number, record("more")).expect("an answer");
        if was_there {
            assert_eq!(partition.leader, None, "kept-{number} is offline");
            let named = status.lines().find(|line| line.contains("without a leader: kept-"));
            let named = named.is_some_and(|line| line.contains(&format!("kept-{number}")));
            assert!(named, "kept-{number} is named: {status}");
            assert!(code != 0 && refusal != 0, "kept-{number}: {code} {refusal}");
        } else {
            assert_eq!((code, end, refusal), (0, 1, 0), "kept-{number}");
        }
    }
}

/// As with a mistyped `--data-dir`.
#[test]
fn an_empty_directory_does_not_replace_one_with_the_only_replica() {
    const REFUSED: &str = "has the only complete replica of kept-";
    let options = expect_wiped(short_sessions()).set("node.accept.loss", "false");
    let mut cluster = Cluster::start(3, options.expect_log(REFUSED));
    NewTopic::new("kept", 3, 1).create(&cluster[1]);
    let away = cluster.follower();
    let partition = partition_of(&cluster, away, "kept");
    let mut wire = cluster[away].wire();
    let kept = produce(&mut wire, "kept", partition, record("kept"));
    assert_eq!(kept.expect("an answer"), (0, 0));
    let (dir, aside) = (cluster[away].dir().to_owned(), cluster.beside("aside"));
    cluster[away].kill();
    fs::rename(&dir, &aside).expect("the same file system");
    cluster[away].spawn();
    assert!(!cluster[away].wait_for_exit(PATIENCE).success());
    assert!(cluster[away].log_text().contains(REFUSED));
    cluster[away].wipe();
    fs::rename(&aside, &dir).expect("the same file system");
    cluster.restart();
    let found = fetch(&mut cluster[away].wire(), "kept", partition);
    assert_eq!(found.expect("an answer"), (0, 1));
}

#[test]
fn a_broker_that_was_paused_until_it_was_fenced_leads_again_from_its_real_end() {
    let mut random = Random::new("a_broker_that_was_paused");
    let mut cluster = Cluster::start(3, short_sessions().expect_absences());
    NewTopic::new("by-hand", 3, 1).create(&cluster[1]);
    let mut load = Load::start(&cluster.bootstrap(), "bulk");
    load.wait_for_more(&mut random);
    let leader = cluster.leader();
    // One that follows the metadata, and the one that leads it.
    for paused in [leader % 3 + 1, leader] {
        let partition = partition_of(&cluster, paused, "by-hand");
        let mut wire = cluster[paused].wire();
        let mut producer = Producer::new(&mut wire, partition);
        let end = producer.next(&mut wire);
        let (_, epoch) = leadership(&cluster[paused], partition).expect("a response");
        cluster[paused].pause();
        wait_until_fenced(&cluster, paused % 3 + 1, &[paused]);
        cluster[paused].resume();
        // At first it knows only what was true before.
        wait_until("it leads again", PATIENCE, || {
            let known = leadership(&cluster[paused], partition);
            known.is_ok_and(|(leader, now)| leader == Some(paused) && now > epoch)
        });
        // While its lease was expired, the broker may have closed its client connections.
        cluster[paused].wait_until_ready();
        wire.reconnect().expect("the broker accepts connections");
        assert_eq!(producer.again(&mut wire), end, "a retry is a duplicate");
        assert_eq!(producer.next(&mut wire), end + 1, "it goes on at the real end");
        load.wait_for_more(&mut random);
    }
    load.finish_and_verify(&cluster.bootstrap());
    common_image(&cluster);
}

/// Leader and leader epoch, as a node knows.
fn leadership(node: &Node, partition: i32) -> io::Result<(Option<usize>, i32)> {
    let known = &partitions(node, "by-hand")?[partition as usize];
    Ok((known.leader, known.leader_epoch))
}

/// An idempotent producer by hand, of one record a batch.
struct Producer {
    id: i64,
    partition: i32,
    next: i32,
}

impl Producer {
    fn new(wire: &mut Wire, partition: i32) -> Producer {
        Producer { id: wire.init_producer_id().expect("an answer"), partition, next: 0 }
    }

    /// Produces the next record and returns its offset.
    fn next(&mut self, wire: &mut Wire) -> i64 {
        self.next += 1;
        self.again(wire)
    }

    /// Produces the same record again.
    fn again(&self, wire: &mut Wire) -> i64 {
        let batch = Batch {
            producer_id: self.id,
            producer_epoch: 0,
            base_sequence: self.next - 1,
            ..Batch::new(vec![b"once".to_vec()])
        };
        let records = batch.encode().freeze();
        let (code, offset) = produce(wire, "by-hand", self.partition, records).expect("an answer");
        assert_eq!(code, 0, "batch {}", self.next);
        offset
    }
}

/// A wiped voter that joined by a snapshot and dies right after it starts, always.
#[test]
fn a_node_that_is_killed_right_after_its_first_snapshot_starts_again() {
    const INSTALLED: &str = "installed a snapshot of the leader";
    let options =
        short_sessions().set("raft.snapshot.entries", "50").set("raft.log.tail.entries", "10");
    let options = expect_wiped(options);
    let mut cluster = Cluster::start(3, options);
    NewTopic::new("changed", 1, 1).create(&cluster[1]);
    change(&mut cluster[1].wire(), "changed", 200);
    let wiped = cluster.follower();
    cluster[wiped].kill();
    cluster[wiped].wipe();
    let installed = |node: &Node| node.log().iter().filter(|line| line.contains(INSTALLED)).count();
    let before = installed(&cluster[wiped]);
    cluster[wiped].spawn();
    wait_until(INSTALLED, PATIENCE, || installed(&cluster[wiped]) > before);
    for _ in 0..2 {
        cluster[wiped].kill();
        cluster.restart();
    }
    change(&mut cluster[wiped].wire(), "changed", 10);
    common_image(&cluster);
    cluster.terminate();
    assert_same_logs(&cluster);
}

/// Metadata that is older than the records must not take them for a deleted topic's.
#[test]
fn records_that_older_metadata_does_not_know_are_kept_and_named() {
    const ASIDE: &str = "metadata does not know this partition: its log was set aside";
    let options = expect_restore().expect_log(ASIDE).expect_absences();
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
        let answer = produce(&mut cluster[node].wire(), "new", partition, record(&needle(node)));
        assert_eq!(answer.expect("an answer"), (0, 0));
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
        let files = files_below(cluster[node].dir());
        let holds = |path: &PathBuf| {
            let bytes = fs::read(path).expect("a file");
            bytes.windows(needle(node).len()).any(|window| window == needle(node).as_bytes())
        };
        assert!(files.iter().any(holds), "node {node} has its record");
    }
    assert_eq!(common_image(&cluster).topics.keys().collect::<Vec<_>>(), ["old"]);
}

fn needle(node: usize) -> String {
    format!("the only record of node {node}")
}

/// Copies one folder of a data directory beside or into it.
fn copy(cluster: &Cluster, node: usize, from: &str, to: &str) {
    let place = |name: &str| match name {
        "raft" => cluster[node].dir().join(name),
        _ => cluster.beside(&format!("{name}-{node}")),
    };
    let copied = Command::new("cp").arg("-r").arg(place(from)).arg(place(to)).status();
    assert!(copied.expect("cp runs").success());
}

fn metric(node: &Node, series: &str) -> u64 {
    node.metric(series).expect("a metric") as u64
}
