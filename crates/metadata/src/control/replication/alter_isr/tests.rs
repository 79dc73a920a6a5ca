//! Tests of ISR change requests, and of the leader changes that result from them.

use tidelog_types::{
    Uuid,
    replication_messages::{BrokenLinks, IsrState},
};

use super::*;
use crate::{
    record::ConfigResource,
    test_controller::{ControllerTest, topic},
};

/// Brokers 1 to 3 and `topic` with three replicas, led by 1.
fn three(min_insync_replicas: u32) -> ControllerTest {
    let mut test = ControllerTest::with_brokers(1);
    for broker_id in [2, 3] {
        test.join(broker_id, 1, 0).expect("a valid registration");
        test.unfence(broker_id).expect("its present registration");
    }
    test.create(&[topic("topic", 1, 3)]);
    let record = MetadataRecord::Config {
        resource: ConfigResource::Topic("topic".to_owned()),
        key: "min.insync.replicas".to_owned(),
        value: Some(min_insync_replicas.to_string()),
    };
    test.play(ControllerResult { records: vec![record], response: () });
    assert_eq!(state(&test), (Some(1), vec![1, 2, 3], vec![]));
    test
}

/// Leader, ISR and eligible replicas.
fn state(test: &ControllerTest) -> (Option<i32>, Vec<i32>, Vec<i32>) {
    let state = test.partition("topic", 0);
    let ids = |ids: &[BrokerId]| ids.iter().map(|id| id.0).collect();
    (state.leader.map(|id| id.0), ids(&state.isr), ids(&state.elr))
}

fn epoch(test: &ControllerTest, id: i32) -> BrokerEpoch {
    test.image.cluster().broker(BrokerId(id)).map_or(BrokerEpoch(-1), |broker| broker.broker_epoch)
}

/// Builds the current leader's request for this ISR.
fn isr_request(test: &ControllerTest, isr: &[i32]) -> IsrRequest {
    let state = test.partition("topic", 0);
    IsrRequest {
        id: tidelog_types::TopicIdPartition { topic_id: test.topic_id("topic"), partition: 0 },
        leader_epoch: state.leader_epoch,
        partition_epoch: state.partition_epoch,
        isr: isr.iter().map(|id| (BrokerId(*id), epoch(test, *id))).collect(),
    }
}

/// The leader requests this ISR while all followers fetch.
fn request_isr(test: &mut ControllerTest, isr: &[i32]) -> Result<IsrState, ErrorCode> {
    request_isr_isolated(test, isr, &LeaderIsolation::default())
}

fn request_isr_isolated(
    test: &mut ControllerTest,
    isr: &[i32],
    isolation: &LeaderIsolation,
) -> Result<IsrState, ErrorCode> {
    let isr_change = isr_request(test, isr);
    let from = test.partition("topic", 0).leader.expect("a leader");
    let planned = test.controller.alter_isr(from, epoch(test, from.0), &[isr_change], isolation);
    test.play(planned).expect("its present registration").remove(0).result
}

fn isolation(silent: &[i32], responsive: &[i32], recently_isolated: &[i32]) -> LeaderIsolation {
    let ids = |ids: &[i32]| ids.iter().copied().map(BrokerId).collect();
    LeaderIsolation {
        silent: ids(silent),
        responsive: ids(responsive),
        recently_isolated: ids(recently_isolated),
    }
}

