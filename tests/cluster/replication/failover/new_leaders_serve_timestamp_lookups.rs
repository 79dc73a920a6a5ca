//! Tests that a new leader whose high watermark still lags rejects only offset lookups that end
//! beyond it (KIP-207).

use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    network_faults::LinkState,
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
    wire::{fetch_request, text},
};

use crate::{
    REPLICAS, options,
    requests::{elect_preferred, reassign, wait_for_lags, write_unacknowledged},
};

const TOPIC: &str = "timed";
const RACK_AWARE: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";
const NOT_AVAILABLE: (i16, i64) = (78, -1);
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;

#[test]
fn a_new_leader_finds_records_below_its_unsettled_high_watermark() {
    let cluster = Cluster::start_linked(3, options().set("replica.selector.class", RACK_AWARE));
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    let first = Batch::new(vec![b"value".to_vec()]);
    let (mut old, time) = (cluster[1].wire(), first.timestamp_ms);
    assert_eq!(old.produce(TOPIC, first.encode().freeze()).expect("a response"), (0, 0));
    let fetch = fetch_request(TOPIC, 0, 1 << 20).with_rack_id(text("rack"));
    wait_until("node 2 knows the high watermark", CLUSTER_TIMEOUT, || {
        let response = cluster[2].wire().call(&fetch, 11).expect("a response");
        response.responses[0].partitions[0].high_watermark == 1
    });
    // Node 3 stays in the ISR without the second record, so the high watermark stays at 1.
    cluster.links().set_replication_links_of(3, LinkState::Silent);
    let second = first.encode_with(&[time + 10]).freeze();
    write_unacknowledged(&mut old, TOPIC, second);
    wait_for_lags(&cluster[1], &[(3, 1.0), (2, 0.0)]);
    reassign(&mut old, TOPIC, &[2, 1, 3]);
    elect_preferred(&mut old, TOPIC, 1);
    wait_until_all(&cluster, TOPIC, "node 2 leads", |partition| partition.leader == Some(2));

    let mut new = cluster[2].wire();
    let found = [EARLIEST, time, time + 5, time + 20, MAX_TIMESTAMP, LATEST]
        .map(|timestamp| new.list_offset(TOPIC, timestamp).expect("a response"));
    assert_eq!(found, [(0, 0), (0, 0), NOT_AVAILABLE, NOT_AVAILABLE, NOT_AVAILABLE, NOT_AVAILABLE]);
}
