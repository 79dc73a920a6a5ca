//! Tests what the commands and the metrics say of a partition with two replicas in one rack, and
//! that moves wait for a rack that is down.

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_with_backoff,
    status::{Finding, run_line, succeed, wait_for_finding, wait_for_findings},
    topics::{NewTopic, wait_until_all},
};

use crate::options;

const KIND: &str = "replicas_in_one_rack";

#[test]
fn replicas_that_crowd_a_rack_are_previewed_reported_and_repaired() {
    let mut cluster = Cluster::new(4, options());
    for (node, rack) in (1..).zip(["a", "b", "c", "c"]) {
        cluster[node].change(|options| options.set("broker.rack", rack));
    }
    cluster.restart();
    let flags = format!("-b {}", cluster[2].bootstrap());
    let tidelog = |words: &str| run_line(&format!("tidelog {words} {flags}"));
    NewTopic::on("orders", &[&[2, 1, 3]]).create(&cluster[2]);
    wait_for_findings(&flags, <[Finding]>::is_empty);
    wait_for_metric(&cluster, 0.0);

    let (code, text) = tidelog("cluster can-stop --rack c --wait=1m");
    assert!(code == 0 && text.ends_with("nodes 3, 4 can stop\n"), "{text}");
    let (code, text) = tidelog("cluster can-stop 1 2 --wait=1h");
    assert!(code == 5 && text.contains("would refuse writes with acks=all: orders-0"), "{text}");
    let (code, text) = tidelog("cluster can-stop --rack d");
    assert!(code == 3 && text.contains("the racks are a, b, c"), "{text}");

    let warning = "the loss of rack c would stop the writes to 1 partition: orders-0";
    for words in ["cluster remove 1 --dry-run", "topic move orders -p 0 --to 2,3,4 --yes"] {
        let (code, text) = tidelog(words);
        assert!(code == 0 && text.contains(&format!("warning: afterwards {warning}")), "{text}");
    }
    let finding = wait_for_finding(&flags, KIND);
    assert_eq!(finding.text, warning);
    wait_for_metric(&cluster, 1.0);
    let (code, text) = tidelog("cluster can-stop --rack c --wait=1h");
    assert!(code == 5 && text.contains(&format!("fix  {}\n", finding.command)), "{text}");

    finding.run_command("--yes");
    wait_for_findings(&flags, <[Finding]>::is_empty);
    wait_for_metric(&cluster, 0.0);
    succeed(&format!("tidelog cluster can-stop --rack c --wait=1m {flags}"));

    growth_waits_for_a_rack_until_it_is_removed(&mut cluster, &flags);
}

fn growth_waits_for_a_rack_until_it_is_removed(cluster: &mut Cluster, flags: &str) {
    NewTopic::on("small", &[&[2, 3]]).create(&cluster[2]);
    cluster[1].kill();
    wait_until_all(cluster, "orders", "without node 1", |partition| !partition.isr.contains(&1));
    let grow = format!("tidelog topic alter small --replicas 3 --yes {flags}");
    let (code, text) = run_line(&grow);
    assert!(code == 1 && text.contains("the rack that needs the replica is down"), "{text}");
    assert!(text.contains("`tidelog cluster remove"), "{text}");
    succeed(&format!("tidelog cluster remove 1 --yes {flags}"));
    succeed(&grow);
    // Two racks get one warning, which is about the voters.
    wait_for_findings(flags, |all| all.len() == 1 && all[0].kind == "voters_in_one_rack");
    wait_for_metric(cluster, 0.0);
}

fn wait_for_metric(cluster: &Cluster, expected: f64) {
    let value = |kind: &str| {
        cluster[2].metric(&format!("tidelog_node_problem{{kind=\"{kind}\"}}")).expect("a metric")
    };
    wait_with_backoff(&format!("{KIND} is {expected}"), CLUSTER_TIMEOUT, || {
        value(KIND) == expected && value("voters_in_one_rack") == 0.0
    });
}
