//! Tests what a replica does about recorded damage, and when a leader empties its remote log.

use std::ops::Range;

use tidelog_remote::{
    Extent, ObjectKind,
    damage::ChunkPart,
    tiering::{
        TierStatus, TieringError,
        repair::{Finding, RepairEvent, RepairEvent::*, RepairRound, RepairState, RepairState::*},
        reset::{Reset, ResetState},
    },
};
use tidelog_types::{LeaderEpoch, Offset, TopicIdPartition, remote_log::RemoteLogChange};

use super::{
    follower, leader, offsets, remote,
    replacement::{damaged, intact},
};
use crate::examples::{chunk, id};

type Round = RepairRound<&'static str>;

const CAUSE: &str = "cause";

fn begin(status: TierStatus, damage: Range<i64>) -> Round {
    Round::new(status, vec![offsets(damage)], status.local_start..status.log.end())
}

fn chunks(range: Range<i64>) -> Vec<Extent> {
    range.step_by(10).map(|start| chunk(start..start + 10, 100, 100)).collect()
}

#[track_caller]
fn step(round: &mut Round, event: RepairEvent<&'static str>, expected: RepairState<&'static str>) {
    round.on_event(event);
    assert_eq!(*round.state(), expected);
}

fn checked(parts: &[ChunkPart], uploaded: Range<i64>) -> RepairEvent<&'static str> {
    let cause = parts.iter().any(|part| part.block.is_err()).then_some(CAUSE);
    ChunkChecked { parts: parts.to_vec(), cause, uploaded: offsets(uploaded) }
}

fn still_damaged(range: Range<i64>) -> Finding<&'static str> {
    Finding::Damaged { offsets: offsets(range), cause: CAUSE }
}

#[test]
fn a_round_needs_both_recorded_damage_and_a_manifest() {
    assert_eq!(*begin(leader(0..30, 0..30), 0..5).state(), ReadingManifest(id(900)));
    assert_eq!(*begin(leader(0..0, 0..30), 0..5).state(), Ended(Ok(())));
    assert_eq!(
        *Round::new(leader(0..30, 0..30), Vec::new(), offsets(0..30)).state(),
        Ended(Ok(()))
    );
}

#[test]
fn any_replica_replaces_a_damaged_chunk_and_its_offsets_leave_the_list_once_they_are_read_back() {
    let round = &mut begin(follower(0..30, 15..30), 10..20);
    let old = chunk(10..20, 100, 100);
    let new = Extent { id: id(77), ..old.clone() };
    step(round, ExtentsRead(chunks(0..30)), CheckingChunk(old.clone()));
    let parts = vec![intact(10..15), damaged(15..20)];
    step(round, checked(&parts, 15..30), Replacing { chunk: old, parts });
    step(round, Replaced(new.clone()), CheckingReplacement(new));
    let repaired = Reporting(vec![Finding::Intact(offsets(10..20))]);
    step(round, checked(&[intact(10..15), intact(15..20)], 15..30), repaired);
    step(round, Done, Ended(Ok(())));
}

#[test]
fn a_replacement_that_is_damaged_too_is_not_replaced_in_the_same_round() {
    let round = &mut begin(leader(0..10, 0..10), 0..10);
    let parts = [damaged(0..10)];
    for event in [ExtentsRead(chunks(0..10)), checked(&parts, 0..10), Replaced(chunk(0..10, 1, 1))]
    {
        round.on_event(event);
    }
    step(round, checked(&parts, 0..10), Reporting(vec![still_damaged(0..10)]));
}

#[test]
fn a_chunk_is_replaced_whole_or_not_at_all_and_a_replica_with_a_part_keeps_its_log() {
    for (local_start, expected) in [
        (13, Err(TieringError::KeepsRecords(Offset(13)))),
        (17, Err(TieringError::KeepsRecords(Offset(17)))),
        (18, Ok(())),
    ] {
        let round = &mut begin(leader(0..30, local_start..30), 10..20);
        round.on_event(ExtentsRead(chunks(0..30)));
        let parts = [intact(10..12), damaged(12..15), damaged(15..18), intact(18..20)];
        let [first, last] = [10..12, 18..20].map(|range| Finding::Intact(offsets(range)));
        let findings = vec![first, still_damaged(12..18), last];
        step(round, checked(&parts, local_start..30), Reporting(findings));
        step(round, Done, Ended(expected));
    }
}

