//! Tests a leader whose disk hangs without an error: other replicas take over its partitions, and
//! writes resume.

use std::time::{Duration, Instant};

use tidelog_testkit::check_speed;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    cluster_under_load::{Scenario, TOPIC},
    external_programs::wait_until,
    hanging_disks::hanging_disks,
    topics::partitions,
};

use crate::options;

/// Time limit for writes to resume, which takes about 5 s. A sync may take 2 s
/// (`raft.sync.timeout.ms`), and the node redirects its clients within one more session timeout of
/// 3 s. The rest is margin for a busy machine.
const LIMIT: Duration = Duration::from_secs(10);

#[test]
fn others_lead_the_partitions_of_a_node_whose_disk_hangs() {
    let options =
        options().real_timeouts().power_loss().expect_log("the disk hangs").expect_node_failures();
    let mut cluster = Cluster::new(3, options);
    let disks = hanging_disks(&mut cluster);
    cluster.restart();
    // The producer must leave the stuck node because that node sends it away, not by a timeout.
    let timeouts =
        ["--config", "request.timeout.ms=300000", "--config", "socket.timeout.ms=300000"];
    let mut scenario = Scenario::start(cluster, &timeouts);
    scenario.wait_until_in_sync();
    let stuck = scenario.leader_of(0);
    disks[stuck - 1].lock().expect("nobody holds it for long");
    let hung = Instant::now();
    let other = &scenario.cluster[stuck % 3 + 1];
    wait_until("others lead its partitions", CLUSTER_TIMEOUT, || {
        let known = partitions(other, TOPIC).expect("a response");
        known.iter().all(|partition| partition.leader.is_some_and(|leader| leader != stuck))
    });
    eprintln!("others led after {:?}", hung.elapsed());
    scenario.load.wait_for_each(50);
    check_speed("the failover of all partitions", hung.elapsed(), LIMIT);
    disks[stuck - 1].unlock().expect("it is held here");
    scenario.wait_until_in_sync();
    scenario.finish(&[]);
}
