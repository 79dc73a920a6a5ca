//! Tests of the limits on partitions, replicas and nodes.

use tidelog_types::ErrorCode;

use super::*;
use crate::{
    CreatePartitions, CreateTopic, Reassignment, ReplicaAssignment, TopicReference,
    test_controller::{ControllerTest, topic},
};

fn limited(brokers: i32, limits: ClusterLimits) -> ControllerTest {
    let mut test = ControllerTest::with_brokers(brokers);
    test.controller.set_limits(limits);
    test
}

/// Returns the name of the setting that each refusal names.
fn refusals<T>(results: impl IntoIterator<Item = Result<T, ControllerError>>) -> Vec<String> {
    let setting = |error: ControllerError| {
        assert_eq!(error.error_code(), ErrorCode::PolicyViolation, "{error}");
        let text = error.to_string();
        text.rsplit(' ').next().expect("a last word").replace("=N`.", "")
    };
    results.into_iter().map(|result| result.err().map(setting).unwrap_or_default()).collect()
}

fn create(test: &mut ControllerTest, topics: &[CreateTopic]) -> Vec<String> {
    refusals(test.create(topics).into_iter().map(|created| created.result))
}

fn on_broker(name: &str, broker_id: i32, partitions: i32) -> CreateTopic {
    let assign = |partition| ReplicaAssignment { partition, broker_ids: vec![BrokerId(broker_id)] };
    CreateTopic { assignments: (0..partitions).map(assign).collect(), ..topic(name, -1, -1) }
}

fn move_to(name: &str, partition: i32, broker_id: i32) -> Reassignment {
    Reassignment { topic: name.to_owned(), partition, replicas: Some(vec![BrokerId(broker_id)]) }
}

#[test]
fn a_request_creates_the_topics_that_fit_and_a_deletion_makes_room() {
    let mut test = limited(3, ClusterLimits { partitions_max: 10, ..ClusterLimits::NONE });
    let topics = [topic("a", 6, 3), topic("b", 5, 1), topic("c", 4, 1), topic("d", 1, 1)];
    let expected = ["", "cluster.partitions.max", "", "cluster.partitions.max"];
    let validated = test.plan_create(&topics, true).response;
    assert_eq!(refusals(validated.into_iter().map(|created| created.result)), expected);
    assert_eq!(create(&mut test, &topics), expected);
    test.delete(&[TopicReference::Name("a".to_owned())]);
    assert_eq!(create(&mut test, &[topic("b", 6, 1)]), [""]);
}

#[test]
fn added_partitions_count_across_the_topics_of_a_request() {
    let mut test = limited(1, ClusterLimits { partitions_max: 5, ..ClusterLimits::NONE });
    test.create(&[topic("a", 1, 1), topic("b", 1, 1)]);
    let grow = |name: &str| CreatePartitions { name: name.to_owned(), count: 3, assignments: None };
    let results = test.controller.create_partitions(&[grow("a"), grow("b")], false).response;
    assert_eq!(refusals(results.into_iter().map(|it| it.result)), ["", "cluster.partitions.max"]);
}

#[test]
fn internal_topics_are_neither_refused_nor_counted() {
    let limits = ClusterLimits { partitions_max: 2, broker_replicas_max: 2, nodes_max: 1 };
    let mut test = limited(1, limits);
    let offsets = CreateTopic { is_internal: true, ..topic("__consumer_offsets", 50, 1) };
    assert_eq!(create(&mut test, &[offsets]), [""]);
    assert_eq!(create(&mut test, &[topic("a", 2, 1)]), [""]);
}

#[test]
fn a_full_broker_gets_no_replica_by_request_but_can_lose_some() {
    let mut test = ControllerTest::with_brokers(2);
    test.create(&[on_broker("full", 1, 3), on_broker("other", 2, 1)]);
    test.controller.set_limits(ClusterLimits { broker_replicas_max: 2, ..ClusterLimits::NONE });
    assert_eq!(create(&mut test, &[on_broker("more", 1, 1)]), ["broker.replicas.max"]);
    let moves = [move_to("other", 0, 1), move_to("full", 0, 2), move_to("full", 1, 2)];
    let planned = test.controller.alter_reassignments(&moves, true);
    assert_eq!(refusals(planned.response), ["broker.replicas.max", "", "broker.replicas.max"]);
    assert_eq!(refusals(test.controller.start_automatic_moves(&moves).response), ["", "", ""]);
}

#[test]
fn a_cluster_beyond_its_node_limit_restarts_and_replaces_nodes_but_takes_no_new_one() {
    let mut test = limited(1, ClusterLimits { nodes_max: 3, ..ClusterLimits::NONE });
    test.join(2, 1, 0).unwrap();
    test.join(3, 1, 0).unwrap();
    let refusal = test.join(4, 1, 0).unwrap_err().to_string();
    assert!(refusal.contains("limit is 3") && refusal.contains("cluster.nodes.max"), "{refusal}");
    test.controller.set_limits(ClusterLimits { nodes_max: 1, ..ClusterLimits::NONE });
    test.join(2, 2, 0).unwrap();
    test.join(3, 2, 1).unwrap();
}
