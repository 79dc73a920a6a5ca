//! Tests that a node that lost its disk replicates all of its data again.

use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    cluster_under_load::{RATE, Scenario},
    external_programs::wait_until,
    keyed_writer::KeyedWriter,
    replica_comparison::CompareMode,
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{REPLICAS, faults::WIPED_NODE_LOGS, options};

const VALUES: &str = "values";

#[test]
fn a_wiped_node_fills_up_by_itself_while_others_write() {
    let options = WIPED_NODE_LOGS
        .iter()
        .fold(options().short_sessions().small_bounds(), |options, line| options.expect_log(line))
        .set("log.cleaner.backoff.ms", "50")
        .set("log.cleaner.min.cleanable.ratio", "0.01");
    let cluster = Cluster::start(3, options);
    let compacted = NewTopic::new(VALUES, 1, REPLICAS).set("cleanup.policy", "compact");
    compacted.set("segment.bytes", "65536").create(&cluster[1]);
    let updates = KeyedWriter::start(&cluster, VALUES);
    let mut scenario = Scenario::start(cluster, &[]).with_java_at_full_size(&[]);
    for _ in 0..sized(1, 6) {
        updates.wait_for_more(100);
        scenario.wait_for_each(RATE / 2);
        scenario.wait_until_in_sync();
        let wiped = scenario.leader_of(0);
        let has_removed = |node| {
            let removed =
                scenario.cluster[node].metric("tidelog_log_cleaner_removed_records_total");
            removed.is_ok_and(|removed| removed > 0.0)
        };
        wait_until("the log has holes", CLUSTER_TIMEOUT, || {
            scenario.cluster.numbers().any(has_removed)
        });
        scenario.cluster[wiped].kill();
        scenario.cluster[wiped].wipe();
        updates.wait_for_more(10);
        scenario.cluster.restart();
        scenario.wait_until_in_sync();
        wait_until_in_sync(&scenario.cluster, VALUES, REPLICAS);
    }
    scenario.wait_for_each(1);
    updates.finish_and_verify(&scenario.cluster, VALUES);
    scenario.finish(&[(VALUES, CompareMode::LastValues)]);
}
