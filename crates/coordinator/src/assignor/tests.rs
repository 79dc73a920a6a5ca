//! Tests of the assignors' balance, stickiness and coverage.

use proptest::prelude::*;
use tidelog_types::Uuid;

use super::*;

/// Runs an assignor. A member is its subscription, as a bit for each topic, and its last target.
fn assign(assignor: Assignor, counts: &[i32], members: &[(u8, Partitions)]) -> Vec<Partitions> {
    let topics = |bits: u8| (0..counts.len()).filter(|topic| bits >> topic & 1 == 1).collect();
    let members = members.iter();
    assignor.assign(&GroupSpec {
        topics: (0..).zip(counts).map(|(topic, count)| (Uuid([topic; 16]), *count)).collect(),
        subscriptions: (0..8).map(topics).collect(),
        members: members
            .map(|it| MemberSpec { subscription: it.0.into(), previous: &it.1 })
            .collect(),
    })
}

fn of_first_topic(indexes: &[i32]) -> Partitions {
    indexes.iter().map(|&partition| TopicIdPartition { topic_id: Uuid::ZERO, partition }).collect()
}

#[test]
fn range_and_simple_assign_each_topic_by_partition_number() {
    type Targets<'a> = &'a [&'a [i32]];
    let cases: [(Assignor, &[i32], Targets<'_>); 4] = [
        (Assignor::Range, &[3, 3], &[&[0, 1, 0, 1], &[2, 2]]),
        (Assignor::Range, &[1], &[&[0], &[]]),
        (Assignor::Simple, &[3], &[&[0, 2], &[1]]),
        (Assignor::Simple, &[2], &[&[0], &[1], &[0]]),
    ];
    for (assignor, counts, expected) in cases {
        let targets = assign(assignor, counts, &vec![(7, Partitions::new()); expected.len()]);
        let numbers = targets.iter().map(|it| it.iter().map(|id| id.partition).collect());
        assert_eq!(numbers.collect::<Vec<Vec<i32>>>(), expected, "{assignor:?} {counts:?}");
    }
}

#[test]
fn a_balanced_assignment_stays_whichever_member_has_the_extra_partition() {
    for previous in [[&[0, 1][..], &[2]], [&[0], &[1, 2]]] {
        let previous = previous.map(of_first_topic);
        assert_eq!(assign(Assignor::Uniform, &[3], &previous.clone().map(|it| (1, it))), previous);
    }
}

#[test]
fn a_new_member_takes_only_its_share_and_nothing_else_moves() {
    let mut members = Vec::new();
    for count in 1..20 {
        members.push((7, Partitions::new()));
        let targets = assign(Assignor::Uniform, &[50, 7, 13], &members);
        let gained = targets.iter().zip(&members).map(|(new, (_, old))| (new - old).len());
        assert_eq!(gained.sum::<usize>(), 70 / count);
        members = targets.into_iter().map(|target| (7, target)).collect();
    }
}

proptest! {
    #[test]
    fn uniform_gives_each_partition_to_one_subscriber_that_is_not_overloaded(
        counts in prop::collection::vec(1..12, 3),
        members in prop::collection::vec((0..8_u8, prop::collection::vec(-1..14, 0..9)), 0..7),
    ) {
        let members: Vec<_> = members.iter().map(|it| (it.0, of_first_topic(&it.1))).collect();
        let targets = assign(Assignor::Uniform, &counts, &members);
        for (topic, count) in (0..).zip(counts) {
            let subscribers = members.iter().zip(&targets).filter(|it| it.0.0 >> topic & 1 == 1);
            let least = subscribers.clone().map(|(_, target)| target.len()).min();
            for partition in -1..14 {
                let id = TopicIdPartition { topic_id: Uuid([topic; 16]), partition };
                let expected = usize::from(least.is_some() && (0..count).contains(&partition));
                prop_assert_eq!(targets.iter().filter(|it| it.contains(&id)).count(), expected);
                let owners = subscribers.clone().filter(|(_, target)| target.contains(&id));
                let balanced = owners.filter(|it| Some(it.1.len() - 1) <= least);
                prop_assert_eq!(balanced.count(), expected);
            }
        }
    }
}
