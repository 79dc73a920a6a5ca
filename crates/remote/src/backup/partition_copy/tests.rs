//! Tests which records a leader uploads for a point, and what it reports.

use std::panic::{AssertUnwindSafe, catch_unwind};

use proptest::prelude::*;

use super::*;
use crate::backup::examples::{EPOCH, backup, copy, object, partition, piece, point};

const NOW_MS: i64 = 1000;
const CUT: i64 = 20;

/// A leader whose log has the offsets 0 to 19.
#[derive(Debug)]
struct Leader {
    facts: CopyFacts,
    log: LogNow,
    epoch: LeaderEpoch,
    /// The results of the waits for the high watermark and for the size of the log.
    committed: Event,
    measured: Event,
    /// What happens to each write, in order. Later ones succeed.
    writes: Vec<WriteOutcome>,
}

#[derive(Debug, Clone, Copy)]
enum WriteOutcome {
    Succeeds,
    StopsAt(i64),
    Fails,
    VoidsCut,
    /// Compaction removes the tombstones below this offset meanwhile.
    LosesTombstones(i64),
}

impl Leader {
    fn new() -> Leader {
        let facts = CopyFacts {
            log: LogAtCut { remote: None, start: Offset(0), cut: Offset(CUT) },
            compaction_lag_max_ms: None,
            now_ms: NOW_MS,
            pack_bytes: 1600,
            oldest_shared_epoch: SweepEpoch(3),
        };
        let measured = Event::LogMeasured(0);
        let log = LogNow::default();
        Leader { facts, log, epoch: EPOCH, committed: Event::Done, measured, writes: Vec::new() }
    }

    /// A copy of 200 bytes is outdated if this log has under 50.
    fn compacted(size_bytes: u64) -> Leader {
        let mut leader = Leader::new();
        leader.facts.compaction_lag_max_ms = Some(i64::MAX);
        leader.log.size_bytes = size_bytes;
        leader.measured = Event::LogMeasured(size_bytes);
        leader
    }

    fn writing(self, writes: &[WriteOutcome]) -> Leader {
        Leader { writes: writes.to_vec(), ..self }
    }

    /// Returns all actions after the wait for the high watermark, apart from reads of epochs.
    fn copy(mut self, previous: PartitionBackup) -> Vec<Action> {
        let mut machine = PartitionCopy::new(self.facts, previous);
        assert_eq!(machine.on_event(Event::Started, self.log), [Action::AwaitCommit]);
        let mut performed = Vec::new();
        let mut event = self.committed.clone();
        for _ in 0..20 {
            for action in machine.on_event(event.clone(), self.log) {
                event = self.perform(&action);
                if !matches!(action, Action::ReadEpochs(_)) {
                    performed.push(action);
                }
            }
            if matches!(performed.last(), Some(Action::Finish(_))) {
                return performed;
            }
        }
        panic!("the copy doesn't end: {performed:?}");
    }

    fn result(self, previous: PartitionBackup) -> PartitionBackup {
        let Some(Action::Finish(backup)) = self.copy(previous).pop() else { unreachable!() };
        backup
    }

    fn perform(&mut self, action: &Action) -> Event {
        match action {
            Action::ReadEpochs(offsets) => {
                Event::EpochsRead(offsets.iter().map(|offset| (*offset, self.epoch)).collect())
            }
            Action::Write { offsets, .. } => self.write(offsets),
            Action::Defer => Event::Resumed,
            Action::MeasureLog => self.measured.clone(),
            Action::AwaitCommit | Action::HoldTombstones(_) | Action::Finish(_) => Event::Done,
        }
    }

    fn write(&mut self, offsets: &Range<Offset>) -> Event {
        let outcome =
            if self.writes.is_empty() { WriteOutcome::Succeeds } else { self.writes.remove(0) };
        let mut end = offsets.end;
        match outcome {
            WriteOutcome::Succeeds | WriteOutcome::VoidsCut => {}
            WriteOutcome::StopsAt(offset) => end = Offset(offset).clamp(offsets.start, offsets.end),
            WriteOutcome::Fails => return Event::Failed(CopyFailure::LeaderFailed),
            WriteOutcome::LosesTombstones(below) => {
                self.log.tombstones_removed_below = Offset(below)
            }
        }
        Event::Written(WrittenPieces {
            pieces: Vec::from_iter((end > offsets.start).then(|| piece(end.0))),
            end,
            last_epoch: self.epoch,
            is_cut_void: matches!(outcome, WriteOutcome::VoidsCut),
        })
    }
}