#[test]
fn an_invalid_isr_request_is_rejected_with_kafkas_error_code() {
    let mut test = three(1);
    test.fence(3).expect("its present registration");
    let right = isr_request(&test, &[1, 2]);
    let with = |change: &dyn Fn(&mut IsrRequest)| {
        let mut isr_change = right.clone();
        change(&mut isr_change);
        isr_change
    };
    let broker_epoch = |id| epoch(&test, id);
    for (from, isr_change, code) in [
        (1, with(&|it| it.id.topic_id = Uuid([9; 16])), ErrorCode::UnknownTopicId),
        (1, with(&|it| it.id.partition = 1), ErrorCode::UnknownTopicOrPartition),
        (1, with(&|it| it.leader_epoch.0 += 1), ErrorCode::NotController),
        (1, with(&|it| it.partition_epoch.0 += 1), ErrorCode::NotController),
        (1, with(&|it| it.leader_epoch.0 -= 1), ErrorCode::FencedLeaderEpoch),
        (2, right.clone(), ErrorCode::InvalidRequest),
        (1, with(&|it| it.partition_epoch.0 -= 1), ErrorCode::InvalidUpdateVersion),
        (1, with(&|it| it.isr.clear()), ErrorCode::InvalidRequest),
        (1, with(&|it| it.isr.retain(|(id, _)| id.0 != 1)), ErrorCode::InvalidRequest),
        (1, with(&|it| it.isr.push((BrokerId(9), BrokerEpoch(9)))), ErrorCode::InvalidRequest),
        (1, with(&|it| it.isr.push((BrokerId(2), broker_epoch(2)))), ErrorCode::InvalidRequest),
        (1, with(&|it| it.isr.push((BrokerId(3), broker_epoch(3)))), ErrorCode::IneligibleReplica),
        (1, with(&|it| it.isr[1].1.0 -= 1), ErrorCode::IneligibleReplica),
    ] {
        let planned = test.controller.alter_isr(
            BrokerId(from),
            broker_epoch(from),
            &[isr_change],
            &Default::default(),
        );
        assert_eq!(planned.records, []);
        let responses = planned.response.expect("its present registration");
        assert_eq!(responses[0].result, Err(code), "{responses:?}");
    }
    // A new leader sends broker epoch -1 for members that haven't fetched from it yet.
    let unheard = with(&|it| it.isr[1].1 = BrokerEpoch(-1));
    let planned = test
        .controller
        .alter_isr(BrokerId(1), broker_epoch(1), &[unheard], &Default::default())
        .response;
    assert!(planned.expect("its present registration")[0].result.is_ok());
    let planned = test.controller.alter_isr(BrokerId(1), BrokerEpoch(9), &[], &Default::default());
    assert_eq!(planned.response, Err(ControllerError::StaleBrokerEpoch { broker_id: BrokerId(1) }));
    let planned = test.controller.alter_isr(
        BrokerId(1),
        broker_epoch(1),
        &[right.clone(), right.clone()],
        &Default::default(),
    );
    assert_eq!(planned.records, [], "they are in sync already");
    let responses = planned.response.expect("its present registration");
    assert!(responses[0].result.is_ok(), "{responses:?}");
    assert_eq!(responses[1].result, Err(ErrorCode::InvalidUpdateVersion));
}

#[test]
fn a_replica_that_leaves_below_min_isr_stays_eligible() {
    let mut test = three(2);
    request_isr(&mut test, &[1, 2]).expect("a smaller ISR");
    assert_eq!(state(&test), (Some(1), vec![1, 2], vec![]), "two are enough to go on without 3");
    let granted = request_isr(&mut test, &[1]).expect("a smaller ISR");
    assert_eq!(state(&test), (Some(1), vec![1], vec![2]));
    assert_eq!(granted.isr, [BrokerId(1)]);
    assert_eq!(granted.partition_epoch, test.partition("topic", 0).partition_epoch);

    // Broker 1 is the active controller, so move its partition by a controlled shutdown.
    let planned = test.controller.begin_shutdown(BrokerId(1), epoch(&test, 1));
    assert_eq!(test.play(planned), Ok(0));
    assert_eq!(state(&test), (Some(2), vec![2], vec![1]));
    request_isr(&mut test, &[2, 3]).expect("a larger ISR");
    assert_eq!(state(&test), (Some(2), vec![2, 3], vec![]), "the others go on without 1");
}

#[test]
fn leadership_moves_only_if_all_followers_are_silent_and_enough_remain() {
    let all = [1, 2, 3];
    for (minimum, silent, responsive, expected) in [
        (1, &[][..], &all[..], (Some(1), vec![1], vec![])), // slow disks, or a burst
        (2, &[], &all, (Some(1), vec![1], vec![2, 3])),
        (1, &[3], &all, (Some(1), vec![1], vec![])),
        (1, &[2, 3], &all, (Some(2), vec![2, 3], vec![])),
        (2, &[2, 3], &all, (Some(2), vec![2, 3], vec![])),
        (1, &[2, 3], &[1], (Some(1), vec![1], vec![])), // they may have crashed
        (2, &[2, 3], &[1, 2], (Some(1), vec![1], vec![2, 3])), // 2 would be alone too
        (3, &[2, 3], &all, (Some(1), vec![1], vec![2, 3])), // two are too few
    ] {
        let mut test = three(minimum);
        let result = request_isr_isolated(&mut test, &[1], &isolation(silent, responsive, &[]));
        assert_eq!(result.err(), (expected.0 != Some(1)).then_some(ErrorCode::NewLeaderElected));
        assert_eq!(state(&test), expected, "{minimum} {silent:?} {responsive:?}");
    }
}

