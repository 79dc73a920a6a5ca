//! Tests of the first step of a promotion.

use proptest::prelude::*;
use tidelog_types::Uuid;

use super::*;
use crate::{
    cycle::ComparedGroups,
    fixtures::{Cluster, IN, MIRROR, OUT, seeded},
};

type Machine = Promotion<fn(&str) -> bool>;

/// A request, with the facts that it will get.
struct Request {
    cluster: Cluster,
    options: PromoteOptions,
    outcome: CycleOutcome,
    report: Report,
}

impl Request {
    /// A planned promotion of all topics, which are idle and copied.
    fn for_all() -> Request {
        let ends = [(IN, Offset(100)), (OUT, Offset(200))];
        let topic = |name: &str| ReportedTopic { name: name.into(), is_writable: false };
        Request {
            cluster: Cluster::new(),
            options: PromoteOptions { mirror: MIRROR.into(), ..PromoteOptions::default() },
            outcome: CycleOutcome {
                source_ends: ends.into(),
                stable_ends: ends.into(),
                readiness: ["in", "out"].map(|name| (name.into(), Readiness::Ready)).into(),
                groups: Some(ComparedGroups::default()),
                ..CycleOutcome::default()
            },
            report: Report { topics: vec![topic("in"), topic("out")], ..Report::default() },
        }
    }

    fn for_in() -> Request {
        let mut request = Request::for_all();
        request.options.pattern = Some("in".into());
        request
    }

    fn selects(&self) -> fn(&str) -> bool {
        match self.options.pattern {
            Some(_) => |topic| topic == "in",
            None => |_| true,
        }
    }

    fn start(&self) -> (Machine, Action) {
        Promotion::start(self.options.clone(), self.selects(), &self.cluster.image)
    }

    fn finish_cycle(&self, machine: &mut Machine) -> Action {
        let Request { outcome, report, .. } = self;
        let event = Event::CycleFinished { outcome, report };
        machine.on_event(event, &self.cluster.image)
    }

    /// Performs one action. Returns the next, unless the request has ended.
    fn perform(&mut self, machine: &mut Machine, action: &Action) -> Option<Action> {
        let event = match action {
            Action::AwaitCycle { finalize } => {
                self.outcome.finalized = finalize.iter().copied().collect();
                return Some(self.finish_cycle(machine));
            }
            Action::Report => Event::Reported(&self.report),
            Action::Commit(plan) => {
                if let Some(topics) = plan.topics(&self.cluster.image, self.selects()) {
                    for topic_id in topics {
                        self.cluster.promote(TopicIdPartition { topic_id, partition: 0 });
                    }
                    let is_complete = self.options.pattern.is_none();
                    self.cluster.change_mirror(|mirror| mirror.is_promoted |= is_complete);
                }
                Event::Committed
            }
            Action::Respond(_) | Action::Reject(_) => return None,
        };
        Some(machine.on_event(event, &self.cluster.image))
    }

    /// Returns all actions. `before_commit` changes the metadata after the checks.
    fn run_with(&mut self, before_commit: fn(&mut Cluster)) -> Vec<Action> {
        let (mut machine, first) = self.start();
        let mut actions = vec![first];
        loop {
            assert!(actions.len() < 10, "the request doesn't end: {actions:?}");
            let action = actions.last().unwrap();
            if matches!(action, Action::Commit(_)) {
                before_commit(&mut self.cluster);
            }
            match self.perform(&mut machine, action) {
                Some(next) => actions.push(next),
                None => return actions,
            }
        }
    }

    fn run(&mut self) -> Vec<Action> {
        self.run_with(|_| {})
    }

    fn response(&mut self) -> PromotionResponse {
        match self.run().pop() {
            Some(Action::Respond(response)) => response,
            other => panic!("no response: {other:?}"),
        }
    }

    fn promoted(&self) -> Vec<TopicId> {
        let topics = self.cluster.image.mirrors().topics();
        topics.filter(|(_, topic)| topic.promoted_ms.is_some()).map(|(id, _)| id).collect()
    }

    fn add_problem(&mut self, topic: Option<&str>) {
        let problem = ReportedProblem { topic: topic.map(str::to_owned), detail: "broken".into() };
        self.report.copy_problems.push(problem);
    }