fn write(offsets: Range<i64>, may_share: bool, deadline: Deadline) -> Action {
    Action::Write { offsets: Offset(offsets.start)..Offset(offsets.end), may_share, deadline }
}

fn upload_from(offset: i64) -> Action {
    write(offset..CUT, true, Deadline::Upload)
}

fn hold(offset: i64) -> Action {
    Action::HoldTombstones(Offset(offset))
}

/// Returns a copy that has begun in this point.
fn new_copy(ends: &[i64]) -> LogCopy {
    LogCopy { began_ms: NOW_MS, ..copy(0, ends) }
}

fn with_unfinished(backup: PartitionBackup, unfinished: LogCopy) -> PartitionBackup {
    PartitionBackup { unfinished: Some(Box::new(unfinished)), ..backup }
}

/// Returns a copy up to the cut, whose second piece has shared its pack for too long.
fn with_old_shared_piece() -> LogCopy {
    let mut copy = copy(0, &[10, CUT]);
    copy.pieces[0].range.bytes = 1000;
    copy.pieces[1].is_shared = true;
    copy.pieces[1].range.pack.epoch = SweepEpoch(2);
    copy
}

#[test]
fn a_leader_uploads_only_what_the_previous_point_lacks() {
    for (previous, from, expected) in [
        (PartitionBackup::default(), 0, new_copy(&[CUT])),
        (backup(0..10), 10, copy(0, &[10, CUT])),
        (backup(0..CUT), CUT, copy(0, &[CUT])),
    ] {
        let actions = [upload_from(from), Action::Finish(complete(expected))];
        assert_eq!(Leader::new().copy(previous), actions);
    }
}

#[test]
fn a_new_leader_continues_a_copy_only_if_the_leader_epoch_at_its_end_matches() {
    let previous = with_unfinished(backup(0..10), copy(0, &[4]));
    let mut machine = PartitionCopy::new(Leader::new().facts, previous);
    machine.on_event(Event::Started, LogNow::default());
    let read = Action::ReadEpochs(vec![Offset(9), Offset(3)]);
    assert_eq!(machine.on_event(Event::Done, LogNow::default()), [read]);

    let last_epoch = LeaderEpoch(5);
    let result = Leader { epoch: last_epoch, ..Leader::new() }.result(backup(0..10));
    assert_eq!(result, complete(LogCopy { last_epoch, ..new_copy(&[CUT]) }));
}

#[test]
fn a_copy_that_has_missed_a_tombstone_begins_again() {
    for (removed_below, from) in [(10, 10), (11, 0)] {
        let mut leader = Leader::new();
        leader.log.tombstones_removed_below = Offset(removed_below);
        assert_eq!(leader.copy(backup(0..10))[0], upload_from(from));
    }
}

#[test]
fn nothing_is_uploaded_before_the_high_watermark_has_reached_the_cut() {
    let leader = Leader { committed: Event::Failed(CopyFailure::Uncommitted), ..Leader::new() };
    let failed = backup(0..10).failed(CopyFailure::Uncommitted);
    assert_eq!(leader.copy(backup(0..10)), [Action::Finish(failed)]);
}

#[test]
fn a_failed_upload_keeps_the_previous_copy() {
    for (outcome, failure) in [
        (WriteOutcome::Fails, CopyFailure::LeaderFailed),
        (WriteOutcome::VoidsCut, CopyFailure::Changed),
        (WriteOutcome::LosesTombstones(11), CopyFailure::Changed),
    ] {
        let result = Leader::new().writing(&[outcome]).result(backup(0..10));
        assert_eq!(result, backup(0..10).failed(failure), "{outcome:?}");
    }
}

#[test]
fn an_upload_that_exceeds_its_time_makes_the_point_partial_and_the_next_one_continues_it() {
    let behind = Leader::new().writing(&[WriteOutcome::StopsAt(15)]).result(backup(0..10));
    let failed = backup(0..10).failed(CopyFailure::Behind);
    assert_eq!(behind, with_unfinished(failed, copy(0, &[10, 15])));
    let finish = Action::Finish(complete(copy(0, &[10, 15, CUT])));
    assert_eq!(Leader::new().copy(behind), [upload_from(15), finish]);
}

