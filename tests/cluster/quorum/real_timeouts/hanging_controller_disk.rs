//! Tests a controller whose disk hangs without an error: another node takes over quickly, and the
//! first recovers by itself.

use std::{
    thread,
    time::{Duration, Instant},
};

use tidelog_testkit::{check_speed, sized};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    hanging_disks::hanging_disks,
    http,
    node::{Node, Options},
};

use crate::{metadata_comparison::common_image, metadata_load::MetadataLoad};

/// The default time after which a sync of the metadata log counts as overdue.
const OVERDUE_AFTER: Duration = Duration::from_secs(2);
const HANGS: &str = "a write to the metadata log is overdue: the disk hangs or is full";

#[test]
fn another_controller_takes_over_while_the_controllers_disk_hangs() {
    let options =
        Options::default().real_timeouts().power_loss().expect_node_failures().expect_log(HANGS);
    // A full run creates topics for ten minutes, which can exceed the default size limits.
    let limits = ["cluster.partitions.max", "broker.replicas.max"];
    let options = limits.iter().fold(options, |options, key| options.set(key, "10000000"));
    let mut cluster = Cluster::new(3, options);
    let disks = hanging_disks(&mut cluster);
    cluster.restart();
    let changes = MetadataLoad::start(&cluster);
    for _ in 0..sized(2, 10) {
        changes.wait_for_more(50);
        let stuck = cluster.leader();
        disks[stuck - 1].lock().expect("nobody holds it for long");
        check_speed("the failover", changes.time_to_next(), OVERDUE_AFTER + Duration::from_secs(1));
        assert_ne!(cluster.leader(), stuck);
        cluster[stuck].wait_for_log(HANGS);
        assert_eq!(readiness(&cluster[stuck]), (503, format!("{HANGS}\n")));
        let until = Instant::now() + Duration::from_secs(sized(3, 60));
        while Instant::now() < until {
            changes.wait_for_more(1);
            assert_eq!(cluster[stuck].metric("tidelog_raft_log_sync_overdue").expect("one"), 1.0);
            assert_eq!(cluster[stuck].metric("tidelog_raft_is_leader").expect("one"), 0.0);
            // This loop asserts that nothing changes while the disk hangs.
            thread::sleep(Duration::from_millis(50));
        }
        disks[stuck - 1].unlock().expect("it is held here");
        wait_until("it is ready again", CLUSTER_TIMEOUT, || cluster[stuck].is_ready());
        cluster.wait_for_full_quorum();
    }
    changes.finish().assert_kept(&common_image(&cluster));
}

fn readiness(node: &Node) -> (u16, String) {
    http::get(node.admin_port(), "/readyz").expect("a response")
}
