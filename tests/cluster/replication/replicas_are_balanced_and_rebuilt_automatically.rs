//! Tests `auto.balance.enable` under load: a new node gets its share, and the replicas of a dead
//! node are rebuilt.

use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    topics::{partitions, wait_until_all},
};

use crate::{
    REPLICAS,
    cluster_under_load::{Scenario, TOPIC},
    options,
};

#[test]
fn a_new_node_gets_its_share_and_the_replicas_of_a_dead_controller_are_rebuilt() {
    let mut scenario = Scenario::start(Cluster::start(3, options()), &["--rate", "400"]);
    let cluster = &mut scenario.cluster;
    let new = cluster.join(options());
    for (key, value) in [("auto.balance.rebuild.delay.ms", "1000"), ("auto.balance.enable", "true")]
    {
        assert_eq!(alter(&mut cluster[new].wire(), ConfigResource::EveryNode, key, Some(value)), 0);
    }
    wait_until("each node has three replicas and leads one partition", CLUSTER_TIMEOUT, || {
        let known = partitions(&cluster[new], TOPIC).expect("a response");
        cluster.numbers().all(|node| {
            let replicas = known.iter().filter(|it| it.replicas.contains(&node)).count();
            let leaderships = known.iter().filter(|it| it.leader == Some(node)).count();
            (replicas, leaderships) == (3, 1)
        })
    });

    let dead = cluster.leader();
    cluster[dead].kill();
    wait_until_all(cluster, TOPIC, "rebuilt", |partition| {
        !partition.replicas.contains(&dead) && partition.isr.len() == REPLICAS
    });
    scenario.load.wait_for_each(10);
    scenario.finish(&[]);
}