#[test]
fn damage_above_a_replicas_own_records_does_not_fail_its_round() {
    let round = &mut Round::new(follower(0..30, 0..10), vec![offsets(10..20)], offsets(0..10));
    round.on_event(ExtentsRead(chunks(0..30)));
    round.on_event(checked(&[damaged(10..20)], 0..10));
    step(round, Done, Ended(Ok(())));
}

#[test]
fn a_round_checks_the_newest_eight_damaged_chunks() {
    let round = &mut begin(leader(0..200, 0..200), 0..150);
    round.on_event(ExtentsRead(chunks(0..200)));
    for start in (7..15).rev().map(|index| index * 10) {
        assert_eq!(*round.state(), CheckingChunk(chunk(start..start + 10, 100, 100)));
        round.on_event(checked(&[intact(start..start + 10)], 0..200));
        round.on_event(Done);
    }
    assert_eq!(*round.state(), Ended(Ok(())));
}

#[test]
fn a_page_is_searched_for_its_damaged_chunks_and_a_damaged_page_is_only_reported() {
    let page = Extent { kind: ObjectKind::Page, ..chunk(0..30, 300, 100) };
    for (event, expected) in [
        (ExtentsRead(chunks(0..30)), CheckingChunk(chunk(10..20, 100, 100))),
        (PageDamaged(CAUSE), Reporting(vec![still_damaged(5..30)])),
    ] {
        let round = &mut begin(leader(5..30, 0..30), 0..20);
        step(round, ExtentsRead(vec![page.clone()]), ReadingPage(page.clone()));
        step(round, event, expected);
    }
}

#[test]
fn without_its_manifest_a_remote_log_begins_again_only_if_the_leader_has_all_its_records() {
    let reported = Reporting(vec![still_damaged(5..30)]);
    for (status, uploaded, expected) in [
        (leader(5..30, 5..30), 5..30, Resetting(CAUSE)),
        (leader(5..30, 6..30), 6..30, reported.clone()),
        (leader(5..30, 5..30), 5..29, reported.clone()),
        (follower(5..30, 5..30), 5..30, reported),
    ] {
        let event = ManifestDamaged { cause: CAUSE, uploaded: offsets(uploaded) };
        step(&mut begin(status, 5..30), event, expected);
    }
    let round = &mut begin(leader(5..30, 0..40), 5..30);
    round.on_event(ManifestDamaged { cause: CAUSE, uploaded: offsets(0..30) });
    step(round, Done, Ended(Ok(())));
}

#[test]
fn a_reset_records_the_loss_first_and_then_checks_again_that_the_leader_has_all_records() {
    let change = RemoteLogChange {
        id: TopicIdPartition::default(),
        leader_epoch: LeaderEpoch(2),
        previous_manifest: Some(id(900)),
        next: remote(5..5),
    };
    for (uploaded, expected) in
        [(5..30, ResetState::Committing(change)), (6..30, ResetState::Outdated)]
    {
        let mut reset = Reset::new(leader(5..30, 5..30));
        assert_eq!(*reset.state(), ResetState::RecordingLoss(offsets(5..30)));
        reset.on_loss_recorded(change.id, &offsets(uploaded));
        assert_eq!(*reset.state(), expected);
    }
}

#[test]
fn a_lost_store_is_given_up_only_if_no_record_is_lost_with_it() {
    for (local_start, expected) in [(4, None), (5, None), (6, Some(offsets(5..6)))] {
        assert_eq!(Reset::of_lost_store(leader(5..30, local_start..30)).err(), expected);
    }
}
