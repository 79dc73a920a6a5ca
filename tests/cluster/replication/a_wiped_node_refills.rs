//! A node that lost its disk gets everything again.

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    programs::wait_until,
    replicas::Common,
    topics::{NewTopic, wait_until_in_sync},
    updates::Updates,
};

use crate::{
    REPLICAS,
    faults::OF_THE_WIPED,
    scene::{RATE, Scene},
    short_sessions, sized,
};

const VALUES: &str = "values";

#[test]
fn a_wiped_node_fills_up_by_itself_while_others_write() {
    let options = OF_THE_WIPED
        .iter()
        .fold(short_sessions().small_bounds(), |options, said| options.expect_log(said))
        .set("log.cleaner.backoff.ms", "50")
        .set("log.cleaner.min.cleanable.ratio", "0.01");
    let cluster = Cluster::start(3, options);
    let compacted = NewTopic::new(VALUES, 1, REPLICAS).set("cleanup.policy", "compact");
    compacted.set("segment.bytes", "65536").create(&cluster[1]);
    let updates = Updates::start(&cluster, VALUES);
    let mut scene = Scene::start(cluster, &[]).with_java_at_full_size(&[]);
    for _ in 0..sized(1, 6) {
        updates.wait_for_more(100);
        scene.wait_for_each(RATE / 2);
        scene.wait_until_in_sync();
        let wiped = scene.leader_of(0);
        let has_removed = |node| {
            let removed = scene.cluster[node].metric("tidelog_log_cleaner_removed_records_total");
            removed.is_ok_and(|removed| removed > 0.0)
        };
        wait_until("the log has holes", PATIENCE, || scene.cluster.numbers().any(has_removed));
        scene.cluster[wiped].kill();
        scene.cluster[wiped].wipe();
        updates.wait_for_more(10);
        scene.cluster.restart();
        scene.wait_until_in_sync();
        wait_until_in_sync(&scene.cluster, VALUES, REPLICAS);
    }
    scene.wait_for_each(1);
    updates.finish_and_verify(&scene.cluster, VALUES);
    scene.finish(&[(VALUES, Common::LastValues)]);
}
