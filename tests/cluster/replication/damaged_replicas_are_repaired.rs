//! Flipped bits on the disks of two replicas: consumers still read everything, and the replicas are
//! the same again.

use std::{fs::File, os::unix::fs::FileExt as _};

use tidelog_tests::{
    cluster::Cluster,
    node::Node,
    replicas::{Common, assert_agree},
    topics::partitions,
};

use crate::{
    scene::{Scene, TOPIC},
    short_sessions,
};

/// So much of a partition is on disk before anything is damaged.
const RECORDS: u64 = 1000;
/// Places in the first segment: the second one is met by whoever has gone on behind the first.
const DAMAGED_AT: [u64; 2] = [20_000, 150_000];
/// What values consist of.
const VALUE: &[u8] = b"........";

#[test]
fn damaged_records_are_read_elsewhere_and_copied_anew() {
    let options = short_sessions().small_bounds();
    let options = options.expect_log("a segment is damaged: reads of these offsets are refused");
    let mut scene = Scene::start(Cluster::start(3, options), &[]);
    scene.load.wait_for_each(RECORDS);
    // Each node in its turn, so that none has the oldest records in memory any more.
    for node in scene.cluster.numbers() {
        scene.cluster[node].terminate();
        scene.cluster[node].restart();
        scene.wait_until_in_sync();
    }
    let known = partitions(&scene.cluster[1], TOPIC).expect("an answer").swap_remove(0);
    let leader = known.leader.expect("all are in sync");
    let heir = known.replicas.into_iter().find(|node| *node != leader).expect("three replicas");
    for (node, position) in [leader, heir].into_iter().zip(DAMAGED_AT) {
        flip_bit(&scene.cluster[node], position);
    }
    scene.load.finish_and_verify(&scene.cluster.bootstrap());
    for node in [leader, heir] {
        scene.cluster[node].wait_for_log("copying the leader's log from its start");
    }
    scene.wait_until_in_sync();
    assert_agree(&mut scene.cluster, &[(TOPIC, Common::Bytes)]);
}

/// Changes a value in the first segment of the first partition, at this place or behind it.
fn flip_bit(node: &Node, from: u64) {
    let segment =
        node.dir().join(node.topic_folder(TOPIC)).join("0").join(format!("{:020}.log", 0));
    let file = File::options().read(true).write(true).open(segment).expect("a segment");
    let mut bytes = [0; 1000];
    file.read_exact_at(&mut bytes, from).expect("records");
    let place = bytes.windows(VALUE.len()).position(|bytes| bytes == VALUE).expect("a value");
    file.write_all_at(&[VALUE[0] ^ 1], from + place as u64).expect("a file of ours");
}
