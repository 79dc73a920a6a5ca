//! Tests that a follower takes over when followers can't fetch from a leader that still reaches the
//! controller.

use std::time::{Duration, Instant};

use tidelog_testkit::{check_speed, sized};
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    cluster_under_load::{Scenario, TOPIC},
    external_programs::wait_until,
    network_faults::LinkState,
    producer_load::{Load, PARTITIONS},
    replica_comparison::CompareMode,
    topics::{NewTopic, Partition, partitions, wait_until_in_sync},
};

use crate::{REPLICAS, options};

/// A topic with `min.insync.replicas=1`, whose last in-sync replica may acknowledge alone.
const LENIENT: &str = "lenient";

/// Time limit for writes to resume, which takes about 2 s. The rest is margin for a busy machine.
const LIMIT: Duration = Duration::from_secs(10);

/// The failover works with `min.insync.replicas` of 2 and of 1. Killing the old leader afterwards
/// doesn't interrupt writes.
#[test]
fn a_follower_replaces_a_leader_that_no_follower_can_fetch_from() {
    let cluster = Cluster::start_linked(3, options().short_sessions());
    for (topic, min_insync) in [(TOPIC, "2"), (LENIENT, "1")] {
        let topic = NewTopic::on(topic, &[&[1, 2, 3][..]; PARTITIONS]);
        topic.set("min.insync.replicas", min_insync).create(&cluster[1]);
    }
    let mut scenario = Scenario::start_on(cluster, &[]);
    let mut lenient = Load::start_with(&scenario.cluster.bootstrap(), LENIENT, &["--rate", "1000"]);
    lenient.wait_for_each(1);
    scenario.wait_until_in_sync();
    wait_until_in_sync(&scenario.cluster, LENIENT, REPLICAS);
    scenario.cluster.links().set_replication_links_of(1, LinkState::Silent);
    let cut = Instant::now();
    for topic in [TOPIC, LENIENT] {
        wait_until("others lead", CLUSTER_TIMEOUT, || do_others_lead(&scenario, topic));
    }
    let elected = partitions(&scenario.cluster[2], TOPIC).expect("a response");
    scenario.load.wait_for_each(10);
    lenient.wait_for_each(10);
    check_speed("the failover", cut.elapsed(), LIMIT);
    let line = format!(
        "partition leader changed partition={TOPIC}-0 from=1 to=2 leader_epoch=1 \
         reason=\"the followers stopped fetching from the leader\""
    );
    scenario.cluster[scenario.cluster.leader()].wait_for_log(&line);
    scenario.load.wait_for_each(sized(500, 10_000));
    let epochs = |known: Vec<Partition>| Vec::from_iter(known.iter().map(|it| it.leader_epoch));
    let later = partitions(&scenario.cluster[2], TOPIC).expect("a response");
    assert_eq!(epochs(later), epochs(elected), "leadership moves once");
    scenario.cluster[1].kill();
    scenario.load.wait_for_each(10);
    lenient.wait_for_each(10);
    scenario.cluster.links().set_replication_links_of(1, LinkState::Open);
    scenario.cluster.restart();
    lenient.finish_and_verify(&scenario.cluster.bootstrap());
    scenario.finish(&[(LENIENT, CompareMode::Bytes)]);
}

/// The controller is a fourth node, and all links between the leader and its followers are down.
#[test]
fn writes_go_on_when_a_leader_is_cut_from_its_followers_but_not_from_the_controller() {
    let mut cluster =
        Cluster::new_linked(4, options().real_timeouts().set("controller.quorum.voters.max", "1"));
    cluster.spawn();
    cluster.wait_until_ready();
    NewTopic::on(TOPIC, &[&[2, 3, 4]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    let produce = |node: usize| {
        let batch = Batch::new(vec![b"value".to_vec()]).encode().freeze();
        cluster[node].wire().produce(TOPIC, batch).is_ok_and(|(code, _)| code == 0)
    };
    assert!(produce(2));
    for follower in [3, 4] {
        cluster.links().set(2, follower, LinkState::Silent);
    }
    let cut = Instant::now();
    assert!(!produce(2), "no follower has the record");
    wait_until("the next replica takes writes", CLUSTER_TIMEOUT, || produce(3));
    check_speed("the failover", cut.elapsed(), LIMIT);
    let state = partitions(&cluster[1], TOPIC).expect("a response").remove(0);
    assert_eq!((state.leader_epoch, state.isr), (1, vec![3, 4]));
}

fn do_others_lead(scenario: &Scenario, topic: &str) -> bool {
    let known = partitions(&scenario.cluster[2], topic).expect("a response");
    let is_led = |leader: Option<usize>| leader.is_some_and(|leader| leader != 1);
    known.iter().all(|partition| is_led(partition.leader))
}
