//! Tests of the cycles, with a shell that performs each action at once.

use proptest::prelude::*;
use tidelog_types::mirror::{OffsetOrigin, StopCause};

use super::*;
use crate::{
    fixtures::{
        BEGAN_MS, Cluster, IN, LEADER, MIRROR, OUT, group, local, log, name, progress, request,
        seeded, set_log, source,
    },
    group_comparison::OffsetState,
    source::{SourceGroup, SourceState},
    standstill::STANDSTILL,
};

struct Shell {
    cluster: Cluster,
    cycles: Cycles,
    now: Duration,
    /// `None` while the source is unreachable.
    source: Option<SourceState>,
    is_failing: bool,
    progress: Progress,
    local: Vec<LocalOffsets>,
    promotions: BTreeSet<TopicId>,
    /// The index of the next cycle's action that fails, if it can.
    failing_action: Option<usize>,
    /// The actions of the last cycle.
    actions: Vec<Action>,
}

impl Shell {
    fn new() -> Shell {
        Shell {
            cluster: Cluster::new(),
            cycles: Cycles::new(MIRROR),
            now: Duration::from_secs(60),
            source: Some(source()),
            is_failing: false,
            progress: progress(100, 200),
            local: Vec::new(),
            promotions: BTreeSet::new(),
            failing_action: None,
            actions: Vec::new(),
        }
    }

    /// Returns a shell whose first snapshot waits for the last record of `out`.
    fn waiting() -> Shell {
        let mut shell = Shell::new();
        shell.progress = progress(100, 199);
        shell.cycle();
        shell
    }

    /// Returns a shell whose `in` is ready for a promotion that waits, while `out` is behind.
    fn promoting() -> Shell {
        let mut shell = Shell::waiting();
        shell.now += STANDSTILL;
        shell.promotions = [IN.topic_id].into();
        shell
    }

    fn cycle(&mut self) -> CycleOutcome {
        self.run(usize::MAX).expect("the cycle must end")
    }

    /// Runs a cycle. The controller dies after this many actions, and a new one takes over.
    fn run(&mut self, actions_max: usize) -> Option<CycleOutcome> {
        self.actions.clear();
        let failing_action = self.failing_action.take();
        let mut event = Event::Started;
        while self.actions.len() < actions_max {
            assert!(self.actions.len() < 100, "the cycle doesn't end: {:?}", self.actions);
            let action = self.cycles.on_event(event, &self.cluster.image, self.now);
            if let Action::Finish(outcome) = action {
                return Some(*outcome);
            }
            event = self.perform(&action, failing_action == Some(self.actions.len()));
            self.actions.push(action);
        }
        self.cycles = Cycles::new(MIRROR);
        None
    }

    fn perform(&mut self, action: &Action, fails: bool) -> Event {
        match action {
            Action::ReadSource => match &self.source {
                Some(source) => {
                    let snapshot = Arc::new(self.cluster.snapshot(source));
                    Event::SourceRead { snapshot, is_failing: self.is_failing }
                }
                None => Event::SourceFailed,
            },
            Action::RequestProgress { delay } => {
                self.now += *delay;
                Event::ProgressReported(self.progress.clone())
            }
            Action::TakePromotions => Event::PromotionsTaken(std::mem::take(&mut self.promotions)),
            Action::AdvanceStarts(_) => Event::Done,
            _ if fails => Event::Failed(CycleError::UnexpectedResponse),
            Action::ListOffsets => Event::OffsetsListed(self.local.clone()),
            Action::RecordRound { .. } | Action::FenceRounds => {
                self.cluster.change_mirror(|mirror| mirror.rounds += 1);
                Event::Done
            }
            Action::DeleteOffsets(_) | Action::StoreOffsets(_) | Action::Finish(_) => Event::Done,
        }
    }

    /// Lets the application at the source write its output, and commit its input offset.
    fn process(&mut self, input_offset: i64, output_end: i64) {
        let source = self.source.as_mut().unwrap();
        set_log(source, "out", 0, Ok(log(0..output_end)));
        source.groups = Ok(vec![group(&[("in", input_offset)])]);
    }

