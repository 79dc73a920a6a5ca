//! Tests the rules of the list, its stored form, and a node's queue of changes.

use proptest::prelude::*;
use tidelog_types::{Offset, TopicId};

use super::*;
use crate::{
    AlterConfigs, Alteration, reserved_configs::RESERVED_BROKER, test_controller::ControllerTest,
};

const KIND: LossKind = LossKind::LateWrites;

fn key(partition: usize) -> LossKey {
    let (topic, subject, partition) = ("t/%2F".into(), "a/b".into(), Some(partition as i32));
    LossKey { kind: KIND, topic, topic_id: TopicId::ZERO, partition, subject }
}

fn report(key: LossKey, offsets: &[(i64, i64)], count: u64) -> LossChange {
    let offsets = offsets.iter().map(|it| Offset(it.0)..Offset(it.1)).collect();
    LossChange::Found(LossReport { key, offsets, count, detail: "x/y".into() })
}

fn found(start: i64, end: i64) -> LossChange {
    report(key(0), &[(start, end)], 0)
}

fn repaired(start: i64, end: i64) -> LossChange {
    LossChange::Repaired { key: key(0), offsets: Some(Offset(start)..Offset(end)) }
}

fn change(test: &mut ControllerTest, changes: &[LossChange]) -> usize {
    let records = test.controller.change_losses(changes, 7);
    test.play(ControllerResult { response: records.len(), records })
}

fn acknowledge_all(test: &mut ControllerTest, now_ms: i64) {
    let ids = Vec::from_iter(test.image.losses().map(loss_id));
    assert_eq!(test.play(test.controller.acknowledge_losses(&ids, now_ms)), Ok(()));
}

fn shown(test: &ControllerTest) -> String {
    let entry = test.image.loss(&key(0)).map(codec::encode_value).unwrap_or_default();
    entry.trim_start_matches("7/7/").trim_end_matches("/x/y").to_owned()
}

#[test]
fn reports_merge_and_only_a_repair_or_an_acknowledgement_ends_them() {
    let counted = |count| report(key(0), &[], count);
    let all_repaired = || LossChange::Repaired { key: key(0), offsets: None };
    // What was acknowledged, what follows, and the count and the offsets that are then open.
    for (acknowledged, changes, expected) in [
        (vec![], vec![found(8, 9), found(0, 3), found(3, 5)], "0/0..5,8..9"),
        (vec![], vec![found(0, 9), repaired(3, 5), repaired(8, 6)], "0/0..3,5..9"),
        (vec![], vec![found(2, 4), repaired(0, 9)], ""),
        (vec![], vec![counted(3), counted(2)], "3/"),
        (vec![], vec![counted(0), found(0, 3), repaired(0, 3)], "1/"),
        (vec![], vec![counted(1), found(0, 3), all_repaired()], ""),
        (vec![found(0, 5)], vec![found(0, 5), found(1, 2)], ""),
        (vec![found(0, 5)], vec![found(0, 6)], "0/0..6"),
        (vec![found(0, 5)], vec![counted(0)], "1/"),
        (vec![found(0, 5)], vec![found(7, 9), repaired(7, 9)], ""),
        (vec![found(0, 5)], vec![repaired(0, 2), found(0, 2)], "0/0..2"),
        (vec![found(0, 5), found(7, 9)], vec![found(0, 5), found(7, 9)], ""),
        (vec![counted(2)], vec![counted(2)], ""),
        (vec![counted(2)], vec![counted(3)], "3/"),
    ] {
        let mut test = ControllerTest::with_brokers(1);
        for earlier in acknowledged {
            change(&mut test, &[earlier]);
            acknowledge_all(&mut test, 8);
        }
        test.restart();
        change(&mut test, &changes);
        assert_eq!(shown(&test), expected, "{changes:?}");
        assert_eq!(change(&mut test, &changes[changes.len() - 1..]), 0, "a repeat is free");
    }
}

#[test]
fn nothing_is_acknowledged_if_an_entry_has_grown_since_it_was_listed() {
    let mut test = ControllerTest::with_brokers(1);
    change(&mut test, &[found(0, 5), report(key(1), &[], 1)]);
    let ids = Vec::from_iter(test.image.losses().map(loss_id));
    change(&mut test, &[found(5, 6)]);
    let planned = test.controller.acknowledge_losses(&ids, 8);
    assert_eq!((planned.records, planned.response), (vec![], Err(ids[0].clone())));
}

#[test]
fn each_kind_is_bounded_and_every_overflow_shows() {
    let mut test = ControllerTest::with_brokers(1);
    for round in 0..5 {
        let many = Vec::from_iter((0..300).map(|it| report(key(300 * round + it), &[], 1)));
        assert_eq!([(); 2].map(|()| change(&mut test, &many)), [OPEN_MAX + 1, 0]);
        let other = LossKey { kind: LossKind::SchemasLost, ..key(round) };
        change(&mut test, &[report(other.clone(), &[], 1)]);
        assert!(
            test.image.loss(&other).and(test.image.loss(&LossReport::overflow(KIND).key)).is_some()
        );
        acknowledge_all(&mut test, round as i64);
    }
    assert_eq!(of_kind(&test.image.losses.acknowledged, KIND).count(), ACKNOWLEDGED_MAX);
    assert_eq!([0, 300].map(|it| change(&mut test, &[report(key(it), &[], 1)])), [1, 0]);
}

