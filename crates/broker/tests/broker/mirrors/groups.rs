//! Tests of groups that are deleted, keep running, or commit in both clusters.

use tidelog_protocol::kafka_protocol::messages::DeleteGroupsRequest;

use super::*;
use crate::topics::delete;

/// Starts a mirror that has copied ten records of `topic` and `other`, and the offset 4 of `group`.
fn with_group() -> (BrokerTest, MemorySource) {
    let source = MemorySource::with_topics(&["topic", "other"], &[]);
    source.change(|cluster| {
        cluster.topics.values_mut().for_each(|topic| topic.logs[0].fill(10));
        cluster.commit("group", "topic", 4);
    });
    let test = mirroring(&source);
    cycle_until(&test, "a round completes", || committed(&test, "group", "topic").0 == 4);
    (test, source)
}

/// Commits with the epoch that was fetched, as sarama does.
fn commit_as_sarama(test: &BrokerTest, offset: i64) {
    commit_here(test, "group", "topic", (offset, committed(test, "group", "topic").1));
}

#[test]
fn a_commit_with_the_fetched_epoch_is_the_groups_own_before_and_after_the_promotion() {
    let (test, source) = with_group();
    commit_as_sarama(&test, 7);
    let test = restart(test, &source);
    assert_eq!(promote_planned(&test, None, false), None);
    assert_eq!(committed(&test, "group", "topic"), (7, FIRST_EPOCH - 1));
    assert_eq!(produce(&test, "topic", batch(&["a", "b"])), (0, 10));
    commit_as_sarama(&test, 12);
    commit_here(&test, "transactional", "topic", (11, 0));
    commit_here(&test, "ahead", "topic", (99, -1));
    let test = restart(test, &source);
    let offsets = ["group", "transactional", "ahead"].map(|it| committed(&test, it, "topic").0);
    assert_eq!(offsets, [12, 11, 99]);
}

#[test]
fn an_offset_is_deleted_once_its_coordinator_at_the_source_lacks_it() {
    let (test, source) = with_group();
    wait_until("the cycle ends", || describe(&test).group_count == 1);
    source.change(|cluster| {
        cluster.groups.clear();
        cluster.unavailable.insert("group");
    });
    let test = restart(test, &source);
    let obstacle = run_cycle(&test);
    assert!(obstacle.starts_with("the source no longer shows the group group"), "{obstacle}");
    assert_eq!(committed(&test, "group", "topic").0, 4);
    source.change(|cluster| cluster.unavailable.clear());
    cycle_until(&test, "it is deleted", || committed(&test, "group", "topic").0 == -1);
}

#[test]
fn a_group_that_has_committed_in_both_clusters_needs_a_choice() {
    for keeps_own in [true, false] {
        let (test, source) = with_group();
        commit_as_sarama(&test, 5);
        source.change(|cluster| cluster.commit("group", "topic", 9));
        let obstacle = promote_planned(&test, None, false).expect("a refusal");
        let offsets = "offset 5 of topic-0 in this cluster, and offset 9 at the source";
        assert!(
            obstacle.contains(offsets) && obstacle.contains("--keep-own-offsets"),
            "{obstacle}"
        );
        if !keeps_own {
            test.call(2, &DeleteGroupsRequest::default().with_groups_names(vec![group("group")]));
        }
        assert_eq!(promote_planned(&test, None, keeps_own), None);
        assert_eq!(committed(&test, "group", "topic").0, if keeps_own { 5 } else { 9 });
    }
}

#[test]
fn a_consumer_at_the_source_blocks_only_its_topics_and_its_later_commits_are_reported() {
    let (test, source) = with_group();
    source.change(|cluster| cluster.running.insert("group"));
    assert_eq!(promote_planned(&test, Some("other"), false), None);
    let obstacle = promote_planned(&test, None, false).expect("a refusal");
    assert!(obstacle.starts_with("the group group still reads topic at the source"), "{obstacle}");
    source.change(|cluster| cluster.running.clear());
    assert_eq!(promote_planned(&test, None, false), None);
    commit_as_sarama(&test, 8);
    source.change(|cluster| cluster.commit("group", "topic", 6));
    let test = restart(test, &source);
    wait_until("the commit is reported", || problems(&test) == [MirrorProblemKind::SourceWritten]);
    let text = describe(&test).problems.remove(0).detail;
    assert!(
        text.starts_with("the group group has committed offset 6 of topic-0 only at"),
        "{text}"
    );
}

#[test]
fn a_topic_that_is_deleted_at_the_source_holds_nothing_else_back() {
    let (test, source) = with_group();
    source.change(|cluster| {
        cluster.topics.remove("other");
        cluster.log("topic").start = 5;
        cluster.commit("group", "topic", 8);
    });
    cycle_until(&test, "a round completes", || {
        (committed(&test, "group", "topic").0, offset(&test, "topic", EARLIEST)) == (8, 5)
    });
    assert!(run_cycle(&test).starts_with("topic other was deleted at the source"));
    assert_eq!((read(&test, "other", 0).len(), delete(&test, "other")), (10, 0));
    cycle_until(&test, "the problem ends", || problems(&test).is_empty());
}

#[test]
fn missing_output_holds_the_groups_back_but_neither_log_starts_nor_a_planned_promotion() {
    let (test, source) = with_group();
    source.change(|cluster| {
        cluster.create_topic("other", &[]);
        cluster.log("other").fill(1);
        cluster.log("topic").start = 6;
        cluster.commit("group", "topic", 8);
    });
    cycle_until(&test, "the log start reaches the group", || offset(&test, "topic", EARLIEST) == 4);
    run_cycle(&test);
    assert_eq!((committed(&test, "group", "topic").0, offset(&test, "topic", EARLIEST)), (4, 4));
    assert_eq!(promote_planned(&test, Some("topic"), false), None);
    assert_eq!(committed(&test, "group", "topic").0, 8);
}

#[test]
fn a_streams_group_whose_topics_are_unknown_blocks_every_topic() {
    let (test, source) = with_group();
    source.change(|cluster| {
        cluster.groups.entry("streams".to_owned()).or_default();
        cluster.running.insert("streams");
    });
    let obstacle = promote_planned(&test, Some("other"), false).expect("a refusal");
    assert!(obstacle.starts_with("the Streams group streams runs at the source"), "{obstacle}");
    source.change(|cluster| cluster.commit("streams", "topic", 1));
    assert_eq!(promote_planned(&test, Some("other"), false), None);
}

#[test]
fn a_topic_that_has_gone_back_to_the_source_is_neither_fenced_nor_to_be_produced_again() {
    let (test, source) = with_group();
    force(&test, Some("other"));
    source.change(|cluster| {
        cluster.create_topic("other", &[]);
        cluster.log("other").fill(10);
    });
    cycle_until(&test, "it is reported", || problems(&test) == [MirrorProblemKind::SourceWritten]);
    let text = describe(&test).problems.remove(0).detail;
    assert!(
        text.contains("if its application has moved back to the source, don't produce them"),
        "{text}"
    );
    assert_eq!(promote(&test, None, true, true).topics, ["topic"]);
}

#[test]
fn a_source_that_has_replaced_copied_records_holds_the_groups_back() {
    let (test, source) = with_group();
    source.change(|cluster| {
        cluster.log("other").truncate(2);
        cluster.log("other").fill(3);
    });
    assert_eq!(await_problem(&test, "other").0, TopicState::Stopped);
    source.change(|cluster| cluster.commit("group", "topic", 8));
    run_cycle(&test);
    assert_eq!(committed(&test, "group", "topic").0, 4);
}
