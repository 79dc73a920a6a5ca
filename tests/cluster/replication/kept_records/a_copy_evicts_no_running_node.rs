//! Tests a second process on a copy of a node's data directory.

use std::process::Command;

use tidelog_tests::{
    cluster::Cluster,
    external_programs::run,
    node::Node,
    ports,
    status::wait_for_finding,
    topics::{NewTopic, wait_until_in_sync},
};

use super::{TOPIC, assert_has_first, flags, write_numbers};
use crate::options;

const COPIED: usize = 100;
const WRITTEN: usize = 1100;

#[test]
fn the_copy_waits_for_the_death_of_its_original_and_the_loss_is_recorded() {
    let options = options().expect_log("node.id 2").expect_log("copy").expect_log("restore");
    let mut cluster = Cluster::start(3, options.clone());
    NewTopic::on(TOPIC, &[&[2]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, 1);
    write_numbers(&cluster[2], TOPIC, 0..COPIED);
    assert!(cluster[2].terminate().success());
    let mut cp = Command::new("cp");
    cp.args(["-a", "--sparse=always"]).arg(cluster[2].dir()).arg(cluster.scratch_path("copy"));
    run(cp, "");
    cluster[2].restart();
    write_numbers(&cluster[2], TOPIC, COPIED..WRITTEN);

    let seeds = Vec::from_iter(cluster.numbers().map(|node| cluster.address(node))).join(",");
    let options = options.set("node.id", "2").set("cluster.seeds", &seeds);
    let options = options.listen(&format!("CONTROLLER://127.0.0.1:{}", ports::free()));
    let mut copy = Node::at(cluster.scratch_path("copy"), options);
    copy.spawn();
    copy.wait_for_log("node.id 2 belongs to the broker at");
    assert_eq!(cluster[2].exit_status(), None);
    assert_has_first(&cluster, TOPIC, WRITTEN);

    cluster[2].kill();
    copy.wait_until_ready();
    let lost = wait_for_finding(&flags(&cluster), "records_lost");
    assert!(lost.text.contains("node 2 has started on a copy"), "{lost:?}");
}
