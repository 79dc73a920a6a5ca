//! Tests of the plans that cancel a restore, or let it leave damage out.

use tidelog_types::Offset;

use super::*;
use crate::{
    TopicReference,
    control::features::{FeatureUpdate, UpgradeType},
    test_controller::{ControllerTest, registration},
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

/// Returns a cluster whose restore is in this phase. It has created `topic` after the first one.
fn restoring(source: RestoreSource, phase: RestorePhase) -> ControllerTest {
    let mut test = ControllerTest::with_brokers(1);
    test.play(test.controller.begin_restore(source)).expect("a new cluster");
    if phase > RestorePhase::Hold {
        let topic = TopicToRestore {
            source_id: SOURCE_ID,
            new_id: Uuid([5; 16]),
            keeps_id: false,
            name: "topic".to_owned(),
            configs: BTreeMap::new(),
            defaults: BTreeMap::new(),
            replication_factor: 1,
            leader_epoch: LeaderEpoch(0),
            remote_logs: vec![None],
            commits: Vec::new(),
            mirrored: None,
        };
        test.play(test.controller.restore_topics(&[topic])).expect("a free name");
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
fn only_a_restore_that_leaves_damage_out_raises_the_level_and_nothing_lowers_it() {
    let mut test = restoring(source(true), RestorePhase::Records);
    for (count, expected) in [(0, (1, 0)), (2, (2, 2)), (1, (2, 2)), (10_001, (2, 2))] {
        let planned = test.controller.restore_intact(source(true), damage(count));
        assert_eq!(test.play(planned).is_ok(), count <= 10_000);
        let restore = test.image.backup().restore().expect("it continues");
        assert_eq!((test.image.features().level(REMOTE_FEATURE), restore.left_out.len()), expected);
        assert_eq!(restore.phase, RestorePhase::Records);
    }
    let upgrade_type = UpgradeType::UnsafeDowngrade;
    let update = FeatureUpdate { name: REMOTE_FEATURE.to_owned(), level: 1, upgrade_type };
    assert!(test.controller.update_features(&[update], false).response.is_err());
}

#[test]
fn no_damage_is_left_out_while_a_node_of_an_earlier_release_is_registered() {
    let (mut test, mut old) = (ControllerTest::with_brokers(1), registration(2, 1));
    old.features.iter_mut().filter(|it| it.name == REMOTE_FEATURE).for_each(|it| it.max_level = 1);
    test.play(test.controller.register_broker(&old, &old)).expect("a supported level");
    assert_eq!(test.image.broker_below(REMOTE_FEATURE, REMOTE_DAMAGE_LEVEL), Some(BrokerId(2)));
    let planned = [1, 0].map(|it| test.controller.restore_intact(source(true), damage(it)));
    assert_eq!(planned.map(|it| it.response.is_ok()), [false, true]);
}
