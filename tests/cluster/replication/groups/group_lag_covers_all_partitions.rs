//! Tests that a group's coordinator reports lag for every partition, whichever broker leads it.

use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    groups::{commit, group_coordinated_by},
    topics::{NewTopic, wait_until_in_sync},
};

use crate::options;

/// The test topics. Node 1, the group coordinator, leads the first, follows the second and has no
/// replica of the third.
const TOPICS: [(&str, &[usize]); 3] =
    [("led", &[1, 2]), ("followed", &[2, 1]), ("absent", &[3, 2])];
const HOUR_MS: i64 = 3_600_000;

#[test]
fn the_coordinator_reports_the_lag_in_partitions_that_other_nodes_lead() {
    let cluster = Cluster::start(3, options().set("offsets.topic.num.partitions", "3"));
    let mut coordinator = cluster[1].wire();
    let group = group_coordinated_by(&mut coordinator, 1);
    for (topic, replicas) in TOPICS {
        NewTopic::on(topic, &[replicas]).create(&cluster[replicas[0]]);
        wait_until_in_sync(&cluster, topic, replicas.len());
        let mut batch = Batch::new(vec![b"value".to_vec(); 10]);
        batch.timestamp_ms -= HOUR_MS;
        let produced = cluster[replicas[0]].wire().produce(topic, batch.encode().freeze());
        assert_eq!(produced.expect("a response"), (0, 0));
        wait_until("a commit", CLUSTER_TIMEOUT, || {
            commit(&mut coordinator, &group, topic, 3).expect("a response") == 0
        });
    }
    for (topic, _) in TOPICS {
        let lag = |unit: &str| {
            let labels = format!(r#"group="{group}",partition="0",topic="{topic}""#);
            cluster[1].metric(&format!("tidelog_group_lag_{unit}{{{labels}}}")).ok()
        };
        wait_until(&format!("the lag in {topic} is reported"), CLUSTER_TIMEOUT, || {
            lag("records") == Some(7.0) && lag("seconds").is_some_and(|age| age >= 3600.0)
        });
    }
}
