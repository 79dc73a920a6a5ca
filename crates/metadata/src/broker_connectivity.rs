//! The connectivity between brokers, and the replicas that can't take over yet, as reported in
//! heartbeats.
//!
//! Only the active controller has this view, and no record stores it. It ranks the candidates of an
//! election but never makes a replica eligible, so a wrong view can't lose a record.

use std::{cmp::Reverse, collections::BTreeMap};

use tidelog_types::{BrokerId, TopicIdPartition, replication_messages::BrokenLinks};

use crate::{image::ClusterImage, record::PartitionRegistration};

/// The last report of each broker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reachability {
    reports: BTreeMap<BrokerId, BrokenLinks>,
    replaying: BTreeMap<BrokerId, Vec<TopicIdPartition>>,
}

impl Reachability {
    /// Replaces a broker's report.
    pub fn report(&mut self, broker_id: BrokerId, links: BrokenLinks) {
        self.reports.insert(broker_id, links);
    }

    /// Replaces the list of the replicas that a broker's coordinators are still replaying.
    pub fn report_replaying(&mut self, broker_id: BrokerId, replicas: Vec<TopicIdPartition>) {
        self.replaying.insert(broker_id, replicas);
    }

    /// Returns the replicas whose groups or transactions would wait if this broker led them now.
    pub(crate) fn replaying(&self, broker_id: BrokerId) -> &[TopicIdPartition] {
        self.replaying.get(&broker_id).map_or(&[], Vec::as_slice)
    }

    /// Discards the report of a broker that may never send another.
    pub fn remove_report(&mut self, broker_id: BrokerId) {
        self.reports.remove(&broker_id);
        self.replaying.remove(&broker_id);
    }

    /// Returns whether every unfenced broker except the controller's own has sent a heartbeat to
    /// this controller.
    #[must_use]
    pub fn is_complete(&self, controller: BrokerId, cluster: &ClusterImage) -> bool {
        let mut unfenced = cluster.alive().map(|broker| broker.broker_id);
        unfenced.all(|id| id == controller || self.reports.contains_key(&id))
    }

    /// Whether `from` can connect to `to`: true unless one of the two reports otherwise.
    #[must_use]
    pub fn reaches(&self, from: BrokerId, to: BrokerId) -> bool {
        !self.links(from).is_some_and(|links| links.outbound.contains(&to))
            && !self.links(to).is_some_and(|links| links.inbound.contains(&from))
    }

    /// Returns the number of a partition's active replicas that could fetch from `leader`,
    /// including the leader itself.
    #[must_use]
    pub fn reached_by(
        &self,
        leader: BrokerId,
        state: &PartitionRegistration,
        cluster: &ClusterImage,
    ) -> usize {
        let follows =
            |id: BrokerId| id == leader || cluster.is_active(id) && self.reaches(id, leader);
        state.replicas.iter().filter(|id| follows(**id)).count()
    }

    /// Returns the candidate that the most replicas can reach. The first one wins a tie.
    #[must_use]
    pub fn best_leader(
        &self,
        candidates: impl Iterator<Item = BrokerId>,
        state: &PartitionRegistration,
        cluster: &ClusterImage,
    ) -> Option<BrokerId> {
        candidates.min_by_key(|id| Reverse(self.reached_by(*id, state, cluster)))
    }

    /// The voter that should be the controller instead: it has two-way links to strictly more
    /// brokers, among them the present controller and a majority of the voters.
    ///
    /// Fenced brokers count, because a broken link to the controller may be why they are fenced.
    #[must_use]
    pub fn better_controller(
        &self,
        controller: BrokerId,
        voters: &[BrokerId],
        cluster: &ClusterImage,
    ) -> Option<BrokerId> {
        let linked = |id: BrokerId, others: &mut dyn Iterator<Item = BrokerId>| {
            let links = self.links(id)?;
            Some(others.filter(|other| !links.is_broken(*other)).count())
        };
        let reach = |id| linked(id, &mut cluster.brokers().map(|broker| broker.broker_id));
        let own = reach(controller)?;
        let can_take_over = |id: &BrokerId| {
            cluster.is_active(*id)
                && self.reaches(controller, *id)
                && self.reaches(*id, controller)
                && linked(*id, &mut voters.iter().copied()) > Some(voters.len() / 2)
        };
        let better =
            voters.iter().copied().filter(can_take_over).filter(|id| reach(*id) > Some(own));
        better.min_by_key(|id| Reverse(reach(*id)))
    }

