//! Tests cancelling a reassignment while the replica that it would remove is down.

use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, BrokerId, ListPartitionReassignmentsRequest,
    alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic},
};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    cluster_under_load::{Scenario, TOPIC},
    external_programs::wait_until,
    network_faults::LinkState,
    producer_load::PARTITIONS,
    topics::{NewTopic, partitions},
    wire::{Wire, topic_name},
};

use crate::options;

#[test]
fn a_reassignment_can_be_cancelled_and_restarted_while_a_node_is_down() {
    let cluster =
        Cluster::start_linked(3, options().short_sessions().set("min.insync.replicas", "1"));
    NewTopic::on(TOPIC, &[&[1, 2][..]; PARTITIONS]).create(&cluster[1]);
    let mut scene = Scenario::start_on(cluster, &[]);
    // Block replication to node 3, so that the reassignment can't complete.
    scene.cluster.links().set_replication_links_of(3, LinkState::Silent);
    let mut wire = scene.cluster[2].wire();
    assert_eq!(reassign(&mut wire, Some(&[2, 3])), 0);
    assert_eq!(reassigning_count(&mut wire), PARTITIONS);
    scene.cluster[1].kill();
    scene.load.wait_for_each(10);
    assert_eq!(reassign(&mut wire, None), 0);
    assert_eq!(reassigning_count(&mut wire), 0, "cancelling ends at once");
    let known = partitions(&scene.cluster[2], TOPIC).expect("a response");
    let is_back = |replicas: &[usize]| replicas.len() == 2 && replicas.contains(&1);
    assert!(known.iter().all(|partition| is_back(&partition.replicas)), "{known:?}");
    scene.cluster.links().set_replication_links_of(3, LinkState::Open);
    assert_eq!(reassign(&mut wire, Some(&[2, 3])), 0);
    wait_until("the second move ends", CLUSTER_TIMEOUT, || reassigning_count(&mut wire) == 0);
    let known = partitions(&scene.cluster[2], TOPIC).expect("a response");
    let has_moved = known.iter().all(|it| it.replicas == [2, 3] && it.isr.len() == 2);
    assert!(has_moved, "{known:?}");
    scene.cluster.restart();
    scene.finish(&[]);
}

/// Reassigns all partitions, or cancels their reassignments for `None`. Returns the first nonzero
/// error code, or 0.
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
    let response = wire.call(&request, 0).expect("a response");
    let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
    let mut codes = partitions.map(|partition| partition.error_code).chain([response.error_code]);
    codes.find(|code| *code != 0).unwrap_or(0)
}

/// Returns the number of partitions that are being reassigned.
fn reassigning_count(wire: &mut Wire) -> usize {
    let request = ListPartitionReassignmentsRequest::default().with_topics(None);
    let response = wire.call(&request, 0).expect("a response");
    response.topics.iter().map(|topic| topic.partitions.len()).sum()
}
