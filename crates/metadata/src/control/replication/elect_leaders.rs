//! Preferred and unclean leader elections on request (KIP-183, KIP-460), and automatic leader
//! balancing.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::{BrokerId, PartitionEpoch, TopicId, TopicIdPartition};

use super::{
    damaged_replicas::DamagedReplicas,
    partition_change::{ElectionRules, diff_partition, update_leader_and_isr},
};
use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    record::{MetadataRecord, PartitionChange, PartitionRegistration},
};

/// The type of a requested leader election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Election {
    /// Elects the first assigned replica, if it is in sync.
    Preferred,
    /// Elects the replica with the best log, if the partition has no leader. That replica may lack
    /// acknowledged records. The plan only starts the election: see
    /// [`BestLogElections`](crate::BestLogElections).
    Unclean,
}

impl Controller {
    /// Plans the elections of an ElectLeaders request. Results are in request order.
    pub fn elect_leaders(
        &self,
        partitions: &[(String, i32)],
        election: Election,
    ) -> ControllerResult<Vec<Result<(), ControllerError>>> {
        let mut elected = BTreeSet::new();
        let (mut records, mut response) = (Vec::new(), Vec::new());
        for partition @ (topic, number) in partitions {
            let planned = match elected.insert(partition) {
                true => self.plan_leader(topic, *number, election),
                false => Err(ControllerError::ElectionNotNeeded),
            };
            response.push(planned.map(|change| {
                records.push(MetadataRecord::PartitionChange(change));
            }));
        }
        ControllerResult { records, response }
    }

    fn plan_leader(
        &self,
        name: &str,
        number: i32,
        election: Election,
    ) -> Result<PartitionChange, ControllerError> {
        let topic = self.image.topics().get(name);
        let found =
            topic.and_then(|topic| Some((topic.topic_id(), topic.partition(number)?.as_ref())));
        let (topic_id, state) =
            found.ok_or_else(|| ControllerError::UnknownTopic { name: name.to_owned() })?;
        let rules = self.election_rules(name);
        match election {
            Election::Preferred if state.leader == preferred(state) => {
                Err(ControllerError::ElectionNotNeeded)
            }
            Election::Preferred => self.elect_preferred((topic_id, number), state, rules),
            Election::Unclean if state.leader.is_some() => Err(ControllerError::ElectionNotNeeded),
            Election::Unclean => {
                if !state.replicas.iter().any(|id| self.image.cluster().is_active(*id)) {
                    return Err(ControllerError::NoReplicaAlive);
                }
                let mut after = state.clone();
                after.await_best_log_with_loss();
                after.last_known_elr.retain(|id| !self.image.cluster().is_being_restored(*id));
                // Always emit a change, because the response waits for the partitions that appear
                // in the plan.
                let next = PartitionEpoch(state.partition_epoch.0 + 1);
                let unchanged = PartitionChange::new(topic_id, number, next);
                Ok(diff_partition(topic_id, number, state, &after).unwrap_or(unchanged))
            }
        }
    }

    /// Returns the change that makes the preferred replica leader. Fails if it is not in sync or is
    /// replaying, or if fewer followers can reach it than the current leader.
    fn elect_preferred(
        &self,
        (topic_id, number): (TopicId, i32),
        state: &PartitionRegistration,
        rules: ElectionRules,
    ) -> Result<PartitionChange, ControllerError> {
        let preferred = preferred(state);
        let replica = TopicIdPartition { topic_id, partition: number };
        let may_lead = |id: &BrokerId| {
            state.isr.contains(id)
                && !self.reachability.replaying(*id).contains(&replica)
                && self.image.cluster().is_active(*id)
        };
        let candidates = preferred.filter(may_lead).into_iter().chain(state.leader);
        if self.reachability.best_leader(candidates, state, self.image.cluster()) != preferred {
            return Err(ControllerError::PreferredLeaderNotAvailable);
        }
        let mut after = PartitionRegistration { leader: preferred, ..state.clone() };
        update_leader_and_isr(&mut after, self.image.cluster(), rules);
        diff_partition(topic_id, number, state, &after)
            .ok_or(ControllerError::PreferredLeaderNotAvailable)
    }

