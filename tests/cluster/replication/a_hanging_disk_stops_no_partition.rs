//! The disk of a leader hangs without an error: others lead its partitions, and writing goes on.

use std::time::{Duration, Instant};

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    disks::hanging_disks,
    full_run::check_speed,
    programs::wait_until,
    topics::partitions,
};

use crate::{
    options,
    scene::{Scene, TOPIC},
};

/// Writing goes on after about 5 s: a write may take 2 s (`raft.sync.timeout.ms`), and the node
/// sends its clients away within one more session of 3 s. The rest is for a loaded machine.
const LIMIT: Duration = Duration::from_secs(10);

#[test]
fn others_lead_the_partitions_of_a_node_whose_disk_hangs() {
    let options = options().held().expect_log("the disk hangs").expect_absences();
    let mut cluster = Cluster::new(3, options);
    let disks = hanging_disks(&mut cluster);
    cluster.restart();
    // The producer must leave the stuck node because that node sends it away, not by a timeout.
    let timeouts =
        ["--config", "request.timeout.ms=300000", "--config", "socket.timeout.ms=300000"];
    let mut scene = Scene::start(cluster, &timeouts);
    scene.wait_until_in_sync();
    let stuck = scene.leader_of(0);
    disks[stuck - 1].lock().expect("nobody holds it for long");
    let hung = Instant::now();
    let other = &scene.cluster[stuck % 3 + 1];
    wait_until("others lead its partitions", PATIENCE, || {
        let known = partitions(other, TOPIC).expect("an answer");
        known.iter().all(|partition| partition.leader.is_some_and(|leader| leader != stuck))
    });
    eprintln!("others led after {:?}", hung.elapsed());
    scene.load.wait_for_each(50);
    check_speed("the failover of all partitions", hung.elapsed(), LIMIT);
    disks[stuck - 1].unlock().expect("it is held here");
    scene.wait_until_in_sync();
    scene.finish(&[]);
}
