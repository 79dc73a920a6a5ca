//! Tests that a node with a slow disk leaves the ISR without doubling a record, and returns when
//! the partition needs it.

use std::{
    fs::File,
    sync::mpsc::{Receiver, RecvTimeoutError, sync_channel},
    thread,
    time::{Duration, Instant},
};

use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    hanging_disks::hanging_disks,
    status::{run_line, wait_for_finding, wait_until_fixed},
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
    wire::Wire,
};

use crate::{REPLICAS, options};

const TOPIC: &str = "orders";
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
const TOPIC_ALREADY_EXISTS: i16 = 36;
/// The slow disk stalls and works for these times in turns.
const STALL: Duration = Duration::from_millis(200);
const BETWEEN_STALLS: Duration = Duration::from_millis(6);

#[test]
fn a_slow_leader_hands_over_without_duplicates_and_rejoins_when_another_node_dies() {
    with_first_node_removed(|cluster| {
        let flags = format!("-b {}", cluster[2].bootstrap());
        assert!(wait_for_finding(&flags, "slow_disk").text.starts_with("node 1: "));
        let (code, text) = run_line(&format!("tidelog cluster can-stop 3 {flags}"));
        assert!(code == 5 && text.contains("out of the ISR for a slow disk"), "{text}");
        assert!(!text.contains("majority"), "the slow node is ready: {text}");

        cluster[3].kill();
        let (mut wire, killed_at) = (cluster[2].wire(), Instant::now());
        wait_until("writes resume", CLUSTER_TIMEOUT, || write(&mut wire).0 == 0);
        assert!(killed_at.elapsed() < Duration::from_secs(10), "{:?}", killed_at.elapsed());
    });
}

#[test]
fn the_setting_brings_a_slow_node_back() {
    with_first_node_removed(|cluster| {
        let flags = format!("-b {}", cluster[2].bootstrap());
        let setting = "broker.slow.disk.removal.enable=false";
        let (code, text) = run_line(&format!("tidelog config set {setting} --yes {flags}"));
        assert_eq!(code, 0, "{text}");
        wait_until_fixed(&flags, "slow_disk");
        wait_until_in_sync(cluster, TOPIC, REPLICAS);
    });
}

/// Slows the leader's disk until it has left the ISR, and runs `test` while it stays slow and busy.
fn with_first_node_removed(test: impl FnOnce(&mut Cluster)) {
    let options = options().real_timeouts().power_loss().expect_log("a broker's disk is slow");
    let mut cluster = Cluster::new(3, options);
    let disks = hanging_disks(&mut cluster);
    // Node 1 must stay ready although nothing has probed or scraped it while it was in sync.
    cluster.spawn();
    (2..=3).for_each(|node| cluster[node].wait_until_ready());
    wait_until("node 1 can get a replica", CLUSTER_TIMEOUT, || {
        let created = NewTopic::on(TOPIC, &[&[1, 2, 3]]).try_to_create(&mut cluster[2].wire());
        [0, TOPIC_ALREADY_EXISTS].contains(&created.expect("a response").error_code)
    });
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    thread::scope(|scope| {
        let [(_stalling, stalls_end), (_writing, writes_end)] = [0; 2].map(sync_channel);
        let disk = &disks[0];
        scope.spawn(move || stall_repeatedly(disk, &stalls_end));
        let wires = [1; 4].map(|node| cluster[node].wire());
        let producers = wires.map(|wire| scope.spawn(|| write_until_handover(wire)));
        let acknowledged = producers.into_iter().map(|it| it.join().expect("no panic")).sum();
        wait_until_all(&cluster, TOPIC, "without node 1", |it| it.isr == [2, 3]);
        // The producers would send a rejected record again, so the log must have none of those.
        let mut wire = cluster[2].wire();
        assert_eq!(write(&mut wire), (0, acknowledged));
        scope.spawn(move || {
            while writes_end.recv_timeout(STALL / 4) == Err(RecvTimeoutError::Timeout) {
                write(&mut wire);
            }
        });
        cluster.wait_for_full_quorum();
        test(&mut cluster);
    });
}

fn stall_repeatedly(disk: &File, end: &Receiver<()>) {
    while end.recv_timeout(BETWEEN_STALLS) == Err(RecvTimeoutError::Timeout) {
        disk.lock().expect("a lock of the test's own");
        thread::sleep(STALL);
        disk.unlock().expect("it is held here");
    }
}

/// Returns the number of acknowledged records.
fn write_until_handover(mut wire: Wire) -> i64 {
    let mut acknowledged = 0;
    wait_until("the leader changes", CLUSTER_TIMEOUT, || {
        let (code, _) = write(&mut wire);
        assert!([0, NOT_LEADER_OR_FOLLOWER].contains(&code), "error {code}");
        acknowledged += i64::from(code == 0);
        code != 0
    });
    acknowledged
}

fn write(wire: &mut Wire) -> (i16, i64) {
    wire.produce(TOPIC, Batch::new(vec![vec![7]]).encode().freeze()).expect("a response")
}
