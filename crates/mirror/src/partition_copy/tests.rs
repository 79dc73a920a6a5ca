//! Tests of a leader's copy of its partition.

use proptest::prelude::*;
use tidelog_types::mirror::CutOver;

use super::*;
use crate::fixtures::{CREATED_MS, Cluster, EPOCH, IN, copied, error, seeded};

const NEXT_EPOCH: LeaderEpoch = LeaderEpoch(EPOCH.0 + 1);

struct Leader {
    cluster: Cluster,
    copier: Copier,
    log_end: i64,
    now: Duration,
}

impl Leader {
    /// A new leader whose log ends at offset 10.
    fn new() -> Leader {
        let copier = Copier::new(IN, 0);
        Leader { cluster: Cluster::new(), copier, log_end: 10, now: Duration::from_secs(60) }
    }

    fn following() -> Leader {
        let mut leader = Leader::new();
        leader.append(10, 0, 10, 0);
        leader
    }

    fn on(&mut self, event: Event) -> Option<Action> {
        self.copier.on_event(event, &self.cluster.image, self.now)
    }

    fn position(&self) -> FetchPosition {
        let log_end = Offset(self.log_end);
        let fetch_offset = log_end.max(self.copier.source_start());
        FetchPosition { source_epoch: EPOCH, log_end, wanted_offset: log_end, fetch_offset }
    }

    fn append(&mut self, log_end: i64, source_start: i64, source_end: i64, read_after_ms: i64) {
        let appended = Appended {
            log_end: Offset(log_end),
            source_start: Offset(source_start),
            source_end: SourceEnd { offset: Offset(source_end), read_after_ms },
            has_missed_records: self.log_end > 0 && source_start > self.log_end,
        };
        assert_eq!(self.on(Event::Appended(self.position(), appended)), None);
        self.log_end = log_end;
    }

    fn fail(&mut self) {
        assert_eq!(self.on(Event::Failed(CopyError::Source(error("down")))), None);
    }

    fn look_up(&mut self, start: i64, end: i64) -> Option<Action> {
        let position = self.position();
        self.on(Event::OffsetsLookedUp { position, start: Offset(start), end: Offset(end) })
    }

    /// Returns whether this response proves a gap at the end of the source's log.
    fn respond(&mut self, response: FetchResponse) -> bool {
        let is_exhaustive = self.copier.is_exhaustive(self.position(), response);
        self.on(Event::Responded(self.position(), response));
        is_exhaustive
    }

    fn state_in(&self, source_epoch: LeaderEpoch) -> CopyState {
        self.copier.state(source_epoch, Offset(self.log_end), self.now)
    }

    fn state(&self) -> CopyState {
        self.state_in(EPOCH)
    }

    fn progress(&self) -> CopyProgress {
        self.copier.progress(LeaderOffsets {
            log_start_offset: Offset::ZERO,
            last_stable_offset: Offset(self.log_end),
            log_end_offset: Offset(self.log_end),
            open_transactions: 0,
        })
    }
}

fn stop(cause: StopCause, offset: i64) -> Stop {
    Stop { cause, offset: Offset(offset) }
}

fn empty_response() -> FetchResponse {
    let log_start_offset = Offset(2);
    FetchResponse { log_start_offset, high_watermark: Offset(11), is_empty: true, is_first: true }
}

#[test]
fn after_an_error_or_an_election_on_either_side_the_leader_fetches_its_last_batch_again() {
    assert_eq!(Leader::new().state(), CopyState::Confirming);
    let mut leader = Leader::following();
    assert_eq!(leader.state(), CopyState::Following);
    assert_eq!(leader.state_in(NEXT_EPOCH), CopyState::Confirming);
    assert_eq!(leader.copier.state(EPOCH, Offset(11), leader.now), CopyState::Confirming);
    leader.fail();
    leader.now += Duration::from_millis(99);
    assert_eq!(leader.state(), CopyState::BackingOff);
    leader.now += Duration::from_millis(1);
    assert_eq!(leader.state(), CopyState::Confirming);
}

#[test]
fn only_an_append_confirms_the_sources_epoch_to_the_controller() {
    let mut leader = Leader::new();
    leader.on(Event::LastBatchConfirmed(leader.position()));
    assert_eq!(leader.state(), CopyState::Following);
    assert_eq!(leader.progress().confirmed_epoch, LeaderEpoch::NONE);
    leader.append(10, 0, 10, 0);
    assert_eq!(leader.progress(), copied(IN, 10));
}

#[test]
fn the_backoff_doubles_up_to_two_seconds_and_the_fourth_failure_is_shown() {
    let mut leader = Leader::following();
    for (failures, expected_ms) in (1..).zip([100, 200, 400, 800, 1600, 2000]) {
        leader.fail();
        assert_eq!(leader.copier.backoff_left(leader.now), Duration::from_millis(expected_ms));
        assert_eq!(leader.progress().error, (failures >= 4).then(|| "down".to_owned()));
        leader.now += Duration::from_millis(expected_ms);
    }
    leader.append(10, 0, 10, 0);
    assert_eq!(leader.progress().error, None);
    leader.fail();
    assert_eq!(leader.copier.backoff_left(leader.now), Duration::from_millis(100));
}

