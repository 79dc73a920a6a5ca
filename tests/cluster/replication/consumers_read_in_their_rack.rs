//! Tests that consumers fetch from a replica in their own rack, and switch to another when it fails
//! (KIP-392).

use tidelog_tests::{
    batch::Batch,
    cluster::Cluster,
    external_programs::python,
    groups::group_coordinated_by,
    interactive_process::InteractiveProcess,
    topics::{NewTopic, leader_of, wait_until_in_sync},
};

use crate::{REPLICAS, options};

const TOPIC: &str = "spread";
const RACK_AWARE: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";
/// Number of records written in each round.
const RECORDS: i64 = 50;

#[test]
fn a_member_reads_in_its_rack_and_keeps_its_position_when_that_node_dies() {
    let options = options().set("replica.selector.class", RACK_AWARE);
    let mut cluster = Cluster::new(3, options);
    for node in cluster.numbers() {
        cluster[node].change(|options| options.set("broker.rack", &format!("rack-{node}")));
    }
    cluster.restart();
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    // Pick a group coordinated by node 3, so that the coordinator and the read replica die
    // together.
    let group = group_coordinated_by(&mut cluster[1].wire(), 3);
    let mut command = python("tests/cluster/replication/near.py");
    command.args([&cluster.bootstrap(), TOPIC, "rack-3", &group]);
    let mut consumer = InteractiveProcess::start(command);
    let mut read_to =
        |offset: i64| assert_eq!(consumer.request(&offset.to_string()), offset.to_string());
    let sent = |cluster: &Cluster| {
        let bytes = |node: usize| cluster[node].metric("tidelog_fetch_bytes_total");
        [1, 2, 3].map(|node| bytes(node).expect("a metric") > 0.0)
    };
    for read in [1, 2].map(|times| times * RECORDS) {
        write(&cluster);
        read_to(read);
        assert_eq!(sent(&cluster), [false, false, true]);
    }
    wait_until_in_sync(&cluster, "__consumer_offsets", REPLICAS);
    cluster[3].kill();
    write(&cluster);
    read_to(3 * RECORDS);
    assert_eq!(consumer.finish(), "");
}

fn write(cluster: &Cluster) {
    let mut leader = cluster[leader_of(&cluster[1], TOPIC, 0)].wire();
    for _ in 0..RECORDS {
        let batch = Batch::new(vec![b"value".to_vec()]).encode().freeze();
        assert_eq!(leader.produce(TOPIC, batch).expect("a response").0, 0);
    }
}
