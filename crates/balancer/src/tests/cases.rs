//! Small clusters with known plans.

use tidelog_types::BrokerId;

use super::{GIB, applied, brokers, bytes, copied_bytes, counts, gap, leaders, partition, stop};
use crate::{Goal, Layout, Placement, Plan, SkipReason, plan};

/// Builds a layout of one topic. A partition is its replicas' digits, then `:` and its size in GiB
/// if that isn't 1: `"123 231:5"`.
fn layout(racks: &str, partitions: &str) -> Layout {
    let parse = |(text, index): (&str, i32)| {
        let (replicas, size) = text.split_once(':').unwrap_or((text, "1"));
        let replicas = replicas.bytes().map(|digit| BrokerId((digit - b'0').into())).collect();
        partition("t", index, replicas, size.parse::<u64>().expect("a size") * GIB)
    };
    let partitions = partitions.split_whitespace().zip(0..).map(parse).collect();
    Layout { brokers: brokers(racks), partitions }
}

/// Returns each partition's replicas after the plan, as sorted digits.
fn replica_sets(layout: &Layout, plan: &Plan) -> String {
    let sets = applied(layout, plan).partitions.into_iter().map(|mut partition| {
        partition.replicas.sort();
        partition.replicas.iter().map(BrokerId::to_string).collect::<String>()
    });
    sets.collect::<Vec<_>>().join(" ")
}

/// Changes a layout. Each word is a letter and a digit: `d1` drains broker 1, `c1` cordons it, `s1`
/// stops it, `f1` fills its disk, `r1` sets the replication factor, and `p1` pins partition 1.
fn change(layout: &mut Layout, changes: &str) {
    for word in changes.split_whitespace() {
        let number = word.as_bytes()[1] - b'0';
        let position = usize::from(number);
        match word.as_bytes()[0] {
            b'd' => layout.brokers[position - 1].placement = Placement::Draining,
            b'c' => layout.brokers[position - 1].placement = Placement::Cordoned,
            b'f' => layout.brokers[position - 1].free_bytes = Some(GIB),
            b's' => stop(layout, BrokerId(number.into())),
            b'r' => layout.partitions.iter_mut().for_each(|it| it.replication_factor = position),
            b'p' => layout.partitions[position].is_movable = false,
            _ => panic!("{word} is no change"),
        }
    }
}

#[test]
fn required_moves_drain_brokers_and_change_factors() {
    use SkipReason::{LastInSyncReplica, NoLeader, NoSpace, RackDown, TooFewBrokers};
    for (racks, partitions, changes, expected, skipped) in [
        ("----", "123 123", "", "123 123", None),
        ("----", "123", "d1", "234", None),
        ("----", "123", "d1 s1", "234", None),
        ("abcab", "123", "d2", "135", None),
        ("---", "1 2 2", "d1", "3 2 2", None),
        ("---", "1 2 2", "d1 c3", "2 2 2", None),
        ("---", "1 2 2", "d1 s3", "2 2 2", None),
        ("---", "1 2 2", "d1 f3", "2 2 2", None),
        ("---", "1", "d1 p0", "1", None),
        ("---", "1", "d1 s1", "1", Some(NoLeader)),
        ("---", "123", "d1", "123", Some(TooFewBrokers)),
        ("----", "123", "d1 f4", "123", Some(NoSpace)),
        ("----", "123", "d1 d2 s2", "134", Some(TooFewBrokers)),
        ("aabc", "1", "r3", "134", None),
        ("--", "1", "r3", "1", Some(TooFewBrokers)),
        ("aab", "123 1", "r2 p1", "23 1", None),
        ("---", "123", "r2 d2", "13", None),
        ("---", "123 3", "r1 s1 s2", "3 3", None),
        ("---", "123", "r2 d1 s2 s3", "123", Some(LastInSyncReplica)),
        ("aabbcc", "135", "d5 s6", "135", Some(RackDown)),
        ("aabbcc", "135", "d5 s5 d6 s6", "123", None),
        ("aabbcc", "135", "d5 c6 s6", "123", None),
        ("aabbcc", "135", "d1 s5 s6", "235", None),
        ("aabbc", "124", "d2 s2 s5", "134", None),
        ("aabbc", "124", "d2 s5", "124", Some(RackDown)),
        ("aaabc", "124", "d4 s4 s5", "124", Some(RackDown)),
        ("aabc", "13", "r3 s4", "13", Some(RackDown)),
        ("aabcd", "13", "r3 s4", "135", None),
        ("aabc", "1234 1", "r3 s4 p1", "234 1", None),
        ("aa", "129", "r2", "12", None),
        ("--", "19", "r1", "1", None), // broker 9 is not registered
    ] {
        let mut layout = layout(racks, partitions);
        layout.partitions.iter_mut().for_each(|it| it.isr.retain(|id| id.0 != 9));
        change(&mut layout, changes);
        let plan = plan(&layout, Goal::Required);
        let reason = plan.skipped.first().map(|skipped| skipped.reason);
        let outcome = (replica_sets(&layout, &plan), reason);
        assert_eq!(outcome, (expected.to_owned(), skipped), "{racks}, {partitions}, {changes}");
    }
}

