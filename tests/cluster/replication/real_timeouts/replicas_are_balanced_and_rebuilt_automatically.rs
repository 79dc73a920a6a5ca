//! Tests `auto.balance.enable` under load: a new node gets its share, and the replicas of a dead
//! node are rebuilt.

use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    cluster_under_load::{OFFSETS_TOPIC, Scenario, TOPIC},
    external_programs::wait_until,
    groups::coordinator,
    topics::{partitions, wait_until_all},
};

use crate::{REPLICAS, options};

#[test]
fn a_new_node_gets_its_share_and_the_replicas_of_a_dead_controller_are_rebuilt() {
    let mut scenario =
        Scenario::start(Cluster::start(3, options().real_timeouts()), &["--rate", "400"]);
    let cluster = &mut scenario.cluster;
    wait_until("the offsets topic exists", CLUSTER_TIMEOUT, || {
        coordinator(&mut cluster[1].wire(), "any").is_some()
    });
    let new = cluster.join(options().real_timeouts());
    for (key, value) in [("auto.balance.rebuild.delay.ms", "1000"), ("auto.balance.enable", "true")]
    {
        assert_eq!(alter(&mut cluster[new].wire(), ConfigResource::EveryNode, key, Some(value)), 0);
    }
    // The balancer evens out the sums over all topics, not each topic.
    wait_until("each node has its share of the replicas and leaders", CLUSTER_TIMEOUT, || {
        let of_topic = |topic| partitions(&cluster[new], topic).expect("a response");
        let known: Vec<_> = [TOPIC, OFFSETS_TOPIC].into_iter().flat_map(of_topic).collect();
        let is_share = |count: usize, all: usize| (all / 4..=all.div_ceil(4)).contains(&count);
        cluster.numbers().all(|node| {
            let replicas = known.iter().filter(|it| it.replicas.contains(&node)).count();
            let leaderships = known.iter().filter(|it| it.leader == Some(node)).count();
            is_share(replicas, REPLICAS * known.len()) && is_share(leaderships, known.len())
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