    /// Returns the last cycle's requests that store offsets of the source.
    fn stored(&self) -> Vec<MirroredOffsets> {
        let mut stored = Vec::new();
        for action in &self.actions {
            if let Action::StoreOffsets(requests) = action {
                stored.extend(requests.iter().filter(|request| !request.is_initial).cloned());
            }
        }
        stored
    }
}

fn request_progress(delay_ms: u64) -> Action {
    Action::RequestProgress { delay: Duration::from_millis(delay_ms) }
}

fn advance_in_to(start: i64) -> Action {
    Action::AdvanceStarts([(LEADER, vec![(IN, Offset(start))])].into())
}

fn state_of_group(outcome: &CycleOutcome) -> OffsetState {
    let key = GroupTopic { group: "g".into(), topic_id: IN.topic_id };
    outcome.groups.as_ref().unwrap().offsets[&key].state
}

#[test]
fn a_round_deletes_and_stores_offsets_before_it_raises_log_starts_and_is_recorded() {
    let mut shell = Shell::new();
    shell.cluster.change_mirror(|mirror| mirror.rounds = 4);
    shell.local = vec![local(OUT, 7, OffsetOrigin::Mirror)];
    let outcome = shell.cycle();
    let expected = [
        Action::ListOffsets,
        Action::ReadSource,
        request_progress(0),
        Action::DeleteOffsets(vec![request(&[(OUT, 7)], 4)]),
        Action::StoreOffsets(vec![request(&[(IN, 50)], 4)]),
        advance_in_to(10),
        Action::RecordRound { began_ms: BEGAN_MS },
        Action::TakePromotions,
        Action::ListOffsets,
    ];
    assert_eq!(shell.actions, expected);
    let ends = BTreeMap::from([(IN, Offset(100)), (OUT, Offset(200))]);
    let in_use = |topic: &str| (topic.into(), Readiness::Waits(Obstacle::InUse(topic.into())));
    let expected = CycleOutcome {
        source_ends: ends.clone(),
        stable_ends: ends,
        readiness: [in_use("in"), in_use("out")].into(),
        groups: outcome.groups.clone(),
        ..CycleOutcome::default()
    };
    assert_eq!(outcome, expected);
    // The coordinator still lists no offset, although the round has stored one.
    assert_eq!(state_of_group(&outcome), OffsetState::Conflict);
    assert_eq!(outcome.groups.unwrap().began_ms, BEGAN_MS);
}

#[test]
fn no_group_gets_its_offset_before_all_partitions_are_stable_up_to_their_ends() {
    let mut shell = Shell::new();
    shell.progress = progress(100, 199);
    let outcome = shell.cycle();
    let initial = MirroredOffsets { is_initial: true, ..request(&[(IN, 0)], 0) };
    let mut expected = vec![Action::ListOffsets, Action::ReadSource, request_progress(0)];
    expected.push(Action::StoreOffsets(vec![initial]));
    expected.extend([50, 100, 200, 400, 800].map(request_progress));
    expected.extend([Action::TakePromotions, Action::ListOffsets]);
    assert_eq!(shell.actions, expected);
    let lag = Lag::Records { log_end: Offset(199), source_end: Offset(200) };
    assert_eq!(outcome.waits_for, Some(Obstacle::Behind { partition: "out-0".into(), lag }));
    assert_eq!(state_of_group(&outcome), OffsetState::Behind);
}

#[test]
fn a_cycle_waits_for_the_copy_for_one_second() {
    for (elapsed_ms, expected) in [(999, request_progress(50)), (1000, Action::TakePromotions)] {
        let mut shell = Shell::new();
        shell.progress = progress(100, 199);
        let mut event = Event::Started;
        for _ in 0..4 {
            let action = shell.cycles.on_event(event, &shell.cluster.image, shell.now);
            event = shell.perform(&action, false);
        }
        let now = shell.now + Duration::from_millis(elapsed_ms);
        assert_eq!(shell.cycles.on_event(event, &shell.cluster.image, now), expected);
    }
}

