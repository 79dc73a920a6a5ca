//! Tests that a node that has lost its leadership without noticing reports no stale offsets.

use kafka_protocol::messages::{FetchRequest, OffsetFetchRequest};
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    groups::{commit, committed, coordinator, group_coordinated_by, group_id},
    network_faults::LinkState,
    node::Options,
    topics::{NewTopic, partitions, wait_until_in_sync},
    wire::{fetch_request, text},
};

use crate::{REPLICAS, options};

const TOPIC: &str = "deposed";
const RACK_AWARE: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";

fn few_shards(options: Options) -> Options {
    options.set("offsets.topic.num.partitions", "3")
}

/// Makes a node that is not the controller lead the topic and coordinate a group that has committed
/// offset 1. Returns the node and the group.
fn prepare(cluster: &Cluster) -> (usize, String) {
    let (controller, old) = (cluster.leader(), cluster.follower());
    NewTopic::on(TOPIC, &[&[old, controller, 6 - old - controller]]).create(&cluster[old]);
    let group = group_coordinated_by(&mut cluster[controller].wire(), old);
    wait_until_in_sync(cluster, TOPIC, REPLICAS);
    wait_until_in_sync(cluster, "__consumer_offsets", REPLICAS);
    wait_until("the first commit", CLUSTER_TIMEOUT, || commits(cluster, old, &group, 1));
    (old, group)
}

fn produce_at_successor(cluster: &Cluster, old: usize) {
    wait_until("the next leader takes a record", CLUSTER_TIMEOUT, || {
        let leader = partitions(&cluster[old % 3 + 1], TOPIC).ok().and_then(|it| it[0].leader);
        leader.is_some_and(|leader| leader != old && produces(cluster, leader))
    });
}

fn commit_at_successor(cluster: &Cluster, old: usize, group: &str) {
    wait_until("the next coordinator takes a commit", CLUSTER_TIMEOUT, || {
        let next = coordinator(&mut cluster[old % 3 + 1].wire(), group);
        next.is_some_and(|next| next != old && commits(cluster, next, group, 2))
    });
}

#[test]
fn a_node_that_is_cut_off_reports_no_offset_that_its_successor_has_passed() {
    let cluster = Cluster::start_linked(3, few_shards(options().real_timeouts()));
    let (old, group) = prepare(&cluster);
    cluster.links().set_links_of(old, LinkState::Silent);
    produce_at_successor(&cluster, old);
    // A closed connection is acceptable too, since it reports no stale offset.
    let latest = cluster[old].wire().list_offset(TOPIC, -1).ok();
    assert!(latest.is_none_or(|(code, _)| code != 0), "{latest:?}");
    commit_at_successor(&cluster, old, &group);
    wait_until("it is not ready", CLUSTER_TIMEOUT, || !cluster[old].is_ready());
    assert_eq!(committed(&mut cluster[old].wire(), &group, TOPIC), None);
}

#[test]
fn a_node_that_resumes_after_a_pause_reports_no_offset_that_its_successor_has_passed() {
    let mut cluster = Cluster::start(3, few_shards(options().real_timeouts()));
    let (old, group) = prepare(&cluster);
    let mut wire = cluster[old].wire();
    cluster[old].pause();
    produce_at_successor(&cluster, old);
    commit_at_successor(&cluster, old, &group);
    // These requests race with the metadata updates that the node missed while it was paused.
    let offset_fetch = OffsetFetchRequest::default().with_group_id(group_id(&group));
    let sent = wire.send(&offset_fetch.with_topics(None), 7);
    sent.and_then(|()| wire.send(&fetch_request(TOPIC, 0, 1 << 20), 11)).expect("a connection");
    cluster[old].resume();
    // A closed connection is acceptable too, since it reports no stale offset.
    let offsets = wire.receive::<OffsetFetchRequest>(7).ok();
    assert!(offsets.as_ref().is_none_or(|it| it.error_code != 0), "{offsets:?}");
    let fetched = wire.receive::<FetchRequest>(11).ok();
    let fetched = fetched.as_ref().map(|it| &it.responses[0].partitions[0]);
    assert!(fetched.is_none_or(|it| it.error_code != 0), "{fetched:?}");
}

#[test]
fn groups_and_follower_fetching_keep_working_without_a_metadata_quorum() {
    let options = few_shards(options().short_sessions()).set("replica.selector.class", RACK_AWARE);
    let cluster = Cluster::start_linked(3, options);
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).create(&cluster[1]);
    let group = group_coordinated_by(&mut cluster[1].wire(), 1);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    wait_until_in_sync(&cluster, "__consumer_offsets", REPLICAS);
    cluster.links().set_all_but_replication(LinkState::Silent);
    for node in cluster.numbers() {
        wait_until("it has no controller", CLUSTER_TIMEOUT, || !cluster[node].is_ready());
    }
    wait_until("a commit", CLUSTER_TIMEOUT, || commits(&cluster, 1, &group, 7));
    assert_eq!(committed(&mut cluster[1].wire(), &group, TOPIC), Some(7));
    assert!(produces(&cluster, 1));
    assert_eq!(cluster[1].wire().list_offset(TOPIC, -1).expect("a response"), (0, 1));
    let fetch = fetch_request(TOPIC, 0, 1 << 20).with_rack_id(text("rack"));
    wait_until("the follower serves the record", CLUSTER_TIMEOUT, || {
        let response = cluster[2].wire().call(&fetch, 11).expect("a response");
        response.responses[0].partitions[0].high_watermark == 1
    });
}

fn commits(cluster: &Cluster, node: usize, group: &str, offset: i64) -> bool {
    commit(&mut cluster[node].wire(), group, TOPIC, offset).is_ok_and(|code| code == 0)
}

fn produces(cluster: &Cluster, node: usize) -> bool {
    let batch = Batch::new(vec![b"value".to_vec()]).encode().freeze();
    cluster[node].wire().produce(TOPIC, batch).is_ok_and(|(code, _)| code == 0)
}
