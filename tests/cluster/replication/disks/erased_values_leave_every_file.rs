//! Searches every file of three nodes for the values of an erased key and of a deleted topic.

use std::{
    fs,
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{files_below, wait_with_backoff},
    status::succeed,
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use super::{flags, read, try_to_write, write};
use crate::{REPLICAS, options};

const KEY: &[u8] = b"name-of-the-person";
const VALUE: &[u8] = b"address-of-the-person";
const DELETED: &[u8] = b"record-of-the-deleted-topic";

#[test]
fn a_quiet_cluster_erases_a_key_and_a_topic() {
    let cluster = cluster_with_secrets();
    erase(&cluster);
    set_deadline(&cluster);
    wait_until_erased(&cluster);
}

#[test]
#[ignore = "slow"]
fn a_busy_cluster_erases_a_key_and_a_topic() {
    let cluster = cluster_with_secrets();
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let load = scope.spawn(|| {
            let batch = Batch::new(vec![vec![b'x'; 400_000]]);
            let mut written = 0;
            while !is_done.load(Ordering::Relaxed) {
                written += usize::from(try_to_write(&cluster, "busy", 0, &batch).is_some());
            }
            written
        });
        let erased = scope.spawn(|| {
            erase(&cluster);
            set_deadline(&cluster);
            wait_until_erased(&cluster);
        });
        let outcome = erased.join();
        is_done.store(true, Ordering::Relaxed);
        assert!(outcome.is_ok() && load.join().expect("no panic") > 0);
    });
}

#[test]
fn a_leader_that_dies_after_the_tombstone_erases_it_once_it_is_back() {
    let mut cluster = cluster_with_secrets();
    erase(&cluster);
    cluster[3].kill();
    wait_until_all(&cluster, "people", "led by another node", |it| it.leader == Some(2));
    assert!(!files_with(&cluster, 3, VALUE).is_empty());
    set_deadline(&cluster);
    wait_with_backoff("the running nodes have erased the values", CLUSTER_TIMEOUT, || {
        let secrets = [(1, VALUE), (2, VALUE), (1, DELETED), (2, DELETED)];
        secrets.iter().all(|(node, secret)| files_with(&cluster, *node, secret).is_empty())
    });
    cluster[3].restart();
    wait_until_erased(&cluster);
}

fn cluster_with_secrets() -> Cluster {
    let options = options()
        .set("log.erasure.interval.ms", "2000")
        .set("log.segment.delete.delay.ms", "500")
        .set("log.retention.check.interval.ms", "200")
        .set("log.cleaner.backoff.ms", "200")
        .set("wal.file.bytes", "4194304")
        .set("wal.max.bytes", "33554432");
    let cluster = Cluster::start(3, options);
    let topic = |name| NewTopic::on(name, &[&[3, 2, 1]]);
    let people = topic("people").set("cleanup.policy", "compact");
    people.set("delete.retention.ms", "1000").create(&cluster[1]);
    topic("former").create(&cluster[1]);
    topic("busy").set("retention.bytes", "20000000").create(&cluster[1]);
    for name in ["people", "former", "busy"] {
        wait_until_in_sync(&cluster, name, REPLICAS);
    }
    // Enough for a segment file that the node would reuse.
    for _ in 0..12 {
        write(&cluster, "former", 0, &Batch::new(vec![DELETED.repeat(15_000)]));
    }
    let keys = vec![KEY.to_vec(), b"other".to_vec()];
    write(
        &cluster,
        "people",
        0,
        &Batch { keys, ..Batch::new(vec![VALUE.to_vec(), b"stays".to_vec()]) },
    );
    for node in cluster.numbers() {
        for secret in [KEY, VALUE, DELETED] {
            // A search can miss a record that moves from the WAL to a segment meanwhile.
            wait_with_backoff("the search finds the secret", CLUSTER_TIMEOUT, || {
                !files_with(&cluster, node, secret).is_empty()
            });
        }
    }
    cluster
}

fn erase(cluster: &Cluster) {
    succeed(&format!("tidelog topic delete former --yes {}", flags(cluster)));
    let tombstone =
        Batch { keys: vec![KEY.to_vec()], are_tombstones: true, ..Batch::new(vec![Vec::new()]) };
    write(cluster, "people", 0, &tombstone);
}

fn set_deadline(cluster: &Cluster) {
    let flags = flags(cluster);
    succeed(&format!("tidelog topic alter people -c max.compaction.lag.ms=2000 --yes {flags}"));
}

fn wait_until_erased(cluster: &Cluster) {
    for node in cluster.numbers() {
        for secret in [VALUE, DELETED, KEY] {
            let what = format!("node {node} has erased {}", String::from_utf8_lossy(secret));
            let mut printed = Vec::new();
            // A file that is renamed during one search could be missed.
            let mut clean_searches = 0;
            wait_with_backoff(&what, CLUSTER_TIMEOUT, || {
                let found = files_with(cluster, node, secret);
                clean_searches = if found.is_empty() { clean_searches + 1 } else { 0 };
                if found != printed {
                    eprintln!("{what} except in {found:?}");
                    printed = found;
                }
                clean_searches == 2
            });
        }
    }
    let left = Vec::from_iter(read(cluster, "people", 0).into_iter().map(|record| record.2));
    assert_eq!(left, [Some(b"stays".to_vec())]);
}

fn files_with(cluster: &Cluster, node: usize, secret: &[u8]) -> Vec<PathBuf> {
    let mut files = files_below(cluster[node].dir());
    files.extend(cluster[node].wal_dir().iter().flat_map(|dir| files_below(dir)));
    // The standard library searches much faster than unoptimised code here.
    let secret = String::from_utf8_lossy(secret);
    files.retain(|path| {
        fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(&*secret))
    });
    files
}
