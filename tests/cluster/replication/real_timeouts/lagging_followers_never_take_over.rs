//! Tests that followers that fetch but don't sync leave the ISR, while the leader keeps its
//! leadership.

use std::time::{Duration, Instant};

use tidelog_testkit::check_speed;
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    hanging_disks::hanging_disks,
    topics::{NewTopic, partitions, wait_until_in_sync},
};

use crate::{REPLICAS, options};

const TOPIC: &str = "lenient";
/// Time limit for the blocked write. `replica.lag.time.max.ms` is 1.5 s; the rest is margin for a
/// busy machine.
const LIMIT: Duration = Duration::from_secs(4);

/// A burst on a busy machine has the same effect as slow disks: all followers lag at once.
#[test]
fn the_leader_stays_when_all_followers_lag() {
    // Only the lag limit can end the wait of the write.
    let options = options().real_timeouts().power_loss().set("raft.sync.timeout.ms", "600000");
    let options = options.set("broker.session.timeout.ms", "600000");
    // Make node 1 the only voter, so that the metadata log doesn't depend on the hanging disks.
    let mut cluster = Cluster::new(3, options.set("controller.quorum.voters.max", "1"));
    let disks = hanging_disks(&mut cluster);
    cluster.spawn();
    cluster.wait_until_ready();
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).set("min.insync.replicas", "1").create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    let mut wire = cluster[1].wire();
    let batch = || Batch::new(vec![b"value".to_vec()]).encode().freeze();
    assert_eq!(wire.produce(TOPIC, batch()).expect("a response"), (0, 0));

    disks[1..].iter().for_each(|disk| disk.lock().expect("an unlocked file"));
    let began = Instant::now();
    let produced = wire.produce(TOPIC, batch()).expect("a response");
    check_speed("the write", began.elapsed(), LIMIT);
    // A broker applies a new ISR to the partition just before Metadata responses show it.
    let state = || partitions(&cluster[1], TOPIC).expect("a response").remove(0);
    wait_until("the ISR shrinks to one replica", CLUSTER_TIMEOUT, || state().isr.len() == 1);
    let shrunk = state();
    disks[1..].iter().for_each(|disk| disk.unlock().expect("a locked file"));
    assert_eq!((produced, shrunk.leader, shrunk.isr), ((0, 1), Some(1), vec![1]));
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    assert_eq!(state().leader_epoch, 0);
}