#[test]
fn a_replacement_that_has_caught_up_takes_the_place_of_the_copy() {
    let previous = with_unfinished(backup(0..10), copy(0, &[4, 10]));
    assert_eq!(Leader::new().result(previous), complete(copy(0, &[4, 10, CUT])));
}

#[test]
fn compaction_keeps_the_tombstones_that_the_backup_lacks() {
    for (outcome, end) in
        [(WriteOutcome::Succeeds, CUT), (WriteOutcome::StopsAt(15), 15), (WriteOutcome::Fails, 10)]
    {
        let actions = Leader::compacted(200).writing(&[outcome]).copy(backup(0..10));
        assert_eq!(actions[..actions.len() - 1], [hold(0), upload_from(10), hold(end)]);
    }
}

#[test]
fn a_shared_piece_moves_to_a_pack_of_its_own_after_all_partitions_have_reached_their_cuts() {
    let mut rewritten = with_old_shared_piece();
    rewritten.pieces[1] = piece(CUT);
    let expected = [
        upload_from(CUT),
        Action::Defer,
        write(10..CUT, false, Deadline::OptionalWork),
        Action::Finish(complete(rewritten)),
    ];
    assert_eq!(Leader::new().copy(complete(with_old_shared_piece())), expected);
}

#[test]
fn a_failed_rewrite_changes_nothing() {
    for outcome in
        [WriteOutcome::Fails, WriteOutcome::StopsAt(15), WriteOutcome::LosesTombstones(11)]
    {
        let leader = Leader::new().writing(&[WriteOutcome::Succeeds, outcome]);
        let previous = complete(with_old_shared_piece());
        assert_eq!(leader.result(previous.clone()), previous, "{outcome:?}");
    }
}

#[test]
fn pieces_from_which_a_tombstone_was_removed_are_replaced_by_a_new_copy() {
    let leader = Leader::new().writing(&[WriteOutcome::LosesTombstones(11)]);
    let expected = LogCopy { tombstones_removed_below: Offset(11), ..new_copy(&[CUT]) };
    assert_eq!(leader.result(complete(with_old_shared_piece())), complete(expected));
}

#[test]
fn a_compacted_log_is_copied_again_once_the_disk_confirms_that_its_backup_is_too_large() {
    let expected = [
        Action::Defer,
        Action::MeasureLog,
        hold(0),
        write(0..CUT, true, Deadline::OptionalWork),
        hold(CUT),
        Action::Finish(complete(new_copy(&[CUT]))),
    ];
    assert_eq!(Leader::compacted(49).copy(backup(0..10))[3..], expected);

    let unchanged = Action::Finish(complete(copy(0, &[10, CUT])));
    assert_eq!(Leader::compacted(50).copy(backup(0..10))[3..], *std::slice::from_ref(&unchanged));
    for measured in [Event::LogMeasured(50), Event::Failed(CopyFailure::LeaderFailed)] {
        let actions = Leader { measured, ..Leader::compacted(49) }.copy(backup(0..10));
        assert_eq!(actions[3..], [Action::Defer, Action::MeasureLog, unchanged.clone()]);
    }
}

#[test]
fn superseded_values_leave_the_backup_after_the_compaction_lag() {
    for (lag_ms, expected) in [(NOW_MS, copy(0, &[10, CUT])), (NOW_MS - 1, new_copy(&[CUT]))] {
        let mut leader = Leader::compacted(199);
        leader.facts.compaction_lag_max_ms = Some(lag_ms);
        assert_eq!(leader.result(backup(0..10)), complete(expected));
    }
}

#[test]
fn a_replacement_that_fails_or_is_slow_leaves_the_point_complete() {
    let whole = complete(copy(0, &[10, CUT]));
    for (outcome, held_from, expected) in [
        (WriteOutcome::StopsAt(4), 4, with_unfinished(whole.clone(), new_copy(&[4]))),
        (WriteOutcome::StopsAt(0), CUT, whole.clone()),
        (WriteOutcome::Fails, CUT, whole.clone()),
        (WriteOutcome::VoidsCut, CUT, whole.clone()),
    ] {
        let leader = Leader::compacted(0).writing(&[WriteOutcome::Succeeds, outcome]);
        assert_eq!(leader.copy(backup(0..10))[7..], [hold(held_from), Action::Finish(expected)]);
    }
}

