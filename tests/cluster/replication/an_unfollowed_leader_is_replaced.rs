//! Followers can't fetch from a leader that the cluster hears well; then it dies.

use std::{
    thread,
    time::{Duration, Instant},
};

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    links::Way,
    load::{Load, PARTITIONS},
    programs::wait_until,
    replicas::Common,
    topics::{NewTopic, partitions, wait_until_in_sync},
};

use crate::{
    REPLICAS,
    scene::{Scene, TOPIC},
    short_sessions, sized,
};

/// A topic whose last in-sync replica may acknowledge alone.
const LENIENT: &str = "lenient";

/// With a minimum of 2 nothing is written meanwhile, and the others may lead. With 1, one of them
/// has to lead before the last one is alone.
#[test]
fn others_lead_at_once_when_a_leader_dies_that_nobody_could_follow() {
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
    // What is tested here is what this time does to the partitions.
    thread::sleep(Duration::from_secs(sized(4, 10)));
    wait_until("others lead", PATIENCE, || do_others_lead(&scene, LENIENT));
    lenient.wait_for_each(10);
    scene.cluster[1].kill();
    let died = Instant::now();
    scene.load.wait_for_each(10);
    eprintln!("writing went on {:?} after the leader's death", died.elapsed());
    lenient.wait_for_each(10);
    wait_until("others lead", PATIENCE, || do_others_lead(&scene, TOPIC));
    scene.cluster.links().set_records_around(1, Way::Open);
    scene.cluster.restart();
    lenient.finish_and_verify(&scene.cluster.bootstrap());
    scene.finish(&[(LENIENT, Common::Bytes)]);
}

fn do_others_lead(scene: &Scene, topic: &str) -> bool {
    let known = partitions(&scene.cluster[2], topic).expect("an answer");
    let is_led = |leader: Option<usize>| leader.is_some_and(|leader| leader != 1);
    known.iter().all(|partition| is_led(partition.leader))
}
