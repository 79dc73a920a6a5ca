//! Followers can't fetch from a leader that the controller hears well: one of them takes over.

use std::time::{Duration, Instant};

use tidelog_tests::{
    batch::Batch,
    cluster::{Cluster, PATIENCE},
    full_run::check_speed,
    links::Way,
    load::{Load, PARTITIONS},
    programs::wait_until,
    replicas::Common,
    topics::{NewTopic, Partition, partitions, wait_until_in_sync},
};

use crate::{
    REPLICAS, options,
    scene::{Scene, TOPIC},
    short_sessions, sized,
};

/// A topic whose last in-sync replica may acknowledge alone.
const LENIENT: &str = "lenient";

/// Writing goes on after about 2 s. The rest is for a loaded machine.
const LIMIT: Duration = Duration::from_secs(10);

/// The same for a minimum of 2 and of 1. The old leader's death then stops nothing.
#[test]
fn a_follower_replaces_a_leader_from_which_nobody_can_fetch() {
    let cluster = Cluster::start_linked(3, short_sessions());
    for (topic, min_insync) in [(TOPIC, "2"), (LENIENT, "1")] {
        let topic = NewTopic::on(topic, &[&[1, 2, 3][..]; PARTITIONS]);
        topic.set("min.insync.replicas", min_insync).create(&cluster[1]);
    }
    let mut scene = Scene::start_on(cluster, &[]);
    let mut lenient = Load::start_with(&scene.cluster.bootstrap(), LENIENT, &["--rate", "1000"]);
    lenient.wait_for_each(1);
    scene.wait_until_in_sync();
    wait_until_in_sync(&scene.cluster, LENIENT, REPLICAS);
    scene.cluster.links().set_records_around(1, Way::Silent);
    let cut = Instant::now();
    for topic in [TOPIC, LENIENT] {
        wait_until("others lead", PATIENCE, || do_others_lead(&scene, topic));
    }
    let elected = partitions(&scene.cluster[2], TOPIC).expect("a response");
    scene.load.wait_for_each(10);
    lenient.wait_for_each(10);
    check_speed("the failover", cut.elapsed(), LIMIT);
    let line = format!(
        "partition leader changed partition={TOPIC}-0 from=1 to=2 leader_epoch=1 \
         reason=\"the followers stopped fetching from the leader\""
    );
    scene.cluster[scene.cluster.leader()].wait_for_log(&line);
    scene.load.wait_for_each(sized(500, 10_000));
    let epochs = |known: Vec<Partition>| Vec::from_iter(known.iter().map(|it| it.leader_epoch));
    let later = partitions(&scene.cluster[2], TOPIC).expect("a response");
    assert_eq!(epochs(later), epochs(elected), "leadership moves once");
    scene.cluster[1].kill();
    scene.load.wait_for_each(10);
    lenient.wait_for_each(10);
    scene.cluster.links().set_records_around(1, Way::Open);
    scene.cluster.restart();
    lenient.finish_and_verify(&scene.cluster.bootstrap());
    scene.finish(&[(LENIENT, Common::Bytes)]);
}

/// The controller is a fourth node, and all connections between leader and followers are cut.
#[test]
fn writes_go_on_when_a_leader_is_cut_from_its_followers_but_not_from_the_controller() {
    let mut cluster = Cluster::new_linked(4, options().set("controller.quorum.voters.max", "1"));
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
        cluster.links().set(2, follower, Way::Silent);
    }
    let cut = Instant::now();
    assert!(!produce(2), "no follower has the record");
    wait_until("the next replica takes writes", PATIENCE, || produce(3));
    check_speed("the failover", cut.elapsed(), LIMIT);
    let state = partitions(&cluster[1], TOPIC).expect("a response").remove(0);
    assert_eq!((state.leader_epoch, state.isr), (1, vec![3, 4]));
}

fn do_others_lead(scene: &Scene, topic: &str) -> bool {
    let known = partitions(&scene.cluster[2], topic).expect("an answer");
    let is_led = |leader: Option<usize>| leader.is_some_and(|leader| leader != 1);
    known.iter().all(|partition| is_led(partition.leader))
}
