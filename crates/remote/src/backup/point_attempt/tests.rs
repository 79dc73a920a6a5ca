//! Tests what an attempt stores and commits, against a model of the store and of one leader.

use std::panic::catch_unwind;

use proptest::prelude::*;

use super::*;
use crate::{
    backup::examples::{EPOCH, backup, nodes, object, partition, point, topic_facts, topic_id},
    restore_point::PartitionBackup,
};

const NOW_MS: i64 = 900;

/// A cluster with the topic `a`, whose only partition node 1 leads.
#[derive(Debug)]
struct Cluster {
    facts: AttemptFacts,
    metadata: ClusterFacts,
    /// The stored points. `None` is a damaged one.
    points: BTreeMap<PointName, Option<RestorePoint>>,
    packs: PackListing,
    log_end: i64,
    has_working_leader: bool,
    /// The random part of the next point's name.
    random: u64,
}

fn name(sequence: u64, is_complete: bool) -> PointName {
    PointName { sequence, time_ms: NOW_MS, id: object(sequence), is_complete }
}

fn with_log(backup: PartitionBackup) -> RestorePoint {
    point(&[("a", &[backup])])
}

fn store_action(name: PointName, point: RestorePoint) -> Action {
    Action::StorePoint { name, bytes: point.encode(name.id), point: Arc::new(point) }
}

fn finish(name: PointName, failures: &[CopyFailure]) -> Action {
    Action::Finish(TakenPoint { name, failures: failures.iter().copied().collect() })
}

impl Cluster {
    fn new() -> Cluster {
        let topics = [(topic_id(0), topic_facts("a"))].into();
        Cluster {
            facts: AttemptFacts { epoch: SweepEpoch(3), ..AttemptFacts::default() },
            metadata: ClusterFacts { topics, ..ClusterFacts::default() },
            points: BTreeMap::new(),
            packs: PackListing { stored: [].into(), damaged: [].into() },
            log_end: 5,
            has_working_leader: true,
            random: 1,
        }
    }

    /// Returns a cluster whose first point has its log up to offset 5.
    fn with_first_point() -> Cluster {
        let mut cluster = Cluster::new();
        cluster.attempt();
        cluster
    }

    fn attempt(&mut self) -> Vec<Action> {
        self.attempt_partly(50)
    }

    /// Performs at most `limit` actions, and returns them.
    fn attempt_partly(&mut self, limit: usize) -> Vec<Action> {
        let mut attempt = PointAttempt::new(self.facts.clone());
        let mut actions = Vec::new();
        let mut event = Event::Started;
        while actions.len() < limit && !matches!(actions.last(), Some(Action::Finish(_))) {
            let action = attempt.on_event(event);
            actions.push(action.clone());
            event = self.perform(action, attempt.previous());
        }
        self.random += 1;
        actions
    }

    fn perform(&mut self, action: Action, previous: Option<&RestorePoint>) -> Event {
        match action {
            Action::ReadPrevious(name) | Action::ReadEarlier(name) => {
                return self.points[&name].clone().map_or(Event::PointDamaged, Event::PointRead);
            }
            Action::ListPoints => {
                return Event::PointsListed(self.points.keys().copied().collect());
            }
            Action::PauseLeaders => {
                let (leaders, nodes) = (nodes(&[1, 2]), nodes(&[1]));
                return Event::Paused(SharedPause { attempt: 7, time_ms: NOW_MS, leaders, nodes });
            }
            Action::CopyLogs { .. } => {
                return Event::Copied { results: self.copy_log(previous), random: self.random };
            }
            Action::ListPacks => return Event::PacksListed(self.packs.clone()),
            Action::DescribeCluster => return Event::ClusterDescribed(self.metadata.clone()),
            Action::StorePoint { name, bytes, .. } => {
                self.points.insert(name, Some(RestorePoint::decode(name.id, &bytes).unwrap()));
            }
            Action::CommitChain(chain) => self.facts.chain = chain,
            Action::ConfirmController | Action::ReportLostPack { .. } | Action::Finish(_) => {}
        }
        Event::Done
    }

