//! The validation of requests and topologies, and the topics that follow from a topology.

use StreamsStatusCode::*;

use super::*;

type Change = fn(&mut StreamsHeartbeat);

fn first_subtopology(request: &mut StreamsHeartbeat) -> &mut Subtopology {
    &mut request.topology.as_mut().unwrap().subtopologies[0]
}

#[test]
fn internal_topics_get_their_partition_counts_from_the_sources() {
    for (text, created, task_count) in [
        ("two three +c", "c=3", 3),
        ("<s +c; <r >s; two >r", "c=2 r=2 s=2", 6),
        ("two >r; <r=5 +c", "c=5 r=5", 7),
        ("two >r; three <r join +c", "c=3 r=3", 5),
        ("two >r; three >s; <r <s join", "r=3 s=3", 8),
        ("two >r; three >s; <r=1 <s join", "r=1 s=1", 6),
        ("two <r >r", "r=2", 2),
        ("two >r; three >r; <r", "r=2", 7),
        ("two >r >s >t; <r <s join; <t=4", "r=4 s=4 t=4", 10),
    ] {
        let mut test = StreamsTest::new("two=2 three=3", text);
        let joined = test.beat("a", 0, "").unwrap();
        assert_eq!(
            joined.topics_to_create,
            Vec::from_iter(created.split(' ').map(topic)),
            "{text}"
        );
        assert_eq!(
            (codes(&joined), joined.assignment),
            (vec![MissingInternalTopics], Some(tasks("")))
        );
        test.alter(|it| it.set_topics(created));
        let ready = test.beat("a", 2, "").unwrap();
        assert_eq!((codes(&ready), ready.assignment.unwrap().active.len()), (vec![], task_count));
    }
}

#[test]
fn topics_that_do_not_fit_keep_the_group_not_ready() {
    for (text, code, detail) in [
        ("two x +c", MissingSourceTopics, "Source topics x are missing."),
        ("v w; x y z", MissingSourceTopics, "v, w, x and 2 more"),
        ("two three join", IncorrectlyPartitionedTopics, "two has 2 and topic three has 3"),
        ("two <r=3 join", IncorrectlyPartitionedTopics, "two has 2 and topic r has 3"),
        ("<r=3 <s=4 join", IncorrectlyPartitionedTopics, "r has 3 and topic s has 4"),
        ("two +three +c", IncorrectlyPartitionedTopics, "three has 3 partitions"),
        ("huge two", IncorrectlyPartitionedTopics, "20001 tasks, but the limit is 20000"),
    ] {
        let mut test = StreamsTest::new("two=2 three=3 huge=20001", text);
        let joined = test.beat("a", 0, "").unwrap();
        assert_eq!((codes(&joined), joined.topics_to_create.len()), (vec![code], 0), "{text}");
        assert!(joined.statuses[0].detail.contains(detail), "{joined:?}");
        test.fail_over();
        let summary = test.group.shard.groups().next().unwrap();
        assert_eq!((summary.state, summary.not_ready()), ("NotReady", joined.statuses.first()));
    }
}

#[test]
fn an_inconsistent_or_oversized_topology_is_rejected_and_stores_nothing() {
    let keep: Change = |_| ();
    let cycle = Vec::from_iter((0..1000).map(|n| format!("<r{n} >r{}", (n + 1) % 1000))).join(";");
    let cases: [(&str, Change, &str); 13] = [
        ("in; +c", keep, "Subtopology 1 reads no topic"),
        ("in +c=2", keep, "changelog c unset"),
        ("in >r; <r=-1", keep, "negative partition count"),
        ("in <r", keep, "topic r can't be derived"),
        (&cycle, keep, "topic r0 can't be derived"),
        ("<r=2147483647; <s=2147483647", keep, "4294967294 tasks"),
        (&["in"; 1001].join(";"), keep, "1001 subtopologies, but the limit is 1000"),
        (&"in ".repeat(10_001), keep, "10001 references"),
        (&"x".repeat(40_000), keep, "32,767 bytes"),
        (&format!("{:x<200} ", "").repeat(6_000), keep, "record holds 1000000"),
        ("in; in", |it| first_subtopology(it).id = "1".into(), "occurs twice"),
        ("in", |it| first_subtopology(it).id = "x".repeat(40_000).into(), "100 bytes"),
        ("in x join", |it| first_subtopology(it).source_topics.truncate(1), "index outside"),
    ];
    for (text, change, message) in cases {
        expect_rejection(text, change, ErrorCode::StreamsInvalidTopology, message);
    }
}

