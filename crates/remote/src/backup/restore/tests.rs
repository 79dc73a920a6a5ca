//! Tests the steps of a restore, and what a new controller repeats.

use std::panic::{AssertUnwindSafe, catch_unwind};

use proptest::prelude::*;
use tidelog_types::Offset;

use super::*;
use crate::backup::examples::{
    backup, group_offset, is_internal, partition, point, restored_offsets, source, tiered_backup,
    topic_id,
};

const PLAIN: LoadingTopic = LoadingTopic { id: topic_id(5), source_id: topic_id(0) };
const TIERED: LoadingTopic = LoadingTopic { id: topic_id(6), source_id: topic_id(1) };

fn example() -> RestorePoint {
    point(&[
        ("plain", &[backup(0..10)]),
        ("tiered", &[tiered_backup(2, 6..10), backup(0..10)]),
        ("__offsets", &[backup(0..1), backup(0..1)]),
    ])
}

fn new_controller() -> RestoreProcedure {
    RestoreProcedure::new(InternalTopics { contains: is_internal, offsets: "__offsets" })
}

fn facts(phase: Phase, loading: &[LoadingTopic]) -> RestoreFacts {
    RestoreFacts { source: source(None), phase, loading: loading.to_vec() }
}

/// Returns a new controller that has read the point, and its next action.
fn reading(restore: RestoreFacts, point: RestorePoint) -> (RestoreProcedure, Action) {
    let mut procedure = new_controller();
    assert_eq!(procedure.begin_step(restore), Action::ReadPoint);
    let action = procedure.on_event(Event::PointRead(point));
    (procedure, action)
}

#[track_caller]
fn expect(procedure: &mut RestoreProcedure, steps: impl IntoIterator<Item = (Event, Action)>) {
    for (event, action) in steps {
        assert_eq!(procedure.on_event(event), action);
    }
}

fn permanent() -> Event {
    Event::Failed(Failure::Permanent { cause: "damage".to_owned() })
}

/// All partitions are ready, and this cluster has deleted the tiered records below offset 4.
fn all_ready() -> LoadProgress {
    LoadProgress {
        ready: [partition(5, 0), partition(6, 0), partition(6, 1)].into(),
        remote_starts: [(partition(6, 0), Offset(4)), (partition(6, 1), Offset(0))].into(),
    }
}

fn remaining_log() -> RemoteLogToCopy {
    let log = tiered_backup(4, 6..10).copy.remote.unwrap();
    RemoteLogToCopy { id: partition(6, 0), source_id: topic_id(1), log }
}

fn copied(failed: &[TopicId]) -> Event {
    Event::RemoteLogsCopied { failed: failed.iter().copied().collect() }
}

/// Returns a controller whose first step in the last phase has tried to copy the remote log.
fn after_first_copy(failed: &[TopicId], end: Action) -> RestoreProcedure {
    let (mut procedure, first) = reading(facts(Phase::Records, &[PLAIN, TIERED]), example());
    assert_eq!(first, Action::DescribeLoads);
    let steps = [
        (Event::LoadsDescribed(all_ready()), Action::FinishTopics(vec![PLAIN.id])),
        (Event::Done, Action::CopyRemoteLogs(vec![remaining_log()])),
        (copied(failed), Action::Wait),
        (Event::Done, end),
    ];
    expect(&mut procedure, steps);
    procedure
}

#[test]
fn a_restore_holds_its_point_and_confirms_it_before_it_creates_anything() {
    let mut procedure = new_controller();
    assert_eq!(procedure.begin_step(facts(Phase::Hold, &[])), Action::WriteHold);
    let actions = [Action::ConfirmPoint, Action::Advance(Phase::Metadata), Action::NextStep];
    expect(&mut procedure, actions.map(|action| (Event::Done, action)));
}

