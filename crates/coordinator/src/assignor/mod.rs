//! The server-side assignors: functions from members, topics and the last target assignment to the
//! next one.

pub(crate) mod sticky;
#[cfg(test)]
mod tests;
mod uniform;

use tidelog_types::{TopicId, TopicIdPartition};

use crate::modern_request::Partitions;

/// A strategy that assigns partitions to members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Assignor {
    /// Evens out the members' partition counts, and moves as few partitions as possible.
    Uniform,
    /// Gives the same partition numbers of all topics to one member.
    Range,
    /// For share groups: in each topic, every partition has a member and every member a partition.
    Simple,
}

/// The input of an assignor.
pub(crate) struct GroupSpec<'a> {
    /// The subscribed topics and their partition counts, ordered by id.
    pub(crate) topics: Vec<(TopicId, i32)>,
    /// The distinct subscriptions, each as ascending indexes into `topics`.
    pub(crate) subscriptions: Vec<Vec<usize>>,
    /// The members, in the order in which `range` serves them.
    pub(crate) members: Vec<MemberSpec<'a>>,
}

/// One member of a [`GroupSpec`].
pub(crate) struct MemberSpec<'a> {
    /// An index into the group's subscriptions.
    pub(crate) subscription: usize,
    /// The member's last target. It may overlap with others, or name deleted topics.
    pub(crate) previous: &'a Partitions,
}

impl Assignor {
    /// Returns the assignor that a consumer can request under this name.
    pub(crate) fn named(name: &str) -> Option<Assignor> {
        [Assignor::Uniform, Assignor::Range].into_iter().find(|it| it.name() == name)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Assignor::Uniform => "uniform",
            Assignor::Range => "range",
            Assignor::Simple => "simple",
        }
    }

    /// Returns each member's target, in the order of the members.
    pub(crate) fn assign(self, group: &GroupSpec<'_>) -> Vec<Partitions> {
        assert!(group.topics.is_sorted(), "the assignor's topic list is not sorted");
        match self {
            Assignor::Uniform => uniform::assign(group),
            Assignor::Range => assign_each_topic(group, |rank, members, partitions| {
                let start =
                    |rank: i32| partitions / members * rank + rank.min(partitions % members);
                start(rank)..start(rank + 1)
            }),
            Assignor::Simple => assign_each_topic(group, |rank, members, partitions| {
                (rank % partitions.max(1)..partitions).step_by(members as usize)
            }),
        }
    }
}

/// Assigns each topic by itself. `share` maps a member's rank among the topic's subscribers, their
/// number and the partition count to that member's partitions.
fn assign_each_topic<I: Iterator<Item = i32>>(
    group: &GroupSpec<'_>,
    share: impl Fn(i32, i32, i32) -> I,
) -> Vec<Partitions> {
    let topics_of = |member: &MemberSpec<'_>| group.subscriptions[member.subscription].iter();
    let mut subscribers = vec![0; group.topics.len()];
    group.members.iter().flat_map(topics_of).for_each(|topic| subscribers[*topic] += 1);
    let mut ranks = vec![0; group.topics.len()];
    let target = |member| {
        let partitions = topics_of(member).flat_map(|&topic| {
            let (topic_id, count) = group.topics[topic];
            let indexes = share(ranks[topic], subscribers[topic], count);
            ranks[topic] += 1;
            indexes.map(move |partition| TopicIdPartition { topic_id, partition })
        });
        partitions.collect()
    };
    group.members.iter().map(target).collect()
}
