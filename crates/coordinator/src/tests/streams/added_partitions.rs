//! Tests which partitions without an offset a Streams group reads from their start.

use tidelog_types::{TopicIdPartition, group_config::ReadFromStart};

use super::*;
use crate::request::{FetchedOffset, LogContent};

#[test]
fn the_next_coordinator_finds_added_partitions_in_the_last_assignment() {
    for (text, steps, expected) in [
        ("in", "load in=3 beat", &[2][..]),
        ("in", "in=3 load beat", &[2]),
        ("in", "in=3 beat load", &[2]),
        ("in", "in=3 compact load beat", &[2]),
        ("in", "in=3 beat in=4 beat load", &[3]),
        ("in", "leave in=3 beat load", &[]),
        ("in", "restart compact load", &[]),
        ("in", "restart compact in=3 load beat", &[2]),
        ("wide; in", "in=3 load beat", &[2]),
        ("wide in", "load in=3 beat", &[2]),
        ("wide in", "in=3 load beat", &[2]),
        ("wide in", "in=3 beat compact load", &[2]),
        ("wide in", "in=3 beat wide=5 beat compact load", &[]),
        // The group has no tasks while a changelog is too small or missing.
        ("in +log", "in=3 beat load log=3 beat", &[2]),
        ("in +log", "in=3 beat log=3 beat load", &[2]),
        ("in +log", "in=3 beat compact load log=3 beat", &[2]),
        ("in +new", "new=2 beat load", &[]),
    ] {
        let mut test = StreamsTest::new("in=2 log=2 wide=4", text);
        test.beat("a", 0, "").unwrap();
        steps.split(' ').for_each(|step| take_step(&mut test, step));
        let fetched = fetch_input(&mut test, None);
        let added = fetched.iter().filter(|it| it.needs_log_start).map(|it| it.partition);
        assert_eq!(Vec::from_iter(added), expected, "{text}: {steps}");
    }
}

#[test]
fn a_task_starts_at_zero_in_a_partition_that_its_smaller_topic_lacks_so_far() {
    for (steps, member_id, expected) in [
        ("beat", Some("a"), [None, None, Some(0), Some(0)]),
        ("commit compact load", Some("a"), [Some(7), None, Some(0), Some(0)]),
        ("beat", None, [None; 4]),
        ("opt-out", Some("a"), [None; 4]),
    ] {
        let mut test = StreamsTest::new("in=2 wide=4", "wide in");
        test.beat("a", 0, "").unwrap();
        steps.split(' ').for_each(|step| take_step(&mut test, step));
        let fetched = fetch_input(&mut test, member_id);
        let offsets = fetched.iter().map(|it| it.offset);
        assert_eq!(Vec::from_iter(offsets), expected.map(|it| it.map(Offset)), "{steps}");
        // The broker must still check that the partition doesn't exist.
        assert_eq!(fetched[2].is_unknown, steps != "opt-out", "{steps}");
    }
}

#[test]
fn a_group_that_has_committed_reads_empty_partitions_and_new_inputs_from_their_start() {
    for (steps, topic, expected) in [
        ("empty commit", "in", &[1][..]),
        ("empty commit leave compact load beat", "in", &[1]),
        ("empty leave beat", "in", &[]),
        ("commit leave beat", "in", &[]),
        ("commit leave later=2 reads:in,later beat compact load", "later", &[0, 1]),
        ("commit leave later=2 reads:later beat", "later", &[]),
        ("commit leave reads:in,old beat", "old", &[]),
    ] {
        let mut test = StreamsTest::new("in=2 old=2", "in");
        test.beat("a", 0, "").unwrap();
        steps.split(' ').for_each(|step| take_step(&mut test, step));
        let partitions = Some(vec![(topic.into(), 0), (topic.into(), 1)]);
        let fetch = GroupRequest::FetchOffsets(FetchOffsets { partitions, ..fetch_all(GROUP) });
        let GroupResponse::FetchOffsets(Ok(fetched)) = test.group.call(fetch) else { panic!() };
        let from_start = fetched.iter().filter(|it| it.needs_log_start).map(|it| it.partition);
        assert_eq!(Vec::from_iter(from_start), expected, "{steps}");
    }
}

fn fetch_input(test: &mut StreamsTest, member_id: Option<&str>) -> Vec<FetchedOffset> {
    let partitions = Some((0..4).map(|index| ("in".into(), index)).collect());
    let member_id = member_id.map(str::to_owned);
    let fetch = FetchOffsets { partitions, member_id, member_epoch: 2, ..fetch_all(GROUP) };
    let response = test.group.call(GroupRequest::FetchOffsets(fetch));
    let GroupResponse::FetchOffsets(Ok(fetched)) = response else { panic!("{response:?}") };
    fetched
}

fn take_step(test: &mut StreamsTest, step: &str) {
    if let Some(inputs) = step.strip_prefix("reads:") {
        test.topology = topology(&inputs.replace(',', " "));
        return;
    }
    match step {
        "empty" => {
            let id = TopicIdPartition { topic_id: topic_id("in"), partition: 1 };
            test.group.call(GroupRequest::ReportLogs(GROUP.into(), vec![(id, LogContent::Empty)]));
        }
        "beat" => drop(test.beat("a", 0, "").unwrap()),
        "leave" => drop(test.beat("a", LEAVE_EPOCH, "").unwrap()),
        "commit" => drop(test.group.commit(input_commit("a", 2, 0))),
        "opt-out" => test.alter(|it| it.config.consumer_read_from_start = ReadFromStart::None),
        "compact" => test.group.log = compacted(&test.group.log),
        "restart" => {
            for (id, epoch) in [("b1", 0), ("b1", STATIC_LEAVE_EPOCH), ("b2", 0)] {
                let instance_id = Some("instance".into());
                test.send(StreamsHeartbeat { instance_id, ..test.request(id, epoch, "") }).unwrap();
            }
        }
        // A broker sets the metadata only after it has loaded the log.
        "load" => {
            test.group.shard = GroupShard::new(test.group.settings.clone());
            replay_encoded(&mut test.group.shard, &test.group.log);
            test.alter(|_| ());
            test.group.apply_plan(test.group.shard.plan_loaded(test.group.now));
        }
        topics => test.alter(|it| it.set_topics(topics)),
    }
}