#[test]
fn only_three_empty_responses_without_a_size_limit_prove_a_gap_at_the_sources_end() {
    let empty = empty_response();
    let limited = FetchResponse { is_first: false, ..empty };
    let mut leader = Leader::following();
    let proofs = [empty, limited, empty, empty, limited].map(|response| leader.respond(response));
    assert_eq!(proofs, [false, false, false, true, false]);
    assert_eq!(leader.copier.source_start(), Offset(2));
    assert_eq!(leader.progress().source_end_offset, Some(Offset(11)));

    let with_batches = FetchResponse { is_empty: false, ..empty };
    let at_end = FetchResponse { high_watermark: Offset(10), ..empty };
    for restart in [with_batches, at_end] {
        let proofs = [restart, empty, empty, empty].map(|response| leader.respond(response));
        assert_eq!(proofs, [false, false, false, true]);
    }
    leader.fail();
    assert!(!leader.respond(empty));
}

#[test]
fn twenty_empty_responses_are_shown_as_a_problem() {
    let mut leader = Leader::following();
    for count in 1..=20 {
        leader.respond(empty_response());
        let expected = (count == 20).then(|| CopyError::EmptyResponses.to_string());
        assert_eq!(leader.progress().error, expected);
    }
}

#[test]
fn a_source_that_ends_below_the_copy_stops_it_until_the_source_has_a_new_leader() {
    let mut leader = Leader::following();
    assert_eq!(leader.look_up(0, 9), Some(Action::ReportStop(stop(StopCause::Truncated, 9))));
    let expected = CopyProgress {
        source_end_offset: Some(Offset(9)),
        confirmed_epoch: LeaderEpoch::NONE,
        ..copied(IN, 10)
    };
    assert_eq!(leader.progress(), expected);
    leader.fail();
    assert_eq!(leader.copier.backoff_left(leader.now), Duration::from_secs(5));
    leader.now += Duration::from_secs(5);
    assert_eq!(leader.state(), CopyState::Stopped);
    assert_eq!(leader.state_in(NEXT_EPOCH), CopyState::Confirming);
}

#[test]
fn a_source_that_has_deleted_the_fetch_offset_is_fetched_from_its_new_start() {
    let mut leader = Leader::following();
    assert_eq!(leader.look_up(11, 20), None);
    assert_eq!((leader.state(), leader.copier.source_start()), (CopyState::Confirming, Offset(11)));

    let mut leader = Leader::following();
    assert_eq!(leader.look_up(10, 10), None);
    assert_eq!(leader.state(), CopyState::BackingOff);
    assert_eq!(leader.copier.last_failure, Some(CopyError::OffsetNotServed(Offset(10))));
}

#[test]
fn a_stop_is_reported_until_the_metadata_has_its_cause() {
    let found = stop(StopCause::OldFormat, 10);
    let report = Some(Action::ReportStop(found));
    let mut leader = Leader::following();
    assert_eq!(leader.on(Event::CannotContinue(leader.position(), found)), report);
    leader.cluster.stop(IN, StopCause::Truncated, 10);
    assert_eq!(leader.on(Event::StartLookedUp(Ok(Offset::ZERO))), report);
    leader.cluster.stop(IN, StopCause::OldFormat, 4);
    assert_eq!(leader.on(Event::StartLookedUp(Ok(Offset::ZERO))), None);
    assert_eq!(leader.state(), CopyState::Stopped);

    let recreated = leader.on(Event::TopicRecreated { log_end: Offset(10) });
    assert_eq!(recreated, Some(Action::ReportStop(stop(StopCause::Recreated, 10))));
}

#[test]
fn retention_at_the_source_ends_the_stop_at_an_unusable_batch_but_hides_no_truncation() {
    for (cause, start, expected) in [
        (StopCause::BatchTooLarge, Ok(Offset(11)), CopyState::Confirming),
        (StopCause::BatchTooLarge, Ok(Offset(10)), CopyState::Stopped),
        (StopCause::BatchTooLarge, Err(error("down")), CopyState::Stopped),
        (StopCause::Truncated, Ok(Offset(11)), CopyState::Stopped),
    ] {
        let mut leader = Leader::following();
        leader.on(Event::CannotContinue(leader.position(), stop(cause, 10)));
        leader.now += STOPPED_INTERVAL;
        leader.on(Event::StartLookedUp(start));
        assert_eq!(leader.state(), expected);
    }
}

#[test]
fn the_log_start_follows_the_source_once_an_append_has_bridged_the_gap_below_it() {
    for (source_start, expected) in [(10, 0), (11, 11), (20, 20), (21, 0)] {
        let mut leader = Leader::following();
        leader.append(20, source_start, 30, 0);
        assert_eq!(leader.copier.wanted_log_start(), Offset(expected));
        assert_eq!(leader.progress().log_start_offset, Offset(expected));
    }
}

