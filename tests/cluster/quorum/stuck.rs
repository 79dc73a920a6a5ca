//! The disk of the metadata leader hangs without an error: others lead soon, and the node comes
//! back by itself.

use std::{
    thread,
    time::{Duration, Instant},
};

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    disks::hanging_disks,
    full_run::check_speed,
    http,
    node::{Node, Options},
    programs::wait_until,
};

use crate::{changes::Changes, image::common_image, sized};

/// What a sync may take by default.
const OVERDUE_AFTER: Duration = Duration::from_secs(2);
const HANGS: &str = "a write to the metadata log is overdue: the disk hangs or is full";

#[test]
fn others_lead_the_metadata_while_its_leaders_disk_hangs() {
    let options = Options::default().held().expect_absences().expect_log(HANGS);
    let mut cluster = Cluster::new(3, options);
    let disks = hanging_disks(&mut cluster);
    cluster.restart();
    let changes = Changes::start(&cluster);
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
            // What is tested here is that nothing happens in this time.
            thread::sleep(Duration::from_millis(50));
        }
        disks[stuck - 1].unlock().expect("it is held here");
        wait_until("it is ready again", PATIENCE, || cluster[stuck].is_ready());
        cluster.wait_until_whole();
    }
    changes.finish().assert_kept(&common_image(&cluster));
}

fn readiness(node: &Node) -> (u16, String) {
    http::get(node.admin_port(), "/readyz").expect("an answer")
}