    fn set_in_use(&mut self, topic: &str) {
        self.outcome
            .readiness
            .insert(topic.into(), Readiness::Waits(Obstacle::InUse(topic.into())));
    }
}

fn group(group: &str, topic: &str, state: OffsetState) -> ReportedGroup {
    ReportedGroup { group: group.into(), topic: topic.into(), state, offsets: "offset 1".into() }
}

fn response(topics: &[&str]) -> PromotionResponse {
    let topics = topics.iter().map(|topic| (*topic).to_owned()).collect();
    PromotionResponse { topics, ..PromotionResponse::default() }
}

fn begun(topics: &[&str]) -> Action {
    Action::Respond(PromotionResponse { has_begun: true, ..response(topics) })
}

fn commit(basis: Basis) -> Action {
    Action::Commit(PromotionPlan { mirror: MIRROR.into(), basis })
}

fn unverify(cluster: &mut Cluster, id: TopicIdPartition) {
    cluster.change_partition(id, |partition| partition.unverified_below = Some(Offset(5)));
}

#[test]
fn a_planned_promotion_checks_stores_the_group_offsets_checks_again_and_commits() {
    let mut request = Request::for_in();
    let checked =
        CheckedPartition { id: IN, source_end: Offset(100), stable_end: Some(Offset(100)) };
    let expected = [
        Action::AwaitCycle { finalize: Vec::new() },
        Action::AwaitCycle { finalize: vec![IN.topic_id] },
        Action::Report,
        commit(Basis::Planned { topics: vec![IN.topic_id], partitions: vec![checked] }),
        begun(&["in"]),
    ];
    assert_eq!(request.run(), expected);
    assert_eq!(request.promoted(), [IN.topic_id]);
}

#[test]
fn a_forced_promotion_consults_neither_the_source_nor_its_problems() {
    let mut request = Request::for_all();
    request.options.force = true;
    request.add_problem(None);
    unverify(&mut request.cluster, IN);
    assert_eq!(request.run(), [Action::Report, commit(Basis::Forced), begun(&["in", "out"])]);
    assert_eq!(request.promoted(), [IN.topic_id, OUT.topic_id]);
}

#[test]
fn a_preview_stores_no_offsets_and_commits_nothing() {
    let mut request = Request::for_in();
    request.options.validate_only = true;
    let first_cycle = Action::AwaitCycle { finalize: Vec::new() };
    let expected = [first_cycle, Action::Report, Action::Respond(response(&["in"]))];
    assert_eq!(request.run(), expected);
    request.options.force = true;
    assert_eq!(request.run(), expected[1..]);
}

#[test]
fn each_obstacle_of_a_selected_topic_stops_a_planned_promotion_and_outranks_the_later_ones() {
    use PromotionObstacle::*;
    type Change = fn(&mut Request);
    let conflict = group("g", "in", OffsetState::Conflict);
    let cases: [(Change, PromotionObstacle); 5] = [
        (
            |request| request.report.groups.push(group("g", "in", OffsetState::Conflict)),
            Conflict(conflict),
        ),
        (|request| request.outcome.groups = None, NotRead),
        (|request| request.set_in_use("in"), Topic(Obstacle::InUse("in".into()))),
        (|request| unverify(&mut request.cluster, IN), Unverified("in-0".into())),
        (|request| request.add_problem(Some("in")), Problem("broken".into())),
    ];
    let mut request = Request::for_in();
    for (change, obstacle) in cases {
        change(&mut request);
        assert_eq!(request.response().obstacle, Some(obstacle));
        assert_eq!(request.promoted(), []);
    }
}

#[test]
fn a_planned_promotion_waits_only_for_its_own_topics_and_for_problems_of_the_whole_mirror() {
    let mut request = Request::for_in();
    request.add_problem(Some("out"));
    request.set_in_use("out");
    unverify(&mut request.cluster, OUT);
    request.outcome.stable_ends.remove(&OUT);
    request.report.groups.push(group("g", "out", OffsetState::Conflict));
    assert_eq!(request.run().pop(), Some(begun(&["in"])));

    let mut request = Request::for_in();
    request.add_problem(None);
    assert_eq!(request.response().obstacle, Some(PromotionObstacle::Problem("broken".into())));
}

