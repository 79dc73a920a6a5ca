//! Tests of what a snapshot applies, and of what it holds back.

use tidelog_types::Uuid;

use super::*;
use crate::fixtures::{
    BEGAN_MS, Cluster, IN, MIRROR, OUT, error, group, listed, log, name, offsets, set_log, source,
};

/// Checks that a snapshot has only this obstacle, and whether that holds back all groups.
fn assert_held(snapshot: &Snapshot, topic: &str, obstacle: &Obstacle, holds_groups: bool) {
    assert_eq!(snapshot.obstacles, [(topic.into(), obstacle.clone())].into());
    assert_eq!(snapshot.missing_output.as_ref(), holds_groups.then_some(obstacle));
}

fn with_group(group: SourceGroup) -> SourceState {
    SourceState { groups: Ok(vec![group]), ..source() }
}

fn reading(topic: TopicIdPartition) -> GroupTopic {
    GroupTopic { group: "g".into(), topic_id: topic.topic_id }
}

#[test]
fn a_healthy_source_has_no_obstacle() {
    let expected = Snapshot {
        began_ms: BEGAN_MS,
        partitions: [(IN, log(10..100)), (OUT, log(0..200))].into(),
        ends: [(IN, Offset(100)), (OUT, Offset(200))].into(),
        groups: vec![offsets(&[(IN, 50)])],
        ..Snapshot::default()
    };
    assert_eq!(Cluster::new().snapshot(&source()), expected);
}

#[test]
fn an_offset_outside_the_sources_log_becomes_the_nearest_one() {
    for (committed, expected, is_beyond) in
        [(9, 10, false), (10, 10, false), (100, 100, false), (101, 100, true)]
    {
        let snapshot = Cluster::new().snapshot(&with_group(group(&[("in", committed)])));
        assert_eq!(snapshot.groups, [offsets(&[(IN, expected)])]);
        assert_eq!(snapshot.beyond_end.get("g"), is_beyond.then_some(&[IN].into()));
    }
}

#[test]
fn groups_and_offsets_are_sorted_and_a_denied_group_is_unknown() {
    let unsorted = group(&[("out", 1), ("other", 2), ("in", 30), ("in", 40)]);
    let first = SourceGroup { id: "a".into(), is_share_group: true, ..group(&[]) };
    let denied = SourceGroup { id: "d".into(), is_denied: true, ..group(&[]) };
    let source = SourceState { groups: Ok(vec![unsorted, denied, first]), ..source() };
    let snapshot = Cluster::new().snapshot(&source);
    let first = RestoredOffsets { group_id: "a".into(), is_share_group: true, offsets: vec![] };
    assert_eq!(snapshot.groups, [first, offsets(&[(IN, 30), (OUT, 1)])]);
    assert_eq!(snapshot.group("g"), Some(&snapshot.groups[1]));
    assert_eq!(snapshot.group("d"), None);
}

#[test]
fn a_stopped_partition_holds_all_groups_back_only_if_the_source_has_records_that_are_missing() {
    for (cause, offset, source_log, lacks_records) in [
        (StopCause::BatchTooLarge, 199, 0..200, true),
        (StopCause::BatchTooLarge, 200, 0..200, false),
        (StopCause::OldFormat, 150, 200..200, false),
        (StopCause::Truncated, 200, 0..200, true),
        (StopCause::Truncated, 100, 200..200, false),
    ] {
        let mut cluster = Cluster::new();
        cluster.stop(OUT, cause, offset);
        let mut source = source();
        set_log(&mut source, "out", 0, Ok(log(source_log)));
        let snapshot = cluster.snapshot(&source);
        let obstacle = if lacks_records {
            Obstacle::UncopiedRecords(name("out", 0))
        } else {
            Obstacle::NotCopied(name("out", 0))
        };
        assert_held(&snapshot, "out", &obstacle, lacks_records);
        assert_eq!(snapshot.partitions, [(IN, log(10..100))].into());
        assert_eq!(snapshot.ends[&OUT], Offset(200));
    }
}

#[test]
fn a_partition_without_a_copy_holds_all_groups_back_unless_it_is_empty() {
    for (topic, partition) in [("new", 0), ("out", 1)] {
        let mut source = source();
        set_log(&mut source, topic, partition, Ok(log(5..5)));
        let empty = Obstacle::NotCopied(name(topic, partition));
        assert_held(&Cluster::new().snapshot(&source), topic, &empty, false);
        set_log(&mut source, topic, partition, Ok(log(5..6)));
        let written = Obstacle::UncopiedRecords(name(topic, partition));
        assert_held(&Cluster::new().snapshot(&source), topic, &written, true);
    }
}

#[test]
fn a_recreated_topic_has_no_copy_even_before_its_leaders_stop() {
    let mut cluster = Cluster::new();
    cluster.change_topic(IN, |topic| topic.source_id = Uuid([99; 16]));
    let snapshot = cluster.snapshot(&source());
    assert_held(&snapshot, "in", &Obstacle::UncopiedRecords(name("in", 0)), true);
    assert_eq!(snapshot.groups, [offsets(&[])]);
}

#[test]
fn a_deleted_topic_holds_only_itself_back_and_a_hidden_one_all_groups() {
    for is_hidden in [false, true] {
        let mut source = source();
        source.listing.topics.remove("out");
        source.relisting.topics.remove("out");
        source.hidden.extend(is_hidden.then(|| "out".into()));
        let snapshot = Cluster::new().snapshot(&source);
        let missing = MissingTopic { mirror: MIRROR.into(), topic: "out".into(), is_hidden };
        assert_held(&snapshot, "out", &Obstacle::TopicMissing(missing.clone()), is_hidden);
        assert_eq!(snapshot.problems, [SourceProblem::TopicMissing(missing)]);
        assert_eq!(snapshot.missing_topics, [OUT.topic_id].into());
    }
}

