//! Tests that a new replica of a tiered partition fetches no record that is in the remote store.

use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    cluster::Cluster,
    node::Options,
    tiered_log::{EARLIEST_LOCAL, TieredLog, list_offset},
    topics::{NewTopic, wait_until_all},
};

use crate::requests::reassign;

const TOPIC: &str = "tiered";

#[test]
fn a_new_replica_starts_after_the_remote_records_and_serves_all_of_them() {
    let store = tempfile::tempdir().unwrap();
    let options = Options::default().quick_tiering().store_directory(store.path());
    let cluster = Cluster::start(3, options.expect_node_failures());
    NewTopic::on(TOPIC, &[&[1]]).tiered().create(&cluster[1]);
    let mut log = TieredLog::new(TOPIC);
    let local_start = log.append_and_offload(&cluster[1], "before", 8000);
    // From now on no replica deletes anything, so its local start shows what it has fetched.
    let mut wire = cluster[1].wire();
    assert_eq!(alter(&mut wire, ConfigResource::Topic(TOPIC), "local.retention.bytes", None), 0);
    log.append(&cluster[1], "tail", 100);

    reassign(&mut wire, TOPIC, &[2]);
    wait_until_all(&cluster, TOPIC, "moved", |it| it.replicas == [2] && it.leader == Some(2));
    log.append(&cluster[2], "after", 100);
    let fetched_from = list_offset(&cluster[2], TOPIC, 0, EARLIEST_LOCAL).expect("the leader");
    assert!((local_start..log.end()).contains(&fetched_from), "{fetched_from} of {}", log.end());
    log.verify(&cluster[2]);
}