#[test]
fn only_a_cluster_gets_its_users_and_only_tiered_topics_skip_sweep_epochs() {
    for (topic, skips_sweep_epochs, restores_cluster_records) in
        [(None, true, true), (Some(0), false, false), (Some(1), true, false)]
    {
        let restore = RestoreFacts { source: source(topic), ..facts(Phase::Metadata, &[]) };
        let (mut procedure, first) = reading(restore, example());
        assert_eq!(first, Action::ReplayTransactions);
        let plan = MetadataPlan { skips_sweep_epochs, restores_cluster_records };
        let actions =
            [Action::RestoreMetadata(plan), Action::Advance(Phase::Offsets), Action::NextStep];
        expect(&mut procedure, actions.map(|action| (Event::Done, action)));
    }
}

#[test]
fn a_point_may_have_no_topic_but_must_have_a_requested_one() {
    let plan = MetadataPlan { skips_sweep_epochs: false, restores_cluster_records: true };
    for (topic, action) in
        [(None, Action::RestoreMetadata(plan)), (Some(0), Action::RejectMissingTopic)]
    {
        let restore = RestoreFacts { source: source(topic), ..facts(Phase::Metadata, &[]) };
        expect(&mut reading(restore, point(&[])).0, [(Event::Done, action)]);
    }
}

#[test]
fn the_offsets_of_all_groups_are_stored_before_any_partition_is_loaded() {
    let (mut procedure, first) = reading(facts(Phase::Offsets, &[PLAIN]), example());
    assert_eq!(first, Action::ReplayTransactions);
    let replayed = |loading: &[LoadingTopic]| Event::GroupsReplayed {
        offsets: vec![group_offset(partition(0, 0), 99)],
        loading: loading.to_vec(),
    };
    let steps = [
        (Event::Done, Action::ReplayGroups(partition(2, 0))),
        (replayed(&[PLAIN]), Action::StoreOffsets(vec![restored_offsets(partition(5, 0), 10)])),
        (Event::Done, Action::ReplayGroups(partition(2, 1))),
        (replayed(&[]), Action::StoreOffsets(vec![])), // a user has deleted the topic
        (Event::Done, Action::Advance(Phase::Records)),
        (Event::Done, Action::NextStep),
    ];
    expect(&mut procedure, steps);
}

#[test]
fn a_point_without_groups_has_no_offsets_to_restore() {
    let (_, first) = reading(facts(Phase::Offsets, &[PLAIN]), point(&[("a", &[backup(0..1)])]));
    assert_eq!(first, Action::Advance(Phase::Records));
}

#[test]
fn a_topic_is_finished_only_once_its_partitions_are_ready_and_its_remote_logs_are_copied() {
    let mut procedure = after_first_copy(&[], Action::NextStep);
    let mut one_is_loading = all_ready();
    one_is_loading.ready.remove(&partition(6, 1));
    for (progress, finished) in [(one_is_loading, vec![]), (all_ready(), vec![TIERED.id])] {
        assert_eq!(procedure.begin_step(facts(Phase::Records, &[TIERED])), Action::DescribeLoads);
        let steps = [
            (Event::LoadsDescribed(progress), Action::FinishTopics(finished)),
            (Event::Done, Action::CopyRemoteLogs(vec![])),
        ];
        expect(&mut procedure, steps);
    }
}

#[test]
fn a_failed_copy_of_a_remote_log_is_repeated() {
    let mut procedure = after_first_copy(&[TIERED.id], Action::RetryStep);
    procedure.begin_step(facts(Phase::Records, &[TIERED]));
    let steps = [
        (Event::LoadsDescribed(all_ready()), Action::FinishTopics(vec![])),
        (Event::Done, Action::CopyRemoteLogs(vec![remaining_log()])),
    ];
    expect(&mut procedure, steps);
}

#[test]
fn a_topic_that_is_no_longer_tiered_needs_no_copy() {
    let (mut procedure, _) = reading(facts(Phase::Records, &[TIERED]), example());
    let progress = LoadProgress { remote_starts: [].into(), ..all_ready() };
    let finish = Action::FinishTopics(vec![TIERED.id]);
    expect(&mut procedure, [(Event::LoadsDescribed(progress), finish)]);
}