#[test]
fn a_leader_raises_its_log_start_only_to_a_committed_offset_and_only_while_it_copies() {
    let promoted = MirrorPhase::Promoted(CutOver { offset: Offset(10), leader_epoch: EPOCH });
    for (phase, source_start, expected) in [
        (MirrorPhase::Copying, 5, false),
        (MirrorPhase::Copying, 6, true),
        (MirrorPhase::Copying, 10, true),
        (MirrorPhase::Copying, 11, false),
        (MirrorPhase::Promoting, 6, false),
        (promoted, 6, false),
    ] {
        let follows = may_follow_source_start(phase, Offset(source_start), Offset(5), Offset(10));
        assert_eq!(follows, expected, "{phase:?} {source_start}");
    }
}

#[test]
fn missed_records_are_reported_until_the_metadata_has_it() {
    let mut leader = Leader::following();
    leader.append(20, 15, 20, 0);
    leader.append(25, 17, 25, 0);
    for (stored, expected) in [(None, Some(15)), (Some(14), Some(15)), (Some(15), None)] {
        leader.cluster.change_partition(IN, |state| state.missed_below = stored.map(Offset));
        assert_eq!(leader.copier.unreported_missed(&leader.cluster.image), expected.map(Offset));
    }
}

#[test]
fn a_copy_of_a_busy_source_is_as_recent_as_the_last_end_that_it_has_reached() {
    let mut leader = Leader::new();
    for (log_end, source_end, read_after_ms, expected_ms) in
        [(20, 30, 1, 0), (29, 40, 2, 0), (30, 50, 3, 1), (50, 60, 4, 3), (70, 70, 5, 5)]
    {
        leader.append(log_end, 0, source_end, read_after_ms);
        assert_eq!(leader.progress().caught_up_ms, expected_ms);
    }
}

#[test]
fn a_copy_is_late_after_delete_retention_ms_without_catching_up_under_any_leader() {
    let mut leader = Leader::new();
    let is_late = |leader: &Leader, since_ms: i64| {
        [99, 100].map(|age_ms| leader.copier.is_late(&leader.cluster.image, 100, since_ms + age_ms))
    };
    assert_eq!(is_late(&leader, CREATED_MS), [false, true]);
    leader.append(10, 0, 10, 5000);
    assert_eq!(is_late(&leader, 5000), [false, true]);
    leader.cluster.change_mirror(|mirror| mirror.last_round_ms = Some(7000));
    assert_eq!(is_late(&leader, 7000), [false, true]);
}

#[test]
fn a_partition_has_had_its_turn_only_if_it_has_got_batches() {
    let mut leader = Leader::following();
    assert_eq!(leader.copier.served_at(), None);
    leader.append(11, 0, 11, 0);
    assert_eq!(leader.copier.served_at(), Some(leader.now));
}

#[test]
#[should_panic(expected = "a mirror has truncated")]
fn a_mirror_never_truncates() {
    Leader::new().append(9, 0, 9, 0);
}

#[test]
#[should_panic(expected = "would start beyond")]
fn the_invariants_reject_a_log_start_beyond_the_appended_offsets() {
    let mut leader = Leader::following();
    leader.copier.skipped_below = Offset(11);
    leader.copier.check_invariants();
}

#[test]
fn each_error_has_its_sentence() {
    for (error, text) in [
        (CopyError::InvalidResponse("CRC".into()), "CRC"),
        (CopyError::OffsetNotServed(Offset(3)), "the source doesn't serve offset 3"),
        (
            CopyError::EmptyResponses,
            "the source responds without records; check its tiered storage and its quotas",
        ),
        (CopyError::LastBatchUnreadable("no".into()), "cannot read the last copied batch: no"),
        (CopyError::Append("no".into()), "cannot append to the partition in this cluster: no"),
        (
            CopyError::UnverifiedNotStored,
            "copying is paused until the active controller has recorded that the partition must be \
             checked with `tidelog mirror verify`",
        ),
    ] {
        assert_eq!(error.to_string(), text);
    }
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn whatever_the_source_sends_a_leader_follows_only_after_an_append_and_starts_within_its_log(
        steps in prop::collection::vec((0..7u8, 0..60i64, 0..60i64), 1..60),
    ) {
        let mut leader = Leader::new();
        let mut is_confirmed = false;
        for (step, start, end) in steps {
            match step {
                0 => {
                    leader.append(leader.log_end + end % 5, start, end, 0);
                    is_confirmed = true;
                }
                1 => {
                    leader.fail();
                    is_confirmed = false;
                }
                2 => {
                    leader.look_up(start, end);
                    is_confirmed = false;
                }
                3 => {
                    leader.copier = Copier::new(IN, 0);
                    is_confirmed = false;
                }
                4 => {
                    let response = FetchResponse {
                        log_start_offset: Offset(start),
                        high_watermark: Offset(end),
                        ..empty_response()
                    };
                    leader.respond(response);
                }
                5 => {
                    leader.on(Event::StartLookedUp(Ok(Offset(start))));
                }
                _ => leader.now += STOPPED_INTERVAL,
            }
            prop_assert!(is_confirmed || leader.state() != CopyState::Following);
            prop_assert!(leader.copier.wanted_log_start() <= Offset(leader.log_end));
        }
    }
}