#[test]
fn the_oldest_snapshot_is_applied_first_so_a_busy_source_still_gets_rounds() {
    for (copied_end, expected) in [
        (200, vec![request(&[(IN, 50)], 0)]),
        (300, vec![request(&[(IN, 50)], 0), request(&[(IN, 60)], 1)]),
    ] {
        let mut shell = Shell::waiting();
        shell.process(60, 300);
        shell.progress = progress(100, copied_end);
        let outcome = shell.cycle();
        assert_eq!(shell.stored(), expected);
        assert_eq!(outcome.waits_for.is_none(), copied_end == 300);
    }
}

#[test]
fn a_waiting_snapshot_is_applied_even_if_the_source_has_died() {
    let mut shell = Shell::waiting();
    shell.source = None;
    shell.progress = progress(100, 200);
    let outcome = shell.cycle();
    assert_eq!(shell.stored(), [request(&[(IN, 50)], 0)]);
    assert_eq!(
        outcome,
        CycleOutcome { waits_for: Some(Obstacle::NoSnapshot), ..Default::default() }
    );
    shell.cycle();
    assert_eq!(shell.actions, [Action::ReadSource, request_progress(0)]);
}

#[test]
fn a_waiting_snapshot_is_dropped_after_another_round_a_promotion_a_stop_or_a_deletion() {
    let changes: [fn(&mut Cluster); 4] = [
        |cluster| cluster.change_mirror(|mirror| mirror.rounds += 1),
        |cluster| cluster.promote(OUT),
        |cluster| cluster.stop(OUT, StopCause::Truncated, 0),
        |cluster| cluster.delete(OUT),
    ];
    for change in changes {
        let mut shell = Shell::waiting();
        change(&mut shell.cluster);
        shell.source = None;
        shell.progress = progress(100, 200);
        shell.cycle();
        assert_eq!(shell.stored(), []);
    }
}

#[test]
fn a_new_snapshot_replaces_one_that_the_copy_can_no_longer_reach() {
    let mut shrunk = Shell::waiting();
    shrunk.process(40, 199);
    let mut deleted = Shell::waiting();
    deleted.process(40, 200);
    let source = deleted.source.as_mut().unwrap();
    source.listing.topics.remove("out");
    source.relisting.topics.remove("out");
    for mut shell in [shrunk, deleted] {
        shell.cycle();
        assert_eq!(shell.stored(), [request(&[(IN, 40)], 0)]);
    }

    let mut unchanged = Shell::waiting();
    unchanged.process(40, 200);
    unchanged.progress = progress(100, 200);
    unchanged.cycle();
    assert_eq!(unchanged.stored(), [request(&[(IN, 50)], 0), request(&[(IN, 40)], 1)]);
}

#[test]
fn a_snapshot_is_dropped_if_a_round_has_completed_while_it_was_read() {
    let mut shell = Shell::new();
    let mut event = Event::Started;
    for _ in 0..3 {
        let action = shell.cycles.on_event(event, &shell.cluster.image, shell.now);
        event = shell.perform(&action, false);
    }
    shell.cluster.change_mirror(|mirror| mirror.rounds += 1);
    let initial = MirroredOffsets { is_initial: true, ..request(&[(IN, 0)], 1) };
    let action = shell.cycles.on_event(event, &shell.cluster.image, shell.now);
    assert_eq!(action, Action::StoreOffsets(vec![initial]));
}

#[test]
fn while_output_may_be_missing_no_round_completes_and_logs_follow_their_slowest_group() {
    let mut shell = Shell::new();
    set_log(shell.source.as_mut().unwrap(), "new", 0, Ok(log(0..1)));
    shell.local = vec![local(IN, 4, OffsetOrigin::Mirror)];
    let outcome = shell.cycle();
    assert_eq!(shell.stored(), []);
    assert_eq!(shell.actions[4..], [Action::TakePromotions, Action::ListOffsets, advance_in_to(4)]);
    assert_eq!(outcome.waits_for, Some(Obstacle::UncopiedRecords(name("new", 0))));

    // The groups may be unknown, and one of them slower.
    shell.is_failing = true;
    assert_eq!(shell.cycle().groups, None);
    assert_eq!(shell.actions.last(), Some(&Action::ListOffsets));
}