    /// Plans preferred leader elections for brokers whose leader imbalance exceeds
    /// `tolerated_percent`. The imbalance is the share of a broker's preferred partitions that it
    /// doesn't lead. Damaged replicas and brokers that aren't stable are skipped. Returns the
    /// number of leaders moved, at most `moves_max`.
    pub fn balance_leaders(
        &self,
        tolerated_percent: u32,
        moves_max: usize,
        damaged: &DamagedReplicas,
        is_stable: impl Fn(BrokerId) -> bool,
    ) -> ControllerResult<usize> {
        let mut unbalanced = self.imbalanced_brokers(tolerated_percent);
        unbalanced.retain(|id| is_stable(*id));
        let unbalanced = &unbalanced;
        let topics = self.image.topics().iter().filter(|_| !unbalanced.is_empty());
        let changes = topics.flat_map(|topic| {
            let rules = self.election_rules(topic.name());
            let may_return = |number: i32, id: BrokerId| {
                let replica = TopicIdPartition { topic_id: topic.topic_id(), partition: number };
                unbalanced.contains(&id) && !damaged.is_damaged(id, replica)
            };
            let led_elsewhere = topic.partitions().filter(move |(number, state)| {
                state.leader != preferred(state)
                    && preferred(state).is_some_and(|id| may_return(*number, id))
            });
            led_elsewhere.filter_map(move |(n, state)| {
                self.elect_preferred((topic.topic_id(), n), state, rules).ok()
            })
        });
        let records: Vec<_> =
            changes.take(moves_max).map(MetadataRecord::PartitionChange).collect();
        let moved = records.len();
        ControllerResult { records, response: moved }
    }

    fn imbalanced_brokers(&self, tolerated_percent: u32) -> BTreeSet<BrokerId> {
        let mut counts: BTreeMap<BrokerId, (u64, u64)> = BTreeMap::new();
        for (_, state) in self.image.topics().iter().flat_map(|topic| topic.partitions()) {
            let (all, elsewhere) = counts.entry(state.replicas[0]).or_default();
            *all += 1;
            *elsewhere += u64::from(state.leader != preferred(state));
        }
        let is_imbalanced = |(_, (all, elsewhere)): &(BrokerId, (u64, u64))| {
            elsewhere * 100 > all * u64::from(tolerated_percent)
        };
        counts.into_iter().filter(is_imbalanced).map(|(id, _)| id).collect()
    }
}

fn preferred(state: &PartitionRegistration) -> Option<BrokerId> {
    state.replicas.first().copied()
}

#[cfg(test)]
mod tests {
    use tidelog_types::{
        BrokerId, ErrorCode, TopicIdPartition,
        replication_messages::{DamagedReplica, IsrRequest},
    };

    use super::Election;
    use crate::{
        ControllerError, DamagedReplicas,
        test_controller::{ControllerTest, topic},
    };