#[test]
fn a_malformed_heartbeat_is_rejected_and_stores_nothing() {
    let cases: [(Change, &str); 10] = [
        (|it| it.group_id.clear(), "GroupId can't be empty."),
        (|it| it.instance_id = Some(" ".into()), "InstanceId can't be empty."),
        (|it| it.process_id = Some("x".repeat(40_000)), "32,767 bytes"),
        (|it| it.member_epoch = STATIC_LEAVE_EPOCH, "with an InstanceId"),
        (|it| it.rebalance_timeout_ms = None, "RebalanceTimeoutMs"),
        (|it| it.active_tasks = Some(tasks("0").active), "three empty lists"),
        (|it| (it.member_epoch, it.warmup_tasks) = (2, None), "all three lists"),
        (|it| it.topology = None, "when it joins"),
        (|it| it.member_epoch = 2, "only then"),
        (|it| first_subtopology(it).source_patterns.push(".*".into()), "source patterns"),
    ];
    for (change, message) in cases {
        expect_rejection("in", change, ErrorCode::InvalidRequest, message);
    }
}

fn expect_rejection(text: &str, change: Change, code: ErrorCode, message: &str) {
    let mut test = StreamsTest::new("in=2", text);
    let mut request = test.request("a", 0, "");
    change(&mut request);
    let error = test.send(request).unwrap_err();
    assert!(error.message.contains(message) && error.message.len() < 300, "{error:?}");
    assert_eq!((error.code, test.group.shard.memory_bytes()), (code, 0), "{message}");
}

#[test]
fn a_running_group_accepts_another_topology_only_as_stale() {
    let refused = Err(ErrorCode::InvalidRequest);
    for (epoch, expected) in [(0, Ok(vec![StaleTopology])), (1, refused.clone()), (2, refused)] {
        let mut test = StreamsTest::running();
        test.topology = Topology { epoch, ..topology("in") };
        assert_eq!(test.beat("b", 0, "").map(|it| codes(&it)), expected);
        assert_eq!(test.describe().topology, topology("in +log=2"));
    }
}

#[test]
fn a_stopped_group_takes_another_topology_and_every_prefix_keeps_the_offsets() {
    for leave_epoch in [LEAVE_EPOCH, STATIC_LEAVE_EPOCH] {
        let mut test = StreamsTest::new("in=2 x=1", "in; x");
        let send = |test: &mut StreamsTest, member_id: &str, epoch: i32| {
            let instance_id = Some("i".to_owned());
            let request = StreamsHeartbeat { instance_id, ..test.request(member_id, epoch, "") };
            test.send(request).unwrap().assignment
        };
        send(&mut test, "a1", 0);
        test.group.commit(input_commit("a1", 2, 0));
        send(&mut test, "a1", leave_epoch);
        let stopped = test.group.log.len();
        test.topology = topology("in x");
        assert_eq!(send(&mut test, "a2", 0), Some(tasks("01")));
        let log = test.group.log.clone();
        for end in stopped..=log.len() {
            test.group.log = log[..end].to_vec();
            test.fail_over();
            assert_eq!(send(&mut test, "a2", 0), Some(tasks("01")), "after {end} records");
            assert_eq!(test.group.offsets(GROUP), [("in".to_owned(), 0, 7)]);
        }
    }
}
