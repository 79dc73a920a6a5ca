//! Tests of promotions, and of the clients that outlive them.

use tidelog_protocol::kafka_protocol::messages::InitProducerIdRequest;

use super::*;

#[test]
fn after_a_forced_promotion_no_group_skips_input_whose_output_is_missing() {
    for is_output_open in [false, true] {
        let source = MemorySource::with_topics(&["input", "output"], &[]);
        source.change(|cluster| {
            cluster.log("input").fill(5);
            cluster.log("output").fill(2);
            cluster.commit("group", "input", 2);
        });
        let test = mirroring(&source);
        cycle_until(&test, "a round completes", || committed(&test, "group", "input").0 == 2);
        // The application works in the middle of a cycle, and its commit marker is never copied.
        source.change(|cluster| {
            cluster.log("output").is_stalled = !is_output_open;
            cluster.before_groups = Some(|cluster| {
                cluster.log("output").append(&transactional(7, 0, "a"));
                cluster.commit("group", "input", 3);
            });
        });
        run_cycle(&test);
        await_end(&test, "output", 2 + i64::from(is_output_open));
        source.change(|cluster| cluster.is_down = true);
        force(&test, None);
        assert_eq!(committed(&test, "group", "input").0, 2);
        let (aborted, end) = if is_output_open { (vec![2], 4) } else { (vec![], 2) };
        assert_eq!(aborts_once_stable(&test, "output", end), aborted);
        assert_eq!(report(&test, "output").partitions[0].cut_over_offset, Some(end));
    }
}

#[test]
fn a_fetch_that_returns_after_the_promotion_appends_nothing() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| log.fill(3));
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    source.hold_fetch_of_lost_records("topic");
    force(&test, None);
    source.release_fetch();
    assert_eq!(produce(&test, "topic", batch(&["own"])), (0, 3));
}

#[test]
fn a_new_producer_with_the_id_of_a_copied_one_loses_no_record() {
    for (version, restarts) in [(V1, false), (V2, true)] {
        let source = MemorySource::with_topics(&["topic"], &[]);
        let mut test = start(&source, &[]);
        let id = Producer::init(&test, version).id;
        source.log("topic", |log| {
            log.append(&idempotent(7, 0, 0, &["copied"]));
            log.append(&idempotent(8, 5, 0, &["copied"]));
            log.append(&idempotent(9, 0, 0, &["copied"]));
            log.append(&transactional(id, 0, "copied"));
            log.end_transaction(id, Commit);
        });
        create(&test, definition(&[]));
        await_copy(&test, &source, "topic");
        force(&test, None);
        assert_eq!(produce(&test, "topic", idempotent(9, 0, 0, &["own"])), (0, 5));
        if restarts {
            test = restart(test, &source);
        }
        let send = |id| retry(|| produce(&test, "topic", idempotent(id, 0, 0, &["own"])));
        assert_eq!([7, 8, 9, 7].map(send), [6, 7, 5, 6], "only a retry is a duplicate");
        let mut producer = Producer::init(&test, version);
        assert_eq!((producer.id, producer.write(&test, "topic", 0)), (id, 8));
        producer.commit();
        assert_eq!(aborts_once_stable(&test, "topic", 10), [0; 0]);
        let new = test.call(4, &InitProducerIdRequest::default().with_transactional_id(None));
        assert!(new.producer_id.0 >= 1 << 40, "a surviving producer may have the id {new:?}");
    }
}

#[test]
fn the_epochs_of_the_source_end_with_the_copy_even_after_the_mirror_is_deleted() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| log.fill(3));
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    let assert_end = |test: &BrokerTest, end| {
        for epoch in [0, SOURCE_EPOCH, SOURCE_EPOCH + 1, FIRST_EPOCH - 2] {
            assert_eq!(epoch_end(test, -1, epoch), (0, epoch, end));
        }
    };
    assert_end(&test, 3);
    let delete = MirrorRequest::Delete { name: MIRROR.into(), validate_only: false };
    assert!(call(&test, &delete).unwrap_err().1.contains("still copies topics, such as topic"));
    source.log("topic", |log| log.fill(2));
    await_copy(&test, &source, "topic");
    force(&test, None);
    assert_eq!(produce(&test, "topic", batch(&["own"])), (0, 5));
    assert_end(&test, 5);
    for epoch in [FIRST_EPOCH - 1, FIRST_EPOCH] {
        assert_eq!(epoch_end(&test, -1, epoch), (0, epoch, 6));
    }
    execute(&test, &delete);
    assert_end(&test, 5);
    let test = restart(test, &source);
    await_end(&test, "topic", 6);
    assert_end(&test, 5);
}

#[test]
fn after_a_forced_promotion_only_an_offset_beyond_the_log_becomes_the_cut_over_offset() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| log.fill(5));
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    commit_here(&test, "before", "topic", (9, SOURCE_EPOCH));
    assert_eq!(committed(&test, "before", "topic").0, 9, "the copy may still reach it");
    force(&test, None);
    assert_eq!(committed(&test, "before", "topic").0, 5);
    assert_eq!(produce(&test, "topic", batch(&["a", "b"])), (0, 5));
    for (commit, expected) in
        [((8, SOURCE_EPOCH), 5), ((4, SOURCE_EPOCH), 4), ((7, 0), 7), ((9, -1), 5)]
    {
        commit_here(&test, "after", "topic", commit);
        assert_eq!(committed(&test, "after", "topic").0, expected, "{commit:?}");
    }
}

#[test]
fn a_partial_promotion_leaves_the_rest_mirrored_and_late_writes_are_reported() {
    let source = MemorySource::with_topics(&["first", "second"], &[]);
    let fill = || ["first", "second"].map(|topic| source.log(topic, |log| log.fill(2)));
    fill();
    let test = mirroring(&source);
    await_copy(&test, &source, "first");
    force(&test, Some("f.*"));
    run_cycle(&test);
    assert_eq!(problems(&test), []);

    fill();
    source.change(|cluster| {
        cluster.create_topic("third", &[]);
        ["first", "second"].map(|topic| cluster.commit("group", topic, 3))
    });
    cycle_until(&test, "a round completes", || committed(&test, "group", "second").0 == 3);
    run_cycle(&test);
    assert_eq!(committed(&test, "group", "first").0, -1);
    let codes = ["first", "second", "third"].map(|topic| produce(&test, topic, batch(&["own"])));
    let refused = (ErrorCode::NotEnoughReplicas.code(), -1);
    assert_eq!(codes, [(0, 2), refused, refused]);
    let late = describe(&test).problems.remove(0);
    assert!(late.detail.starts_with("first-0 has records from offset 2 on only at the source"));

    force(&test, None);
    source.change(|cluster| {
        cluster.log("second").fill(1);
        cluster.create_topic("fourth", &[]);
    });
    let test = restart(test, &source);
    wait_until("both topics and the group's commit in `first` are reported", || {
        problems(&test) == [MirrorProblemKind::SourceWritten; 3]
    });
    assert_eq!((partitions(&test, "fourth"), offset(&test, "second", LATEST)), (vec![], 4));
}
