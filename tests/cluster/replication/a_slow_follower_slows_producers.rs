//! Tests that a slow but in-sync follower slows down `acks=all` producers.

use std::time::{Duration, Instant};

use tidelog_tests::{
    batch::Batch,
    cluster::Cluster,
    network_faults::LinkState,
    replica_comparison::{CompareMode, assert_agree},
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{REPLICAS, options};

const TOPIC: &str = "paced";
/// The one-way link delay. It applies to the records sent to the follower, and again to the
/// follower's acknowledgement.
const DELAY: Duration = Duration::from_millis(150);

#[test]
fn a_slow_follower_holds_producers_back_though_enough_others_have_their_records() {
    let mut cluster = Cluster::start_linked(3, options());
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    cluster.links().set_replication_links_of(3, LinkState::Slow(DELAY));
    let mut wire = cluster[1].wire();
    for offset in 0..3 {
        let batch = Batch::new(vec![b"value".to_vec()]).encode().freeze();
        let began = Instant::now();
        assert_eq!(wire.produce(TOPIC, batch).expect("a response"), (0, offset));
        let took = began.elapsed();
        assert!(took >= 2 * DELAY, "{offset} was acknowledged after {took:?}");
    }
    cluster.links().set_replication_links_of(3, LinkState::Open);
    assert_agree(&mut cluster, &[(TOPIC, CompareMode::Bytes)]);
}