    fn copy_log(&mut self, previous: Option<&RestorePoint>) -> BTreeMap<BrokerId, NodeResults> {
        if !self.has_working_leader {
            return BTreeMap::new();
        }
        let id = partition(0, 0);
        let mut results = NodeResults { cuts: [(id, EPOCH)].into(), changes: [].into() };
        let copy = backup(0..self.log_end);
        if previous.and_then(|point| point.partition(id)) != Some(&copy) {
            self.packs.stored.extend(copy.packs());
            results.changes.insert(id, copy);
        }
        [(BrokerId(1), results)].into()
    }

    fn latest(&self) -> &RestorePoint {
        self.points[&self.facts.chain.latest.unwrap()].as_ref().unwrap()
    }
}

#[test]
fn a_point_is_stored_after_its_packs_and_before_the_chain_names_it() {
    let mut cluster = Cluster::new();
    cluster.metadata.metadata = Bytes::from("records");
    let metadata = Bytes::from("records");
    let point = RestorePoint { metadata, ..with_log(backup(0..5)) };
    let expected = [
        Action::ListPoints,
        Action::PauseLeaders,
        Action::ConfirmController,
        Action::CopyLogs { attempt: 7, nodes: nodes(&[1]), previous: None },
        Action::DescribeCluster,
        store_action(name(1, true), point),
        Action::CommitChain(BackupChain::default().with_point(name(1, true))),
        finish(name(1, true), &[]),
    ];
    assert_eq!(cluster.attempt(), expected);
}

#[test]
fn a_point_extends_the_latest_one_of_the_chain() {
    let mut cluster = Cluster::with_first_point();
    cluster.log_end = 9;
    let expected = [
        Action::ReadPrevious(name(1, true)),
        Action::PauseLeaders,
        Action::ConfirmController,
        Action::CopyLogs { attempt: 7, nodes: nodes(&[1]), previous: Some(name(1, true)) },
        Action::DescribeCluster,
        store_action(name(2, true), with_log(backup(0..9))),
        Action::CommitChain(cluster.facts.chain.with_point(name(2, true))),
        finish(name(2, true), &[]),
    ];
    assert_eq!(cluster.attempt(), expected);
}

#[test]
fn a_failed_leader_makes_the_point_partial_and_its_partition_keeps_its_earlier_copy() {
    let mut cluster = Cluster::with_first_point();
    cluster.has_working_leader = false;
    assert_eq!(cluster.attempt().pop(), Some(finish(name(2, false), &[CopyFailure::LeaderFailed])));
    assert_eq!(cluster.latest(), &with_log(backup(0..5).failed(CopyFailure::LeaderFailed)));
    assert_eq!(cluster.facts.chain.complete, Some(name(1, true)));
}

#[test]
fn a_topic_that_is_being_restored_makes_no_point_partial() {
    let mut cluster = Cluster::new();
    cluster.metadata.topics.get_mut(&topic_id(0)).unwrap().is_being_restored = true;
    assert_eq!(cluster.attempt().pop(), Some(finish(name(1, true), &[])));
    assert!(cluster.latest().topics[&topic_id(0)].is_unrestored(name(1, true)));
}

#[test]
fn an_idle_cluster_reuses_its_point_within_an_epoch_unless_one_is_requested() {
    for (epoch, is_requested, sequence) in [(3, false, 1), (3, true, 2), (4, false, 2)] {
        let mut cluster = Cluster::with_first_point();
        cluster.facts.chain.current_ms = Some(1);
        cluster.facts.epoch = SweepEpoch(epoch);
        cluster.facts.is_requested = is_requested;
        let id = ObjectId { epoch: SweepEpoch(epoch), random: sequence };
        let expected = PointName { id, ..name(sequence, true) };
        assert_eq!(cluster.attempt().pop(), Some(finish(expected, &[])));
        assert_eq!(cluster.facts.chain, BackupChain::default().with_point(expected));
    }
}

