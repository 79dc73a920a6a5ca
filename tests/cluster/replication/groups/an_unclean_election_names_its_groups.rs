//! Tests that an unclean election names the groups whose offsets lie beyond the cut.

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    node::Options,
    status::{run_line, wait_for_finding, wait_until_fixed},
};

#[test]
fn the_report_outlasts_new_records_and_ends_with_its_reset() {
    let options = Options::default().set("offsets.topic.num.partitions", "1");
    let options = options
        .set("log.retention.groups.min.free.percent", "0")
        .set("group.check.interval.ms", "200");
    let options = options.expect_node_failures().expect_torn_tails().expect_log("unclean election");
    let mut cluster = Cluster::start(3, options);
    let flags = format!("-b {}", cluster[3].bootstrap());
    let run = |line: &str| {
        let (code, text) = run_line(&format!("{line} {flags} 2>/dev/null"));
        assert_eq!(code, 0, "{line}: {text}");
        text
    };
    run("tidelog topic create orders --partitions 1 -c min.insync.replicas=1");
    run("tidelog topic alter orders -c retention.groups=ahead -c segment.ms=1 --yes");
    run("tidelog topic move orders --partition=0 --to=1,2 --yes");
    run("seq 2 | tidelog produce orders");
    run("tidelog consume orders --group behind");
    cluster[2].kill();
    run("seq 3 | tidelog produce orders");
    run("tidelog consume orders --group ahead");
    cluster[1].kill();
    cluster[2].spawn();
    wait_until("an election", CLUSTER_TIMEOUT, || {
        let recover = format!("tidelog cluster recover orders --yes {flags}");
        run_line(&recover).1.contains("has a new leader")
    });
    run("seq 3 | tidelog produce orders");
    run("seq 4 5 | tidelog produce orders");
    run("tidelog consume orders --group behind");

    let finding = wait_for_finding(&flags, "offset_invalid");
    assert!(finding.command.contains("--partition=0 --to=2 ahead"), "{finding:?}");
    assert!(run("tidelog group describe ahead").contains("has cut the log at offset 2"));
    run("tidelog topic alter orders -c retention.ms=1 --yes");
    wait_until("retention deletes what was read", CLUSTER_TIMEOUT, || {
        run("tidelog consume orders").lines().count() < 7
    });
    finding.run_command(&format!("--yes {flags}"));
    assert_eq!(run("tidelog consume orders --group ahead"), "1\n2\n3\n4\n5\n");
    wait_until_fixed(&flags, "offset_invalid");
}
