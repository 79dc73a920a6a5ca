//! Tests that no acknowledged metadata change is lost when controllers are killed or nodes lose
//! power.

use std::time::Duration;

use tidelog_testkit::{check_speed, sized};
use tidelog_tests::{cluster::Cluster, node::Options, producer_load::Load, seeded_random::Random};

use crate::{
    metadata_comparison::{assert_same_logs, common_image},
    metadata_load::MetadataLoad,
};

#[test]
fn no_acknowledged_change_is_lost_while_controllers_are_killed() {
    let mut random = Random::new("no_acknowledged_change_is_lost");
    let kills: usize = sized(5, 20);
    let mut cluster =
        Cluster::start(3, Options::default().expect_torn_tails().expect_node_failures());
    let changes = MetadataLoad::start(&cluster);
    let mut times = Vec::new();
    for _ in 0..kills {
        changes.wait_for_more(1 + random.below(100));
        let leader = cluster.leader();
        cluster[leader].kill();
        times.push(changes.time_to_next());
        cluster.restart();
    }
    times.sort_unstable();
    eprintln!("another node led after {times:?}");
    let p90 = times[kills - kills.div_ceil(10) - 1];
    check_speed("the failover at the 90th percentile", p90, Duration::from_secs(1));
    changes.wait_for_topics(sized(200, 2_000));
    finish(cluster, changes);
}

#[test]
#[ignore = "slow"]
fn what_was_acknowledged_survives_the_loss_of_power_on_all_nodes() {
    let mut random = Random::new("what_was_acknowledged_survives");
    let options = Options::default().small_bounds().power_loss();
    let mut cluster = Cluster::start(3, options.expect_torn_tails().expect_node_failures());
    let changes = MetadataLoad::start(&cluster);
    let mut load = Load::start(&cluster.bootstrap(), "bulk");
    for _ in 0..sized(2, 20) {
        load.wait_for_more(&mut random);
        changes.wait_for_more(1 + random.below(100));
        cluster.kill();
        cluster.restart();
    }
    load.finish_and_verify(&cluster.bootstrap());
    finish(cluster, changes);
}

fn finish(mut cluster: Cluster, changes: MetadataLoad) {
    changes.wait_for_more(1);
    let acknowledged = changes.finish();
    acknowledged.assert_kept(&common_image(&cluster));
    cluster.terminate();
    assert_same_logs(&cluster);
}