#[test]
fn a_failure_ends_the_round_and_the_next_cycle_repeats_it() {
    for failing_action in [3, 4, 6] {
        let mut shell = Shell::new();
        shell.failing_action = Some(failing_action);
        let outcome = shell.cycle();
        let rest = &shell.actions[failing_action + 1..];
        assert_eq!(rest, [Action::TakePromotions, Action::ListOffsets]);
        assert_eq!(outcome.failures, [CycleError::UnexpectedResponse]);
        assert_eq!(outcome.groups, None);

        shell.source = None;
        assert_eq!(shell.cycle().failures, []);
        assert_eq!(shell.stored(), [request(&[(IN, 50)], 0)]);
    }
}

#[test]
fn only_the_second_listing_reports_a_failure() {
    for (failing_action, failures) in [(0, 0), (8, 1)] {
        let mut shell = Shell::new();
        shell.failing_action = Some(failing_action);
        assert_eq!(shell.cycle().failures.len(), failures);
        assert_eq!(shell.cycles.local_offsets().is_none(), failures == 1);
    }
}

#[test]
fn a_planned_promotion_gets_its_topics_offsets_without_waiting_for_the_others() {
    let mut shell = Shell::new();
    shell.source.as_mut().unwrap().groups = Ok(vec![group(&[("in", 50), ("out", 200)])]);
    shell.progress = progress(100, 199);
    shell.cycle();
    shell.now += STANDSTILL;
    shell.promotions = [IN.topic_id].into();
    let outcome = shell.cycle();
    let expected = [
        Action::TakePromotions,
        Action::FenceRounds,
        Action::DeleteOffsets(Vec::new()),
        Action::StoreOffsets(vec![request(&[(IN, 50)], 1)]),
        Action::ListOffsets,
    ];
    assert_eq!(shell.actions[8..], expected);
    assert_eq!(outcome.finalized, [IN.topic_id].into());
    assert_eq!(state_of_group(&outcome), OffsetState::Conflict);
}

#[test]
fn a_planned_promotion_deletes_offsets_only_in_its_topics() {
    let mut shell = Shell::new();
    shell.source.as_mut().unwrap().groups = Ok(vec![group(&[])]);
    let both = [IN, OUT].map(|id| local(id, 20, OffsetOrigin::Mirror));
    shell.local = both.to_vec();
    shell.progress = progress(100, 199);
    shell.cycle();
    shell.now += STANDSTILL;
    shell.promotions = [IN.topic_id].into();
    shell.cycle();
    assert_eq!(shell.actions[10], Action::DeleteOffsets(vec![request(&[(IN, 20)], 1)]));
}

#[test]
fn no_offsets_are_stored_for_a_promotion_unless_all_its_topics_are_ready_and_nothing_fails() {
    let changes: [fn(&mut Shell); 7] = [
        |shell| shell.promotions = [IN.topic_id, OUT.topic_id].into(),
        |shell| shell.promotions = [IN.topic_id, TopicId::ZERO].into(),
        |shell| shell.is_failing = true,
        |shell| shell.cycles = Cycles::new(MIRROR),
        |shell| shell.failing_action = Some(2),
        |shell| shell.failing_action = Some(9),
        |shell| shell.failing_action = Some(10),
    ];
    for change in changes {
        let mut shell = Shell::promoting();
        change(&mut shell);
        assert_eq!(shell.cycle().finalized, BTreeSet::new());
        assert_eq!(shell.stored(), []);
    }
    let mut shell = Shell::promoting();
    shell.failing_action = Some(11);
    let outcome = shell.cycle();
    assert_eq!((outcome.finalized.len(), outcome.failures.len()), (0, 1));
}

#[test]
fn a_promoted_mirror_only_reads_and_a_deleted_one_does_nothing() {
    let mut shell = Shell::waiting();
    shell.cluster.change_mirror(|mirror| mirror.is_promoted = true);
    for source in [Some(source()), None] {
        shell.source = source;
        assert_eq!(shell.cycle(), CycleOutcome::default());
        assert_eq!(shell.actions, [Action::ListOffsets, Action::ReadSource]);
    }
    shell.cluster.set_mirror(None);
    assert_eq!(shell.cycle(), CycleOutcome::default());
    assert_eq!(shell.actions, []);
}

