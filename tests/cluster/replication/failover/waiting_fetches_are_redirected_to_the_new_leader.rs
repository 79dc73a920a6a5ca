//! Tests that a fetch waiting at a leader returns at once with the new leader when leadership moves
//! (KIP-951).

use kafka_protocol::messages::{BrokerId, FetchRequest};
use tidelog_tests::{
    cluster::Cluster,
    topics::{NewTopic, partitions, wait_until_all, wait_until_in_sync},
    wire::fetch_request,
};

use crate::{
    options,
    requests::{elect_preferred, reassign},
};

const TOPIC: &str = "handed-over";
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
const FENCED_LEADER_EPOCH: i16 = 74;

#[test]
fn a_fetch_that_waits_is_sent_to_the_new_leader() {
    let cluster = Cluster::start(3, options());
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 3);
    let mut consumer = cluster[1].wire();
    let topic_id = consumer.topic_id(TOPIC).expect("a response");
    let epoch = partitions(&cluster[1], TOPIC).expect("a response")[0].leader_epoch;
    let mut fetch = fetch_request(TOPIC, 0, 1 << 20).with_max_wait_ms(60_000).with_min_bytes(1);
    fetch.topics[0].topic_id = topic_id;
    fetch.topics[0].partitions[0].current_leader_epoch = epoch;
    consumer.send(&fetch, 16).expect("a connection");

    reassign(&mut cluster[2].wire(), TOPIC, &[2, 3, 1]);
    wait_until_all(&cluster, TOPIC, "on nodes 2, 3 and 1", |it| it.replicas == [2, 3, 1]);
    elect_preferred(&mut cluster[2].wire(), TOPIC, 1);

    let response = consumer.receive::<FetchRequest>(16).expect("a response");
    let rejected = &response.responses[0].partitions[0];
    assert!(
        [NOT_LEADER_OR_FOLLOWER, FENCED_LEADER_EPOCH].contains(&rejected.error_code),
        "{rejected:?}"
    );
    let leader = (rejected.current_leader.leader_id, rejected.current_leader.leader_epoch);
    assert_eq!(leader, (BrokerId(2), epoch + 1));
    let named: Vec<_> = response.node_endpoints.iter().map(|it| (it.node_id, it.port)).collect();
    assert_eq!(named, [(BrokerId(2), i32::from(cluster[2].port()))]);
}