#[test]
fn a_reused_partial_point_does_not_make_the_backup_current() {
    let mut cluster = Cluster::new();
    cluster.has_working_leader = false;
    cluster.attempt();
    assert_eq!(cluster.attempt().pop(), Some(finish(name(1, false), &[CopyFailure::LeaderFailed])));
    assert_eq!(cluster.facts.chain, BackupChain::default().with_point(name(1, false)));
}

#[test]
fn an_equal_point_is_not_reused_if_its_name_says_that_it_is_partial() {
    let mut cluster = Cluster::new();
    cluster.points.insert(name(0, false), Some(with_log(backup(0..5))));
    cluster.facts.chain = BackupChain::default().with_point(name(0, false));
    assert_eq!(cluster.attempt().pop(), Some(finish(name(1, true), &[])));
}

#[test]
fn inherited_packs_are_checked_once_in_each_epoch_and_after_a_verification() {
    for (has_previous, epoch, must_check_packs, expected) in [
        (true, 3, false, false),
        (true, 4, false, true),
        (true, 3, true, true),
        (false, 4, true, false),
    ] {
        let mut cluster = if has_previous { Cluster::with_first_point() } else { Cluster::new() };
        cluster.facts.epoch = SweepEpoch(epoch);
        cluster.facts.must_check_packs = must_check_packs;
        assert_eq!(cluster.attempt().contains(&Action::ListPacks), expected);
    }
}

#[test]
fn a_complete_point_names_no_pack_that_is_missing_or_damaged() {
    for is_damaged in [false, true] {
        let mut cluster = Cluster::with_first_point();
        cluster.facts.must_check_packs = true;
        if is_damaged {
            cluster.packs.damaged.insert(object(5));
        } else {
            cluster.packs.stored.clear();
        }
        let without_copy = with_log(PartitionBackup::default().failed(CopyFailure::PackLost));
        let expected = [
            Action::ReportLostPack { pack: object(5), is_damaged },
            store_action(name(2, false), without_copy),
            Action::CommitChain(cluster.facts.chain.with_point(name(2, false))),
            finish(name(2, false), &[CopyFailure::PackLost]),
        ];
        assert_eq!(cluster.attempt()[6..], expected);
    }
}

#[test]
fn after_a_damaged_point_all_is_copied_again_and_the_newest_intact_one_names_deleted_topics() {
    let mut cluster = Cluster::new();
    let with_deleted = point(&[("a", &[backup(0..5)]), ("deleted", &[backup(0..1)])]);
    cluster.points = [
        (name(1, true), Some(point(&[]))),
        (name(2, true), Some(with_deleted)),
        (name(3, true), None),
    ]
    .into();
    cluster.facts.chain = BackupChain::default().with_point(name(3, true));
    let expected = [
        Action::ReadPrevious(name(3, true)),
        Action::ListPoints,
        Action::ReadEarlier(name(3, true)),
        Action::ReadEarlier(name(2, true)),
        Action::PauseLeaders,
        Action::ConfirmController,
        Action::CopyLogs { attempt: 7, nodes: nodes(&[1]), previous: None },
    ];
    assert_eq!(cluster.attempt()[..7], expected);
    assert_eq!(cluster.latest().deleted, [("deleted".to_owned(), name(2, true))]);
}

#[test]
fn a_deleted_topic_is_listed_until_the_sweep_has_deleted_its_last_point() {
    for (is_swept, oldest_needed, is_listed) in
        [(true, 1, true), (true, 2, false), (false, 2, true)]
    {
        let mut cluster = Cluster::with_first_point();
        cluster.metadata.topics.clear();
        cluster.attempt();
        let backups = BackupChain::default().with_point(name(oldest_needed, true));
        cluster.facts.oldest_sweep_point =
            Some(KeptPoint { is_swept, backups, ..KeptPoint::default() });
        cluster.attempt();
        let expected = Vec::from_iter(is_listed.then(|| ("a".to_owned(), name(1, true))));
        assert_eq!(cluster.latest().deleted, expected);
    }
}