#[test]
fn a_full_list_merges_the_largest_group_and_then_replaces_only_notes() {
    for kind in [LossKind::DeletedUnread, LossKind::DeletedUnreadIdle] {
        let mut test = ControllerTest::with_brokers(1);
        let of = |group: usize, index| LossKey { kind, subject: group.to_string(), ..key(index) };
        let lose = |group, index| report(of(group, index), &[(0, 2)], 0);
        change(&mut test, &Vec::from_iter((2..OPEN_MAX).map(|index| lose(0, index))));
        change(&mut test, &[lose(1, 0), lose(1, 1), lose(2, 0)]);
        let listed = test.image.losses().map(|it| (it.report.key.partition, it.report.total()));
        assert_eq!(Vec::from_iter(listed), [(None, 496), (Some(0), 2), (Some(0), 2), (Some(1), 2)]);
        assert_eq!(change(&mut test, &[lose(0, 5)]), 0);
        change(&mut test, &Vec::from_iter((3..=OPEN_MAX).map(|group| lose(group, 0))));
        assert_eq!(test.image.losses().count(), OPEN_MAX + 1);
        assert_eq!(test.image.loss(&of(OPEN_MAX, 0)).is_some(), kind.is_note());
    }
}

#[test]
fn too_many_ranges_are_joined_and_none_is_dropped() {
    let mut test = ControllerTest::with_brokers(1);
    let many = Vec::from_iter((1..=66).map(|it| found(it * it, it * it + 1)));
    assert_eq!([(); 2].map(|()| change(&mut test, &many)), [66, 0]);
    assert!(shown(&test).starts_with("0/1..10,16..17,"), "{}", shown(&test));
}

#[test]
fn entries_of_a_later_release_are_kept_and_no_client_or_backup_reaches_them() {
    let mut test = ControllerTest::with_brokers(1);
    let stored = [("loss/99/t/AAAAAAAAAAAAAAAAAAAAAQ/3/g", "1/2/0/4..6/text"), ("other", "form")];
    let records = stored.map(|(key, value)| MetadataRecord::Config {
        resource: RESERVED_BROKER,
        key: key.into(),
        value: Some(value.into()),
    });
    test.play(ControllerResult { records: records.to_vec(), response: () });
    assert!(records.iter().all(|it| test.image.to_records().contains(it)));
    assert!(!records.iter().any(|it| test.image.backup_records().contains(it)));
    let erase =
        AlterConfigs { resource: RESERVED_BROKER, alteration: Alteration::ReplaceAll(vec![]) };
    assert!(test.controller.alter_configs(&[erase], false).response[0].is_err());
    let kinds = Vec::from_iter(test.image.losses().map(|it| it.report.key.kind));
    assert_eq!(kinds, [LossKind::Unknown(99)]);
    acknowledge_all(&mut test, 3);
    assert_eq!(test.image.losses().count(), 0);
}

#[test]
fn the_queue_skips_what_is_stored_and_shows_its_overflow() {
    let (mut test, mut queue) = (ControllerTest::with_brokers(1), PendingLosses::default());
    change(&mut test, &[found(0, 5)]);
    assert_eq!([found(0, 5), repaired(7, 9)].map(|it| queue.push(&test.image, &it)), [false; 2]);
    for partition in 1..2000 {
        queue.push(&test.image, &report(key(partition), &[], 1));
    }
    assert_eq!(queue.reports().count(), pending::QUEUED_MAX + 1);
    assert_eq!(queue.reports().next(), Some(&LossReport::overflow(KIND)));
}

proptest! {
    #[test]
    fn the_queue_has_the_effect_of_its_changes_although_responses_are_late_or_lost(
        steps in prop::collection::vec((0..8, 0..9_i64, 0..9_i64), 0..20)
    ) {
        let [mut direct, mut queued] = [(); 2].map(|()| ControllerTest::with_brokers(1));
        let (mut queue, mut image) = (PendingLosses::default(), queued.image.clone());
        let mut in_flight = None;
        for (step, start, end) in steps {
            let next = match step {
                0 | 1 => found(start, end),
                2 | 3 => repaired(start, end),
                4 => LossChange::Repaired { key: key(0), offsets: None },
                5 | 6 => {
                    in_flight = queue.next_batch();
                    change(&mut queued, &queue.changes());
                    continue;
                }
                _ => {
                    image = queued.image.clone();
                    queue.on_stored(&in_flight.take().unwrap_or_default());
                    continue;
                }
            };
            queue.push(&image, &next);
            change(&mut direct, &[next]);
        }
        change(&mut queued, &queue.changes());
        prop_assert_eq!(shown(&queued), shown(&direct));
    }
}

#[test]
fn an_acknowledged_loss_is_reopened_together_with_the_queued_ones() {
    let (mut test, mut queue) = (ControllerTest::with_brokers(1), PendingLosses::default());
    change(&mut test, &[found(0, 5)]);
    acknowledge_all(&mut test, 8);
    assert!(queue.push(&test.image, &found(7, 9)));
    let again = test.image.acknowledged_loss(&key(0)).expect("it is kept").report.clone();
    assert!(queue.reopen(&test.image, LossReport { detail: "x/y".into(), ..again }));
    let batch = queue.next_batch().expect("a change");
    change(&mut test, &batch.changes());
    queue.on_stored(&batch);
    assert_eq!((shown(&test).as_str(), queue.changes()), ("0/0..5,7..9", vec![]));
}
