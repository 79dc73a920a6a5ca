//! Tests of partition reassignment and its cancellation.

use tidelog_types::{
    ErrorCode, TopicIdPartition,
    replication_messages::{DamagedReplica, IsrRequest},
};

use super::*;
use crate::test_controller::{ControllerTest, topic};

/// Brokers 1 to 4; `topic` has one partition on brokers 1 and 2.
fn four() -> ControllerTest {
    let mut test = ControllerTest::with_brokers(1);
    for broker_id in 2..=4 {
        test.join(broker_id, 1, 0).expect("a valid registration");
        test.unfence(broker_id).expect("its present registration");
    }
    test.create(&[topic("topic", 1, 2)]);
    assert_eq!(state(&test), "1: 1,2 in sync 1,2");
    test
}

/// Formats the partition's leader, replicas, ISR, and adding and removing replicas.
fn state(test: &ControllerTest) -> String {
    let state = test.partition("topic", 0);
    let ids =
        |ids: &[BrokerId]| ids.iter().map(|id| id.0.to_string()).collect::<Vec<_>>().join(",");
    let mut text = match state.leader {
        Some(leader) => format!("{leader}: {} in sync {}", ids(&state.replicas), ids(&state.isr)),
        None => format!("nobody: {}", ids(&state.replicas)),
    };
    for (word, list) in [("adding", &state.adding_replicas), ("removing", &state.removing_replicas)]
    {
        if !list.is_empty() {
            text += &format!(" {word} {}", ids(list));
        }
    }
    text
}

fn reassign(test: &mut ControllerTest, replicas: &[i32]) -> Result<(), ControllerError> {
    let replicas = Some(replicas.iter().map(|id| BrokerId(*id)).collect());
    let wanted = Reassignment { topic: "topic".to_owned(), partition: 0, replicas };
    let planned = test.controller.alter_reassignments(&[wanted], true);
    test.play(planned).remove(0)
}

fn cancel(test: &mut ControllerTest) -> Result<(), ControllerError> {
    let wanted = Reassignment { topic: "topic".to_owned(), partition: 0, replicas: None };
    let planned = test.controller.alter_reassignments(&[wanted], false);
    test.play(planned).remove(0)
}

/// Makes the leader change the ISR to these replicas.
fn in_sync(test: &mut ControllerTest, isr: &[i32]) {
    let state = test.partition("topic", 0);
    let leader = state.leader.expect("a leader");
    let epoch = |id: BrokerId| (id, test.image.cluster().broker(id).expect("known").broker_epoch);
    let request = IsrRequest {
        id: TopicIdPartition { topic_id: test.topic_id("topic"), partition: 0 },
        leader_epoch: state.leader_epoch,
        partition_epoch: state.partition_epoch,
        isr: isr.iter().map(|id| epoch(BrokerId(*id))).collect(),
    };
    let planned =
        test.controller.alter_isr(leader, epoch(leader).1, &[request], &Default::default());
    let outcomes = test.play(planned).expect("its present registration");
    let result = &outcomes[0].result;
    assert!(matches!(result, Ok(_) | Err(ErrorCode::NewLeaderElected)), "{result:?}");
}

#[test]
fn old_replicas_go_once_all_new_ones_are_in_sync() {
    let mut test = four();
    reassign(&mut test, &[3, 4]).expect("known brokers");
    assert_eq!(state(&test), "1: 3,4,1,2 in sync 1,2 adding 3,4 removing 1,2");
    let before = test.partition("topic", 0).leader_epoch;
    in_sync(&mut test, &[1, 2, 4]);
    assert_eq!(state(&test), "1: 3,4,1,2 in sync 1,2,4 adding 3,4 removing 1,2");
    assert_eq!(test.partition("topic", 0).leader_epoch, before);
    in_sync(&mut test, &[1, 2, 3, 4]);
    assert_eq!(state(&test), "3: 3,4 in sync 3,4");
    assert_eq!(test.partition("topic", 0).leader_epoch.0, before.0 + 1);
    assert_eq!(cancel(&mut test), Err(ControllerError::NoReassignment));
}

