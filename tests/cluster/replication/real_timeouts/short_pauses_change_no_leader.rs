//! A node that is paused for less than the silence timeout keeps its partitions and its clients.

use std::{thread, time::Duration};

use tidelog_tests::{
    cluster::Cluster,
    node::Options,
    topics::{NewTopic, partitions, wait_until_in_sync},
};

use crate::{
    REPLICAS, options,
    requests::{ONE_ON_EACH, write},
};

const TOPIC: &str = "paused";

/// A machine that stalls for a second lengthens the pause past the default timeout, and the
/// controller then rightly fences the node. The simulator checks such pauses in virtual time.
#[test]
#[ignore = "needs an idle machine"]
fn a_pause_under_a_second_changes_no_leader() {
    pause_a_follower_and_the_controller(options().real_timeouts(), Duration::from_millis(800));
}

#[test]
fn kafkas_timeouts_allow_longer_pauses_and_close_no_connection() {
    let options = options().real_timeouts().set("broker.session.timeout.ms", "9000");
    let options = options.set("broker.heartbeat.interval.ms", "2000");
    // A follower that left the ISR would change the outcome of the writes.
    let options = options.set("replica.lag.time.max.ms", "30000");
    // A write that is in flight during the pause would count as a hanging disk.
    let options = options.set("raft.sync.timeout.ms", "30000");
    pause_a_follower_and_the_controller(options, Duration::from_secs(2));
}

fn pause_a_follower_and_the_controller(options: Options, pause: Duration) {
    let mut cluster = Cluster::start(3, options);
    NewTopic::on(TOPIC, &ONE_ON_EACH).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    let mut wires: Vec<_> = cluster.numbers().map(|node| cluster[node].wire()).collect();
    for paused in [cluster.follower(), cluster.leader()] {
        cluster[paused].pause();
        thread::sleep(pause); // the injected fault
        cluster[paused].resume();
        // This metadata change commits after any fencing that the pause caused, so it acts as a
        // barrier.
        NewTopic::new(&format!("after-{paused}"), 1, 1).create(&cluster[paused]);
        let known = partitions(&cluster[paused], TOPIC).expect("a response");
        let epochs: Vec<_> = known.iter().map(|partition| partition.leader_epoch).collect();
        assert_eq!(epochs, [0; 3], "after a pause of node {paused}");
        for (partition, wire) in wires.iter_mut().enumerate() {
            assert!(write(wire, TOPIC, partition, 1).is_some(), "the connection stays open");
        }
    }
}