#[test]
fn the_next_point_continues_an_unfinished_replacement() {
    let expected = [
        hold(0),
        upload_from(10),
        hold(4),
        Action::Defer,
        hold(0),
        write(4..CUT, true, Deadline::OptionalWork),
        hold(CUT),
        Action::Finish(complete(copy(0, &[4, CUT]))),
    ];
    let previous = with_unfinished(backup(0..10), copy(0, &[4]));
    assert_eq!(Leader::compacted(200).copy(previous), expected);
}

#[test]
fn uploads_end_within_20_seconds_and_within_their_sweep_epoch() {
    let limits = [8, 3600].map(|epoch| upload_time_limit(Duration::from_secs(epoch)).as_secs());
    assert_eq!(limits, [6, 20]);
    let deadlines = [Deadline::Commit, Deadline::OptionalWork, Deadline::Upload];
    assert_eq!(deadlines.map(|part| part.within(Duration::from_secs(20)).as_secs()), [5, 10, 20]);
}

#[test]
fn a_result_with_an_unwritten_pack_or_below_the_cut_fails_the_assertion() {
    let machine = PartitionCopy::new(Leader::new().facts, complete(copy(0, &[19, CUT])));
    for (result, is_allowed) in [
        (backup(0..CUT), true),
        (complete(copy(0, &[10, CUT])), false),
        (backup(0..19), false),
        (backup(0..19).failed(CopyFailure::Behind), true),
    ] {
        let actions = [hold(0), Action::Finish(result)];
        let checked = catch_unwind(AssertUnwindSafe(|| machine.check_invariants(&actions)));
        assert_eq!(checked.is_ok(), is_allowed, "{actions:?}");
    }
}

#[test]
fn a_node_reports_only_packs_that_are_inherited_or_stored() {
    for (index, stored, is_allowed) in [(0, CUT, true), (0, 10, false), (1, CUT, false)] {
        let checked = catch_unwind(|| {
            let results = [(partition(0, index), complete(copy(0, &[10, CUT])))];
            let stored = [object(stored.unsigned_abs())].into();
            assert_packs_stored(&results, &point(&[("a", &[backup(0..10)])]), &stored);
        });
        assert_eq!(checked.is_ok(), is_allowed, "{index} {stored}");
    }
}

fn any_write() -> impl Strategy<Value = WriteOutcome> {
    prop_oneof![
        Just(WriteOutcome::Succeeds),
        Just(WriteOutcome::Fails),
        Just(WriteOutcome::VoidsCut),
        (0..60_i64).prop_map(WriteOutcome::StopsAt),
        (0..60_i64).prop_map(WriteOutcome::LosesTombstones),
    ]
}

proptest! {
    /// Each point has a new leader, which knows only the previous point.
    #[test]
    fn every_result_is_a_valid_copy_and_one_without_a_failure_reaches_its_cut(
        points in prop::collection::vec(
            (0..6_i64, 4..6_i32, 0..400_u64, prop::collection::vec(any_write(), 0..3)),
            1..12,
        ),
    ) {
        let mut previous = PartitionBackup::default();
        let mut cut = Offset(1);
        for (records, epoch, size_bytes, writes) in points {
            cut = cut.plus(records);
            let mut leader = Leader::compacted(size_bytes).writing(&writes);
            leader.facts.log.cut = cut;
            leader.epoch = LeaderEpoch(epoch);
            let result = leader.result(previous.clone());
            if result.failure.is_some() {
                prop_assert!(!writes.is_empty());
                prop_assert_eq!(&result.copy, &previous.copy);
            } else {
                prop_assert_eq!((result.copy.end, result.copy.last_epoch.0), (cut, epoch));
            }
            let point = point(&[("a", std::slice::from_ref(&result))]);
            prop_assert_eq!(RestorePoint::decode(object(0), &point.encode(object(0))), Ok(point));
            previous = result;
        }
    }
}
