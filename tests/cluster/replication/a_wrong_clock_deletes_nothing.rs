//! Tests that a node whose clock is 30 days ahead deletes no records early, as a follower or as a
//! leader.

use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    node::{EXPIRED_ON_ARRIVAL, Node},
    replica_comparison::segments,
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use crate::{
    REPLICAS, options,
    requests::{elect_preferred, produce_to, reassign},
};

const DAY_MS: i64 = 86_400_000;
const EARLIEST: i64 = -2;
const CLOCK_AHEAD: &str = "TIDELOG_TEST_CLOCK_AHEAD_MS";
/// The node with the wrong clock.
const AHEAD: usize = 3;

#[test]
fn a_clock_30_days_ahead_deletes_nothing_on_a_follower_or_a_leader() {
    let options = options().set("log.retention.check.interval.ms", "50");
    let options = options.set("log.segment.delete.delay.ms", "0");
    let options = options.expect_log("this node's clock differs from the time of a majority");
    let mut cluster = Cluster::new(3, options.expect_log(EXPIRED_ON_ARRIVAL));
    cluster[AHEAD].change(|options| options.env(CLOCK_AHEAD, &(30 * DAY_MS).to_string()));
    cluster.restart();
    let topics = [("followed", [1, AHEAD, 2]), ("led", [AHEAD, 1, 2]), ("expired", [AHEAD, 1, 2])];
    for (topic, replicas) in topics {
        // Old records stay for a day after their arrival, unless the retention is shorter.
        let retention_ms = if topic == "expired" { "1" } else { "604800000" };
        NewTopic::on(topic, &[&replicas]).set("retention.ms", retention_ms).create(&cluster[1]);
        wait_until_in_sync(&cluster, topic, REPLICAS);
        elect_preferred(&mut cluster[1].wire(), topic, 1);
    }
    produce(&cluster[1], "followed", 0);
    produce(&cluster[AHEAD], "led", 0);

    // Records that really have expired are still deleted. After the second deletion, one complete
    // retention pass has run.
    for _ in 0..2 {
        let offset = produce(&cluster[AHEAD], "expired", 8 * DAY_MS);
        wait_until("the leader deletes an expired record", CLUSTER_TIMEOUT, || {
            log_start(&cluster[AHEAD], "expired") > offset
        });
    }
    assert_eq!(log_start(&cluster[AHEAD], "led"), 0);
    cluster[AHEAD].wait_for_log(EXPIRED_ON_ARRIVAL);
    let log = cluster[AHEAD].log();
    let first_warning = log.iter().find(|line| line.contains(EXPIRED_ON_ARRIVAL)).unwrap();
    assert!(first_warning.contains("\"expired\""), "{first_warning}");
    let folder = cluster[1].topic_folder("expired").join("0");
    wait_until("the followers delete below the leader's log start", CLUSTER_TIMEOUT, || {
        let segments = [1, 2].map(|node| segments(&cluster[node].dir().join(&folder)));
        segments.iter().flatten().all(|(base_offset, _)| *base_offset >= 2)
    });
    wait_until("only the wrong clock shows a skew", CLUSTER_TIMEOUT, || {
        let skew =
            |node: usize| cluster[node].metric("tidelog_clock_skew_seconds").expect("a metric");
        [1, 2, AHEAD].map(|node| (skew(node) / 86_400.0).round() as i64) == [0, 0, 30]
    });

    assert!(cluster[AHEAD].terminate().success());
    cluster[AHEAD].change(|options| options.env(CLOCK_AHEAD, "0"));
    cluster.restart();
    wait_until_in_sync(&cluster, "followed", REPLICAS);
    reassign(&mut cluster[1].wire(), "followed", &[3, 1, 2]);
    elect_preferred(&mut cluster[1].wire(), "followed", 1);
    wait_until_all(&cluster, "followed", "led by the corrected node", |it| {
        it.leader == Some(AHEAD)
    });
    assert_eq!(log_start(&cluster[AHEAD], "followed"), 0);
}

/// Writes one record of this age to the leader, and returns its offset.
fn produce(leader: &Node, topic: &str, age_ms: i64) -> i64 {
    let mut batch = Batch::new(vec![b"value".to_vec()]);
    batch.timestamp_ms -= age_ms;
    produce_to(leader, topic, &batch)
}

fn log_start(leader: &Node, topic: &str) -> i64 {
    let mut response = (-1, -1);
    wait_until("the leader reports its log start", CLUSTER_TIMEOUT, || {
        response = leader.wire().list_offset(topic, EARLIEST).expect("a response");
        response.0 == 0
    });
    response.1
}