#[test]
fn balancing_copies_only_what_evens_out_racks_counts_or_bytes() {
    for (racks, partitions, changes, expected_bytes, copied) in [
        ("", "", "", vec![], 0),
        ("---", "123 123 123", "", vec![3, 3, 3], 0),
        ("----", "123 231 312 123", "", vec![3, 3, 3, 3], 3),
        ("---", "1 1 1 1", "c3", vec![2, 2, 0], 2),
        ("---", "1 1 1 1", "s3", vec![2, 2, 0], 2),
        ("---", "1 1 1 1", "f3", vec![2, 2, 0], 2),
        ("--", "1 1 1 1", "p0 p1 p2", vec![3, 1], 1),
        ("---", "12 12 12", "s2", vec![3, 3, 0], 0),
        ("aab", "12 12", "", vec![1, 1, 2], 2),
        ("abcc", "123 123 123 123", "", vec![4, 4, 2, 2], 2),
        ("--", "1:9 1:9 2 2", "", vec![10, 10], 10),
        ("--", "1:9 1:9 1:0 2:0 2:0", "", vec![9, 9], 9),
        ("--", "1:9 1:9 2 2", "c1", vec![18, 2], 0),
        ("--", "1:100 1 1 2 2 2", "", vec![102, 3], 0),
        ("--", "1:21 1:21 2:20 2:20", "", vec![42, 40], 0),
        ("--", "1:50 1:0 1:0 1:0 2:25 2:25", "", vec![50, 50], 0),
    ] {
        let mut layout = layout(racks, partitions);
        change(&mut layout, changes);
        let plan = plan(&layout, Goal::Balanced);
        let outcome = (bytes(&applied(&layout, &plan)), copied_bytes(&plan));
        let expected = (expected_bytes.iter().map(|size| size * GIB).collect(), copied * GIB);
        assert_eq!(outcome, expected, "{racks}, {partitions}, {changes}");
    }
}

#[test]
fn preferred_leaders_become_even() {
    for (partitions, changes, goal, expected) in [
        ("123 123 123", "", Goal::Balanced, [1, 1, 1]),
        ("123 123 123", "", Goal::Required, [3, 0, 0]),
        ("1 1 1", "r3", Goal::Required, [1, 1, 1]),
        ("12 12 23", "c2 c3", Goal::Balanced, [1, 1, 1]), // broker 3 gets one only through broker 2
    ] {
        let mut layout = layout("---", partitions);
        change(&mut layout, changes);
        assert_eq!(leaders(&applied(&layout, &plan(&layout, goal))), expected, "{partitions}");
    }
}

#[test]
fn a_new_broker_gets_its_share_of_each_topic() {
    let mut layout = Layout { brokers: brokers("----"), partitions: Vec::new() };
    for (topic, index) in ["a", "b", "c"].into_iter().flat_map(|t| (0..12).map(move |n| (t, n))) {
        let replicas = (0..3).map(|position| BrokerId((index + position) % 3 + 1)).collect();
        layout.partitions.push(partition(topic, index, replicas, 0));
    }
    let after = applied(&layout, &plan(&layout, Goal::Balanced));
    for partitions in after.partitions.chunks(12) {
        let topic = Layout { brokers: brokers("----"), partitions: partitions.to_vec() };
        let (counts, leaders) = (counts(&topic), leaders(&topic));
        assert!(gap(&counts) <= 2 && gap(&leaders) <= 2, "{counts:?}, {leaders:?}");
    }
}

#[test]
fn a_replica_that_is_in_sync_but_not_in_the_target_is_kept_instead_of_a_new_copy() {
    let mut layout = layout("---", "1 3 3");
    layout.partitions[0].replicas.clear();
    (layout.partitions[0].isr, layout.partitions[0].leader) =
        (vec![BrokerId(3)], Some(BrokerId(3)));
    let plan = plan(&layout, Goal::Required);
    assert_eq!((replica_sets(&layout, &plan).as_str(), copied_bytes(&plan)), ("3 3 3", 0));
}

#[test]
fn balancing_does_not_return_to_a_lagging_replica_that_a_lower_factor_has_dropped() {
    let mut layout = layout("--", "12 1 1");
    layout.partitions[0].isr.truncate(1);
    change(&mut layout, "r1 p1 p2");
    assert_eq!(replica_sets(&layout, &plan(&layout, Goal::Balanced)), "1 1 1");
}