#[test]
fn whatever_the_source_has_not_sent_holds_all_groups_back() {
    let cluster = Cluster::new();
    let mut source = source();
    set_log(&mut source, "out", 0, Err(error("down")));
    let snapshot = cluster.snapshot(&source);
    let obstacle = Obstacle::PartitionUnreadable(name("out", 0), error("down"));
    assert_held(&snapshot, "out", &obstacle, true);
    let problem = SourceProblem::PartitionUnreadable(name("out", 0), error("down"));
    assert_eq!(snapshot.problems, [problem]);

    source.listing.topics.insert("out".into(), Err(error("denied")));
    let obstacle = Obstacle::TopicUnreadable("out".into(), error("denied"));
    assert_held(&cluster.snapshot(&source), "out", &obstacle, true);

    source.groups = Err(error("slow"));
    let snapshot = cluster.snapshot(&source);
    assert_eq!(snapshot.missing_output, Some(Obstacle::GroupsUnreadable(error("slow"))));
    assert_eq!(snapshot.problems, [SourceProblem::GroupsUnreadable(error("slow"))]);
}

#[test]
fn a_topic_that_changes_while_the_offsets_are_read_holds_all_groups_back() {
    for (topic, relisted) in [
        ("out", Ok(listed("out", 2))),
        ("out", Ok(listed("recreated", 1))),
        ("out", Err(error("denied"))),
        ("new", Ok(listed("new", 1))),
    ] {
        let mut source = source();
        source.relisting.topics.insert(topic.into(), relisted);
        let obstacle = Obstacle::TopicChanged(topic.into());
        assert_held(&Cluster::new().snapshot(&source), topic, &obstacle, true);
    }
    let mut source = source();
    source.relisting.topics.insert("new".into(), Err(error("denied")));
    assert_eq!(Cluster::new().snapshot(&source).obstacles, BTreeMap::new());
}

#[test]
fn a_promoted_topic_holds_nothing_back() {
    let mut cluster = Cluster::new();
    cluster.cut_over(IN, 100);
    let topics = BTreeSet::from(["in".to_owned()]);
    let busy =
        SourceGroup { pending_topics: topics.clone(), read_topics: topics, ..group(&[("in", 50)]) };
    let mut source = with_group(busy);
    set_log(&mut source, "in", 1, Err(error("down")));
    source.relisting.topics.remove("in");
    let expected = Snapshot {
        began_ms: BEGAN_MS,
        partitions: [(OUT, log(0..200))].into(),
        ends: [(OUT, Offset(200))].into(),
        groups: vec![offsets(&[])],
        ..Snapshot::default()
    };
    assert_eq!(cluster.snapshot(&source), expected);
}

#[test]
fn a_transaction_or_a_consumer_at_the_source_holds_back_only_the_promotion_of_its_topics() {
    let cluster = Cluster::new();
    let mut source = source();
    set_log(&mut source, "in", 0, Ok(SourceLog { has_open_transaction: true, ..log(10..100) }));
    let snapshot = cluster.snapshot(&source);
    assert_held(&snapshot, "in", &Obstacle::OpenTransaction(name("in", 0)), false);

    let pending = SourceGroup { pending_topics: ["in".to_owned()].into(), ..group(&[]) };
    let snapshot = cluster.snapshot(&with_group(pending));
    assert_held(&snapshot, "in", &Obstacle::GroupInTransaction("g".into()), false);

    let reader = SourceGroup { read_topics: ["in".to_owned()].into(), ..group(&[]) };
    let snapshot = cluster.snapshot(&with_group(reader));
    let reads = Obstacle::GroupReads { group: "g".into(), topic: "in".into() };
    assert_held(&snapshot, "in", &reads, false);
    assert_eq!(snapshot.running, [reading(IN)].into());
}

#[test]
fn a_streams_group_whose_topics_are_unknown_holds_back_the_promotion_of_every_topic() {
    let streams = SourceGroup { may_read_any_topic: true, ..group(&[]) };
    let snapshot = Cluster::new().snapshot(&with_group(streams));
    let held = ["in", "out"].map(|topic| {
        (topic.into(), Obstacle::GroupMayRead { group: "g".into(), topic: topic.into() })
    });
    assert_eq!(snapshot.obstacles, held.into());
    assert_eq!(snapshot.running, [reading(IN), reading(OUT)].into());
}

#[test]
fn a_partition_below_its_minimum_isr_is_not_promoted() {
    for (in_sync, minimum, is_below) in [
        (2, Some("2"), false),
        (1, Some("2"), true),
        (3, Some("4"), false),
        (1, None, false),
        (0, None, true),
    ] {
        let mut source = source();
        let topic = source.listing.topics.get_mut("in").unwrap().as_mut().unwrap();
        topic.partitions[0].in_sync = in_sync;
        let setting = minimum.map(|value| ("min.insync.replicas".to_owned(), value.to_owned()));
        let configs = SourceConfigs { values: BTreeMap::from_iter(setting), ..Default::default() };
        let configs = [("in".into(), configs)].into();
        let snapshot = Snapshot::new(&Cluster::new().image, MIRROR, &source, &configs, 0);
        let expected = is_below.then(|| ("in".into(), Obstacle::BelowMinIsr(name("in", 0))));
        assert_eq!(snapshot.obstacles, BTreeMap::from_iter(expected));
    }
}