#[test]
fn a_topic_that_the_cycle_has_not_seen_and_one_without_a_copy_are_obstacles() {
    let mut request = Request::for_all();
    request.outcome.readiness.remove("out");
    assert_eq!(request.response().obstacle, Some(PromotionObstacle::NotRead));
    request.set_in_use("new");
    let expected = PromotionObstacle::Topic(Obstacle::InUse("new".into()));
    assert_eq!(request.response().obstacle, Some(expected));
}

#[test]
fn keep_own_offsets_accepts_a_conflict_and_the_response_names_the_groups() {
    let mut request = Request::for_in();
    request.options.keep_own_offsets = true;
    request.report.groups = vec![
        group("both", "in", OffsetState::Conflict),
        group("equal", "in", OffsetState::Equal),
        group("moved", "in", OffsetState::Moved),
        group("other", "out", OffsetState::Moved),
    ];
    let expected = PromotionResponse {
        groups: ["both", "equal", "moved"].map(str::to_owned).into(),
        moved_groups: ["both", "moved"].map(str::to_owned).into(),
        has_begun: true,
        ..response(&["in"])
    };
    assert_eq!(request.response(), expected);
}

#[test]
fn an_obstacle_or_a_timeout_in_the_second_cycle_ends_the_request() {
    let mut request = Request::for_in();
    let (mut changed, _) = request.start();
    let (mut timed_out, _) = request.start();
    request.finish_cycle(&mut changed);
    request.finish_cycle(&mut timed_out);
    request.outcome.finalized = [IN.topic_id].into();
    request.set_in_use("in");
    assert_eq!(request.finish_cycle(&mut changed), Action::Report);
    assert_eq!(timed_out.on_event(Event::TimedOut, &request.cluster.image), Action::Report);
    let in_use = PromotionObstacle::Topic(Obstacle::InUse("in".into()));
    for (mut machine, obstacle) in [(changed, in_use), (timed_out, PromotionObstacle::SourceSlow)] {
        let expected = PromotionResponse { obstacle: Some(obstacle), ..response(&["in"]) };
        assert_eq!(request.perform(&mut machine, &Action::Report), Some(Action::Respond(expected)));
    }
}

#[test]
fn a_planned_promotion_changes_nothing_if_a_topic_has_appeared_or_become_unverified() {
    let changes: [fn(&mut Cluster); 2] = [
        |cluster| cluster.add_topic("new", TopicIdPartition { topic_id: Uuid([3; 16]), ..IN }),
        |cluster| unverify(cluster, IN),
    ];
    let obstacle = Some(PromotionObstacle::TopicsChanged);
    for change in changes {
        let mut request = Request::for_all();
        let expected = PromotionResponse { obstacle: obstacle.clone(), ..response(&["in", "out"]) };
        assert_eq!(request.run_with(change).pop(), Some(Action::Respond(expected)));
        assert_eq!(request.promoted(), []);
    }
    let expected = PromotionResponse { obstacle, ..response(&["in"]) };
    assert_eq!(Request::for_in().run_with(changes[1]).pop(), Some(Action::Respond(expected)));
}

#[test]
fn a_repeated_request_needs_no_cycle_and_begins_nothing() {
    for (mut request, topics) in
        [(Request::for_in(), &["in"][..]), (Request::for_all(), &["in", "out"][..])]
    {
        request.run();
        let nothing = commit(Basis::Planned { topics: Vec::new(), partitions: Vec::new() });
        assert_eq!(request.run(), [Action::Report, nothing, Action::Respond(response(topics))]);
    }
}

#[test]
fn the_response_names_earlier_promotions_topics_only_if_no_other_is_left() {
    let mut request = Request::for_all();
    request.cluster.cut_over(IN, 100);
    request.report.topics[0].is_writable = true;
    assert_eq!(request.run().pop(), Some(begun(&["out"])));
    request.report.topics[1].is_writable = true;
    assert_eq!(request.response(), response(&["in", "out"]));
}