#[test]
fn the_next_point_continues_a_slow_upload_at_once() {
    use CopyFailure::{Behind, Changed, Offline};
    for (failures, next, is_final) in [
        (&[][..], NextPoint::AfterInterval, true),
        (&[Offline, Behind], NextPoint::AtOnce, false),
        (&[Changed], NextPoint::AfterBackoff, false),
        (&[Offline], NextPoint::AfterBackoff, true),
    ] {
        let failures = failures.iter().copied().collect();
        let taken = TakenPoint { name: name(1, false), failures };
        assert_eq!((taken.next_point(), taken.is_final()), (next, is_final), "{taken:?}");
    }
}

#[test]
fn a_point_with_a_pack_that_was_not_stored_or_a_false_name_fails_the_assertion() {
    for (is_complete, failure, stored, is_allowed) in [
        (true, None, 5, true),
        (true, None, 6, false),
        (true, Some(CopyFailure::Loading), 5, true),
        (true, Some(CopyFailure::Behind), 5, false),
        (false, Some(CopyFailure::Behind), 5, true),
    ] {
        let checked = catch_unwind(|| {
            let point = with_log(PartitionBackup { failure, ..backup(0..5) });
            assert_restorable(name(1, is_complete), &point, &[object(stored)].into());
        });
        assert_eq!(checked.is_ok(), is_allowed, "{is_complete} {failure:?} {stored}");
    }
}

#[test]
#[should_panic(expected = "which is not stored")]
fn the_commit_of_a_point_that_was_not_stored_fails_the_assertion() {
    let mut attempt = PointAttempt::new(AttemptFacts::default());
    let taken = TakenPoint { name: name(1, true), failures: [].into() };
    attempt.state = AttemptState::Committing { taken };
    attempt.check_invariants();
}

#[test]
#[should_panic(expected = "cuts from outside")]
fn the_results_of_a_node_that_was_not_paused_fail_the_assertion() {
    let pause = SharedPause { attempt: 7, time_ms: 0, leaders: nodes(&[1, 2]), nodes: nodes(&[1]) };
    let copied = [(BrokerId(2), NodeResults::default())].into();
    PointAttempt::new(AttemptFacts::default()).on_copied(pause, copied, 0);
}

proptest! {
    /// Between two attempts the log may grow, and each controller may die after any action.
    #[test]
    fn every_stored_point_names_only_stored_packs_whenever_controllers_die(
        attempts in prop::collection::vec((1..12_usize, 0..3_i64, any::<[bool; 3]>()), 1..20),
    ) {
        let mut cluster = Cluster::new();
        for (actions, records, [has_working_leader, is_requested, must_check_packs]) in attempts {
            cluster.log_end += records;
            cluster.has_working_leader = has_working_leader;
            cluster.facts.is_requested = is_requested;
            cluster.facts.must_check_packs = must_check_packs;
            if let Some(Action::Finish(taken)) = cluster.attempt_partly(actions).pop() {
                prop_assert_eq!(taken.name.is_complete, has_working_leader);
                prop_assert_eq!(Some(taken.name), cluster.facts.chain.latest);
                let is_current = cluster.latest() == &with_log(backup(0..cluster.log_end));
                prop_assert_eq!(is_current, has_working_leader);
            }
            let BackupChain { latest, complete, .. } = cluster.facts.chain;
            for name in latest.iter().chain(&complete) {
                prop_assert!(cluster.points.contains_key(name));
            }
            for point in cluster.points.values().flatten() {
                prop_assert!(point.packs().is_subset(&cluster.packs.stored));
            }
        }
    }
}
