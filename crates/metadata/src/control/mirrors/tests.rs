//! Tests of the plans for mirrors. The harness checks each plan's snapshot and delta.

use std::collections::BTreeSet;

use tidelog_types::{
    LeaderEpoch, Offset, TopicIdPartition, Uuid,
    client_quota::{QuotaEntity, QuotaKind, QuotaValue},
    mirror::{Stop, StopCause},
};

use super::*;
use crate::{
    MetadataDelta, TopicReference,
    image::acls::tests::acl,
    test_controller::{ControllerTest, topic},
};

const NAME: &str = "old";
const TOPIC_ID: TopicId = Uuid([5; 16]);
const FIRST_EPOCH: LeaderEpoch = LeaderEpoch(1000);
const STOP: Stop = Stop { cause: StopCause::Truncated, offset: Offset(3) };
const ALL: Promote<'_> =
    Promote { pattern: None, topic_ids: &[TOPIC_ID], is_forced: false, now_ms: 7 };

fn mirror() -> Mirror {
    Mirror { pattern: ".*".into(), copies_acls: true, ..Mirror::default() }
}

fn commit(test: &mut ControllerTest, plan: impl FnOnce(&Controller) -> MirrorPlan) {
    let records = plan(&test.controller).expect("a valid plan");
    test.play(ControllerResult { records, response: () });
}

/// Returns a cluster whose mirror copies the two partitions of `t`.
fn with_mirrored_topic() -> ControllerTest {
    let mut test = ControllerTest::with_brokers(1);
    commit(&mut test, |it| it.create_mirror(NAME, mirror(), 1));
    let (mirror, first_epoch) = (Some(NAME.to_owned()), FIRST_EPOCH);
    let mirrored = MirroredTopic { mirror, first_epoch, partitions: 1, ..Default::default() };
    commit(&mut test, |it| it.create_mirrored_topic(topic("t", 1, 1), mirrored, &mut || TOPIC_ID));
    commit(&mut test, |it| it.grow_mirrored_topic(TOPIC_ID, 2));
    test
}

fn id(partition: i32) -> TopicIdPartition {
    TopicIdPartition { topic_id: TOPIC_ID, partition }
}

/// Stores a report, and returns the partition's state.
fn report(
    test: &mut ControllerTest,
    partition: i32,
    (leader_epoch, event): (LeaderEpoch, CopyEvent),
) -> MirroredPartition {
    let report = CopyReport { id: id(partition), leader_epoch, event };
    commit(test, |it| Ok(it.store_copy_reports(&[report])));
    test.image.mirrors().partition(id(partition))
}

#[test]
fn a_new_mirror_skips_the_producer_ids_of_its_source() {
    let mut test = ControllerTest::with_brokers(1);
    commit(&mut test, |it| it.create_mirror(NAME, mirror(), 1 << 40));
    assert_eq!(test.image.producer_ids().next(), ProducerId(1 << 40));
}

#[test]
fn a_repeated_creation_changes_nothing_and_an_invalid_one_says_why() {
    let mut test = with_mirrored_topic();
    commit(&mut test, |it| it.complete_round(NAME, Some(7)));
    assert_eq!(test.controller.create_mirror(NAME, mirror(), 1), Ok(vec![]));
    let configs = [("cleanup.policy".to_owned(), "delete".to_owned())].into();
    for (name, mirror, text) in [
        (NAME, Mirror { copies_acls: false, ..mirror() }, "another mirror has the name old"),
        ("../old", mirror(), "a mirror's name must have 1 to 64 letters"),
        ("", mirror(), "a mirror's name must have 1 to 64 letters"),
        ("new", Mirror { configs, ..mirror() }, "cleanup.policy must be the source's"),
    ] {
        let error = test.controller.create_mirror(name, mirror, 1).unwrap_err().to_string();
        assert!(error.starts_with(text), "{error}");
    }
}

#[test]
fn a_report_of_an_earlier_leader_or_phase_is_not_stored() {
    use CopyEvent::{Ended, Resumed, Stopped, Unverified, Verified};
    let (mut test, blank) = (with_mirrored_topic(), MirroredPartition::default());
    let (earlier, current) = (LeaderEpoch(FIRST_EPOCH.0 - 1), FIRST_EPOCH);
    let unverified = MirroredPartition { unverified_below: Some(Offset(9)), ..blank };
    let stopped = MirroredPartition { stop: Some(STOP), ..unverified };
    for (reported, expected) in [
        ((earlier, Stopped(STOP)), blank),
        ((current, Ended(Offset(5))), blank),
        ((current, Unverified(Offset(9))), unverified),
        ((current, Unverified(Offset(4))), unverified),
        ((current, Verified(Offset(8))), unverified),
        ((current, Stopped(STOP)), stopped),
        ((earlier, Resumed), stopped),
        ((current, Resumed), unverified),
        ((current, Verified(Offset(9))), blank),
    ] {
        assert_eq!(report(&mut test, 1, reported), expected, "{reported:?}");
    }
    commit(&mut test, |it| it.promote_mirror(NAME, ALL));
    let cut_over = Some(CutOver { offset: Offset(5), leader_epoch: current });
    let promoted = MirroredPartition { cut_over, ..blank };
    for (reported, expected) in [
        ((current, Stopped(STOP)), blank),
        ((earlier, Ended(Offset(4))), blank),
        ((current, Ended(Offset(5))), promoted),
        ((current, Ended(Offset(6))), promoted),
        ((current, Unverified(Offset(9))), promoted),
    ] {
        assert_eq!(report(&mut test, 1, reported), expected, "{reported:?}");
    }
    assert_eq!(report(&mut test, 2, (current, Ended(Offset(5)))), blank, "no such partition");
}

