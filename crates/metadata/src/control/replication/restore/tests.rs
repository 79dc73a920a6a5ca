//! Tests of the plans that begin, continue or cancel a restore.

use tidelog_types::{Offset, remote_log::RemoteRecords};

use super::*;
use crate::{
    MetadataDelta, TopicReference,
    image::acls::tests::acl,
    test_controller::{ControllerTest, topic},
};

const SOURCE_ID: TopicId = Uuid([4; 16]);

fn source(is_of_topic: bool) -> RestoreSource {
    let topic = is_of_topic.then(|| (SOURCE_ID, "topic".to_owned()));
    RestoreSource { topic, ..RestoreSource::default() }
}

fn damage(count: i32) -> Vec<DamagedRange> {
    let id = |partition| TopicIdPartition { topic_id: SOURCE_ID, partition };
    (0..count).map(|it| DamagedRange { id: id(it), start: Offset(0), end: Offset(1) }).collect()
}

fn backed_up() -> TopicToRestore {
    TopicToRestore {
        source_id: SOURCE_ID,
        new_id: Uuid([5; 16]),
        keeps_id: false,
        name: "topic".to_owned(),
        configs: BTreeMap::new(),
        defaults: BTreeMap::new(),
        replication_factor: 1,
        is_growing: false,
        leader_epoch: LeaderEpoch(0),
        remote_logs: vec![None],
        commits: Vec::new(),
        mirrored: None,
    }
}

/// Returns a cluster whose restore is in this phase. It has created `topic` after the first one.
fn restoring(source: RestoreSource, phase: RestorePhase) -> ControllerTest {
    let mut test = ControllerTest::with_brokers(1);
    test.play(test.controller.begin_restore(source)).expect("a new cluster");
    if phase > RestorePhase::Hold {
        test.play(test.controller.restore_topics(&[backed_up()])).expect("a free name");
        test.play(test.controller.advance_restore(phase)).expect("a later phase");
    }
    test
}

#[test]
fn a_restore_is_cancelled_in_each_phase_and_only_its_finished_topics_stay() {
    use RestorePhase::{Ended, Hold, Metadata, Offsets, Records};
    for (phase, is_finished, is_cancelled) in [
        (Hold, false, true),
        (Metadata, false, true),
        (Offsets, false, true),
        (Records, false, true),
        (Records, true, true),
        (Ended, true, false),
    ] {
        let mut test = restoring(source(false), phase);
        if is_finished {
            let ids = [test.topic_id("topic")];
            test.play(test.controller.retain_restored(&ids, 1)).expect("a plan");
        }
        assert!(test.controller.cancel_restore(&source(true)).response.is_err(), "another one");
        for _ in 0..2 {
            let cancelled = test.play(test.controller.cancel_restore(&source(false)));
            let found = (cancelled.is_ok(), test.image.topics().get("topic").is_some());
            assert_eq!(found, (is_cancelled, is_finished), "{phase:?}");
            assert_eq!(test.image.backup().restore(), None);
        }
    }
}

#[test]
fn deleting_a_topic_cancels_its_own_restore_but_not_that_of_a_cluster() {
    for is_of_topic in [true, false] {
        let mut test = restoring(source(is_of_topic), RestorePhase::Offsets);
        test.play(test.controller.delete_topics(&[TopicReference::Name("topic".to_owned())]));
        assert_eq!(test.image.backup().restore().is_none(), is_of_topic);
    }
}

#[test]
fn a_running_restore_leaves_more_damage_out_up_to_a_limit() {
    let mut test = restoring(source(true), RestorePhase::Records);
    for (count, expected) in [(0, 0), (2, 2), (1, 2), (10_001, 2)] {
        let planned = test.controller.restore_intact(source(true), damage(count));
        assert_eq!(test.play(planned).is_ok(), count <= 10_000);
        let restore = test.image.backup().restore().expect("it continues");
        assert_eq!(restore.left_out.len(), expected);
        assert_eq!(restore.phase, RestorePhase::Records);
    }
    assert!(test.image.uses_remote_store());
}

#[test]
fn a_restore_needs_a_new_cluster_or_a_free_name_and_no_other_restore() {
    let mut used = ControllerTest::with_brokers(1);
    used.create(&[topic("a.b", 1, 1)]);
    let targets = [None, Some("a.b"), Some("a_b"), Some("c"), Some("__consumer_offsets")];
    for (test, expected) in [
        (ControllerTest::with_brokers(1), [true, true, true, true, false]),
        (used, [false, false, false, true, false]),
        (restoring(source(true), RestorePhase::Hold), [false; 5]),
    ] {
        assert_eq!(targets.map(|name| test.image.check_restore(name).is_ok()), expected);
    }
}

#[test]
fn a_restore_never_goes_back_and_fails_only_before_it_loads_records() {
    for (phase, is_early) in [(RestorePhase::Offsets, true), (RestorePhase::Records, false)] {
        let mut test = restoring(source(true), phase);
        assert_eq!(test.controller.advance_restore(RestorePhase::Offsets).records, []);
        let ids = [test.topic_id("topic"), SOURCE_ID];
        assert_eq!(ids.map(|id| test.image.backup().awaits_offsets(id)), [is_early, false]);
        test.play(test.controller.fail_restore("damage".into())).expect("a plan");
        assert_eq!(test.image.topics().get("topic").is_none(), is_early);
    }
}

