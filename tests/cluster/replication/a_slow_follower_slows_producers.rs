//! A follower that is slow but in sync sets the pace of producers.

use std::time::{Duration, Instant};

use tidelog_tests::{
    batch::Batch,
    cluster::Cluster,
    links::Way,
    replicas::{Common, assert_agree},
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{REPLICAS, long_timeouts};

const TOPIC: &str = "paced";
/// Of the records on their way to the follower, and again of its word that it has them.
const DELAY: Duration = Duration::from_millis(150);

#[test]
fn a_slow_follower_holds_producers_back_though_enough_others_have_their_records() {
    let mut cluster = Cluster::start_linked(3, long_timeouts());
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    cluster.links().set_records_around(3, Way::Slow(DELAY));
    let mut wire = cluster[1].wire();
    for offset in 0..3 {
        let batch = Batch::new(vec![b"value".to_vec()]).encode().freeze();
        let began = Instant::now();
        assert_eq!(wire.produce(TOPIC, batch).expect("an answer"), (0, offset));
        let took = began.elapsed();
        assert!(took >= 2 * DELAY, "{offset} was acknowledged after {took:?}");
    }
    cluster.links().set_records_around(3, Way::Open);
    assert_agree(&mut cluster, &[(TOPIC, Common::Bytes)]);
}