#[test]
fn each_partition_is_writable_with_its_cut_over_which_outlives_the_mirror_but_not_the_topic() {
    let mut test = with_mirrored_topic();
    commit(&mut test, |it| it.promote_mirror(NAME, ALL));
    assert_eq!(test.controller.grow_mirrored_topic(TOPIC_ID, 3), Ok(vec![]));
    commit(&mut test, |it| it.delete_mirror(NAME));
    for (partition, is_read_only) in [(0, [false, true]), (1, [false, false])] {
        assert_eq!(Vec::from_iter(test.image.mirrors().promoting()), [TOPIC_ID]);
        let before = test.image.clone();
        report(&mut test, partition, (FIRST_EPOCH, CopyEvent::Ended(Offset(5))));
        assert_eq!([0, 1].map(|it| test.image.mirrors().is_read_only(id(it))), is_read_only);
        let changed = MetadataDelta::between(&before, &test.image).mirrored_topics;
        assert_eq!(changed, BTreeSet::from([TOPIC_ID]), "a snapshot shows the change too");
    }
    assert!(!test.image.mirrors().is_in_use());
    test.delete(&[TopicReference::Id(TOPIC_ID)]);
    assert_eq!(*test.image.mirrors(), Default::default());
}

#[test]
fn a_copied_quota_is_marked_until_it_is_removed_and_none_is_copied_after_the_last_promotion() {
    let mut test = with_mirrored_topic();
    let entity = QuotaEntity::from_components([("user", Some("a"))]).unwrap();
    let kind = QuotaKind::Produce;
    let change = |value| vec![MetadataRecord::ClientQuota { entity: entity.clone(), kind, value }];
    for value in [QuotaValue::new(5.0), None, QuotaValue::new(6.0)] {
        commit(&mut test, |it| it.copy_access(NAME, change(value)));
        let marks = Vec::from_iter(test.image.mirrors().access_copied_by(NAME));
        assert_eq!(marks, Vec::from_iter(value.map(|_| AccessItem::Quota(entity.clone(), kind))));
        assert_eq!(test.image.client_quotas().get(&entity, kind), value);
    }
    commit(&mut test, |it| it.promote_mirror(NAME, Promote { pattern: Some("t"), ..ALL }));
    assert_ne!(test.controller.copy_access(NAME, change(None)), Ok(vec![]));
    commit(&mut test, |it| it.promote_mirror(NAME, ALL));
    assert_eq!(test.controller.copy_access(NAME, change(None)), Ok(vec![]));
    commit(&mut test, |it| it.delete_mirror(NAME));
    assert_eq!(test.image.client_quotas().get(&entity, kind), QuotaValue::new(6.0));
}

#[test]
fn only_a_forced_promotion_spares_a_topic_from_retention_until_that_is_ended() {
    for is_forced in [false, true] {
        let mut test = with_mirrored_topic();
        commit(&mut test, |it| it.promote_mirror(NAME, Promote { is_forced, ..ALL }));
        let backup = test.image.backup().clone();
        let until_ms = ALL.now_ms + RestoredTopic::RETAINED_FOR_MS;
        assert_eq!(backup.spared().next(), is_forced.then_some((TOPIC_ID, until_ms)));
        assert_eq!(backup.spared_since_ms(TOPIC_ID), is_forced.then_some(ALL.now_ms));
        assert_eq!(test.deltas.last().unwrap().restored_topics.contains(&TOPIC_ID), is_forced);
        assert_eq!(test.image.mirrors().topic(TOPIC_ID).unwrap().is_forced, is_forced);
        commit(&mut test, |_| Ok(Vec::from_iter(backup.end_sparing(TOPIC_ID))));
        assert_eq!(test.image.backup().spared().next(), None);
    }
}

#[test]
fn a_copy_follows_the_acls_and_the_retention_of_its_source() {
    let mut test = with_mirrored_topic();
    let acl = acl("Allow ann * Read t");
    for is_present in [true, false] {
        let change = MetadataRecord::Acl { acl: acl.clone(), is_present };
        commit(&mut test, |it| it.copy_access(NAME, vec![change]));
        assert_eq!(test.image.acls().contains(&acl), is_present);
        assert_eq!(test.image.mirrors().access_copied_by(NAME).len(), usize::from(is_present));
    }
    let forever = vec![("retention.ms".into(), "-1".into())];
    commit(&mut test, |it| it.configure_mirrored_topic(TOPIC_ID, forever));
    assert!(test.image.configs().topic("t").any(|it| it == ("retention.ms", "-1")));
}

#[test]
fn the_end_of_the_missed_offsets_only_rises() {
    let mut test = with_mirrored_topic();
    for (below, expected) in [(5, 5), (4, 5), (6, 6)] {
        let state = report(&mut test, 0, (FIRST_EPOCH, CopyEvent::Missed(Offset(below))));
        assert_eq!(state.missed_below, Some(Offset(expected)));
    }
}