#[test]
fn a_move_completes_beside_a_replica_that_is_down_if_the_minimum_stays_in_sync() {
    for (minimum, target, expected) in [
        (1, &[3, 2][..], "3: 3,2 in sync 3"),
        (2, &[1, 2, 3], "1: 1,2,3 in sync 1,3"),
        (2, &[3, 2], "1: 3,2,1 in sync 1,3 adding 3 removing 1"),
    ] {
        let mut test = four();
        let record = MetadataRecord::Config {
            resource: crate::record::ConfigResource::Topic("topic".to_owned()),
            key: "min.insync.replicas".to_owned(),
            value: Some(minimum.to_string()),
        };
        test.play(ControllerResult { records: vec![record], response: () });
        test.fence(2).expect("its present registration");
        reassign(&mut test, target).expect("known brokers");
        assert!(test.partition("topic", 0).is_reassigning(), "3 has nothing yet");
        in_sync(&mut test, &[1, 3]);
        assert_eq!(state(&test), expected);
    }
}

#[test]
fn a_reassignment_without_new_replicas_copies_nothing() {
    let mut test = four();
    reassign(&mut test, &[2, 1]).expect("known brokers");
    assert_eq!(state(&test), "1: 2,1 in sync 1,2", "another preferred leader");
    reassign(&mut test, &[2]).expect("known brokers");
    assert_eq!(state(&test), "1: 2,1 in sync 1,2 removing 1");
    test.finish_reductions();
    assert_eq!(state(&test), "2: 2 in sync 2");
    reassign(&mut test, &[2]).expect("it is there");
    assert_eq!(state(&test), "2: 2 in sync 2");
}

#[test]
fn a_move_is_cancelled_at_once_though_a_broker_is_down_and_may_begin_again() {
    let mut test = four();
    reassign(&mut test, &[2, 3]).expect("known brokers");
    assert_eq!(state(&test), "1: 2,3,1 in sync 1,2 adding 3 removing 1");
    test.register(4, 1).expect("another one leads the metadata");
    test.fence(1).expect("its present registration");
    assert_eq!(state(&test), "2: 2,3,1 in sync 2 adding 3 removing 1");
    cancel(&mut test).expect("a move is under way");
    assert_eq!(state(&test), "2: 2,1 in sync 2", "broker 1 is merely behind");
    reassign(&mut test, &[2, 3]).expect("known brokers");
    in_sync(&mut test, &[2, 3]);
    assert_eq!(state(&test), "2: 2,3 in sync 2,3");
}

#[test]
fn cancelling_keeps_a_new_replica_that_alone_has_all_records() {
    let mut test = four();
    reassign(&mut test, &[1]).expect("known brokers");
    test.finish_reductions();
    reassign(&mut test, &[2, 3]).expect("known brokers");
    in_sync(&mut test, &[1, 2]);
    test.register(4, 1).expect("another one leads the metadata");
    test.fence(1).expect("its present registration");
    assert_eq!(state(&test), "2: 2,3,1 in sync 2 adding 2,3 removing 1");
    cancel(&mut test).expect("a move is under way");
    assert_eq!(state(&test), "2: 1,2 in sync 2");
}

#[test]
fn a_new_reassignment_replaces_the_one_in_progress() {
    let mut test = four();
    reassign(&mut test, &[2, 3]).expect("known brokers");
    reassign(&mut test, &[2, 4]).expect("known brokers");
    assert_eq!(state(&test), "1: 2,4,1 in sync 1,2 adding 4 removing 1", "3 had nothing yet");
    reassign(&mut test, &[1, 2]).expect("known brokers");
    assert_eq!(state(&test), "1: 1,2 in sync 1,2");
}

#[test]
fn an_invalid_reassignment_is_rejected() {
    let test = four();
    let request = |topic: &str, partition, ids: &[i32]| Reassignment {
        topic: topic.to_owned(),
        partition,
        replicas: Some(ids.iter().map(|id| BrokerId(*id)).collect()),
    };
    let factor = "The replication factor is changed from 2 to 3, which this request does not allow";
    for (request, code, text) in [
        (request("none", 0, &[1]), ErrorCode::UnknownTopicOrPartition, "does not host"),
        (request("topic", 1, &[1]), ErrorCode::UnknownTopicOrPartition, "does not host"),
        (request("topic", 0, &[]), ErrorCode::InvalidReplicaAssignment, "an empty replica list"),
        (request("topic", 0, &[1, 1]), ErrorCode::InvalidReplicaAssignment, "more than once"),
        (request("topic", 0, &[1, 9]), ErrorCode::InvalidReplicaAssignment, "no such broker"),
        (request("topic", 0, &[1, 2, 3]), ErrorCode::InvalidReplicationFactor, factor),
    ] {
        let planned = test.controller.alter_reassignments(&[request], false);
        assert_eq!(planned.records, []);
        let rejected = planned.response[0].as_ref().expect_err("a refusal");
        assert_eq!(rejected.error_code(), code);
        assert!(rejected.to_string().contains(text), "{rejected}");
    }
    let twice = [request("topic", 0, &[3, 4]), request("topic", 0, &[4, 3])];
    let planned = test.controller.alter_reassignments(&twice, false);
    assert_eq!(planned.records.len(), 1);
    assert_eq!(planned.response[1], Err(invalid_request("The request names the partition twice.")));
}