#[test]
fn the_outcome_names_the_groups_that_run_at_the_source() {
    let mut shell = Shell::new();
    let reader = SourceGroup { read_topics: ["in".to_owned()].into(), ..group(&[]) };
    shell.source.as_mut().unwrap().groups = Ok(vec![reader]);
    let expected = GroupTopic { group: "g".into(), topic_id: IN.topic_id };
    assert_eq!(shell.cycle().running, [expected].into());
}

#[test]
fn the_source_must_confirm_the_deletion_of_each_group_that_has_copied_offsets() {
    let named = |id: &str, group| LocalOffsets { group_id: id.to_owned(), ..group };
    let share = LocalOffsets { is_share_group: true, ..local(IN, 1, OffsetOrigin::Mirror) };
    let mut shell = Shell::new();
    shell.local = vec![
        named("copied", local(IN, 1, OffsetOrigin::Mirror)),
        named("moved", local(IN, 1, OffsetOrigin::Client)),
        named("promoted", local(OUT, 1, OffsetOrigin::Mirror)),
        named("share", share),
    ];
    shell.cluster.promote(OUT);
    shell.cycle();
    let expected = KnownGroups::from([("copied".to_owned(), false), ("share".to_owned(), true)]);
    assert_eq!(shell.cycles.known_groups(&shell.cluster.image), expected);
}

#[test]
#[should_panic(expected = "which is ahead of")]
fn a_group_offset_that_is_ahead_of_the_copy_is_never_stored() {
    let mut shell = Shell::new();
    let mut snapshot = shell.cluster.snapshot(&source());
    snapshot.groups[0].offsets[0].offset = Offset(101);
    let read = Event::SourceRead { snapshot: Arc::new(snapshot), is_failing: false };
    let reported = Event::ProgressReported(progress(100, 200));
    let unlisted = Event::Failed(CycleError::UnexpectedResponse);
    for event in [Event::Started, unlisted, read, reported, Event::Done] {
        shell.cycles.on_event(event, &shell.cluster.image, shell.now);
    }
}

#[test]
#[should_panic(expected = "has reached it")]
fn the_invariants_reject_a_round_that_the_copy_has_not_reached() {
    let mut shell = Shell::waiting();
    shell.cycles.state = CycleState::StoringOffsets;
    shell.cycles.check_invariants();
}

#[test]
fn each_error_has_its_sentence() {
    for (error, text) in [
        (CycleError::OffsetsTopic("no".into()), "no"),
        (
            CycleError::Coordinator("no".into()),
            "cannot commit the copied group offsets in this cluster: no",
        ),
        (
            CycleError::UnexpectedResponse,
            "cannot list the group offsets in this cluster: a coordinator's response was \
             unexpected",
        ),
        (
            CycleError::Metadata("no".into()),
            "cannot record the mirror's progress in the cluster's metadata: no",
        ),
    ] {
        assert_eq!(error.to_string(), text);
    }
}

proptest! {
    #![proptest_config(seeded())]

    /// The application writes two records of output for each one of input.
    #[test]
    fn no_failure_or_new_controller_lets_a_group_skip_input_whose_output_is_missing(
        steps in prop::collection::vec((0..3i64, 0..8i64, 0..20usize, 0..40usize, 0..8u8), 1..25),
    ) {
        let mut shell = Shell::new();
        let mut input = 10;
        let mut copied_end = 0;
        for (processed, copied, failing_action, actions_max, source_health) in steps {
            input += processed;
            copied_end = (copied_end + 2 * copied).min(2 * input);
            shell.source = Some(source());
            shell.process(input, 2 * input);
            if source_health == 0 {
                shell.source = None;
            }
            shell.progress = progress(100, copied_end);
            shell.failing_action = Some(failing_action);
            shell.run(actions_max);
            for request in shell.stored() {
                prop_assert!(2 * request.group.offsets[0].offset.0 <= copied_end);
            }
        }
        shell.source = Some(source());
        shell.process(input, 2 * input);
        shell.progress = progress(100, 2 * input);
        shell.cycle();
        prop_assert_eq!(shell.stored().last().unwrap().group.offsets[0].offset, Offset(input));
    }
}
