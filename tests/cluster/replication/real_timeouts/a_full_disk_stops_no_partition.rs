//! Tests a node with a full disk: other replicas take over leadership, and lowering retention frees
//! space, even after a restart.

use std::os::unix::fs::symlink;

use tidelog_tests::{
    batch::{self, Batch},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    cluster_under_load::{Scenario, TOPIC},
    external_programs::wait_until,
    node::Node,
    producer_load::{Load, PARTITIONS},
    replica_comparison::CompareMode,
    small_disk::SmallDisk,
    status::{wait_for_finding, wait_until_fixed},
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use crate::{REPLICAS, options};

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 160 * MIB;
/// The topic that fills the disk, and whose retention is lowered. The scenario's main topic keeps
/// everything.
const BULKY: &str = "bulky";
/// A topic whose only replica is on the node with the full disk.
const SINGLE_REPLICA_TOPIC: &str = "lonely";
const VALUE: &[u8] = b"still there";
/// A number of records per partition that is well within the lowered retention.
const KEPT: usize = 500;

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_full_node_hands_over_and_has_room_again_once_retention_is_lowered() {
    let disk = SmallDisk::mount(DISK_BYTES);
    let options =
        options().short_sessions().small_bounds().set("log.retention.check.interval.ms", "100");
    let options =
        options.expect_log("disk full: appends are refused").expect_log("error=disk full");
    let options = options.expect_log("the next start needs a free block");
    let mut cluster = Cluster::new(3, options);
    let data = disk.path().join("data");
    std::fs::create_dir(&data).expect("room for a directory");
    symlink(data, cluster[3].dir()).expect("a place of the test's own");
    cluster.restart();
    for topic in [TOPIC, BULKY] {
        let topic = NewTopic::on(topic, &[&[3, 1, 2][..]; PARTITIONS]);
        topic.set("file.delete.delay.ms", "3600000").create(&cluster[1]);
    }
    NewTopic::on(SINGLE_REPLICA_TOPIC, &[&[3]]).set("min.insync.replicas", "1").create(&cluster[1]);
    let mut scene = Scenario::start_on(cluster, &["--rate", "400"]);
    // Use large values, so that the existing data exceeds the lowered retention.
    let large = ["--rate", "4000", "--size", "5000"];
    let mut bulky = Load::start_with(&scene.cluster.bootstrap(), BULKY, &large);
    scene.wait_until_in_sync();
    wait_until_in_sync(&scene.cluster, SINGLE_REPLICA_TOPIC, 1);
    let record = Batch::new(vec![VALUE.to_vec()]).encode().freeze();
    assert_eq!(
        scene.cluster[3].wire().produce(SINGLE_REPLICA_TOPIC, record).expect("a response"),
        (0, 0)
    );
    bulky.wait_for_each(3000);

    let ballast = disk.fill(16 * MIB);
    for topic in [TOPIC, BULKY] {
        wait_until_all(&scene.cluster, topic, "led by others", |partition| {
            partition.leader.is_some_and(|leader| leader != 3)
        });
    }
    bulky.wait_for_each(100);
    scene.load.wait_for_each(10);
    bulky.finish_and_verify(&scene.cluster.bootstrap());
    // No other broker can lead this partition, so the full node keeps serving it.
    let fetched = scene.cluster[3].wire().fetch(SINGLE_REPLICA_TOPIC, 0, 1).expect("a response");
    assert_eq!(fetched.error_code, 0);
    assert_eq!(batch::records(&fetched.records), [(0, None, Some(VALUE.to_vec()))]);
    assert!(is_full(&scene.cluster[3]).expect("a metric"));
    let status_flags = format!("-b {}", scene.cluster[1].bootstrap());
    let finding = wait_for_finding(&status_flags, "disk_full");
    assert!(finding.text.starts_with("node 3 is not ready: disk full"), "{finding:?}");
    assert!(finding.command.contains(" bulky -c retention.bytes="), "{finding:?}");

    // The node must start and apply the new retention while its disk is still full.
    scene.cluster[3].kill();
    // Fill the disk completely. Otherwise the node may happen to have left a few blocks free.
    disk.fill_last_blocks(&ballast);
    scene.cluster.spawn();
    wait_until("it starts on a full disk", CLUSTER_TIMEOUT, || {
        is_full(&scene.cluster[3]) == Some(true)
    });
    // The start has released a part of the reserve. Retention must work without that space.
    disk.fill_last_blocks(&ballast);
    finding.run_command("--yes");
    let full = &mut scene.cluster[3];
    wait_until("it has room again", CLUSTER_TIMEOUT, || {
        assert_eq!(full.exit_status(), None, "it starts on a full disk");
        is_full(full) == Some(false)
    });
    for topic in [TOPIC, BULKY] {
        wait_until_in_sync(&scene.cluster, topic, REPLICAS);
    }
    wait_until_fixed(&status_flags, "disk_full");
    std::fs::remove_file(ballast).expect("the ballast");
    scene.load.wait_for_each(10);
    let kept_from = bulky.acknowledged() / PARTITIONS - KEPT;
    scene.finish(&[(BULKY, CompareMode::BytesFrom(kept_from as i64))]);
}

fn is_full(node: &Node) -> Option<bool> {
    node.metric("tidelog_wal_disk_full").ok().map(|full| full == 1.0)
}
