//! A move of a partition is cancelled while the node that it was to leave is down.

use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, BrokerId, ListPartitionReassignmentsRequest,
    alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic},
};
use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    links::Way,
    load::PARTITIONS,
    programs::wait_until,
    topics::{NewTopic, partitions},
    wire::{Wire, topic_name},
};

use crate::{
    scene::{Scene, TOPIC},
    short_sessions,
};

#[test]
fn a_move_can_be_cancelled_and_begun_again_while_a_node_is_down() {
    let cluster = Cluster::start_linked(3, short_sessions().set("min.insync.replicas", "1"));
    NewTopic::on(TOPIC, &[&[1, 2][..]; PARTITIONS]).create(&cluster[1]);
    let mut scene = Scene::start_on(cluster, &[]);
    // The move can't end by itself.
    scene.cluster.links().set_records_around(3, Way::Silent);
    let mut wire = scene.cluster[2].wire();
    assert_eq!(reassign(&mut wire, Some(&[2, 3])), 0);
    assert_eq!(moving(&mut wire), PARTITIONS);
    scene.cluster[1].kill();
    scene.load.wait_for_each(10);
    assert_eq!(reassign(&mut wire, None), 0);
    assert_eq!(moving(&mut wire), 0, "cancelling ends at once");
    let known = partitions(&scene.cluster[2], TOPIC).expect("an answer");
    let is_back = |replicas: &[usize]| replicas.len() == 2 && replicas.contains(&1);
    assert!(known.iter().all(|partition| is_back(&partition.replicas)), "{known:?}");
    scene.cluster.links().set_records_around(3, Way::Open);
    assert_eq!(reassign(&mut wire, Some(&[2, 3])), 0);
    wait_until("the second move ends", PATIENCE, || moving(&mut wire) == 0);
    let known = partitions(&scene.cluster[2], TOPIC).expect("an answer");
    let has_moved = known.iter().all(|it| it.replicas == [2, 3] && it.isr.len() == 2);
    assert!(has_moved, "{known:?}");
    scene.cluster.restart();
    scene.finish(&[]);
}

/// Moves all partitions, or cancels their moves. The first error code that isn't 0, else 0.
fn reassign(wire: &mut Wire, replicas: Option<&[i32]>) -> i16 {
    let replicas = replicas.map(|replicas| replicas.iter().copied().map(BrokerId).collect());
    let partition = |index| {
        ReassignablePartition::default().with_partition_index(index).with_replicas(Option::<
            Vec<BrokerId>,
        >::clone(
            &replicas
        ))
    };
    let topic = ReassignableTopic::default()
        .with_name(topic_name(TOPIC))
        .with_partitions((0..).take(PARTITIONS).map(partition).collect());
    let request = AlterPartitionReassignmentsRequest::default()
        .with_timeout_ms(10_000)
        .with_topics(vec![topic]);
    let answer = wire.call(&request, 0).expect("an answer");
    let partitions = answer.responses.iter().flat_map(|topic| &topic.partitions);
    let mut codes = partitions.map(|partition| partition.error_code).chain([answer.error_code]);
    codes.find(|code| *code != 0).unwrap_or(0)
}

/// How many partitions are being moved.
fn moving(wire: &mut Wire) -> usize {
    let request = ListPartitionReassignmentsRequest::default().with_topics(None);
    let answer = wire.call(&request, 0).expect("an answer");
    answer.topics.iter().map(|topic| topic.partitions.len()).sum()
}