#[test]
fn another_restore_inherits_neither_the_point_nor_the_copies() {
    let same_again = facts(Phase::Hold, &[]);
    let other = RestoreFacts { source: source(Some(1)), ..facts(Phase::Records, &[TIERED]) };
    for restore in [same_again, other] {
        let mut procedure = after_first_copy(&[], Action::NextStep);
        procedure.begin_step(restore);
        assert_eq!((procedure.held, procedure.copied), (None, [].into()));
    }
}

#[test]
fn the_hold_is_released_before_the_restore_ends_and_that_needs_no_point() {
    let mut procedure = new_controller();
    assert_eq!(procedure.begin_step(facts(Phase::Records, &[])), Action::ReleaseHold);
    expect(&mut procedure, [(Event::Done, Action::End), (Event::Done, Action::NextStep)]);
}

#[test]
fn a_restore_gives_up_only_while_its_topics_have_served_no_client() {
    for phase in [Phase::Hold, Phase::Metadata, Phase::Offsets] {
        let mut procedure = new_controller();
        procedure.begin_step(facts(phase, &[]));
        let steps = [
            (permanent(), Action::ReleaseHold),
            (Event::Done, Action::Fail { cause: "damage".to_owned() }),
            (Event::Done, Action::NextStep),
        ];
        expect(&mut procedure, steps);
    }
    let mut procedure = new_controller();
    procedure.begin_step(facts(Phase::Records, &[PLAIN]));
    expect(&mut procedure, [(permanent(), Action::RetryStep)]);
}

#[test]
fn a_restore_that_has_not_committed_its_failure_goes_on_only_with_a_new_hold() {
    let restore = facts(Phase::Offsets, &[PLAIN]);
    let temporary = || Event::Failed(Failure::Temporary);
    let (mut survivor, _) = reading(restore.clone(), example());
    let fail = Action::Fail { cause: "damage".to_owned() };
    let steps =
        [(permanent(), Action::ReleaseHold), (Event::Done, fail), (temporary(), Action::RetryStep)];
    expect(&mut survivor, steps);
    for mut procedure in [survivor, new_controller()] {
        for (confirmation, next) in
            [(temporary(), Action::RetryStep), (Event::Done, Action::ReplayTransactions)]
        {
            assert_eq!(procedure.begin_step(restore.clone()), Action::ReadPoint);
            let steps = [
                (Event::UnheldPointRead(example()), Action::WriteHold),
                (Event::Done, Action::ConfirmPoint),
                (confirmation, next),
            ];
            expect(&mut procedure, steps);
        }
    }
}

#[test]
fn a_temporary_failure_and_any_failure_to_give_up_repeat_the_step() {
    for events in [
        vec![Event::Failed(Failure::Temporary)],
        vec![permanent(), permanent()],
        vec![permanent(), Event::Done, permanent()],
    ] {
        let mut procedure = new_controller();
        procedure.begin_step(facts(Phase::Metadata, &[]));
        let actions = Vec::from_iter(events.into_iter().map(|event| procedure.on_event(event)));
        assert_eq!(actions.last(), Some(&Action::RetryStep));
    }
}

#[test]
fn an_action_in_the_wrong_phase_fails_the_assertion() {
    use RestoreState::*;
    for (state, restore) in [
        (WritingHold, facts(Phase::Metadata, &[])),
        (ReadingPoint, facts(Phase::Hold, &[])),
        (ReplayingTransactions, facts(Phase::Records, &[])),
        (RestoringMetadata, facts(Phase::Offsets, &[])),
        (StoringOffsets { remaining: [].into() }, facts(Phase::Records, &[PLAIN])),
        (DescribingLoads, facts(Phase::Offsets, &[PLAIN])),
        (ReleasingHold, facts(Phase::Records, &[PLAIN])),
        (Ending, facts(Phase::Offsets, &[])),
        (Failing, facts(Phase::Records, &[PLAIN])),
    ] {
        let procedure = RestoreProcedure { state, restore, ..new_controller() };
        let checked = catch_unwind(AssertUnwindSafe(|| procedure.check_invariants()));
        assert!(checked.is_err(), "{procedure:?}");
    }
}

