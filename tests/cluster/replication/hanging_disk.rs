//! The disk of a leader hangs without an error: others lead its partitions, and writing goes on.

use std::time::{Duration, Instant};

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    disks::hanging_disks,
    programs::wait_until,
    topics::partitions,
};

use crate::{
    options,
    scene::{Scene, TOPIC},
};

/// What a write may take (`raft.sync.timeout.ms`), then a session in which nobody follows the node
/// any more, after which it sends its clients away, and time for them to find the others.
const LIMIT: Duration = Duration::from_secs(15);

#[test]
fn others_lead_the_partitions_of_a_node_whose_disk_hangs() {
    let options = options().held().expect_log("the disk hangs").expect_absences();
    let mut cluster = Cluster::new(3, options);
    let disks = hanging_disks(&mut cluster);
    cluster.restart();
    let mut scene = Scene::start(cluster, &[]);
    scene.wait_until_in_sync();
    let stuck = scene.leader_of(0);
    disks[stuck - 1].lock().expect("nobody holds it for long");
    let hung = Instant::now();
    let other = &scene.cluster[stuck % 3 + 1];
    wait_until("others lead its partitions", PATIENCE, || {
        let known = partitions(other, TOPIC).expect("an answer");
        known.iter().all(|partition| partition.leader.is_some_and(|leader| leader != stuck))
    });
    scene.load.wait_for_each(50);
    eprintln!("all partitions went on after {:?}", hung.elapsed());
    assert!(hung.elapsed() < LIMIT, "{:?}", hung.elapsed());
    disks[stuck - 1].unlock().expect("it is held here");
    scene.wait_until_in_sync();
    scene.finish(&[]);
}
