//! Tests a move whose target lacks the disk space for it.

use std::{fs, os::unix::fs::symlink};

use tidelog_tests::{
    cluster::Cluster,
    small_disk::SmallDisk,
    status::{run_line, wait_for_finding, wait_until_fixed},
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use super::{TOPIC, assert_has_first, flags, tidelog, write_numbers};
use crate::{options, requests::reassign};

const MIB: u64 = 1 << 20;
/// These records take more than the free space.
const WRITTEN: usize = 50_000;
const FREE_BYTES: u64 = 45 * MIB;

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_move_that_would_fill_its_target_pauses_and_is_cancelled() {
    let disk = SmallDisk::mount(128 * MIB);
    let mut cluster = Cluster::new(3, options().small_bounds().expect_log("paused"));
    let data = disk.path().join("data");
    fs::create_dir(&data).expect("room for a directory");
    symlink(data, cluster[3].dir()).expect("a place of the test's own");
    cluster.restart();
    let _ballast = disk.fill(FREE_BYTES);
    NewTopic::on(TOPIC, &[&[1, 2]]).create(&cluster[1]);
    NewTopic::on("busy", &[&[3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 2);
    write_numbers(&cluster[1], TOPIC, 0..WRITTEN);

    let line = format!("tidelog topic move orders -p 0 --to 1,3 --yes {}", flags(&cluster));
    let (code, text) = run_line(&line);
    assert!(code == 1 && text.contains("node 3 would receive"), "{text}");
    let preview = tidelog(&cluster, "topic move orders -p 0 --to 1 --dry-run");
    assert!(preview.contains("will have fewer replicas than now"), "{preview}");

    // Kafka's tools have no preview.
    reassign(&mut cluster[1].wire(), TOPIC, &[1, 3]);
    let paused = wait_for_finding(&flags(&cluster), "move_paused");
    let moves = tidelog(&cluster, "cluster moves");
    assert!(moves.contains("free disk space on node 3"), "{moves}");
    write_numbers(&cluster[3], "busy", 0..1000);
    paused.run_command("--yes");
    wait_until_all(&cluster, TOPIC, "where it was", |it| it.replicas == [1, 2]);
    wait_until_fixed(&flags(&cluster), "move_paused");
    assert_has_first(&cluster, TOPIC, WRITTEN);
    assert_has_first(&cluster, "busy", 1000);
}