    #[test]
    fn a_lost_partition_gets_a_leader_only_by_a_requested_unclean_election() {
        let mut test = ControllerTest::with_brokers(1);
        test.join(2, 1, 0).expect("a valid registration");
        test.unfence(2).expect("its present registration");
        test.create(&[topic("one", 2, 1)]);
        test.fence(2).expect("its present registration");
        let lost = |test: &ControllerTest| {
            let lost = test.image.topics().lost_partitions();
            lost.map(|(topic, number)| format!("{}-{number}", topic.name())).collect::<Vec<_>>()
        };
        let elect = |test: &mut ControllerTest| {
            let wanted = [("one", 0), ("one", 1), ("one", 1), ("one", 2), ("none", 0)];
            let wanted = wanted.map(|(name, number)| (name.to_owned(), number));
            let planned = test.controller.elect_leaders(&wanted, Election::Unclean);
            let results = test.play(planned).into_iter();
            results.map(|result| result.err().map(|e| e.error_code())).collect::<Vec<_>>()
        };
        let [led, gone, unknown] = [
            ErrorCode::ElectionNotNeeded,
            ErrorCode::EligibleLeadersNotAvailable,
            ErrorCode::UnknownTopicOrPartition,
        ]
        .map(Some);
        assert_eq!(lost(&test), Vec::<String>::new(), "its broker may return");
        assert_eq!(elect(&mut test), [led, gone, led, unknown, unknown]);

        test.join(2, 2, 1).expect("the id of a broker that is gone");
        assert_eq!(lost(&test), ["one-1"]);
        test.unfence(2).expect("its present registration");
        assert_eq!(test.partition("one", 1).leader, None);
        assert_eq!(elect(&mut test), [led, None, led, unknown, unknown]);
        test.elect_among_empty_logs();
        let state = test.partition("one", 1);
        assert_eq!((state.leader, &*state.isr), (Some(BrokerId(2)), &[BrokerId(2)][..]));
        assert_eq!(lost(&test), Vec::<String>::new());
    }

    #[test]
    fn preferred_leaders_are_restored_above_the_imbalance_threshold() {
        let mut test = ControllerTest::with_brokers(1);
        test.join(2, 1, 0).expect("a valid registration");
        test.unfence(2).expect("its present registration");
        test.create(&[topic("topic", 8, 2)]);
        test.fence(2).expect("its present registration");
        test.unfence(2).expect("its present registration");
        let wanted = [("topic".to_owned(), 1)];
        let rejected = test.controller.elect_leaders(&wanted, Election::Preferred);
        assert_eq!(rejected.response, [Err(ControllerError::PreferredLeaderNotAvailable)]);
        let mut damaged = DamagedReplicas::default();
        let balanced = test.controller.balance_leaders(0, 9, &damaged, |_| true);
        assert_eq!(balanced.response, 0, "nobody is in sync");

        let epoch = |id| test.image.cluster().broker(BrokerId(id)).expect("known").broker_epoch;
        let requests = (0..8).map(|partition| IsrRequest {
            id: TopicIdPartition { topic_id: test.topic_id("topic"), partition },
            leader_epoch: test.partition("topic", partition).leader_epoch,
            partition_epoch: test.partition("topic", partition).partition_epoch,
            isr: [1, 2].map(|id| (BrokerId(id), epoch(id))).to_vec(),
        });
        let requests: Vec<_> = requests.collect();
        let planned =
            test.controller.alter_isr(BrokerId(1), epoch(1), &requests, &Default::default());
        test.play(planned).expect("its present registration");
        let planned = test.controller.elect_leaders(&wanted, Election::Preferred);
        assert_eq!(test.play(planned), [Ok(())]);
        assert_eq!(test.partition("topic", 1).leader, Some(BrokerId(2)));
        let unstable = test.controller.balance_leaders(0, 9, &damaged, |id| id != BrokerId(2));
        assert_eq!(unstable.response, 0);
        for (tolerated_percent, moves_max, moved) in [(75, 9, 0), (74, 2, 2), (25, 9, 0)] {
            let planned =
                test.controller.balance_leaders(tolerated_percent, moves_max, &damaged, |_| true);
            assert_eq!(test.play(planned), moved, "{tolerated_percent} %");
        }
        let id = TopicIdPartition { topic_id: test.topic_id("topic"), partition: 7 };
        damaged.report(BrokerId(2), &[DamagedReplica::new(id, false)]);
        for (damaged, moved) in [(damaged, 0), (DamagedReplicas::default(), 1)] {
            let planned = test.controller.balance_leaders(24, 9, &damaged, |_| true);
            assert_eq!(test.play(planned), moved, "{damaged:?}");
        }
    }
}