#[test]
fn the_last_intact_replica_is_removed_only_after_it_was_copied() {
    let refused = Err(ErrorCode::InvalidReplicaAssignment);
    for (damaged, is_repairing, target, expected) in [
        (&[2][..], false, &[2][..], refused),
        (&[2], true, &[2], refused),
        (&[2], true, &[1], Ok(())),
        (&[2], false, &[1], Ok(())),
        (&[2], false, &[2, 3], Ok(())),
        (&[1, 2], false, &[2], Ok(())),
        (&[1, 2], true, &[2], refused),
    ] {
        let mut test = four();
        report_damage(&mut test, damaged, is_repairing);
        let result = reassign(&mut test, target).map_err(|error| error.error_code());
        assert_eq!(result, expected, "{damaged:?} damaged, target {target:?}");
    }
}

#[test]
fn a_changed_or_cancelled_move_keeps_a_new_replica_that_is_the_last_intact_one() {
    let mut test = four();
    reassign(&mut test, &[3, 4]).unwrap();
    in_sync(&mut test, &[1, 2, 3]);
    report_damage(&mut test, &[1, 2], false);
    for result in [cancel(&mut test), reassign(&mut test, &[1, 4])] {
        assert_eq!(result.map_err(|it| it.error_code()), Err(ErrorCode::InvalidReplicaAssignment));
    }
    assert_eq!(reassign(&mut test, &[1, 2, 3]), Ok(()));
}

#[test]
fn a_reduction_ends_once_a_replica_that_stays_is_verified_and_no_better_one_would_be_lost() {
    // The reporting broker, whether it is done, the damaged replicas, and whether they repair.
    for (broker_id, is_verified, damaged, is_repairing, ends) in [
        (2, true, &[][..], false, true),
        (2, false, &[], false, false),
        (1, true, &[], false, false),
        (2, true, &[1], false, true),
        (2, true, &[2], false, false),
        (2, true, &[1, 2], true, false),
        (2, true, &[1, 2], false, true),
    ] {
        let mut test = four();
        reassign(&mut test, &[2]).unwrap();
        report_damage(&mut test, damaged, is_repairing);
        let id = TopicIdPartition { topic_id: test.topic_id("topic"), partition: 0 };
        let unverified = if is_verified { vec![] } else { vec![id] };
        let records =
            test.controller.finish_reductions(BrokerId(broker_id), &test.image, &unverified);
        test.play(ControllerResult { records, response: () });
        let expected = if ends { "2: 2 in sync 2" } else { "1: 2,1 in sync 1,2 removing 1" };
        assert_eq!(state(&test), expected, "{broker_id} {is_verified} {damaged:?} {is_repairing}");
    }
}

#[test]
fn a_reduction_waits_for_a_replica_that_is_out_of_sync_or_has_not_seen_it() {
    let mut test = four();
    in_sync(&mut test, &[1]);
    let before = test.image.clone();
    reassign(&mut test, &[2]).unwrap();
    test.finish_reductions();
    assert_eq!(state(&test), "1: 2,1 in sync 1 removing 1");
    in_sync(&mut test, &[1, 2]);
    assert_eq!(test.controller.finish_reductions(BrokerId(2), &before, &[]), []);
    test.finish_reductions();
    assert_eq!(state(&test), "2: 2 in sync 2");
}

fn report_damage(test: &mut ControllerTest, brokers: &[i32], is_repairing: bool) {
    let id = TopicIdPartition { topic_id: test.topic_id("topic"), partition: 0 };
    let report = [DamagedReplica { id, is_suspect: false, is_repairing }];
    brokers.iter().for_each(|it| test.controller.damaged_mut().report(BrokerId(*it), &report));
}
