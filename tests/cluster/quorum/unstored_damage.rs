//! Tests damage in the remote store that no controller can record.

use std::fs;

use tidelog_tests::{
    cluster::Cluster,
    external_programs::wait_until,
    node::{NODE_TIMEOUT, Options},
    status::run_line,
    tiered_log::{TieredLog, prefixes},
    topics::NewTopic,
};

#[test]
fn the_other_brokers_learn_of_damage_without_a_controller() {
    let store = tempfile::tempdir().unwrap();
    let options = Options::default().quick_tiering().store_directory(store.path());
    let options = options.expect_node_failures().expect_log("on the remote store failed");
    let with_role = |role| options.clone().set("process.roles", role);
    let mut cluster = Cluster::start(1, with_role("controller"));
    let [leader, other] = [(); 2].map(|()| cluster.join(with_role("broker")));
    NewTopic::on("t", &[&[2]]).tiered().create(&cluster[leader]);
    TieredLog::new("t").append_and_offload(&cluster[leader], "a", 100);
    cluster[1].kill();
    fs::rename(prefixes(store.path())[0].join("logs"), store.path().join("aside")).unwrap();
    let consume = format!("tidelog consume t --timeout 1 -b {}", cluster[leader].bootstrap());
    wait_until("the other broker has the report", NODE_TIMEOUT, || {
        assert_ne!(run_line(&consume).0, 0); // it may time out before its first fetch
        let name = "tidelog_node_recorded_losses{kind=\"remote_log_damaged\"}";
        cluster[other].metric(name).unwrap_or_default() > 0.0
    });
}