#[test]
fn a_restored_topic_has_later_epochs_and_never_the_id_of_a_deleted_one() {
    let mut test = restoring(source(false), RestorePhase::Hold);
    let topics = [TopicToRestore { keeps_id: true, ..backed_up() }];
    for expected in [SOURCE_ID, topics[0].new_id] {
        test.play(test.controller.restore_topics(&topics)).expect("a free name");
        assert_eq!(test.topic_id("topic"), expected);
        assert_eq!(test.partition("topic", 0).leader_epoch.0, LeaderEpoch::RESTORE_STEP);
        test.delete(&[TopicReference::Id(expected)]);
    }
}

#[test]
fn a_remote_log_starts_behind_damage_whether_that_is_found_early_or_late() {
    let records = Some(RemoteRecords { end: Offset(9), ..RemoteRecords::default() });
    let topics = [TopicToRestore {
        configs: [("remote.storage.enable".into(), "true".into())].into(),
        remote_logs: vec![Some(RemoteLog { start: Offset(0), records }); 3],
        ..backed_up()
    }];
    let mut test = ControllerTest::with_brokers(1);
    for (damaged, expected) in [(1, [1, 0, 0]), (2, [1, 1, 0])] {
        test.play(test.controller.restore_intact(source(true), damage(damaged))).expect("a plan");
        test.play(test.controller.restore_topics(&topics)).expect("a plan");
        assert_eq!(Vec::from_iter(test.image.remote().logs().map(|it| it.1.start.0)), expected);
    }
}

#[test]
fn a_restored_cluster_has_the_acls_of_its_source_and_reuses_no_producer_id() {
    let mut old = ControllerTest::with_brokers(1);
    let denial = acl("Deny ann * Read orders");
    old.play(old.controller.create_acls(std::slice::from_ref(&denial))).expect("a valid ACL");
    let records = vec![MetadataRecord::ProducerIds {
        broker_id: BrokerId(1),
        broker_epoch: BrokerEpoch(1),
        next_producer_id: ProducerId(1000),
    }];
    old.play(ControllerResult { records, response: () });
    assert!(old.image.check_restore(None).is_err(), "it has had producers");

    let mut new = restoring(source(false), RestorePhase::Hold);
    new.play(new.controller.restore_cluster_records(old.image.backup_records())).expect("a plan");
    assert!(new.image.acls().contains(&denial));
    assert_eq!(new.image.producer_ids().next(), ProducerId(1000 + PRODUCER_ID_JUMP));
}

#[test]
fn a_restore_skips_sweep_epochs_only_forwards_and_must_claim_the_new_one() {
    let mut test = restoring(source(false), RestorePhase::Hold);
    let claimed = StoreState { epoch: SweepEpoch(5), is_claimed: true, ..StoreState::default() };
    assert!(test.play(test.controller.replace_store_state(None, claimed.clone())));
    let token = Uuid([1; 16]);
    let skipped = StoreState { epoch: SweepEpoch(6), token, ..StoreState::default() };
    for (epoch, expected) in [(4, &claimed), (5, &claimed), (6, &skipped)] {
        test.play(test.controller.skip_sweep_epochs(SweepEpoch(epoch), token)).expect("a plan");
        assert_eq!(test.image.remote().store(), Some(expected));
    }
}

#[test]
fn a_node_that_learns_of_a_restore_from_a_snapshot_sees_the_same_changes() {
    let mut test = restoring(source(true), RestorePhase::Hold);
    let before = test.image.clone();
    let configs = [("remote.storage.enable".into(), "true".into())].into();
    let remote_logs = vec![Some(RemoteLog::default())];
    let topic = TopicToRestore { configs, remote_logs, ..backed_up() };
    test.play(test.controller.restore_topics(&[topic])).expect("a free name");
    assert_eq!(Some(&MetadataDelta::between(&before, &test.image)), test.deltas.last());
}

#[test]
fn a_restored_topic_with_the_default_factor_gets_the_replicas_that_its_source_lacked() {
    for (is_growing, brokers, expected) in
        [(true, 3, (3, false)), (true, 1, (1, true)), (false, 3, (1, false))]
    {
        let mut test = ControllerTest::with_brokers(brokers);
        test.play(test.controller.begin_restore(source(false))).expect("a new cluster");
        test.controller.config.explicit.remove(REPLICATION_FACTOR);
        let topics = [TopicToRestore { is_growing, ..backed_up() }];
        test.play(test.controller.restore_topics(&topics)).expect("a free name");
        let mark = MetadataRecord::GrowTopic { topic_id: test.topic_id("topic"), is_pending: true };
        let is_marked = test.image.backup_records().contains(&mark);
        assert_eq!((test.partition("topic", 0).replicas.len(), is_marked), expected);
    }
}
