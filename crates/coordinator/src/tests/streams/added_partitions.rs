//! Tests which partitions a new coordinator counts as added for a Streams group without a commit.

use super::*;

#[test]
fn the_next_coordinator_finds_added_partitions_in_the_tasks() {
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
        // The group has no tasks while a changelog is too small or missing.
        ("in +log", "in=3 beat load log=3 beat", &[2]),
        ("in +log", "in=3 beat log=3 beat load", &[2]),
        ("in +new", "new=2 beat load", &[]),
    ] {
        let mut test = StreamsTest::new("in=2 log=2 wide=4", text);
        test.beat("a", 0, "").unwrap();
        steps.split(' ').for_each(|step| take_step(&mut test, step));
        let partitions = Some((0..9).map(|index| ("in".into(), index)).collect());
        let fetch = GroupRequest::FetchOffsets(FetchOffsets { partitions, ..fetch_all(GROUP) });
        let GroupResponse::FetchOffsets(Ok(fetched)) = test.group.call(fetch) else { panic!() };
        let added = fetched.iter().filter(|it| it.is_added).map(|it| it.partition);
        assert_eq!(Vec::from_iter(added), expected, "{text}: {steps}");
    }
}

fn take_step(test: &mut StreamsTest, step: &str) {
    match step {
        "beat" => drop(test.beat("a", 0, "").unwrap()),
        "leave" => drop(test.beat("a", LEAVE_EPOCH, "").unwrap()),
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
            test.group.log.iter().for_each(|event| test.group.shard.replay(event));
            test.alter(|_| ());
            test.group.apply_plan(test.group.shard.plan_loaded(test.group.now));
        }
        topics => test.alter(|it| it.set_topics(topics)),
    }
}
