//! A node that returns leads its partitions again, without anybody asking for it.

use tidelog_tests::{
    cluster::Cluster,
    topics::{NewTopic, wait_until_all},
};

use crate::{
    options,
    scene::{Scene, TOPIC},
};

#[test]
fn preferred_replicas_lead_again_by_themselves_under_load() {
    let cluster = Cluster::start(3, options().set("leader.imbalance.check.interval.seconds", "1"));
    NewTopic::on(TOPIC, &[&[1, 2, 3], &[2, 3, 1], &[3, 1, 2], &[1, 3, 2]]).create(&cluster[1]);
    let mut scene = Scene::start_on(cluster, &["--rate", "400"]);
    scene.wait_until_in_sync();
    scene.cluster[1].kill();
    wait_until_all(&scene.cluster, TOPIC, "led by others", |partition| {
        partition.leader.is_some_and(|leader| leader != 1)
    });
    scene.cluster.restart();
    wait_until_all(&scene.cluster, TOPIC, "led by their first replicas", |partition| {
        partition.leader == Some(partition.replicas[0])
    });
    scene.load.wait_for_each(10);
    scene.finish(&[]);
}
