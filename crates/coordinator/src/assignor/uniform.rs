//! The `uniform` assignor.
//!
//! Members keep their partitions, and each free partition goes to its least loaded subscriber. Then
//! partitions move away from the most loaded members, until none has a subscriber with at least two
//! partitions fewer than its owner.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::TopicIdPartition;

use super::GroupSpec;
use crate::modern_request::Partitions;

/// An assignment under construction. Members, topics and subscriptions are indexes.
struct AssignmentBuilder<'a> {
    group: &'a GroupSpec<'a>,
    /// Each member's partitions, by topic.
    owned: Vec<BTreeMap<usize, Vec<i32>>>,
    /// Each member's number of partitions.
    loads: Vec<usize>,
    /// The members of each subscription, as `(load, member)`.
    by_load: Vec<BTreeSet<(usize, usize)>>,
    /// The subscriptions that include each topic.
    subscriptions_of: Vec<Vec<usize>>,
}

pub(super) fn assign(group: &GroupSpec<'_>) -> Vec<Partitions> {
    let mut builder = AssignmentBuilder::new(group);
    let is_owned = builder.keep_previous();
    // Topics with few subscriptions have the fewest choices, so they go first.
    let mut topics: Vec<usize> = (0..group.topics.len()).collect();
    topics.sort_by_key(|topic| builder.subscriptions_of[*topic].len());
    for topic in topics {
        for (partition, _) in (0..).zip(&is_owned[topic]).filter(|(_, is_owned)| !**is_owned) {
            if let Some((_, member)) = builder.least_loaded(topic) {
                builder.give(member, topic, partition);
            }
        }
    }
    while builder.balance() {}
    let to_ids = |(topic, indexes): (usize, Vec<i32>)| {
        let (topic_id, _) = group.topics[topic];
        indexes.into_iter().map(move |partition| TopicIdPartition { topic_id, partition })
    };
    builder.owned.into_iter().map(|owned| owned.into_iter().flat_map(to_ids).collect()).collect()
}

impl<'a> AssignmentBuilder<'a> {
    fn new(group: &'a GroupSpec<'a>) -> AssignmentBuilder<'a> {
        let mut subscriptions_of = vec![Vec::new(); group.topics.len()];
        for (subscription, topics) in group.subscriptions.iter().enumerate() {
            topics.iter().for_each(|topic| subscriptions_of[*topic].push(subscription));
        }
        AssignmentBuilder {
            group,
            owned: vec![BTreeMap::new(); group.members.len()],
            loads: vec![0; group.members.len()],
            by_load: vec![BTreeSet::new(); group.subscriptions.len()],
            subscriptions_of,
        }
    }

    /// Leaves each member the previous partitions that it still subscribes to. Returns, by topic
    /// and partition, whether there is an owner.
    fn keep_previous(&mut self) -> Vec<Vec<bool>> {
        let GroupSpec { topics, subscriptions, members } = self.group;
        let mut is_owned: Vec<_> = topics.iter().map(|it| vec![false; it.1 as usize]).collect();
        for (member, spec) in members.iter().enumerate() {
            for id in spec.previous {
                if let Ok(topic) = topics.binary_search_by_key(&id.topic_id, |it| it.0)
                    && subscriptions[spec.subscription].binary_search(&topic).is_ok()
                    && let Some(slot @ false) = is_owned[topic].get_mut(id.partition as usize)
                {
                    *slot = true;
                    self.owned[member].entry(topic).or_default().push(id.partition);
                    self.loads[member] += 1;
                }
            }
            self.by_load[spec.subscription].insert((self.loads[member], member));
        }
        is_owned
    }

    /// Moves partitions until every member has once had none to give. Returns whether any moved.
    fn balance(&mut self) -> bool {
        let mut donors: BTreeSet<_> = self.loads.iter().copied().zip(0..).collect();
        let mut has_moved = false;
        while let Some((load, donor)) = donors.pop_last() {
            let mut takers = self.owned[donor].keys().filter_map(|&topic| {
                let (taker_load, taker) = self.least_loaded(topic)?;
                (taker_load + 1 < load).then_some((topic, taker))
            });
            let Some((topic, taker)) = takers.next() else { continue };
            donors.remove(&(self.loads[taker], taker));
            let partition = self.take(donor, topic);
            self.give(taker, topic, partition);
            donors.extend([donor, taker].map(|member| (self.loads[member], member)));
            has_moved = true;
        }
        has_moved
    }

    fn least_loaded(&self, topic: usize) -> Option<(usize, usize)> {
        let subscriptions = self.subscriptions_of[topic].iter();
        subscriptions.filter_map(|subscription| self.by_load[*subscription].first()).min().copied()
    }

    fn give(&mut self, member: usize, topic: usize, partition: i32) {
        self.owned[member].entry(topic).or_default().push(partition);
        self.set_load(member, self.loads[member] + 1);
    }

    fn take(&mut self, member: usize, topic: usize) -> i32 {
        let partitions = self.owned[member]
            .get_mut(&topic)
            .expect("a member that gives up a partition must own one of that topic");
        let partition = partitions
            .pop()
            .expect("a member that gives up a partition must own one of that topic");
        if partitions.is_empty() {
            self.owned[member].remove(&topic);
        }
        self.set_load(member, self.loads[member] - 1);
        partition
    }

    fn set_load(&mut self, member: usize, load: usize) {
        let by_load = &mut self.by_load[self.group.members[member].subscription];
        assert!(
            by_load.remove(&(self.loads[member], member)),
            "group member {member} is missing from the assignor's load index"
        );
        by_load.insert((load, member));
        self.loads[member] = load;
    }
}
