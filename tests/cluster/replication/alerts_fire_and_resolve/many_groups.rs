//! Tests that of thousands of groups that miss records, only a named one raises a critical alert.

use std::time::Instant;

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{java, python, wait_until},
    groups::commit_request,
    machine::expect_jvms,
    mirror::Commands,
    status::wait_for_finding,
    topics::NewTopic,
};

use super::{prometheus::Prometheus, running::Running};
use crate::options;

const SCREEN_LINES: usize = 50;
const PAGES: &str = "ALERTS{severity='critical',alertstate='firing'}";

#[test]
#[ignore = "slow"]
fn only_a_named_group_pages_among_abandoned_groups_dashboards_and_late_committers() {
    expect_jvms(1);
    let options = options().set("log.retention.check.interval.ms", "1000");
    let options = options.set("log.retention.groups.min.free.percent", "0");
    let mut cluster = Cluster::start(3, options.set("offsets.topic.num.partitions", "6"));
    let commands = Commands(cluster.bootstrap());
    for (topic, partitions) in [("work", 12), ("wide", 3)] {
        let topic = NewTopic::new(topic, partitions, 3).set("retention.groups", "merger");
        topic.set("retention.ms", "5000").set("segment.ms", "2000").create(&cluster[1]);
    }
    commands.succeed(&["tidelog group reset merger --create -t work -t wide --to 0 --yes"]);
    let mut wires = Vec::from_iter(cluster.numbers().map(|node| cluster[node].wire()));
    for number in 0..2000 {
        let request = commit_request(&format!("abandoned-{number}"), "work", 12, 0);
        wait_until("a coordinator takes the commit", CLUSTER_TIMEOUT, || {
            let mut responses = wires.iter_mut().map(|wire| wire.call(&request, 8).unwrap());
            responses.any(|it| it.topics[0].partitions[0].error_code == 0)
        });
    }
    let prometheus = Prometheus::of(&cluster);
    prometheus.wait_until_resolved("AllNodesMissing", || ()); // from before its first scrape
    let began = Instant::now();
    let programs = [java("streams", "LatestMerger"), python("tests/clients/python/skipping.py")];
    let mut programs = programs.map(|mut program| {
        program.arg(cluster.bootstrap());
        Running::start(program)
    });
    for text in ["abandoned-", "had no room", "dashboard-", "late-"] {
        commands.wait_for("tidelog loss list -o json", |it| it.contains(text));
    }
    for node in cluster.numbers() {
        commands.succeed(&[&format!("tidelog cluster can-stop {node} --wait")]);
        assert!(cluster[node].terminate().success());
        cluster[node].restart();
        let status = commands.check("tidelog status --wait=60s", 0, "is healthy");
        assert!(status.lines().count() <= SCREEN_LINES, "{status}");
    }

    commands.succeed(&[
        "tidelog topic create invoices -c retention.groups=billing -c retention.ms=1s \
         -c retention.groups.max.ms=120s",
        "tidelog group reset billing --create -t invoices --to 0 --yes",
        "seq 900 | tidelog produce invoices",
    ]);
    prometheus.wait_until_firing("UnreadRecordsAtRisk", "group='billing'", || ());
    let status = commands.check("tidelog status", 0, "group billing in invoices");
    assert!(status.lines().count() <= SCREEN_LINES, "{status}");
    let pages =
        prometheus.query(&format!("count_over_time({PAGES}[{}s])", began.elapsed().as_secs()));
    assert!(pages.is_empty(), "{pages:?}");
    prometheus.wait_until_firing("LossRecorded", "kind='deleted_unread'", || ());
    let finding = wait_for_finding(&format!("-b {}", cluster.bootstrap()), "deleted_unread");
    assert!(finding.text.contains("900 offsets of invoices"), "{finding:?}");
    eprintln!("{status}{}", commands.check("tidelog status", 5, "1 problem"));
    programs.iter_mut().for_each(Running::assert_running);
}
