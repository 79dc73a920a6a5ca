//! Tests that a cluster opens data written by released versions, from a single node or from three.

use std::process::Command;

use tidelog_tests::{
    cluster::Cluster,
    external_programs::{python, root, run, tidelog, unpack},
    node::{Options, STANDARD_AUTHORIZER},
};

use super::{
    cluster_restore::{ALL_RESTORED, expect_restore},
    restored_directories::{BackupKind, restore_into},
};
use crate::metadata_comparison::common_image;

const RELEASED: &str = "tests/formats/00eec95";
const SECOND: &str = "tests/formats/9704db1/cluster";
/// From here on, a cluster also has a user, ACLs, a quota and a share group.
const THIRD: &str = "tests/formats/79e0991/cluster";
const FOURTH: &str = "tests/formats/6f12cc8/cluster";
const FIFTH: &str = "tests/formats/a1ab0e7/cluster";
const SIXTH: &str = "tests/formats/0ff439e/cluster";
const SEVENTH: &str = "tests/formats/ca2bf81/cluster";
const EIGHTH: &str = "tests/formats/5cd7bcc/cluster";

/// A release's archives are tested in one test, because they need the same ports.
#[test]
fn a_released_cluster_opens_whole_in_place_after_its_stop_and_its_kill() {
    for release in [SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH] {
        cluster_opens_whole(release, "stopped.tar.zst", BackupKind::Snapshot);
        cluster_opens_whole(release, "killed.tar.zst", BackupKind::Snapshot);
    }
}

#[test]
fn a_released_cluster_opens_whole_from_copies_and_raises_its_level_by_itself() {
    let cluster = cluster_opens_whole(SECOND, "stopped.tar.zst", BackupKind::Copy);
    let mut finalize = Command::new(tidelog());
    finalize.args(["cluster", "finalize-upgrade", "--yes", "-b", &cluster.bootstrap()]);
    let said = run(finalize, "");
    assert!(said.starts_with("nothing to finalize: the cluster is at level 3"), "{said}");
}

#[test]
fn a_released_cluster_opens_whole_from_copies_after_its_kill() {
    cluster_opens_whole(SECOND, "killed.tar.zst", BackupKind::Copy);
    cluster_opens_whole(THIRD, "killed.tar.zst", BackupKind::Copy);
    cluster_opens_whole(FOURTH, "killed.tar.zst", BackupKind::Copy);
    cluster_opens_whole(FIFTH, "killed.tar.zst", BackupKind::Copy);
    cluster_opens_whole(SIXTH, "killed.tar.zst", BackupKind::Copy);
    cluster_opens_whole(SEVENTH, "killed.tar.zst", BackupKind::Copy);
    cluster_opens_whole(EIGHTH, "killed.tar.zst", BackupKind::Copy);
}

/// Restores a released cluster and checks its data. Snapshots taken of all nodes at the same time
/// are equivalent to directories that stayed in place.
fn cluster_opens_whole(release: &str, archive: &str, from: BackupKind) -> Cluster {
    let mut options = expect_restore().set("offsets.retention.minutes", "2147483647");
    if release != SECOND {
        options = options.set("authorizer.class.name", STANDARD_AUTHORIZER);
        options = options.set("super.users", "User:ANONYMOUS").expect_log("PLAINTEXT");
    }
    let mut cluster = Cluster::new(3, options);
    if from == BackupKind::Snapshot {
        // On other ports than those in their metadata, the nodes would count as a clone.
        let base = match release {
            THIRD => 26710,
            SEVENTH => 25910,
            _ => 26910,
        };
        cluster.use_controller_ports(&[base + 1, base + 2, base + 3]);
    }
    let (stored, unpacked) = (root().join(release), cluster.scratch_path("released"));
    std::fs::create_dir(&unpacked).expect("a directory of ours");
    unpack(&stored.join(archive), &unpacked);
    for node in cluster.numbers() {
        restore_into(&unpacked.join(format!("node{node}")), cluster[node].dir(), from);
    }
    cluster.restart();
    let mut check = python("tests/formats/check.py");
    check.arg(cluster.bootstrap()).arg(stored.join("expected.json")).env("TIDELOG", tidelog());
    run(check, "");
    let was_restored =
        cluster.numbers().any(|node| cluster[node].log_text().contains(ALL_RESTORED));
    assert_eq!(was_restored, from == BackupKind::Copy);
    cluster
}

#[test]
fn a_released_directory_becomes_the_first_of_three_nodes_with_everything_in_it() {
    // The archive's group offsets were committed long ago, and must not expire.
    let options = Options::default().set("offsets.retention.minutes", "2147483647");
    let mut cluster = Cluster::new(3, options.expect_torn_tails().expect_node_failures());
    let unpacked = cluster.scratch_path("released");
    std::fs::create_dir(&unpacked).expect("a directory of ours");
    unpack(&root().join(RELEASED).join("killed.tar.zst"), &unpacked);
    std::fs::rename(unpacked.join("data"), cluster[1].dir()).expect("one file system");
    cluster.restart();
    for _ in 0..2 {
        // Check through every node. The records are all on the original single node.
        for node in cluster.numbers() {
            let mut check = python("tests/formats/check.py");
            check.arg(cluster[node].bootstrap());
            check.arg(root().join(RELEASED).join("expected.json"));
            run(check, "");
        }
        common_image(&cluster);
        cluster.terminate();
        cluster.restart();
    }
}
