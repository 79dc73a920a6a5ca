//! Tests that a share group gets the records that reuse offsets after an unclean election.

use std::{ops::Range, process::Command};

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{finish, run, tidelog, wait_until},
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use crate::options;

#[test]
fn a_share_group_gets_all_records_that_follow_an_unclean_election() {
    let options = options()
        .set("offsets.topic.num.partitions", "1")
        .expect_log("elected the best log; acknowledged records may be lost")
        .expect_log("a share group's delivery state covered records that the log no longer has");
    let mut cluster = Cluster::start(3, options);
    let bootstrap = cluster[1].bootstrap();
    let command = |arguments: &str| {
        let mut command = Command::new(tidelog());
        command.args(arguments.split(' ')).args(["-b", &bootstrap]);
        command
    };
    let lines = |numbers: Range<i32>| numbers.map(|it| it.to_string() + "\n").collect::<String>();
    let consume = |group: &str, count: i32| {
        run(command(&format!("consume jobs --share-group {group} --follow -n {count}")), "")
    };
    NewTopic::on("jobs", &[&[2, 3]]).set("min.insync.replicas", "1").create(&cluster[1]);
    wait_until_in_sync(&cluster, "jobs", 2);
    run(command("produce jobs"), &lines(0..10));
    for group in ["read", "reset"] {
        run(command(&format!("group config {group} share.auto.offset.reset=earliest")), "");
        assert_eq!(consume(group, 10), lines(0..10));
    }
    assert!(cluster[3].terminate().success());
    wait_until_all(&cluster, "jobs", "only on node 2", |it| it.isr == [2]);
    run(command("produce jobs"), &lines(10..20));
    assert_eq!(consume("read", 10), lines(10..20));
    run(command("group reset reset --topic jobs --to 20 --yes"), "");

    // Node 3 misses this change, so node 1 becomes the controller. Only node 1 sees node 2 die.
    NewTopic::on("other", &[&[1]]).create(&cluster[1]);
    cluster[2].kill();
    cluster[3].restart();
    wait_until_all(&cluster, "jobs", "offline", |it| it.leader.is_none());
    wait_until("node 3 is elected", CLUSTER_TIMEOUT, || {
        finish(command("cluster recover jobs --yes"), "").status.success()
    });
    wait_until_in_sync(&cluster, "__consumer_offsets", 2);
    run(command("produce jobs"), &lines(20..35));
    for group in ["read", "reset"] {
        assert_eq!(consume(group, 5), lines(20..25), "{group}");
        assert_eq!(consume(group, 10), lines(25..35), "{group}");
    }
}