#[test]
fn the_successor_of_an_isolated_leader_is_one_that_the_other_follower_reaches() {
    for (cuts, leader) in [(&[(3, 2)][..], 3), (&[(2, 3)], 2), (&[(2, 3), (3, 2)], 1)] {
        let mut test = three(2);
        for (from, to) in cuts {
            let links = BrokenLinks { outbound: vec![BrokerId(*to)], inbound: Vec::new() };
            test.controller.reachability_mut().report(BrokerId(*from), links);
        }
        let _ = request_isr_isolated(&mut test, &[1], &isolation(&[2, 3], &[1, 2, 3], &[]));
        assert_eq!(state(&test).0, Some(leader), "{cuts:?}");
    }
}

#[test]
fn an_eligible_replica_replaces_an_isolated_leader_whose_isr_has_already_shrunk() {
    let mut test = three(2);
    request_isr(&mut test, &[1, 3]).expect("a smaller ISR");
    request_isr(&mut test, &[1]).expect("a smaller ISR");
    let result = request_isr_isolated(&mut test, &[1], &isolation(&[2, 3], &[1, 2, 3], &[]));
    assert_eq!(result, Err(ErrorCode::NewLeaderElected));
    assert_eq!(state(&test), (Some(3), vec![3], vec![1]), "2 may lack records");
}

#[test]
fn leadership_stops_moving_if_no_replica_can_fetch_from_any_other() {
    for minimum in [1, 2] {
        let (mut test, mut leaders) = (three(minimum), Vec::new());
        for _ in 0..5 {
            let leader = state(&test).0.expect("a leader");
            let silent: Vec<_> = (1..=3).filter(|id| *id != leader).collect();
            let _ = request_isr_isolated(
                &mut test,
                &[leader],
                &isolation(&silent, &[1, 2, 3], &leaders),
            );
            leaders.push(leader);
        }
        assert_eq!(leaders, [1, 2, 3, 3, 3], "with a minimum of {minimum}");
    }
}

#[test]
fn a_leader_in_shutdown_hands_over_to_the_first_follower_that_catches_up() {
    let mut test = three(1);
    request_isr(&mut test, &[1]).expect("the others are gone");
    let planned = test.controller.begin_shutdown(BrokerId(1), epoch(&test, 1));
    assert_eq!(test.play(planned), Ok(1), "nobody else has the records");
    assert_eq!(state(&test), (Some(1), vec![1], vec![]));
    assert_eq!(request_isr(&mut test, &[1, 2]), Err(ErrorCode::NewLeaderElected));
    assert_eq!(state(&test), (Some(2), vec![2], vec![]));
    let planned = test.controller.begin_shutdown(BrokerId(1), epoch(&test, 1));
    assert_eq!((&planned.records[..], planned.response), (&[][..], Ok(0)));
}

#[test]
fn a_slow_leader_is_replaced_only_if_enough_healthy_replicas_are_in_sync() {
    for (min_insync_replicas, healthy, leader, isr) in [
        (2, vec![2, 3], 2, vec![2, 3]),
        (1, vec![3], 3, vec![2, 3]),
        (2, vec![3], 1, vec![1, 2, 3]),
        (3, vec![2, 3], 1, vec![1, 2, 3]),
        (1, vec![], 1, vec![1, 2, 3]),
    ] {
        let mut test = three(min_insync_replicas);
        let healthy: Vec<_> = healthy.into_iter().map(BrokerId).collect();
        let records = test.controller.replace_slow_leader(BrokerId(1), &healthy);
        test.play(ControllerResult { records, response: () });
        assert_eq!(state(&test), (Some(leader), isr, vec![]), "{min_insync_replicas}, {healthy:?}");
    }
}

#[test]
fn a_slow_replica_leaves_only_if_the_minimum_and_two_healthy_replicas_remain() {
    for (min_insync_replicas, slow, healthy, leader, isr) in [
        (2, 1, vec![2, 3], 2, vec![2, 3]),
        (2, 2, vec![1, 3], 1, vec![1, 3]),
        (1, 2, vec![1], 1, vec![1, 2, 3]),
        (3, 2, vec![1, 3], 1, vec![1, 2, 3]),
    ] {
        let mut test = three(min_insync_replicas);
        let healthy: Vec<_> = healthy.into_iter().map(BrokerId).collect();
        let records = test.controller.remove_slow_replicas(BrokerId(slow), &healthy);
        test.play(ControllerResult { records, response: () });
        assert_eq!(state(&test), (Some(leader), isr, vec![]), "{min_insync_replicas}, {healthy:?}");
    }
}