#[test]
#[should_panic(expected = "another one's point")]
fn the_point_of_another_restore_fails_the_assertion() {
    let (mut procedure, _) = reading(facts(Phase::Metadata, &[]), example());
    procedure.restore.source = source(Some(0));
    procedure.check_invariants();
}

/// What is durable of a restore.
#[derive(Debug, Default)]
struct Cluster {
    restore: RestoreFacts,
    has_hold: bool,
    /// The partitions of the offsets topic whose groups are stored.
    stored_groups: BTreeSet<TopicIdPartition>,
    last_replayed: TopicIdPartition,
    has_remote_log: bool,
    has_ended: bool,
}

impl Cluster {
    fn perform(&mut self, action: Action) -> Event {
        match action {
            Action::WriteHold => self.has_hold = true,
            Action::ReadPoint => return Event::PointRead(example()),
            Action::RestoreMetadata(_) => self.restore.loading = vec![PLAIN, TIERED],
            Action::ReplayGroups(id) => {
                self.last_replayed = id;
                let offsets = vec![group_offset(partition(0, 0), 99)];
                return Event::GroupsReplayed { offsets, loading: self.restore.loading.clone() };
            }
            Action::StoreOffsets(requests) => {
                assert_eq!(requests, [restored_offsets(partition(5, 0), 10)]);
                self.stored_groups.insert(self.last_replayed);
            }
            Action::Advance(phase) => self.restore.phase = phase,
            Action::DescribeLoads => return Event::LoadsDescribed(all_ready()),
            Action::FinishTopics(ids) => {
                self.restore.loading.retain(|topic| !ids.contains(&topic.id))
            }
            Action::CopyRemoteLogs(logs) => {
                self.has_remote_log |= logs == [remaining_log()];
                return copied(&[]);
            }
            Action::ReleaseHold => self.has_hold = false,
            Action::End => self.has_ended = true,
            Action::ConfirmPoint | Action::ReplayTransactions | Action::Wait => {}
            other => panic!("unexpected {other:?}"),
        }
        Event::Done
    }

    fn check(&self) {
        let RestoreFacts { phase, loading, .. } = &self.restore;
        assert!(self.has_hold || loading.is_empty(), "{self:?}");
        if *phase == Phase::Records {
            assert_eq!(self.stored_groups.len(), 2);
            assert!(self.has_remote_log || loading.contains(&TIERED), "{self:?}");
        }
    }
}

proptest! {
    /// Each action may be lost, lose its response, or be the controller's last one.
    #[test]
    fn a_restore_ends_with_everything_whenever_its_controllers_die(
        faults in prop::collection::vec(0..12_u8, 0..80),
    ) {
        let mut faults = faults.into_iter();
        let mut cluster = Cluster { restore: facts(Phase::Hold, &[]), ..Cluster::default() };
        let mut procedure = new_controller();
        let mut action = Action::NextStep;
        for _ in 0..200 {
            if cluster.has_ended {
                break;
            }
            if matches!(action, Action::NextStep | Action::RetryStep) {
                action = procedure.begin_step(cluster.restore.clone());
            }
            let fault = faults.next();
            let mut event = Event::Failed(Failure::Temporary);
            if fault != Some(0) {
                event = cluster.perform(action);
            }
            action = match fault {
                Some(1) => procedure.on_event(Event::Failed(Failure::Temporary)),
                Some(2) => {
                    procedure = new_controller();
                    Action::NextStep
                }
                _ => procedure.on_event(event),
            };
            cluster.check();
        }
        prop_assert!(cluster.has_ended && cluster.has_remote_log && !cluster.has_hold);
    }
}