#[test]
fn a_mirror_without_topics_is_promoted_unless_one_appears_but_a_pattern_must_match() {
    let without_topics = |mut request: Request| {
        request.cluster.delete(IN);
        request.cluster.delete(OUT);
        request.report.topics.clear();
        request
    };
    let actions = without_topics(Request::for_all()).run();
    assert_eq!(actions[0], Action::AwaitCycle { finalize: Vec::new() });
    assert_eq!(actions.last(), Some(&begun(&[])));

    let add = |cluster: &mut Cluster| {
        cluster.add_topic("new", TopicIdPartition { topic_id: Uuid([3; 16]), ..IN })
    };
    let obstacle = Some(PromotionObstacle::TopicsChanged);
    let changed = Action::Respond(PromotionResponse { obstacle, ..response(&[]) });
    assert_eq!(without_topics(Request::for_all()).run_with(add).pop(), Some(changed));

    let rejected = Action::Reject(PromotionError::NoTopicMatches(MIRROR.into()));
    assert_eq!(without_topics(Request::for_in()).run(), [Action::Report, rejected]);
}

#[test]
fn a_deleted_mirror_is_rejected() {
    let mut request = Request::for_all();
    request.options.force = true;
    let (mut machine, first) = request.start();
    request.perform(&mut machine, &first);
    request.cluster.set_mirror(None);
    let rejected = Action::Reject(PromotionError::UnknownMirror(MIRROR.into()));
    assert_eq!(machine.on_event(Event::Committed, &request.cluster.image), rejected);
    assert_eq!(request.start().1, rejected);
}

#[test]
#[should_panic(expected = "a planned promotion lacks records")]
fn a_planned_promotion_never_commits_without_all_of_the_sources_records() {
    let mut request = Request::for_in();
    request.outcome.stable_ends.insert(IN, Offset(99));
    request.run();
}

#[test]
fn each_obstacle_and_error_has_its_sentence() {
    use PromotionObstacle::*;
    for (obstacle, text) in [
        (SourceSlow, "the source responds slowly, or not at all"),
        (Problem("broken".into()), "broken"),
        (
            Unverified("in-0".into()),
            "in-0 must be compared with the source first; run `tidelog mirror verify`",
        ),
        (Topic(Obstacle::NoSnapshot), "the source's offsets are being read again"),
        (NotRead, "the mirror has not read the source's topics and groups yet"),
        (
            Conflict(group("g", "in", OffsetState::Conflict)),
            "the group g may have consumed in both clusters, and has offset 1; to continue from \
             this cluster's offsets, add --keep-own-offsets; to continue from the source's, delete \
             its offsets in in in this cluster",
        ),
        (TopicsChanged, "the mirror's topics have just changed"),
    ] {
        assert_eq!(obstacle.to_string(), text);
    }
    let no_match = PromotionError::NoTopicMatches("m".into());
    assert_eq!(no_match.to_string(), "no topic of the mirror m matches --topics");
    assert_eq!(PromotionError::UnknownMirror("m".into()).to_string(), "there is no mirror m");
}

proptest! {
    #![proptest_config(seeded())]

    /// In each step the source may be in use, the controller may die, and a cycle may time out.
    #[test]
    fn a_planned_promotion_commits_only_after_an_idle_cycle_has_stored_the_offsets(
        steps in prop::collection::vec((0..4u8, 0..8u8), 1..40),
    ) {
        let mut request = Request::for_all();
        let (mut machine, mut action) = request.start();
        let mut is_finalized = false;
        for (activity, fault) in steps {
            let is_in_use = activity == 0;
            request.outcome = Request::for_all().outcome;
            if is_in_use {
                request.set_in_use("out");
                request.outcome.source_ends.insert(OUT, Offset(201));
            }
            let next = match &action {
                _ if fault == 0 => None,
                Action::AwaitCycle { .. } if fault == 1 => {
                    is_finalized = false;
                    Some(machine.on_event(Event::TimedOut, &request.cluster.image))
                }
                Action::AwaitCycle { finalize } => {
                    is_finalized = finalize.len() == 2 && !is_in_use;
                    request.perform(&mut machine, &action)
                }
                _ => request.perform(&mut machine, &action),
            };
            if !request.promoted().is_empty() {
                prop_assert!(is_finalized);
                break;
            }
            match next {
                Some(next) => action = next,
                None => {
                    (machine, action) = request.start();
                    is_finalized = false;
                }
            }
        }
        request.outcome = Request::for_all().outcome;
        prop_assert_eq!(request.response().obstacle, None);
        prop_assert_eq!(request.promoted(), [IN.topic_id, OUT.topic_id]);
    }
}
