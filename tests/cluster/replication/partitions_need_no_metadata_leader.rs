//! Partitions whose replicas are healthy don't notice that the metadata has no leader.

use tidelog_tests::{cluster::Cluster, full_run::pause_limit, load::PARTITIONS, topics::NewTopic};

use crate::{
    options,
    scene::{Scene, TOPIC},
    sized,
};

#[test]
fn writing_goes_on_without_a_gap_while_the_metadata_leader_stands_still() {
    // Elections begin after 15 ticks and more.
    let cluster = Cluster::start(3, options().set("raft.tick.ms", sized("100", "200")));
    let leader = cluster.leader();
    let (one, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    NewTopic::on(TOPIC, &[&[one, other][..]; PARTITIONS]).create(&cluster[leader]);
    let mut scene = Scene::start_on(cluster, &pause_limit("0.5"));
    let before = scene.cluster[one].metric("tidelog_raft_term").expect("a metric");
    scene.cluster[leader].pause();
    while scene.cluster[one].metric("tidelog_raft_term").expect("a metric") == before {
        scene.load.wait_for_each(10);
    }
    scene.load.wait_for_each(100);
    scene.cluster[leader].resume();
    scene.cluster.wait_until_whole();
    scene.finish(&[]);
}