    fn links(&self, broker_id: BrokerId) -> Option<&BrokenLinks> {
        self.reports.get(&broker_id)
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{LeaderEpoch, PartitionEpoch};

    use super::*;
    use crate::{
        ControllerError, ControllerResult, CreateTopic, DamagedReplicas, Election, MetadataRecord,
        MoveScope, Reassignment, ReplicaAssignment, record::PartitionChange,
        test_controller::ControllerTest,
    };

    /// A list of one-way link failures: the first broker of each pair can't connect to the second.
    type LinkFailures = [(i32, i32)];

    /// Builds the view in which each of brokers 1 to `brokers` reports its side of the link
    /// failures.
    fn view(brokers: i32, failures: &LinkFailures) -> Reachability {
        let mut view = Reachability::default();
        for id in 1..=brokers {
            let outbound = failures.iter().filter(|link| link.0 == id).map(|link| BrokerId(link.1));
            let inbound = failures.iter().filter(|link| link.1 == id).map(|link| BrokerId(link.0));
            let links = BrokenLinks { outbound: outbound.collect(), inbound: inbound.collect() };
            view.report(BrokerId(id), links);
        }
        view
    }

    /// Returns every combination of one-way link failures among three brokers.
    fn failure_combinations([a, b, c]: [i32; 3]) -> impl Iterator<Item = Vec<(i32, i32)>> {
        let links = [(a, b), (b, a), (a, c), (c, a), (b, c), (c, b)];
        (0..64).map(move |bits| (0..6).filter(|n| bits >> n & 1 == 1).map(|n| links[n]).collect())
    }

    /// Builds a cluster of five brokers with the given link failures, and one partition on
    /// `replicas`.
    fn partition_on(replicas: &[i32], failures: &LinkFailures) -> ControllerTest {
        let mut test = ControllerTest::with_brokers(5);
        *test.controller.reachability_mut() = view(5, failures);
        let broker_ids = replicas.iter().copied().map(BrokerId).collect();
        let assignments = vec![ReplicaAssignment { partition: 0, broker_ids }];
        test.create(&[CreateTopic { assignments, ..CreateTopic::with_defaults("topic") }]);
        test
    }

    fn leader(test: &ControllerTest) -> i32 {
        test.partition("topic", 0).leader.expect("a leader").0
    }

    #[test]
    fn one_side_of_a_link_is_enough_to_report_it() {
        for forgotten in [1, 2] {
            let mut view = view(2, &[(1, 2)]);
            view.remove_report(BrokerId(forgotten));
            let (one, two) = (BrokerId(1), BrokerId(2));
            assert_eq!([view.reaches(one, two), view.reaches(two, one)], [false, true]);
        }
    }

    #[test]
    fn the_replica_that_most_followers_reach_is_elected_under_any_link_failures() {
        for failures in failure_combinations([2, 3, 4]) {
            let blocked = |id: &i32| failures.iter().filter(|link| link.1 == *id).count();
            let expected = [2, 3, 4].into_iter().min_by_key(blocked);
            let mut test = partition_on(&[5, 2, 3, 4], &failures);
            test.fence(5).expect("its present registration");
            assert_eq!(Some(leader(&test)), expected, "{failures:?}");
        }
    }

    #[test]
    fn a_preferred_leader_election_waits_until_followers_reach_that_leader() {
        let mut test = partition_on(&[2, 3, 4], &[(4, 2)]);
        let topic_id = test.topic_id("topic");
        let unchanged = PartitionChange::new(topic_id, 0, PartitionEpoch(1));
        let (leader_epoch, elected) = (Some(LeaderEpoch(1)), Some(Some(BrokerId(3))));
        let change = PartitionChange { leader_epoch, leader: elected, ..unchanged };
        let records = vec![MetadataRecord::PartitionChange(change)];
        test.play(ControllerResult { records, response: () });
        let (wanted, damaged) = ([("topic".to_owned(), 0)], DamagedReplicas::default());
        let rejected = test.controller.elect_leaders(&wanted, Election::Preferred).response;
        assert_eq!(rejected, [Err(ControllerError::PreferredLeaderNotAvailable)]);
        assert_eq!(test.controller.balance_leaders(0, 9, &damaged, |_| true).records, []);
        *test.controller.reachability_mut() = view(5, &[]);
        let planned = test.controller.balance_leaders(0, 9, &damaged, |_| true);
        assert_eq!((test.play(planned), leader(&test)), (1, 2));
    }

    #[test]
    fn the_controller_hands_over_once_and_only_to_reach_more_brokers() {
        let test = ControllerTest::with_brokers(3);
        let (cluster, voters) = (test.image.cluster(), [1, 2, 3].map(BrokerId));
        for failures in failure_combinations([1, 2, 3]) {
            let view = view(3, &failures);
            let has_broken_link = |id| failures.iter().any(|link| link.0 == id || link.1 == id);
            let expected =
                [2, 3].into_iter().find(|id| has_broken_link(1) && !has_broken_link(*id));
            let successor = view.better_controller(BrokerId(1), &voters, cluster);
            assert_eq!(successor, expected.map(BrokerId), "{failures:?}");
            let next = successor.and_then(|id| view.better_controller(id, &voters, cluster));
            assert_eq!(next, None, "{failures:?}");
        }
    }

    #[test]
    fn a_voter_that_has_not_reported_its_links_does_not_become_the_controller() {
        let test = ControllerTest::with_brokers(3);
        let mut view = view(3, &[(1, 3)]);
        view.remove_report(BrokerId(2));
        let voters = [1, 2, 3].map(BrokerId);
        assert_eq!(view.better_controller(BrokerId(1), &voters, test.image.cluster()), None);
    }

    #[test]
    fn a_replaying_replica_leads_only_if_no_other_can() {
        for fences_all in [false, true] {
            let mut test = partition_on(&[2, 3, 4], &[]);
            let replica = TopicIdPartition { topic_id: test.topic_id("topic"), partition: 0 };
            test.controller.reachability_mut().report_replaying(BrokerId(3), vec![replica]);
            test.fence(2).expect("its present registration");
            assert_eq!(leader(&test), 4);
            if fences_all {
                test.fence(4).expect("its present registration");
            } else {
                let next = PartitionEpoch(test.partition("topic", 0).partition_epoch.0 + 1);
                let replicas = Some([3, 4, 2].map(BrokerId).to_vec());
                let change =
                    PartitionChange { replicas, ..PartitionChange::new(replica.topic_id, 0, next) };
                let records = vec![MetadataRecord::PartitionChange(change)];
                test.play(ControllerResult { records, response: () });
                let damaged = DamagedReplicas::default();
                assert_eq!(test.controller.balance_leaders(0, 9, &damaged, |_| true).records, []);
                test.controller.reachability_mut().report_replaying(BrokerId(3), Vec::new());
                let planned = test.controller.balance_leaders(0, 9, &damaged, |_| true);
                test.play(planned);
            }
            assert_eq!(leader(&test), 3);
        }
    }

    #[test]
    fn a_move_keeps_its_leader_until_a_final_replica_has_replayed_or_that_leader_fails() {
        const TOPIC: &str = "__consumer_offsets";
        for leader_fails in [false, true] {
            let mut test = ControllerTest::with_brokers(3);
            let broker_ids = [1, 2].map(BrokerId).to_vec();
            let assignments = vec![ReplicaAssignment { partition: 0, broker_ids }];
            let defaults = CreateTopic::with_defaults(TOPIC);
            test.create(&[CreateTopic { assignments, is_internal: true, ..defaults }]);
            let topic_id = test.topic_id(TOPIC);
            let replays = |test: &mut ControllerTest, id, partition| {
                let replicas = vec![TopicIdPartition { topic_id, partition }];
                test.controller.reachability_mut().report_replaying(BrokerId(id), replicas);
            };
            [2, 3].into_iter().for_each(|id| replays(&mut test, id, 0));
            let replicas = Some([2, 3].map(BrokerId).to_vec());
            let request = Reassignment { topic: TOPIC.into(), partition: 0, replicas };
            let planned = test.controller.alter_reassignments(&[request], true);
            assert_eq!(test.play(planned), [Ok(())]);
            let caught_up = PartitionChange {
                isr: Some([1, 2, 3].map(BrokerId).to_vec()),
                ..PartitionChange::new(topic_id, 0, PartitionEpoch(2))
            };
            let records = vec![MetadataRecord::PartitionChange(caught_up)];
            test.play(ControllerResult { records, response: () });
            assert_eq!(test.controller.finish_waiting_moves(MoveScope::InternalTopics), []);
            if leader_fails {
                test.fence(1).expect("its present registration");
            } else {
                replays(&mut test, 3, 1);
                let records = test.controller.finish_waiting_moves(MoveScope::InternalTopics);
                test.play(ControllerResult { records, response: () });
            }
            let (state, expected) = (test.partition(TOPIC, 0), if leader_fails { 2 } else { 3 });
            assert_eq!((state.leader, state.is_reassigning()), (Some(BrokerId(expected)), false));
        }
    }
}
